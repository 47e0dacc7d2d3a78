//! Network faults between nodes. Clients and backend servers are unaffected.

use std::fmt;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use super::{Fault, Lasts};
use crate::deadline::while_it_lasts;
use crate::delay::{DelayedPath, Distance};
use crate::fleet::Fleet;
use crate::trial::Trial;

/// A duration that exceeds the failure detection time.
const NOTICED: Duration = Duration::from_secs(9);
/// How long a flapping link stays up or down.
const FLAP: Duration = Duration::from_secs(3);

/// Partitions a group of nodes from the rest of the fleet.
#[derive(Debug)]
pub struct Partition {
    away: Vec<usize>,
    is_forced: bool,
}

impl Partition {
    pub fn of(isolated: &[usize]) -> Self {
        Self {
            away: isolated.to_vec(),
            is_forced: false,
        }
    }

    /// Also forces a write on each side of the partition.
    pub fn forced(mut self) -> Self {
        self.is_forced = true;
        self
    }
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let forced = if self.is_forced {
            ", writes forced on both sides"
        } else {
            ""
        };
        write!(f, "nodes {:?} are partitioned from the rest{forced}", self.away)
    }
}

impl Fault for Partition {
    fn begin(&mut self, runner: &Trial) {
        let fleet = runner.fleet();
        across(fleet, &self.away, |first, second| {
            fleet.network().cut(first, second);
        });
        if self.is_forced {
            for side in [&self.away, &fleet.but(&self.away)] {
                runner.write_when_taken(side, &["--force-without-majority"]);
            }
        }
    }

    fn end(&mut self, runner: &Trial) {
        let fleet = runner.fleet();
        across(fleet, &self.away, |first, second| {
            fleet.network().heal(first, second);
        });
    }

    fn lasts(&self) -> Lasts {
        // Test fleets have three or four nodes. Isolating one node leaves a quorum, but an even split does not.
        if self.away.len() == 1 {
            Lasts::Writes(2)
        } else {
            Lasts::For(NOTICED)
        }
    }
}

/// The direction in which a one-way partition drops packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// Packets from the node.
    Out,
    /// Packets to the node.
    In,
}

/// Drops the packets between a node and its peers in one direction.
#[derive(Debug)]
pub struct OneWay {
    node: usize,
    way: Way,
}

impl OneWay {
    pub fn of(node: usize, direction: Way) -> Self {
        Self { node, way: direction }
    }

    fn ways(&self, fleet: &Fleet, mut action: impl FnMut(Ipv4Addr, Ipv4Addr)) {
        across(fleet, &[self.node], |local, peer| match self.way {
            Way::Out => action(local, peer),
            Way::In => action(peer, local),
        });
    }
}

impl fmt::Display for OneWay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.way {
            Way::Out => write!(f, "packets from node {} are dropped", self.node),
            Way::In => write!(f, "packets to node {} are dropped", self.node),
        }
    }
}

impl Fault for OneWay {
    fn begin(&mut self, runner: &Trial) {
        let network = runner.fleet().network();
        self.ways(runner.fleet(), |from, to| network.cut_one_way(from, to));
    }

    fn end(&mut self, runner: &Trial) {
        let network = runner.fleet().network();
        self.ways(runner.fleet(), |from, to| network.heal_one_way(from, to));
    }
}

/// Repeatedly partitions a node and heals the partition, switching every three seconds.
#[derive(Debug)]
pub struct Flapping {
    node: usize,
    times: u32,
}

impl Flapping {
    /// Partitions `node` `times` times.
    pub fn of(node: usize, times: u32) -> Self {
        Self { node, times }
    }
}

impl fmt::Display for Flapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, times } = self;
        write!(f, "node {node} is partitioned {times} times for {FLAP:?}")
    }
}

impl Fault for Flapping {
    fn begin(&mut self, runner: &Trial) {
        for round in 0..self.times {
            if round > 0 {
                while_it_lasts(Instant::now(), FLAP, || {});
            }
            runner.fleet().cut(self.node);
            while_it_lasts(Instant::now(), FLAP, || {});
            runner.fleet().heal(self.node);
        }
    }

    fn end(&mut self, _: &Trial) {}

    fn lasts(&self) -> Lasts {
        Lasts::For(Duration::ZERO)
    }
}

/// Drops random packets between all pairs of nodes.
#[derive(Debug)]
pub struct Loss {
    percent: u8,
}

impl Loss {
    pub fn of(percent: u8) -> Self {
        Self { percent }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} % of all packets between nodes are lost",
            self.percent
        )
    }
}

impl Fault for Loss {
    fn begin(&mut self, runner: &Trial) {
        let network = runner.fleet().network();
        for (first, second) in pairs(runner.fleet()) {
            let [first, second] = [first, second].map(|number| runner.fleet().node(number).address());
            network.lose(first, second, self.percent);
        }
    }

    fn end(&mut self, runner: &Trial) {
        runner.fleet().network().lose_nothing();
    }
}

/// Delays all packets between nodes.
#[derive(Debug)]
pub struct Delay {
    delay: Duration,
    paths: Vec<DelayedPath>,
}

impl Delay {
    /// Adds `delay` in each direction.
    pub fn of(delay: Duration) -> Self {
        Self {
            delay,
            paths: Vec::new(),
        }
    }
}

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "packets between nodes are delayed by {:?}", self.delay)
    }
}

impl Fault for Delay {
    fn begin(&mut self, runner: &Trial) {
        self.paths = spread(runner.fleet(), self.delay);
    }

    fn end(&mut self, _: &Trial) {
        self.paths.clear();
    }
}

/// Applies `conditions` between all pairs of nodes until the returned links are dropped.
pub fn spread(fleet: &Fleet, conditions: impl Into<Distance>) -> Vec<DelayedPath> {
    let conditions = conditions.into();
    let links = pairs(fleet).into_iter().map(|(first, second)| {
        let [first, second] = [first, second].map(|number| fleet.node(number));
        DelayedPath::detour(
            (first.namespace(), first.address()),
            (second.namespace(), second.address()),
            conditions,
        )
    });
    links.collect()
}

/// Calls `action` with the addresses of each node in `group` and each node outside it.
fn across(fleet: &Fleet, group: &[usize], mut action: impl FnMut(Ipv4Addr, Ipv4Addr)) {
    for inside in group {
        for outside in fleet.but(group) {
            action(fleet.node(*inside).address(), fleet.node(outside).address());
        }
    }
}

/// Returns all unordered pairs of node numbers.
fn pairs(fleet: &Fleet) -> Vec<(usize, usize)> {
    let numbers = fleet.numbers();
    let pairs_from = |first: usize| {
        let others = fleet
            .numbers()
            .into_iter()
            .filter(move |second| *second > first);
        others.map(move |second| (first, second))
    };
    numbers.into_iter().flat_map(pairs_from).collect()
}
