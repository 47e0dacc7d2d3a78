//! Servers that are found: they come and go without a reload, and nothing that fails takes one away.

use hafleet_api::v1;
use hafleet_tests::backend::Backend;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::listed::List;
use hafleet_tests::load::{Load, Plan};
use hafleet_tests::process::Process;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{Fleet, wait_for};

fn addresses(servers: &[Backend]) -> impl Iterator<Item = std::net::SocketAddr> {
    servers.iter().map(Backend::address)
}

/// A fleet of three that serves from four listed servers.
fn found(lines: &[&str]) -> (Fleet, List, Vec<Backend>) {
    let fleet = Fleet::builder().start();
    let servers = fleet.start_servers(8101..8105);
    let list = List::new(fleet.scratch());
    list.write(addresses(&servers));
    fleet.apply(1, &list.spec(lines));
    fleet.wait_served_from(&fleet.numbers(), &servers);
    (fleet, list, servers)
}

fn haproxies(fleet: &Fleet) -> Vec<Process> {
    let numbers = fleet.numbers().into_iter();
    numbers.map(|number| fleet.node(number).haproxy()).collect()
}

/// Waits until all nodes have the endpoints of one revision.
#[track_caller]
fn wait_all_have(fleet: &Fleet, revision: impl Fn() -> String) {
    wait_for("all nodes have the same revision", PATIENCE, || {
        let (numbers, revision) = (fleet.numbers().into_iter(), revision());
        let held: Vec<_> = numbers.map(|number| fleet.endpoints(number)).collect();
        let is_one = held.iter().all(|held| *held == revision);
        is_one
            .then_some(())
            .ok_or(format!("{held:?}, not {revision}"))
    });
}

fn load(fleet: &Fleet) -> Load {
    let numbers = fleet.numbers().into_iter();
    let targets = numbers.map(|number| fleet.node(number).traffic()).collect();
    Load::start(fleet.outside(), Plan { targets, rate: 150 })
}

fn backend(sources: &v1::ListSourcesResponse) -> v1::BackendStatus {
    let app = sources.backends.iter().find(|item| item.backend == "app");
    app.cloned().unwrap_or_default()
}

#[test]
#[ignore = "needs root"]
fn a_server_that_appears_is_served_by_all_nodes_without_a_reload() {
    let (fleet, list, mut servers) = found(&[]);
    let before = haproxies(&fleet);
    let load = load(&fleet);
    servers.extend(fleet.start_servers(8105..8107));
    list.write(addresses(&servers));
    fleet.wait_served_from(&fleet.numbers(), &servers);

    // Two of six go, which is not so many that it could be a fault.
    list.write(addresses(&servers).skip(2));
    fleet.wait_served_from(&fleet.numbers(), &servers[2..]);
    load.stop_whole();
    assert_eq!(haproxies(&fleet), before, "HAProxy must not reload");

    // Everybody sees that all nodes have it, and what a node has is what is rendered for it.
    wait_for("all nodes report the latest endpoints", PATIENCE, || {
        let status = fleet.status_of(2)?;
        let newest = status.endpoints.clone().unwrap_or_default().revision;
        let state = |node: &v1::NodeStatus| node.endpoints.clone().unwrap_or_default();
        let has_it = |node: &v1::NodeStatus| state(node).applied_revision == newest;
        let is_all = !newest.is_empty() && status.nodes.iter().all(has_it);
        is_all.then_some(()).ok_or_else(|| format!("{status:#?}"))
    });
    let spec = fleet.scratch().file("spec.yaml", &list.spec(&[]));
    let spec = spec.to_str().expect("a UTF-8 path");
    let rendered = fleet.client().run(&["render", spec, "--node", "n3"]);
    let rendered = rendered.expect_code(0);
    assert!(rendered.stdout.contains("s8106"), "{rendered}");
    assert!(!rendered.stdout.contains("s8101"), "{rendered}");
    let plan = fleet.client().run(&["plan", spec]).expect_code(0);
    assert!(!plan.stdout.contains("reload"), "{plan}");
}

