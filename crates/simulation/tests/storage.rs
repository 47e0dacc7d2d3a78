//! Contract tests that run against both the simulated storage and the real store.

#![expect(clippy::unwrap_used, reason = "test helpers")]

use std::sync::Arc;

use hafleet_cluster::machines::{
    Clock, Documents, Establishment, KnownMember, Storage, StoreChange, blank_report,
};
use hafleet_cluster::{ConflictReason, Store, StoreError};
use hafleet_model::{Digest, Document, DocumentKind, Header, NodeId, Revision, RevisionId, Term};
use hafleet_simulation::disk::{BlockDevice, DeviceHandle, DiskFaults, MemoryStorage};
use hafleet_simulation::rng::Rng;

const KIND: DocumentKind = DocumentKind::Spec;

fn implementations() -> [Arc<dyn Storage>; 2] {
    let device: Arc<BlockDevice> = Arc::default();
    [Arc::new(MemoryStorage::default()), open_store(&device)]
}

fn open_store(device: &Arc<BlockDevice>) -> Arc<Store> {
    let device = Arc::clone(device);
    Store::open_on("blocks", move || DeviceHandle(Arc::clone(&device))).unwrap()
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn document(term: u64, sequence: u64, body: &str) -> Document {
    let header = Header {
        kind: KIND,
        id: RevisionId {
            revision: Revision::new(Term(term), sequence),
            digest: Digest::of(body.as_bytes()),
        },
        parent: None,
        author: "ada".into(),
        comment: String::new(),
        written_at_ms: 1,
        fleet_id: None,
        attachments: Vec::new(),
    };
    Document::new(header, body).unwrap()
}

#[test]
fn terms_and_generations_are_monotonic() {
    for storage in implementations() {
        assert_eq!(storage.raise_term(Term(7)).unwrap(), Term(7));
        assert_eq!(storage.raise_term(Term(3)).unwrap(), Term(7));
        assert_eq!(storage.highest_term().unwrap(), Term(7));
        // The second argument is the wall-clock time. The new generation is `max(time, previous generation + 1)`.
        assert_eq!(storage.begin_generation(&node("a"), 100).unwrap(), 100);
        assert_eq!(storage.begin_generation(&node("a"), 5).unwrap(), 101);
        storage.raise_generation(500).unwrap();
        assert_eq!(storage.begin_generation(&node("a"), 5).unwrap(), 501);
        // The first call bound the storage to node "a", so another node ID is rejected.
        assert!(storage.begin_generation(&node("b"), 5).is_err());
    }
}

#[test]
fn joining_a_fleet_is_recorded() {
    for storage in implementations() {
        assert_eq!(storage.establishment().unwrap(), Establishment::New);
        for establishment in [Establishment::Founding, Establishment::Confirmed] {
            storage.set_establishment(establishment).unwrap();
            assert_eq!(storage.establishment().unwrap(), establishment);
        }
    }
}

#[test]
fn store_changes_move_revisions_between_history_and_conflicts() {
    for storage in implementations() {
        let first = document(1, 1, "one");
        let second = document(1, 2, "two");
        let fork = document(2, 2, "other");
        // Store `first` and `second`. Then `fork` replaces `second`, which becomes a conflict but keeps its body.
        for document in [&first, &second] {
            let change = StoreChange {
                put: Some(document.clone()),
                ..StoreChange::default()
            };
            storage.apply(KIND, &change).unwrap();
        }
        let change = StoreChange {
            put: Some(fork.clone()),
            lost: vec![(second.revision_id(), ConflictReason::Fork)],
            now_ms: 9,
            ..StoreChange::default()
        };
        storage.apply(KIND, &change).unwrap();
        let history = storage.history(KIND).unwrap();
        let revision_ids: Vec<_> = history.iter().map(|record| record.id).collect();
        assert_eq!(revision_ids, [first.revision_id(), fork.revision_id()]);
        let conflicts = storage.conflicts(KIND).unwrap();
        assert_eq!(conflicts.len(), 1);
        assert_eq!(conflicts[0].header, *second.header());
        assert_eq!(
            (conflicts[0].reason, conflicts[0].found_at_ms),
            (ConflictReason::Fork, 9)
        );
        let body = storage.body(KIND, second.revision_id()).unwrap();
        assert_eq!(body.as_deref(), Some("two"));

        // The field `between` lists ancestors to insert into the history. Listing `second` moves it from the conflicts
        // back to the history. `unknown` was never stored, so only its ID is recorded, without a header.
        let unknown = document(1, 3, "unseen");
        let change = StoreChange {
            between: vec![second.revision_id(), unknown.revision_id()],
            ..StoreChange::default()
        };
        storage.apply(KIND, &change).unwrap();
        assert!(storage.conflicts(KIND).unwrap().is_empty());
        let history = storage.history(KIND).unwrap();
        let has_header: Vec<_> = history
            .iter()
            .map(|record| record.header.is_some())
            .collect();
        // The history is `first`, `second`, `unknown`, `fork`.
        assert_eq!(has_header, [true, true, false, true]);

        // `between` can list a revision that is already stored, if an earlier write was persisted but reported an
        // error. That revision must keep its header.
        let repeated = StoreChange {
            between: vec![first.revision_id()],
            ..StoreChange::default()
        };
        storage.apply(KIND, &repeated).unwrap();
        assert!(storage.history(KIND).unwrap()[0].header.is_some());

        // Remove `unknown` as the loser of a fork, and trim `first` from the history. Only `second` and `fork` remain.
        // The same change adds a conflict, which is evicted immediately because `conflict_limit` is 0.
        let change = StoreChange {
            lost: vec![(unknown.revision_id(), ConflictReason::Fork)],
            trimmed: vec![first.revision_id()],
            conflict: Some((document(1, 9, "x"), ConflictReason::Divergent)),
            conflict_limit: Some(0),
            ..StoreChange::default()
        };
        storage.apply(KIND, &change).unwrap();
        assert!(
            storage.conflicts(KIND).unwrap().is_empty(),
            "a conflict limit of 0 evicts all conflicts"
        );
        assert_eq!(storage.history(KIND).unwrap().len(), 2);
        assert_eq!(storage.body(KIND, first.revision_id()).unwrap(), None);
    }
}

#[test]
fn term_is_promised_to_only_one_leader() {
    for storage in implementations() {
        // `promise` returns the requested term if it grants the promise, and a higher term if it refuses.
        let promise = |term, name: &str| storage.promise(Term(term), &node(name)).unwrap();
        assert_eq!(promise(3, "a"), Term(3));
        assert_eq!(promise(3, "a"), Term(3));
        assert_eq!(promise(3, "b"), Term(4), "b must claim a higher term");
        assert_eq!(storage.highest_term().unwrap(), Term(3));
        assert_eq!(promise(2, "a"), Term(3), "term 2 is stale");
        assert_eq!(promise(5, "b"), Term(5));
        assert_eq!(promise(5, "a"), Term(6));
        storage.raise_term(Term(7)).unwrap();
        assert_eq!(promise(5, "b"), Term(7), "a later term is known");
        assert_eq!(promise(7, "a"), Term(7), "term 7 was not promised yet");
    }
}

#[test]
fn members_are_stored_and_removed() {
    for storage in implementations() {
        let report = blank_report(node("a"), 3, "192.0.2.1:7400".parse().unwrap());
        let member = KnownMember {
            report,
            last_seen_ms: 5,
        };
        let members = std::slice::from_ref(&member);
        storage.update_members(members, &[]).unwrap();
        assert_eq!(storage.members().unwrap(), members);
        storage.update_members(&[], &["a".to_owned()]).unwrap();
        assert!(storage.members().unwrap().is_empty());
    }
}

#[test]
fn power_loss_keeps_or_drops_the_interrupted_write_as_configured() {
    for keeps_interrupted_write in [true, false] {
        let memory = MemoryStorage::default();
        memory.raise_term(Term(1)).unwrap();
        memory.set_faults(DiskFaults {
            writes_until_power_loss: Some(1),
            keeps_interrupted_write,
            is_full: false,
        });
        assert!(memory.raise_term(Term(2)).is_err() && memory.has_lost_power());
        assert!(memory.highest_term().is_err(), "reads fail without power");
        memory.restore_power();
        let expected = if keeps_interrupted_write {
            Term(2)
        } else {
            Term(1)
        };
        assert_eq!(memory.highest_term().unwrap(), expected);
    }
}

#[test]
fn real_store_survives_power_failure_at_any_sync() {
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let device: Arc<BlockDevice> = Arc::default();
        let store = open_store(&device);
        store.begin_generation(&node("a"), 1).unwrap();
        let mut durable = Term(0);
        device.set_faults(DiskFaults {
            writes_until_power_loss: Some(rng.between(1, 12)),
            keeps_interrupted_write: rng.chance(50),
            is_full: false,
        });
        // Raise the term until the power fails. `durable` is the last term that was written successfully, and
        // `interrupted` is the term whose write failed.
        let interrupted = (1..).map(Term).find(|term| {
            let raised = Storage::raise_term(&*store, *term);
            durable = *raised.as_ref().unwrap_or(&durable);
            raised.is_err()
        });
        drop(store);
        device.restore_power(&mut rng);
        let recovered = open_store(&device).highest_term().unwrap();
        assert!(
            recovered == durable || Some(recovered) == interrupted,
            "seed {seed}: recovered term {recovered}, but {durable} was durable"
        );
    }
}

