//! VIPs, Elastic IPs, DNS records, drains and rollouts while some nodes cannot serve.

use std::cmp::Reverse;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};
use std::{fs, thread};

use hafleet_tests::backend::BackendServer;
use hafleet_tests::elastic_ip::ElasticIpFleet;
use hafleet_tests::fleet::{FLEET_TIMEOUT, RouteLoss};
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::request::KeepAliveConnection;
use hafleet_tests::serving::{
    Moves, SERVER_NETWORK, SERVERS, ServingFleet, VIP, checked_spec, start_servers,
};
use hafleet_tests::spec::{MARKER_HEADER, TRAFFIC_PORT};
use hafleet_tests::{CommandOutput, Fleet, repeat_for, wait_for, wait_until};
use rustix::process::Signal;

use super::{
    CONDITION_OFF, FAST_CHECK, STABLE_PERIOD, UNAVAILABLE, enable_http, get_from_agent,
    wait_cannot_serve, wait_readiness, wait_result,
};
use crate::EXIT_FAILED;
use crate::vips::{check_failover_order, rank_of};

/// Long enough for the health checks, and then the fleet, to react to a fault.
const REACTION_TIME: Duration = Duration::from_secs(10);
/// Long enough for a VIP that the wrong node has taken to move again.
const SETTLE_TIME: Duration = Duration::from_secs(2);
pub(super) const NO_MOVES: Moves = Moves { vips: 0, dns: 0 };
/// The frontend ports of the backends that [`with_extra_backends`] adds.
const EXTRA_PORTS: [u16; 2] = [8081, 8082];
/// A second routed network, which a node can lose separately from [`SERVER_NETWORK`].
const OTHER_NETWORK: &str = "10.89.0.0/24";
const OTHER_SERVER: Ipv4Addr = Ipv4Addr::new(10, 89, 0, 1);

pub(super) fn pause(duration: Duration) {
    repeat_for(Instant::now(), duration, || ());
}

fn node_command(fleet: &Fleet, verb: &str, number: usize, options: &[&str]) -> CommandOutput {
    let command = ["node", verb, fleet.node(number).id()];
    fleet.client().run(&[&command[..], options].concat())
}

pub(super) fn start_load(fleet: &Fleet) -> Load {
    let targets = vec![(VIP, TRAFFIC_PORT).into()];
    Load::start(fleet.outside(), LoadPlan { targets, rate: 50 })
}

/// Drains node `number`, the only one that can serve. The drain must warn, and never report that the node is safe to
/// stop. No client may be connected, because that alone would fail `--wait`.
fn drain_last_serving_node(fleet: &Fleet, number: usize) {
    node_command(fleet, "drain", number, &[])
        .expect_code(0)
        .expect_stderr(&["warning"]);
    // This is several times the TTL of the DNS record.
    let waited = node_command(fleet, "drain", number, &["--wait", "15s"]);
    assert_ne!(waited.code, Some(0), "{waited}");
}

