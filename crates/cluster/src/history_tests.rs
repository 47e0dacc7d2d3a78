//! Tests of fork detection and convergence in [`History`].
//!
//! A history lists revisions from oldest to newest, and its *head* is the newest revision. An *ancestry* lists the
//! ancestors of an incoming revision in the opposite order. *Adopting* an incoming revision makes it the new head.

use std::collections::BTreeSet;

use hafleet_model::{Digest, Revision, Term};
use proptest::prelude::*;

use super::*;

fn id(term: u64, sequence: u64) -> RevisionId {
    id_with_body(term, sequence, "")
}

/// Like [`id`], but a different `body` gives a different digest under the same revision number.
fn id_with_body(term: u64, sequence: u64, body: &str) -> RevisionId {
    RevisionId {
        revision: Revision::new(Term(term), sequence),
        digest: Digest::of(format!("{term}.{sequence}{body}").as_bytes()),
    }
}

fn history(revision_ids: &[RevisionId]) -> History {
    History::new(revision_ids.to_vec())
}

/// Returns the expected classification of a revision that is adopted. `between` lists its ancestors that the local
/// history lacks. `lost` lists the local revisions that become conflicts.
fn adoption(between: &[RevisionId], lost: &[RevisionId]) -> Classification {
    Classification::Adopt(Adoption {
        between: between.to_vec(),
        lost: lost.to_vec(),
    })
}

#[test]
fn child_of_the_head_extends_the_history() {
    let local = history(&[id(1, 1), id(1, 2)]);
    assert_eq!(local.classify(id(1, 3), &[id(1, 2)]), adoption(&[], &[]));
}

#[test]
fn adoption_lists_the_missed_ancestors() {
    let local = history(&[id(1, 1)]);
    let classification = local.classify(id(2, 4), &[id(1, 3), id(1, 2), id(1, 1)]);
    assert_eq!(classification, adoption(&[id(1, 2), id(1, 3)], &[]));
}

#[test]
fn local_revisions_outside_the_ancestry_become_conflicts() {
    let local = history(&[id(1, 1), id(2, 2), id(2, 3)]);
    assert_eq!(
        local.classify(id(3, 2), &[id(1, 1)]),
        adoption(&[], &[id(2, 2), id(2, 3)])
    );
}

#[test]
fn all_local_revisions_become_conflicts_without_a_common_ancestor() {
    let local = history(&[id(1, 1), id(1, 2)]);
    let classification = local.classify(id(3, 2), &[id(3, 1)]);
    assert_eq!(classification, adoption(&[id(3, 1)], &[id(1, 1), id(1, 2)]));
}

/// The ancestry ends at 1.8, so it does not show whether 1.9 descends from the local head. `classify` asks for more
/// ancestors. `classify_final` is used when the sender has no more, and assumes a fork.
#[test]
fn incomplete_ancestry_counts_as_a_fork_only_in_classify_final() {
    let local = history(&[id(1, 1)]);
    assert_eq!(
        local.classify(id(1, 9), &[id(1, 8)]),
        Classification::NeedsAncestry
    );
    assert_eq!(
        local.classify_final(id(1, 9), &[id(1, 8)]),
        adoption(&[id(1, 8)], &[id(1, 1)])
    );
}

#[test]
fn empty_history_needs_the_full_ancestry() {
    let local = History::default();
    assert_eq!(local.classify(id(1, 1), &[]), adoption(&[], &[]));
    assert_eq!(
        local.classify(id(1, 3), &[id(1, 2)]),
        Classification::NeedsAncestry
    );
    assert_eq!(
        local.classify(id(1, 2), &[id(1, 1)]),
        adoption(&[id(1, 1)], &[])
    );
}

#[test]
fn greater_digest_wins_between_heads_with_the_same_revision_number() {
    let mut both = [id_with_body(1, 2, "one"), id_with_body(1, 2, "other")];
    both.sort();
    let [lesser, greater] = both;
    let has_greater = history(&[id(1, 1), greater]);
    assert_eq!(
        has_greater.classify(lesser, &[id(1, 1)]),
        Classification::Divergent
    );
    let has_lesser = history(&[id(1, 1), lesser]);
    assert_eq!(
        has_lesser.classify(greater, &[id(1, 1)]),
        adoption(&[], &[lesser])
    );
}

#[test]
fn divergent_older_revision_is_not_adopted() {
    let local = history(&[id(1, 1), id(1, 2)]);
    // The incoming revision is also numbered 1.1, but has another digest. The local 1.1 already has a successor, so
    // the local revision wins regardless of the digests.
    for body in ["one", "other"] {
        assert_eq!(
            local.classify(id_with_body(1, 1, body), &[]),
            Classification::Divergent
        );
    }
}