/// Appends `body` as the next revision of term 1.
fn append(documents: &Documents, body: &str) -> Result<RevisionId, StoreError> {
    let appended = documents.append(KIND, |newest| {
        let sequence = newest.map_or(0, |newest| newest.revision.sequence) + 1;
        Ok::<_, StoreError>(document(1, sequence, body))
    });
    appended.map(|document| document.revision_id())
}

#[test]
fn failed_but_persisted_write_is_not_overwritten() {
    let disk = Arc::new(MemoryStorage::default());
    let clock = Clock::system();
    let documents = Documents::load(Arc::clone(&disk) as _, clock, 10, Arc::default()).unwrap();
    append(&documents, "one").unwrap();
    disk.set_faults(DiskFaults {
        writes_until_power_loss: Some(1),
        keeps_interrupted_write: true,
        is_full: false,
    });
    // The write reaches the disk but reports an error, so the next write must not reuse its sequence number.
    append(&documents, "two").unwrap_err();
    disk.restore_power();
    assert_eq!(append(&documents, "three").unwrap().revision.sequence, 3);
    let history = documents.history(KIND).unwrap();
    let bodies: Vec<_> = history
        .iter()
        .map(|header| documents.revision_by_id(KIND, header.id).unwrap().unwrap())
        .map(|document| document.body().to_owned())
        .collect();
    assert_eq!(bodies, ["three", "two", "one"]);
}