#[test]
#[ignore = "needs root"]
fn vip_and_dns_follow_the_nodes_that_can_serve() {
    let (fixture, servers) =
        ServingFleet::start(&checked_spec("first", FAST_CHECK), 1, enable_http);
    let fleet = fixture.fleet();

    // A fault that all nodes share moves nothing.
    let first = fixture.holder();
    let mut restarted = None;
    let moves = fixture.moves_during(|| {
        drop(servers);
        wait_result(fleet, first, TRAFFIC_PORT, UNAVAILABLE);
        pause(REACTION_TIME);
        restarted = Some(start_servers(fleet));
        pause(REACTION_TIME);
    });
    assert_eq!(moves, NO_MOVES);

    // The VIP and DNS leave a node without servers. It returns only after an uninterrupted stable period.
    let others = fleet.all_except(&[first]);
    fleet.break_route(first, SERVER_NETWORK, RouteLoss::Silent);
    fixture.wait_served_on(VIP, &others);
    fixture.dns.wait_published(&others);
    pause(SETTLE_TIME);
    let moves = fixture.moves_during(|| {
        let load = start_load(fleet);
        fleet.restore_route(first, SERVER_NETWORK);
        pause(STABLE_PERIOD / 2);
        fleet.break_route(first, SERVER_NETWORK, RouteLoss::Unreachable);
        pause(STABLE_PERIOD / 4);
        let restored_at = Instant::now();
        fleet.restore_route(first, SERVER_NETWORK);
        fixture.wait_settled();
        let (returned_at, _) = fixture.dns_history().pop().unwrap();
        let absence = returned_at - restored_at;
        assert!(absence >= STABLE_PERIOD, "returned after {absence:?}");
        load.stop_expecting_no_errors();
    });
    assert_eq!(moves, Moves { vips: 0, dns: 1 });

    // If two of three nodes cannot serve, the VIP moves to the third, but DNS removes at most one.
    let broken = [fixture.holder(), first];
    let last = fleet.all_except(&broken)[0];
    let earlier_changes = fixture.dns_history().len();
    for number in broken {
        fleet.break_route(number, SERVER_NETWORK, RouteLoss::Unreachable);
    }
    fixture.wait_served_on(VIP, &[last]);
    wait_cannot_serve(fleet, &broken);
    pause(REACTION_TIME);
    for (_, published) in &fixture.dns_history()[earlier_changes..] {
        assert!(
            published.len() >= 2 && published.contains(&last),
            "{published:?}"
        );
    }

    // A drain leaves the clients on the last node that can serve.
    let moves = fixture.moves_during(|| {
        drain_last_serving_node(fleet, last);
        let load = start_load(fleet);
        pause(Duration::from_secs(2));
        load.stop_expecting_no_errors();
    });
    assert_eq!(moves.vips, 0);
    for (_, published) in &fixture.dns_history()[earlier_changes..] {
        assert!(published.contains(&last), "{published:?}");
    }

    // The drain takes effect when another node can serve.
    fleet.restore_route(first, SERVER_NETWORK);
    fixture.wait_served_on(VIP, &[first]);
    node_command(fleet, "drain", last, &["--wait", "60s"]).expect_code(0);
    let (_, published) = fixture.dns_history().pop().unwrap();
    assert!(
        published.contains(&first) && !published.contains(&last),
        "{published:?}"
    );

    // Draining every node stays allowed, and clients are still served.
    for number in broken {
        node_command(fleet, "drain", number, &[]).expect_code(0);
    }
    pause(REACTION_TIME);
    fixture.wait_served_on(VIP, &[first, last]);
}

/// Returns a spec with `app`, and for each of `servers` a backend behind one of the [`EXTRA_PORTS`].
fn with_extra_backends(servers: &[Ipv4Addr]) -> String {
    let (mut frontends, mut backends) = ("frontends:\n".to_owned(), String::new());
    for (port, server) in EXTRA_PORTS.iter().zip(servers) {
        frontends += &format!(
            "  - {{name: in{port}, binds: [{{port: {port}}}], default_backend: out{port}}}\n"
        );
        backends += &format!(
            "  - {{name: out{port}, health_check: {FAST_CHECK}, servers: [{{name: s, address: {server}, port: 9100}}]}}\n"
        );
    }
    checked_spec("extra", FAST_CHECK).replace("frontends:\n", &frontends) + &backends
}

/// Returns a template like [`with_extra_backends`], in which node `odd_node` has a closed port instead of `server`.
fn node_dependent_template(odd_node: usize, server: Ipv4Addr) -> String {
    let mut spec = format!(
        "version: 1
template: |
  defaults
      mode http
      timeout connect 5s
      timeout client 30s
      timeout server 30s
  listen app
      bind :{TRAFFIC_PORT}
      server s {} check inter 500
",
        SERVERS[0]
    );
    for port in EXTRA_PORTS {
        spec += &format!(
            "  listen out{port}
      bind :{port}
      server s {server}:{{{{ 9 if node.id == 'n{odd_node}' else 9100 }}}} check inter 500
"
        );
    }
    spec
}

