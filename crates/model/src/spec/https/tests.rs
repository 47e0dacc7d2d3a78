//! Tests of the `https` preset, in specs and in parts.

use std::sync::Arc;

use serde_json::json;

use crate::spec::{
    Diagnostic, Diagnostics, Frontend, LoadedSpec, Spec, load, load_incremental, load_part,
    parse_yaml, warnings,
};

const SHOP: &str = "routes: [{host: shop.example.com, backend: app}]";
const OWN_CA: &str = "{name: own, directory: 'https://ca.example/dir'}";
const WILDCARD: &str = "{name: any, names: ['*.example.com'], zone: example.com}";

/// Returns a spec whose frontend, on line 3, has `fields`. `sections` start on line 6.
fn spec(fields: &str, sections: &str) -> String {
    format!(
        "version: 1\nfrontends:\n- {{name: web, {fields}}}\nbackends:\n- name: app\n{sections}\n"
    )
}

fn auto(fields: &str, sections: &str) -> Spec {
    let text = spec(&format!("https: auto, {fields}"), sections);
    load(&text).unwrap_or_else(|errors| panic!("{errors}")).spec
}

fn only_error(result: Result<LoadedSpec, Diagnostics>) -> String {
    let errors = result.map(drop).unwrap_err();
    assert_eq!(errors.0.len(), 1, "{errors}");
    errors.to_string()
}

/// Lists each bind's port, followed by its certificates.
fn binds(frontend: &Frontend) -> Vec<String> {
    let binds = frontend.binds.iter().map(|bind| {
        let certificates = bind.tls.iter().flat_map(|tls| tls.certificates.clone());
        let words = [bind.port.to_string()].into_iter().chain(certificates);
        Vec::from_iter(words).join(" ")
    });
    binds.collect()
}

/// Lists each certificate's name and first CA.
fn orders(spec: &Spec) -> Vec<String> {
    let entries = spec.certificates.iter();
    let orders = entries.map(|entry| format!("{} from {}", entry.name(), entry.issuers[0].name()));
    orders.collect()
}

#[test]
fn preset_equals_its_long_form() {
    let routes = "routes: [{host: Shop.Example.com., backend: app}, \
                  {hosts: [example.com, shop.example.com], path: /a, backend: app}]";
    let mut short = auto(routes, "");
    short.frontends[0].https = None;
    let long = format!(
        "{routes}, binds: [{{port: 80}}, {{port: 443, tls: {{certificates: [shop.example.com, example.com]}}}}], \
         redirects: [{{scheme: https, code: 308}}], forwarded: true, default_response: {{status: 404}}"
    );
    let certificates = "certificates: [{names: [shop.example.com]}, {names: [example.com]}]";
    assert_eq!(short, load(&spec(&long, certificates)).unwrap().spec);
}

#[test]
fn explicit_fields_win() {
    let frontend = |fields: &str| auto(&format!("{SHOP}, {fields}"), "").frontends.remove(0);
    assert_eq!(frontend("forwarded: false").forwarded, None);
    let trusted = frontend("forwarded: {trusted: [10.0.0.0/8]}").forwarded;
    assert_eq!(trusted.unwrap().trusted.len(), 1);

    assert_eq!(frontend("default_backend: app").default_response, None);
    assert_eq!(
        frontend("raw: [default_backend app]").default_response,
        None
    );
    let inherited = auto(SHOP, "defaults: {raw: [default_backend app]}");
    assert_eq!(inherited.frontends[0].default_response, None);
    let response = frontend("default_response: {status: 421}").default_response;
    assert_eq!(response.unwrap().status, 421);

    let codes = |fields| Vec::from_iter(frontend(fields).redirects.iter().map(|rule| rule.code));
    assert_eq!(codes("redirects: [{scheme: https, code: 301}]"), [301]);
    assert_eq!(codes("redirects: [{www: remove}]"), [302, 308]);

    let ports = frontend("binds: [{port: 8080}, {port: 8443, tls: {certificates: []}}]");
    assert_eq!(binds(&ports), ["8080", "8443 shop.example.com"]);
    let uploaded = auto(
        &format!("{SHOP}, binds: [{{port: 443, tls: {{certificates: [a.pem]}}}}]"),
        "",
    );
    assert_eq!(binds(&uploaded.frontends[0]), ["443 a.pem"]);
    assert_eq!(uploaded.certificates, []);
}

