//! DNS that does not respond must affect only the servers whose addresses are unknown.

use std::process::Command;

use hafleet_tests::Fleet;
use hafleet_tests::knot::Knot;

const SERVER_PORT: u16 = 9500;
const DROP_QUERIES: &str =
    "table inet dns { chain input { type filter hook input priority 0; udp dport 53 drop; }; }";

/// Adds a backend with 40 host names, which is too many to await one by one. Responses have `marker`, followed by the
/// number of those servers that HAProxy can use.
fn spec(fleet: &Fleet, marker: &str) -> String {
    let mut spec = fleet.spec(&format!("{marker}-%[nbsrv(named)]"));
    spec += "  - name: named\n    servers:\n";
    for number in 0..40 {
        spec += &format!(
            "      - {{name: s{number}, address: s{number}.example.com, port: {SERVER_PORT}}}\n"
        );
    }
    spec
}

fn start_fleet_and_drop_queries() -> (Fleet, Knot) {
    let mut fleet = Fleet::builder().nodes(1).prepare();
    let outside = fleet.outside_address();
    let knot = fleet.outside().run(|| Knot::start_on_port_53(outside));
    knot.set_records("*", &[&format!("A {outside}")]);
    let resolv_conf = fleet
        .scratch()
        .file("resolv.conf", &format!("nameserver {outside}\n"));
    fleet
        .node_mut(1)
        .settings_mut()
        .use_resolv_conf(&resolv_conf);
    fleet.start_agents();
    fleet.wait_formed();
    fleet.apply_and_wait(1, &spec(&fleet, "first"));
    fleet.wait_served("first-40");
    fleet
        .outside()
        .output(Command::new("nft").arg(DROP_QUERIES));
    (fleet, knot)
}

#[test]
#[ignore = "needs root"]
fn reload_keeps_the_addresses_and_does_not_wait_for_dns() {
    let (fleet, _knot) = start_fleet_and_drop_queries();
    let output = fleet.client().apply(&spec(&fleet, "second"), &[]);
    assert!(output.stdout.contains("DNS did not respond"), "{output}");
    fleet.wait_served("second-40");
}

#[test]
#[ignore = "needs root"]
fn renamed_or_changed_backend_keeps_its_addresses() {
    let (fleet, _knot) = start_fleet_and_drop_queries();
    let _server = fleet.start_servers([SERVER_PORT]);
    for (marker, check) in [
        ("unchecked", ""),
        ("checked", "    health_check: {type: http}\n"),
    ] {
        let spec = spec(&fleet, marker)
            .replace("default_backend: app", "default_backend: named")
            .replace("name: named\n", &format!("name: named\n{check}"))
            .replace("named", "renamed");
        fleet.apply(1, &spec);
        fleet.wait_served(&format!("{marker}-40"));
    }
}

#[test]
#[ignore = "needs root"]
fn crashed_haproxy_serves_other_backends_until_dns_responds() {
    let (fleet, _knot) = start_fleet_and_drop_queries();
    fleet.node(1).wait_single_haproxy().kill();
    fleet.wait_served("first-0");
    fleet
        .outside()
        .output(Command::new("nft").arg("delete table inet dns"));
    fleet.wait_served("first-40");
}
