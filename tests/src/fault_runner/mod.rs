//! Injects faults into a fleet under load, and checks that the fleet recovers.
//!
//! During a fault, each HAProxy receives requests at a constant rate, and a background thread keeps applying specs.
//! Each apply is a *write*. Each spec sets a unique *marker* header, so a response shows which spec the node serves.
//!
//! After the fault, the fleet must *settle*: it accepts a write, all nodes serve that spec, and all nodes agree on one
//! leader. The [`FaultReport`] lists the impact of the fault and any violated guarantees.

mod report;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use hafleet_api::v1::{self, apply_status::State, node_status::Liveness};

use crate::deadline::{poll_delay, sleep, wait_until};
use crate::fault::{Fault, FaultDuration};
use crate::fleet::{FLEET_TIMEOUT, Fleet, leadership};
use crate::load::{Load, LoadPlan};
use crate::spec::MARKER_HEADER;

pub use report::FaultReport;
use writes::{AcknowledgedWrite, WriteLog};

/// Requests per second to each HAProxy.
const REQUEST_RATE: u32 = 30;
/// How long to wait for all nodes to serve an acknowledged write before retrying with a new write.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(20);

/// A fleet and the log of the writes made to it while faults are injected.
pub struct FaultRunner {
    fleet: Fleet,
    writes: WriteLog,
}

impl FaultRunner {
    /// Starts three nodes that support disk and clock faults, and applies an initial spec.
    pub fn start() -> Self {
        let machines = Fleet::builder().breakable_machines();
        Self::new(machines.settings(crate::clock::exclude_haproxy).start())
    }

    /// Applies an initial spec and waits until `fleet` has settled.
    pub fn new(fleet: Fleet) -> Self {
        Self::with_spec(fleet, Fleet::spec, &[])
    }

