//! Tests of appending local revisions, *adopting* (storing) revisions from peers, and evicting old revisions.
//!
//! - A revision's *body* is its text, and its *ancestry* lists the IDs of its ancestors.
//! - The *head* is the newest revision in the history.
//! - Two revisions are *divergent* if they have the same term and sequence number but different bodies.
//! - A *foreign* revision belongs to another fleet.
//!
//! In the outcome `Adopted { lost }`, `lost` counts the local revisions that became conflicts. The outcome `Ahead`
//! means that a peer's conflict was not stored, because it is newer than the local head.

use std::collections::BTreeMap;

use hafleet_model::{Digest, FleetId, Header, Revision};
use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::store::{ConflictReason, Store};

const KIND: DocumentKind = DocumentKind::Spec;
// Values for `is_ancestry_final` in `Documents::adopt`. An ancestry is final if the peer cannot supply a longer one.
const FINAL_ANCESTRY: bool = true;
const EXTENDABLE_ANCESTRY: bool = false;
const HISTORY_LIMIT: usize = 10;

fn open(directory: &TempDir, history_limit: usize) -> Documents {
    let store = Store::open(directory.path().join("state.redb")).unwrap();
    Documents::load(store, Clock::system(), history_limit, Arc::default()).unwrap()
}

/// Returns the revision that follows `parent` in `term`, or a first revision if `parent` is `None`.
fn child_of(parent: Option<RevisionId>, term: u64, body: &str) -> Document {
    child_of_kind(KIND, parent, term, body)
}

pub(crate) fn child_of_kind(
    kind: DocumentKind,
    parent: Option<RevisionId>,
    term: u64,
    body: &str,
) -> Document {
    let sequence = parent.map_or(0, |parent| parent.revision.sequence) + 1;
    let revision_id = RevisionId {
        revision: Revision::new(Term(term), sequence),
        digest: Digest::of(body.as_bytes()),
    };
    let header = Header {
        kind,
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

/// Writes a spec revision as the leader of `term`.
fn append(documents: &Documents, term: u64, body: &str) -> Document {
    let appended = documents.append(KIND, |newest| {
        Ok::<_, StoreError>(child_of(newest, term, body))
    });
    (*appended.unwrap()).clone()
}

/// Returns the bodies in the spec's history, newest first. Ancestors that are known only by ID are left out.
fn bodies(documents: &Documents) -> Vec<String> {
    let history = documents.history(KIND).unwrap();
    let read = |header: Header| {
        documents
            .revision_by_id(KIND, header.id)
            .unwrap()
            .unwrap()
            .body()
            .to_owned()
    };
    history.into_iter().map(read).collect()
}

#[test]
fn appended_history_survives_reopening() {
    let directory = tempfile::tempdir().unwrap();
    {
        let documents = open(&directory, HISTORY_LIMIT);
        append(&documents, 1, "one");
        append(&documents, 2, "two");
    }
    let documents = open(&directory, HISTORY_LIMIT);
    assert_eq!(documents.newest(KIND).unwrap().body(), "two");
    assert_eq!(bodies(&documents), ["two", "one"]);
    assert_eq!(
        documents
            .revision(KIND, Revision::new(Term(1), 1))
            .unwrap()
            .unwrap()
            .body(),
        "one"
    );
}

#[test]
fn history_omits_a_stored_revision_until_it_is_published() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT);
    let first = append(&documents, 1, "one");
    let second = child_of(Some(first.revision_id()), 1, "two");
    let change = StoreChange {
        put: Some(second.clone()),
        ..documents.empty_change(KIND)
    };
    documents.commit(KIND, &change).unwrap();
    assert_eq!(bodies(&documents), ["one"]);
    documents.publish(KIND, second);
    assert_eq!(bodies(&documents), ["two", "one"]);
}

