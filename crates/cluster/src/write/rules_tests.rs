//! Tests of promises, commitment and the fleet ID in the write state machine.
//!
//! Before it writes, a leader sends a *heads request* to each node (`handlers::heads`). The node promises to reject
//! leaders of earlier terms, and returns its *heads*, which are the newest revisions of its documents.
//!
//! A revision is *committed* once it is certain to stay in the history.

use std::collections::BTreeMap;

use super::*;
use crate::clock::Clock;
use crate::exchange::handlers::{self, HandlerError, Leader};
use crate::facts::blank_report;
use crate::store::Store;
use crate::view::{LeadershipStatus, Liveness, Member};
use crate::vote::TermVote;
use crate::write::Expect;

/// An arbitrary random number, from which a write may generate the fleet ID.
const ENTROPY: u128 = 1 << 64;

const HISTORY_LIMIT: usize = 10;
const FORCED: bool = true;
const UNFORCED: bool = false;

fn still_leads(_: Term) -> bool {
    true
}

fn local_id() -> NodeId {
    NodeId::new("a").unwrap()
}

fn single_node_view(term: Term) -> Arc<View> {
    fleet_view(&["a"], term)
}

/// Returns the view of node `a`, which leads `term`. All nodes in `names` are live.
fn fleet_view(names: &[&str], term: Term) -> Arc<View> {
    let member = |name: &&str| Member {
        report: std::sync::Arc::new(blank_report(
            NodeId::new(*name).unwrap(),
            1,
            "192.0.2.1:7400".parse().unwrap(),
        )),
        liveness: Liveness::Live,
        last_seen_ms: 0,
        is_self: *name == "a",
        link: None,
        conflict_digests: BTreeMap::new(),
        is_counted: true,
    };
    Arc::new(View {
        members: names.iter().map(member).collect(),
        unreached_seeds: Vec::new(),
        seed_shortfall: None,
        founding_seeds: Vec::new(),
        voting: crate::Voting::default(),
        foreign_nodes: Vec::new(),
        leadership: LeadershipStatus::from_role(&Role::Leader(term), &local_id(), term),
    })
}

/// Starts an unforced, unconditional spec write by node `a`.
fn begin_write(view: &Arc<View>) -> PendingWrite {
    begin_write_as(&local_id(), view)
}

fn begin_write_as(leader: &NodeId, view: &Arc<View>) -> PendingWrite {
    let request = WriteRequest {
        kind: DocumentKind::Spec,
        body: "body".into(),
        expect: Expect::Any,
        author: "ada".into(),
        comment: String::new(),
        force: false,
        attachments: Attachments::default(),
    };
    let prepared_term = None;
    let now_ms = 0;
    let (write, _first_step) =
        PendingWrite::begin(leader, request, view, prepared_term, now_ms).unwrap();
    write
}

#[test]
fn leader_fetches_newer_voters_before_it_writes_another_document() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open_documents(&directory, "state.redb");
    let write = begin_write(&fleet_view(&["a", "b"], Term(2)));
    let (peer, kind) = (NodeId::new("b").unwrap(), DocumentKind::Overrides);
    let body = r#"{"version":1,"voters":{"version":1,"current":{"listed":{"b":1}}}}"#;
    let overrides = crate::documents::tests::child_of_kind(kind, None, 1, body);
    let step = write.on_heads(
        &documents,
        &[(peer, Ok(vec![(kind, overrides.revision_id())]))],
    );
    assert!(
        matches!(
            step,
            WriteStep::Fetch {
                kind: DocumentKind::Overrides,
                ..
            }
        ),
        "{step:?}"
    );

    documents.adopt(overrides, &[], true).unwrap();
    let appended = write.append(&documents, ENTROPY, still_leads);
    assert!(
        matches!(appended, Err(WriteError::Superseded)),
        "{appended:?}"
    );
}

