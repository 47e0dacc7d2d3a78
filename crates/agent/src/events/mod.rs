//! The events of `hafleet events`: what has changed in the fleet, as this node saw it.
//!
//! No other component reports events. Every second, the [`recorder`] reads the state that they already publish, and
//! [`sources`] describes that state as *conditions*, such as a server that is down, and *occurrences*, such as a reload.
//! The [`tracker`] compares successive descriptions. Their differences go to the [`log`], which [`rpc`] serves.

pub(crate) mod log;
pub(crate) mod recorder;
pub(crate) mod rpc;
mod sources;
mod tracker;

/// The age at which an event is discarded.
const RETENTION_MS: i64 = 7 * 86_400_000;
