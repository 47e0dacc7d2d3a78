//! Generates faults of the host under an agent: a port blocked in one direction, a hung disk, a clock that jumps by
//! years, and a cloned machine.

use crate::plan::{Action, Millis};
use crate::rng::Rng;

/// One in this many seeds has host faults.
const EVERY: u64 = 4;
const YEAR_MS: i64 = 365 * 24 * 3600 * 1000;

/// Returns the host faults of `seed` for a fleet of `nodes`, scheduled between `from` and `until`.
pub(crate) fn of(seed: u64, nodes: usize, from: Millis, until: Millis) -> Vec<(Millis, Action)> {
    let mut actions = Vec::new();
    if !seed.is_multiple_of(EVERY) {
        return actions;
    }
    let mut rng = Rng::new(seed ^ 0x4a2d);
    for _ in 0..rng.between(1, 4) {
        let at = rng.between(from, until);
        let end = (at + rng.between(1_000, 20_000)).min(until);
        let node = rng.index(nodes);
        match rng.between(0, 3) {
            0 => {
                let from = 1 << node;
                let to = match rng.happens(50) {
                    true => !from,
                    false => 1 << rng.index(nodes),
                };
                actions.push((at, Action::ClosePorts { from, to }));
                actions.push((end, Action::OpenPorts));
            }
            1 => {
                let millis = end - at;
                actions.push((at, Action::HangDisk { node, millis }));
            }
            2 => {
                let years = i64::try_from(rng.between(1, 50)).unwrap_or_default();
                let by_ms = match rng.happens(50) {
                    true => years * YEAR_MS,
                    false => -years * YEAR_MS,
                };
                actions.push((at, Action::SetClock { node, by_ms }));
                if rng.happens(50) {
                    let by_ms = -by_ms;
                    actions.push((end, Action::SetClock { node, by_ms }));
                }
            }
            _ => actions.push((at, Action::Clone { node })),
        }
    }
    actions
}
