//! Random faults for soak tests.

use std::time::Duration;

use rand::seq::IndexedRandom as _;
use rand::{Rng, RngExt as _};

use super::{
    BrokenDisk, Damage, DamagedStore, Delay, Fault, FewDescriptors, Flapping, FullDisk,
    KilledAgents, KilledHaproxy, Loss, OneWay, Partition, ReadOnlyDisk, RestartedAgents,
    StoppedAgent, StoppedHaproxy, Twin, Way, WrongClock,
};

const DAY: i64 = 86_400;
/// The number of faults to choose from, not counting [`BrokenDisk`].
const FAULTS: u32 = 17;

/// Picks a random fault for a fleet of `nodes` nodes with breakable machines.
pub fn random(rng: &mut impl Rng, nodes: usize, has_breakable_disks: bool) -> Box<dyn Fault> {
    let node = rng.random_range(1..=nodes);
    match rng.random_range(0..FAULTS + u32::from(has_breakable_disks)) {
        0 => Box::new(Partition::of(&[node])),
        1 => Box::new(Partition::of(&[node]).forced()),
        2 => Box::new(OneWay::of(node, Way::In)),
        3 => Box::new(OneWay::of(node, Way::Out)),
        4 => Box::new(Flapping::of(node, rng.random_range(1..=4))),
        5 => Box::new(Loss::of(rng.random_range(5..=30))),
        6 => {
            let delay = rng.random_range(20..=500);
            Box::new(Delay::of(Duration::from_millis(delay)))
        }
        7 => Box::new(KilledAgents::of(&[node])),
        8 => Box::new(KilledHaproxy::of(node)),
        9 => Box::new(StoppedAgent::of(node)),
        10 => Box::new(StoppedHaproxy::of(node)),
        11 => Box::new(FullDisk::of(node)),
        12 => Box::new(ReadOnlyDisk::of(node)),
        13 => Box::new(DamagedStore::of(node, damage(rng))),
        14 => Box::new(FewDescriptors::of(node)),
        15 => Box::new(wrong_clock(rng, node)),
        FAULTS => match rng.random() {
            true => Box::new(BrokenDisk::of(node)),
            false => Box::new(BrokenDisk::of(node).with_restart()),
        },
        _ => match rng.random_range(0..3) {
            0 => Box::new(RestartedAgents::with_seeds()),
            1 => Box::new(RestartedAgents::without_seeds()),
            _ => Box::new(Twin::of(node)),
        },
    }
}

fn damage(rng: &mut impl Rng) -> Damage {
    match rng.random_range(0..4) {
        0 => Damage::Truncated(rng.random_range(0..100)),
        1 => Damage::Overwritten,
        _ => Damage::Flipped(rng.random_range(1..=2_000), rng.random()),
    }
}

fn wrong_clock(rng: &mut impl Rng, node: usize) -> WrongClock {
    let offsets = [-3_600, -1, 1, 60, 3_600, 30 * DAY, 800 * DAY, -2 * DAY];
    let offset = offsets.choose(rng).copied().unwrap_or(60);
    let fault = WrongClock::of(node, offset);
    if rng.random() {
        fault.with_restart()
    } else {
        fault
    }
}
