//! Load balancers try a spec while agents die and machines are cut off: once each, and twenty times by `make test-rollouts`.

use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_tests::deadline::while_it_lasts;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::load::{Load, Plan};
use hafleet_tests::machine::previous_hafleet;
use hafleet_tests::spec::MARKER;
use hafleet_tests::{Fleet, is_long, wait_for};

fn rounds() -> u32 {
    if is_long() { 20 } else { 1 }
}

fn load(fleet: &Fleet, numbers: &[usize]) -> Load {
    let targets = numbers.iter().map(|number| fleet.node(*number).traffic());
    let targets = targets.collect();
    Load::start(fleet.outside(), Plan { targets, rate: 100 })
}

/// The marker that node `number` answers with.
fn marker(fleet: &Fleet, number: usize) -> String {
    let answer = fleet.ask(number);
    let answer = answer.unwrap_or_else(|fault| panic!("node {number} does not respond: {fault:?}"));
    answer.header(MARKER).unwrap_or_default().to_owned()
}

/// Has node `canary` try a spec with `marker`, whoever leads meanwhile.
fn try_on(fleet: &Fleet, canary: usize, marker: &str, more: &[&str]) {
    let (id, spec) = (fleet.node(canary).id().to_owned(), fleet.spec(marker));
    let words = [&["--nodes", &id], more].concat();
    wait_for("the canary starts", PATIENCE, || {
        let tried = fleet.client().apply(&spec, &words);
        (tried.code == Some(0)).then_some(()).ok_or(tried)
    });
    fleet.wait_served_by(&[canary], marker);
}

/// Node `old` does not lead any more.
fn follow(fleet: &Fleet, old: usize) {
    if fleet.leader() != old {
        return;
    }
    fleet.kill_agent(old);
    fleet.leader_among(&fleet.but(&[old]));
    fleet.restart(old);
    fleet.wait_formed();
}

/// The last of four agents is of the version that `HAFLEET_PREVIOUS` names, if there is one: it knows no trials.
#[test]
#[ignore = "needs root"]
fn a_trial_costs_nobody_a_request_whatever_dies() {
    let previous = previous_hafleet();
    let old = 4;
    let fleet = Fleet::builder().nodes(4).settings(move |settings| {
        if let Some(previous) = previous.as_ref().filter(|_| settings.id == "n4") {
            settings.program.clone_from(previous);
        }
    });
    let fleet = fleet.start();
    follow(&fleet, old);
    fleet.apply_everywhere(1, &fleet.spec("base"));
    fleet.authority().person("bob", "admin");
    let load = load(&fleet, &fleet.numbers());
    let mut base = "base".to_owned();
    for round in 0..rounds() {
        let tried = format!("tried-{round}");
        let leader = fleet.leader();
        let canary = fleet.but(&[leader, old])[0];
        let others = fleet.but(&[canary]);
        let stays = |length| {
            while_it_lasts(Instant::now(), length, || {
                for other in &others {
                    assert_eq!(marker(&fleet, *other), base, "node {other}, round {round}");
                }
                let runs = marker(&fleet, canary);
                assert!(runs == tried || runs == base, "{runs}, round {round}");
            });
        };
        try_on(&fleet, canary, &tried, &[]);

        fleet.kill_agent(leader);
        let next = fleet.leader_among(&fleet.but(&[leader]));
        stays(Duration::from_secs(1));
        assert_eq!(
            marker(&fleet, canary),
            tried,
            "n{next} leads, round {round}"
        );
        fleet.restart(leader);

        fleet.cut(canary);
        fleet.restart(canary);
        stays(Duration::from_secs(2));
        fleet.heal(canary);
        fleet.wait_formed();
        follow(&fleet, old);
        stays(Duration::from_secs(1));
        assert_eq!(marker(&fleet, canary), tried, "round {round}");

        // Another person's spec takes the place of both, and nothing of it is lost.
        let next = format!("next-{round}");
        let bob = fleet.client_as("bob", &fleet.numbers());
        let applied = bob.apply(&fleet.spec(&next), &["--wait", "60s"]);
        let applied = applied.expect_code(0);
        assert!(
            applied.stderr.contains("the canary of ada (admin)"),
            "{applied}"
        );
        fleet.wait_served(&next);
        base = next;
        eprintln!("round {round} finished");
    }
    load.stop_whole();
    let history = fleet.client().run(&["spec", "history", "--output", "json"]);
    let history: v1::ListSpecHistoryResponse = history.expect_code(0).json();
    assert_eq!(history.conflicts, Vec::new());
}

/// Nothing can be written without the canary, so that its own clock alone ends the trial.
#[test]
#[ignore = "needs root"]
fn a_fleet_of_two_goes_on_when_its_canary_dies() {
    let fleet = Fleet::builder().nodes(2).start();
    fleet.apply_everywhere(1, &fleet.spec("base"));
    for round in 0..rounds() {
        let leader = fleet.leader();
        let canary = fleet.but(&[leader])[0];
        let load = load(&fleet, &[leader]);
        let tried = format!("tried-{round}");
        let begun = Instant::now();
        try_on(&fleet, canary, &tried, &["--for", "8s"]);
        match round % 2 {
            0 => fleet.cut_off(canary),
            _ => fleet.kill_agent(canary),
        }
        while_it_lasts(begun, Duration::from_secs(10), || {
            fleet.assert_serves(leader, "base");
        });
        match round % 2 {
            0 => fleet.rejoin(canary),
            _ => fleet.restart(canary),
        }
        fleet.wait_served_by(&[canary], "base");
        fleet.wait_formed();
        load.stop_whole();
    }
}
