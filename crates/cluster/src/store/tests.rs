//! Tests of the store's durability, corruption detection and recovery from disk errors.

use std::fs;

use hafleet_model::{Attachments, Digest, Document, DocumentKind, Header, Revision, RevisionId};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// A clock reading of zero. A new generation is the clock reading or the previous generation plus one, whichever is
/// higher. With this clock, generations therefore count up from 1.
const EPOCH_MS: i64 = 0;

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn document(term: u64, sequence: u64, body: &str) -> Document {
    let revision_id = RevisionId {
        revision: Revision::new(Term(term), sequence),
        digest: Digest::of(body.as_bytes()),
    };
    let header = Header {
        kind: DocumentKind::Spec,
        id: revision_id,
        parent: None,
        author: "ada (admin)".into(),
        comment: String::new(),
        written_at_ms: 1,
        fleet_id: None,
        attachments: Vec::new(),
    };
    Document::new(header, body).unwrap()
}

/// Returns the change that adds `document` to the history.
fn put(document: &Document) -> StoreChange {
    StoreChange {
        put: Some(document.clone()),
        ..StoreChange::default()
    }
}

#[test]
fn data_survives_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    let document = document(1, 1, "body");
    {
        let store = Store::open(&path).unwrap();
        assert_eq!(store.begin_generation(&node("a"), EPOCH_MS).unwrap(), 1);
        assert_eq!(store.raise_term(Term(7)).unwrap(), Term(7));
        store.apply(DocumentKind::Spec, &put(&document)).unwrap();
    }
    let store = Store::open(&path).unwrap();
    assert_eq!(store.begin_generation(&node("a"), EPOCH_MS).unwrap(), 2);
    assert_eq!(store.highest_term().unwrap(), Term(7));
    assert_eq!(
        store.raise_term(Term(3)).unwrap(),
        Term(7),
        "terms only increase"
    );
    let history = store.history(DocumentKind::Spec).unwrap();
    assert_eq!(
        history,
        [HistoryRecord {
            id: document.revision_id(),
            header: Some(document.header().clone())
        }]
    );
    assert_eq!(
        store
            .body(DocumentKind::Spec, document.revision_id())
            .unwrap()
            .unwrap(),
        "body"
    );
    assert!(store.history(DocumentKind::Endpoints).unwrap().is_empty());
}

#[test]
fn file_is_readable_only_by_its_owner() {
    use std::os::unix::fs::PermissionsExt as _;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    let _store = Store::open(&path).unwrap();
    assert_eq!(
        fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o600
    );
}

/// Simulates `kill -9` by copying the open file while another thread keeps writing.
#[test]
fn acknowledged_writes_survive_a_crash() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    let store = Store::open(&path).unwrap();
    let copies = std::thread::scope(|scope| {
        let (acknowledge, acknowledged) = std::sync::mpsc::channel();
        let writer_store = Arc::clone(&store);
        scope.spawn(move || {
            for sequence in 1..=40 {
                let body = format!("{sequence}").repeat(3000);
                writer_store
                    .apply(DocumentKind::Spec, &put(&document(1, sequence, &body)))
                    .unwrap();
                acknowledge.send(sequence).unwrap();
            }
        });
        let mut copies = Vec::new();
        for sequence in acknowledged {
            let copy = directory.path().join(format!("{sequence}.redb"));
            // Reading the file during a write can give a mix of old and new pages that no real crash could leave. The
            // test therefore reads the file twice, and uses the copy only if both reads agree.
            let before = fs::read(&path).unwrap();
            let after = fs::read(&path).unwrap();
            if before == after {
                fs::write(&copy, before).unwrap();
                copies.push((sequence, copy));
            }
        }
        copies
    });
    assert!(!copies.is_empty());
    for (sequence, copy) in copies {
        let store = Store::open(&copy).unwrap();
        let history = store.history(DocumentKind::Spec).unwrap();
        assert!(
            history.len() >= usize::try_from(sequence).unwrap(),
            "only {} revisions are stored, but {sequence} were acknowledged",
            history.len()
        );
        for record in history {
            let header = record.header.unwrap();
            let body = store.body(DocumentKind::Spec, header.id).unwrap().unwrap();
            assert!(Document::new(header, body).is_ok());
        }
    }
}

#[test]
fn store_in_use_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    let _first = Store::open(&path).unwrap();
    let error = Store::open(&path).unwrap_err();
    assert!(matches!(error, StoreError::InUse { .. }), "{error}");
    assert!(
        error
            .to_string()
            .contains("state.redb is in use by another agent"),
        "{error}"
    );
}

