//! Service discovery. Servers are added and removed without a reload. If a source or the leader fails, no server is
//! removed.
//!
//! If a source drops more servers than `max_shrink` allows, the removal is *held*. The servers then stay in service
//! until further polls confirm the removal, or an operator approves it.

use hafleet_api::v1;
use hafleet_tests::backend::BackendServer;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::process::Process;
use hafleet_tests::server_list::ServerListFile;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{Fleet, wait_for, wait_until};

use crate::{ANSWER_NO, EXIT_FAILED, EXIT_INVALID, EXIT_REFUSED};

pub(crate) fn addresses(servers: &[BackendServer]) -> impl Iterator<Item = std::net::SocketAddr> {
    servers.iter().map(BackendServer::address)
}

/// Starts three nodes that discover the servers `s8101` to `s8104` from a file. Servers are named after their ports.
/// `discovery_settings` are extra lines for the spec's `discovery` section.
fn start_fleet(discovery_settings: &[&str]) -> (Fleet, ServerListFile, Vec<BackendServer>) {
    let fleet = Fleet::builder().start();
    let servers = fleet.start_servers(8101..8105);
    let list = ServerListFile::new(fleet.scratch());
    list.write(addresses(&servers));
    fleet.apply(1, &list.spec(discovery_settings));
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    (fleet, list, servers)
}

fn haproxy_processes(fleet: &Fleet) -> Vec<Process> {
    let numbers = fleet.node_numbers().into_iter();
    numbers
        .map(|number| fleet.node(number).wait_single_haproxy())
        .collect()
}

/// Waits until every node's endpoints have the expected revision. `expected_revision` is a function because the
/// expected value may change while waiting.
#[track_caller]
fn wait_for_endpoints_revision(fleet: &Fleet, expected_revision: impl Fn() -> String) {
    wait_for("all nodes have the same revision", FLEET_TIMEOUT, || {
        let (numbers, revision) = (fleet.node_numbers().into_iter(), expected_revision());
        let stored: Vec<_> = numbers
            .map(|number| fleet.endpoints_revision(number))
            .collect();
        let all_match = stored.iter().all(|stored| *stored == revision);
        all_match
            .then_some(())
            .ok_or(format!("{stored:?}, not {revision}"))
    });
}

pub(crate) fn start_load(fleet: &Fleet) -> Load {
    let numbers = fleet.node_numbers().into_iter();
    let targets = numbers
        .map(|number| fleet.node(number).traffic_address())
        .collect();
    Load::start(fleet.outside(), LoadPlan { targets, rate: 150 })
}

fn has_failing_source(sources: &v1::ListSourcesResponse) -> bool {
    sources
        .sources
        .iter()
        .any(|source| !source.error.is_empty())
}

pub(crate) fn app_backend(sources: &v1::ListSourcesResponse) -> v1::BackendStatus {
    let app = sources.backends.iter().find(|item| item.backend == "app");
    app.cloned().unwrap_or_default()
}

#[test]
#[ignore = "needs root"]
fn discovered_server_reaches_all_nodes_without_a_reload() {
    let (fleet, list, mut servers) = start_fleet(&[]);
    let processes_before = haproxy_processes(&fleet);
    let load = start_load(&fleet);
    servers.extend(fleet.start_servers(8105..8107));
    list.write(addresses(&servers));
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);

    // Removing two of six servers stays below `max_shrink`, so the removal is not held.
    list.write(addresses(&servers).skip(2));
    fleet.wait_routes_to(&fleet.node_numbers(), &servers[2..]);
    load.stop_expecting_no_errors();
    assert_eq!(
        haproxy_processes(&fleet),
        processes_before,
        "HAProxy must not reload"
    );

    // All nodes report that they have applied the newest endpoints.
    wait_for(
        "all nodes report the latest endpoints",
        FLEET_TIMEOUT,
        || {
            let status = fleet.status_of(2)?;
            let newest = status.endpoints.clone().unwrap_or_default().revision;
            let endpoints_of = |node: &v1::NodeStatus| node.endpoints.clone().unwrap_or_default();
            let is_current = |node: &v1::NodeStatus| endpoints_of(node).applied_revision == newest;
            let all_current = !newest.is_empty() && status.nodes.iter().all(is_current);
            all_current
                .then_some(())
                .ok_or_else(|| format!("{status:#?}"))
        },
    );
    // `hafleet render` and `hafleet plan` also use the newest endpoints.
    let spec_file = fleet.scratch().file("spec.yaml", &list.spec(&[]));
    let spec_path = spec_file.to_str().expect("a UTF-8 path");
    let rendered = fleet.client().run(&["render", spec_path, "--node", "n3"]);
    let rendered = rendered.expect_code(0);
    assert!(rendered.stdout.contains("s8106"), "{rendered}");
    assert!(!rendered.stdout.contains("s8101"), "{rendered}");
    let plan = fleet.client().run(&["plan", spec_path]).expect_code(0);
    assert!(!plan.stdout.contains("reload"), "{plan}");
}