#[test]
fn covering_entry_replaces_the_order() {
    let routes = "routes: [{hosts: [a.example.com, '*.example.com', a.b.example.com, git.internal], backend: app}]";
    let private = format!("{{names: [git.internal], issuers: [{OWN_CA}]}}");
    let spec = auto(routes, &format!("certificates: [{private}, {WILDCARD}]"));
    assert_eq!(
        binds(&spec.frontends[0]),
        ["80", "443 any a.b.example.com git.internal"]
    );
    assert_eq!(spec.certificates.len(), 3);
}

#[test]
fn redirected_hosts_and_unused_entries_are_served() {
    let fields = "redirects: [{host: example.com, www: add}], default_backend: app";
    let sections = "certificates: [{names: [www.example.com]}, {names: [mail.example.com]}]";
    let mail = "{name: mail, binds: [{port: 993, tls: {certificates: [mail.example.com]}}], default_backend: app}";
    let text = spec(&format!("https: auto, {fields}"), sections);
    let text = text.replace("backends:", &format!("- {mail}\nbackends:"));
    let web = &load(&text).unwrap().spec.frontends[0];
    assert_eq!(binds(web), ["80", "443 example.com www.example.com"]);
}

#[test]
fn issuers_select_another_ca_that_may_validate_private_names() {
    let fields =
        format!("https: {{issuers: [{OWN_CA}]}}, routes: [{{host: git.internal, backend: app}}]");
    assert_eq!(
        orders(&load(&spec(&fields, "")).unwrap().spec),
        ["git.internal from own"]
    );
}

#[test]
fn unorderable_host_is_reported_at_its_route_with_a_remedy() {
    let other_ca = "select another CA with `https: {issuers:";
    for (host, remedy) in [
        ("git.internal", other_ca),
        ("nas.home.arpa", other_ca),
        ("localhost", other_ca),
        (
            "*.example.com",
            "DNS-01 challenge: list it in an entry of `certificates`",
        ),
        (
            "192.0.2.1",
            "IP address: list it in an entry of `certificates`",
        ),
        (
            "[2001:db8::1]",
            "IP address: list it in an entry of `certificates`",
        ),
        ("a_b.example.com", "use a name such as"),
    ] {
        let fields = format!(
            "https: auto, routes: [{{hosts: [internal.example.com, '{host}'], backend: app}}]"
        );
        let error = only_error(load(&spec(&fields, "")));
        assert!(
            error.contains(" frontends[0].routes[0].hosts[1]: "),
            "{error}"
        );
        assert!(error.starts_with("3:") && error.contains(remedy), "{error}");
    }
}