#[test]
#[ignore = "needs root"]
fn only_a_majority_of_comparable_backends_takes_a_node_out_of_service() {
    let (fixture, _servers) =
        ServingFleet::start(&checked_spec("first", FAST_CHECK), 1, enable_http);
    let fleet = fixture.fleet();
    fleet.route_to_outside(OTHER_NETWORK);
    let _other_server = BackendServer::start(fleet.outside(), (OTHER_SERVER, 9100).into(), "other");
    let holder = fixture.holder();
    let others = fleet.all_except(&[holder]);
    let peer = fleet.node(others[0]).namespace();
    let _sidecar = BackendServer::start(peer, (Ipv4Addr::LOCALHOST, 9100).into(), "sidecar");

    // With each spec, the holder lacks the extra backends that its peer has, and must stay in service.
    fleet.break_route(holder, OTHER_NETWORK, RouteLoss::Unreachable);
    let two_of_three = with_extra_backends(&[OTHER_SERVER; 2]);
    let loopback = with_extra_backends(&[Ipv4Addr::LOCALHOST; 2]);
    let working = ["spare1", "spare2"].map(|name| {
        let (address, port) = (SERVERS[0].ip(), SERVERS[0].port());
        let server = format!("{{name: s, address: {address}, port: {port}}}");
        format!("  - {{name: {name}, health_check: {FAST_CHECK}, servers: [{server}]}}\n")
    });
    let specs = [
        ("a template", node_dependent_template(holder, OTHER_SERVER)),
        ("exactly half", with_extra_backends(&[OTHER_SERVER])),
        ("the condition off", two_of_three.clone() + CONDITION_OFF),
        ("loopback servers", loopback.clone()),
        ("two of five", two_of_three.clone() + &working.concat()),
    ];
    for (case, spec) in specs {
        let moves = fixture.moves_during(|| {
            fixture.apply(&spec);
            wait_result(fleet, others[0], EXTRA_PORTS[0], Ok(()));
            wait_result(fleet, holder, EXTRA_PORTS[0], UNAVAILABLE);
            pause(REACTION_TIME);
        });
        assert_eq!(moves, NO_MOVES, "with {case}");
    }

    // Two of three backends are a majority, although no server changes its state.
    fixture.apply(&two_of_three);
    let holder = fixture.wait_served_on(VIP, &others);
    fixture.dns.wait_published(&others);

    // Exempt backends do not hide the loss of the only other backend.
    fixture.apply(&loopback);
    fixture.wait_settled();
    let others = fleet.all_except(&[holder]);
    fleet.break_route(holder, SERVER_NETWORK, RouteLoss::Unreachable);
    fixture.wait_served_on(VIP, &others);
    fixture.dns.wait_published(&others);

    // Silent peers do not return a node that serves nothing. Once it has servers, it needs no peer.
    wait_readiness(fleet, holder, "503");
    others.iter().for_each(|number| fleet.kill_agent(*number));
    pause(STABLE_PERIOD + REACTION_TIME);
    assert_eq!(get_from_agent(fleet, holder, "/ready?servers").0, "503");
    fleet.restore_route(holder, SERVER_NETWORK);
    wait_readiness(fleet, holder, "200");
}

