//! Tests how long a starting node waits for its peers' certificate revocation lists. The timeout starts at the first
//! response, or immediately if `may_time_out` is set. `remaining` returns `None` until the timeout has started.

use std::collections::BTreeMap;

use super::*;
use crate::facts::blank_report;
use crate::leadership::Role;
use crate::view::{LeadershipStatus, Liveness, Member};

const SECOND: Duration = Duration::from_secs(1);

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Returns the view of a new node that is connected to `peers`. `unreached_seeds` are the peer addresses in its
/// configuration to which it has never connected.
fn view(peers: &[&str], unreached_seeds: &[&str]) -> View {
    let member = |name: &&str| Member {
        report: blank_report(id(name), 1, "192.0.2.1:7400".parse().unwrap()).into(),
        liveness: Liveness::Live,
        last_seen_ms: 0,
        is_self: *name == "new",
        link: Some(LinkState::Connected),
        conflict_digests: BTreeMap::new(),
        is_counted: true,
    };
    let undecided = Role::Undecided { reason: "starting" };
    View {
        members: [&["new"], peers].concat().iter().map(member).collect(),
        unreached_seeds: unreached_seeds.iter().map(ToString::to_string).collect(),
        seed_shortfall: None,
        founding_seeds: Vec::new(),
        voting: crate::Voting::default(),
        foreign_nodes: Vec::new(),
        leadership: LeadershipStatus::from_role(&undecided, &id("new"), hafleet_model::Term(0)),
    }
}

#[test]
fn check_finishes_once_all_peers_have_responded() {
    let now = Instant::now();
    let may_time_out = false;
    let mut query = RevocationQuery::new(may_time_out, now);
    assert_eq!(
        query.remaining(&view(&[], &[]), now),
        None,
        "the timeout does not start until a peer responds"
    );
    let two_peers = view(&["a", "b"], &[]);
    assert_eq!(query.pending_peers(&two_peers), [id("a"), id("b")]);
    query.record_response(id("a"), now);
    assert_eq!(query.pending_peers(&two_peers), [id("b")]);
    assert_eq!(query.remaining(&two_peers, now), Some(RESPONSE_TIMEOUT));
    query.record_response(id("b"), now);
    assert_eq!(query.remaining(&two_peers, now), Some(Duration::ZERO));
}

#[test]
fn check_waits_for_peers_that_are_still_connecting() {
    let now = Instant::now();
    let may_time_out = false;
    let mut query = RevocationQuery::new(may_time_out, now);
    let mut two_peers = view(&["a", "b"], &[]);
    query.record_response(id("a"), now);
    let is_peer_b = |member: &Member| member.report.id == id("b");
    let peer_b = two_peers.members.iter().position(is_peer_b).unwrap();
    for link in [None, Some(LinkState::Connecting)] {
        two_peers.members[peer_b].link = link;
        two_peers.members[peer_b].liveness = Liveness::Dead {
            reason: "not seen since this agent started".to_owned(),
        };
        assert!(query.pending_peers(&two_peers).is_empty());
        assert_eq!(query.remaining(&two_peers, now), Some(RESPONSE_TIMEOUT));
    }
    two_peers.members[peer_b].link = Some(LinkState::Refused { since: now });
    assert_eq!(query.remaining(&two_peers, now), Some(Duration::ZERO));
}

#[test]
fn wait_for_unreached_seeds_is_bounded() {
    let now = Instant::now();
    let may_time_out = false;
    let mut query = RevocationQuery::new(may_time_out, now);
    let with_unreached_seed = view(&["a"], &["seed:7400"]);
    assert_eq!(
        query.remaining(&with_unreached_seed, now + 60 * SECOND),
        None
    );
    query.record_response(id("a"), now);
    assert_eq!(
        query.remaining(&with_unreached_seed, now + SECOND),
        Some(RESPONSE_TIMEOUT - SECOND)
    );
    assert_eq!(
        query.remaining(&with_unreached_seed, now + RESPONSE_TIMEOUT),
        Some(Duration::ZERO)
    );
}

#[test]
fn check_finishes_without_responses_if_it_may_time_out() {
    let now = Instant::now();
    let may_time_out = true;
    let query = RevocationQuery::new(may_time_out, now);
    let without_peers = view(&[], &["seed:7400"]);
    assert_eq!(query.remaining(&without_peers, now), Some(RESPONSE_TIMEOUT));
    assert_eq!(
        query.remaining(&without_peers, now + RESPONSE_TIMEOUT),
        Some(Duration::ZERO)
    );
}
