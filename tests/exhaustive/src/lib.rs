//! Bounded model checking of document replication with [stateright](https://docs.rs/stateright).
//!
//! [`FleetModel`] runs the production replication code on in-memory storage: promises, request handlers, writes, and
//! the fetching of missed revisions and conflicts. [`explore`] visits every interleaving within the given [`Bounds`].
//!
//! Any node may claim the next term at any time, so several leaders can coexist. Requests and responses may be delayed
//! arbitrarily or lost. A leader may crash between any two steps, and then keeps only what it has stored.
//!
//! The production code keeps all its state in storage. A [`State`] therefore needs only the disk contents, the leaders
//! and the writes in progress. Each step runs the production code on a copy of one node's disk.
//!
//! [`VoterModel`] checks membership changes in the same way.

mod convergence;
mod explore;
mod model;
mod node;
mod state;
mod steps;
mod voters;

pub use explore::{SAFETY_PROPERTIES, explore};
pub use model::{Bounds, FleetModel, Step};
pub use state::State;
pub use voters::{Budget, COMMITS_SURVIVE, VOTERS_CHANGE, VoterModel};
