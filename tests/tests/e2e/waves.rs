//! A spec with `rollout`: one load balancer has each change first, and the others follow, whoever leads.

use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_tests::deadline::while_it_lasts;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::load::{Load, Plan};
use hafleet_tests::spec::{MARKER, marked};
use hafleet_tests::{Fleet, wait_for};

/// `spec` for a fleet that changes in waves, each of which is watched for so many seconds.
fn in_waves(spec: &str, settle: u32) -> String {
    format!("{spec}rollout: {{waves: [1, 100%], settle: {settle}s, patience: {settle}s}}\n")
}

/// A fleet of three that serves `first` and changes in waves.
fn serving(settle: u32) -> Fleet {
    let (fleet, _) = Fleet::serving();
    // Nothing that clients notice changes, so it needs no waves.
    let first = in_waves(&fleet.spec("first"), settle);
    let applied = fleet.client().apply(&first, &["--wait", "30s"]);
    let applied = applied.expect_code(0).json::<v1::WriteSpecResponse>();
    assert_eq!(applied.rollout, None);
    fleet
}

fn rollout(fleet: &Fleet) -> v1::GetRolloutResponse {
    let words = ["rollout", "--output", "json"];
    fleet.client().run(&words).expect_code(0).json()
}

/// How many nodes serve the spec with `marker`.
fn served(fleet: &Fleet, marker: &str) -> usize {
    let numbers = fleet.numbers().into_iter();
    let answers = numbers.filter_map(|number| fleet.ask(number).ok());
    let marked = answers.filter(|answer| answer.header(MARKER) == Some(marker));
    marked.count()
}

fn load(fleet: &Fleet) -> Load {
    let numbers = fleet.numbers().into_iter();
    let targets = numbers.map(|number| fleet.node(number).traffic()).collect();
    Load::start(fleet.outside(), Plan { targets, rate: 100 })
}

#[test]
#[ignore = "needs root"]
fn one_node_has_a_change_first_and_the_others_follow() {
    let fleet = serving(3);
    let load = load(&fleet);
    let second = in_waves(&fleet.spec("second"), 3);
    let applied = fleet.client().apply(&second, &["-m", "a change"]);
    applied.expect_code(0);
    assert_eq!(served(&fleet, "second"), 1);
    let shown = rollout(&fleet).rollout.unwrap_or_default();
    assert_eq!((shown.wave, shown.waves.len()), (1, 2));
    // The same again changes nothing, and another one waits for its turn.
    fleet.client().apply(&second, &[]).expect_code(0);
    let third = in_waves(&fleet.spec("third"), 3);
    let refused = fleet.client().apply(&third, &[]).expect_code(3);
    assert!(
        refused.stderr.contains("a rollout by ada (admin)"),
        "{refused}"
    );
    let applied = fleet.client().apply(&third, &["--wait", "60s"]);
    applied.expect_code(0);
    fleet.wait_served("third");
    let outcome = load.stop();
    assert_eq!(outcome.failed(), 0, "{outcome}");
    let history = fleet.client().run(&["spec", "history"]).expect_code(0);
    assert!(history.stdout.contains("a change"), "{history}");
    assert_eq!(rollout(&fleet).taken_back, None);
}

#[test]
#[ignore = "needs root"]
fn a_change_that_does_harm_reaches_one_node_alone_and_a_person_has_the_last_word() {
    let fleet = serving(30);
    let canary = fleet.follower();
    let others = load(&fleet);
    // No server answers there.
    let bad = marked("bad", &[(fleet.outside_address(), 9).into()]);
    let bad = in_waves(&bad, 30);
    let applied = fleet
        .client()
        .apply(&bad, &["--wait", "60s"])
        .expect_code(1);
    assert!(applied.stderr.contains("rolled back: "), "{applied}");
    fleet.wait_served("first");
    let outcome = others.stop();
    assert!(outcome.failed() < 1_000, "{outcome}");
    let again = fleet.client().apply(&bad, &[]).expect_code(3);
    assert!(again.stderr.contains("--again"), "{again}");

    let second = in_waves(&fleet.spec("second"), 30);
    fleet.client().apply(&second, &[]).expect_code(0);
    let run = |words: &[&str]| fleet.client().run(words).expect_code(0);
    run(&["rollout", "pause", "-m", "lunch"]);
    let status = run(&["rollout"]);
    assert!(status.stdout.contains("lunch"), "{status}");
    run(&["rollout", "resume"]);
    run(&["rollout", "promote", "--all"]);
    fleet.wait_served("second");

    let first = in_waves(&fleet.spec("first"), 30);
    fleet
        .client()
        .apply(&first, &["--now", "--wait", "30s"])
        .expect_code(0);
    fleet.wait_served("first");
    // The fleet's spec again ends what goes out.
    fleet.client().apply(&second, &[]).expect_code(0);
    assert_eq!(served(&fleet, "second"), 1);
    fleet
        .client()
        .apply(&first, &["--wait", "30s"])
        .expect_code(0);
    fleet.wait_served("first");
    while_it_lasts(Instant::now(), Duration::from_secs(2), || {
        fleet.assert_serves(canary, "first");
    });
}

#[test]
#[ignore = "needs root"]
fn a_new_leader_goes_on_with_the_wave() {
    let fleet = serving(5);
    let second = in_waves(&fleet.spec("second"), 5);
    fleet.client().apply(&second, &[]).expect_code(0);
    let leader = fleet.leader();
    fleet.kill_agent(leader);
    let others = fleet.but(&[leader]);
    fleet.wait_served_by(&others, "second");
    fleet.restart(leader);
    fleet.wait_served("second");
}

#[test]
#[ignore = "needs root"]
fn what_other_nodes_would_refuse_does_not_stay() {
    let fleet = serving(4);
    // Gone once the first node has read it.
    let page = fleet.scratch().file("page.http", "HTTP/1.0 503 no\r\n\r\n");
    let marker = format!("second\n      - errorfile 503 {}", page.display());
    let second = in_waves(&fleet.spec(&marker), 4);
    fleet.client().apply(&second, &[]).expect_code(0);
    std::fs::remove_file(&page).expect("the page can go");
    wait_for("the rollout is rolled back", PATIENCE, || {
        let last = rollout(&fleet).taken_back;
        match last.filter(|last| last.harmful) {
            Some(_) => Ok(()),
            None => Err("no rollback yet".to_owned()),
        }
    });
    fleet.wait_served("first");
}
