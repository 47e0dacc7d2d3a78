//! Aggregates traffic counters over all HAProxy processes, across reloads. The *active* process accepts new
//! connections, while *old* processes finish theirs. The *first query* is the agent's first reading of the counters.

use std::collections::BTreeMap;

use hafleet_statistics::TrafficTotals;

use super::OldProcess;
use crate::process::ProcessId;

/// The client traffic of a node's HAProxy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeTraffic {
    /// The totals over all processes. `requests` and `errors` count from the first query. They include processes that
    /// have exited, so they never decrease.
    pub total: TrafficTotals,
    /// The open connections of each old process, by PID. They are included in `total`.
    pub old: BTreeMap<u32, u64>,
    /// Whether there is an active process.
    pub is_serving: bool,
}

impl NodeTraffic {
    pub fn old_connections(&self) -> u64 {
        self.old.values().sum()
    }

    /// Returns the number of connections to the active process.
    pub fn serving_connections(&self) -> u64 {
        self.total
            .connections
            .saturating_sub(self.old_connections())
    }

    /// Adds the connections of the old `processes` that are missing from `self.old`. A process is missing if it was
    /// soft-stopped before the first query.
    #[must_use]
    pub fn with_old_processes(mut self, processes: &[OldProcess]) -> Self {
        for process in processes {
            self.old.entry(process.pid).or_insert_with(|| {
                let connections = u64::from(process.connections);
                self.total.connections += connections;
                connections
            });
        }
        self
    }
}

/// Combines per-process counters, each of which starts at 0, into monotonic totals.
#[derive(Debug, Default)]
pub(super) struct TrafficAccumulator {
    /// The most recent counters of each process.
    last: BTreeMap<ProcessId, TrafficTotals>,
    /// The requests and errors of processes that have exited, plus those counted before any counter reset.
    exited: TrafficTotals,
    /// The totals at the first query, which are subtracted from later results.
    baseline: Option<TrafficTotals>,
}

impl TrafficAccumulator {
    pub(super) fn record_final(&mut self, process: ProcessId, counters: TrafficTotals) {
        self.last.insert(process, counters);
    }

    /// Records the `current` counters of all live processes and returns the totals.
    pub(super) fn sum(&mut self, current: BTreeMap<ProcessId, TrafficTotals>) -> TrafficTotals {
        for (process, last) in std::mem::take(&mut self.last) {
            // If the process has exited or `clear counters all` has reset it, carry over its last counts.
            if current
                .get(&process)
                .is_none_or(|current| current.requests < last.requests)
            {
                self.exited.requests += last.requests;
                self.exited.errors += last.errors;
            }
        }
        let mut total = self.exited;
        for counters in current.values() {
            total.add(*counters);
        }
        self.last = current;
        let baseline = *self.baseline.get_or_insert(total);
        TrafficTotals {
            requests: total.requests.saturating_sub(baseline.requests),
            errors: total.errors.saturating_sub(baseline.errors),
            ..total
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(pid: u32) -> ProcessId {
        ProcessId { pid, started: 1 }
    }

    fn counters(connections: u64, requests: u64, errors: u64) -> TrafficTotals {
        TrafficTotals {
            connections,
            request_rate: 1,
            requests,
            errors,
        }
    }

    #[test]
    fn totals_are_monotonic_across_processes() {
        let mut accumulator = TrafficAccumulator::default();
        // Takes the counters by PID, and returns the totals as `(connections, requests, errors)`.
        let mut sum = |current: &[(u32, TrafficTotals)]| {
            let current = current
                .iter()
                .map(|(pid, counters)| (process(*pid), *counters));
            let total = accumulator.sum(current.collect());
            (total.connections, total.requests, total.errors)
        };
        // The process served requests before the first query.
        assert_eq!(sum(&[(7, counters(3, 1_000, 50))]), (3, 0, 0));
        assert_eq!(sum(&[(7, counters(3, 1_010, 51))]), (3, 10, 1));
        // A reload starts process 8. Process 7 drains and then exits.
        let both = [(7, counters(2, 1_012, 51)), (8, counters(1, 5, 0))];
        assert_eq!(sum(&both), (3, 17, 1));
        assert_eq!(sum(&[(8, counters(1, 6, 0))]), (1, 18, 1));
        // Process 8 crashes and process 9 replaces it.
        assert_eq!(sum(&[]), (0, 18, 1));
        assert_eq!(sum(&[(9, counters(0, 2, 2))]), (0, 20, 3));
        // The counters of process 9 are reset.
        assert_eq!(sum(&[(9, counters(0, 1, 0))]), (0, 21, 3));
    }

    #[test]
    fn final_counters_are_included() {
        let mut accumulator = TrafficAccumulator::default();
        accumulator.sum(BTreeMap::new());
        accumulator.sum([(process(7), counters(1, 10, 0))].into());
        accumulator.record_final(process(7), counters(0, 12, 1));
        let total = accumulator.sum([(process(8), counters(0, 1, 0))].into());
        assert_eq!(
            (total.connections, total.requests, total.errors),
            (0, 13, 1)
        );
    }

    #[test]
    fn old_processes_are_counted_once() {
        let old = |pid, connections| OldProcess {
            pid,
            age: std::time::Duration::ZERO,
            connections,
            hard_stop_at: None,
        };
        let traffic = NodeTraffic {
            total: counters(5, 0, 0),
            // Process 7 is already counted with 2 connections, so only the 3 connections of process 6 are added.
            old: [(7, 2)].into(),
            is_serving: true,
        };
        let traffic = traffic.with_old_processes(&[old(7, 4), old(6, 3)]);
        assert_eq!(
            (traffic.total.connections, traffic.old_connections()),
            (8, 5)
        );
    }
}
