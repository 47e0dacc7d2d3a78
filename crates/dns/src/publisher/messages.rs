//! Status messages for DNS names whose records differ from the desired state.

use hafleet_model::NodeId;
use hafleet_model::spec::Drift;

use crate::lease::Lease;

pub(super) fn describe_drift(drift: Drift) -> String {
    let reaction = match drift {
        Drift::Report => "not reverting them, because `drift` is `report`",
        Drift::Repair => "reverting them",
    };
    format!("records were modified externally; {reaction}")
}

/// Describes a name that is hidden by the NS records of `subzone`.
pub(super) fn describe_delegation(subzone: &str) -> String {
    format!(
        "resolvers do not see this record, because the zone delegates {subzone} to other name servers; set `zone` to {subzone}, or delete the NS record"
    )
}

pub(super) fn describe_repeated_drift(repair_count: usize) -> String {
    format!(
        "records are repeatedly modified externally (reverted {repair_count} times within an hour); check \
         for another program that manages them, such as Terraform or external-dns"
    )
}

/// Formats `nodes` as the subject and verb of a sentence: "lb1 is", or "lb1, lb2 are". A long list is abridged.
pub(super) fn nodes_with_verb(nodes: &[NodeId]) -> String {
    const MAX_LISTED: usize = 8;
    let verb = if nodes.len() == 1 { "is" } else { "are" };
    format!("{} {verb}", hafleet_kit::abridged(nodes.iter(), MAX_LISTED))
}

pub(super) fn describe_rejection(reason: &str) -> String {
    format!("the provider rejected the change: {reason}")
}

/// Explains why `lease` forbids a write. Returns `None` if writing is allowed.
pub(super) fn describe_lease_conflict(lease: &Lease) -> Option<String> {
    match lease {
        Lease::Held | Lease::Free | Lease::Acquirable => None,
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
