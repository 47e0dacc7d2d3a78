use std::collections::BTreeSet;

use hafleet_model::Spec;

use super::*;

/// Each kind of secret that a spec may have, every one with `geheim` in it.
const SPEC: &str = r##"
version: 1 # geheim-comment
global:
  raw:
    - setenv TOKEN geheim-setenv
    - cluster-secret geheim-cluster
    - tune.bufsize 32768
frontends:
  - name: web
    binds: [{port: 80}]
    access:
      - {host: intranet.example.com, users: {ada: "$6$saltsalt$geheimhash"}}
    request_headers: {set: {Authorization: Bearer geheim-bearer}, add: {X-Key: geheim-key}}
    response_headers: {set: {X-Origin: geheim-origin}}
    redirects: [{path: /old, location: "https://ada:geheim-login@example.com/new?key=geheim-query"}]
    routes:
      - {path_prefix: /api, headers: {X-Api-Key: geheim-route}, query: {key: geheim-parameter}, backend: app}
    error_pages: {503: "<p>geheim-page</p>"}
    default_backend: app
    raw:
      - http-request set-header Authorization "Basic geheim-basic" if { path /x }
      - http-request deny unless { hdr(x-api-key) -m str geheim-condition }
      - "acl is_friend hdr(x-friend) geheim-acl # geheim-remark"
      - stats auth ada:geheim-stats
backends:
  - name: app
    health_check: {type: http, path: "/health?token=geheim-check"}
    servers: [{name: app1, address: 192.0.2.1, port: 80}]
    raw:
      - option httpchk GET /geheim-path
      - http-check send hdr Authorization geheim-send
      - dynamic-cookie-key geheim-cookie
raw: |
  userlist people
    user ada password $6$geheim$hash
    user bob insecure-password geheim-bob
  backend redis
    tcp-check send AUTH\ geheim-redis\r\n
    server redis1 192.0.2.7:6379 check agent-send geheim-agent
    some-new-directive geheim-new
"##;

const TEMPLATE: &str = r#"
version: 1
vars: {token: geheim-variable, nested: {list: [geheim-item]}, number: 4711}
template: |
  frontend web
    bind :80
    {% set key = "geheim-template" %}
    {% set other =
      "geheim-second-line" %}
    http-request set-header x-key {{ vars.token }}
"#;

#[test]
fn no_secret_of_a_spec_is_left_and_the_rest_is() {
    let mut secrets = Secrets::default();
    let told = secrets.spec(SPEC).unwrap();
    assert!(!told.contains("geheim"), "{told}");
    for kept in [
        "tune.bufsize 32768",
        "intranet.example.com",
        "ada: (redacted)",
        "Authorization: (redacted)",
        "http-request set-header (redacted)",
        "acl is_friend (redacted)",
        "stats auth (redacted)",
        "https://(redacted)@example.com/new?(redacted)",
        "/health?(redacted)",
        "192.0.2.1",
        "userlist people",
        "user bob (redacted)",
        "server redis1 192.0.2.7:6379 (redacted)",
        "some-new-directive (redacted)",
    ] {
        assert!(told.contains(kept), "{kept:?} is missing in\n{told}");
    }
    // HAProxy may have repeated them.
    let scrubber = secrets.scrubber().unwrap();
    let log = "'http-request set-header': unknown 'Basic geheim-basic', at geheim-bob: refused";
    let told = scrubber.text(log);
    assert!(
        !told.contains("geheim") && told.ends_with(": refused"),
        "{told}"
    );
    // And what it refused is in no spec.
    for log in [
        r#"unmatched quote at position 40:\n  http-request set-header Authorization "Basic geheim"#,
        "'http-request set-header' expects either 'if' or 'unless' followed by a condition but found 'geheim'.",
        "unknown keyword 'pasword' (in the line `user ada pasword geheim`)",
    ] {
        let told = Secrets::default().scrubber().unwrap().text(log);
        assert!(!told.contains("geheim") && told.len() > 20, "{told}");
    }
    let mut value = serde_json::json!({"error": ["geheim-stats of ada:geheim-stats"]});
    scrubber.value(&mut value);
    assert!(!value.to_string().contains("geheim"), "{value}");
}

#[test]
fn no_secret_of_a_template_is_left() {
    let told = Secrets::default().spec(TEMPLATE).unwrap();
    assert!(!told.contains("geheim") && !told.contains("4711"), "{told}");
    assert!(told.contains("bind :80"), "{told}");
}

/// Mappings of a spec with names and values of somebody's choice that say nothing secret.
const HARMLESS: [&str; 3] = ["tags", "filters", "additional"];

#[test]
fn every_mapping_of_a_spec_was_thought_of() {
    fn walk(name: &str, schema: &Value, found: &mut BTreeSet<String>) {
        match schema {
            Value::Object(fields) => {
                let others = fields.get("additionalProperties");
                if others.is_some_and(|others| *others != Value::Bool(false)) {
                    found.insert(name.to_owned());
                }
                for (key, value) in fields {
                    let is_list = ["properties", "$defs"].contains(&key.as_str());
                    match value.as_object().filter(|_| is_list) {
                        Some(named) => named.iter().for_each(|(name, of)| walk(name, of, found)),
                        None => walk(name, value, found),
                    }
                }
            }
            Value::Array(items) => items.iter().for_each(|item| walk(name, item, found)),
            _ => {}
        }
    }
    let mut found = BTreeSet::new();
    walk("", &Spec::json_schema(), &mut found);
    // The type of `error_pages` is told apart from the field.
    let known = |name: &String| {
        let name = name.as_str();
        CHOSEN.contains(&name) || HARMLESS.contains(&name) || name == "ErrorPages"
    };
    let unknown: Vec<_> = found.iter().filter(|name| !known(name)).collect();
    assert!(found.len() > 5, "{found:?}");
    assert!(unknown.is_empty(), "classify {unknown:?} as secret or non-secret");
}

#[test]
fn an_agents_file_names_files_and_no_secrets() {
    let text = "# geheim\nfleet = \"shop\"\n[haproxy]\nreload_command = [\"curl\", \"-ugeheim\"] # geheim\n\
                [docker]\nendpoint = \"https://ada:geheim@192.0.2.1:2376\"\n[http]\ntokens = [\"/etc/token\", # geheim\n]\n";
    let told = Secrets::default().agent_file(text, true).unwrap();
    assert_eq!(
        told,
        "fleet = \"shop\"\nhaproxy.reload_command = \
         [\"(redacted)\",\"(redacted)\"]\ndocker.endpoint = \
         \"https://(redacted)@192.0.2.1:2376\"\nhttp.tokens = [\"/etc/token\"]"
    );
    let wrong = "fleet = \"shop\"\n[etcd]\npassword = \"geheim\"\npin = 4711\n";
    let told = Secrets::default().agent_file(wrong, false).unwrap();
    assert!(!told.contains("geheim") && !told.contains("4711"), "{told}");
    assert!(told.contains("etcd.password = "), "{told}");
    assert!(
        Secrets::default()
            .agent_file("geheim", true)
            .is_err_and(|words| !words.contains("geheim"))
    );
}