#[test]
#[ignore = "needs root"]
fn a_server_on_loopback_needs_a_persons_word_and_one_from_before_stays() {
    let fleet = Fleet::builder().nodes(1).start();
    let mut servers = fleet.start_servers([8101]);
    let own = "127.0.0.1:8102".parse().expect("an address");
    let here = Backend::start(fleet.node(1).namespace(), own, "s8102");
    let list = List::new(fleet.scratch());
    list.write([servers[0].address(), own]);
    let unsaid = list.spec(&[]);
    let said = unsaid.replace(".json }", ".json, loopback: true }");
    let is_refused = |sources: &v1::ListSourcesResponse| {
        let mut left_out = sources.sources.iter().flat_map(|source| &source.left_out);
        left_out.any(|item| item.what == "s8102" && item.why.contains("write `loopback: true`"))
    };
    fleet.apply(1, &unsaid);
    fleet.wait_sources(1, "the server is rejected with a remedy", is_refused);
    fleet.wait_served_from(&[1], &servers);

    fleet.apply(1, &said);
    servers.push(here);
    fleet.wait_served_from(&[1], &servers);
    // So it is in a fleet that had it before anybody was asked for a word.
    fleet.apply(1, &unsaid);
    for command in [&["status"][..], &["check", "security"]] {
        wait_for("the retained server is reported", PATIENCE, || {
            let told = fleet.client().run(command);
            let is_told = told.stdout.contains("on loopback") && told.stdout.contains("s8102");
            is_told.then_some(()).ok_or(told.to_string())
        });
    }
    fleet.assert_served_from(1, &servers);

    list.write([servers[0].address()]);
    fleet.wait_served_from(&[1], &servers[..1]);
    list.write(addresses(&servers));
    fleet.wait_sources(1, "the server is rejected when it reappears", is_refused);
    fleet.assert_served_from(1, &servers[..1]);
}

#[test]
#[ignore = "needs root"]
fn a_new_leader_goes_on_where_the_last_one_was() {
    let (fleet, list, mut servers) = found(&[]);
    let (leader, before) = (fleet.leader(), fleet.endpoints(fleet.follower()));
    let load = load(&fleet);
    fleet.kill_agent(leader);
    let next = fleet.leader();
    assert_ne!(next, leader);
    let sources = fleet.wait_sources(next, "the new leader polls the source", |sources| {
        let answered = |source: &v1::SourceStatus| source.answered_at.is_some();
        sources.sources.iter().all(answered) && !sources.sources.is_empty()
    });
    assert_eq!(sources.leader, fleet.node(next).id());
    assert_eq!(backend(&sources).servers, 4, "{sources:#?}");
    assert_eq!(fleet.endpoints(next), before, "the endpoints must not be rewritten");

    servers.extend(fleet.start_servers(8105..8106));
    list.write(addresses(&servers));
    let others = fleet.but(&[leader]);
    fleet.wait_served_from(&others, &servers);
    fleet.restart(leader);
    fleet.wait_served_from(&fleet.numbers(), &servers);
    load.stop_whole();
}

#[test]
#[ignore = "needs root"]
fn a_source_that_fails_takes_nothing_away() {
    let (fleet, list, servers) = found(&[]);
    let follower = fleet.follower();
    let before = fleet.endpoints(follower);
    list.remove();
    let sources = fleet.wait_sources(follower, "the error is reported", |sources| {
        sources
            .sources
            .iter()
            .any(|source| !source.error.is_empty())
    });
    let source = &sources.sources[0];
    assert!(source.failing_since.is_some(), "{sources:#?}");
    assert_eq!((source.found, backend(&sources).servers), (4, 4));
    let table = fleet.client().run(&["sources"]).expect_code(0);
    for words in ["file /", "fails since", "app", "as its sources say"] {
        assert!(table.stdout.contains(words), "{words:?} is not in {table}");
    }

    // Another leader, to whom the source never answered, keeps them too.
    let leader = fleet.leader();
    fleet.kill_agent(leader);
    let next = fleet.leader();
    fleet.wait_sources(next, "the new leader has polled the source", |sources| {
        sources
            .sources
            .iter()
            .any(|source| !source.error.is_empty())
    });
    for number in fleet.numbers() {
        fleet.assert_served_from(number, &servers);
    }
    assert_eq!(fleet.endpoints(next), before);
    list.write(addresses(&servers));
    fleet.wait_sources(next, "the source recovers", |sources| {
        sources.sources.iter().all(|source| source.error.is_empty())
    });
    assert_eq!(fleet.endpoints(next), before);
}