#[test]
fn history_length_is_bounded() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, 3);
    let first = append(&documents, 1, "0");
    for number in 1..10 {
        append(&documents, 1, &number.to_string());
    }
    assert_eq!(bodies(&documents), ["9", "8", "7"]);
    assert!(
        documents
            .revision_by_id(KIND, first.revision_id())
            .unwrap()
            .is_none()
    );
}

#[test]
fn revisions_that_predate_the_peers_history_are_conflicts_only_if_they_cannot_be_its_ancestors() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [absent, peer] = directories.each_ref().map(|directory| open(directory, 3));
    for documents in [&absent, &peer] {
        append(documents, 1, "committed");
    }
    let forced = append(&absent, 2, "forced");
    for number in 0..4 {
        append(&peer, 1, &format!("missed {number}"));
    }
    let head = append(&peer, 3, "head");
    let ancestry = peer.ancestry(KIND, head.revision_id());
    let outcome = absent.adopt(head, &ancestry, FINAL_ANCESTRY).unwrap();
    assert_eq!(outcome, AdoptOutcome::Adopted { lost: 1 });
    assert!(absent.is_conflict(KIND, forced.revision_id()));
    assert_eq!(bodies(&absent), ["head"]);
}

#[test]
fn empty_member_takes_no_revision_from_a_node_without_the_fleet_id() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT);
    documents
        .set_fleet_id(Some(FleetId::generate(3, 0)))
        .unwrap();
    let result = documents.adopt(child_of(None, 9, "a stranger's"), &[], FINAL_ANCESTRY);
    assert!(
        matches!(result, Err(AdoptError::Unidentified(_))),
        "{result:?}"
    );
}

#[test]
fn losing_fork_is_kept_with_its_bodies() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT);
    let common = append(&documents, 1, "common");
    append(&documents, 1, "mine");
    let remote = child_of(Some(common.revision_id()), 2, "theirs");
    let outcome = documents
        .adopt(remote, &[common.revision_id()], EXTENDABLE_ANCESTRY)
        .unwrap();
    assert_eq!(outcome, AdoptOutcome::Adopted { lost: 1 });
    drop(documents);

    let documents = open(&directory, HISTORY_LIMIT);
    assert_eq!(bodies(&documents), ["theirs", "common"]);
    let conflicts = documents.conflicts(KIND);
    assert_eq!(conflicts.len(), 1);
    assert_eq!(conflicts[0].reason, ConflictReason::Fork);
    let lost = documents
        .revision_by_id(KIND, conflicts[0].header.id)
        .unwrap()
        .unwrap();
    assert_eq!(lost.body(), "mine");
}

#[test]
fn only_the_head_of_a_losing_fork_of_endpoints_is_kept() {
    let kind = DocumentKind::Endpoints;
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT);
    let append = |body: &str| {
        let appended = documents.append(kind, |newest| {
            Ok::<_, StoreError>(child_of_kind(kind, newest, 1, body))
        });
        appended.unwrap().revision_id()
    };
    let (common, earlier, local) = (append("common"), append("earlier"), append("mine"));
    let remote = child_of_kind(kind, Some(common), 2, "theirs");
    let outcome = documents
        .adopt(remote, &[common], EXTENDABLE_ANCESTRY)
        .unwrap();
    assert_eq!(outcome, AdoptOutcome::Adopted { lost: 0 });
    assert_eq!(documents.newest(kind).unwrap().body(), "theirs");
    assert_eq!(documents.conflicts(kind).len(), 1);
    assert!(documents.revision_by_id(kind, local).unwrap().is_some());
    assert!(documents.revision_by_id(kind, earlier).unwrap().is_none());

    documents.switch_fleet(None).unwrap();
    assert!(documents.conflicts(kind).is_empty());
}

