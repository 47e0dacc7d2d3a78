//! Overrides: temporary server states and weights, and node drains.
//! [`change`] computes an update, and [`expiry`] removes expired entries.

mod change;
pub mod expiry;
pub mod rpc;
mod targets;
