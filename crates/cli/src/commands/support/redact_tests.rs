//! Tests that no secret reaches the support bundle. Every test secret contains the marker `geheim` (German for
//! "secret") or is the number 4711.
//!
//! A `Redactor` replaces the secrets in a spec or an agent configuration, and remembers them. Its *scrubber* then
//! removes those secrets from other text, such as logs.
use std::collections::BTreeSet;

use hafleet_model::Spec;

use super::*;

/// A spec with every kind of secret.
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
sign_in:
  - {name: company, issuer: "https://login.example.com", client_id: hafleet, public_client_secret: geheim-client, rules: [{claims: {groups: staff}}]}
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
fn spec_secrets_are_redacted_and_the_rest_is_kept() {
    let mut redactor = Redactor::default();
    let output = redactor.redact_spec(SPEC).unwrap();
    assert!(!output.contains("geheim"), "{output}");
    for expected in [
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
        "public_client_secret: (redacted)",
        "groups: staff",
        "userlist people",
        "user bob (redacted)",
        "server redis1 192.0.2.7:6379 (redacted)",
        "some-new-directive (redacted)",
    ] {
        assert!(
            output.contains(expected),
            "{expected:?} is missing in\n{output}"
        );
    }

    // HAProxy's errors may quote secrets from the spec. The scrubber removes them, because `redactor` has seen them.
    let scrubber = redactor.scrubber().unwrap();
    let log = "'http-request set-header': unknown 'Basic geheim-basic', at geheim-bob: refused";
    let output = scrubber.scrub_text(log);
    assert!(
        !output.contains("geheim") && output.ends_with(": refused"),
        "{output}"
    );

    // HAProxy's errors may also quote a rejected spec, which the redactor has never seen. The scrubber must then
    // recognise the secrets by the wording of the error.
    for log in [
        r#"unmatched quote at position 40:\n  http-request set-header Authorization "Basic geheim"#,
        "'http-request set-header' expects either 'if' or 'unless' followed by a condition but found 'geheim'.",
        "unknown keyword 'pasword' (in the line `user ada pasword geheim`)",
    ] {
        let output = Redactor::default().scrubber().unwrap().scrub_text(log);
        assert!(!output.contains("geheim") && output.len() > 20, "{output}");
    }

    let mut value = serde_json::json!({"error": ["geheim-stats of ada:geheim-stats"]});
    scrubber.scrub_value(&mut value);
    assert!(!value.to_string().contains("geheim"), "{value}");
}

#[test]
fn template_secrets_are_redacted() {
    let output = Redactor::default().redact_spec(TEMPLATE).unwrap();
    assert!(
        !output.contains("geheim") && !output.contains("4711"),
        "{output}"
    );
    assert!(output.contains("bind :80"), "{output}");
}

/// The spec fields that are maps with user-defined keys, and whose values need no redaction.
const NON_SECRET_MAPS: [&str; 6] = [
    "split",
    "tags",
    "filters",
    "additional",
    "claims",
    "node_selector",
];

/// A map is *free-form* if users define its keys. Each such map must be in `SECRET_MAPS` or in `NON_SECRET_MAPS`.
#[test]
fn every_free_form_map_is_classified() {
    /// Adds to `maps` the name of each field or type under `schema` that accepts arbitrary keys.
    fn find_free_form_maps(name: &str, schema: &Value, maps: &mut BTreeSet<String>) {
        match schema {
            Value::Object(fields) => {
                let additional = fields.get("additionalProperties");
                if additional.is_some_and(|additional| *additional != Value::Bool(false)) {
                    maps.insert(name.to_owned());
                }
                for (key, value) in fields {
                    let has_named_schemas = ["properties", "$defs"].contains(&key.as_str());
                    if has_named_schemas && let Value::Object(schemas) = value {
                        for (name, schema) in schemas {
                            find_free_form_maps(name, schema, maps);
                        }
                    } else {
                        find_free_form_maps(name, value, maps);
                    }
                }
            }
            Value::Array(items) => items
                .iter()
                .for_each(|item| find_free_form_maps(name, item, maps)),
            _ => {}
        }
    }
    let mut maps = BTreeSet::new();
    find_free_form_maps("", &Spec::json_schema(), &mut maps);
    // The map `error_pages` is in `SECRET_MAPS`, but the schema lists it under its type name, `ErrorPages`.
    let is_classified = |name: &String| {
        let name = name.as_str();
        SECRET_MAPS.contains(&name) || NON_SECRET_MAPS.contains(&name) || name == "ErrorPages"
    };
    let unclassified: Vec<_> = maps.iter().filter(|name| !is_classified(name)).collect();
    assert!(maps.len() > 5, "{maps:?}");
    assert!(
        unclassified.is_empty(),
        "classify {unclassified:?} as secret or non-secret"
    );
}

#[test]
fn agent_config_keeps_paths_and_redacts_secrets() {
    let text = "# geheim\nfleet = \"shop\"\n[haproxy]\nreload_command = [\"curl\", \"-ugeheim\"] # geheim\n\
                [docker]\nendpoint = \"https://ada:geheim@192.0.2.1:2376\"\n[http]\ntokens = [\"/etc/token\", # geheim\n]\n";
    let is_valid = true;
    let output = Redactor::default()
        .redact_agent_config(text, is_valid)
        .unwrap();
    assert_eq!(
        output,
        "fleet = \"shop\"\nhaproxy.reload_command = \
         [\"(redacted)\",\"(redacted)\"]\ndocker.endpoint = \
         \"https://(redacted)@192.0.2.1:2376\"\nhttp.tokens = [\"/etc/token\"]"
    );

    // In an invalid configuration, any value may be a secret, so only the keys are kept.
    let invalid = "fleet = \"shop\"\n[etcd]\npassword = \"geheim\"\npin = 4711\n";
    let is_valid = false;
    let output = Redactor::default()
        .redact_agent_config(invalid, is_valid)
        .unwrap();
    assert!(
        !output.contains("geheim") && !output.contains("4711"),
        "{output}"
    );
    assert!(output.contains("etcd.password = "), "{output}");

    // The error about malformed TOML does not quote the text.
    assert!(
        Redactor::default()
            .redact_agent_config("geheim", true)
            .is_err_and(|error| !error.contains("geheim"))
    );
}
