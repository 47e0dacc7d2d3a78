//! Exploring a fleet on all processors.

use std::num::NonZeroUsize;
use std::thread;

use stateright::{Checker, HasDiscoveries, Model as _};

use crate::model::Fleet;

/// What must hold in every state; the properties of [`Fleet`] that are not there to show that there was something to see.
pub const RULES: [&str; 2] = ["no step violates an invariant", "the fleet converges"];

/// Goes through all that `fleet` can do, breadth first, no further than `depth` steps, until `finish`.
pub fn explore(fleet: Fleet, depth: Option<usize>, finish: HasDiscoveries) -> impl Checker<Fleet> {
    let threads = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let mut builder = fleet.checker().threads(threads).finish_when(finish);
    if let Some(depth) = depth {
        builder = builder.target_max_depth(depth);
    }
    builder.spawn_bfs().join()
}
