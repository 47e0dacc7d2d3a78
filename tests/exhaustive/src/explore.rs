//! Runs the model checker's breadth-first search on all CPUs.

use std::num::NonZeroUsize;
use std::thread;

use stateright::{Checker, HasDiscoveries, Model as _};

use crate::model::FleetModel;

/// The names of the properties that must hold in every state.
pub const SAFETY_PROPERTIES: [&str; 2] = ["no step violates an invariant", "the fleet converges"];

/// Explores the states of `model` breadth first, up to `depth` steps or until the condition `finish` is met.
pub fn explore(
    model: FleetModel,
    depth: Option<usize>,
    finish: HasDiscoveries,
) -> impl Checker<FleetModel> {
    let threads = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let mut builder = model.checker().threads(threads).finish_when(finish);
    if let Some(depth) = depth {
        builder = builder.target_max_depth(depth);
    }
    builder.spawn_bfs().join()
}
