//! DNS records that follow the nodes in service. `hafleet-dns` plans the changes and fences leaders.
//!
//! The leader's [`controller`] supplies its inputs: the [`service_state`] of each node, and a [`probe`] of nodes whose agent is unreachable.

pub mod controller;
pub(crate) mod listeners;
mod probe;
pub mod requests;
pub mod rpc;
pub(crate) mod service_state;
mod status;
pub mod withdrawal;