#[test]
#[ignore = "needs root"]
fn many_that_go_at_once_are_held_back_until_somebody_confirms() {
    let (fleet, list, servers) = found(&["shrink_confirm: 100000"]);
    let follower = fleet.follower();
    let before = fleet.endpoints(follower);
    list.write(addresses(&servers[..1]));
    let sources = fleet.wait_sources(follower, "the removal is held", |sources| {
        backend(sources).held.is_some()
    });
    let held = backend(&sources).held.expect("the removal is held");
    assert_eq!(held.going, ["s8102", "s8103", "s8104"], "{held:?}");
    assert!(held.reason.contains("3 of 4"), "{held:?}");
    for number in fleet.numbers() {
        fleet.assert_served_from(number, &servers);
    }
    assert_eq!(fleet.endpoints(follower), before);
    let table = fleet.client().run(&["sources"]).expect_code(0);
    for words in ["holds back 3", "hafleet source approve app"] {
        assert!(table.stdout.contains(words), "{words:?} is not in {table}");
    }

    // Those who may only look may not let it through; nor is anything let through of a backend that has no sources.
    fleet.authority().person("vera", "viewer");
    let vera = fleet.client_as("vera", &[follower]);
    let confirm = ["sources", "confirm", "app"];
    vera.run(&["sources"]).expect_code(0);
    let denied = vera.run(&confirm);
    assert_ne!(denied.code, Some(0), "{denied}");
    denied.expect_complaint(&["operator"]);
    let unknown = fleet.client().run(&["sources", "confirm", "nobody"]);
    unknown.expect_refusal(2, &["nobody", "app"]);

    fleet.authority().person("olaf", "operator");
    let olaf = fleet.client_as("olaf", &[follower]);
    let lost = "clients lose 3 of 4 servers of app: s8102, s8103, s8104";
    assert_eq!(Terminal::answered(&olaf, &confirm, lost, "n\n"), Some(3));
    // Who agrees to three has agreed to no fourth, which is held back meanwhile.
    let going = |count: usize| {
        fleet.wait_sources(follower, "the expected removals are held", move |sources| {
            backend(sources)
                .held
                .is_some_and(|held| held.going.len() == count)
        });
    };
    let mut asked = Terminal::start(&olaf, 250, &confirm);
    asked.wait_shown("[y/N]");
    list.write([]);
    going(4);
    asked.press("y\n");
    asked.wait_shown("4 servers of app would go now, and not these");
    assert_eq!(asked.wait_ended().code(), Some(2));
    list.write(addresses(&servers[..1]));
    going(3);
    let confirmed = olaf.run(&confirm).expect_code(0);
    assert!(confirmed.stdout.contains("s8102"), "{confirmed}");
    fleet.wait_served_from(&fleet.numbers(), &servers[..1]);
    let again = olaf.run(&confirm).expect_code(0);
    assert!(again.stdout.contains("nothing"), "{again}");
}

#[test]
#[ignore = "needs root"]
fn the_last_one_goes_on_alone() {
    let (fleet, list, mut servers) = found(&[]);
    let last = fleet.follower();
    for number in fleet.numbers() {
        if number != last {
            fleet.kill_agent(number);
        }
    }
    assert_eq!(fleet.leader(), last);
    servers.extend(fleet.start_servers(8105..8106));
    list.write(addresses(&servers));
    fleet.wait_served_from(&[last], &servers);
    // Nobody tells the others, and they keep what they have.
    for number in fleet.numbers() {
        if number != last {
            fleet.assert_served_from(number, &servers[..4]);
        }
    }
    for number in fleet.numbers() {
        if number != last {
            fleet.restart(number);
        }
    }
    fleet.wait_served_from(&fleet.numbers(), &servers);
    let status = fleet.status_of(last).expect("a running agent responds");
    assert!(status.conflicts.is_empty(), "{status:#?}");
}

#[test]
#[ignore = "needs root"]
fn agents_that_start_without_the_source_serve_what_was_found() {
    let (fleet, list, servers) = found(&[]);
    for number in fleet.numbers() {
        fleet.kill_agent(number);
        fleet.node(number).haproxy().kill();
    }
    list.remove();
    for number in fleet.numbers() {
        fleet.restart(number);
    }
    fleet.wait_served_from(&fleet.numbers(), &servers);
    fleet.wait_sources(1, "the leader has polled the source", |sources| {
        sources
            .sources
            .iter()
            .any(|source| !source.error.is_empty())
    });
    for number in fleet.numbers() {
        fleet.assert_served_from(number, &servers);
    }
}