#[test]
fn revision_is_adopted_before_its_missing_parent_is_fetched() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT);
    let one = append(&documents, 1, "one");
    let two = child_of(Some(one.revision_id()), 1, "two");
    let three = child_of(Some(two.revision_id()), 1, "three");
    let adopted = documents
        .adopt(
            three,
            &[two.revision_id(), one.revision_id()],
            EXTENDABLE_ANCESTRY,
        )
        .unwrap();
    assert_eq!(adopted, AdoptOutcome::Adopted { lost: 0 });
    assert_eq!(documents.missing(KIND).unwrap(), [two.revision_id()]);
    assert_eq!(bodies(&documents), ["three", "one"]);
    assert_eq!(
        documents
            .adopt(two, &[one.revision_id()], FINAL_ANCESTRY)
            .unwrap(),
        AdoptOutcome::Known
    );
    assert!(documents.missing(KIND).unwrap().is_empty());
    assert_eq!(bodies(&documents), ["three", "two", "one"]);
}

#[test]
fn divergent_conflict_enters_history_if_its_child_is_adopted() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT);
    let local = append(&documents, 1, "ours");
    let remote = child_of(None, 1, "theirs");
    // Of two divergent revisions, the one with the greater digest wins. Here that is "ours".
    assert!(remote.revision_id() < local.revision_id());
    assert_eq!(
        documents
            .adopt(remote.clone(), &[], EXTENDABLE_ANCESTRY)
            .unwrap(),
        AdoptOutcome::Divergent
    );
    // Receiving "theirs" again adds no second conflict.
    assert_eq!(
        documents
            .adopt(remote.clone(), &[], EXTENDABLE_ANCESTRY)
            .unwrap(),
        AdoptOutcome::Divergent
    );
    assert_eq!(documents.newest(KIND).unwrap().body(), "ours");
    assert_eq!(documents.conflicts(KIND).len(), 1);
    // A descendant of "theirs" moves "theirs" into the history, and "ours" becomes the conflict.
    let next = child_of(Some(remote.revision_id()), 2, "next");
    assert_eq!(
        documents
            .adopt(next, &[remote.revision_id()], EXTENDABLE_ANCESTRY)
            .unwrap(),
        AdoptOutcome::Adopted { lost: 1 }
    );
    assert_eq!(bodies(&documents), ["next", "theirs"]);
    let conflicts = documents.conflicts(KIND);
    assert_eq!(conflicts.len(), 1);
    assert_eq!(
        documents
            .revision_by_id(KIND, conflicts[0].header.id)
            .unwrap()
            .unwrap()
            .body(),
        "ours"
    );
}

#[test]
fn divergent_revision_with_greater_digest_wins() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT);
    let local = append(&documents, 1, "mine");
    // "theirs" has a greater digest than "mine".
    let remote = child_of(None, 1, "theirs");
    assert_eq!(
        documents.adopt_conflict(remote.clone()).unwrap(),
        AdoptConflictOutcome::Ahead,
        "the revision should become the head, not a conflict"
    );
    assert_eq!(
        documents.adopt(remote, &[], EXTENDABLE_ANCESTRY).unwrap(),
        AdoptOutcome::Adopted { lost: 1 }
    );
    assert_eq!(bodies(&documents), ["theirs"]);
    drop(documents);

    let documents = open(&directory, HISTORY_LIMIT);
    assert_eq!(bodies(&documents), ["theirs"]);
    let conflicts = documents.conflicts(KIND);
    let stored: Vec<_> = conflicts
        .iter()
        .map(|conflict| (conflict.header.id, conflict.reason))
        .collect();
    assert_eq!(stored, [(local.revision_id(), ConflictReason::Divergent)]);
}

