//! A node leaves service if its peers can no longer reach one of its client ports, and no client arrives there.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use hafleet_tests::fleet::{FLEET_TIMEOUT, Firewall};
use hafleet_tests::host::previous_hafleet;
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::serving::{Moves, ServingFleet, VIP, checked_spec};
use hafleet_tests::spec::TRAFFIC_PORT;
use hafleet_tests::{Fleet, repeat_for, wait_for, wait_until};

use super::failover::{NO_MOVES, pause, start_load};
use super::{
    CONDITION_OFF, FAST_CHECK, STABLE_PERIOD, enable_http, get_from_agent, wait_cannot_serve,
    wait_readiness, wait_result,
};

const SECOND_PORT: u16 = 8081;
/// Long enough for peers to learn of a port and probe it.
const PROBE_TIME: Duration = Duration::from_secs(7);
/// Longer than a withdrawal takes.
const REACTION_TIME: Duration = Duration::from_secs(20);

/// Returns a spec whose only frontend also listens on [`SECOND_PORT`].
fn two_port_spec() -> String {
    let binds = format!("    binds:\n      - {{port: {SECOND_PORT}}}\n");
    checked_spec("first", FAST_CHECK).replace("    binds:\n", &binds)
}

/// Returns the nodes that `port-unreachable` names.
fn reported(fleet: &Fleet) -> Vec<usize> {
    let status = wait_for("n1 responds", FLEET_TIMEOUT, || fleet.status_of(1));
    let problems = status.problems.into_iter();
    let problems = problems.filter(|problem| problem.id == "port-unreachable");
    let ids = Vec::from_iter(problems.flat_map(|problem| problem.node_ids));
    let mut numbers = fleet.node_numbers();
    numbers.retain(|number| ids.iter().any(|id| id == fleet.node(*number).id()));
    numbers
}

fn wait_reported(fleet: &Fleet, numbers: &[usize]) {
    let description = format!("port-unreachable names {numbers:?}");
    wait_until(&description, FLEET_TIMEOUT, || reported(fleet) == numbers);
}

/// Asserts for [`REACTION_TIME`] that node 1 stays in service, and that exactly the nodes `numbers` are reported.
fn assert_stays_ready(fleet: &Fleet, numbers: &[usize]) {
    repeat_for(Instant::now(), REACTION_TIME, || {
        assert_eq!(get_from_agent(fleet, 1, "/ready?servers").0, "200");
        assert_eq!(reported(fleet), numbers);
    });
}

#[test]
#[ignore = "needs root"]
fn closed_port_withdraws_its_node_until_it_opens() {
    let (fixture, _servers) = ServingFleet::start(&two_port_spec(), 1, enable_http);
    let (fleet, closed) = (fixture.fleet(), fixture.holder());
    let others = fleet.all_except(&[closed]);
    pause(PROBE_TIME);

    // Clients on the frontend's other port do not hide the fault.
    let targets = vec![(fleet.node(closed).address(), SECOND_PORT).into()];
    let load = Load::start(fleet.outside(), LoadPlan { targets, rate: 10 });
    let started = Instant::now();
    fleet.close_port(closed, TRAFFIC_PORT, Firewall::Drops);
    fixture.wait_served_on(VIP, &others);
    assert!(started.elapsed() < REACTION_TIME, "{:?}", started.elapsed());
    fixture.dns.wait_published(&others);
    load.stop_expecting_no_errors();
    wait_reported(fleet, &[closed]);
    let health = fleet.client().run(&["check", "health"]).expect_code(2);
    assert!(health.stdout.contains("port 8080"), "{health}");

    // The withdrawal survives a rolling restart of the agents.
    let moves = fixture.moves_during(|| {
        for number in [others[0], others[1], closed] {
            fleet.restart_agent(number);
            fleet.wait_formed();
            pause(2 * PROBE_TIME);
        }
        pause(STABLE_PERIOD / 2);
    });
    assert_eq!(moves, NO_MOVES);
    wait_cannot_serve(fleet, &[closed]);

    // The node returns once, and only after the port has stayed open.
    let moves = fixture.moves_during(|| {
        let load = start_load(fleet);
        fleet.open_ports(closed);
        pause(PROBE_TIME);
        fleet.close_port(closed, TRAFFIC_PORT, Firewall::Rejects);
        pause(STABLE_PERIOD);
        let opened_at = Instant::now();
        fleet.open_ports(closed);
        fixture.wait_settled();
        let (returned_at, _) = fixture.dns_history().pop().unwrap();
        assert!(returned_at - opened_at >= STABLE_PERIOD);
        load.stop_expecting_no_errors();
    });
    assert_eq!(moves, Moves { vips: 0, dns: 1 });
    wait_reported(fleet, &[]);
}

#[test]
#[ignore = "needs root"]
fn firewall_that_admits_clients_moves_nothing() {
    let (fixture, _servers) =
        ServingFleet::start(&checked_spec("first", FAST_CHECK), 1, enable_http);
    let (fleet, holder) = (fixture.fleet(), fixture.holder());
    let others = fleet.all_except(&[holder]);
    let moves = fixture.moves_during(|| {
        // Peers have never reached this port, which has no clients either.
        fleet.close_port(holder, SECOND_PORT, Firewall::DropsNodes(&others));
        fixture.apply(&two_port_spec());
        assert_stays_ready(fleet, &[]);

        let load = start_load(fleet);
        fleet.close_port(holder, TRAFFIC_PORT, Firewall::DropsNodes(&others));
        wait_reported(fleet, &[holder]);
        pause(REACTION_TIME);
        load.stop_expecting_no_errors();
    });
    assert_eq!(moves, NO_MOVES);

    // Only the clients have kept the node in service.
    fixture.dns.wait_published(&others);
}

