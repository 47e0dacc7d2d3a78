//! Certificates that the leader orders from ACME CAs.
//!
//! `hafleet-acme` implements the protocol, and its scheduler makes all decisions. This module supplies the I/O: the
//! [`controller`] runs the scheduler in a control loop, and [`term_state`] spawns the scheduler's tasks. [`order`] runs
//! one step of an order, and [`store`] writes to the secrets document. [`zones`] publishes DNS-01 challenges, and
//! [`maintenance`] revokes certificates and rolls over account keys.

pub mod controller;
mod maintenance;
mod order;
pub mod requests;
pub mod rpc;
mod status;
mod store;
mod term_state;
mod zones;