#[test]
fn peer_conflicts_are_adopted_and_bounded() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, 3);
    let lost: Vec<_> = (1..=5)
        .map(|term| child_of(None, term, &format!("lost {term}")))
        .collect();
    assert_eq!(
        documents.adopt_conflict(lost[0].clone()).unwrap(),
        AdoptConflictOutcome::Ahead,
        "the history is still empty"
    );
    // A revision in the history does not become a conflict.
    let local = append(&documents, 5, "mine");
    assert_eq!(
        documents.adopt_conflict(local).unwrap(),
        AdoptConflictOutcome::Known
    );
    assert!(documents.conflict_digests().is_empty());
    // The head is now higher than all five `lost` revisions, so they are stored as conflicts. Adopting each of them a
    // second time changes nothing.
    for document in &lost {
        assert_eq!(
            documents.adopt_conflict(document.clone()).unwrap(),
            AdoptConflictOutcome::Stored
        );
        assert_eq!(
            documents.adopt_conflict(document.clone()).unwrap(),
            AdoptConflictOutcome::Known
        );
    }
    let digests = documents.conflict_digests();
    drop(documents);

    let documents = open(&directory, 3);
    assert_eq!(documents.conflict_digests(), digests);
    let stored: Vec<_> = documents
        .conflicts(KIND)
        .iter()
        .map(|conflict| (conflict.header.id, conflict.reason))
        .collect();
    // The history limit of 3 also applies to conflicts, so only the three highest are kept. `lost[4]` is divergent,
    // because both it and the head have term 5 and sequence number 1.
    let expected = [
        (lost[2].revision_id(), ConflictReason::Fork),
        (lost[3].revision_id(), ConflictReason::Fork),
        (lost[4].revision_id(), ConflictReason::Divergent),
    ];
    assert_eq!(stored, expected);
    let oldest_retained = documents
        .revision_by_id(KIND, lost[2].revision_id())
        .unwrap()
        .unwrap();
    assert_eq!(oldest_retained.body(), "lost 3");
    assert!(
        documents
            .revision_by_id(KIND, lost[0].revision_id())
            .unwrap()
            .is_none()
    );
}

#[test]
fn header_contradicting_its_ancestry_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT);
    let one = child_of(None, 1, "one");
    let two = child_of(Some(one.revision_id()), 1, "two");
    let other = child_of(None, 1, "other");
    assert!(
        documents
            .adopt(two.clone(), &[other.revision_id()], FINAL_ANCESTRY)
            .is_err()
    );
    assert!(
        documents
            .adopt(two, &[one.revision_id()], FINAL_ANCESTRY)
            .is_ok()
    );
}

#[test]
fn watchers_see_new_revisions() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT);
    let mut receiver = documents.watch(KIND);
    assert!(receiver.borrow_and_update().is_none());
    append(&documents, 1, "one");
    assert!(receiver.has_changed().unwrap());
    assert_eq!(receiver.borrow_and_update().as_ref().unwrap().body(), "one");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 24, ..ProptestConfig::default() })]

    /// Two leaders write on separate nodes and occasionally adopt each other's revisions. Every acknowledged revision
    /// must remain on its node with its body, in the history or as a conflict (I4).
    #[test]
    fn no_acknowledged_revision_is_lost(steps in prop::collection::vec((0..2_usize, any::<bool>()), 1..14)) {
        let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let nodes = [open(&directories[0], 100), open(&directories[1], 100)];
        let mut acknowledged: [BTreeMap<RevisionId, String>; 2] = Default::default();
        let mut term = 0;
        for (number, (index, is_write)) in steps.into_iter().enumerate() {
            if is_write {
                term += 1;
                let body = format!("{number}");
                let written = append(&nodes[index], term, &body);
                acknowledged[index].insert(written.revision_id(), body);
            } else if let Some(newest) = nodes[1 - index].newest(KIND) {
                let ancestry = nodes[1 - index].ancestry(KIND, newest.revision_id());
                nodes[index].adopt((*newest).clone(), &ancestry, FINAL_ANCESTRY).unwrap();
            }
            for (node, acknowledged) in nodes.iter().zip(&acknowledged) {
                for (revision_id, body) in acknowledged {
                    let stored = node.revision_by_id(KIND, *revision_id).unwrap();
                    prop_assert_eq!(stored.as_ref().map(Document::body), Some(body.as_str()));
                }
            }
        }
    }
}

