//! Tests for adding and removing backends at runtime.
use hafleet_model::spec::load;

use super::super::plan_incrementally;
use super::*;
use crate::fixture::node;
use crate::render::{AddressFamilies, HaproxyPlatform, render_on};
use crate::sandbox::Sandbox;

/// Renders `backends` for HAProxy 3.4.4. `routes` are inserted before a catch-all route to the backend `a`.
fn rendered(backends: &[&str], routes: &str) -> RenderedConfig {
    let backends = backends.iter().map(|backend| format!("- {{{backend}}}\n"));
    let text = format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 80}}], routes: [{routes}{{path_prefix: /, backend: a}}]}}\nbackends:\n{}",
        backends.collect::<String>()
    );
    let platform = HaproxyPlatform::new(AddressFamilies::Both, Some(DYNAMIC_BACKENDS_SINCE));
    let spec = load(&text).unwrap().spec;
    render_on(&spec, &node(), platform, &Sandbox::none()).unwrap()
}

const BACKEND_A: &str = "name: a, servers: [{name: one, address: 192.0.2.1, port: 80}]";
const BACKEND_NEW: &str =
    "name: new, servers: [{name: one, address: 192.0.2.2, port: 80, maxconn: 5}]";

#[test]
fn backend_is_added_before_and_removed_after_its_route() {
    let (without_new, with_new) = (
        rendered(&[BACKEND_A], ""),
        rendered(&[BACKEND_NEW, BACKEND_A], "{host: n.com, backend: new}, "),
    );
    let map_ids = with_new.maps().iter().zip(1_u32..);
    let map_ids = map_ids
        .map(|(map, id)| (map.name.clone(), id.into()))
        .collect();
    let steps = |previous: &RenderedConfig, desired: &RenderedConfig| -> Vec<String> {
        let plan =
            plan_incrementally(previous, desired, &AppliedConfig::new(previous), &map_ids).unwrap();
        plan.steps.iter().map(ToString::to_string).collect()
    };
    let add_steps = [
        "add backend new",
        "add server new/one",
        "set state of new/one to ready",
        "publish backend new",
        "add n.com/ to new in map web.paths",
        "add n.com to n.com in map web.hosts",
    ];
    let remove_steps = [
        "remove n.com from map web.hosts",
        "remove n.com/ from map web.paths",
        "remove backend new",
        "remove server new/one",
    ];
    assert_eq!(steps(&without_new, &with_new), add_steps);
    assert_eq!(steps(&with_new, &without_new), remove_steps);
}

#[test]
fn wildcard_never_gets_the_requests_of_a_more_specific_host_during_a_change() {
    let routes =
        "{host: x.n.com, backend: a}, {host: '*.n.com', backend: a}, {host: '*.com', backend: a}, ";
    let (without, with) = (rendered(&[BACKEND_A], ""), rendered(&[BACKEND_A], routes));
    let map_ids = with.maps().iter().zip(1_u32..);
    let map_ids = map_ids
        .map(|(map, id)| (map.name.clone(), id.into()))
        .collect();
    let group_keys = |previous: &RenderedConfig, desired: &RenderedConfig| -> Vec<String> {
        let plan =
            plan_incrementally(previous, desired, &AppliedConfig::new(previous), &map_ids).unwrap();
        let keys = plan.steps.iter().filter_map(|step| match step {
            Step::AddEntry { key, .. } | Step::RemoveEntry { key, .. } => Some(key.clone()),
            _ => None,
        });
        keys.filter(|key| !key.contains('/')).collect()
    };
    assert_eq!(
        group_keys(&without, &with),
        ["x.n.com", ".com.n.", ".com.", "."]
    );
    assert_eq!(
        group_keys(&with, &without),
        [".", ".com.", ".com.n.", "x.n.com"]
    );
}

#[test]
fn reload_reason_includes_a_hint() {
    let applied = AppliedConfig::new(&rendered(&[BACKEND_A], ""));
    let reason_for = |backends: &[&str], version| {
        let desired = rendered(backends, "");
        reload_reason(&applied, &desired, version).unwrap_or_default()
    };
    let with_raw_lines = "name: raw, raw: [retries 2]";
    let with_new_settings = "name: other, balance: leastconn";
    let with_unix_server = "name: local, servers: [{name: one, address: /run/app.sock}]";
    // Each case is (added backend, HAProxy version, expected start of the reason). An empty reason means no reload.
    // The version affects only the hint, because `rendered` always renders for 3.4.4.
    let cases = [
        (BACKEND_NEW, DYNAMIC_BACKENDS_SINCE, ""),
        (BACKEND_NEW, Version::new(3, 2, 0), ""),
        (
            with_raw_lines,
            DYNAMIC_BACKENDS_SINCE,
            "backend raw added; raw could be added without a reload if it had no raw lines",
        ),
        (
            with_new_settings,
            DYNAMIC_BACKENDS_SINCE,
            "backend other added; other is the first backend with these settings",
        ),
        (
            with_new_settings,
            Version::new(3, 2, 0),
            "backend other added; HAProxy 3.4.4 and newer",
        ),
        (
            with_unix_server,
            DYNAMIC_BACKENDS_SINCE,
            "backend local added; local could be added without a reload if it had no UNIX socket",
        ),
    ];
    for (backend, version, expected) in cases {
        let reason = reason_for(&[BACKEND_A, backend], version);
        assert!(
            reason.starts_with(expected) && reason.is_empty() == expected.is_empty(),
            "{reason}"
        );
    }
    assert_eq!(
        reason_for(&["name: a, timeouts: {server: 9s}"], DYNAMIC_BACKENDS_SINCE),
        "backend a changed"
    );
}

#[test]
fn only_whole_backend_names_match() {
    assert!(contains_name("use_backend a\n", "a") && contains_name("nbsrv(a)", "a"));
    assert!(!contains_name("backend ab\nbackend b-a\n", "a"));
}