#[test]
fn newer_format_is_rejected_and_left_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    {
        let store = Store::open(&path).unwrap();
        store
            .write(|transaction, _| format::set_format(transaction, 99))
            .unwrap();
    }
    // Open the store twice. If the first attempt had changed the stored format, the second would not find 99.
    for _ in 0..2 {
        let error = Store::open(&path).unwrap_err();
        assert!(
            matches!(
                error,
                StoreError::TooNew {
                    found: 99,
                    known: 1,
                    ..
                }
            ),
            "{error}"
        );
    }
}

#[test]
fn error_for_an_invalid_file_suggests_moving_it_aside() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    for content in [&b"not a store at all"[..], &[0; 4096], &[0xff; 100_000]] {
        fs::write(&path, content).unwrap();
        let error = Store::open(&path).unwrap_err();
        assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
        assert!(error.to_string().contains("move it aside"), "{error}");
        assert_eq!(fs::read(&path).unwrap(), content, "the file is unchanged");
    }
}

#[test]
fn missing_directory_is_a_file_error() {
    let directory = tempfile::tempdir().unwrap();
    let error = Store::open(directory.path().join("nowhere/state.redb")).unwrap_err();
    assert!(matches!(error, StoreError::File { .. }), "{error}");
}

#[test]
fn damaged_store_never_returns_corrupt_data() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    let bodies: Vec<_> = (0..20_u64)
        .map(|number| format!("body {number} ").repeat(400))
        .collect();
    {
        let store = Store::open(&path).unwrap();
        store.begin_generation(&node("a"), EPOCH_MS).unwrap();
        for (number, body) in bodies.iter().enumerate() {
            let document = document(1, number as u64 + 1, body);
            store.apply(DocumentKind::Spec, &put(&document)).unwrap();
        }
    }
    let intact = fs::read(&path).unwrap();
    let mut rejected_count = 0;
    for seed in 0..120 {
        fs::write(&path, damage(intact.clone(), seed)).unwrap();
        let store = match Store::open(&path) {
            Ok(store) => store,
            Err(error) => {
                assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
                rejected_count += 1;
                continue;
            }
        };
        for record in store.history(DocumentKind::Spec).unwrap() {
            let body = store.body(DocumentKind::Spec, record.id).unwrap();
            let body = body.expect("every history record should have a body");
            assert!(bodies.contains(&body), "seed {seed}");
            assert_eq!(Digest::of(body.as_bytes()), record.id.digest);
        }
    }
    assert!(rejected_count > 0);
}

/// Truncates `bytes` or flips random bits, depending on `seed`.
fn damage(mut bytes: Vec<u8>, seed: u64) -> Vec<u8> {
    let mut random = StdRng::seed_from_u64(seed);
    if seed.is_multiple_of(4) {
        bytes.truncate(random.random_range(0..bytes.len()));
        return bytes;
    }
    let flip_count = 1 << random.random_range(0..12);
    for _ in 0..flip_count {
        let index = random.random_range(0..bytes.len());
        bytes[index] ^= 1 << random.random_range(0..8);
    }
    bytes
}

#[test]
fn store_of_another_node_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().join("state.redb")).unwrap();
    store.begin_generation(&node("a"), EPOCH_MS).unwrap();
    let error = store.begin_generation(&node("b"), EPOCH_MS).unwrap_err();
    assert!(matches!(error, StoreError::OtherNode { .. }), "{error}");
    // The rejected attempt did not use up a generation.
    assert_eq!(store.begin_generation(&node("a"), EPOCH_MS).unwrap(), 2);
}

#[test]
fn generations_increase_despite_clock_changes_or_a_lost_store() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().join("state.redb")).unwrap();
    let begin = |now_ms| store.begin_generation(&node("a"), now_ms).unwrap();
    assert_eq!(begin(1_000), 1_000);
    // The clock stands still, and is then set back.
    assert_eq!(begin(1_000), 1_001);
    assert_eq!(begin(3), 1_002);
    // `raise_generation` never lowers the stored generation.
    store.raise_generation(2_000).unwrap();
    store.raise_generation(1_500).unwrap();
    assert_eq!(begin(1_700), 2_001);
    // After the loss of the store, the clock alone yields a higher generation.
    let empty_directory = tempfile::tempdir().unwrap();
    let store = Store::open(empty_directory.path().join("state.redb")).unwrap();
    assert_eq!(store.begin_generation(&node("a"), 5_000).unwrap(), 5_000);
}

