//! DNS that does not respond must affect only the servers whose addresses are unknown.

use std::net::Ipv4Addr;
use std::process::Command;

use hafleet_tests::Fleet;
use hafleet_tests::knot::Knot;

const SERVER_PORT: u16 = 9500;
const DROP_QUERIES: &str =
    "table inet dns { chain input { type filter hook input priority 0; udp dport 53 drop; }; }";

/// Adds a backend with 40 host names, which is too many to await one by one. Responses have `marker`, followed by the
/// number of those servers that HAProxy can use. The log server has a host name too.
fn spec(fleet: &Fleet, marker: &str) -> String {
    let mut spec = fleet.spec(&format!("{marker}-%[nbsrv(named)]"));
    spec += "  - name: named\n    raw: ['log logs.example.com:514 local0']\n    servers:\n";
    for number in 0..40 {
        spec += &format!(
            "      - {{name: s{number}, address: s{number}.example.com, port: {SERVER_PORT}}}\n"
        );
    }
    spec
}

/// Every name has `address`, or else the address of the test servers.
fn start_fleet_and_drop_queries(address: Option<Ipv4Addr>) -> (Fleet, Knot) {
    let mut fleet = Fleet::builder().nodes(1).prepare();
    let outside = fleet.outside_address();
    let knot = fleet.outside().run(|| Knot::start_on_port_53(outside));
    knot.set_records("*", &[&format!("A {}", address.unwrap_or(outside))]);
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

fn restore_dns(fleet: &Fleet) {
    fleet
        .outside()
        .output(Command::new("nft").arg("delete table inet dns"));
}

#[test]
#[ignore = "needs root"]
fn reload_keeps_known_addresses_and_resolves_new_names_later() {
    let (fleet, _knot) = start_fleet_and_drop_queries(None);
    let kept = 10;
    let spec = spec(&fleet, "second").replacen("address: s", "address: new", 40 - kept);
    let output = fleet.client().apply(&spec, &[]);
    assert!(output.stdout.contains("DNS did not respond"), "{output}");
    fleet.wait_served(&format!("second-{kept}"));
    restore_dns(&fleet);
    fleet.wait_served("second-40");
}

#[test]
#[ignore = "needs root"]
fn renamed_or_changed_backend_keeps_its_addresses() {
    let (fleet, _knot) = start_fleet_and_drop_queries(None);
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
fn crashed_haproxy_keeps_the_addresses_until_dns_has_others() {
    let (fleet, knot) = start_fleet_and_drop_queries(Some(Ipv4Addr::LOCALHOST));
    fleet.node(1).wait_single_haproxy().kill();
    fleet.wait_served("first-40");

    let _server = fleet.start_servers([SERVER_PORT]);
    fleet.apply_and_wait(
        1,
        &spec(&fleet, "moved").replace("backend: app", "backend: named"),
    );
    knot.set_records("*", &[&format!("A {}", fleet.outside_address())]);
    restore_dns(&fleet);
    fleet.wait_served("moved-40");
}
