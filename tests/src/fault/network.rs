//! Network faults between nodes. Clients and backend servers are unaffected.

use std::fmt;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use super::{Fault, FaultDuration};
use crate::deadline::sleep;
use crate::delay::{DelayedLink, LinkConditions};
use crate::fault_runner::FaultRunner;
use crate::fleet::Fleet;

const LONGER_THAN_FAILURE_DETECTION: Duration = Duration::from_secs(9);
/// How long a flapping link stays up or down.
const FLAP_INTERVAL: Duration = Duration::from_secs(3);

/// Partitions a group of nodes from the rest of the fleet.
#[derive(Debug)]
pub struct Partition {
    isolated: Vec<usize>,
    forces_writes: bool,
}

impl Partition {
    pub fn new(isolated: &[usize]) -> Self {
        Self {
            isolated: isolated.to_vec(),
            forces_writes: false,
        }
    }

    /// Also forces a write on each side of the partition.
    pub fn with_forced_writes(mut self) -> Self {
        self.forces_writes = true;
        self
    }
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let forced = if self.forces_writes {
            ", writes forced on both sides"
        } else {
            ""
        };
        write!(
            f,
            "nodes {:?} are partitioned from the rest{forced}",
            self.isolated
        )
    }
}

impl Fault for Partition {
    fn inject(&mut self, runner: &FaultRunner) {
        let fleet = runner.fleet();
        for_each_cross_pair(fleet, &self.isolated, |first, second| {
            fleet.network().partition(first, second);
        });
        if self.forces_writes {
            for side in [&self.isolated, &fleet.all_except(&self.isolated)] {
                runner.write_with_retry(side, &["--force-without-majority"]);
            }
        }
    }

    fn recover(&mut self, runner: &FaultRunner) {
        let fleet = runner.fleet();
        for_each_cross_pair(fleet, &self.isolated, |first, second| {
            fleet.network().heal(first, second);
        });
    }

    fn duration(&self) -> FaultDuration {
        // Test fleets have three or four nodes. If one node is isolated, a quorum remains, so the fault can last until
        // two writes succeed. If more nodes are isolated, there may be no quorum, so the fault lasts for a fixed time.
        if self.isolated.len() == 1 {
            FaultDuration::UntilWrites(2)
        } else {
            FaultDuration::Fixed(LONGER_THAN_FAILURE_DETECTION)
        }
    }
}

/// The direction in which a one-way partition drops packets, from the affected node's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Outbound,
    Inbound,
}

/// Drops the packets between a node and its peers in one direction.
#[derive(Debug)]
pub struct OneWayPartition {
    node: usize,
    direction: Direction,
}

impl OneWayPartition {
    pub fn new(node: usize, direction: Direction) -> Self {
        Self { node, direction }
    }

    /// Calls `action` with the source and destination address of each path that this fault blocks.
    fn for_each_path(&self, fleet: &Fleet, mut action: impl FnMut(Ipv4Addr, Ipv4Addr)) {
        for_each_cross_pair(fleet, &[self.node], |local, peer| match self.direction {
            Direction::Outbound => action(local, peer),
            Direction::Inbound => action(peer, local),
        });
    }
}

impl fmt::Display for OneWayPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.direction {
            Direction::Outbound => write!(f, "packets from node {} are dropped", self.node),
            Direction::Inbound => write!(f, "packets to node {} are dropped", self.node),
        }
    }
}

impl Fault for OneWayPartition {
    fn inject(&mut self, runner: &FaultRunner) {
        let network = runner.fleet().network();
        self.for_each_path(runner.fleet(), |from, to| {
            network.partition_one_way(from, to);
        });
    }

    fn recover(&mut self, runner: &FaultRunner) {
        let network = runner.fleet().network();
        self.for_each_path(runner.fleet(), |from, to| network.heal_one_way(from, to));
    }
}

/// Repeatedly partitions a node and heals the partition. `inject` runs all cycles, so `recover` has nothing to do.
#[derive(Debug)]
pub struct FlappingLink {
    node: usize,
    times: u32,
}

impl FlappingLink {
    pub fn new(node: usize, times: u32) -> Self {
        Self { node, times }
    }
}

impl fmt::Display for FlappingLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, times } = self;
        write!(
            f,
            "node {node} is partitioned {times} times for {FLAP_INTERVAL:?}"
        )
    }
}

impl Fault for FlappingLink {
    fn inject(&mut self, runner: &FaultRunner) {
        for round in 0..self.times {
            if round > 0 {
                sleep(FLAP_INTERVAL);
            }
            runner.fleet().partition(self.node);
            sleep(FLAP_INTERVAL);
            runner.fleet().heal(self.node);
        }
    }

