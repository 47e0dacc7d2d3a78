//! Elastic IPs. The leader's [`controller`] keeps each address on a node that is in service. [`plan`] picks the node.
//!
//! Two leaders cannot undo each other's moves: EC2 rejects a move if another client associated the address first.

pub mod controller;
mod history;
mod mover;
mod obstacles;
mod plan;
pub(crate) mod read;
mod rules;
