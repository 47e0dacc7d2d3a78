//! Tests of when the startup revocation check is complete.

use std::collections::BTreeMap;

use super::*;
use crate::facts::blank_report;
use crate::leadership::Role;
use crate::view::{Liveness, Member, Standing};

const SECOND: Duration = Duration::from_secs(1);

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Returns the view of a new node that is connected to `peers`.
fn view(peers: &[&str], unreached_seeds: &[&str]) -> View {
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
        unmet_seeds: unreached_seeds.iter().map(ToString::to_string).collect(),
        seeds_short: None,
        leadership: Standing::of(&settling, &id("new"), hafleet_model::Term(0)),
    }
}

#[test]
fn check_finishes_once_all_peers_have_responded() {
    let now = Instant::now();
    let mut query = Inquiry::new(false, now);
    assert_eq!(query.left(&view(&[], &[]), now), None, "no peer to query");
    let connected = view(&["a", "b"], &[]);
    assert_eq!(query.to_ask(&connected), [id("a"), id("b")]);
    query.answered(id("a"), now);
    assert_eq!(query.to_ask(&connected), [id("b")]);
    assert_eq!(query.left(&connected, now), Some(PATIENCE));
    query.answered(id("b"), now);
    assert_eq!(query.left(&connected, now), Some(Duration::ZERO));
}

#[test]
fn check_waits_for_peers_that_are_still_connecting() {
    let now = Instant::now();
    let mut query = Inquiry::new(false, now);
    let mut two_peers = view(&["a", "b"], &[]);
    query.answered(id("a"), now);
    for link in [None, Some(LinkState::Connecting)] {
        two_peers.members[2].link = link;
        two_peers.members[2].liveness = Liveness::Dead {
            reason: "not seen since this agent started".to_owned(),
        };
        assert!(query.to_ask(&two_peers).is_empty());
        assert_eq!(query.left(&two_peers, now), Some(PATIENCE));
    }
    two_peers.members[2].link = Some(LinkState::Refused { since: now });
    assert_eq!(query.left(&two_peers, now), Some(Duration::ZERO));
}

#[test]
fn wait_for_unreached_seeds_is_bounded() {
    let now = Instant::now();
    let mut query = Inquiry::new(false, now);
    let partial = view(&["a"], &["seed:7400"]);
    assert_eq!(query.left(&partial, now + 60 * SECOND), None);
    query.answered(id("a"), now);
    assert_eq!(query.left(&partial, now + SECOND), Some(PATIENCE - SECOND));
    assert_eq!(query.left(&partial, now + PATIENCE), Some(Duration::ZERO));
}

#[test]
fn existing_list_suffices_if_no_peer_responds() {
    let now = Instant::now();
    let query = Inquiry::new(true, now);
    let alone = view(&[], &["seed:7400"]);
    assert_eq!(query.left(&alone, now), Some(PATIENCE));
    assert_eq!(query.left(&alone, now + PATIENCE), Some(Duration::ZERO));
}
