//! Fuzzes the loading of specs and parts, and the rendering of specs. Rendering must be deterministic, and must map
//! every output line to its origin in the spec. Wrapping a `haproxy.cfg` in a spec must preserve the file's text.

#![no_main]

use std::sync::OnceLock;

use hafleet_haproxy::Sandbox;
use hafleet_model::NodeId;
use hafleet_model::Spec;
use hafleet_model::report::NodeContext;
use hafleet_model::spec::{is_part, load, load_part, wrap_haproxy_cfg};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    static NODE: OnceLock<NodeContext> = OnceLock::new();
    check_haproxy_cfg_round_trip(text);
    let _ = is_part(text);
    let is_valid_part = load_part(text).is_ok();
    let Ok(loaded) = load(text) else {
        return;
    };
    assert!(!is_valid_part, "a part could replace the fleet's spec");
    // Expanding the spec's ELB load balancers may fail, but must not panic.
    let _ = hafleet_haproxy::elb::check_conflicts(&loaded);
    let node = NODE.get_or_init(node);
    let first = hafleet_haproxy::render(&loaded.spec, node, &Sandbox::none());
    let second = hafleet_haproxy::render(&loaded.spec.clone(), node, &Sandbox::none());
    assert_eq!(first, second, "rendering is not deterministic");
    let Ok(rendered) = first else {
        return;
    };
    let lines = rendered.body().lines().count();
    assert!(
        (1..=lines).all(|line| rendered.origin(line).is_some()),
        "a line has no origin"
    );
    assert!(
        rendered.origin(lines + 1).is_none(),
        "an origin exists past the last line"
    );
    assert!(
        !rendered.body().contains('\0'),
        "the configuration contains a NUL byte"
    );
});

fn check_haproxy_cfg_round_trip(configuration: &str) {
    let text = wrap_haproxy_cfg(configuration, &Spec::default());
    let Ok(loaded) = load(&text) else {
        return;
    };
    let embedded = loaded
        .spec
        .haproxy_cfg
        .expect("the spec has no haproxy_cfg");
    assert_eq!(
        embedded.strip_suffix('\n').unwrap_or(&embedded),
        configuration.strip_suffix('\n').unwrap_or(configuration)
    );
}

fn node() -> NodeContext {
    NodeContext {
        fleet: "shop".into(),
        id: NodeId::new("lb1").expect("invalid node ID"),
        address: "192.0.2.1".parse().expect("invalid address"),
        zone: Some("a".into()),
        certificate_dir: "/certs".into(),
    }
}
