//! Tests of the repair state machine: backfilling (fetching older revisions that a node missed) and error selection.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_model::{Digest, Header, Revision, Term};
use tempfile::TempDir;

use super::*;
use crate::clock::Clock;
use crate::facts::blank_report;
use crate::leadership::Role;
use crate::store::Store;
use crate::view::{LeadershipStatus, Liveness, Member};

const KIND: DocumentKind = DocumentKind::Spec;
const HISTORY_LIMIT: usize = 10;

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn view(local_id: &str, peers: &[&str]) -> View {
    let member = |name: &str, is_self| Member {
        report: blank_report(id(name), 1, "192.0.2.1:7400".parse().unwrap()).into(),
        liveness: Liveness::Live,
        last_seen_ms: 0,
        is_self,
        link: None,
        conflict_digests: BTreeMap::new(),
        is_counted: true,
    };
    let peers = peers.iter().map(|name| member(name, false));
    View {
        members: peers.chain([member(local_id, true)]).collect(),
        unreached_seeds: Vec::new(),
        seed_shortfall: None,
        founding_seeds: Vec::new(),
        voting: crate::Voting::default(),
        foreign_nodes: Vec::new(),
        leadership: LeadershipStatus::from_role(&Role::Leader(Term(1)), &id(local_id), Term(1)),
    }
}

fn document(sequence: u64, parent: Option<RevisionId>) -> Document {
    let body = format!("body {sequence}");
    let revision_id = RevisionId {
        revision: Revision::new(Term(1), sequence),
        digest: Digest::of(body.as_bytes()),
    };
    let header = Header {
        kind: KIND,
        id: revision_id,
        parent,
        author: "ada".into(),
        comment: String::new(),
        written_at_ms: 0,
        fleet_id: None,
        attachments: Vec::new(),
    };
    Document::new(header, body).unwrap()
}

/// Returns a node's documents with a gap to backfill: revision 2 is stored, but revision 1 is known only by its ID.
fn documents_with_gap(directory: &TempDir) -> Documents {
    let store = Store::open(directory.path().join("state.redb")).unwrap();
    let documents = Documents::load(store, Clock::system(), HISTORY_LIMIT, Arc::default()).unwrap();
    let first = document(1, None).revision_id();
    let second = document(2, Some(first));
    let is_full_ancestry = false;
    documents.adopt(second, &[first], is_full_ancestry).unwrap();
    assert_eq!(documents.missing(KIND).unwrap(), [first]);
    documents
}

fn repair_state() -> RepairState {
    RepairState::new(KIND, Duration::ZERO, Duration::from_secs(1))
}

fn expect_fetch(
    state: &mut RepairState,
    view: &View,
    documents: &Documents,
    now: Instant,
) -> RevisionFetch {
    match state.next(view, documents, now) {
        RepairAction::Fetch(fetch) => fetch,
        RepairAction::Wait(wait) => panic!("expected a fetch, got a wait of {wait:?}"),
    }
}

fn not_found() -> RepairError {
    RepairError::Call(PeerCallError::NotFound)
}

#[test]
fn fetch_is_not_retried_if_no_peer_has_the_revision() {
    let directory = tempfile::tempdir().unwrap();
    let documents = documents_with_gap(&directory);
    let (mut state, now) = (repair_state(), Instant::now());
    let initial_view = view("a", &["b", "c"]);
    let mut fetch = expect_fetch(&mut state, &initial_view, &documents, now);
    while fetch.next_holder(|holder| Some(holder.clone())).is_some() {
        fetch.record_failure(not_found());
    }
    let is_fetched = false;
    state.on_fetch_finished(fetch, is_fetched, now);
    let later = now + MAX_BACKOFF;
    let action = state.next(&initial_view, &documents, later);
    assert!(matches!(action, RepairAction::Wait(None)), "{action:?}");
    // A new peer may have the revision.
    let changed_view = view("a", &["b", "d"]);
    expect_fetch(&mut state, &changed_view, &documents, later);
}

#[test]
fn fetch_is_retried_if_a_peer_was_unreachable() {
    let directory = tempfile::tempdir().unwrap();
    let documents = documents_with_gap(&directory);
    let view = view("a", &["b", "c"]);
    for connected_peer in ["b", "c"] {
        let (mut state, now) = (repair_state(), Instant::now());
        let mut fetch = expect_fetch(&mut state, &view, &documents, now);
        let connect = |holder: &NodeId| (holder.as_str() == connected_peer).then_some(());
        while fetch.next_holder(connect).is_some() {
            fetch.record_failure(not_found());
        }
        let is_fetched = false;
        state.on_fetch_finished(fetch, is_fetched, now);
        let action = state.next(&view, &documents, now);
        assert!(matches!(action, RepairAction::Wait(Some(_))), "{action:?}");
        let fetch = expect_fetch(&mut state, &view, &documents, now + MAX_BACKOFF);
        assert_eq!(fetch.revision_id(), document(1, None).revision_id());
    }
}

#[test]
fn most_informative_error_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let documents = documents_with_gap(&directory);
    let timed_out = || RepairError::Call(PeerCallError::TimedOut(Duration::from_secs(1)));
    for failures in [
        [not_found(), timed_out()],
        [timed_out(), not_found()],
        [timed_out(), RepairError::NoHolder],
    ] {
        let mut fetch = expect_fetch(
            &mut repair_state(),
            &view("a", &["b"]),
            &documents,
            Instant::now(),
        );
        failures
            .into_iter()
            .for_each(|failure| fetch.record_failure(failure));
        let failure = fetch.into_error();
        assert!(
            matches!(failure, RepairError::Call(PeerCallError::TimedOut(_))),
            "{failure:?}"
        );
    }
}
