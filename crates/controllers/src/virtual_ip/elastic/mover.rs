//! Moves one Elastic IP with two EC2 calls. The first disassociates the address. The second associates it with the new
//! *target*, a node's private IP. If the second call fails, the address is on no node, and the move may be reverted.

use hafleet_aws::{Association, ElasticIpApi, PrivateAddress, SourceError};

use super::plan::Move;

pub(super) enum MoveOutcome {
    Associated(Association),
    /// Another EC2 client associated the address first.
    LostRace,
    DisassociationFailed(SourceError),
    AssociationFailed {
        error: SourceError,
        /// The new association with the previous target, if the move was reverted.
        restored: Option<(Association, PrivateAddress)>,
    },
}

/// Moves an address. If another EC2 client associates the address between the two calls, that client keeps it.
///
/// If the second call fails and `may_revert` resolves to true, moves the address back to `revert_to`, its previous
/// target. `revert_to` is `None` if the address was unreachable there, because reverting would then not help.
pub(super) async fn move_address(
    ec2: &dyn ElasticIpApi,
    planned: &Move,
    revert_to: Option<&PrivateAddress>,
    may_revert: impl Future<Output = bool>,
) -> MoveOutcome {
    let address = &planned.address;
    if let Err(error) = ec2.disassociate(address).await {
        return MoveOutcome::DisassociationFailed(error);
    }
    let error = match ec2.associate(address, &planned.to).await {
        Ok(Some(association)) => return MoveOutcome::Associated(association),
        Ok(None) => return MoveOutcome::LostRace,
        Err(error) => error,
    };
    let mut restored = None;
    if let Some(previous) = revert_to
        && may_revert.await
    {
        match ec2.associate(address, previous).await {
            Ok(association) => restored = association.zip(Some(previous.clone())),
            Err(error) => {
                tracing::warn!(address = %address.address, %error, "cannot revert the move of an Elastic IP");
            }
        }
    }
    MoveOutcome::AssociationFailed { error, restored }
}