#[test]
#[ignore = "needs root"]
fn new_loopback_server_needs_opt_in_but_existing_one_stays() {
    let fleet = Fleet::builder().nodes(1).start();
    let mut servers = fleet.start_servers([8101]);
    let loopback = "127.0.0.1:8102".parse().expect("an address");
    let local_server = BackendServer::start(fleet.node(1).namespace(), loopback, "s8102");
    let list = ServerListFile::new(fleet.scratch());
    list.write([servers[0].address(), loopback]);
    let default_spec = list.spec(&[]);
    let opt_in_spec = default_spec.replace(".json }", ".json, loopback: true }");
    let is_rejected = |sources: &v1::ListSourcesResponse| {
        let mut skipped = sources.sources.iter().flat_map(|source| &source.left_out);
        skipped.any(|item| item.what == "s8102" && item.why.contains("set `loopback: true`"))
    };
    fleet.apply(1, &default_spec);
    fleet.wait_sources(1, "the server is rejected with a remedy", is_rejected);
    fleet.wait_routes_to(&[1], &servers);

    fleet.apply(1, &opt_in_spec);
    servers.push(local_server);
    fleet.wait_routes_to(&[1], &servers);
    // Remove `loopback: true` again. This simulates a server that was discovered before hafleet required the opt-in.
    // Such a server stays in service, with a warning.
    fleet.apply(1, &default_spec);
    for command in [&["status"][..], &["check", "security"]] {
        wait_for("the retained server is reported", FLEET_TIMEOUT, || {
            let output = fleet.client().run(command);
            let is_reported =
                output.stdout.contains("has a loopback address") && output.stdout.contains("s8102");
            is_reported.then_some(()).ok_or(output.to_string())
        });
    }
    fleet.assert_routes_to(1, &servers);

    // Once the source has dropped the loopback server, the server cannot return without the opt-in.
    list.write([servers[0].address()]);
    fleet.wait_routes_to(&[1], &servers[..1]);
    list.write(addresses(&servers));
    fleet.wait_sources(1, "the server is rejected when it reappears", is_rejected);
    fleet.assert_routes_to(1, &servers[..1]);
}

