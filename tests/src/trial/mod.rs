//! Injects faults into a fleet under load, and checks that the fleet recovers.
//!
//! During a fault, each HAProxy receives requests at a constant rate, and a writer applies specs back to back.
//! Afterwards the fleet must settle: it accepts a write, all nodes serve that write, and all agree on one leader. The
//! [`FaultReport`] lists the impact of the fault and any violated guarantees.

mod verdict;
mod writes;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use hafleet_api::v1::{self, apply_status::State, node_status::Liveness};

use crate::deadline::{pause, wait_until, while_it_lasts};
use crate::fault::{Fault, Lasts};
use crate::fleet::{Fleet, PATIENCE, leadership};
use crate::load::{Load, Plan};
use crate::spec::MARKER;

pub use verdict::Verdict;
use writes::{Write, Writes};

/// Requests per second to each HAProxy.
const RATE: u32 = 30;
/// The time allowed for an acknowledged write to be served by all nodes, before another write is attempted.
const SERVED: Duration = Duration::from_secs(20);

/// A fleet and the log of the writes made to it while faults are injected.
#[derive(Debug)]
pub struct Trial {
    fleet: Fleet,
    writes: Writes,
}

impl Trial {
    /// Starts a three-node fleet with breakable machines that serves an initial spec.
    pub fn begin() -> Self {
        Self::of(Fleet::builder().breakable_machines().start())
    }

    /// Applies an initial spec to `fleet` and waits until it has settled.
    pub fn of(fleet: Fleet) -> Self {
        let runner = Self {
            fleet,
            writes: Writes::default(),
        };
        if let Err(reason) = runner.settle() {
            panic!("the fleet did not serve its initial spec: {reason}");
        }
        runner
    }

    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// Injects `fault`, recovers from it, and reports the impact.
    pub fn suffer(&self, fault: &mut dyn Fault) -> Verdict {
        let disrupted_nodes = fault.costs_traffic_of();
        self.judge(&fault.to_string(), &disrupted_nodes, || {
            fault.begin(self);
            match fault.lasts() {
                Lasts::Writes(count) => self.wait_written(count),
                Lasts::For(duration) => while_it_lasts(Instant::now(), duration, || {}),
            }
            fault.end(self);
        })
    }

    /// Runs `faults` in sequence with [`Self::run_fault`].
    ///
    /// # Panics
    /// Panics if a fault violates a guarantee.
    #[track_caller]
    pub fn bear(&self, faults: impl IntoIterator<Item = Box<dyn Fault>>) {
        for mut fault in faults {
            let report = self.suffer(&mut *fault);
            eprintln!("{report}");
            report.assert_kept();
        }
    }

