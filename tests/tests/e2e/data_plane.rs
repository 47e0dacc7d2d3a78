//! Each node's HAProxy: it outlives its agent, takes reloads without a loss, and keeps what it has when it must.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_tests::agent::Settings;
use hafleet_tests::fleet::{PATIENCE, written};
use hafleet_tests::load::{Load, Plan};
use hafleet_tests::machine::other_haproxy;
use hafleet_tests::request::Kept;
use hafleet_tests::spec::MARKER;
use hafleet_tests::{Client, Fleet, wait_for, wait_until};
use rustix::process::Signal;

fn load(fleet: &Fleet, rate: u32) -> Load {
    let targets = fleet
        .numbers()
        .into_iter()
        .map(|number| fleet.node(number).traffic())
        .collect();
    Load::start(fleet.outside(), Plan { targets, rate })
}

fn reported(fleet: &Fleet, number: usize) -> v1::HaproxyStatus {
    wait_for("the node reports HAProxy as up", PATIENCE, || {
        let status = fleet.status_of(number)?;
        let own = status
            .nodes
            .into_iter()
            .find(|node| node.id == fleet.node(number).id());
        let haproxy = own.and_then(|node| node.haproxy).unwrap_or_default();
        let is_up = haproxy.health() == v1::haproxy_status::Health::Up;
        if is_up {
            Ok(haproxy)
        } else {
            Err(format!("{haproxy:?}"))
        }
    })
}

#[test]
#[ignore = "needs root"]
fn haproxy_outlives_its_agent_and_is_adopted() {
    let (fleet, _) = Fleet::serving();
    let process = fleet.node(2).haproxy();
    let load = load(&fleet, 150);
    let mut kept = Kept::open(fleet.outside(), fleet.node(2).traffic()).expect("a connection");
    kept.ask("/").expect("a response");

    fleet.kill_agent(2);
    kept.ask("/").expect("a response without an agent");
    fleet.restart(2);
    fleet.wait_formed();
    assert_eq!(
        reported(&fleet, 2).pid,
        process.pid,
        "HAProxy must be adopted, not replaced"
    );
    assert_eq!(fleet.node(2).haproxy(), process);
    kept.ask("/").expect("a response after the agent restarted");

    fleet.apply_everywhere(1, &fleet.spec("second"));
    assert_eq!(
        fleet.ask(2).expect("a response").header(MARKER),
        Some("second"),
        "the adopted HAProxy can be reloaded"
    );
    load.stop_whole();
}

#[test]
#[ignore = "needs root"]
fn reloads_under_load_lose_nothing() {
    let (fleet, _) = Fleet::serving();
    let load = load(&fleet, 300);
    for round in 0..5 {
        let before: Vec<_> = fleet
            .numbers()
            .iter()
            .map(|number| reported(&fleet, *number).pid)
            .collect();
        let marker = format!("round-{round}");
        fleet.apply_everywhere(1, &fleet.spec(&marker));
        fleet.wait_served(&marker);
        for (number, before) in fleet.numbers().into_iter().zip(before) {
            wait_until("the reload starts a new process", PATIENCE, || {
                reported(&fleet, number).pid != before
            });
        }
    }
    load.stop_whole();
    assert!(
        reported(&fleet, 1).handover.contains("pass-fds"),
        "{:?}",
        reported(&fleet, 1)
    );
    for number in fleet.numbers() {
        fleet.node(number).haproxy();
    }
}