#[test]
fn unknown_older_revision_is_a_conflict_unless_it_predates_the_history() {
    let local = history(&[id(1, 1), id(3, 2)]);
    assert_eq!(local.classify(id(1, 1), &[]), Classification::Known);
    assert_eq!(local.classify(id(2, 2), &[id(1, 1)]), Classification::Lost);
    // This history has been trimmed to start at 1.5. Revision 1.3 may have been part of it, so it is not a conflict.
    let trimmed = history(&[id(1, 5), id(1, 6)]);
    assert_eq!(trimmed.classify(id(1, 3), &[]), Classification::Older);
}

#[test]
fn invalid_ancestries_are_rejected() {
    assert!(check_ancestry(id(2, 3), &[id(2, 2), id(1, 1)]).is_ok());
    for (case, revision_id, ancestry) in [
        ("sequence 0", id(1, 0), vec![]),
        ("parent in a later term", id(1, 3), vec![id(2, 2)]),
        ("skipped sequence", id(1, 3), vec![id(1, 1)]),
        ("root with a parent", id(1, 1), vec![id(1, 0)]),
        ("sequence wraparound", id(1, u64::MAX), vec![id(1, 0)]),
    ] {
        assert!(check_ancestry(revision_id, &ancestry).is_err(), "{case}");
    }
}

/// Generates revision trees. Each revision is a `(parent index, term increment)` pair, which `paths_of` expands.
fn trees() -> impl Strategy<Value = Vec<(usize, u64)>> {
    prop::collection::vec((0..20_usize, 0..3_u64), 1..20)
}

/// Returns the path from the root to each revision in `tree`. Parent indices count the earlier revisions from 1, and
/// wrap around if they are too large. A revision with the parent index 0 is a root.
fn paths_of(tree: &[(usize, u64)]) -> Vec<Vec<RevisionId>> {
    let mut paths: Vec<Vec<RevisionId>> = vec![Vec::new()];
    for (number, (parent, term_increment)) in tree.iter().enumerate() {
        let mut path = paths.get(parent % paths.len()).unwrap().clone();
        let (term, sequence) = path.last().map_or((1, 0), |last| {
            (last.revision.term.0, last.revision.sequence)
        });
        path.push(id_with_body(
            term + term_increment,
            sequence + 1,
            &number.to_string(),
        ));
        paths.push(path);
    }
    paths.into_iter().skip(1).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Checks invariant I4. Also checks that the history remains a valid chain, and that its head never decreases.
    #[test]
    fn stored_revision_stays_in_the_history_or_becomes_a_conflict(tree in trees(), order in prop::collection::vec(0..20_usize, 1..60), ancestry_len in 0..4_usize) {
        let paths = paths_of(&tree);
        let mut local = History::default();
        let (mut stored, mut conflicts) = (BTreeSet::new(), BTreeSet::new());
        for pick in order {
            let path = paths.get(pick % paths.len()).unwrap();
            let (incoming, ancestors) = path.split_last().unwrap();
            let mut ancestry: Vec<_> = ancestors.iter().rev().copied().collect();
            let full_ancestry = ancestry.clone();
            ancestry.truncate(ancestry_len);
            prop_assert!(check_ancestry(*incoming, &ancestry).is_ok());
            let previous_head = local.head();
            let mut classification = local.classify(*incoming, &ancestry);
            // Like a real peer, retry with the full ancestry if the truncated one is too short.
            if classification == Classification::NeedsAncestry {
                classification = local.classify(*incoming, &full_ancestry);
            }
            match classification {
                Classification::Known => {}
                Classification::Lost | Classification::Divergent => {
                    stored.insert(*incoming);
                    conflicts.insert(*incoming);
                }
                Classification::Adopt(adoption) => {
                    stored.insert(*incoming);
                    conflicts.extend(adoption.lost.iter().copied());
                    local.adopt(*incoming, &adoption);
                }
                Classification::Older | Classification::NeedsAncestry => prop_assert!(false, "{classification:?} with all ancestry known"),
            }
            prop_assert!(local.head() >= previous_head);
            let in_order = local.revision_ids().windows(2).all(|pair| check_ancestry(pair[1], &pair[..1]).is_ok());
            prop_assert!(in_order);
            for revision_id in &stored {
                prop_assert!(local.contains(*revision_id) || conflicts.contains(revision_id), "{} is neither in the history nor a conflict", revision_id);
            }
        }
    }

    /// The generated trees include ties, in which revisions with different digests share the highest revision number.
    #[test]
    fn head_is_independent_of_arrival_order(tree in trees(), order in prop::collection::vec(0..20_usize, 20..40)) {
        let paths = paths_of(&tree);
        let highest = paths.iter().filter_map(|path| path.last()).max().copied().unwrap();
        let mut local = History::default();
        // Deliver random revisions first, and then every revision, so that none is missed.
        for pick in order.into_iter().chain(0..paths.len()) {
            let path = paths.get(pick % paths.len()).unwrap();
            let (incoming, ancestors) = path.split_last().unwrap();
            let ancestry: Vec<_> = ancestors.iter().rev().copied().collect();
            if let Classification::Adopt(adoption) = local.classify(*incoming, &ancestry) {
                local.adopt(*incoming, &adoption);
            }
        }
        prop_assert_eq!(local.head(), Some(highest));
    }
}
