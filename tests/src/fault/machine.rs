//! Faults of a node's machine and its environment: power, routes, firewalls and files.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::Fault;
use crate::deadline::sleep;
use crate::fault_runner::FaultRunner;
use crate::fleet::{Firewall, Fleet, RouteLoss};

/// Cuts the power of machines. Their peers and clients receive no FIN or RST.
#[derive(Debug)]
pub struct PowerLoss {
    /// The machines, in the order in which they boot.
    nodes: Vec<usize>,
    /// The time between the first machine's boot and that of the others.
    head_start: Duration,
    /// The machines that this fault turned off, and whether each ran `hafleet vrrp`.
    stopped: Vec<(usize, bool)>,
}

impl PowerLoss {
    pub fn new(node: usize) -> Self {
        Self::of_several(vec![node], Duration::ZERO)
    }

    /// Creates a fault after which the first of `nodes` boots `head_start` before the others.
    pub fn of_several(nodes: Vec<usize>, head_start: Duration) -> Self {
        Self {
            nodes,
            head_start,
            stopped: Vec::new(),
        }
    }
}

impl fmt::Display for PowerLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "nodes {:?} lose power", self.nodes)
    }
}

impl Fault for PowerLoss {
    fn inject(&mut self, runner: &FaultRunner) {
        let fleet = runner.fleet();
        // A machine that another fault has turned off returns when that fault ends.
        let is_on = |number: &&usize| !fleet.node(**number).namespace().processes().is_empty();
        let running: Vec<_> = self.nodes.iter().filter(is_on).copied().collect();
        running.iter().for_each(|number| fleet.unplug(*number));
        for number in running {
            self.stopped.push((number, power_off(fleet, number)));
        }
    }

    fn recover(&mut self, runner: &FaultRunner) {
        let fleet = runner.fleet();
        for (index, (number, ran_vrrp)) in self.stopped.drain(..).enumerate() {
            if index == 1 {
                sleep(self.head_start);
            }
            fleet.plug(number);
            fleet.node(number).start_agent();
            if ran_vrrp {
                drop(fleet.start_vrrp(number));
            }
        }
    }

    fn disrupted_nodes(&self) -> BTreeSet<usize> {
        self.nodes.iter().copied().collect()
    }
}

/// Kills all processes of node `number`, and discards the state that a reboot loses. Returns whether the node ran
/// `hafleet vrrp`.
fn power_off(fleet: &Fleet, number: usize) -> bool {
    let mut processes = fleet.node(number).namespace().processes().into_iter();
    let ran_vrrp = processes.any(|process| process.arguments().iter().any(|word| word == "vrrp"));
    fleet.power_off(number);
    ran_vrrp
}

/// Makes a network from [`Fleet::route_to_outside`] unreachable for some nodes.
#[derive(Debug)]
pub struct LostRoute {
    nodes: Vec<usize>,
    network: &'static str,
    loss: RouteLoss,
}

impl LostRoute {
    pub fn new(nodes: &[usize], network: &'static str, loss: RouteLoss) -> Self {
        Self {
            nodes: nodes.to_vec(),
            network,
            loss,
        }
    }
}

impl fmt::Display for LostRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            nodes,
            network,
            loss,
        } = self;
        write!(
            f,
            "nodes {nodes:?} lose their route to {network} ({loss:?})"
        )
    }
}

impl Fault for LostRoute {
    fn inject(&mut self, runner: &FaultRunner) {
        for node in &self.nodes {
            runner.fleet().break_route(*node, self.network, self.loss);
        }
    }

    fn recover(&mut self, runner: &FaultRunner) {
        for node in &self.nodes {
            runner.fleet().restore_route(*node, self.network);
        }
    }

    fn disrupted_nodes(&self) -> BTreeSet<usize> {
        self.nodes.iter().copied().collect()
    }
}

/// Closes a client port in a node's firewall.
#[derive(Debug)]
pub struct ClosedPort {
    pub node: usize,
    pub port: u16,
    pub firewall: Firewall<'static>,
}

impl fmt::Display for ClosedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, port) = (self.node, self.port);
        write!(f, "node {node} closes port {port} ({:?})", self.firewall)
    }
}

impl Fault for ClosedPort {
    fn inject(&mut self, runner: &FaultRunner) {
        let fleet = runner.fleet();
        fleet.close_port(self.node, self.port, self.firewall);
    }

    fn recover(&mut self, runner: &FaultRunner) {
        runner.fleet().open_ports(self.node);
    }

    fn disrupted_nodes(&self) -> BTreeSet<usize> {
        [self.node].into()
    }
}

/// Removes a file from a node's `certificate_dir`.
#[derive(Debug)]
pub struct MissingFile {
    node: usize,
    name: &'static str,
}

impl MissingFile {
    pub fn new(node: usize, name: &'static str) -> Self {
        Self { node, name }
    }

    /// Returns the file's path, and the path at which it waits for the recovery.
    fn paths(&self, runner: &FaultRunner) -> (PathBuf, PathBuf) {
        let home = &runner.fleet().node(self.node).settings().home;
        (
            home.join("certificates").join(self.name),
            home.join(self.name),
        )
    }
}

impl fmt::Display for MissingFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} lacks {}", self.node, self.name)
    }
}

impl Fault for MissingFile {
    fn inject(&mut self, runner: &FaultRunner) {
        let (path, aside) = self.paths(runner);
        fs::rename(path, aside).expect("file should be moved aside");
    }

    fn recover(&mut self, runner: &FaultRunner) {
        let (path, aside) = self.paths(runner);
        fs::rename(aside, path).expect("file should be moved back");
    }
}