#[test]
fn node_that_missed_a_change_of_the_voters_wins_no_vote() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open_documents(&directory, "state.redb");
    let view = fleet_view(&["a", "b"], Term(2));
    let (peer, kind) = (NodeId::new("b").unwrap(), DocumentKind::Overrides);
    let body = r#"{"version":1,"voters":{"version":1,"current":{"listed":{"b":1}}}}"#;
    let overrides = crate::documents::tests::child_of_kind(kind, None, 1, body);
    let outcome = |heads| {
        let peers = [peer.clone()];
        let mut vote = TermVote::start(&local_id(), &view, Term(2), peers, &documents).unwrap();
        vote.record(&documents, &peer, Some(heads));
        vote.outcome(&documents)
    };
    let newer_heads = vec![(kind, overrides.revision_id())];
    let newer_spec = vec![(DocumentKind::Spec, overrides.revision_id())];

    assert_eq!(outcome(newer_spec), Some(true));
    assert_eq!(outcome(newer_heads.clone()), Some(false));
    // The peer is no longer ahead, but the vote counts the previous voters.
    documents.adopt(overrides, &[], true).unwrap();
    assert_eq!(outcome(newer_heads), Some(false));
}

#[test]
fn leader_cannot_write_after_promising_a_later_term() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open_documents(&directory, "state.redb");
    documents.raise_term(Term(5)).unwrap();
    let view = single_node_view(Term(5));
    let other_leader = NodeId::new("n9").unwrap();
    let (first, second) = (begin_write(&view), begin_write(&view));
    assert!(first.append(&documents, ENTROPY, still_leads).is_ok());
    // This node promises term 6 to another leader. Its response has one head, which is the first write.
    assert_eq!(
        handlers::heads(&documents, &other_leader, Term(6))
            .unwrap()
            .len(),
        1
    );
    let late = second.append(&documents, ENTROPY, still_leads);
    assert!(matches!(late, Err(WriteError::Superseded)), "{late:?}");
    assert_eq!(documents.history(DocumentKind::Spec).unwrap().len(), 1);
    // This node now rejects a heads request for term 5, even its own request.
    let stale = handlers::heads(&documents, &local_id(), Term(5));
    assert!(matches!(stale, Err(HandlerError::LaterTerm(Term(6)))));
}

#[test]
fn derived_write_rejects_another_text_with_the_same_revision() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open_documents(&directory, "state.redb");
    let view = single_node_view(Term(5));
    let stored = begin_write(&view).append(&documents, ENTROPY, still_leads);
    let stored = stored.unwrap();
    let append = |expect| {
        let mut write = begin_write(&view);
        write.request.expect = expect;
        write.append(&documents, ENTROPY, still_leads)
    };
    let rival = append(Expect::Exactly(RevisionId {
        digest: hafleet_model::Digest::of(b"another leader's text"),
        ..stored.revision_id()
    }));
    assert!(
        matches!(rival, Err(WriteError::PreconditionFailed { .. })),
        "{rival:?}"
    );
    append(Expect::unchanged(Some(&stored))).unwrap();
}

#[test]
fn promise_to_another_leader_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    let other_leader = NodeId::new("n9").unwrap();
    let load = || {
        let store = Store::open(&path).unwrap();
        Documents::load(store, Clock::system(), HISTORY_LIMIT, Arc::default()).unwrap()
    };
    let documents = load();
    assert!(handlers::heads(&documents, &other_leader, Term(5)).is_ok());
    drop(documents);
    let documents = load();
    let write = begin_write(&single_node_view(Term(5)));
    let result = write.append(&documents, ENTROPY, still_leads);
    assert!(matches!(result, Err(WriteError::Superseded)), "{result:?}");
    // This node cannot write in term 5, because it promised that term to `other_leader`. The failed write raised this
    // node's term to 6, so that it can lead a later term.
    assert_eq!(documents.highest_term().unwrap(), Term(6));
    let rival = handlers::heads(&documents, &local_id(), Term(5));
    assert!(
        matches!(rival, Err(HandlerError::LaterTerm(Term(6)))),
        "{rival:?}"
    );
    assert!(handlers::heads(&documents, &local_id(), Term(7)).is_ok());
}

fn leader_of(id: &NodeId, term: Term) -> Leader<'_> {
    Leader {
        id,
        term,
        fleet_id: None,
    }
}

