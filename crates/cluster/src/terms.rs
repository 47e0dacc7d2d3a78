//! Which terms can be true.
//!
//! A term grows by one at each change of leader, and a node that has seen one never goes below it (invariant I1). So a term
//! that somebody made up would be the end of a node that believed it: nobody else follows it there. One that is far above all
//! that a node knows is therefore refused, in calls and in gossip. Pure: values in, values out.

use std::sync::Arc;

use hafleet_model::Term;
use hafleet_model::report::NodeReport;

/// How far a term may be above the highest that is known. Fleets do not get there honestly: it is a new leader every minute
/// for two years, and a node that is new has to believe all of those at once. Who repeats a lie moves terms by so much each
/// time, which leaves room for thousands of millions of lies.
pub const MAX_TERM_STEP: u64 = 1_000_000;

/// Whether `term` is too far above `known` to be true.
pub fn is_far_above(term: Term, known: Term) -> bool {
    term.0.saturating_sub(known.0) > MAX_TERM_STEP
}

/// The highest term of which a node speaks: that in which it claims to lead, or those of its documents.
pub(crate) fn spoken(report: &NodeReport) -> Term {
    let held = report.held.values().map(|stamp| stamp.revision.term);
    held.chain(report.claim).max().unwrap_or_default()
}

/// The highest term that more than half know, where each of `terms` is what one node knows: no single one can make it up.
pub(crate) fn of_majority(mut terms: Vec<Term>) -> Term {
    terms.sort_unstable_by(|one, other| other.cmp(one));
    terms.get(terms.len() / 2).copied().unwrap_or_default()
}

/// Takes out of a report what rests on terms far above `known`; whether there was any.
pub(crate) fn discount(report: &mut Arc<NodeReport>, known: Term) -> bool {
    if !is_far_above(spoken(report), known) {
        return false;
    }
    let report = Arc::make_mut(report);
    report.claim = report.claim.filter(|claim| !is_far_above(*claim, known));
    let is_near = |term| !is_far_above(term, known);
    report.held.retain(|_, stamp| is_near(stamp.revision.term));
    true
}

#[cfg(test)]
mod tests {
    use hafleet_model::{Digest, DocumentKind, NodeId, Revision, Stamp};

    use super::*;

    const FAR: Term = Term(1 << 50);

    #[test]
    fn what_more_than_half_know_is_no_invention_of_one() {
        let of = |terms: &[u64]| of_majority(terms.iter().copied().map(Term).collect()).0;
        assert_eq!(of(&[5, 1 << 50, 4]), 5);
        assert_eq!(of(&[5, 1 << 50]), 5, "a majority of two nodes is both");
        assert_eq!(of(&[0, 7_000_000, 7_000_001, 7_000_000]), 7_000_000);
        assert_eq!(of(&[9]), 9);
        assert_eq!(of(&[]), 0);
    }

    #[test]
    fn only_what_rests_on_a_far_term_is_taken_out_of_a_report() {
        let stamp = |term| Stamp {
            revision: Revision::new(term, 1),
            digest: Digest::of(b"x"),
        };
        let address = "192.0.2.1:7400".parse().unwrap();
        let mut report = crate::facts::blank_report(NodeId::new("a").unwrap(), 1, address);
        report.claim = Some(FAR);
        report.held = [
            (DocumentKind::Spec, stamp(Term(3))),
            (DocumentKind::Endpoints, stamp(FAR)),
        ]
        .into();
        let mut honest = Arc::new(report);
        assert!(discount(&mut honest, Term(4)));
        assert_eq!(honest.claim, None);
        assert_eq!(honest.held.len(), 1);
        assert!(!discount(&mut honest, Term(4)), "nothing is left to strip");
        assert!(!is_far_above(Term(MAX_TERM_STEP + 4), Term(4)));
        assert!(is_far_above(Term(MAX_TERM_STEP + 5), Term(4)));
    }
}
