//! Overrides: temporary server states and weights, and node drains. [`change`] computes updates; [`expiry`] removes old
//! ones.

mod change;
pub mod expiry;
pub mod rpc;
mod targets;