fn open_documents(directory: &tempfile::TempDir, name: &str) -> Documents {
    let store = Store::open(directory.path().join(name)).unwrap();
    Documents::load(store, Clock::system(), HISTORY_LIMIT, Arc::default()).unwrap()
}

#[test]
fn revision_is_not_committed_merely_because_a_majority_has_it() {
    let directory = tempfile::tempdir().unwrap();
    let id = |name: &str| NodeId::new(name).unwrap();
    let [a, b, c] = ["a", "b", "c"].map(|name| open_documents(&directory, name));
    let names = ["a", "b", "c"];

    // `a` leads term 1 and writes, but its push reaches no peer.
    let first_view = fleet_view(&names, Term(1));
    let first = begin_write(&first_view)
        .append(&a, ENTROPY, still_leads)
        .unwrap();

    // `b` becomes the leader of term 2, and collects the heads of `b` and `c`. Only afterwards does `c` fetch the write
    // from `a`. The write is then on a majority, but `b` has never seen it.
    for documents in [&b, &c] {
        assert!(
            handlers::heads(documents, &id("b"), Term(2))
                .unwrap()
                .is_empty()
        );
    }
    let (document, ancestry) =
        handlers::fetch(&a, DocumentKind::Spec, Some(first.revision_id())).unwrap();
    crate::repair::rules::adopt_fetched(&c, document, &ancestry).unwrap();

    let ids = |names: &[&str]| names.iter().map(|name| id(name)).collect::<BTreeSet<_>>();
    let status_with = |view: &View, acknowledged: &[&str], holders: &[&str]| {
        let receipt = begin_write(&first_view).finish(&first, Vec::from_iter(ids(acknowledged)));
        replication_status(view, first.revision_id(), Some(&receipt), &ids(holders))
    };
    let status = status_with(&first_view, &[], &["a", "c"]);
    assert_eq!((status.nodes.len(), status.is_committed), (2, false));

    // The later leader's write wins, and the first write becomes a conflict on the nodes that have it.
    let later = begin_write_as(&id("b"), &fleet_view(&names, Term(2)));
    let later = later.append(&b, ENTROPY, still_leads).unwrap();
    let stored = handlers::store(&c, leader_of(&id("b"), Term(2)), (*later).clone(), &[]).unwrap();
    assert_eq!(stored, crate::documents::AdoptOutcome::Adopted { lost: 1 });
    assert!(c.is_conflict(DocumentKind::Spec, first.revision_id()));

    // A revision is committed if it is the newest on all nodes, or if a quorum acknowledged it to its leader.
    assert!(status_with(&first_view, &[], &names).is_committed);
    assert!(status_with(&first_view, &["b"], &["a"]).is_committed);

    // A node that was removed in a later term may return with a higher revision.
    let mut view = View::clone(&first_view);
    Arc::make_mut(&mut view.voting.roll).last_removal = Some(later.revision_id());
    assert!(!status_with(&view, &[], &names).is_committed);
}

#[test]
fn fetched_revision_carries_the_current_fleet_id_of_the_serving_node() {
    let directory = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| open_documents(&directory, name));
    let (local_fleet_id, foreign_fleet_id) = (FleetId::generate(3, 0), FleetId::generate(1, 0));
    // Build a revision of another fleet. Node `a` has no further role in this test.
    let foreign = begin_write(&fleet_view(&["a", "b"], Term(1))).append(&a, ENTROPY, still_leads);
    let foreign = (*foreign.unwrap()).clone().with_fleet_id(foreign_fleet_id);

    // `serving_node` has no fleet ID yet, so it accepts the revision. Then give `serving_node` and `b` the same fleet
    // ID, which differs from the ID in the revision.
    let serving_node = open_documents(&directory, "other");
    let is_full_ancestry = true;
    serving_node
        .adopt(foreign.clone(), &[], is_full_ancestry)
        .unwrap();
    for documents in [&serving_node, &b] {
        documents.set_fleet_id(Some(local_fleet_id)).unwrap();
    }

    // `b` would not add another fleet's revision to its history. It adds this one, which shows that `serving_node`
    // replaced the foreign fleet ID with its own.
    let (document, ancestry) = handlers::fetch(&serving_node, DocumentKind::Spec, None).unwrap();
    crate::repair::rules::adopt_fetched(&b, document, &ancestry).unwrap();
    assert!(b.is_in_history(DocumentKind::Spec, foreign.revision_id()));
}