#[test]
#[ignore = "needs root"]
fn drained_node_keeps_its_clients_until_a_recovering_node_has_all_backends() {
    let (fixture, _servers) =
        ServingFleet::start(&checked_spec("first", FAST_CHECK), 1, enable_http);
    let fleet = fixture.fleet();
    fleet.route_to_outside(OTHER_NETWORK);
    let _other_server = BackendServer::start(fleet.outside(), (OTHER_SERVER, 9100).into(), "other");
    fixture.apply(&with_extra_backends(&[OTHER_SERVER; 2]));
    let holder = fixture.holder();
    let others = fleet.all_except(&[holder]);
    for number in &others {
        fleet.break_route(*number, SERVER_NETWORK, RouteLoss::Unreachable);
        fleet.break_route(*number, OTHER_NETWORK, RouteLoss::Unreachable);
    }
    wait_cannot_serve(fleet, &others);
    node_command(fleet, "drain", holder, &[]).expect_code(0);

    // Two of three backends recover.
    let recovering = others[0];
    let restored_at = Instant::now();
    fleet.restore_route(recovering, OTHER_NETWORK);
    wait_result(fleet, recovering, EXTRA_PORTS[0], Ok(()));
    pause(REACTION_TIME);
    assert_eq!(fleet.holders_of(VIP.into()), [holder]);

    // With the third, the drain does not wait for the stable period.
    fleet.restore_route(recovering, SERVER_NETWORK);
    fixture.wait_served_on(VIP, &[recovering]);
    let delay = restored_at.elapsed();
    assert!(delay < STABLE_PERIOD, "returned after {delay:?}");
}

#[test]
#[ignore = "needs root"]
fn shared_fault_moves_nothing_with_slow_checks() {
    const INTERVAL: Duration = Duration::from_secs(12);
    let spec = checked_spec("first", "{type: tcp, interval: 12s, rise: 2, fall: 1}");
    let (fixture, servers) = ServingFleet::start(&spec, 1, enable_http);
    let (fleet, holder) = (fixture.fleet(), fixture.holder());
    let others = fleet.all_except(&[holder]);

    // Checks start with a reload, so the holder notices the fault 7 s before its peers.
    node_command(fleet, "reload", holder, &[]).expect_code(0);
    pause(Duration::from_secs(7));
    for number in &others {
        node_command(fleet, "reload", *number, &[]).expect_code(0);
    }
    pause(SETTLE_TIME);
    let mut restarted = None;
    let moves = fixture.moves_during(|| {
        drop(servers);
        pause(2 * INTERVAL);
        restarted = Some(start_servers(fleet));
        for number in fleet.node_numbers() {
            wait_result(fleet, number, TRAFFIC_PORT, Ok(()));
        }
        pause(SETTLE_TIME);
    });
    assert_eq!(moves, NO_MOVES);

    fleet.break_route(holder, SERVER_NETWORK, RouteLoss::Unreachable);
    fixture.wait_served_on(VIP, &others);
}

#[test]
#[ignore = "needs root"]
fn node_that_lacks_only_the_busiest_backend_gets_no_clients() {
    let (fixture, servers) =
        ServingFleet::start(&checked_spec("first", FAST_CHECK), 1, enable_http);
    let fleet = fixture.fleet();
    fleet.route_to_outside(OTHER_NETWORK);
    let _other_server = BackendServer::start(fleet.outside(), (OTHER_SERVER, 9100).into(), "other");
    fixture.apply(&with_extra_backends(&[OTHER_SERVER; 2]));
    let holder = fixture.holder();
    let others = fleet.all_except(&[holder]);

    // All nodes lose `app`, and then only the holder does, while it is not the busiest backend.
    let mut restarted = None;
    let moves = fixture.moves_during(|| {
        let mut session =
            KeepAliveConnection::open(fleet.outside(), (VIP, EXTRA_PORTS[0]).into()).unwrap();
        let busy_app = start_load(fleet);
        drop(servers);
        repeat_for(Instant::now(), REACTION_TIME, || {
            drop(session.get("/").unwrap());
        });
        restarted = Some(start_servers(fleet));
        drop(busy_app);
        for number in fleet.node_numbers() {
            wait_result(fleet, number, TRAFFIC_PORT, Ok(()));
        }

        let targets = [TRAFFIC_PORT, EXTRA_PORTS[0], EXTRA_PORTS[0]];
        let targets = targets.map(|port| (VIP, port).into()).to_vec();
        let _load = Load::start(fleet.outside(), LoadPlan { targets, rate: 30 });
        fleet.break_route(holder, SERVER_NETWORK, RouteLoss::Unreachable);
        pause(2 * REACTION_TIME);
        fleet.restore_route(holder, SERVER_NETWORK);
        wait_result(fleet, holder, TRAFFIC_PORT, Ok(()));
    });
    assert_eq!(moves, NO_MOVES);

    // A standby has no traffic of its own, and is judged by the holder's.
    let _load = start_load(fleet);
    fleet.break_route(others[0], SERVER_NETWORK, RouteLoss::Unreachable);
    fixture.dns.wait_published(&fleet.all_except(&others[..1]));
    fleet.break_route(holder, SERVER_NETWORK, RouteLoss::Unreachable);
    fixture.wait_served_on(VIP, &others[1..]);
    wait_cannot_serve(fleet, &[holder, others[0]]);
}