#[test]
#[ignore = "needs root"]
fn idle_connections_survive_a_reload_for_one_more_request_and_reloads_can_be_asked_for() {
    let (fleet, _) = Fleet::serving();
    for round in 0..3 {
        let mut kept = Kept::open(fleet.outside(), fleet.node(1).traffic()).expect("a connection");
        kept.ask("/").expect("a response");
        let marker = format!("round-{round}");
        fleet.apply_everywhere(1, &fleet.spec(&marker));
        fleet.wait_served(&marker);
        kept.ask("/").expect("a response from the old process");
    }

    let before = fleet
        .numbers()
        .into_iter()
        .map(|number| reported(&fleet, number).pid);
    let before: Vec<_> = before.collect();
    let mut kept = Kept::open(fleet.outside(), fleet.node(2).traffic()).expect("a connection");
    kept.ask("/").expect("a response");
    // A terminal that closes, or somebody who knows it from other daemons.
    fleet.node(1).agent_process().signal(Signal::HUP);
    let ids: Vec<_> = fleet
        .numbers()
        .into_iter()
        .map(|number| fleet.node(number).id())
        .collect();
    let words = [
        vec!["node", "reload", "-o", "json"],
        ids.iter().map(AsRef::as_ref).collect(),
    ]
    .concat();
    let reloaded: Vec<v1::ReloadNodeResponse> =
        fleet.client_of(1).run(&words).expect_code(0).json();
    for ((answer, before), id) in reloaded.iter().zip(before).zip(&ids) {
        let reload = answer.reload.clone().unwrap_or_default();
        assert!(
            answer.node_id == *id && reload.pid != 0 && reload.pid != before,
            "{answer:?}"
        );
        assert_eq!(reload.reason, "it was asked for");
    }
    assert_eq!(reloaded.len(), ids.len());
    kept.ask("/").expect("a response from the old process");
}

#[test]
#[ignore = "needs root"]
fn an_agent_killed_in_the_middle_of_reloads_costs_nothing() {
    let (fleet, _) = Fleet::serving();
    let (victim, leader) = (fleet.follower(), fleet.leader());
    let load = load(&fleet, 150);
    for round in 0_u32..12 {
        let marker = format!("round-{round}");
        fleet.apply(leader, &fleet.spec(&marker));
        let (begun, moment) = (Instant::now(), Duration::from_millis(25) * round);
        wait_until("the delay into the reload elapses", PATIENCE, || {
            begun.elapsed() >= moment
        });
        fleet.kill_agent(victim);
        assert!(fleet.ask(victim).is_ok(), "round {round}");
        fleet.restart(victim);
        fleet.wait_served(&marker);
    }
    fleet.node(victim).haproxy();
    load.stop_whole();
}

#[test]
#[ignore = "needs root"]
fn an_agent_killed_while_it_drops_syns_stops_no_traffic() {
    let drop_syn = |settings: &mut Settings| {
        settings.haproxy.push("handover = \"drop-syn\"".into());
    };
    let fleet = Fleet::builder().nodes(1).settings(drop_syn).start();
    fleet.apply_everywhere(1, &fleet.spec("first"));
    for round in 0_u32..12 {
        let marker = format!("round-{round}");
        fleet.apply(1, &fleet.spec(&marker));
        let (begun, moment) = (Instant::now(), Duration::from_millis(35) * round);
        wait_until("the delay into the handover elapses", PATIENCE, || {
            begun.elapsed() >= moment
        });
        fleet.kill_agent(1);
        // Without an agent: whatever rule it left has to lose its force by itself.
        wait_for("traffic flows", Duration::from_secs(10), || fleet.ask(1));
        fleet.restart(1);
        fleet.wait_formed();
        fleet.wait_served(&marker);
    }
}

#[test]
#[ignore = "needs root"]
fn a_haproxy_that_dies_is_started_again() {
    let (fleet, _) = Fleet::serving();
    fleet.node(3).haproxy().kill();
    fleet.wait_served_by(&[3], "first");
    fleet.wait_apply(3, |apply| apply.state() == v1::apply_status::State::Applied);
}

#[test]
#[ignore = "needs root"]
fn a_port_that_another_program_of_a_node_has_is_refused_at_the_call() {
    let (fleet, first) = Fleet::serving();
    let taken = fleet.node(2).address();
    let other = fleet
        .node(2)
        .namespace()
        .run(|| TcpListener::bind((taken, 9090)));
    let other = other.expect("the port is free for another program");
    let load = load(&fleet, 150);

    let second = fleet.spec_on("second", &[8080, 9090]);
    let client = fleet.client_of(1);
    let refused = client.apply(&second, &["--wait", "60s"]).expect_code(2);
    refused.expect_complaint(&["n2", "9090", "free it"]);
    assert_eq!(fleet.current(1), first);

    drop(other);
    client.apply(&second, &["--wait", "60s"]).expect_code(0);
    fleet.wait_served("second");
    load.stop_whole();
}

