use super::*;
use crate::spec::proposal::propose;
use crate::spec::{SpecPermission, load, warnings};

/// Returns a spec in which each `Hn` is a field that adds `n` thousand bytes to a response.
fn spec_text(frontend: &str, rest: &str) -> String {
    let text = format!(
        "version: 1\nfrontends: [{{name: web, binds: [{{port: 80}}], default_backend: a, {frontend}}}]\n{rest}"
    );
    (1..=9).fold(text, |text, thousands| {
        let value = "v".repeat(thousands * 1_000 - "X".len() - HEADER_OVERHEAD);
        text.replace(
            &format!("H{thousands}"),
            &format!("response_headers: {{set: {{X: {value}}}}}"),
        )
    })
}

#[test]
fn only_policies_that_one_message_passes_add_up() {
    for (frontend, expected) in [
        ("", 2),
        ("H1", 3),
        (
            "routes: [{host: x, backend: a, H3}, {host: y, backend: b, H2}]",
            4,
        ),
        ("routes: [{host: x, split: {a: 1, b: 1}, H3}]", 5),
        (
            "host_policies: [{hosts: [x.test], H1}, {hosts: [y.test], H3}]",
            5,
        ),
        (
            "host_policies: [{hosts: [x.test], H1}, {hosts: [y.test, X.test.], H3}]",
            6,
        ),
        (
            "host_policies: [{hosts: [a.x.test], H1}, {hosts: ['*.test'], H3}, {hosts: ['*.x.test'], H2}]",
            8,
        ),
        (
            "host_policies: [{hosts: [x.test], H1}, {hosts: ['*.x.test'], H3}]",
            5,
        ),
    ] {
        let text = spec_text(frontend, "backends: [{name: a, H1}, {name: b, H2}]");
        let growth = Growth::of(&load(&text).unwrap().spec);
        assert_eq!(growth.bytes(), expected * 1_000, "{frontend}");
    }
}

#[test]
fn excess_is_rejected_unless_it_runs_already_or_has_a_raw_reserve() {
    let text = spec_text("H7", "backends: [{name: a, H9}]");
    let errors = propose(&text, SpecPermission::Apply, None)
        .unwrap_err()
        .to_string();
    assert!(
        errors.contains("backends[0]: ") && errors.contains("16000 bytes"),
        "{errors}"
    );

    let current = load(&text).unwrap().spec;
    assert!(propose(&text, SpecPermission::Apply, Some(&current)).is_ok());
    let tuned = text + "\nglobal: {raw: [tune.bufsize 65536, tune.maxrewrite 20000]}";
    assert!(propose(&tuned, SpecPermission::Apply, None).is_ok());
}

#[test]
fn raw_reserve_causes_a_warning_only_if_it_is_too_small() {
    for (reserve, expected) in [(1024, 1), (4096, 0)] {
        let rest = format!("backends: [{{name: a}}]\nglobal: {{raw: [tune.maxrewrite {reserve}]}}");
        let spec = load(&spec_text("H2", &rest)).unwrap().spec;
        assert_eq!(warnings(&spec).len(), expected, "{reserve}");
    }
}