#[test]
#[ignore = "needs root"]
fn elastic_ip_follows_the_nodes_that_can_serve() {
    let elastic = ElasticIpFleet::start(1);
    let (fleet, id) = (&elastic.fleet, &elastic.allocation_ids[0]);
    fleet.route_to_outside(SERVER_NETWORK);
    let _servers = start_servers(fleet);
    let spec = checked_spec("first", FAST_CHECK);
    fleet.apply_and_wait(1, &format!("{spec}addresses: [{{elastic_ip: {id}}}]\n"));
    let first = elastic.wait_held_by(id, &fleet.node_numbers());
    wait_until("the Elastic IP serves", FLEET_TIMEOUT, || {
        elastic.responds(id)
    });

    fleet.break_route(first, SERVER_NETWORK, RouteLoss::Silent);
    let second = elastic.wait_held_by(id, &fleet.all_except(&[first]));
    wait_until("the Elastic IP serves again", FLEET_TIMEOUT, || {
        elastic.responds(id)
    });

    let association = elastic.association(id);
    let third = fleet.all_except(&[first, second])[0];
    fleet.break_route(third, SERVER_NETWORK, RouteLoss::Unreachable);
    wait_cannot_serve(fleet, &[first, third]);
    drain_last_serving_node(fleet, second);
    assert_eq!(elastic.association(id), association);
    assert!(elastic.responds(id));

    fleet.restore_route(third, SERVER_NETWORK);
    elastic.wait_held_by(id, &[third]);
    assert!(elastic.responds(id));
}

#[test]
#[ignore = "needs root"]
fn canary_that_cannot_serve_fails_its_rollout() {
    // The fleet promotes a candidate after an inconclusive wave.
    let spec =
        |marker, check| checked_spec(marker, check) + "rollout: {settle: 20s, patience: 30s}\n";
    let (fixture, _servers) = ServingFleet::start(&spec("first", FAST_CHECK), 1, enable_http);
    let fleet = fixture.fleet();
    let _load = start_load(fleet);
    let roll_out = |spec: String| {
        fleet
            .client()
            .apply(&fixture.complete(&spec), &["--wait", "150s"])
    };
    // The analysis needs some traffic history.
    pause(REACTION_TIME);

    // The candidate is harmless, but the canary loses its route, and with it the traffic that would verify the change.
    let (output, canary) = thread::scope(|scope| {
        let command = scope.spawn(|| roll_out(spec("second", FAST_CHECK)));
        let canary = wait_for("a canary runs the candidate", FLEET_TIMEOUT, || {
            let runs_candidate = |number: &usize| {
                let response = fleet.http_get(*number);
                response.is_ok_and(|response| response.header(MARKER_HEADER) == Some("second"))
            };
            fleet
                .node_numbers()
                .into_iter()
                .find(runs_candidate)
                .ok_or("none does")
        });
        fleet.break_route(canary, SERVER_NETWORK, RouteLoss::Unreachable);
        (command.join().unwrap(), canary)
    });
    output.expect_code(EXIT_FAILED);
    fixture.wait_served_on(VIP, &fleet.all_except(&[canary]));
    fleet.restore_route(canary, SERVER_NETWORK);
    fleet.wait_served("first");
    fixture.wait_settled();

    // The candidate checks a closed port, so it takes the canary's servers down. No other node may run it.
    let targets = fleet.all_except(&[fixture.holder()]).into_iter();
    let targets = targets
        .map(|number| fleet.node(number).traffic_address())
        .collect();
    let standby_load = Load::start(fleet.outside(), LoadPlan { targets, rate: 2 });
    roll_out(spec("third", "{type: tcp, interval: 500ms, port: 9}")).expect_code(EXIT_FAILED);
    standby_load.stop_expecting_no_errors();
    fleet.wait_served("first");
    fixture.wait_settled();
}

