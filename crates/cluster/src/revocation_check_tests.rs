use std::collections::BTreeMap;

use super::*;
use crate::facts::blank_report;
use crate::leadership::Role;
use crate::view::{Liveness, Member, Standing};

const SECOND: Duration = Duration::from_secs(1);

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// What a new node sees that is connected to `peers`.
fn view(peers: &[&str], unmet_seeds: &[&str]) -> View {
    let member = |name: &&str| Member {
        report: blank_report(id(name), 1, "192.0.2.1:7400".parse().unwrap()).into(),
        liveness: Liveness::Live,
        last_seen_ms: 0,
        is_self: *name == "new",
        link: Some(LinkState::Connected),
        lost: BTreeMap::new(),
        is_counted: true,
    };
    let settling = Role::Settling { reason: "a test" };
    View {
        members: [&["new"], peers].concat().iter().map(member).collect(),
        unmet_seeds: unmet_seeds.iter().map(ToString::to_string).collect(),
        seeds_short: None,
        leadership: Standing::of(&settling, &id("new"), hafleet_model::Term(0)),
    }
}

#[test]
fn all_who_are_there_are_asked_and_then_it_is_over_at_once() {
    let now = Instant::now();
    let mut inquiry = Inquiry::new(false, now);
    assert_eq!(inquiry.left(&view(&[], &[]), now), None, "no peer to query");
    let all = view(&["a", "b"], &[]);
    assert_eq!(inquiry.to_ask(&all), [id("a"), id("b")]);
    inquiry.answered(id("a"), now);
    assert_eq!(inquiry.to_ask(&all), [id("b")]);
    assert_eq!(inquiry.left(&all, now), Some(PATIENCE));
    inquiry.answered(id("b"), now);
    assert_eq!(inquiry.left(&all, now), Some(Duration::ZERO));
}

#[test]
fn who_is_heard_of_and_not_connected_yet_is_waited_for() {
    let now = Instant::now();
    let mut inquiry = Inquiry::new(false, now);
    let mut both = view(&["a", "b"], &[]);
    inquiry.answered(id("a"), now);
    for link in [None, Some(LinkState::Connecting)] {
        both.members[2].link = link;
        both.members[2].liveness = Liveness::Dead {
            reason: "not seen since this agent started".to_owned(),
        };
        assert!(inquiry.to_ask(&both).is_empty());
        assert_eq!(inquiry.left(&both, now), Some(PATIENCE));
    }
    both.members[2].link = Some(LinkState::Refused { since: now });
    assert_eq!(inquiry.left(&both, now), Some(Duration::ZERO));
}

#[test]
fn seeds_that_do_not_come_are_waited_for_only_so_long() {
    let now = Instant::now();
    let mut inquiry = Inquiry::new(false, now);
    let some = view(&["a"], &["seed:7400"]);
    assert_eq!(inquiry.left(&some, now + 60 * SECOND), None);
    inquiry.answered(id("a"), now);
    assert_eq!(inquiry.left(&some, now + SECOND), Some(PATIENCE - SECOND));
    assert_eq!(inquiry.left(&some, now + PATIENCE), Some(Duration::ZERO));
}

#[test]
fn a_list_that_came_with_the_identity_does_if_nobody_answers() {
    let now = Instant::now();
    let inquiry = Inquiry::new(true, now);
    let alone = view(&[], &["seed:7400"]);
    assert_eq!(inquiry.left(&alone, now), Some(PATIENCE));
    assert_eq!(inquiry.left(&alone, now + PATIENCE), Some(Duration::ZERO));
}