#[test]
fn implausible_term_is_neither_promised_nor_learned() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open_documents(&directory, "a");
    let implausible = Term(1 << 50);
    let forger = NodeId::new("n9").unwrap();
    documents.raise_term(Term(7)).unwrap();
    let promised = handlers::heads(&documents, &forger, implausible);
    assert!(
        matches!(promised, Err(HandlerError::Invalid(_))),
        "{promised:?}"
    );

    // A push in the implausible term is rejected too. The write in term 8 only creates a document for that push.
    let written = begin_write(&single_node_view(Term(8))).append(&documents, ENTROPY, still_leads);
    let document = (*written.unwrap()).clone();
    let stored = handlers::store(&documents, leader_of(&forger, implausible), document, &[]);
    assert!(
        matches!(stored, Err(HandlerError::Invalid(_))),
        "{stored:?}"
    );
    assert_eq!(documents.learn_term(implausible).unwrap(), Term(8));
    assert_eq!(documents.highest_term().unwrap(), Term(8));

    // A heads response with an implausible term counts as no response, and does not abort the write.
    let view = fleet_view(&["a", "b", "c"], Term(9));
    let responses = [
        (
            NodeId::new("b").unwrap(),
            Err(PeerCallError::LaterTerm(implausible)),
        ),
        (NodeId::new("c").unwrap(), Ok(Vec::new())),
    ];
    let step = begin_write(&view).on_heads(&documents, &responses);
    assert!(matches!(step, WriteStep::Append), "{step:?}");
}

#[test]
fn fleet_id_is_persisted_once_a_quorum_stores_it() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open_documents(&directory, "a");
    let names = ["a", "b", "c"];
    let write = |view: &Arc<View>, force| {
        let mut write = begin_write(view);
        write.request.force = force;
        let document = write.append(&documents, ENTROPY, still_leads).unwrap();
        (write, document)
    };
    let fleet_id_of_write = |view: &Arc<View>, force| {
        let (_, document) = write(view, force);
        document.header().fleet_id
    };
    let view = fleet_view(&names, Term(1));

    assert_eq!(
        fleet_id_of_write(&view, FORCED),
        None,
        "a forced write does not generate a fleet ID"
    );
    let (first, document) = write(&view, UNFORCED);
    let generated = document.header().fleet_id;
    assert!(generated.is_some());

    // The node persists the fleet ID only once a quorum has stored a revision with it. Until then, writes reuse the ID.
    let uncommitted = first.finish(&document, Vec::new());
    first.commit_fleet_id(&documents, &uncommitted).unwrap();
    assert_eq!(documents.fleet_id(), None);
    let (second, document) = write(&view, UNFORCED);
    assert_eq!(document.header().fleet_id, generated);
    let committed = second.finish(&document, vec![NodeId::new("b").unwrap()]);
    second.commit_fleet_id(&documents, &committed).unwrap();
    assert_eq!(documents.fleet_id(), generated);

    // Every later write carries the ID, even a forced write.
    assert_eq!(fleet_id_of_write(&view, FORCED), generated);
}

#[test]
fn forced_write_does_not_prepare_the_term() {
    // Once a write has *prepared* a term, later writes in that term skip collecting heads.
    let view = fleet_view(&["a", "b", "c"], Term(2));
    let prepares_term = |kind, force| {
        let request = WriteRequest {
            kind,
            force,
            ..begin_write(&view).request
        };
        let (write, _first_step) =
            PendingWrite::begin(&local_id(), request, &view, None, 0).unwrap();
        write.prepared().is_some()
    };
    assert!(!prepares_term(DocumentKind::Spec, FORCED));
    assert!(prepares_term(DocumentKind::Spec, UNFORCED));
    // Like a forced write, an endpoints write skips the quorum. It still prepares the term, because endpoints never
    // need a quorum.
    assert!(prepares_term(DocumentKind::Endpoints, UNFORCED));
}