#[test]
#[ignore = "needs root"]
fn port_that_all_nodes_close_moves_nothing() {
    let (fixture, _servers) = ServingFleet::start(&two_port_spec(), 1, enable_http);
    let fleet = fixture.fleet();
    pause(PROBE_TIME);
    let moves = fixture.moves_during(|| {
        fleet.close_port(1, SECOND_PORT, Firewall::Rejects);
        fleet.close_port(2, SECOND_PORT, Firewall::Rejects);
        fleet.close_port(3, SECOND_PORT, Firewall::Rejects);
        assert_stays_ready(fleet, &[]);
    });
    assert_eq!(moves, NO_MOVES);

    // Once a node passes, the others are withdrawn, but DNS keeps at least half of the nodes.
    fleet.open_ports(3);
    wait_cannot_serve(fleet, &[1, 2]);
    fixture.wait_served_on(VIP, &[3]);
    wait_until("a node leaves DNS", FLEET_TIMEOUT, || {
        fixture.dns.addresses().len() < 3
    });
    pause(PROBE_TIME);
    assert_eq!(fixture.dns.addresses().len(), 2);

    fixture.apply(&(two_port_spec() + CONDITION_OFF));
    fixture.wait_settled();
    assert_stays_ready(fleet, &[1, 2]);
}

#[test]
#[ignore = "needs root"]
fn full_accept_queue_withdraws_no_node() {
    let fleet = Fleet::builder().settings(enable_http).start();
    let limits = "    maxconn: 2\n    raw:\n      - backlog 2\n      - timeout client 5m\n      - timeout http-request 5m\n";
    fleet.apply_and_wait(1, &fleet.spec("first").replacen("    raw:\n", limits, 1));
    pause(PROBE_TIME);
    let address: SocketAddr = fleet.node(1).traffic_address();
    let connections = fleet.outside().run(|| {
        let connect = |_| TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok();
        Vec::from_iter((0..10).filter_map(connect))
    });
    wait_reported(&fleet, &[1]);
    assert_stays_ready(&fleet, &[1]);

    // The probes keep failing, but the queue is empty now.
    fleet.close_port(1, TRAFFIC_PORT, Firewall::DropsNodes(&[2, 3]));
    drop(connections);
    wait_readiness(&fleet, 1, "503");
}

#[test]
#[ignore = "needs root"]
fn withdrawal_needs_two_peers_of_which_one_may_be_a_witness() {
    let builder = Fleet::builder().settings(|settings| {
        enable_http(settings);
        if settings.id == "n3" {
            settings.top_level_lines.push("witness = true".to_owned());
        }
    });
    let fleet = builder.start();
    let revision = fleet.apply(1, &fleet.spec("first"));
    fleet.wait_applied(&[1, 2], &revision);
    pause(PROBE_TIME);

    // The witness still reaches the port.
    fleet.close_port(1, TRAFFIC_PORT, Firewall::DropsNodes(&[2]));
    assert_stays_ready(&fleet, &[]);

    // n2 is the only peer.
    fleet.kill_agent(3);
    wait_reported(&fleet, &[1]);
    assert_stays_ready(&fleet, &[1]);

    // HAProxy has seen none of the probes. It logs only connections that it has accepted.
    let accepted = || {
        let (_, metrics) = get_from_agent(&fleet, 2, "/metrics");
        let mut lines = metrics.lines();
        let line = lines.find(|line| line.starts_with("haproxy_frontend_connections_total{"));
        line.unwrap().rsplit(' ').next().unwrap().to_owned()
    };
    assert_eq!(accepted(), "0");
    wait_result(&fleet, 2, TRAFFIC_PORT, Ok(()));
    wait_until("a client is counted", FLEET_TIMEOUT, || accepted() != "0");

    fleet.close_port(1, TRAFFIC_PORT, Firewall::Rejects);
    fleet.node(3).start_agent();
    wait_readiness(&fleet, 1, "503");

    // A restart of the only other load balancer's agent does not return the node.
    fleet.kill_agent(2);
    repeat_for(Instant::now(), PROBE_TIME, || {
        assert_eq!(get_from_agent(&fleet, 1, "/ready?servers").0, "503");
    });
}

#[test]
#[ignore = "needs root"]
fn agent_of_the_previous_version_sees_the_withdrawal() {
    let previous = previous_hafleet();
    let builder = Fleet::builder().nodes(4).settings(move |settings| {
        if let Some(previous) = previous.as_ref().filter(|_| settings.id == "n2") {
            settings.binary.clone_from(previous);
        }
    });
    let fleet = builder.start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    pause(PROBE_TIME);
    fleet.close_port(1, TRAFFIC_PORT, Firewall::Rejects);
    wait_for("n2 sees that only n1 cannot serve", FLEET_TIMEOUT, || {
        let nodes = fleet.status_of(2)?.nodes;
        let reasons = Vec::from_iter(nodes.into_iter().map(|node| node.cannot_serve));
        let is_expected = reasons == ["port 8080 is unreachable from peers", "", "", ""];
        is_expected.then_some(()).ok_or(format!("{reasons:?}"))
    });
}
