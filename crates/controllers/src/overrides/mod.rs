//! Overrides: temporary server states and weights, maintenance, and node drains.
//! [`change`] computes an update, and [`expiry`] removes expired entries.

mod change;
pub mod expiry;
pub mod maintenance;
pub(crate) mod removal;
pub mod rpc;
mod targets;
