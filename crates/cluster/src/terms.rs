//! Plausibility checks for terms.
//!
//! The term increases by one per leader change, and a node never returns to a lower term (invariant I1). A node that
//! accepted a forged, very high term would be isolated permanently, because no peer would follow it to that term. Nodes
//! therefore reject a term far above all known terms, both in RPCs and in gossip. This module performs no I/O.

use std::sync::Arc;

use hafleet_model::Term;
use hafleet_model::report::NodeReport;

/// The largest accepted increase over the highest known term.
///
/// The limit must be high, because a new node jumps from term 0 to the fleet's term. Even with one election per minute,
/// a fleet takes two years to reach term 1,000,000. An attacker still needs billions of messages to reach the highest
/// valid term.
pub const MAX_TERM_STEP: u64 = 1_000_000;

pub fn is_far_above(term: Term, known: Term) -> bool {
    term.0.saturating_sub(known.0) > MAX_TERM_STEP
}

/// Returns the highest term in a node's claim or revisions.
pub(crate) fn highest_reported(report: &NodeReport) -> Term {
    let revision_terms = report
        .stored_revisions
        .values()
        .map(|revision_id| revision_id.revision.term);
    revision_terms.chain(report.claim).max().unwrap_or_default()
}

/// Returns the highest term that more than half of the nodes have reached, given one term per node. A single node
/// cannot raise the result by reporting a forged term.
pub(crate) fn majority_term(mut terms: Vec<Term>) -> Term {
    // In descending order, more than half of the terms are at least as high as the middle one.
    terms.sort_unstable_by(|a, b| b.cmp(a));
    terms.get(terms.len() / 2).copied().unwrap_or_default()
}

/// Removes from `report` any claim or revision whose term is far above `known`. Returns whether it removed anything.
pub(crate) fn strip_implausible(report: &mut Arc<NodeReport>, known: Term) -> bool {
    if !is_far_above(highest_reported(report), known) {
        return false;
    }
    let report = Arc::make_mut(report);
    report.claim = report.claim.filter(|claim| !is_far_above(*claim, known));
    let is_plausible = |term| !is_far_above(term, known);
    report
        .stored_revisions
        .retain(|_, revision_id| is_plausible(revision_id.revision.term));
    true
}

#[cfg(test)]
mod tests {
    use hafleet_model::{Digest, DocumentKind, NodeId, Revision, RevisionId};

    use super::*;

    const IMPLAUSIBLE_TERM: Term = Term(1 << 50);

    #[test]
    fn single_node_cannot_forge_the_majority_term() {
        let majority_of =
            |terms: &[u64]| majority_term(terms.iter().copied().map(Term).collect()).0;
        assert_eq!(majority_of(&[5, IMPLAUSIBLE_TERM.0, 4]), 5);
        assert_eq!(
            majority_of(&[5, IMPLAUSIBLE_TERM.0]),
            5,
            "a majority of two nodes is both"
        );
        assert_eq!(
            majority_of(&[0, 7_000_000, 7_000_001, 7_000_000]),
            7_000_000
        );
        assert_eq!(majority_of(&[9]), 9);
        assert_eq!(majority_of(&[]), 0);
    }

    #[test]
    fn only_implausible_terms_are_stripped() {
        let revision_id = |term| RevisionId {
            revision: Revision::new(term, 1),
            digest: Digest::of(b"x"),
        };
        let address = "192.0.2.1:7400".parse().unwrap();
        let mut report = crate::facts::blank_report(NodeId::new("a").unwrap(), 1, address);
        report.claim = Some(IMPLAUSIBLE_TERM);
        report.stored_revisions = [
            (DocumentKind::Spec, revision_id(Term(3))),
            (DocumentKind::Endpoints, revision_id(IMPLAUSIBLE_TERM)),
        ]
        .into();
        let mut stripped = Arc::new(report);
        assert!(strip_implausible(&mut stripped, Term(4)));
        assert_eq!(stripped.claim, None);
        assert_eq!(stripped.stored_revisions.len(), 1);
        assert!(
            !strip_implausible(&mut stripped, Term(4)),
            "nothing is left to strip"
        );
        assert!(!is_far_above(Term(MAX_TERM_STEP + 4), Term(4)));
        assert!(is_far_above(Term(MAX_TERM_STEP + 5), Term(4)));
    }
}
