//! Generates faults of the machine that an agent runs on: a port blocked in one direction, a hung disk, a clock that
//! jumps by years, and a cloned machine.

use crate::plan::{Action, Millis};
use crate::rng::Rng;

/// Only the simulation seeds that are multiples of this number have host faults.
const HOST_FAULTS_EVERY: u64 = 4;
const YEAR_MS: i64 = 365 * 24 * 3600 * 1000;

/// Returns the host faults of `seed` for a fleet of `node_count` nodes, scheduled between `from` and `until`.
pub(crate) fn generate_faults(
    seed: u64,
    node_count: usize,
    from: Millis,
    until: Millis,
) -> Vec<(Millis, Action)> {
    let mut actions = Vec::new();
    if !seed.is_multiple_of(HOST_FAULTS_EVERY) {
        return actions;
    }
    // The arbitrary constant gives these faults their own random sequence.
    let mut rng = Rng::new(seed ^ 0x4a2d);
    for _ in 0..rng.between(1, 4) {
        let at = rng.between(from, until);
        let end = (at + rng.between(1_000, 20_000)).min(until);
        let node = rng.index(node_count);
        match rng.between(0, 3) {
            0 => {
                // Block the node's outgoing connections, either to all peers or to one random node.
                let from_mask = 1 << node;
                let to_mask = match rng.chance(50) {
                    true => !from_mask,
                    false => 1 << rng.index(node_count),
                };
                actions.push((
                    at,
                    Action::ClosePorts {
                        from: from_mask,
                        to: to_mask,
                    },
                ));
                actions.push((end, Action::OpenPorts));
            }
            1 => {
                let millis = end - at;
                actions.push((at, Action::HangDisk { node, millis }));
            }
            2 => {
                let years = i64::try_from(rng.between(1, 50)).unwrap_or_default();
                let by_ms = match rng.chance(50) {
                    true => years * YEAR_MS,
                    false => -years * YEAR_MS,
                };
                actions.push((at, Action::StepClock { node, by_ms }));
                if rng.chance(50) {
                    // The clock is corrected later.
                    let by_ms = -by_ms;
                    actions.push((end, Action::StepClock { node, by_ms }));
                }
            }
            _ => actions.push((at, Action::Clone { node })),
        }
    }
    actions
}
