use hafleet_model::spec::load;

use super::super::between;
use super::*;
use crate::fixture::node;
use crate::render::{Families, Machine, render_on};
use crate::sandbox::Sandbox;

/// The configuration of a 3.4 with the backends `backends`.
fn rendered(backends: &[&str], routes: &str) -> Rendered {
    let backends = backends.iter().map(|backend| format!("- {{{backend}}}\n"));
    let text = format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 80}}], routes: [{routes}{{path_prefix: /, backend: a}}]}}\nbackends:\n{}",
        backends.collect::<String>()
    );
    let machine = Machine::new(Families::Both, Some(WITH_BACKENDS));
    let spec = load(&text).unwrap().spec;
    render_on(&spec, &node(), machine, &Sandbox::none()).unwrap()
}

const A: &str = "name: a, servers: [{name: one, address: 192.0.2.1, port: 80}]";
const NEW: &str = "name: new, servers: [{name: one, address: 192.0.2.2, port: 80, maxconn: 5}]";

#[test]
fn a_service_comes_before_its_route_and_goes_behind_it() {
    let (one, two) = (
        rendered(&[A], ""),
        rendered(&[NEW, A], "{host: n.com, backend: new}, "),
    );
    let ids = two.maps().iter().zip(1..);
    let ids = ids.map(|(map, id)| (map.name.clone(), id)).collect();
    let steps = |before: &Rendered, wanted: &Rendered| -> Vec<String> {
        let plan = between(before, wanted, &Known::of(before), &ids).unwrap();
        plan.steps.iter().map(ToString::to_string).collect()
    };
    let coming = [
        "add backend new",
        "add server new/one",
        "set state of new/one to ready",
        "publish backend new",
        "add n.com/ to new in map web.paths",
        "add n.com to n.com in map web.hosts",
    ];
    let going = [
        "remove n.com from map web.hosts",
        "remove n.com/ from map web.paths",
        "remove backend new",
        "remove server new/one",
    ];
    assert_eq!(steps(&one, &two), coming);
    assert_eq!(steps(&two, &one), going);
}

#[test]
fn a_reload_has_its_reason_and_what_would_avoid_it() {
    let known = Known::of(&rendered(&[A], ""));
    let told = |backends: &[&str], version| {
        let wanted = rendered(backends, "");
        obstacle(&known, &wanted, version).unwrap_or_default()
    };
    let raw = "name: raw, raw: [retries 2]";
    let other = "name: other, balance: leastconn";
    let local = "name: local, servers: [{name: one, address: /run/app.sock}]";
    let cases = [
        (NEW, WITH_BACKENDS, ""),
        (NEW, Version::new(3, 2, 0), ""),
        (
            raw,
            WITH_BACKENDS,
            "backend raw added; raw could be added without a reload if it had no raw lines",
        ),
        (
            other,
            WITH_BACKENDS,
            "backend other added; other is the first backend with these settings",
        ),
        (
            other,
            Version::new(3, 2, 0),
            "backend other added; HAProxy 3.4.4 and newer",
        ),
        (
            local,
            WITH_BACKENDS,
            "backend local added; local could be added without a reload if it had no UNIX socket",
        ),
    ];
    for (backend, version, words) in cases {
        let found = told(&[A, backend], version);
        assert!(
            found.starts_with(words) && found.is_empty() == words.is_empty(),
            "{found}"
        );
    }
    assert_eq!(
        told(&["name: a, timeouts: {server: 9s}"], WITH_BACKENDS),
        "backend a changed"
    );
}

#[test]
fn only_whole_names_are_names() {
    assert!(names("use_backend a\n", "a") && names("nbsrv(a)", "a"));
    assert!(!names("backend ab\nbackend b-a\n", "a"));
}
