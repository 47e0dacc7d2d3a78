//! Minimal specs for tests. Each adds a *marker* header to its responses, which shows which spec a node is serving.

use std::fmt::Write as _;
use std::net::SocketAddr;

/// The port of the frontend on every node.
pub const TRAFFIC_PORT: u16 = 8080;

pub const MARKER_HEADER: &str = "x-marker";

/// Returns a spec with a frontend on [`TRAFFIC_PORT`] that forwards to `servers` and sets [`MARKER_HEADER`] to
/// `marker`. Changing the marker requires a reload.
pub fn marked_spec(marker: &str, servers: &[SocketAddr]) -> String {
    marked_spec_on_ports(marker, &[TRAFFIC_PORT], servers)
}

pub fn marked_spec_on_ports(marker: &str, ports: &[u16], servers: &[SocketAddr]) -> String {
    let mut text = String::from("version: 1\nfrontends:\n  - name: web\n    binds:\n");
    for port in ports {
        writeln!(text, "      - {{ address: node, port: {port} }}")
            .expect("writing to a String cannot fail");
    }
    write!(
        text,
        "    default_backend: app\n    raw:\n      - http-response set-header {MARKER_HEADER} {marker}\n\
         backends:\n  - name: app\n    servers:\n"
    )
    .expect("writing to a String cannot fail");
    for (number, server) in servers.iter().enumerate() {
        let (address, port) = (server.ip(), server.port());
        writeln!(
            text,
            "      - {{ name: s{number}, address: {address}, port: {port} }}"
        )
        .expect("writing to a String cannot fail");
    }
    text
}
