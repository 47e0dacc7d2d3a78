//! Process faults: kills, suspensions, file descriptor exhaustion and duplicate nodes.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

use super::{Fault, FaultDuration};
use crate::deadline::{sleep, wait_until};
use crate::fault_runner::FaultRunner;
use crate::fleet::{FLEET_TIMEOUT, Fleet};
use crate::node::Node;
use crate::process::Process;

/// Kills agents with SIGKILL, and restarts them on recovery.
#[derive(Debug)]
pub struct KilledAgents {
    nodes: Vec<usize>,
}

impl KilledAgents {
    pub fn new(nodes: &[usize]) -> Self {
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
    fn inject(&mut self, runner: &FaultRunner) {
        self.nodes
            .iter()
            .for_each(|node| runner.fleet().kill_agent(*node));
    }

    fn recover(&mut self, runner: &FaultRunner) {
        self.nodes
            .iter()
            .for_each(|node| runner.fleet().restart_agent(*node));
    }
}

/// Kills all agents simultaneously with SIGKILL and restarts them.
#[derive(Debug)]
pub struct RestartedAgents {
    keeps_seeds: bool,
}

impl RestartedAgents {
    pub fn with_seeds() -> Self {
        Self { keeps_seeds: true }
    }

    /// Restarts the agents without seeds, which are the peer addresses in their configuration. The agents must then
    /// find each other through the addresses in their stores.
    pub fn without_seeds() -> Self {
        Self { keeps_seeds: false }
    }
}

impl fmt::Display for RestartedAgents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seeds = if self.keeps_seeds { "with" } else { "without" };
        write!(f, "all agents are killed and started {seeds} seeds")
    }
}

impl Fault for RestartedAgents {
    fn inject(&mut self, runner: &FaultRunner) {
        let fleet = runner.fleet();
        for number in fleet.node_numbers() {
            fleet.node(number).set_seeds_enabled(self.keeps_seeds);
            fleet.node(number).agent_process().signal(Signal::KILL);
        }
        for number in fleet.node_numbers() {
            fleet.restart_agent(number);
        }
    }

    fn recover(&mut self, runner: &FaultRunner) {
        let fleet = runner.fleet();
        for number in fleet.node_numbers() {
            fleet.node(number).set_seeds_enabled(true);
        }
    }
}

/// Suspends an agent with SIGSTOP, and resumes it on recovery.
#[derive(Debug)]
pub struct SuspendedAgent {
    node: usize,
}

impl SuspendedAgent {
    pub fn new(node: usize) -> Self {
        Self { node }
    }
}

impl fmt::Display for SuspendedAgent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SIGSTOP of the agent of node {}", self.node)
    }
}

impl Fault for SuspendedAgent {
    fn inject(&mut self, runner: &FaultRunner) {
        runner.fleet().suspend_agent(self.node);
    }

    fn recover(&mut self, runner: &FaultRunner) {
        runner.fleet().resume_agent(self.node);
    }
}

/// Kills a node's HAProxy with SIGKILL. The agent must restart it.
#[derive(Debug)]
pub struct KilledHaproxy {
    node: usize,
}

impl KilledHaproxy {
    pub fn new(node: usize) -> Self {
        Self { node }
    }
}

impl fmt::Display for KilledHaproxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kill -9 of the HAProxy of node {}", self.node)
    }
}

impl Fault for KilledHaproxy {
    fn inject(&mut self, runner: &FaultRunner) {
        let node = runner.fleet().node(self.node);
        node.haproxy_processes().iter().for_each(Process::kill);
        wait_until("the agent restarts HAProxy", FLEET_TIMEOUT, || {
            runner.fleet().http_get(self.node).is_ok()
        });
    }

    /// Does nothing, because `inject` has already waited for the restart.
    fn recover(&mut self, _: &FaultRunner) {}

    fn disrupted_nodes(&self) -> BTreeSet<usize> {
        [self.node].into()
    }
}

/// Suspends a node's HAProxy with SIGSTOP, and resumes it on recovery.
#[derive(Debug)]
pub struct SuspendedHaproxy {
    node: usize,
    suspended: Vec<Process>,
}

impl SuspendedHaproxy {
    /// HAProxy is suspended after this time even without a change, because another fault may prevent writes.
    const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

    pub fn new(node: usize) -> Self {
        Self {
            node,
            suspended: Vec::new(),
        }
    }

    pub fn suspend(&mut self, fleet: &Fleet) {
        self.select_processes(fleet.node(self.node));
        self.signal(Signal::STOP);
    }