/// A down server is marked up when its address changes. That is no evidence that the node can reach it.
#[test]
#[ignore = "needs root"]
fn new_server_address_gives_no_vip_to_a_node_without_a_route() {
    let spec = checked_spec("first", "{type: tcp, interval: 3s, rise: 1, fall: 2}");
    let (fixture, _servers) = ServingFleet::start(&spec, 1, enable_http);
    let fleet = fixture.fleet();
    let holder = fixture.holder();
    let standbys = fleet.all_except(&[holder]);
    for number in &standbys {
        fleet.break_route(*number, SERVER_NETWORK, RouteLoss::Silent);
    }
    wait_cannot_serve(fleet, &standbys);
    node_command(fleet, "drain", holder, &[]).expect_code(0);

    let [first, second] = SERVERS.map(|server| server.ip().to_string());
    let moves = fixture.moves_during(|| {
        let load = start_load(fleet);
        for spec in [spec.replace(&first, &second), spec.replace(&second, &first)] {
            fixture.apply(&spec);
            pause(REACTION_TIME);
        }
        load.stop_expecting_no_errors();
    });
    assert_eq!(moves.vips, 0);
}

/// The standbys race for a released VIP, so one round rarely shows a wrong order.
#[test]
#[ignore = "needs root"]
fn drain_moves_its_vip_once_and_no_other_vip() {
    const ROUNDS: usize = 30;
    let (fixture, _servers) =
        ServingFleet::start(&checked_spec("first", FAST_CHECK), 2, enable_http);
    let fleet = fixture.fleet();
    for round in 0..ROUNDS {
        for vip in fixture.vips {
            wait_for("all nodes are ranked", FLEET_TIMEOUT, || {
                check_failover_order(fleet, (*vip).into(), &fleet.node_numbers())
            });
        }
        let vips = [fixture.vips[round % 2], fixture.vips[(round + 1) % 2]];
        let acquisitions = || vips.map(|vip| fixture.address_log.acquisitions(vip));
        let [moved, other] = acquisitions();
        let holders = vips.map(|vip| fixture.wait_served_on(vip, &fleet.node_numbers()));
        node_command(fleet, "drain", holders[0], &[]).expect_code(0);
        fixture.wait_served_on(vips[0], &fleet.all_except(&holders[..1]));
        pause(SETTLE_TIME);
        node_command(fleet, "undrain", holders[0], &[]).expect_code(0);
        pause(SETTLE_TIME);
        assert_eq!(
            acquisitions(),
            [moved + 1, other],
            "round {round}: {vips:?} were on {holders:?}"
        );
    }
}

/// Returns the first and the second standby of [`VIP`].
fn standbys_by_rank(fleet: &Fleet, holder: usize) -> [usize; 2] {
    let mut standbys = fleet.all_except(&[holder]);
    standbys.sort_by_key(|number| Reverse(rank_of(fleet, *number, VIP.into())));
    standbys.try_into().unwrap()
}