#[test]
fn members_are_stored_and_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().join("state.redb")).unwrap();
    let member = |name: &str| KnownMember {
        report: crate::facts::blank_report(node(name), 1, "10.0.0.1:1".parse().unwrap()),
        last_seen_ms: 5,
    };
    store
        .update_members(&[member("a"), member("b")], &[])
        .unwrap();
    store.update_members(&[], &["a".into()]).unwrap();
    assert_eq!(store.members().unwrap(), [member("b")]);
}

#[test]
fn erased_bodies_leave_no_trace_in_the_file() {
    const SECRET: &str = "an unencrypted private key";
    let contains_secret = |path: &Path| {
        let bytes = fs::read(path).unwrap();
        let mut windows = bytes.windows(SECRET.len());
        windows.any(|window| window == SECRET.as_bytes())
    };
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    let store = Store::open(&path).unwrap();
    let (unencrypted, encrypted) = (document(1, 1, SECRET), document(1, 2, "sealed"));
    store.raise_term(Term(7)).unwrap();
    store.begin_generation(&node("a"), 5).unwrap();
    store.apply(DocumentKind::Spec, &put(&unencrypted)).unwrap();
    store.apply(DocumentKind::Spec, &put(&encrypted)).unwrap();
    let conflict = StoreChange {
        conflict: Some((document(1, 3, SECRET), ConflictReason::Fork)),
        ..StoreChange::default()
    };
    store.apply(DocumentKind::Spec, &conflict).unwrap();
    assert!(contains_secret(&path));

    let is_unencrypted = |body: &str| body != "sealed";
    let erased = store.erase_bodies(DocumentKind::Spec, encrypted.revision_id(), is_unencrypted);
    // Two bodies are erased: the unencrypted revision's and the conflict's.
    assert_eq!(erased.unwrap(), 2);
    store.rewrite().unwrap();
    assert!(!contains_secret(&path));
    let erased_again =
        store.erase_bodies(DocumentKind::Spec, encrypted.revision_id(), is_unencrypted);
    assert_eq!(erased_again.unwrap(), 0);

    // The rewritten store remains usable, both now and after reopening.
    store
        .apply(DocumentKind::Spec, &put(&document(1, 4, "sealed")))
        .unwrap();
    drop(store);
    let store = Store::open(&path).unwrap();
    assert_eq!(store.highest_term().unwrap(), Term(7));
    assert_eq!(store.history(DocumentKind::Spec).unwrap().len(), 3);
    assert_eq!(store.conflicts(DocumentKind::Spec).unwrap().len(), 1);
    let body = |document: &Document| {
        store
            .body(DocumentKind::Spec, document.revision_id())
            .unwrap()
    };
    assert_eq!(body(&unencrypted), None);
    assert_eq!(body(&encrypted).as_deref(), Some("sealed"));
    // The store still belongs to node `a`.
    assert!(store.begin_generation(&node("b"), 5).is_err());
    // No temporary file remains.
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

/// Returns a spec revision with the given sequence number, and one attached file for each of `contents`.
fn with_attachments(sequence: u64, contents: &[&str]) -> Document {
    let mut attached = Attachments::default();
    let digests = contents.iter().map(|text| attached.add(*text)).collect();
    let plain = document(1, sequence, &format!("body {sequence}"));
    let header = Header {
        attachments: digests,
        ..plain.header().clone()
    };
    Document::new(header, plain.body())
        .unwrap()
        .with_attachments(&attached)
}

#[test]
fn attached_files_are_deduplicated_and_garbage_collected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    let store = Store::open(&path).unwrap();
    let kind = DocumentKind::Spec;
    let file_count = |store: &Store| store.attachment_lengths().unwrap().len();
    assert_eq!(file_count(&store), 0);
    let page_digest = Digest::of(b"page");
    let third_revision_digests = [Digest::of(b"map"), Digest::of(b"new")];
    let (first, second, third) = (
        with_attachments(1, &["map", "page"]),
        with_attachments(2, &["map", "page"]),
        with_attachments(3, &["map", "new"]),
    );
    for document in [&first, &second, &third] {
        store.apply(kind, &put(document)).unwrap();
    }
    assert_eq!(file_count(&store), 3);
    assert_eq!(
        store.attachment(page_digest).unwrap().as_deref(),
        Some("page")
    );

    let trim = StoreChange {
        trimmed: vec![first.revision_id()],
        ..StoreChange::default()
    };
    store.apply(kind, &trim).unwrap();
    assert_eq!(
        file_count(&store),
        3,
        "the second revision still references the files"
    );
    // A conflict keeps its attached files too.
    let move_to_conflicts = StoreChange {
        lost: vec![(second.revision_id(), ConflictReason::Fork)],
        ..StoreChange::default()
    };
    store.apply(kind, &move_to_conflicts).unwrap();
    assert_eq!(file_count(&store), 3);
    // Evicting the conflict drops the last reference to "page".
    let evict = StoreChange {
        evicted_conflicts: vec![second.revision_id()],
        ..StoreChange::default()
    };
    store.apply(kind, &evict).unwrap();
    assert_eq!(store.attachment(page_digest).unwrap(), None);
    // The files of the third revision survive a rewrite of the store and a restart.
    store.rewrite().unwrap();
    drop(store);
    let store = Store::open(&path).unwrap();
    for digest in third_revision_digests {
        assert!(store.attachment(digest).unwrap().is_some(), "{digest}");
    }
    assert_eq!(file_count(&store), 2);
}

