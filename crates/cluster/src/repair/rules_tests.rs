//! Tests of backfilling and error selection in the repair state machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_model::{Digest, Header, Revision, Term};
use tempfile::TempDir;

use super::*;
use crate::clock::Clock;
use crate::facts::blank_report;
use crate::leadership::Role;
use crate::store::Store;
use crate::view::{Liveness, Member, Standing};

const KIND: DocumentKind = DocumentKind::Spec;

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Returns the view of `local_id`, in which all nodes are live.
fn view(local_id: &str, peers: &[&str]) -> View {
    let member = |name: &str, is_self| Member {
        report: blank_report(id(name), 1, "192.0.2.1:7400".parse().unwrap()).into(),
        liveness: Liveness::Live,
        last_seen_ms: 0,
        is_self,
        link: None,
        lost: BTreeMap::new(),
        is_counted: true,
    };
    let peers = peers.iter().map(|name| member(name, false));
    View {
        members: peers.chain([member(local_id, true)]).collect(),
        unmet_seeds: Vec::new(),
        seeds_short: None,
        leadership: Standing::of(&Role::Leader(Term(1)), &id(local_id), Term(1)),
    }
}

fn document(sequence: u64, parent: Option<Stamp>) -> Document {
    let body = format!("body {sequence}");
    let revision_id = Stamp {
        revision: Revision::new(Term(1), sequence),
        digest: Digest::of(body.as_bytes()),
    };
    let header = Header {
        kind: KIND,
        stamp: revision_id,
        parent,
        author: "ada".into(),
        comment: String::new(),
        written_at_ms: 0,
        origin: None,
        kept: Vec::new(),
    };
    Document::new(header, body).unwrap()
}

/// Returns documents that store the second revision and know only the ID of the first.
fn with_a_gap(directory: &TempDir) -> Documents {
    let store = Store::open(directory.path().join("state.redb")).unwrap();
    let documents = Documents::load(store, Clock::of_machine(), 10, Arc::default()).unwrap();
    let first = document(1, None).stamp();
    let second = document(2, Some(first));
    documents.adopt(second, &[first], false).unwrap();
    assert_eq!(documents.missing(KIND).unwrap(), [first]);
    documents
}

fn course() -> Course {
    Course::new(KIND, Duration::ZERO, Duration::from_secs(1))
}

fn due(state: &mut Course, view: &View, documents: &Documents, now: Instant) -> Fetch {
    match state.next(view, documents, now) {
        Next::Fetch(fetch) => fetch,
        Next::Wait(wait) => panic!("expected a fetch, got a wait of {wait:?}"),
    }
}

fn not_found() -> RepairError {
    RepairError::Ask(AskError::NotFound)
}

#[test]
fn revision_missing_on_all_peers_is_not_retried() {
    let directory = tempfile::tempdir().unwrap();
    let documents = with_a_gap(&directory);
    let (mut state, now) = (course(), Instant::now());
    let initial_view = view("a", &["b", "c"]);
    let mut fetch = due(&mut state, &initial_view, &documents, now);
    while fetch.next_holder(|holder| Some(holder.clone())).is_some() {
        fetch.failed(not_found());
    }
    state.ended(fetch, false, now);
    let later = now + LONGEST_PAUSE;
    let action = state.next(&initial_view, &documents, later);
    assert!(matches!(action, Next::Wait(None)), "{action:?}");
    // A new peer may have the revision.
    let changed_view = view("a", &["b", "d"]);
    due(&mut state, &changed_view, &documents, later);
}

#[test]
fn fetch_is_retried_if_a_peer_was_unreachable() {
    let directory = tempfile::tempdir().unwrap();
    let documents = with_a_gap(&directory);
    let view = view("a", &["b", "c"]);
    for connected in ["b", "c"] {
        let (mut state, now) = (course(), Instant::now());
        let mut fetch = due(&mut state, &view, &documents, now);
        let connect = |holder: &NodeId| (holder.as_str() == connected).then_some(());
        while fetch.next_holder(connect).is_some() {
            fetch.failed(not_found());
        }
        state.ended(fetch, false, now);
        let action = state.next(&view, &documents, now);
        assert!(matches!(action, Next::Wait(Some(_))), "{action:?}");
        let fetch = due(&mut state, &view, &documents, now + LONGEST_PAUSE);
        assert_eq!(fetch.stamp(), document(1, None).stamp());
    }
}

#[test]
fn most_informative_error_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let documents = with_a_gap(&directory);
    let timed_out = || RepairError::Ask(AskError::TimedOut(Duration::from_secs(1)));
    for failures in [
        [not_found(), timed_out()],
        [timed_out(), not_found()],
        [timed_out(), RepairError::NoHolder],
    ] {
        let mut fetch = due(
            &mut course(),
            &view("a", &["b"]),
            &documents,
            Instant::now(),
        );
        failures
            .into_iter()
            .for_each(|failure| fetch.failed(failure));
        let failure = fetch.failure();
        assert!(
            matches!(failure, RepairError::Ask(AskError::TimedOut(_))),
            "{failure:?}"
        );
    }
}
