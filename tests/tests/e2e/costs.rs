//! What viewers ask costs what it may: the agent goes on with its work, and so do others.

use std::fs;
use std::path::Path;
use std::thread::{self, ScopedJoinHandle};

use hafleet_api::v1::node_status::Liveness;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::{Finished, Fleet, wait_until};

/// Eight loops in each other over thirteen numbers: 239 bytes had an agent hang for 8 s, with a loop less.
fn nested() -> String {
    let loops: String = ('a'..='h')
        .map(|name| format!("[0,1,2,3,4,5,6,7,8,9,10,11,12].all({name},"))
        .collect();
    format!("{loops}true{}", ")".repeat(8))
}

/// One list that is twice as large after each step.
fn doubled() -> String {
    format!("[0]{}", ".map(a,[a,a])".repeat(60))
}

#[test]
#[ignore = "needs root"]
fn questions_without_end_hold_up_neither_peers_nor_writes() {
    let (fleet, _) = Fleet::serving();
    let (leader, follower) = (fleet.leader(), fleet.follower());
    let term = || {
        let status = fleet.status_of(follower).expect("the agent responds");
        status.leadership.unwrap_or_default().term
    };
    let before = term();
    let viewers = ["vic", "wim", "zoe"];
    for viewer in viewers {
        fleet.authority().person(viewer, "viewer");
    }
    let questions = [nested(), doubled()];
    let asked = viewers.into_iter().flat_map(|viewer| {
        let questions = questions.iter();
        questions.map(move |question| (viewer, question.as_str()))
    });
    let fleet = &fleet;
    thread::scope(|scope| {
        let ask = |(viewer, question)| {
            let client = fleet.client_as(viewer, &[leader]);
            scope.spawn(move || client.run(&["query", question]))
        };
        let answers: Vec<_> = asked.map(ask).collect();
        let revision = fleet.apply(follower, &fleet.spec("meanwhile"));
        wait_until("all queries finish", PATIENCE, || {
            let status = fleet.status_of(follower).expect("the agent responds");
            let id = fleet.node(leader).id();
            let seen = status.nodes.iter().find(|node| node.id == id);
            let liveness = seen.map(hafleet_api::v1::NodeStatus::liveness);
            assert_eq!(liveness, Some(Liveness::Live), "{status:#?}");
            answers.iter().all(ScopedJoinHandle::is_finished)
        });
        for answer in answers {
            let answer = answer.join().expect("the command finishes");
            let said = format!("{}{}", answer.stdout, answer.stderr);
            let is_told = said.contains("was ended") || said.contains("try again");
            assert!(is_told && answer.code == Some(3), "{answer}");
        }
        fleet.wait_converged(&revision);
    });
    assert_eq!(term(), before, "the leader was considered dead");
}

/// How many HAProxies check a configuration in a node's namespace.
fn checks(fleet: &Fleet, number: usize) -> usize {
    let processes = fleet.node(number).namespace().processes().into_iter();
    let is_check = |pid: u32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|word| word == b"-c")
    };
    let checks = processes.filter(|process| process.program == "haproxy" && is_check(process.pid));
    checks.count()
}

#[test]
#[ignore = "needs root"]
fn checks_of_viewers_take_turns_and_an_administrator_waits_for_none() {
    let (fleet, _) = Fleet::serving();
    let number = fleet.leader();
    let servers: String = (0..8_000)
        .map(|server| format!("      - {{name: s{server}, address: 192.0.2.1, port: 80}}\n"))
        .collect();
    let large = format!("version: 1\nbackends:\n  - name: large\n    servers:\n{servers}");
    let large = fleet.scratch().file("large.yaml", &large);
    let path = |file: &Path| {
        file.to_str()
            .expect("a UTF-8 path")
            .to_owned()
    };
    let large = path(&large);
    let viewers = ["vic", "wim", "zoe", "ann", "bob"];
    for viewer in viewers {
        fleet.authority().person(viewer, "viewer");
    }
    let fleet = &fleet;
    thread::scope(|scope| {
        let check = |viewer| {
            let (client, large) = (fleet.client_as(viewer, &[number]), &large);
            scope.spawn(move || client.run(&["spec", "check", large]))
        };
        let answers: Vec<_> = viewers.into_iter().map(check).collect();
        wait_until("a viewer's check is running", PATIENCE, || {
            checks(fleet, number) > 0
        });
        fleet.apply_everywhere(number, &fleet.spec("meanwhile"));
        wait_until("all checks finish", PATIENCE, || {
            assert!(checks(fleet, number) <= 1, "viewers' checks run concurrently");
            answers.iter().all(ScopedJoinHandle::is_finished)
        });
        let is_good = |answer: &Finished| {
            answer.code == Some(0) || answer.stderr.contains("try again in a moment")
        };
        let answers = answers
            .into_iter()
            .map(|answer| answer.join().expect("the command finishes"));
        let answers: Vec<_> = answers.collect();
        assert!(answers.iter().all(is_good), "{answers:?}");
        assert!(
            answers.iter().any(|answer| answer.code == Some(0)),
            "{answers:?}"
        );
    });
}