#[test]
#[ignore = "needs root"]
fn what_one_version_of_haproxy_refuses_does_not_get_into_a_fleet_that_has_it() {
    // The action `pause` came with it.
    let Some(other) = other_haproxy([3, 1]) else {
        return;
    };
    let fleet = Fleet::builder().settings(move |settings| {
        if settings.id == "n3" {
            settings.haproxy.push(format!("binary = {other:?}"));
        }
    });
    let fleet = fleet.start();
    let first = fleet.apply_everywhere(1, &fleet.spec("first"));
    let with = |line: &str| {
        let lines = format!("    raw:\n      - {line}\n");
        fleet.spec("second").replacen("    raw:\n", &lines, 1)
    };
    let file = fleet
        .scratch()
        .file("new.yaml", &with("http-request pause 1ms"));
    let check = ["spec", "check", file.to_str().expect("a UTF-8 path")];
    let refusals = [1, 3].map(|number| fleet.client_of(number).run(&check).expect_code(2));
    let named = refusals.iter().filter(|refusal| {
        let words = refusal
            .stderr
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        words.contains("refuses it: ") && words.contains("pause")
    });
    assert_eq!(named.count(), 1, "only one version should accept it: {refusals:?}");
    let refused = fleet.client().apply(&with("http-request pause 1ms"), &[]);
    refused.expect_refusal(2, &["pause"]);
    assert_eq!(fleet.current(1), first);

    fleet.stop(3);
    let applied = fleet.client_of(1).apply(&fleet.spec("second"), &[]);
    written(&applied);
    applied.expect_complaint(&["n3", "has not checked it"]);
    fleet.go_on(3);
    fleet.wait_served("second");
}

/// What an agent with `binary` for HAProxy says when it is checked, and when it is started.
fn complaints(binary: &str) -> [String; 2] {
    let line = format!("binary = {binary:?}");
    let fleet = Fleet::builder()
        .nodes(1)
        .settings(move |settings| settings.haproxy.push(line.clone()))
        .prepare();
    let settings: &Settings = fleet.node(1).settings();
    settings.write();
    let mut check = settings.command();
    check.arg("--check");
    let here = Client {
        namespace: Some(fleet.node(1).namespace()),
        ..fleet.client()
    };
    let checked = here.finish(check);
    assert!(matches!(checked.code, Some(1 | 2)), "{checked}");
    let started = here.finish(settings.command());
    assert!(matches!(started.code, Some(1 | 2)), "{started}");
    [checked.stderr, started.stderr]
}

#[test]
#[ignore = "needs root"]
fn a_missing_haproxy_is_named() {
    for complaint in complaints("/nowhere/haproxy") {
        assert!(complaint.contains("/nowhere/haproxy"), "{complaint}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_haproxy_that_is_too_old_is_named() {
    let scratch = hafleet_tests::scratch::Scratch::new();
    let old = scratch.file(
        "haproxy",
        "#!/bin/sh\necho 'HAProxy version 2.2.9-2+deb11u6 2023/12/30'\n",
    );
    fs::set_permissions(&old, fs::Permissions::from_mode(0o755)).expect("a program");
    for complaint in complaints(&old.display().to_string()) {
        assert!(
            complaint.contains("2.2.9") && complaint.contains("2.4"),
            "{complaint}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn without_passed_sockets_a_drop_of_syns_still_loses_nothing_and_leaves_no_rule() {
    let drop_syn =
        |settings: &mut Settings| settings.haproxy.push("handover = \"drop-syn\"".into());
    let fleet = Fleet::builder().nodes(1).settings(drop_syn).start();
    fleet.apply_everywhere(1, &fleet.spec("first"));
    fleet.wait_served("first");
    assert!(
        reported(&fleet, 1).handover.contains("drop-syn"),
        "{:?}",
        reported(&fleet, 1)
    );
    let load = load(&fleet, 150);
    for marker in ["second", "third"] {
        fleet.apply_everywhere(1, &fleet.spec(marker));
        fleet.wait_served(marker);
    }
    let outcome = load.stop_whole();
    let rules = fleet
        .node(1)
        .namespace()
        .output(std::process::Command::new("iptables-save").arg("-c"));
    assert!(!rules.contains("DROP"), "{rules}");
    assert!(
        outcome.percentile(50.0) < Duration::from_millis(500),
        "{outcome}"
    );
}
