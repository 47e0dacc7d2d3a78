//! Computes the metrics of one StatsD interval: gauges summed over all HAProxy processes, and counter deltas.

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

/// The previous counter values, by PID. After a reload, the new process starts at zero while the old one keeps
/// counting.
#[derive(Debug)]
pub(super) struct CounterTracker {
    started_at: Instant,
    /// The node's client totals in the last interval.
    clients: statistics::TrafficTotals,
    totals: BTreeMap<u64, BTreeMap<Key, u64>>,
}

/// The gauges that are summed over processes, with their `show stat` columns.
const SUMMED_GAUGES: [(&str, &str); 2] = [("current_sessions", "scur"), ("queue", "qcur")];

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
            clients: statistics::TrafficTotals::default(),
            totals: BTreeMap::new(),
        }
    }

    /// Returns the metrics of the `serving` and `old` processes, together with the node's `clients` totals. Returns
    /// `None` if the serving process's output cannot be parsed.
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
            self.add_process(output, &mut pids, &mut batch);
        }
        self.totals.retain(|process, _| pids.contains(process));
        let key = |name| (Subject::Process, name);
        let connections = key("current_connections");
        batch.gauges.insert(connections, clients.connections);
        let previous = std::mem::replace(&mut self.clients, clients);
        let requests = clients.requests.saturating_sub(previous.requests);
        let errors = clients.errors.saturating_sub(previous.errors);
        let deltas = [(key("requests"), requests), (key("errors"), errors)];
        let deltas = deltas.into_iter().filter(|(_, deltas)| *deltas > 0);
        batch.counters.extend(deltas);
        Some(batch)
    }

    /// Adds the metrics of one process. The first process added to `pids` is the serving process. If it was replaced
    /// between the queries, it appears again as an old process, and only its counters are updated.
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
        let is_new = pids.insert(pid);
        let uptime = Duration::from_secs(info.number("Uptime_sec").unwrap_or_default());
        // If the process predates this agent, the previous agent has already sent its counts.
        let was_reported = !self.totals.contains_key(&pid) && uptime > self.started_at.elapsed();
        let previous = self.totals.entry(pid).or_default();
        let mut count = |subject: &Subject, name, total: u64| {
            let key = (subject.clone(), name);
            let last = previous.insert(key.clone(), total).unwrap_or_default();
            // The counters of a server that was removed and added again restart at zero.
            let delta = total.checked_sub(last).unwrap_or(total);
            if delta > 0 && !was_reported {
                *batch.counters.entry(key).or_default() += delta;
            }
        };
        let mut gauge = |subject: &Subject, name, value| {
            if is_new {
                *batch.gauges.entry((subject.clone(), name)).or_default() += value;
            }
        };
        if let Some(connections) = info.number("CumConns").filter(|_| is_serving) {
            gauge(&Subject::Process, "cum_connections", connections);
        }
        for row in statistics.rows() {
            let Some(subject) = Subject::from_row(row) else {
                continue;
            };
            for (name, column) in SUMMED_GAUGES {
                if let Some(value) = row.number(column) {
                    gauge(&subject, name, value);
                }
            }
            match row.kind() {
                RowKind::Server if is_serving => {
                    let state = ServerState::from_row(row);
                    gauge(&subject, "up", u64::from(state == ServerState::Up));
                }
                RowKind::Backend if is_serving => {
                    if let Some(servers) = row.number("act") {
                        gauge(&subject, "active_servers", servers);
                    }
                }
                _ => {}
            }
            for (name, column) in COUNTERS {
                if let Some(total) = row.number(column) {
                    count(&subject, name, total);
                }
            }
        }
        Some(())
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
    fn old_and_new_processes_count_across_reload() {
        let mut tracker = CounterTracker::new();
        let mut round =
            |serving, old: &[_]| tracker.next_batch(clients(6, 2), &serving, old).unwrap();
        let first = round(process_output(7, 0, 40), &[]);
        assert_eq!(sessions(&first), Some(40));
        assert_eq!(first.counters[&(Subject::Process, "errors")], 2);
        let same = round(process_output(7, 0, 40), &[]);
        assert_eq!((sessions(&same), same.counters.len()), (None, 0));
        // Process 8 is serving, and process 7 is draining.
        let both = round(process_output(8, 0, 5), &[process_output(7, 1, 42)]);
        assert_eq!(sessions(&both), Some(7));
        let connections = (Subject::Process, "current_connections");
        assert_eq!(both.gauges[&connections], 6);
        let up = Subject::Server {
            backend: "app".into(),
            name: "s1".into(),
        };
        assert_eq!(both.gauges[&(up, "up")], 1);
        let later = round(process_output(8, 0, 6), &[]);
        assert_eq!(sessions(&later), Some(1));
        assert_eq!(tracker.totals.len(), 1);
    }

    #[test]
    fn counts_from_before_agent_start_are_not_resent() {
        let mut tracker = CounterTracker::new();
        let mut round = |serving| tracker.next_batch(clients(0, 0), &serving, &[]).unwrap();
        let first = round(process_output(7, 3_600, 1_000_000));
        assert_eq!(sessions(&first), None);
        let next = round(process_output(7, 3_610, 1_000_003));
        assert_eq!(sessions(&next), Some(3));
    }
}