/// Closes the database, as a disk error would. The store's next operation tries to reopen the file.
fn simulate_disk_error(store: &Store) {
    drop(store.database.write().take());
}

#[test]
fn missing_store_is_not_recreated_after_a_disk_error() {
    let directory = tempfile::tempdir().unwrap();
    let (path, moved_path) = (
        directory.path().join("state.redb"),
        directory.path().join("aside"),
    );
    let store = Store::open(&path).unwrap();
    store.begin_generation(&node("a"), EPOCH_MS).unwrap();
    store.promise(Term(4), &node("b")).unwrap();
    simulate_disk_error(&store);
    // Simulate an unmounted disk. The store must keep failing, and must not create a new file.
    fs::rename(&path, &moved_path).unwrap();
    for _ in 0..2 {
        let error = store.promise(Term(4), &node("c")).unwrap_err().to_string();
        assert!(error.contains("mount its disk"), "{error}");
        assert!(!path.exists());
    }
    assert_eq!(
        store.highest_term().unwrap(),
        Term(4),
        "the cached term remains available"
    );
    // A different store file at the same path is rejected. Try two such files: one that belongs to no node, as if it
    // had been created while the disk was unmounted, and one that belongs to node `c`.
    for owner in [None, Some("c")] {
        let other = Store::open(&path).unwrap();
        if let Some(owner) = owner {
            other.begin_generation(&node(owner), 9).unwrap();
        }
        drop(other);
        let error = store.promise(Term(4), &node("c")).unwrap_err();
        assert!(matches!(&error, StoreError::Replaced { .. }), "{error}");
        fs::remove_file(&path).unwrap();
    }
    // Once the original file is back, the store works again.
    fs::rename(&moved_path, &path).unwrap();
    assert_eq!(
        store.promise(Term(4), &node("c")).unwrap(),
        Term(5),
        "term 4 is still promised to node b, so node c is rejected with a higher term"
    );
}

#[test]
fn outdated_copy_of_the_file_is_rejected_after_a_disk_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    let copy = |name: &str| {
        let copy = directory.path().join(name);
        fs::copy(&path, &copy).unwrap();
        copy
    };
    let store = Store::open(&path).unwrap();
    store.begin_generation(&node("a"), EPOCH_MS).unwrap();
    drop(store);
    // Take three copies of the file: one from the agent's previous run, one from the current run before the term is
    // raised, and an up-to-date one. After a disk error, the store must accept only the up-to-date copy.
    let earlier_run = copy("earlier run");
    let store = Store::open(&path).unwrap();
    store.begin_generation(&node("a"), EPOCH_MS).unwrap();
    simulate_disk_error(&store);
    let earlier_term = copy("earlier term");
    store.raise_term(Term(2)).unwrap();
    simulate_disk_error(&store);
    let current = copy("current");
    for (outdated, expected) in [
        (earlier_run, "predates the start"),
        (earlier_term, "its term is 0"),
    ] {
        fs::copy(outdated, &path).unwrap();
        let error = store.history(DocumentKind::Spec).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    fs::copy(current, &path).unwrap();
    assert_eq!(store.raise_term(Term(3)).unwrap(), Term(3));
    assert!(store.history(DocumentKind::Spec).unwrap().is_empty());
}