#[test]
#[ignore = "needs root"]
fn sources_take_the_place_of_servers_and_of_other_sources_without_an_error() {
    let fleet = Fleet::builder().start();
    let servers = fleet.start_servers(8101..8105);
    let (list, next) = (List::new(fleet.scratch()), List::new(fleet.scratch()));
    let line = |server: &Backend| {
        let (address, port) = (server.address().ip(), server.address().port());
        format!("      - {{ name: s{port}, address: {address}, port: {port} }}\n")
    };
    let lines: String = servers[..2].iter().map(line).collect();
    let written = list.spec(&[]);
    let (before, _) = written.split_once("    sources:").expect("the spec has sources");
    fleet.apply(1, &format!("{before}    servers:\n{lines}"));
    fleet.wait_served_from(&fleet.numbers(), &servers[..2]);

    let load = load(&fleet);
    // Nobody has written the list yet, as with a wrong path.
    fleet.apply_everywhere(2, &written);
    fleet.wait_sources(1, "the old servers stay", |sources| {
        backend(sources).servers == 2
    });
    fleet.assert_served_from(3, &servers[..2]);
    list.write(addresses(&servers[..3]));
    fleet.wait_served_from(&fleet.numbers(), &servers[..3]);

    fleet.apply_everywhere(1, &next.spec(&[]));
    fleet.assert_served_from(1, &servers[..3]);
    next.write(addresses(&servers[1..]));
    fleet.wait_served_from(&fleet.numbers(), &servers[1..]);
    load.stop_whole();

    // Without any server there are only errors, and it is said so.
    let empty = fleet.scratch().file("empty.yaml", before);
    let empty = empty.to_str().expect("a UTF-8 path");
    let applied = fleet.client().run(&["apply", empty, "--wait", "20s"]);
    let applied = applied.expect_code(1);
    applied.expect_complaint(&["app has no server up", "It has no servers"]);
}

#[test]
#[ignore = "needs root"]
fn a_spec_without_the_source_has_no_server_of_it() {
    let (fleet, list, _servers) = found(&[]);
    fleet.apply_everywhere(1, &fleet.spec("listed"));
    fleet.wait_served("listed");
    let sources = fleet.sources(1).expect("sources");
    assert!(sources.sources.is_empty(), "{sources:#?}");
    list.remove();
    let table = fleet.client().run(&["sources"]).expect_code(0);
    assert!(table.stdout.contains("no backend"), "{table}");
}

#[test]
#[ignore = "needs root"]
fn two_halves_that_found_different_things_are_one_again() {
    let (fleet, list, mut servers) = found(&[]);
    let alone = fleet.leader();
    fleet.cut(alone);
    let others = fleet.but(&[alone]);
    fleet.leader_among(&others);
    servers.extend(fleet.start_servers(8105..8106));
    list.write(addresses(&servers));
    // Both sides have a leader, and both see the same list.
    fleet.wait_served_from(&fleet.numbers(), &servers);
    fleet.heal(alone);
    fleet.wait_formed();
    wait_all_have(&fleet, || fleet.endpoints(1));
    for number in fleet.numbers() {
        fleet.assert_served_from(number, &servers);
        let status = fleet.status_of(number).expect("a running agent responds");
        assert!(status.conflicts.is_empty(), "{status:#?}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_leader_that_stood_still_undoes_nothing() {
    let (fleet, list, mut servers) = found(&[]);
    let leader = fleet.leader();
    let others = fleet.but(&[leader]);
    fleet.stop(leader);
    fleet.leader_among(&others);
    servers.extend(fleet.start_servers(8105..8107));
    list.write(addresses(&servers));
    fleet.wait_served_from(&others, &servers);
    let newest = fleet.endpoints(others[0]);
    fleet.go_on(leader);
    fleet.wait_served_from(&fleet.numbers(), &servers);
    fleet.wait_formed();
    // What it wrote in the moment in which it woke gives way to what was written meanwhile.
    wait_all_have(&fleet, || newest.clone());
}
