//! Computes the metrics of one StatsD interval: gauges summed over all HAProxy processes, and counter deltas.
//!
//! The *serving* process is the current HAProxy process. *Old* processes are still draining after a reload.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use hafleet_haproxy::RawStats;
use hafleet_query::{ProcessInfo, Row, RowKind, ServerState, Statistics, statistics};

/// The HAProxy object that a metric describes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Process,
    Frontend(String),
    Backend(String),
    Server { backend: String, name: String },
}

/// A subject and a metric name.
pub(super) type Key = (Subject, &'static str);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct MetricBatch {
    pub(super) gauges: BTreeMap<Key, u64>,
    /// The increase of each counter since the last interval. Unchanged counters are omitted.
    pub(super) counters: BTreeMap<Key, u64>,
}

/// Converts HAProxy's cumulative counters to deltas. It tracks each process separately, because after a reload the new
/// process starts at zero while the old process keeps counting.
#[derive(Debug)]
pub(super) struct CounterTracker {
    started_at: Instant,
    /// The node's client traffic totals at the end of the previous interval.
    previous_clients: statistics::TrafficTotals,
    /// The counters of each HAProxy process at the end of the previous interval.
    previous_by_pid: BTreeMap<u64, BTreeMap<Key, u64>>,
}

/// The gauges that are summed over processes, as `(metric name, show stat column)`.
const SUMMED_GAUGES: [(&str, &str); 2] = [("current_sessions", "scur"), ("queue", "qcur")];

/// The counters, as `(metric name, show stat column)`.
const COUNTERS: [(&str, &str); 7] = [
    ("sessions", "stot"),
    ("bytes_in", "bin"),
    ("bytes_out", "bout"),
    ("connection_errors", "econ"),
    ("responses_2xx", "hrsp_2xx"),
    ("responses_4xx", "hrsp_4xx"),
    ("responses_5xx", "hrsp_5xx"),
];

impl CounterTracker {
    pub(super) fn new() -> Self {
        Self {
            started_at: Instant::now(),
            previous_clients: statistics::TrafficTotals::default(),
            previous_by_pid: BTreeMap::new(),
        }
    }

    /// Returns the metrics of one interval, or `None` if the statistics of the `serving` process cannot be parsed.
    /// `clients` has the node's client traffic totals.
    pub(super) fn next_batch(
        &mut self,
        clients: statistics::TrafficTotals,
        serving: &RawStats,
        old: &[RawStats],
    ) -> Option<MetricBatch> {
        let mut batch = MetricBatch::default();
        let mut pids = BTreeSet::new();
        self.add_process(serving, &mut pids, &mut batch)?;
        for output in old {
            // An old process whose output cannot be parsed is skipped.
            self.add_process(output, &mut pids, &mut batch);
        }
        self.previous_by_pid.retain(|pid, _| pids.contains(pid));

        // Add the node's client traffic. These totals already cover all processes.
        let key = |name| (Subject::Process, name);
        let connections = key("current_connections");
        batch.gauges.insert(connections, clients.connections);
        let previous = std::mem::replace(&mut self.previous_clients, clients);
        let requests = clients.requests.saturating_sub(previous.requests);
        let errors = clients.errors.saturating_sub(previous.errors);
        let deltas = [(key("requests"), requests), (key("errors"), errors)];
        let deltas = deltas.into_iter().filter(|(_, delta)| *delta > 0);
        batch.counters.extend(deltas);
        Some(batch)
    }

    /// Adds one process's metrics to `batch` and its PID to `pids`. The serving process must be added first.
    ///
    /// If HAProxy reloads while the statistics are collected, the same process can appear both as serving and as old.
    /// Its gauges are then added only once.
    fn add_process(
        &mut self,
        output: &RawStats,
        pids: &mut BTreeSet<u64>,
        batch: &mut MetricBatch,
    ) -> Option<()> {
        let info = ProcessInfo::parse(&output.info);
        let statistics = Statistics::parse(&output.stat).ok()?;
        let pid = info.number("Pid")?;
        let is_serving = pids.is_empty();
        let is_first_occurrence = pids.insert(pid);
        let uptime = Duration::from_secs(info.number("Uptime_sec").unwrap_or_default());

        // A process may have started before this run of the agent. An earlier run has then already sent its counts.
        // When such a process is first seen, its totals are only recorded, as the starting point for later deltas.
        let was_sent_by_previous_agent =
            !self.previous_by_pid.contains_key(&pid) && uptime > self.started_at.elapsed();

        if is_serving && let Some(connections) = info.number("CumConns") {
            batch.add_gauge(&Subject::Process, "cum_connections", connections);
        }
        let previous = self.previous_by_pid.entry(pid).or_default();
        for row in statistics.rows() {
            let Some(subject) = Subject::from_row(row) else {
                continue;
            };
            if is_first_occurrence {
                batch.add_summed_gauges(&subject, row);
            }
            if is_serving {
                batch.add_state_gauge(&subject, row);
            }
            for (name, column) in COUNTERS {
                let Some(total) = row.number(column) else {
                    continue;
                };
                let key = (subject.clone(), name);
                let previous_total = previous.insert(key.clone(), total).unwrap_or_default();
                // A total can decrease: if a server is removed and added again, its counters restart at zero.
                let delta = total.checked_sub(previous_total).unwrap_or(total);
                if delta > 0 && !was_sent_by_previous_agent {
                    *batch.counters.entry(key).or_default() += delta;
                }
            }
        }
        Some(())
    }
}

