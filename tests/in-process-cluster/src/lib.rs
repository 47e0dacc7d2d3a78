//! Runs a whole fleet in one process, over an in-memory network, for tests and benchmarks.
//!
//! Everything above the transport is production code: gossip, elections, documents, stores and gRPC. Only TCP and TLS
//! are replaced, so hundreds of nodes fit into one process, and a test can kill or partition any of them at a chosen
//! moment.
//!
//! - [`MemoryFleet`] starts and stops nodes and waits for them to converge.
//! - [`MemoryNetwork`] connects the nodes and injects faults.
//! - [`scale`] counts what a large fleet costs, in virtual time.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a test harness reports failures by panicking"
)]

pub mod fleet;
pub mod network;
pub mod scale;
mod stream;

pub use fleet::{MemoryFleet, MemoryNode};
pub use network::MemoryNetwork;