#[test]
#[ignore = "needs root"]
fn new_leader_takes_over_discovery() {
    let (fleet, list, mut servers) = start_fleet(&[]);
    let leader = fleet.wait_leader();
    let revision_before = fleet.endpoints_revision(fleet.wait_follower());
    let load = start_load(&fleet);
    fleet.kill_agent(leader);
    let new_leader = fleet.wait_leader();
    assert_ne!(new_leader, leader);
    let sources = fleet.wait_sources(new_leader, "the new leader polls the source", |sources| {
        let has_responded = |source: &v1::SourceStatus| source.answered_at.is_some();
        sources.sources.iter().all(has_responded) && !sources.sources.is_empty()
    });
    assert_eq!(sources.leader, fleet.node(new_leader).id());
    assert_eq!(app_backend(&sources).servers, 4, "{sources:#?}");
    assert_eq!(
        fleet.endpoints_revision(new_leader),
        revision_before,
        "the endpoints must not be rewritten"
    );

    servers.extend(fleet.start_servers(8105..8106));
    list.write(addresses(&servers));
    let others = fleet.all_except(&[leader]);
    fleet.wait_routes_to(&others, &servers);
    fleet.restart_agent(leader);
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn failing_source_removes_no_servers() {
    let (fleet, list, servers) = start_fleet(&[]);
    let follower = fleet.wait_follower();
    let revision_before = fleet.endpoints_revision(follower);
    list.remove();
    let sources = fleet.wait_sources(follower, "the error is reported", has_failing_source);
    let source = &sources.sources[0];
    assert!(source.failing_since.is_some(), "{sources:#?}");
    assert_eq!((source.found, app_backend(&sources).servers), (4, 4));
    let table = fleet.client().run(&["sources"]).expect_code(0);
    for expected in ["file /", "now failing", "app", "in sync"] {
        assert!(
            table.stdout.contains(expected),
            "{expected:?} is not in {table}"
        );
    }

    // A new leader also keeps the servers, although it has never had a response from the source.
    let leader = fleet.wait_leader();
    fleet.kill_agent(leader);
    let new_leader = fleet.wait_leader();
    fleet.wait_sources(
        new_leader,
        "the new leader has polled the source",
        has_failing_source,
    );
    for number in fleet.node_numbers() {
        fleet.assert_routes_to(number, &servers);
    }
    assert_eq!(fleet.endpoints_revision(new_leader), revision_before);
    list.write(addresses(&servers));
    fleet.wait_sources(new_leader, "the source recovers", |sources| {
        sources.sources.iter().all(|source| source.error.is_empty())
    });
    assert_eq!(fleet.endpoints_revision(new_leader), revision_before);
}

#[test]
#[ignore = "needs root"]
fn mass_removal_is_held_until_approved() {
    // Require 100,000 polls to confirm a held removal. During this test, only an operator's approval can then end the
    // hold.
    let (fleet, list, servers) = start_fleet(&["shrink_confirm: 100000"]);
    let follower = fleet.wait_follower();
    list.write(addresses(&servers[..1]));
    let sources = fleet.wait_sources(follower, "the removal is held", |sources| {
        app_backend(sources).held.is_some()
    });
    let held = app_backend(&sources).held.expect("the removal is held");
    // `going` is the protobuf field that lists the servers that would be removed.
    assert_eq!(held.going, ["s8102", "s8103", "s8104"], "{held:?}");
    assert!(held.reason.contains("3 of 4"), "{held:?}");
    for number in fleet.node_numbers() {
        fleet.assert_routes_to(number, &servers);
    }
    let table = fleet.client().run(&["sources"]).expect_code(0);
    for expected in ["removal of 3 pending", "hafleet source approve app"] {
        assert!(
            table.stdout.contains(expected),
            "{expected:?} is not in {table}"
        );
    }

    // `sources confirm` approves a held removal. It fails for a viewer, and for an unknown backend.
    fleet.ca().issue_user("vera", "viewer");
    let viewer = fleet.client_as("vera", &[follower]);
    let confirm_args = ["sources", "confirm", "app"];
    viewer.run(&["sources"]).expect_code(0);
    let denied = viewer.run(&confirm_args);
    assert_ne!(denied.code, Some(0), "{denied}");
    denied.expect_stderr(&["operator"]);
    let unknown = fleet.client().run(&["sources", "confirm", "nobody"]);
    unknown.expect_failure(EXIT_INVALID, &["nobody", "app"]);

    fleet.ca().issue_user("olaf", "operator");
    let operator = fleet.client_as("olaf", &[follower]);
    let prompt = "clients will lose 3 of the 4 servers of app: s8102, s8103, s8104";
    assert_eq!(
        Terminal::run_with_confirmation(&operator, &confirm_args, prompt, ANSWER_NO),
        Some(EXIT_REFUSED)
    );
    // Open the prompt, which lists three servers. Then let the source drop the fourth server too. Answering yes must
    // fail, because the user has not seen the fourth removal.
    let wait_for_held = |count: usize| {
        fleet.wait_sources(follower, "the expected removals are held", move |sources| {
            app_backend(sources)
                .held
                .is_some_and(|held| held.going.len() == count)
        });
    };
    let columns = 250;
    let mut terminal = Terminal::start(&operator, columns, &confirm_args);
    terminal.wait_for_text("[y/N]");
    list.write([]);
    wait_for_held(4);
    terminal.press("y\n");
    terminal.wait_for_text("the held removals have changed: 4 servers of app would now be removed");
    assert_eq!(terminal.wait_exit().code(), Some(EXIT_INVALID));

    // An approved removal takes effect, and the approval is idempotent.
    list.write(addresses(&servers[..1]));
    wait_for_held(3);
    let confirmed = operator.run(&confirm_args).expect_code(0);
    assert!(confirmed.stdout.contains("s8102"), "{confirmed}");
    fleet.wait_routes_to(&fleet.node_numbers(), &servers[..1]);
    let again = operator.run(&confirm_args).expect_code(0);
    assert!(
        again.stdout.contains("app has no pending removals"),
        "{again}"
    );
    // With nothing to show, the command sends no approval, which could cover a removal that has just become pending.
    // That is also why it succeeds for a viewer now.
    viewer.run(&confirm_args).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn discovery_continues_with_only_one_agent_running() {
    let (fleet, list, mut servers) = start_fleet(&[]);
    let survivor = fleet.wait_follower();
    for number in fleet.node_numbers() {
        if number != survivor {
            fleet.kill_agent(number);
        }
    }
    assert_eq!(fleet.wait_leader(), survivor);
    servers.extend(fleet.start_servers(8105..8106));
    list.write(addresses(&servers));
    fleet.wait_routes_to(&[survivor], &servers);
    // The nodes without an agent receive no update and keep their servers.
    for number in fleet.node_numbers() {
        if number != survivor {
            fleet.assert_routes_to(number, &servers[..4]);
        }
    }
    for number in fleet.node_numbers() {
        if number != survivor {
            fleet.restart_agent(number);
        }
    }
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    let status = fleet.status_of(survivor).expect("a running agent responds");
    assert!(status.conflicts.is_empty(), "{status:#?}");
}

#[test]
#[ignore = "needs root"]
fn restarted_agents_serve_stored_endpoints_while_the_source_is_down() {
    let (fleet, list, servers) = start_fleet(&[]);
    for number in fleet.node_numbers() {
        fleet.kill_agent(number);
        fleet.node(number).wait_single_haproxy().kill();
    }
    list.remove();
    for number in fleet.node_numbers() {
        fleet.restart_agent(number);
    }
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    fleet.wait_sources(1, "the leader has polled the source", has_failing_source);
    for number in fleet.node_numbers() {
        fleet.assert_routes_to(number, &servers);
    }
}

#[test]
#[ignore = "needs root"]
fn switching_to_a_new_source_is_hitless() {
    let fleet = Fleet::builder().start();
    let servers = fleet.start_servers(8101..8105);
    let (list, next_list) = (
        ServerListFile::new(fleet.scratch()),
        ServerListFile::new(fleet.scratch()),
    );
    let static_server_line = |server: &BackendServer| {
        let (address, port) = (server.address().ip(), server.address().port());
        format!("      - {{ name: s{port}, address: {address}, port: {port} }}\n")
    };
    let static_servers: String = servers[..2].iter().map(static_server_line).collect();
    let source_spec = list.spec(&[]);
    let (spec_without_servers, _) = source_spec
        .split_once("    sources:")
        .expect("the spec has sources");
    fleet.apply(
        1,
        &format!("{spec_without_servers}    servers:\n{static_servers}"),
    );
    fleet.wait_routes_to(&fleet.node_numbers(), &servers[..2]);

    let load = start_load(&fleet);
    // The source's file does not exist yet, as if its path were wrong, so the static servers stay in service.
    fleet.apply_and_wait(2, &source_spec);
    fleet.wait_sources(1, "the old servers stay", |sources| {
        app_backend(sources).servers == 2
    });
    fleet.assert_routes_to(3, &servers[..2]);
    list.write(addresses(&servers[..3]));
    fleet.wait_routes_to(&fleet.node_numbers(), &servers[..3]);

    // A switch from one source to another also keeps the old servers until the new source responds.
    fleet.apply_and_wait(1, &next_list.spec(&[]));
    fleet.assert_routes_to(1, &servers[..3]);
    next_list.write(addresses(&servers[1..]));
    fleet.wait_routes_to(&fleet.node_numbers(), &servers[1..]);
    load.stop_expecting_no_errors();

    // A backend without servers can only return errors, and `apply` reports that.
    let empty = fleet.scratch().file("empty.yaml", spec_without_servers);
    let empty = empty.to_str().expect("a UTF-8 path");
    let applied = fleet.client().run(&["apply", empty, "--wait", "60s"]);
    let applied = applied.expect_code(EXIT_FAILED);
    applied.expect_stderr(&["app has no server up"]);
    // The removed servers remain until their connections have closed.
    wait_until("status names the cause", FLEET_TIMEOUT, || {
        let status = fleet.client().run(&["status"]);
        status.stdout.contains("The backend has no servers")
    });
}

#[test]
#[ignore = "needs root"]
fn removing_a_source_removes_its_servers() {
    let (fleet, list, _servers) = start_fleet(&[]);
    fleet.apply_and_wait(1, &fleet.spec("static"));
    fleet.wait_served("static");
    let sources = fleet.sources(1).expect("sources");
    assert!(sources.sources.is_empty(), "{sources:#?}");
    list.remove();
    let table = fleet.client().run(&["sources"]).expect_code(0);
    assert!(table.stdout.contains("no backend"), "{table}");
}

#[test]
#[ignore = "needs root"]
fn endpoints_converge_after_a_partition() {
    let (fleet, list, mut servers) = start_fleet(&[]);
    let isolated = fleet.wait_leader();
    fleet.partition(isolated);
    let others = fleet.all_except(&[isolated]);
    fleet.wait_leader_among(&others);
    servers.extend(fleet.start_servers(8105..8106));
    list.write(addresses(&servers));
    // Each side of the partition has a leader that reads the server list, so all nodes get the new server.
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    fleet.heal(isolated);
    fleet.wait_formed();
    wait_for_endpoints_revision(&fleet, || fleet.endpoints_revision(1));
    for number in fleet.node_numbers() {
        fleet.assert_routes_to(number, &servers);
        let status = fleet.status_of(number).expect("a running agent responds");
        assert!(status.conflicts.is_empty(), "{status:#?}");
    }
}

#[test]
#[ignore = "needs root"]
fn leader_that_was_suspended_does_not_revert_newer_endpoints() {
    let (fleet, list, mut servers) = start_fleet(&[]);
    let leader = fleet.wait_leader();
    let others = fleet.all_except(&[leader]);
    fleet.suspend_agent(leader);
    fleet.wait_leader_among(&others);
    servers.extend(fleet.start_servers(8105..8107));
    list.write(addresses(&servers));
    fleet.wait_routes_to(&others, &servers);
    let newest = fleet.endpoints_revision(others[0]);
    fleet.resume_agent(leader);
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    fleet.wait_formed();
    // The new leader's revision wins over any revision that the old leader wrote when it resumed. The new leader may
    // write once more, to merge the old leader's source records.
    wait_for_endpoints_revision(&fleet, || fleet.endpoints_revision(others[0]));
    let [newest, stored] = [newest, fleet.endpoints_revision(leader)]
        .map(|text| text.parse::<hafleet_model::Revision>().unwrap());
    assert!(stored >= newest, "{stored} replaced {newest}");
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
}

fn start_in_zones(zones: &[Option<&str>]) -> Fleet {
    let node_count = u8::try_from(zones.len()).unwrap();
    let mut fleet = Fleet::builder().nodes(node_count).prepare();
    for (number, zone) in (1..).zip(zones) {
        fleet.node_mut(number).settings_mut().zone = zone.map(str::to_owned);
        fleet.node(number).start_agent();
    }
    fleet.wait_formed();
    fleet
}

const FAST_HEALTH_CHECK: &str = "health_check: {type: tcp, interval: 200ms, rise: 1, fall: 2}";

#[test]
#[ignore = "needs root"]
fn traffic_fails_over_to_other_zones_before_backup_servers() {
    let fleet = start_in_zones(&[Some("a")]);
    let (local, remote) = (fleet.start_servers([8101]), fleet.start_servers(8102..8105));
    let (first_backup, last_backup) = (fleet.start_servers([8110]), fleet.start_servers([8111]));
    let list = ServerListFile::new(fleet.scratch());
    let ip = fleet.outside_address();
    // Writes a server list with one server per entry of `zones`. The servers are `s8101`, `s8102` and so on.
    let write_servers_in_zones = |zones: &[&str]| {
        let entries = (8101..).zip(zones).map(|(port, zone): (u16, _)| {
            serde_json::json!({"name": format!("s{port}"), "address": ip, "port": port, "zone": zone})
        });
        std::fs::write(
            list.path(),
            entries.collect::<serde_json::Value>().to_string(),
        )
        .unwrap();
    };
    write_servers_in_zones(&["a", "b", "b"]);
    let spec = format!(
        "{}    discovered: {{prefer_own_zone: true}}\n    {FAST_HEALTH_CHECK}\n    servers:\n    \
         - {{name: sorry, address: {ip}, port: 8110, backup: true}}\n    \
         - {{name: last, address: {ip}, port: 8111, backup: true, check: false}}\n",
        list.spec(&[])
    );
    fleet.apply_and_wait(1, &spec);
    fleet.wait_routes_to(&[1], &local);
    // Dropping a `BackendServer` stops it. Traffic then spreads over both servers in zone b.
    drop(local);
    fleet.wait_routes_to(&[1], &remote[..2]);

    // A server in a third zone is added without a reload.
    let haproxy = fleet.node(1).wait_single_haproxy();
    write_servers_in_zones(&["a", "b", "b", "c"]);
    fleet.wait_routes_to(&[1], &remote);
    assert_eq!(fleet.node(1).wait_single_haproxy(), haproxy, "no reload");

    let wait_reported = |fragment: &str| {
        wait_for("status reports the failed servers", FLEET_TIMEOUT, || {
            let status = fleet.client().run(&["status"]).to_string();
            status.contains(fragment).then_some(()).ok_or(status)
        });
    };
    wait_reported("s8101 of app is DOWN on all load balancers (3 of 4 up)");

    // The servers with `backup: true` are used only when all zones have failed, one at a time and in order.
    drop(remote);
    fleet.wait_routes_to(&[1], &first_backup);
    // The two numbers in "2 of 4 up" count different things. The 4 is the number of regular (discovered) servers, which
    // are all down. The 2 servers that are up are the backups `sorry` and `last`. A backend without `prefer_own_zone`
    // reports the same numbers.
    wait_reported("DOWN on all load balancers (2 of 4 up)");
    let run = |arguments: &[&str]| fleet.client().run(arguments).expect_code(0);
    run(&["server", "drain", "app/sorry", "--yes"]);
    fleet.wait_routes_to(&[1], &last_backup);
    run(&["server", "ready", "app/sorry"]);
    fleet.wait_routes_to(&[1], &first_backup);
    drop(first_backup);
    fleet.wait_routes_to(&[1], &last_backup);

    // As servers recover, traffic returns first to another zone and then to the node's own zone.
    let remote = fleet.start_servers([8104]);
    fleet.wait_routes_to(&[1], &remote);
    let local = fleet.start_servers([8101]);
    fleet.wait_routes_to(&[1], &local);
}

#[test]
#[ignore = "needs root"]
fn nodes_prefer_static_servers_in_their_own_zone() {
    let fleet = start_in_zones(&[Some("east"), Some("west"), None]);
    let (east, west) = (
        fleet.start_servers([8101, 8102]),
        fleet.start_servers([8103, 8104]),
    );
    let ip = fleet.outside_address();
    let servers = (8101..)
        .zip(["east", "east", "west", "west"])
        .map(|(port, zone): (u16, _)| {
            format!("{{name: s{port}, address: {ip}, port: {port}, zone: {zone}}}")
        });
    let spec = format!(
        "version: 1\nfrontends: [{{name: web, binds: [{{address: node, port: 8080}}], default_backend: app}}]\n\
         backends: [{{name: app, prefer_own_zone: true, {FAST_HEALTH_CHECK}, servers: [{}]}}]\n",
        servers.collect::<Vec<_>>().join(", ")
    );
    let applied = fleet.client().apply(&spec, &[]).expect_code(0).to_string();
    assert!(applied.contains("nodes without a zone (n3)"), "{applied}");
    fleet.wait_routes_to(&[1], &east);
    fleet.wait_routes_to(&[2], &west);
    // Node 3 has no zone, so it uses all servers.
    fleet.wait_routes_to_names(&[3], &["s8101", "s8102", "s8103", "s8104"]);
    drop(east);
    fleet.wait_routes_to(&[1, 2, 3], &west);
}
