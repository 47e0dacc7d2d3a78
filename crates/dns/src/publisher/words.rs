//! Messages about names that are not as wanted.

use hafleet_model::NodeId;
use hafleet_model::spec::Drift;

use crate::lease::Lease;

/// That somebody else changed records, and what becomes of that.
pub(super) fn drifted(drift: Drift) -> String {
    let then = match drift {
        Drift::Report => "not reverting them, because `drift` is `report`",
        Drift::Repair => "reverting them",
    };
    format!("records were modified externally; {then}")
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
        "records are repeatedly modified externally (reverted {times} times within an hour); check \
         for another program that manages them, such as Terraform or external-dns"
    )
}

/// "lb1 is", "lb1, lb2 and 7 more are".
pub(super) fn are(nodes: &[NodeId]) -> String {
    const NAMED: usize = 8;
    let named: Vec<_> = nodes.iter().take(NAMED).map(NodeId::as_str).collect();
    let named = named.join(", ");
    match (nodes.len(), nodes.len().saturating_sub(NAMED)) {
        (1, _) => format!("{named} is"),
        (_, 0) => format!("{named} are"),
        (_, more) => format!("{named} and {more} more are"),
    }
}

/// That the provider refused it.
pub(super) fn not_taken(why: &str) -> String {
    format!("the provider rejected the change: {why}")
}

/// Why a leader with that lease writes nothing.
pub(super) fn why_not(lease: &Lease) -> Option<String> {
    match lease {
        Lease::Held | Lease::Free | Lease::Take => None,
        Lease::Wait(wait) => Some(format!(
            "another leader holds the lease and this leader has no quorum; it can take over after \
             another {} s without writes",
            wait.as_secs()
        )),
        Lease::Tied { leader } => Some(format!(
            "{leader} holds the lease in the same term; one of the two leaders must claim a higher term"
        )),
        Lease::Superseded { term, leader } => Some(format!(
            "{leader} publishes in term {}, which is higher than this leader's term",
            term.0
        )),
        Lease::Foreign { fleet } => Some(format!(
            "the name belongs to another fleet ({fleet}); run `hafleet dns release` in that fleet"
        )),
    }
}
