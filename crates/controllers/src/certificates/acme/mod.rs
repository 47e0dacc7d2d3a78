//! Certificates that the leader orders from ACME CAs. `hafleet-acme` implements the protocol.
//!
//! The [`controller`] starts each [`order`] that [`progress`] finds due, and [`store`] writes the results to the secrets.
//! [`maintenance`] revokes certificates and rolls over account keys. [`zones`] publishes DNS-01 challenges.

mod ca_clients;
pub mod controller;
mod maintenance;
mod order;
mod progress;
pub mod requests;
pub mod rpc;
mod status;
mod store;
mod term_state;
mod zones;
