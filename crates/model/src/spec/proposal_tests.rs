//! Tests of the checks on a spec that a user submits. An admin has `SpecPermission::Apply`, and a viewer has
//! `SpecPermission::Preview`. `current` is the spec that the fleet has already stored.

use super::*;
use crate::spec::load;

fn spec(text: &str) -> Spec {
    load(text).unwrap_or_else(|error| panic!("{error}")).spec
}

fn proposal_errors(
    text: &str,
    permission: SpecPermission,
    current: Option<&Spec>,
) -> Vec<Diagnostic> {
    propose(text, permission, current).map_or_else(|diagnostics| diagnostics.0, |_| Vec::new())
}

fn spec_with_host(host: &str) -> String {
    let host = serde_json::to_string(host).unwrap();
    format!(
        "version: 1\nfrontends:\n- name: web\n  binds: [{{port: 80}}]\n  routes:\n  - {{host: {host}, backend: app}}\nbackends: [{{name: app}}]\n"
    )
}

#[test]
fn host_must_be_dns_name_or_ip_address() {
    for host in [
        "www.example.com",
        "*.example.com",
        "example.com.",
        "my_app.internal",
        "xn--bcher-kva.example",
        "localhost",
        "192.0.2.1",
        "[2001:db8::1]",
        "::1",
    ] {
        assert_eq!(
            proposal_errors(&spec_with_host(host), SpecPermission::Apply, None),
            [],
            "{host}"
        );
    }
    let overlong_label = "a".repeat(64);
    for host in [
        "example.com:80",
        "a..b",
        "[example.com]",
        "-a.com",
        ":",
        overlong_label.as_str(),
    ] {
        let errors = proposal_errors(&spec_with_host(host), SpecPermission::Apply, None);
        assert!(
            errors.len() == 1
                && errors[0].path == "frontends[0].routes[0].host"
                && errors[0].line == Some(6)
                && errors[0].message.contains("2001:db8::1"),
            "{host}: {errors:?}"
        );
    }
}

#[test]
fn invalid_host_is_accepted_if_already_stored() {
    let stored = spec_with_host("example.com:80");
    let current = spec(&stored);
    assert_eq!(
        proposal_errors(&stored, SpecPermission::Apply, Some(&current)),
        []
    );
    let other = spec_with_host("example.com:81");
    assert_eq!(
        proposal_errors(&other, SpecPermission::Apply, Some(&current)).len(),
        1
    );
}

const SPEC_WITH_RAW: &str = "version: 1
global: {raw: ['lua-load /etc/haproxy/own.lua']}
frontends: [{name: web, binds: [{port: 80}], default_backend: app, access: [{deny_file: /etc/x}], raw: ['option forwardfor', 'option httplog']}]
backends: [{name: app, raw: ['option redispatch']}]
raw: |
  backend other
";

#[test]
fn viewer_cannot_introduce_raw_config() {
    let expected = [
        "global.raw[0]",
        "frontends[0].access[0].deny_file",
        "frontends[0].raw[0]",
        "frontends[0].raw[1]",
        "backends[0].raw[0]",
        "raw",
    ];
    let errors = proposal_errors(SPEC_WITH_RAW, SpecPermission::Preview, None);
    let paths: Vec<_> = errors
        .iter()
        .map(|diagnostic| diagnostic.path.as_str())
        .collect();
    assert_eq!(paths, expected);
    let first = &errors[0];
    assert!(
        first.line == Some(2)
            && first.message.contains("lua-load /etc/haproxy/own.lua")
            && first.message.contains("admin role"),
        "{first:?}"
    );
    assert_eq!(
        proposal_errors(SPEC_WITH_RAW, SpecPermission::Apply, None),
        []
    );

    // A viewer may change other fields of a spec whose raw lines are already stored.
    let current = spec(SPEC_WITH_RAW);
    let changed = SPEC_WITH_RAW.replace("port: 80", "port: 81");
    assert_eq!(
        proposal_errors(&changed, SpecPermission::Preview, Some(&current)),
        []
    );
    // A stored raw line counts as new in another kind of section. Here a frontend's line is copied to a backend.
    let moved = SPEC_WITH_RAW.replace("option redispatch", "option httplog");
    let errors = proposal_errors(&moved, SpecPermission::Preview, Some(&current));
    assert_eq!(errors[0].path, "backends[0].raw[0]");
    let haproxy_cfg = "version: 1\nhaproxy_cfg: |\n  global\n";
    assert_eq!(
        proposal_errors(haproxy_cfg, SpecPermission::Preview, Some(&current))[0].path,
        "haproxy_cfg"
    );
}

#[test]
fn viewer_cannot_change_template_inputs() {
    let text = "version: 1\nvars: {line: maxconn 5}\ntemplate: |\n  global\n    {{ vars.line }}\n";
    let current = spec(text);
    assert_eq!(
        proposal_errors(text, SpecPermission::Preview, Some(&current)),
        []
    );
    let changed = text.replace("maxconn 5", "lua-load /x");
    let errors = proposal_errors(&changed, SpecPermission::Preview, Some(&current));
    assert_eq!((errors.len(), errors[0].path.as_str()), (1, "vars"));
    assert_eq!(
        proposal_errors(&changed, SpecPermission::Apply, Some(&current)),
        []
    );
    // A viewer cannot introduce the template itself either.
    let errors = proposal_errors(text, SpecPermission::Preview, Some(&spec("version: 1")));
    assert_eq!(errors[0].path, "template");
}

