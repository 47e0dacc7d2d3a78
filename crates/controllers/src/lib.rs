//! The controllers of an agent, one module per feature.
//!
//! A controller consists of a control loop (`controller`), RPC handlers (`rpc`) and status reporting. Most loops run
//! only on the leader. The `hafleet-agent` crate starts the loops and routes RPCs to the handlers.
//!
//! The features are [`blocklist`], [`certificates`], [`discovery`], [`dns`], [`members`], [`overrides`],
//! [`rate_limits`], [`traffic`] and [`virtual_ip`]. Their leader tasks share these modules:
//!
//! - [`task_handle`]: the channel from RPC handlers to a task.
//! - [`conditions`]: persistent faults, reported through gossip.
//! - [`fitness`] and [`access_probe`]: the transfer of leadership to a node that can do the work.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests use temporary directories")
)]

pub mod access_probe;
pub mod blocklist;
pub mod certificates;
mod conditions;
pub mod discovery;
pub mod dns;
pub mod fitness;
pub mod half_open;
mod instance;
pub mod members;
pub mod overrides;
pub mod rate_limits;
mod task_handle;
pub mod traffic;
pub mod virtual_ip;
