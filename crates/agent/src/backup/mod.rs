//! Backups of the fleet's replicated state, and their restoration.
//!
//! - [`create`]: builds a backup from this node's replicas.
//! - [`restore`]: writes a backup's contents on the leader, in an order that is safe to interrupt.
//! - [`hold`]: stops a restored fleet from using the original fleet's addresses until a user confirms the take-over.
//! - [`revocations`]: carries revocations over to a fleet with the same root CA.

pub(crate) mod create;
pub(crate) mod hold;
pub(crate) mod restore;
mod revocations;

use hafleet_api::Failure;

/// Fails unless a quorum has stored a write. `what` names the written data in the error message.
fn require_committed(is_committed: bool, what: &str) -> Result<(), Failure> {
    match is_committed {
        true => Ok(()),
        false => Err(Failure::TimedOut(format!(
            "a quorum did not store the {what}; check `hafleet status`, then repeat the command"
        ))),
    }
}