#[test]
fn higher_revision_from_another_fleet_becomes_a_conflict() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT);
    let (local_fleet_id, foreign_fleet_id) = (FleetId::generate(3, 0), FleetId::generate(1, 0));
    let common = append(&documents, 1, "a body that both fleets share");
    let local = append(&documents, 1, "ours");
    documents.set_fleet_id(Some(local_fleet_id)).unwrap();
    let higher = child_of(Some(common.revision_id()), 7, "theirs").with_fleet_id(foreign_fleet_id);
    for is_final in [EXTENDABLE_ANCESTRY, FINAL_ANCESTRY] {
        let outcome = documents.adopt(higher.clone(), &[common.revision_id()], is_final);
        assert_eq!(outcome.unwrap(), AdoptOutcome::OtherFleet);
    }
    // An older agent sends no fleet ID. Its revision is foreign if it shares no ancestor with the local history.
    let without_fleet_id = child_of(None, 8, "from an old agent");
    let outcome = documents
        .adopt(without_fleet_id.clone(), &[], EXTENDABLE_ANCESTRY)
        .unwrap();
    assert_eq!(outcome, AdoptOutcome::OtherFleet);
    assert_eq!(
        documents.newest(KIND).unwrap().revision_id(),
        local.revision_id()
    );
    assert!(documents.is_foreign_conflict(KIND, higher.revision_id()));
    assert!(documents.is_foreign_conflict(KIND, without_fleet_id.revision_id()));
    // A revision without a fleet ID is adopted if it descends from the local history.
    let next = child_of(
        Some(local.revision_id()),
        9,
        "from an old agent of this fleet",
    );
    let adopted = documents.adopt(
        next,
        &[local.revision_id(), common.revision_id()],
        EXTENDABLE_ANCESTRY,
    );
    assert_eq!(adopted.unwrap(), AdoptOutcome::Adopted { lost: 0 });
}

#[test]
fn switching_fleets_keeps_old_documents_as_conflicts() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT);
    let (new_fleet_id, old_fleet_id) = (FleetId::generate(3, 0), FleetId::generate(1, 0));
    let standalone = append(&documents, 7, "standalone");
    documents.set_fleet_id(Some(old_fleet_id)).unwrap();
    // `first` belongs to the new fleet. It is foreign until this node switches to that fleet.
    let first = child_of(None, 1, "first").with_fleet_id(new_fleet_id);
    assert_eq!(
        documents.adopt(first.clone(), &[], FINAL_ANCESTRY).unwrap(),
        AdoptOutcome::OtherFleet
    );
    documents.switch_fleet(Some(new_fleet_id)).unwrap();
    assert!(documents.newest(KIND).is_none());
    drop(documents);

    let documents = open(&directory, HISTORY_LIMIT);
    assert_eq!(documents.fleet_id(), Some(new_fleet_id));
    assert_eq!(
        documents.adopt(first.clone(), &[], FINAL_ANCESTRY).unwrap(),
        AdoptOutcome::Adopted { lost: 0 }
    );
    assert_eq!(bodies(&documents), ["first"]);
    let conflicts = documents.conflicts(KIND);
    assert_eq!(
        conflicts.len(),
        1,
        "the adopted revision is no longer a conflict"
    );
    assert_eq!(conflicts[0].header.id, standalone.revision_id());
    assert_eq!(conflicts[0].header.fleet_id, Some(old_fleet_id));
    // `standalone` is foreign to the other nodes of the new fleet. Such a node stores it as a conflict, even though its
    // revision is higher than that node's head.
    let other_directory = tempfile::tempdir().unwrap();
    let other_node = open(&other_directory, HISTORY_LIMIT);
    other_node.adopt(first, &[], FINAL_ANCESTRY).unwrap();
    other_node.set_fleet_id(Some(new_fleet_id)).unwrap();
    let standalone = documents
        .revision_by_id(KIND, standalone.revision_id())
        .unwrap()
        .unwrap();
    assert_eq!(
        other_node.adopt_conflict(standalone).unwrap(),
        AdoptConflictOutcome::Stored
    );
}