    /// Like [`Self::new`], but each write applies the result of `spec` with the additional `arguments`. `spec` receives
    /// the marker, and must serve it like [`Fleet::spec`].
    pub fn with_spec(
        fleet: Fleet,
        spec: impl Fn(&Fleet, &str) -> String + Send + Sync + 'static,
        arguments: &'static [&'static str],
    ) -> Self {
        let runner = Self {
            fleet,
            writes: WriteLog::new(Box::new(spec), arguments),
        };
        if let Err(reason) = runner.wait_settled() {
            panic!("the fleet did not serve its initial spec: {reason}");
        }
        runner
    }

    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// Injects `fault`, recovers from it, and reports the impact.
    pub fn run_fault(&self, fault: &mut dyn Fault) -> FaultReport {
        let disrupted_nodes = fault.disrupted_nodes();
        self.run_scenario(&fault.to_string(), &disrupted_nodes, || {
            fault.inject(self);
            match fault.duration() {
                FaultDuration::UntilWrites(count) => self.wait_for_writes(count),
                FaultDuration::Fixed(duration) => sleep(duration),
            }
            fault.recover(self);
        })
    }

    /// Runs `faults` in sequence with [`Self::run_fault`].
    ///
    /// # Panics
    /// Panics if a fault violates a guarantee.
    #[track_caller]
    pub fn assert_survives(&self, faults: impl IntoIterator<Item = Box<dyn Fault>>) {
        for mut fault in faults {
            let report = self.run_fault(&mut *fault);
            eprintln!("{report}");
            report.assert_no_violations();
        }
    }

    /// Runs `scenario` under load and continuous writes, and reports its impact. Only `disrupted_nodes` may lose
    /// requests. `name` labels the report.
    pub fn run_scenario<'c>(
        &self,
        name: &str,
        disrupted_nodes: impl IntoIterator<Item = &'c usize>,
        scenario: impl FnOnce(),
    ) -> FaultReport {
        let loads: BTreeMap<_, _> = self
            .fleet
            .node_numbers()
            .into_iter()
            .map(|number| (number, self.start_load(number)))
            .collect();
        let counts_before = self.writes.counts();
        self.while_writing(scenario);
        let report = self.check_recovery(name);
        FaultReport {
            traffic: loads
                .into_iter()
                .map(|(number, load)| (number, load.stop()))
                .collect(),
            disrupted_nodes: disrupted_nodes.into_iter().copied().collect(),
            writes: report.writes - counts_before,
            ..report
        }
    }

    /// Waits until the fleet has settled, and checks for lost writes and leftovers. The report has no traffic.
    pub fn check_recovery(&self, name: &str) -> FaultReport {
        FaultReport {
            fault: name.to_owned(),
            settled: self.wait_settled(),
            traffic: BTreeMap::new(),
            disrupted_nodes: BTreeSet::new(),
            writes: self.writes.counts(),
            lost_writes: self.poll_lost_writes(),
            leftovers: self.leftovers(),
        }
    }

    /// Tries once to apply a new spec through any node. Returns its revision if the fleet acknowledges it.
    pub fn write(&self) -> Option<String> {
        let numbers = self.fleet.node_numbers();
        let write = self.writes.attempt(&self.fleet, &numbers, &[]);
        write.ok().map(|write| write.revision)
    }

    /// Applies a new spec, retrying until the fleet accepts it, and returns its revision. `numbers` selects the nodes
    /// that `hafleet apply` may connect to, and `arguments` are extra arguments for that command.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn write_with_retry(&self, numbers: &[usize], arguments: &[&str]) -> String {
        let start = Instant::now();
        loop {
            match self.writes.attempt(&self.fleet, numbers, arguments) {
                Ok(write) => return write.revision,
                Err(output) if start.elapsed() > FLEET_TIMEOUT => {
                    panic!("no write was accepted: {output}")
                }
                Err(_) => poll_delay(),
            }
        }
    }

    fn start_load(&self, number: usize) -> Load {
        let plan = LoadPlan {
            targets: vec![self.fleet.node(number).traffic_address()],
            rate: REQUEST_RATE,
        };
        Load::start(self.fleet.outside(), plan)
    }

    /// Runs `scenario` while a background thread applies specs back to back.
    fn while_writing(&self, scenario: impl FnOnce()) {
        struct StopOnDrop<'a>(&'a AtomicBool);
        impl Drop for StopOnDrop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let is_stopped = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_stopped.load(Ordering::Relaxed) {
                    // Writes may fail during a fault.
                    self.write();
                    poll_delay();
                }
            });
            // Stop the writer even if the scenario panics.
            let _stop = StopOnDrop(&is_stopped);
            scenario();
        });
    }

    fn wait_for_writes(&self, count: usize) {
        let target = self.writes.counts().acknowledged + count;
        wait_until("the fleet keeps accepting writes", FLEET_TIMEOUT, || {
            self.writes.counts().acknowledged >= target
        });
    }

    /// Applies specs until the fleet settles on one of them. Returns the elapsed time.
    fn wait_settled(&self) -> Result<Duration, String> {
        let start = Instant::now();
        let mut reason = String::new();
        while start.elapsed() < FLEET_TIMEOUT {
            let write = match self
                .writes
                .attempt(&self.fleet, &self.fleet.node_numbers(), &[])
            {
                Ok(write) => write,
                Err(output) => {
                    reason = output.to_string();
                    poll_delay();
                    continue;
                }
            };
            // Wait for the fleet to settle on `write`. A delayed earlier write may still supersede `write`. In that
            // case the inner loop times out, and the outer loop makes a new write.
            let written_at = Instant::now();
            while written_at.elapsed() < PROPAGATION_TIMEOUT {
                match self.unsettled_reason(&write) {
                    None => return Ok(start.elapsed()),
                    Some(latest) => reason = latest,
                }
                poll_delay();
            }
        }
        Err(reason)
    }

    fn unsettled_reason(&self, write: &AcknowledgedWrite) -> Option<String> {
        for number in self.fleet.node_numbers() {
            let response = self.fleet.http_get(number);
            let marker = response
                .as_ref()
                .ok()
                .and_then(|response| response.header(MARKER_HEADER));
            if marker != Some(&write.marker) {
                return Some(format!(
                    "node {number}: got {response:?}; expected marker {}",
                    write.marker
                ));
            }
        }
        let mut leaders = Vec::new();
        for number in self.fleet.node_numbers() {
            let status = match self.fleet.status_of(number) {
                Ok(status) => status,
                Err(reason) => return Some(reason),
            };
            if !self.is_node_settled(number, &status, &write.revision) {
                return Some(format!("node {number}: {status:#?}"));
            }
            leaders.push(leadership(&status));
        }
        let is_agreed = leaders.windows(2).all(|pair| pair[0] == pair[1]);
        let has_common_leader = is_agreed && !leaders[0].leader_id.is_empty();
        (!has_common_leader).then(|| format!("leaders: {leaders:?}"))
    }

    fn is_node_settled(&self, number: usize, status: &v1::FleetStatus, revision: &str) -> bool {
        let is_live = |node: &&v1::NodeStatus| node.liveness() == Liveness::Live;
        let live_count = status.nodes.iter().filter(is_live).count();
        let local_node = status
            .nodes
            .iter()
            .find(|node| node.id == self.fleet.node(number).id());
        let apply = local_node
            .and_then(|node| node.apply.clone())
            .unwrap_or_default();
        live_count == self.fleet.node_numbers().len()
            && apply.state() == State::Applied
            && apply.revision == revision
    }

    /// Returns the lost writes. Every node must list each acknowledged write, either in its history or as a conflict.
    /// A write is lost if a node still does not list it after [`FLEET_TIMEOUT`].
    fn poll_lost_writes(&self) -> Vec<String> {
        let start = Instant::now();
        loop {
            let lost: Vec<_> = self
                .fleet
                .node_numbers()
                .into_iter()
                .flat_map(|number| self.writes.missing_on(&self.fleet, number))
                .collect();
            if lost.is_empty() || start.elapsed() > FLEET_TIMEOUT {
                return lost;
            }
            poll_delay();
        }
    }

    /// Lists the firewall rules that still block traffic, and any panics in the logs.
    fn leftovers(&self) -> Vec<String> {
        let node_leftovers = |number: usize| {
            let node = self.fleet.node(number);
            let mut leftovers = report::blocking_rules(node.namespace());
            if node.log_tail(usize::MAX).contains("panicked at") {
                leftovers.push("a panic in the log".to_owned());
            }
            leftovers
                .into_iter()
                .map(move |leftover| format!("node {number}: {leftover}"))
        };
        self.fleet
            .node_numbers()
            .into_iter()
            .flat_map(node_leftovers)
            .collect()
    }
}
