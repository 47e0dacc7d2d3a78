//! Tests of *succession*. In each attempt, a node asks its peers which leader they can reach. If a quorum can reach no
//! leader, the node stands for election.

use std::collections::BTreeMap;

use tempfile::TempDir;

use super::*;
use crate::clock::Clock;
use crate::exchange::handlers;
use crate::facts::blank_report;
use crate::leadership::Role;
use crate::store::Store;
use crate::view::{LeadershipStatus, Liveness, Member};

const HISTORY_LIMIT: usize = 10;
const PROMISED: Option<Heads> = Some(Vec::new());
const REJECTED: Option<Heads> = None;
const NO_LEADER: Option<NodeId> = None;

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Returns node `a`'s view of nodes `a` to `e`, in which the leader `e` is no longer connected.
fn view() -> Arc<View> {
    let members = ["a", "b", "c", "d", "e"].map(|name| Member {
        report: blank_report(id(name), 1, "192.0.2.1:1".parse().unwrap()).into(),
        liveness: Liveness::Live,
        last_seen_ms: 0,
        is_self: name == "a",
        link: ["b", "c", "d"]
            .contains(&name)
            .then_some(LinkState::Connected),
        conflict_digests: BTreeMap::new(),
        is_counted: true,
    });
    Arc::new(View {
        members: members.into(),
        unreached_seeds: Vec::new(),
        seed_shortfall: None,
        founding_seeds: Vec::new(),
        voting: crate::Voting::default(),
        foreign_nodes: Vec::new(),
        leadership: LeadershipStatus {
            role: Role::Follower(id("e"), Term(4)),
            leader: Some(id("e")),
            term: Term(4),
        },
    })
}

fn documents_at_term_4() -> (TempDir, Documents) {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().join("state.redb")).unwrap();
    let documents = Documents::load(store, Clock::system(), HISTORY_LIMIT, Arc::default()).unwrap();
    documents.raise_term(Term(4)).unwrap();
    (directory, documents)
}

#[test]
fn node_is_elected_if_a_quorum_reaches_no_leader() {
    let (_directory, documents) = documents_at_term_4();
    let mut succession = Succession::begin(&id("a"), &view());
    assert_eq!(succession.peers(), ["b", "c", "d"].map(id));
    assert_eq!(
        succession.on_leader_response(&id("b"), Ok(NO_LEADER)),
        SuccessionAction::Wait
    );
    let action = succession.on_leader_response(&id("d"), Ok(NO_LEADER));
    assert_eq!(
        action,
        SuccessionAction::RequestPromises(vec![id("b"), id("d")])
    );
    assert_eq!(succession.start_vote(&documents).unwrap(), Term(5));
    assert_eq!(
        succession.on_leader_response(&id("c"), Ok(Some(id("e")))),
        SuccessionAction::Wait,
        "responses are ignored once the vote has started"
    );
    assert_eq!(
        succession.on_promise(&documents, &id("b"), PROMISED),
        SuccessionAction::Wait
    );
    assert_eq!(
        succession.on_promise(&documents, &id("b"), PROMISED),
        SuccessionAction::Wait,
        "a duplicate promise is ignored"
    );
    assert_eq!(
        succession.on_promise(&documents, &id("d"), PROMISED),
        SuccessionAction::Finish(SuccessionOutcome::Elected(Term(5)))
    );
    // Node `a` has promised term 5 to itself, so it rejects `b`'s request for the same promise (the `heads` RPC). The
    // error carries the term that `b`'s next claim must exceed.
    let rival = handlers::heads(&documents, &id("b"), Term(5));
    assert!(
        matches!(rival, Err(HandlerError::LaterTerm(Term(6)))),
        "{rival:?}"
    );
}

#[test]
fn attempt_reports_a_leader_that_a_peer_can_still_reach() {
    let mut succession = Succession::begin(&id("a"), &view());
    assert_eq!(
        succession.on_leader_response(&id("b"), Ok(Some(id("e")))),
        SuccessionAction::Wait
    );
    assert_eq!(
        succession.on_leader_response(&id("c"), Ok(NO_LEADER)),
        SuccessionAction::Wait
    );
    let failure = Err(PeerCallError::Failed("connection reset".to_owned()));
    assert_eq!(
        succession.on_leader_response(&id("d"), failure),
        SuccessionAction::Finish(SuccessionOutcome::LeaderReachable(id("e")))
    );
}

#[test]
fn attempt_fails_without_enough_promises() {
    let (_directory, documents) = documents_at_term_4();
    let mut succession = Succession::begin(&id("a"), &view());
    succession.on_leader_response(&id("b"), Ok(NO_LEADER));
    succession.on_leader_response(&id("c"), Ok(NO_LEADER));
    succession.start_vote(&documents).unwrap();
    assert_eq!(
        succession.on_promise(&documents, &id("b"), PROMISED),
        SuccessionAction::Wait
    );
    assert_eq!(
        succession.on_promise(&documents, &id("c"), REJECTED),
        SuccessionAction::Finish(SuccessionOutcome::NoQuorum)
    );
}