/// A change of priority restarts a standby's takeover timer, so that the VIP may first move to the wrong node.
#[test]
#[ignore = "needs root"]
fn vip_of_a_hung_haproxy_moves_once_to_the_first_standby() {
    let spec = checked_spec("first", FAST_CHECK);
    let (fixture, _servers) = ServingFleet::start(&spec, 1, enable_http);
    let fleet = fixture.fleet();
    // A long interval lets the standbys learn of the fault before their timers expire.
    let slow_vip = format!("{VIP}, advert_interval: 2s}}");
    let slow_spec = (fixture.complete(&spec)).replace(&format!("{VIP}}}"), &slow_vip);
    fleet.apply_and_wait(1, &slow_spec);
    let holder = wait_for("all nodes are ranked", FLEET_TIMEOUT, || {
        check_failover_order(fleet, VIP.into(), &fleet.node_numbers())
    });
    pause(SETTLE_TIME);
    let standbys = standbys_by_rank(fleet, holder);
    let ranks = || standbys.map(|number| rank_of(fleet, number, VIP.into()));
    let ranks_before = ranks();

    let moves = fixture.moves_during(|| {
        let haproxy = fleet.node(holder).wait_single_haproxy();
        haproxy.signal(Signal::STOP);
        wait_until("the VIP moves", FLEET_TIMEOUT, || {
            let current = ranks();
            let has_moved = fleet.holders_of(VIP.into()) != [holder];
            assert!(has_moved || current == ranks_before, "{current:?}");
            has_moved
        });
        fixture.wait_served_on(VIP, &standbys[..1]);
        pause(SETTLE_TIME);
    });
    assert_eq!(moves.vips, 1);
}

/// Starts node `number`, whose reloads then stall, as on a machine that is slow after its boot.
fn boot_slowly(fleet: &Fleet, number: usize) {
    // Peers relay the last heartbeat of the previous agent for a moment, which makes its report look current.
    const BOOT_TIME: Duration = Duration::from_secs(5);
    pause(BOOT_TIME);
    let script = "#!/bin/sh\ncase \"$*\" in *' -x '*) sleep 60 ;; esac\nexec haproxy \"$@\"\n";
    let slow_haproxy = fleet.scratch().file("haproxy", script);
    fs::set_permissions(&slow_haproxy, fs::Permissions::from_mode(0o755)).unwrap();
    let mut settings = fleet.node(number).settings().clone();
    let binary = format!("binary = {slow_haproxy:?}");
    settings.haproxy_lines.push(binary);
    fleet.node(number).start_agent_with(&settings);
    wait_result(fleet, number, TRAFFIC_PORT, Ok(()));
}

#[test]
#[ignore = "needs root"]
fn booted_node_with_an_outdated_spec_is_published_only_if_needed() {
    // Longer than a node waits when it has no substitute.
    const OUTDATED_TIME: Duration = Duration::from_secs(25);
    let (fixture, _servers) =
        ServingFleet::start(&checked_spec("first", FAST_CHECK), 1, enable_http);
    let (fleet, booted, others) = (fixture.fleet(), 3, [1, 2]);
    fixture.dns.kill_node(booted);
    fixture.dns.wait_published(&others);
    fleet.apply(1, &fixture.complete(&checked_spec("second", FAST_CHECK)));

    let moves = fixture.moves_during(|| {
        boot_slowly(fleet, booted);
        pause(OUTDATED_TIME);
    });
    fleet.assert_serves(booted, "first");
    assert_eq!(moves.dns, 0);

    for number in others {
        node_command(fleet, "drain", number, &[]).expect_code(0);
    }
    wait_until("the node is published", REACTION_TIME, || {
        let history = fixture.dns_history();
        history.last().unwrap().1.contains(&booted)
    });
    fleet.assert_serves(booted, "first");
}

