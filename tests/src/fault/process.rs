//! Process faults: kills, suspensions, file descriptor exhaustion and duplicate nodes.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

use super::{Fault, Lasts};
use crate::deadline::wait_until;
use crate::fleet::PATIENCE;
use crate::node::Node;
use crate::process::Process;
use crate::trial::Trial;

/// Kills agents with SIGKILL, and restarts them on recovery.
#[derive(Debug)]
pub struct KilledAgents {
    nodes: Vec<usize>,
}

impl KilledAgents {
    pub fn of(nodes: &[usize]) -> Self {
        Self {
            nodes: nodes.to_vec(),
        }
    }
}

impl fmt::Display for KilledAgents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kill -9 of the agents of nodes {:?}", self.nodes)
    }
}

impl Fault for KilledAgents {
    fn begin(&mut self, runner: &Trial) {
        self.nodes
            .iter()
            .for_each(|node| runner.fleet().kill_agent(*node));
    }

    fn end(&mut self, runner: &Trial) {
        self.nodes
            .iter()
            .for_each(|node| runner.fleet().restart(*node));
    }
}

/// Kills all agents simultaneously with SIGKILL and restarts them.
#[derive(Debug)]
pub struct RestartedAgents {
    have_seeds: bool,
}

impl RestartedAgents {
    /// Restarts the agents with their configured seeds.
    pub fn with_seeds() -> Self {
        Self { have_seeds: true }
    }

    /// Restarts the agents without seeds, so that they must find each other through their stored peer addresses.
    pub fn without_seeds() -> Self {
        Self { have_seeds: false }
    }
}

impl fmt::Display for RestartedAgents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seeds = if self.have_seeds { "with" } else { "without" };
        write!(f, "all agents are killed and started {seeds} seeds")
    }
}

impl Fault for RestartedAgents {
    fn begin(&mut self, runner: &Trial) {
        let fleet = runner.fleet();
        for number in fleet.numbers() {
            fleet.node(number).tell_seeds(self.have_seeds);
            fleet.node(number).agent_process().signal(Signal::KILL);
        }
        for number in fleet.numbers() {
            fleet.restart(number);
        }
    }

    fn end(&mut self, runner: &Trial) {
        let fleet = runner.fleet();
        for number in fleet.numbers() {
            fleet.node(number).tell_seeds(true);
        }
    }
}

/// Suspends an agent with SIGSTOP, and resumes it on recovery.
#[derive(Debug)]
pub struct StoppedAgent {
    node: usize,
}

impl StoppedAgent {
    pub fn of(node: usize) -> Self {
        Self { node }
    }
}

impl fmt::Display for StoppedAgent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SIGSTOP of the agent of node {}", self.node)
    }
}

impl Fault for StoppedAgent {
    fn begin(&mut self, runner: &Trial) {
        runner.fleet().stop(self.node);
    }

    fn end(&mut self, runner: &Trial) {
        runner.fleet().go_on(self.node);
    }
}

/// Kills a node's HAProxy with SIGKILL. The agent must restart it.
#[derive(Debug)]
pub struct KilledHaproxy {
    node: usize,
}

impl KilledHaproxy {
    pub fn of(node: usize) -> Self {
        Self { node }
    }
}

impl fmt::Display for KilledHaproxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kill -9 of the HAProxy of node {}", self.node)
    }
}

impl Fault for KilledHaproxy {
    fn begin(&mut self, runner: &Trial) {
        let node = runner.fleet().node(self.node);
        node.haproxies().iter().for_each(Process::kill);
        wait_until("the agent restarts HAProxy", PATIENCE, || {
            runner.fleet().ask(self.node).is_ok()
        });
    }

    fn end(&mut self, _: &Trial) {}

    fn costs_traffic_of(&self) -> BTreeSet<usize> {
        [self.node].into()
    }
}

/// Suspends a node's HAProxy with SIGSTOP, and resumes it on recovery.
#[derive(Debug)]
pub struct StoppedHaproxy {
    node: usize,
    stopped: Vec<Process>,
}

impl StoppedHaproxy {
    pub fn of(node: usize) -> Self {
        Self {
            node,
            stopped: Vec::new(),
        }
    }
}

impl fmt::Display for StoppedHaproxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SIGSTOP of the HAProxy of node {}", self.node)
    }
}

impl Fault for StoppedHaproxy {
    fn begin(&mut self, runner: &Trial) {
        self.stopped = runner.fleet().node(self.node).haproxies();
        self.stopped
            .iter()
            .for_each(|process| process.signal(Signal::STOP));
    }

    fn end(&mut self, _: &Trial) {
        self.stopped
            .drain(..)
            .for_each(|process| process.signal(Signal::CONT));
    }

    fn costs_traffic_of(&self) -> BTreeSet<usize> {
        [self.node].into()
    }
}

/// Lowers a running agent's file descriptor limit, so that it cannot open files or accept connections.
#[derive(Debug)]
pub struct FewDescriptors {
    node: usize,
    before: Option<(Process, u64)>,
}

impl FewDescriptors {
    pub fn of(node: usize) -> Self {
        Self { node, before: None }
    }
}

impl fmt::Display for FewDescriptors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the agent of node {} runs out of file descriptors",
            self.node
        )
    }
}

impl Fault for FewDescriptors {
    fn begin(&mut self, runner: &Trial) {
        let process = runner.fleet().node(self.node).agent_process();
        let open = fs::read_dir(format!("/proc/{}/fd", process.pid)).expect("agent's file descriptors should be listable");
        let original_limit = limit(&process, open.count() as u64);
        self.before = Some((process, original_limit));
    }

    fn end(&mut self, _: &Trial) {
        if let Some((process, original_limit)) = self.before.take() {
            limit(&process, original_limit);
        }
    }
}

/// Sets the soft file descriptor limit of `process` and returns the previous one. The process inherited its hard limit
/// from the test.
fn limit(process: &Process, descriptors: u64) -> u64 {
    let pid = i32::try_from(process.pid).ok().and_then(Pid::from_raw);
    let limit = Rlimit {
        current: Some(descriptors),
        maximum: getrlimit(Resource::Nofile).maximum,
    };
    let previous = prlimit(pid, Resource::Nofile, limit);
    let previous = previous.expect("prlimit should succeed on a child process");
    previous.current.unwrap_or(descriptors)
}

/// Starts a second machine with a node's ID and a valid certificate. The fleet must reject the duplicate and keep the
/// original.
#[derive(Debug)]
pub struct Twin {
    node: usize,
    twin: Option<Node>,
}

impl Twin {
    pub fn of(node: usize) -> Self {
        Self { node, twin: None }
    }
}

impl fmt::Display for Twin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a second machine uses the ID of node {}", self.node)
    }
}

impl Fault for Twin {
    fn begin(&mut self, runner: &Trial) {
        let fleet = runner.fleet();
        let duplicate = fleet.twin(self.node);
        duplicate.start_agent();
        duplicate.wait_logged("looks like its clone");
        self.twin = Some(duplicate);
    }

    fn end(&mut self, _: &Trial) {
        self.twin = None;
    }

    fn lasts(&self) -> Lasts {
        Lasts::For(Duration::ZERO)
    }
}