    /// Runs `scenario` under load and continuous writes, and reports its impact under `name`. Only `disrupted_nodes`
    /// may lose requests.
    pub fn judge<'c>(
        &self,
        name: &str,
        disrupted_nodes: impl IntoIterator<Item = &'c usize>,
        scenario: impl FnOnce(),
    ) -> Verdict {
        let loads: BTreeMap<_, _> = self
            .fleet
            .numbers()
            .into_iter()
            .map(|number| (number, self.load(number)))
            .collect();
        let before = self.writes.counted();
        self.while_writing(scenario);
        let settled = self.settle();
        let traffic = loads
            .into_iter()
            .map(|(number, load)| (number, load.stop()))
            .collect();
        Verdict {
            fault: name.to_owned(),
            settled,
            traffic,
            costs_traffic_of: disrupted_nodes.into_iter().copied().collect(),
            writes: self.writes.counted() - before,
            lost: self.lost_writes(),
            remains: self.remains(),
        }
    }

    /// Applies a new spec through the nodes `numbers`, retrying until it is accepted, and returns its revision.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn write_when_taken(&self, numbers: &[usize], arguments: &[&str]) -> String {
        let start = Instant::now();
        loop {
            match self.writes.attempt(&self.fleet, numbers, arguments) {
                Ok(write) => return write.revision,
                Err(output) if start.elapsed() > PATIENCE => {
                    panic!("no write was accepted: {output}")
                }
                Err(_) => pause(),
            }
        }
    }

    fn load(&self, number: usize) -> Load {
        let plan = Plan {
            targets: vec![self.fleet.node(number).traffic()],
            rate: RATE,
        };
        Load::start(self.fleet.outside(), plan)
    }

    fn while_writing(&self, scenario: impl FnOnce()) {
        struct Stop<'a>(&'a AtomicBool);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let is_stopped = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_stopped.load(Ordering::Relaxed) {
                    let _ = self.writes.attempt(&self.fleet, &self.fleet.numbers(), &[]);
                    pause();
                }
            });
            // Stop the writer even if the scenario panics.
            let _stop = Stop(&is_stopped);
            scenario();
        });
    }

    fn wait_written(&self, count: usize) {
        let target = self.writes.counted().acknowledged + count;
        wait_until("the fleet keeps accepting writes", PATIENCE, || {
            self.writes.counted().acknowledged >= target
        });
    }

    /// Waits until a write is accepted, every node serves it, and all agree on one leader. Returns the time that this
    /// took.
    fn settle(&self) -> Result<Duration, String> {
        let start = Instant::now();
        let mut reason = String::new();
        while start.elapsed() < PATIENCE {
            let write = match self.writes.attempt(&self.fleet, &self.fleet.numbers(), &[]) {
                Ok(write) => write,
                Err(output) => {
                    reason = output.to_string();
                    pause();
                    continue;
                }
            };
            // A write that was in flight when the fault ended may supersede this one.
            let written_at = Instant::now();
            while written_at.elapsed() < SERVED {
                match self.disagreement(&write) {
                    None => return Ok(start.elapsed()),
                    Some(disagreement) => reason = disagreement,
                }
                pause();
            }
        }
        Err(reason)
    }

    /// Returns the reason why the fleet has not yet converged on `write` and a leader, if any.
    fn disagreement(&self, write: &Write) -> Option<String> {
        for number in self.fleet.numbers() {
            let response = self.fleet.ask(number);
            let marker = response
                .as_ref()
                .ok()
                .and_then(|response| response.header(MARKER));
            if marker != Some(&write.marker) {
                return Some(format!("node {number}: got {response:?}; expected marker {}", write.marker));
            }
        }
        let mut leaders = Vec::new();
        for number in self.fleet.numbers() {
            let status = match self.fleet.status_of(number) {
                Ok(status) => status,
                Err(reason) => return Some(reason),
            };
            if !self.is_settled(number, &status, &write.revision) {
                return Some(format!("node {number}: {status:#?}"));
            }
            leaders.push(leadership(&status));
        }
        let is_agreed = leaders.windows(2).all(|pair| pair[0] == pair[1]);
        (!is_agreed || leaders[0].0.is_empty()).then(|| format!("leaders: {leaders:?}"))
    }

    fn is_settled(&self, number: usize, status: &v1::FleetStatus, revision: &str) -> bool {
        let is_live = |node: &&v1::NodeStatus| node.liveness() == Liveness::Live;
        let live = status.nodes.iter().filter(is_live).count();
        let local_node = status
            .nodes
            .iter()
            .find(|node| node.id == self.fleet.node(number).id());
        let apply = local_node.and_then(|node| node.apply.clone()).unwrap_or_default();
        live == self.fleet.numbers().len()
            && apply.state() == State::Applied
            && apply.revision == revision
    }

    /// Returns the acknowledged writes that are missing from both the history and the conflicts of some node.
    fn lost_writes(&self) -> Vec<String> {
        let start = Instant::now();
        loop {
            let lost: Vec<_> = self
                .fleet
                .numbers()
                .into_iter()
                .flat_map(|number| self.writes.missing_at(&self.fleet, number))
                .collect();
            if lost.is_empty() || start.elapsed() > PATIENCE {
                return lost;
            }
            pause();
        }
    }

    /// Lists the firewall rules that still block traffic, and any panics in the logs.
    fn remains(&self) -> Vec<String> {
        let node_leftovers = |number: usize| {
            let node = self.fleet.node(number);
            let mut leftovers = verdict::rules(node.namespace());
            if node.log_tail(usize::MAX).contains("panicked at") {
                leftovers.push("a panic in the log".to_owned());
            }
            leftovers
                .into_iter()
                .map(move |leftover| format!("node {number}: {leftover}"))
        };
        self.fleet.numbers().into_iter().flat_map(node_leftovers).collect()
    }
}
