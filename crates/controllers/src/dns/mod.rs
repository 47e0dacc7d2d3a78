//! Publishes the addresses of the nodes in service as DNS records.
//!
//! The leader's [`controller`] passes each node's [`service_state`] and [`probe`] result to the `hafleet-dns` crate.
//! That crate plans the record changes, and prevents replaced leaders from writing.

pub mod controller;
pub(crate) mod listeners;
mod probe;
pub mod requests;
pub mod rpc;
pub(crate) mod service_state;
mod status;
pub mod withdrawal;
