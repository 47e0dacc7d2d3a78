//! Service discovery. `hafleet-discovery` implements the sources and decides which results to trust.
//!
//! The leader's [`controller`] polls the sources and writes the endpoints. Every node with a Docker engine reports its
//! [`containers`] to the leader.

pub mod checks;
pub mod cluster_check;
pub mod container_messages;
pub mod containers;
pub mod controller;
pub mod launcher;
pub mod requests;
pub mod rpc;
mod running_specs;
mod status;
mod term_state;
