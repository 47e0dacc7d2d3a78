//! Elastic IPs. The leader's [`controller`] keeps each on a node in service, as [`plan`] decides.
//!
//! EC2 prevents two leaders from undoing each other's moves, because a move never takes an address from a new association.

pub mod controller;
mod plan;
pub(crate) mod read;