#[test]
fn viewer_cannot_change_files_if_spec_loads_lua() {
    let text = |global_raw: &str, deny_list: &str| {
        format!(
            "version: 1\nglobal: {{raw: [{global_raw}]}}\nfiles: {{a.lst: '{deny_list}', b.lua: 'x = 1'}}\n\
             frontends: [{{name: web, binds: [{{port: 80}}], access: [{{deny_file: a.lst}}], default_backend: app}}]\nbackends: [{{name: app}}]\n"
        )
    };
    let without_lua = text("", "192.0.2.1");
    assert_eq!(
        proposal_errors(&without_lua, SpecPermission::Preview, None),
        []
    );
    // Once the spec loads Lua, a script could execute any file as code. A viewer may then not even change a deny list.
    let current = spec(&text("lua-load b.lua", "192.0.2.1"));
    let same = text("lua-load b.lua", "192.0.2.1");
    assert_eq!(
        proposal_errors(&same, SpecPermission::Preview, Some(&current)),
        []
    );
    let changed = text("lua-load b.lua", "192.0.2.2");
    let errors = proposal_errors(&changed, SpecPermission::Preview, Some(&current));
    assert_eq!(errors[0].path, "files.a.lst");
    assert_eq!(
        proposal_errors(&changed, SpecPermission::Apply, Some(&current)),
        []
    );
}

/// Returns the errors for a DNS record with the additional YAML `fields`, which must start with a comma.
fn health_check_errors(fields: &str, current: Option<&Spec>) -> Vec<String> {
    let record = format!("{{zone: example.com, name: www.example.com{fields}}}");
    let text = format!("version: 1\ndns: {{records: [{record}]}}\n");
    let errors = unreachable_health_checks(&load(&text).unwrap().spec, current);
    errors.iter().map(ToString::to_string).collect()
}

#[test]
fn dns_health_check_is_rejected_if_all_addresses_are_private() {
    let check = "health_check: {port: 80}";
    let private_only = format!(", routing: multivalue, addresses: [private], {check}");
    let errors = health_check_errors(&private_only, None);
    assert!(
        errors[0].contains("cannot reach private addresses"),
        "{errors:?}"
    );
    assert!(
        errors[0].contains("dns.records[0].health_check"),
        "{errors:?}"
    );
    let failover = "routing: {failover: {primary: [lb1]}}";
    let errors = health_check_errors(
        &format!(", {failover}, addresses: [private], {check}"),
        None,
    );
    assert!(
        errors[0].contains("failover depends on the checks"),
        "{errors:?}"
    );
    // The record is valid if it also has a public address, or if it has no health check.
    let private_and_public =
        format!(", routing: multivalue, addresses: [private, public], {check}");
    assert_eq!(health_check_errors(&private_and_public, None), [""; 0]);
    assert_eq!(health_check_errors(", addresses: [private]", None), [""; 0]);
}

#[test]
fn unreachable_health_check_is_accepted_if_already_stored() {
    let record = "{zone: a.test, name: a.test, routing: multivalue, addresses: [private], health_check: {port: 80}}";
    let spec = load(&format!("version: 1\ndns: {{records: [{record}]}}\n")).unwrap();
    assert_eq!(unreachable_health_checks(&spec.spec, None).len(), 1);
    assert_eq!(unreachable_health_checks(&spec.spec, Some(&spec.spec)), []);
}

#[test]
fn viewer_cannot_introduce_a_hash_expression() {
    let text = "version: 1\nbackends: [{name: app, balance: 'hash env(SECRET)'}]\n";
    let errors = proposal_errors(text, SpecPermission::Preview, None);
    assert_eq!(errors[0].path, "backends[0].balance");
    assert_eq!(
        proposal_errors(text, SpecPermission::Preview, Some(&spec(text))),
        []
    );
    assert_eq!(proposal_errors(text, SpecPermission::Apply, None), []);
}

#[test]
fn embedded_private_key_is_rejected_unless_already_stored() {
    let with_file = |content: &str| {
        let content = serde_json::to_string(content).unwrap();
        format!("version: 1\nfiles: {{a.txt: {content}}}\n")
    };
    for content in [
        "  -----BEGIN EC PRIVATE KEY-----\n  x\n  -----END EC PRIVATE KEY-----\n",
        r#"{"key": "-----BEGIN PRIVATE KEY-----\nx\n-----END PRIVATE KEY-----\n"}"#,
    ] {
        let text = with_file(content);
        let errors = proposal_errors(&text, SpecPermission::Apply, None);
        assert!(errors[0].message.contains("certificate put"), "{errors:?}");
        assert_eq!(
            proposal_errors(&text, SpecPermission::Apply, Some(&spec(&text))),
            []
        );
    }
    // A script that only mentions the PEM header contains no key.
    let header_only = with_file("if pem:find('-----BEGIN PRIVATE KEY-----') then end");
    assert_eq!(
        proposal_errors(&header_only, SpecPermission::Apply, None),
        []
    );
}

#[test]
fn only_admins_add_raw_bind_options() {
    let current = spec_with_host("a.example");
    let text = current.replace("port: 80", "port: 80, raw: [tfo]");
    let errors = |permission, current| proposal_errors(&text, permission, Some(&spec(current)));
    let rejected = errors(SpecPermission::Preview, &current);
    assert_eq!(rejected[0].path, "frontends[0].binds[0].raw[0]");
    assert_eq!(errors(SpecPermission::Apply, &current), []);
    assert_eq!(errors(SpecPermission::Preview, &text), []);
}