    fn recover(&mut self, _: &FaultRunner) {}

    fn duration(&self) -> FaultDuration {
        FaultDuration::Fixed(Duration::ZERO)
    }
}

/// Limits everything that one node sends, by default to 4 Mbit/s, with a short queue that drops the excess.
#[derive(Debug)]
pub struct SlowUplink {
    node: usize,
    kilobits_per_second: u32,
}

impl SlowUplink {
    pub fn new(node: usize) -> Self {
        Self::with_rate(node, 4_000)
    }

    pub fn with_rate(node: usize, kilobits_per_second: u32) -> Self {
        Self {
            node,
            kilobits_per_second,
        }
    }

    pub fn apply_to(&self, fleet: &Fleet) {
        let rate = self.kilobits_per_second;
        let arguments = format!("add dev eth0 root tbf rate {rate}kbit burst 16k latency 20ms");
        self.run_tc(fleet, &arguments);
    }

    pub fn remove_from(&self, fleet: &Fleet) {
        self.run_tc(fleet, "del dev eth0 root");
    }

    fn run_tc(&self, fleet: &Fleet, arguments: &str) {
        let mut command = Command::new("tc");
        command.arg("qdisc").args(arguments.split(' '));
        fleet.node(self.node).namespace().output(&mut command);
    }
}

impl fmt::Display for SlowUplink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, rate) = (self.node, self.kilobits_per_second);
        write!(f, "node {node} can send only {rate} kbit/s")
    }
}

impl Fault for SlowUplink {
    fn inject(&mut self, runner: &FaultRunner) {
        self.apply_to(runner.fleet());
    }

    fn recover(&mut self, runner: &FaultRunner) {
        self.remove_from(runner.fleet());
    }
}

#[derive(Debug)]
pub struct PacketLoss {
    percent: u8,
}

impl PacketLoss {
    pub fn new(percent: u8) -> Self {
        Self { percent }
    }
}

impl fmt::Display for PacketLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} % of all packets between nodes are lost",
            self.percent
        )
    }
}

impl Fault for PacketLoss {
    fn inject(&mut self, runner: &FaultRunner) {
        let network = runner.fleet().network();
        for (first, second) in node_pairs(runner.fleet()) {
            let [first, second] =
                [first, second].map(|number| runner.fleet().node(number).address());
            network.add_packet_loss(first, second, self.percent);
        }
    }

    fn recover(&mut self, runner: &FaultRunner) {
        runner.fleet().network().clear_packet_loss();
    }
}

#[derive(Debug)]
pub struct NetworkDelay {
    delay: Duration,
    links: Vec<DelayedLink>,
}

impl NetworkDelay {
    /// Adds `delay` in each direction.
    pub fn new(delay: Duration) -> Self {
        Self {
            delay,
            links: Vec::new(),
        }
    }
}

impl fmt::Display for NetworkDelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "packets between nodes are delayed by {:?}", self.delay)
    }
}

impl Fault for NetworkDelay {
    fn inject(&mut self, runner: &FaultRunner) {
        self.links = delay_all_links(runner.fleet(), self.delay);
    }

    fn recover(&mut self, _: &FaultRunner) {
        // Dropping a link removes its delay.
        self.links.clear();
    }
}

/// Applies `conditions` between all pairs of nodes until the returned links are dropped.
pub fn delay_all_links(fleet: &Fleet, conditions: impl Into<LinkConditions>) -> Vec<DelayedLink> {
    let conditions = conditions.into();
    let links = node_pairs(fleet).into_iter().map(|(first, second)| {
        let [first, second] = [first, second].map(|number| fleet.node(number));
        DelayedLink::between(
            (first.namespace(), first.address()),
            (second.namespace(), second.address()),
            conditions,
        )
    });
    links.collect()
}

/// Calls `action` for every pair of addresses where the first node is in `group` and the second is not.
fn for_each_cross_pair(fleet: &Fleet, group: &[usize], mut action: impl FnMut(Ipv4Addr, Ipv4Addr)) {
    for member in group {
        for other in fleet.all_except(group) {
            action(fleet.node(*member).address(), fleet.node(other).address());
        }
    }
}

/// Returns all unordered pairs of node numbers.
fn node_pairs(fleet: &Fleet) -> Vec<(usize, usize)> {
    let numbers = fleet.node_numbers();
    let pairs_from = |first: usize| {
        let others = fleet
            .node_numbers()
            .into_iter()
            .filter(move |second| *second > first);
        others.map(move |second| (first, second))
    };
    numbers.into_iter().flat_map(pairs_from).collect()
}