#[test]
fn errors_in_implied_fields_point_at_written_fields() {
    let two_hosts = "routes: [{hosts: [a.example.com, b.example.com], backend: app}]";
    let taken_name = "certificates: [{name: shop.example.com, names: [other.example.com]}]";
    for (fields, sections, expected) in [
        (
            format!("https: true, {SHOP}"),
            "",
            "frontends[0].https: expected `auto`, or a mapping",
        ),
        (
            format!("https: atuo, {SHOP}"),
            "",
            "frontends[0].https: expected `auto`, or a mapping",
        ),
        (
            format!("https: {{issuer: []}}, {SHOP}"),
            "",
            "Did you mean \"issuers\"?",
        ),
        (
            format!("https: {{issuers: []}}, {two_hosts}"),
            "",
            "frontends[0].https.issuers: the list is empty",
        ),
        (
            format!("https: auto, {SHOP}, maxconn: many"),
            "",
            "frontends[0].maxconn: expected an integer",
        ),
        (
            format!("https: auto, {SHOP}"),
            taken_name,
            "routes[0].host: \"shop.example.com\" is already the name",
        ),
        (
            format!("https: auto, {SHOP}, binds: [{{port: 80}}]"),
            "",
            "frontends[0].binds: `https` needs a TLS bind",
        ),
        (
            "https: auto, default_backend: app".to_owned(),
            "",
            "frontends[0].https: the frontend has no host",
        ),
    ] {
        let error = only_error(load(&spec(&fields, sections)));
        assert!(
            error.starts_with("3:") && error.contains(expected),
            "{error}"
        );
    }
    for binds in ["", "binds: [{port: 443}]"] {
        let tcp = load(&spec(&format!("https: auto, mode: tcp, {binds}"), ""));
        let tcp = tcp.unwrap_err().to_string();
        assert!(tcp.contains("or replace `https` with `binds`"), "{tcp}");
        assert!(!tcp.contains("frontends[0].binds"), "{tcp}");
    }

    // The same holds for later stages, such as HAProxy's check.
    let loaded = load(&spec(&format!("https: auto, {SHOP}"), "")).unwrap();
    for (implied, written) in [
        ("frontends[0].binds[1].tls", "frontends[0].https"),
        ("certificates[0].names[0]", "frontends[0].routes[0].host"),
    ] {
        let located = loaded.locate(Diagnostic::new(implied, ""));
        assert_eq!((located.path.as_str(), located.line), (written, Some(3)));
    }
}

#[test]
fn two_frontends_share_a_certificate_only_from_the_same_ca() {
    let with_second = |https: &str| {
        let second = format!(
            "- {{name: b, https: {https}, binds: [{{port: 444, tls: {{certificates: []}}}}], {SHOP}}}"
        );
        load(
            &spec(&format!("https: auto, {SHOP}"), "")
                .replace("backends:", &format!("{second}\nbackends:")),
        )
    };
    let shared = with_second("auto").unwrap().spec;
    assert_eq!(orders(&shared), ["shop.example.com from letsencrypt"]);
    assert_eq!(binds(&shared.frontends[1]), ["444 shop.example.com"]);
    let error = only_error(with_second(&format!("{{issuers: [{OWN_CA}]}}")));
    assert!(error.contains("with another `https`"), "{error}");
}

#[test]
fn expansion_is_idempotent_and_incremental() {
    let text = spec(
        &format!("https: auto, {SHOP}"),
        "  servers:\n  - a:1\n- name: idle",
    );
    let mut once = parse_yaml(&text, 100).unwrap();
    super::expand(&mut once);
    let mut twice = once.clone();
    super::expand(&mut twice);
    assert_eq!(once, twice);

    let previous = load(&text).unwrap();
    for (old, new) in [("a:1", "b:2"), ("shop.", "blog."), (".com", ".internal")] {
        let changed = text.replace(old, new);
        let incremental = load_incremental(&changed, &previous).map(|loaded| loaded.spec);
        assert_eq!(incremental, load(&changed).map(|loaded| loaded.spec));
    }
}

#[test]
fn size_of_the_expansion_is_bounded() {
    let hosts = Vec::from_iter((0..200).map(|number| format!("h{number}.example.com")));
    let ca =
        json!({"name": "own", "directory": format!("https://ca.example/{}", "a".repeat(100_000))});
    let fields =
        format!("https: {{issuers: [{ca}]}}, routes: [{{hosts: {hosts:?}, backend: app}}]");
    let errors = load(&spec(&fields, "")).unwrap_err().to_string();
    assert!(errors.contains("presets imply more than"), "{errors}");
}

#[test]
fn etcd_services_cause_a_warning() {
    let discovery = "discovery: {etcd: {endpoints: ['http://10.0.0.1:2379']}, services: {prefix: /s, frontend: web}}";
    let spec = auto(SHOP, discovery);
    let found = warnings(&spec);
    assert!(
        found[0].message.contains("orders no certificates"),
        "{found:?}"
    );
    assert_eq!(warnings(&auto(SHOP, "")), []);
}

