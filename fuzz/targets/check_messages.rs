//! Fuzzes the parser that converts the output of `haproxy -c` into diagnostics.

#![no_main]

use std::path::Path;
use std::sync::OnceLock;

use hafleet_haproxy::{RenderedConfig, Sandbox};
use hafleet_model::NodeId;
use hafleet_model::report::NodeContext;
use hafleet_model::spec::load;
use libfuzzer_sys::fuzz_target;

// The parser is private to its crate, so its source is included here. The inline modules satisfy its imports.
#[path = "../../crates/haproxy/src/check/message.rs"]
#[allow(dead_code)]
mod message;
mod render {
    pub(crate) use hafleet_haproxy::render::{Prelude, RenderedConfig};
}
mod text {
    pub(crate) use hafleet_haproxy::text::without_comment;
}

/// Four forms of spec: structured, a template, `haproxy_cfg`, and `haproxy_cfg` with files. The parser maps each line
/// number in HAProxy's messages back to a spec field, and that mapping differs for each form.
const SPECS: [&str; 4] = [
    "version: 1\nfrontends:\n- {name: web, binds: [{port: 80}], default_backend: app, raw: [maxconn 7]}\n\
     backends:\n- {name: app, servers: [{name: one, address: 127.0.0.1, port: 1}]}\nraw: |\n  listen more\n    bind :81\n",
    "version: 1\ntemplate: |\n  listen web\n    bind :80\n    server one 127.0.0.1:1\n",
    "version: 1\nhaproxy_cfg: |\n  listen web\n    bind :80\n    server one 127.0.0.1:1\n",
    "version: 1\nfiles: {a.lst: x}\nhaproxy_cfg: |\n  listen web\n    bind :80\n    tcp-request content reject if { src -f a.lst }\n",
];

fuzz_target!(|text: &str| {
    static RENDERED: OnceLock<Vec<RenderedConfig>> = OnceLock::new();
    for rendered in RENDERED.get_or_init(render_specs) {
        let diagnostics = message::parse_diagnostics(text, Path::new("/c.cfg"), rendered);
        assert!(
            diagnostics.len() <= text.lines().count(),
            "more diagnostics than input lines"
        );
    }
});

fn render_specs() -> Vec<RenderedConfig> {
    let node = NodeContext {
        fleet: "shop".into(),
        id: NodeId::new("lb1").expect("invalid node ID"),
        address: "127.0.0.1".parse().expect("invalid address"),
        zone: None,
        certificate_dir: "/certs".into(),
    };
    let rendered = |text: &&str| {
        let loaded = load(text).expect("invalid spec");
        hafleet_haproxy::render(&loaded.spec, &node, &Sandbox::none())
            .expect("failed to render the spec")
    };
    SPECS.iter().map(rendered).collect()
}
