//! Bounded model checking of document replication with [stateright](https://docs.rs/stateright).
//!
//! [`FleetModel`] runs the production code for promises, request handlers, writes, repair and conflict gathering on the
//! simulation's in-memory storage, and [`explore`] visits every interleaving within the given [`Bounds`]. Any node may
//! claim the next term at any time, so nothing can depend on there being a single leader. Requests and responses may be
//! delayed arbitrarily or lost. A leader may crash between any two steps and keeps only what it has stored.
//!
//! The production code keeps all its state in storage. A [`State`] therefore consists of the disk contents, the leaders
//! and the writes in progress, and each step runs the production code on a copy of one node's disk.

mod convergence;
mod explore;
mod model;
mod node;
mod state;
mod steps;

pub use explore::{SAFETY_PROPERTIES, explore};
pub use model::{Bounds, FleetModel, Step};
pub use state::State;
