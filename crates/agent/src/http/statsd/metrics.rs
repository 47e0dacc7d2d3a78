//! What is told of HAProxy in one round: gauges summed over all processes, and by how much counters have grown in each.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use hafleet_haproxy::ProcessWords;
use hafleet_query::{ProcessInfo, Row, RowKind, ServerState, Statistics, statistics};

/// What a figure is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Process,
    Frontend(String),
    Backend(String),
    Server { backend: String, name: String },
}

/// A subject, and the figure's name.
pub(super) type Key = (Subject, &'static str);

/// The figures of one round.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Figures {
    pub(super) gauges: BTreeMap<Key, u64>,
    /// By how much each has grown since the last round; those that have not are left out.
    pub(super) counters: BTreeMap<Key, u64>,
}

/// What counters were in the last round, for each process by its id. A new process begins at 0, while the one before it goes on
/// counting what it still serves.
#[derive(Debug)]
pub(super) struct Counted {
    begun: Instant,
    /// What clients had in the last round.
    clients: statistics::Figures,
    totals: BTreeMap<u64, BTreeMap<Key, u64>>,
}

/// Gauges that say how much there is, and add up over processes.
const AMOUNTS: [(&str, &str); 2] = [("current_sessions", "scur"), ("queue", "qcur")];

const COUNTERS: [(&str, &str); 7] = [
    ("sessions", "stot"),
    ("bytes_in", "bin"),
    ("bytes_out", "bout"),
    ("connection_errors", "econ"),
    ("responses_2xx", "hrsp_2xx"),
    ("responses_4xx", "hrsp_4xx"),
    ("responses_5xx", "hrsp_5xx"),
];

impl Counted {
    pub(super) fn new() -> Self {
        Self {
            begun: Instant::now(),
            clients: statistics::Figures::default(),
            totals: BTreeMap::new(),
        }
    }

    /// What `clients` have of all processes, and the figures of the one that serves and of those that finish. None where the first
    /// tells none.
    pub(super) fn round(
        &mut self,
        clients: statistics::Figures,
        serving: &ProcessWords,
        old: &[ProcessWords],
    ) -> Option<Figures> {
        let mut figures = Figures::default();
        let mut seen = BTreeSet::new();
        self.process(serving, &mut seen, &mut figures)?;
        for words in old {
            self.process(words, &mut seen, &mut figures);
        }
        self.totals.retain(|process, _| seen.contains(process));
        let key = |name| (Subject::Process, name);
        let connections = key("current_connections");
        figures.gauges.insert(connections, clients.connections);
        let before = std::mem::replace(&mut self.clients, clients);
        let requests = clients.requests.saturating_sub(before.requests);
        let errors = clients.errors.saturating_sub(before.errors);
        let grown = [(key("requests"), requests), (key("errors"), errors)];
        let grown = grown.into_iter().filter(|(_, grown)| *grown > 0);
        figures.counters.extend(grown);
        Some(figures)
    }

    /// Adds the figures of one process, of which the first that is `seen` serves. One that was replaced since it was asked comes
    /// again among the old ones, and is only counted on.
    fn process(
        &mut self,
        words: &ProcessWords,
        seen: &mut BTreeSet<u64>,
        figures: &mut Figures,
    ) -> Option<()> {
        let info = ProcessInfo::parse(&words.info);
        let page = Statistics::parse(&words.stat).ok()?;
        let id = info.number("Pid")?;
        let serves = seen.is_empty();
        let is_new = seen.insert(id);
        let uptime = Duration::from_secs(info.number("Uptime_sec").unwrap_or_default());
        // The agent before this one has told what a process has counted that is older than this.
        let was_told = !self.totals.contains_key(&id) && uptime > self.begun.elapsed();
        let before = self.totals.entry(id).or_default();
        let mut count = |subject: &Subject, name, total: u64| {
            let key = (subject.clone(), name);
            let last = before.insert(key.clone(), total).unwrap_or_default();
            // A server that was removed and added again began at 0.
            let grown = total.checked_sub(last).unwrap_or(total);
            if grown > 0 && !was_told {
                *figures.counters.entry(key).or_default() += grown;
            }
        };
        let mut gauge = |subject: &Subject, name, value| {
            if is_new {
                *figures.gauges.entry((subject.clone(), name)).or_default() += value;
            }
        };
        if let Some(connections) = info.number("CumConns").filter(|_| serves) {
            gauge(&Subject::Process, "cum_connections", connections);
        }
        for row in page.rows() {
            let Some(subject) = Subject::of(row) else {
                continue;
            };
            for (name, column) in AMOUNTS {
                if let Some(value) = row.number(column) {
                    gauge(&subject, name, value);
                }
            }
            match row.kind() {
                RowKind::Server if serves => {
                    let state = ServerState::of(row);
                    gauge(&subject, "up", u64::from(state == ServerState::Up));
                }
                RowKind::Backend if serves => {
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
    fn of(row: Row<'_>) -> Option<Self> {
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

    fn words(process: u32, uptime: u32, sessions: u32) -> ProcessWords {
        ProcessWords {
            stat: format!(
                "# pxname,svname,scur,stot,act,status,weight,type,\n\
                 web,FRONTEND,3,{sessions},,OPEN,,0,\napp,s1,1,20,,UP,1,2,\napp,BACKEND,1,20,1,UP,1,1,\n"
            ),
            info: format!("Pid: {process}\nUptime_sec: {uptime}\nCumConns: 50\n"),
        }
    }

    fn sessions(figures: &Figures) -> Option<u64> {
        let web = (Subject::Frontend("web".into()), "sessions");
        figures.counters.get(&web).copied()
    }

    fn clients(connections: u64, errors: u64) -> statistics::Figures {
        statistics::Figures {
            connections,
            errors,
            ..statistics::Figures::default()
        }
    }

    #[test]
    fn over_a_reload_both_processes_count() {
        let mut counted = Counted::new();
        let mut round = |serving, old: &[_]| counted.round(clients(6, 2), &serving, old).unwrap();
        let first = round(words(7, 0, 40), &[]);
        assert_eq!(sessions(&first), Some(40));
        assert_eq!(first.counters[&(Subject::Process, "errors")], 2);
        let same = round(words(7, 0, 40), &[]);
        assert_eq!((sessions(&same), same.counters.len()), (None, 0));
        // Process 8 serves, and 7 finishes what it has.
        let both = round(words(8, 0, 5), &[words(7, 1, 42)]);
        assert_eq!(sessions(&both), Some(7));
        let connections = (Subject::Process, "current_connections");
        assert_eq!(both.gauges[&connections], 6);
        let up = Subject::Server {
            backend: "app".into(),
            name: "s1".into(),
        };
        assert_eq!(both.gauges[&(up, "up")], 1);
        let later = round(words(8, 0, 6), &[]);
        assert_eq!(sessions(&later), Some(1));
        assert_eq!(counted.totals.len(), 1);
    }

    #[test]
    fn what_an_earlier_agent_has_told_is_not_told_again() {
        let mut counted = Counted::new();
        let mut round = |serving| counted.round(clients(0, 0), &serving, &[]).unwrap();
        let first = round(words(7, 3_600, 1_000_000));
        assert_eq!(sessions(&first), None);
        let next = round(words(7, 3_610, 1_000_003));
        assert_eq!(sessions(&next), Some(3));
    }
}
