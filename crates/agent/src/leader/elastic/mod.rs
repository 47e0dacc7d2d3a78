//! Elastic IPs on this node: where it leads, the loop that keeps each at a node in service.
//!
//! [`plan`] says which has to move where, by the rule that all moving addresses have. [`fence`] says when this leader may take one from
//! where it is. EC2 itself keeps two leaders from undoing each other's moves: a move never takes an address from a new place.

mod leading;
mod plan;
mod read;

pub(crate) use leading::{ElasticLoop, PACE};
pub(crate) use read::check_access;