#[test]
fn feed_updates_do_not_evict_the_rollback_target() {
    let directory = tempfile::tempdir().unwrap();
    let open_store = || open(&directory, HISTORY_LIMIT).with_history_bytes(450);
    let mut documents = open_store();
    let long_body = |letter: &str| letter.repeat(100);
    for letter in ["a", "b", "c"] {
        append(&documents, 1, &long_body(letter));
    }
    // Add four *feed updates*: spec revisions that are written automatically to replace one file. A label in the
    // header's `comment` field marks a revision as a feed update. A rollback skips these revisions.
    for letter in ["d", "e", "f", "g"] {
        let appended = documents.append(KIND, |newest| {
            let mut header = child_of(newest, 1, &long_body(letter)).header().clone();
            let label = hafleet_model::feed::RevisionLabel::Feed("a.lst");
            header.comment = hafleet_model::feed::stored_comment(&header.comment, Some(label));
            Ok::<_, StoreError>(Document::new(header, long_body(letter).as_str()).unwrap())
        });
        appended.unwrap();
        // Feed updates must still be recognised after a restart.
        drop(documents);
        documents = open_store();
    }
    let history = documents.history(KIND).unwrap().into_iter().rev();
    let stored = history.filter_map(|header| documents.revision_by_id(KIND, header.id).unwrap());
    let letters: String = stored
        .filter_map(|document| document.body().chars().next())
        .collect();
    // Only four bodies fit in 450 bytes. A rollback would undo "c" and restore "b", so those two are kept. The older
    // feed updates "d" and "e" are evicted instead.
    assert_eq!(letters, "bcfg");
}

#[test]
fn size_limit_evicts_old_bodies_but_never_the_newest() {
    let directory = tempfile::tempdir().unwrap();
    let documents = open(&directory, HISTORY_LIMIT).with_history_bytes(250);
    let long_body = |letter: &str| letter.repeat(100);
    // Two 100-byte bodies fit, so the third evicts the first.
    let first = append(&documents, 1, &long_body("a"));
    for letter in ["b", "c"] {
        append(&documents, 1, &long_body(letter));
    }
    let is_stored = |documents: &Documents, revision_id| {
        documents
            .revision_by_id(KIND, revision_id)
            .unwrap()
            .is_some()
    };
    assert!(!is_stored(&documents, first.revision_id()));
    assert_eq!(
        documents.history(KIND).unwrap().len(),
        3,
        "the headers are retained"
    );
    assert!(
        documents.missing(KIND).unwrap().is_empty(),
        "an evicted body is not fetched again"
    );
    // The newest body is kept even if it alone exceeds the limit.
    let huge = append(&documents, 1, &"d".repeat(1000));
    assert!(is_stored(&documents, huge.revision_id()));
    // Adopting a higher revision without a common ancestor turns the whole history into conflicts. The size limit
    // applies to conflicts too, so only the highest conflict (`huge`) keeps its body.
    let remote = child_of(None, 2, "theirs");
    documents.adopt(remote, &[], FINAL_ANCESTRY).unwrap();
    let conflicts = documents.conflicts(KIND);
    let conflict_ids: Vec<_> = conflicts
        .iter()
        .map(|conflict| conflict.header.id)
        .collect();
    assert!(
        conflict_ids.contains(&huge.revision_id()) && is_stored(&documents, huge.revision_id())
    );
    assert!(conflicts.iter().all(|conflict| {
        conflict.header.id == huge.revision_id() || !is_stored(&documents, conflict.header.id)
    }));
    drop(documents);

    // Simulate an older agent, which did not enforce the size limit, and then an upgrade.
    let documents = open(&directory, HISTORY_LIMIT);
    for letter in ["e", "f", "g"] {
        append(&documents, 3, &long_body(letter));
    }
    drop(documents);
    let documents = open(&directory, HISTORY_LIMIT).with_history_bytes(250);
    documents.enforce_size_limits().unwrap();
    let history = documents.history(KIND).unwrap();
    let stored = history
        .iter()
        .filter(|header| is_stored(&documents, header.id));
    assert_eq!(stored.count(), 2);
}
