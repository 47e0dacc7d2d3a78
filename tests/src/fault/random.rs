//! Random faults for soak tests.

use std::time::Duration;

use rand::seq::IndexedRandom as _;
use rand::{Rng, RngExt as _};

use super::{
    BrokenDisk, ClockSkew, CorruptStore, Corruption, Direction, DuplicateNode, Fault, FdExhaustion,
    FlappingLink, FullDisk, KilledAgents, KilledHaproxy, NetworkDelay, OneWayPartition, PacketLoss,
    Partition, ReadOnlyDisk, RestartedAgents, SuspendedAgent, SuspendedHaproxy,
};

const DAY_SECS: i64 = 86_400;
/// The number of faults to choose from, not counting [`BrokenDisk`].
const FAULT_COUNT: u32 = 17;

/// Picks a random fault for a fleet with `nodes` nodes. Requires `FleetBuilder::breakable_machines`.
pub fn random_fault(rng: &mut impl Rng, nodes: usize, has_breakable_disks: bool) -> Box<dyn Fault> {
    let node = rng.random_range(1..=nodes);
    match rng.random_range(0..FAULT_COUNT + u32::from(has_breakable_disks)) {
        0 => Box::new(Partition::new(&[node])),
        1 => Box::new(Partition::new(&[node]).with_forced_writes()),
        2 => Box::new(OneWayPartition::new(node, Direction::Inbound)),
        3 => Box::new(OneWayPartition::new(node, Direction::Outbound)),
        4 => Box::new(FlappingLink::new(node, rng.random_range(1..=4))),
        5 => Box::new(PacketLoss::new(rng.random_range(5..=30))),
        6 => {
            let delay = rng.random_range(20..=500);
            Box::new(NetworkDelay::new(Duration::from_millis(delay)))
        }
        7 => Box::new(KilledAgents::new(&[node])),
        8 => Box::new(KilledHaproxy::new(node)),
        9 => Box::new(SuspendedAgent::new(node)),
        10 => Box::new(SuspendedHaproxy::new(node)),
        11 => Box::new(FullDisk::new(node)),
        12 => Box::new(ReadOnlyDisk::new(node)),
        13 => Box::new(CorruptStore::new(node, random_corruption(rng))),
        14 => Box::new(FdExhaustion::new(node)),
        15 => Box::new(random_clock_skew(rng, node)),
        // The range includes `FAULT_COUNT` only if the fleet has breakable disks.
        FAULT_COUNT => match rng.random() {
            true => Box::new(BrokenDisk::new(node)),
            false => Box::new(BrokenDisk::new(node).with_restart()),
        },
        // The remaining number, 16, selects a fault that affects cluster membership.
        _ => match rng.random_range(0..3) {
            0 => Box::new(RestartedAgents::with_seeds()),
            1 => Box::new(RestartedAgents::without_seeds()),
            _ => Box::new(DuplicateNode::new(node)),
        },
    }
}

fn random_corruption(rng: &mut impl Rng) -> Corruption {
    match rng.random_range(0..4) {
        0 => Corruption::Truncated(rng.random_range(0..100)),
        1 => Corruption::Overwritten,
        _ => Corruption::Flipped(rng.random_range(1..=2_000), rng.random()),
    }
}

fn random_clock_skew(rng: &mut impl Rng, node: usize) -> ClockSkew {
    let offsets_secs = [
        -3_600,
        -1,
        1,
        60,
        3_600,
        30 * DAY_SECS,
        800 * DAY_SECS,
        -2 * DAY_SECS,
    ];
    let offset_secs = offsets_secs.choose(rng).copied().unwrap_or(60);
    let fault = ClockSkew::new(node, offset_secs);
    if rng.random() {
        fault.with_restart()
    } else {
        fault
    }
}