fn team(fields: &str) -> String {
    format!(
        "teams: [{{name: shop, frontend: web, hosts: ['*.example.com', git.internal], {fields}}}]"
    )
}

/// Merges one part, whose `sections` start on line 4, and whose route on line 3 has `hosts`.
fn merge(spec: &str, hosts: &str, sections: &str) -> Result<LoadedSpec, Diagnostics> {
    let part = format!(
        "version: 1\npart: shop/a\nroutes: [{{hosts: [{hosts}], respond: {{}}}}]\n{sections}"
    );
    load(spec)?.with_parts([Arc::new(load_part(&part)?)])
}

#[test]
fn parts_get_certificates_for_their_uncovered_hosts() {
    let text = spec(&format!("https: auto, {SHOP}"), &team(""));
    let hosts = "a.example.com, b.example.com, shop.example.com";
    let sections = "certificates: [{names: [b.example.com], key: rsa}]\naccess: [{host: '*.example.com', deny: all}]";
    let merged = merge(&text, hosts, sections).unwrap().spec;
    let expected = [
        "80",
        "443 shop.example.com shop@a.example.com shop@b.example.com",
    ];
    assert_eq!(binds(&merged.frontends[0]), expected);
    assert_eq!(merged.certificates.len(), 3);

    let wildcard = spec(
        "https: auto",
        &format!("{}\ncertificates: [{WILDCARD}]", team("")),
    );
    let merged = merge(&wildcard, hosts, "").unwrap().spec;
    assert_eq!(binds(&merged.frontends[0]), ["80", "443 any"]);

    let without_preset = spec(
        "binds: [{port: 443, tls: {certificates: [a.pem]}}]",
        &team(""),
    );
    assert_eq!(
        merge(&without_preset, hosts, "").unwrap().spec.certificates,
        []
    );
}

#[test]
fn frontend_with_only_teams_binds_port_443_with_the_first_certificate() {
    let text = spec("https: auto", &team(""));
    assert_eq!(binds(&load(&text).unwrap().spec.frontends[0]), ["80"]);
    let merged = merge(&text, "a.example.com", "").unwrap().spec;
    assert_eq!(
        binds(&merged.frontends[0]),
        ["80", "443 shop@a.example.com"]
    );

    // The port is reserved from the start.
    let rival = "frontends:\n- {name: rival, binds: [{port: 443}], default_backend: app}";
    let error = only_error(load(&text.replace("frontends:", rival)));
    assert!(error.contains("frontends[1].https: port 443"), "{error}");
}

#[test]
fn teams_use_their_own_issuers_or_else_those_of_the_frontend() {
    let https = format!("https: {{issuers: [{OWN_CA}]}}");
    for (fields, expected) in [("", "own"), ("issuers: [letsencrypt]", "letsencrypt")] {
        let merged = merge(&spec(&https, &team(fields)), "a.example.com", "").unwrap();
        assert_eq!(
            orders(&merged.spec),
            [format!("shop@a.example.com from {expected}")]
        );
    }
}

#[test]
fn implied_certificates_respect_the_quota_and_the_grant() {
    let text = spec("https: auto", &team("quotas: {certificate_names: 2}"));
    merge(&text, "a.example.com, b.example.com", "").unwrap();
    for (hosts, sections, expected) in [
        (
            "a.example.com, b.example.com",
            "certificates: [{names: [c.example.com]}]",
            "3 certificate names (the frontend's `https`",
        ),
        ("a.example.org", "", "outside the hosts of team shop"),
        (
            "git.internal",
            "",
            "part shop/a:3:19: routes[0].hosts[0]: the `https` preset cannot order",
        ),
        ("'*.example.com'", "", "is a wildcard"),
    ] {
        let error = only_error(merge(&text, hosts, sections));
        assert!(error.contains(expected), "{error}");
    }
}