impl MetricBatch {
    fn add_summed_gauges(&mut self, subject: &Subject, row: Row<'_>) {
        for (name, column) in SUMMED_GAUGES {
            if let Some(value) = row.number(column) {
                self.add_gauge(subject, name, value);
            }
        }
    }

    /// Adds the gauge `up` or `active_servers`. These cannot be summed over processes, so `row` must come from the
    /// serving process.
    fn add_state_gauge(&mut self, subject: &Subject, row: Row<'_>) {
        match row.kind() {
            RowKind::Server => {
                let state = ServerState::from_row(row);
                self.add_gauge(subject, "up", u64::from(state == ServerState::Up));
            }
            RowKind::Backend => {
                if let Some(servers) = row.number("act") {
                    self.add_gauge(subject, "active_servers", servers);
                }
            }
            RowKind::Frontend | RowKind::Listener => {}
        }
    }

    fn add_gauge(&mut self, subject: &Subject, name: &'static str, value: u64) {
        *self.gauges.entry((subject.clone(), name)).or_default() += value;
    }
}

impl Subject {
    fn from_row(row: Row<'_>) -> Option<Self> {
        let proxy = row.proxy().to_owned();
        match row.kind() {
            RowKind::Frontend => Some(Self::Frontend(proxy)),
            RowKind::Backend => Some(Self::Backend(proxy)),
            RowKind::Server => Some(Self::Server {
                backend: proxy,
                name: row.service().to_owned(),
            }),
            RowKind::Listener => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process_output(pid: u32, uptime_s: u32, sessions: u32) -> RawStats {
        RawStats {
            stat: format!(
                "# pxname,svname,scur,stot,act,status,weight,type,\n\
                 web,FRONTEND,3,{sessions},,OPEN,,0,\napp,s1,1,20,,UP,1,2,\napp,BACKEND,1,20,1,UP,1,1,\n"
            ),
            info: format!("Pid: {pid}\nUptime_sec: {uptime_s}\nCumConns: 50\n"),
        }
    }

    /// Returns the increase of the frontend's session counter in `batch`.
    fn sessions(batch: &MetricBatch) -> Option<u64> {
        let web = (Subject::Frontend("web".into()), "sessions");
        batch.counters.get(&web).copied()
    }

    fn clients(connections: u64, errors: u64) -> statistics::TrafficTotals {
        statistics::TrafficTotals {
            connections,
            errors,
            ..statistics::TrafficTotals::default()
        }
    }

    #[test]
    fn deltas_include_old_and_new_processes_after_reload() {
        let mut tracker = CounterTracker::new();
        let mut next_batch =
            |serving, old: &[_]| tracker.next_batch(clients(6, 2), &serving, old).unwrap();
        let first = next_batch(process_output(7, 0, 40), &[]);
        assert_eq!(sessions(&first), Some(40));
        assert_eq!(first.counters[&(Subject::Process, "errors")], 2);
        let unchanged = next_batch(process_output(7, 0, 40), &[]);
        assert_eq!((sessions(&unchanged), unchanged.counters.len()), (None, 0));
        // Process 8 is serving, and process 7 is draining.
        let after_reload = next_batch(process_output(8, 0, 5), &[process_output(7, 1, 42)]);
        assert_eq!(
            sessions(&after_reload),
            Some(7),
            "5 new sessions in process 8, and 2 in process 7"
        );
        let connections = (Subject::Process, "current_connections");
        assert_eq!(after_reload.gauges[&connections], 6);
        let server = Subject::Server {
            backend: "app".into(),
            name: "s1".into(),
        };
        assert_eq!(after_reload.gauges[&(server, "up")], 1);
        let after_old_exited = next_batch(process_output(8, 0, 6), &[]);
        assert_eq!(sessions(&after_old_exited), Some(1));
        assert_eq!(tracker.previous_by_pid.len(), 1);
    }

    #[test]
    fn counts_from_before_agent_start_are_not_resent() {
        let mut tracker = CounterTracker::new();
        let mut next_batch = |serving| tracker.next_batch(clients(0, 0), &serving, &[]).unwrap();
        let first = next_batch(process_output(7, 3_600, 1_000_000));
        assert_eq!(sessions(&first), None);
        let next = next_batch(process_output(7, 3_610, 1_000_003));
        assert_eq!(sessions(&next), Some(3));
    }
}