    /// Waits until the agent starts to write the next configuration, and then suspends HAProxy.
    pub fn suspend_during_reload(&mut self, fleet: &Fleet) {
        let node = fleet.node(self.node);
        // Listing processes is too slow to do once the reload has started.
        self.select_processes(node);
        let directory = node.settings().data_dir().join("haproxy");
        let modified_at = || {
            fs::metadata(&directory)
                .and_then(|meta| meta.modified())
                .ok()
        };
        let (before, start) = (modified_at(), Instant::now());
        while modified_at() == before && start.elapsed() < Self::CHANGE_TIMEOUT {
            sleep(Duration::from_millis(1));
        }
        self.signal(Signal::STOP);
    }

    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn select_processes(&mut self, node: &Node) {
        self.suspended = node.haproxy_processes();
        // `haproxy -c` validates a write. Suspending it would block all writes until the validation times out.
        self.suspended
            .retain(|process| !process.arguments().iter().any(|argument| argument == "-c"));
    }

    fn signal(&self, signal: Signal) {
        self.suspended
            .iter()
            .for_each(|process| process.signal(signal));
    }
}

impl fmt::Display for SuspendedHaproxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SIGSTOP of the HAProxy of node {}", self.node)
    }
}

impl Fault for SuspendedHaproxy {
    fn inject(&mut self, runner: &FaultRunner) {
        self.suspend(runner.fleet());
    }

    fn recover(&mut self, _: &FaultRunner) {
        self.resume();
    }

    fn disrupted_nodes(&self) -> BTreeSet<usize> {
        [self.node].into()
    }
}

/// Suspends a node's HAProxy when its agent starts to write the next configuration.
#[derive(Debug)]
pub struct HangDuringReload(SuspendedHaproxy);

impl HangDuringReload {
    pub fn new(node: usize) -> Self {
        Self(SuspendedHaproxy::new(node))
    }
}

impl fmt::Display for HangDuringReload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} during a reload", self.0)
    }
}

impl Fault for HangDuringReload {
    fn inject(&mut self, runner: &FaultRunner) {
        self.0.suspend_during_reload(runner.fleet());
    }

    fn recover(&mut self, runner: &FaultRunner) {
        self.0.recover(runner);
    }

    fn disrupted_nodes(&self) -> BTreeSet<usize> {
        self.0.disrupted_nodes()
    }
}

/// Lowers a running agent's file descriptor limit, so that it cannot open files or accept connections.
#[derive(Debug)]
pub struct FdExhaustion {
    node: usize,
    /// The agent's process and its limit before the fault.
    original_limit: Option<(Process, u64)>,
}

impl FdExhaustion {
    pub fn new(node: usize) -> Self {
        Self {
            node,
            original_limit: None,
        }
    }
}

impl fmt::Display for FdExhaustion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the agent of node {} runs out of file descriptors",
            self.node
        )
    }
}

impl Fault for FdExhaustion {
    fn inject(&mut self, runner: &FaultRunner) {
        let process = runner.fleet().node(self.node).agent_process();
        let open_descriptors = fs::read_dir(format!("/proc/{}/fd", process.pid))
            .expect("agent's file descriptors should be listable");
        let original_limit = set_fd_limit(&process, open_descriptors.count() as u64);
        self.original_limit = Some((process, original_limit));
    }

    fn recover(&mut self, _: &FaultRunner) {
        if let Some((process, original_limit)) = self.original_limit.take() {
            set_fd_limit(&process, original_limit);
        }
    }
}

/// Sets the soft file descriptor limit of `process` and returns the previous soft limit.
fn set_fd_limit(process: &Process, descriptors: u64) -> u64 {
    let pid = i32::try_from(process.pid).ok().and_then(Pid::from_raw);
    let limit = Rlimit {
        current: Some(descriptors),
        // Leave the hard limit unchanged. `process` inherited it from the test process, so both have the same value.
        maximum: getrlimit(Resource::Nofile).maximum,
    };
    let previous = prlimit(pid, Resource::Nofile, limit);
    let previous = previous.expect("prlimit should succeed on a child process");
    // `None` means that the previous limit was unlimited. In that case, return the new limit.
    previous.current.unwrap_or(descriptors)
}

/// Starts a second machine with an existing node's ID and a valid certificate. The fleet must reject this duplicate and
/// keep the original node.
#[derive(Debug)]
pub struct DuplicateNode {
    node: usize,
    duplicate: Option<Node>,
}

impl DuplicateNode {
    pub fn new(node: usize) -> Self {
        Self {
            node,
            duplicate: None,
        }
    }
}

impl fmt::Display for DuplicateNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a second machine uses the ID of node {}", self.node)
    }
}

impl Fault for DuplicateNode {
    fn inject(&mut self, runner: &FaultRunner) {
        let fleet = runner.fleet();
        let duplicate = fleet.duplicate_node(self.node);
        duplicate.start_agent();
        // The duplicate logs this message when the fleet rejects it.
        duplicate.wait_logged("looks like its clone");
        self.duplicate = Some(duplicate);
    }

    fn recover(&mut self, _: &FaultRunner) {
        // Dropping the node destroys the second machine.
        self.duplicate = None;
    }

    fn duration(&self) -> FaultDuration {
        FaultDuration::Fixed(Duration::ZERO)
    }
}
