//! Overrides of server states and weights, and drained nodes. [`change`] computes an update, and [`expiry`] removes expired entries.

mod change;
pub mod expiry;
pub mod rpc;
mod targets;
