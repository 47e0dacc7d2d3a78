//! DNS records that list the nodes in service. `hafleet-dns` plans the changes and keeps replaced leaders from writing.
//!
//! The leader's [`controller`] gives that crate the [`service_state`] of each node and the results of [`probe`]s.

pub mod controller;
pub(crate) mod listeners;
mod probe;
pub mod requests;
pub mod rpc;
pub(crate) mod service_state;
mod status;
pub mod withdrawal;
