//! Messages about names that are not as wanted.

use hafleet_model::NodeId;
use hafleet_model::spec::Drift;

use crate::lease::Lease;

/// That somebody else changed records, and what becomes of that.
pub(super) fn drifted(drift: Drift) -> String {
    let then = match drift {
        Drift::Report => "they are left so, since `drift` is report",
        Drift::Repair => "they are put right",
    };
    format!("somebody else changed its records: {then}")
}

/// Describes a name that is hidden by the NS records of `subzone`.
pub(super) fn delegated(subzone: &str) -> String {
    format!(
        "resolvers do not see this record, because the zone delegates {subzone} to other name servers; set `zone` to {subzone}, or delete the NS record"
    )
}

/// That this happens again and again.
pub(super) fn contested(times: usize) -> String {
    format!(
        "somebody else keeps changing its records, which were put right {times} times within an hour: find the program that writes them too, such as Terraform or external-dns"
    )
}

/// "lb1 is", "lb1, lb2 and 7 more are".
pub(super) fn are(nodes: &[NodeId]) -> String {
    const NAMED: usize = 8;
    let verb = if nodes.len() == 1 { "is" } else { "are" };
    format!("{} {verb}", hafleet_kit::abridged(nodes.iter(), NAMED))
}

/// That the provider refused it.
pub(super) fn not_taken(why: &str) -> String {
    format!("the provider does not take it: {why}")
}

/// Why a leader with that lease writes nothing.
pub(super) fn why_not(lease: &Lease) -> Option<String> {
    match lease {
        Lease::Held | Lease::Free | Lease::Take => None,
        Lease::Wait(wait) => Some(format!(
            "another leader wrote it last, and this one has no majority: it may take the name when nobody has written for {} s more",
            wait.as_secs()
        )),
        Lease::Tied { leader } => Some(format!(
            "{leader} writes it in the same term: one of the two has to claim a higher one"
        )),
        Lease::Superseded { term, leader } => Some(format!(
            "{leader} publishes in term {}, which is higher than the own",
            term.0
        )),
        Lease::Foreign { fleet } => Some(format!(
            "it belongs to the fleet {fleet}, which is another one: `hafleet dns release` there gives it up"
        )),
    }
}