#[test]
#[ignore = "needs root"]
fn outdated_node_replaces_a_failed_one_only_until_that_returns() {
    let (fixture, _servers) =
        ServingFleet::start(&checked_spec("first", FAST_CHECK), 1, enable_http);
    let (fleet, failing, booted) = (fixture.fleet(), 2, 3);
    fixture.dns.kill_node(booted);
    fixture.dns.wait_published(&[1, failing]);
    let spec = fixture.complete(&checked_spec("second", FAST_CHECK));
    fleet.apply(1, &spec.replace("ttl: 5s}", "ttl: 5s, min_published: 2}"));
    boot_slowly(fleet, booted);

    fixture.dns.kill_node(failing);
    fixture.dns.wait_published(&[1, booted]);
    fleet.node(failing).start_agent();
    fixture.dns.wait_published(&[1, failing]);
    fleet.assert_serves(booted, "first");
}

#[test]
#[ignore = "needs root"]
fn vip_prefers_a_current_standby_to_an_outdated_one() {
    let (fixture, _servers) =
        ServingFleet::start(&checked_spec("first", FAST_CHECK), 1, enable_http);
    let fleet = fixture.fleet();
    let holder = wait_for("all nodes are ranked", FLEET_TIMEOUT, || {
        check_failover_order(fleet, VIP.into(), &fleet.node_numbers())
    });
    let [outdated, current] = standbys_by_rank(fleet, holder);
    fleet.kill_agent(outdated);
    fleet.apply(
        holder,
        &fixture.complete(&checked_spec("second", FAST_CHECK)),
    );
    boot_slowly(fleet, outdated);
    // A restarted agent gets no position in the failover order while the holder is unknown.
    fleet.kill_agent(holder);
    fleet.kill_agent(current);
    fleet.node(current).start_agent();
    pause(SETTLE_TIME);
    wait_readiness(fleet, current, "200");
    wait_until("the current standby is ahead", REACTION_TIME, || {
        let rank = |number| rank_of(fleet, number, VIP.into());
        rank(current) > rank(outdated)
    });
    fleet.assert_serves(outdated, "first");

    let moves = fixture.moves_during(|| {
        fleet.unplug(holder);
        wait_until("a standby has the VIP", FLEET_TIMEOUT, || {
            fleet.holders_of(VIP.into()).iter().any(|n| *n != holder)
        });
        pause(SETTLE_TIME);
    });
    assert!(fleet.holders_of(VIP.into()).contains(&current));
    assert_eq!(moves.vips, 1);
}

#[test]
#[ignore = "needs root"]
fn recovered_standby_outranks_a_broken_one_without_the_holders_agent() {
    let (fixture, _servers) =
        ServingFleet::start(&checked_spec("first", FAST_CHECK), 1, enable_http);
    let fleet = fixture.fleet();
    let holder = wait_for("all nodes are ranked", FLEET_TIMEOUT, || {
        check_failover_order(fleet, VIP.into(), &fleet.node_numbers())
    });
    let [broken, recovered] = standbys_by_rank(fleet, holder);
    let rank = |number| rank_of(fleet, number, VIP.into()).unwrap();
    fleet.kill_agent(holder);
    fleet.break_route(broken, SERVER_NETWORK, RouteLoss::Unreachable);
    wait_readiness(fleet, broken, "503");

    let moves = fixture.moves_during(|| {
        let haproxy = fleet.node(recovered).wait_single_haproxy();
        haproxy.signal(Signal::STOP);
        wait_until("both standbys fail", FLEET_TIMEOUT, || {
            rank(recovered) < 0 && rank(recovered) == rank(broken)
        });
        haproxy.signal(Signal::KILL);
        wait_until("the recovered standby is ahead", FLEET_TIMEOUT, || {
            rank(recovered) > rank(broken)
        });
        pause(SETTLE_TIME);
    });
    assert_eq!(moves.vips, 0);

    let moves = fixture.moves_during(|| {
        fleet.unplug(holder);
        wait_until("the recovered standby has the VIP", FLEET_TIMEOUT, || {
            fleet.holders_of(VIP.into()).contains(&recovered)
        });
        pause(SETTLE_TIME);
    });
    assert_eq!(moves.vips, 1);
}
