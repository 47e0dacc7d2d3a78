use std::sync::Arc;

use crate::spec::{load, load_part, warnings};

const CHECK: &str = "health_check: {type: http}";

/// Returns a spec with one backend. `CHECK` in `backend` stands for a health check.
fn spec_text(defaults: &str, backend: &str) -> String {
    let backend = backend.replace("CHECK", CHECK);
    format!("version: 1\ndefaults: {{{defaults}}}\nbackends: [{{name: app, {backend}}}]\n")
}

/// Lists the effective settings of the spec's last backend.
fn summary(spec: &super::Spec) -> String {
    let settings = spec.resilience(spec.backends.last().unwrap());
    let retries = settings.retries.map(|retries| {
        let count = retries
            .count
            .map_or("raw".to_owned(), |count| count.to_string());
        format!("retries={count}x{}", retries.on.len())
    });
    let words = [
        settings.connect_timeout.map(|timeout| timeout.to_string()),
        retries,
        settings.eject_after.map(|errors| format!("eject={errors}")),
        settings.fail_open.then(|| "open".to_owned()),
    ];
    Vec::from_iter(words.into_iter().flatten()).join(" ")
}

#[test]
fn preset_yields_to_fields_and_raw_lines() {
    let on = "resilient: true";
    #[rustfmt::skip]
    let cases = [
        ("", "CHECK", ""),
        ("", "CHECK, retries: {}", "retries=3x6"),
        ("", "CHECK, eject_after: 4", "eject=4"),
        ("", "CHECK, resilient: true", "1s retries=3x4 eject=3 open"),
        (on, "CHECK", "1s retries=3x4 eject=3 open"),
        (on, "CHECK, resilient: false", ""),
        (on, "", "1s retries=3x4"),
        (on, "CHECK, mode: tcp", ""),
        ("", "CHECK, mode: tcp, resilient: true", "1s retries=3x1"),
        (on, "CHECK, expected_up: 1", "1s retries=3x4"),
        (on, "CHECK, balance: leastconn, timeouts: {connect: 2s}", "2s retries=3x4 eject=3 open"),
        (on, "CHECK, balance: source", "1s open"),
        (on, "CHECK, cookie: {name: S}", "1s eject=3 open"),
        (on, "CHECK, raw: ['stick on src table t']", "1s eject=3 open"),
        (on, "CHECK, cookie: {name: S}, retries: {}", "1s retries=3x6 eject=3 open"),
        (on, "CHECK, retries: {count: 1, on: [reset, 503]}, eject_after: 5", "1s retries=1x2 eject=5 open"),
        (on, "CHECK, retries: {count: 0}, eject_after: 0", "1s retries=0x1 open"),
        (on, "CHECK, fail_open: false", "1s retries=3x4 eject=3"),
        (on, "CHECK, close_when_down: true", "1s retries=3x4 open"),
        (on, "CHECK, servers: [{name: a, address: a, port: 1, backup: true}]", "1s retries=3x4 open"),
        (on, "CHECK, servers: [{name: a, address: a, port: 1, maxconn: 5}]", "1s retries=3x4 open"),
        (on, "CHECK, raw: ['retry-on none', 'timeout connect 9s']", "eject=3 open"),
        (on, "CHECK, raw: ['server a a:1']", "1s retries=3x4"),
        (on, "CHECK, raw: ['default-server observe layer4']", "1s retries=3x4 open"),
        (on, "servers: [{name: a, address: a, port: 1, tls: {verify: false}}]", "retries=3x4"),
        (on, "discovered: {tls: {verify: false}}, timeouts: {connect: 2s}", "2s retries=3x4"),
        (on, "discovered: {tls: {verify: false}}", "retries=3x4"),
        (on, "raw: ['default-server ssl']", "retries=3x4"),
        (on, "raw: ['server a a:1 ssl']", "retries=3x4"),
        (on, "raw: ['http-check connect ssl']", "1s retries=3x4"),
        ("resilient: true, timeouts: {connect: 9s}, raw: ['retries 1']", "", "retries=rawx4"),
    ];
    for (defaults, backend, expected) in cases {
        let text = spec_text(defaults, backend);
        assert_eq!(summary(&load(&text).unwrap().spec), expected, "{text}");
    }
}

#[test]
fn conflicting_settings_are_rejected() {
    #[rustfmt::skip]
    let cases = [
        ("CHECK, eject_after: 3, raw: ['server a a:1']", "eject_after", "`server`"),
        ("CHECK, fail_open: true, eject_after: 3, close_when_down: true", "eject_after", "`close_when_down`"),
        ("fail_open: true", "fail_open", "requires a `health_check`"),
        ("close_when_down: true", "close_when_down", "requires a `health_check`"),
        ("CHECK, fail_open: true, raw: ['default-server agent-check']", "fail_open", "`agent-check`"),
        ("max_queue: 0", "max_queue", "at least 1"),
        ("retries: {count: 11}", "retries.count", "use 0 to 10"),
        ("retries: {budget: 0}", "retries.budget", "use 1 to 100"),
        ("retries: {on: []}", "retries.on", "`count: 0`"),
        ("retries: {on: [404]}", "retries.on[0]", "use connect, reset, 500"),
        ("mode: tcp, retries: {on: [503]}", "retries.on", "`on: [connect]`"),
    ];
    for (backend, field, remedy) in cases {
        let errors = load(&spec_text("", backend)).unwrap_err().0;
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert_eq!(errors[0].path, format!("backends[0].{field}"));
        assert!(errors[0].message.contains(remedy), "{errors:?}");
    }
}

#[test]
fn preset_is_rejected_with_a_template() {
    let text = spec_text("resilient: true", "resilient: true") + "template: global\n";
    let errors = load(&text).unwrap_err().0;
    let paths = Vec::from_iter(errors.iter().map(|error| error.path.as_str()));
    assert_eq!(paths, ["defaults.resilient", "backends[0].resilient"]);
}

#[test]
fn ineffective_queue_limit_causes_a_warning() {
    let server = |fields: &str| format!("servers: [{{name: a, address: a, port: 1, {fields}}}]");
    for (fields, server, expected) in [
        ("max_queue: 5", server(""), 1),
        ("max_queue: 5", server("maxconn: 5"), 0),
    ] {
        let text = spec_text("", &format!("{fields}, {server}"));
        assert_eq!(
            warnings(&load(&text).unwrap().spec).len(),
            expected,
            "{text}"
        );
    }
}

#[test]
fn parts_opt_in_within_limits() {
    let part = |fields: &str| {
        load_part(&format!(
            "version: 1\npart: shop/a\nbackends: [{{name: shop.a, {CHECK}, {fields}}}]\n"
        ))
    };
    let spec = spec_text("resilient: true", "")
        + "frontends: [{name: web, binds: [{port: 80}], default_backend: app}]\n\
           teams: [{name: shop, frontend: web, hosts: [shop.example.com], networks: [10.0.0.0/8]}]\n";
    for (fields, expected) in [("", ""), ("resilient: true", "1s retries=3x4 eject=3 open")] {
        let merged = load(&spec)
            .unwrap()
            .with_parts([Arc::new(part(fields).unwrap())]);
        assert_eq!(summary(&merged.unwrap().spec), expected);
    }
    for fields in ["retries: {count: 4}", "retries: {budget: 26}"] {
        let error = part(fields).unwrap_err().to_string();
        assert!(error.contains("out of range in a part"), "{error}");
    }
}
