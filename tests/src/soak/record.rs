//! The true history of an episode. All times are durations since the start of the episode's setup.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use hafleet_api::v1::problem::Level;

use super::clients::Client;
use super::exceptions::Exception;
use super::lock;

/// The requests that an exception covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Node(usize),
    Service(&'static str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpanKind {
    /// Any event, even a harmless one.
    Event,
    /// Something is wrong, so `status` may report a critical problem.
    Fault,
    /// A fault of this node, which may or may not excuse failures.
    NodeFault(usize),
    Excuse(Exception, Scope),
    /// The agents cannot react to a fault, or no node can serve.
    Obstacle,
    /// A node has no working agent, so nothing ejects its servers.
    AgentStopped,
    /// The moment at which a killed or suspended agent runs again, and the time that it may need to detect failures.
    AgentReturns(Duration),
    /// Links between nodes are cut, so some nodes may have to elect a leader without a quorum.
    Partition,
    /// The fleet cannot learn about this service's new servers, so autoscaling keeps the old ones.
    Blind(&'static str),
    /// A spec with a misconfigured health check is being applied, or has not been repaired yet.
    WrongHealthCheck,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    pub(super) kind: SpanKind,
    pub(super) start: Duration,
    /// [`Duration::MAX`] until the span ends.
    pub(super) end: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    /// The client was served, or denied if it must be.
    Expected,
    Failed(String),
    /// The client received something that it must never receive.
    Exposed(String),
}

#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) client: Client,
    pub(super) service: &'static str,
    /// The nodes that may have received the request. There are several if the VIP moved meanwhile.
    pub(super) nodes: BTreeSet<usize>,
    pub(super) sent: Duration,
    pub(super) finished: Duration,
    pub(super) outcome: Outcome,
}

/// The problems that one node's `status` reported, by ID.
#[derive(Debug, Clone)]
pub(super) struct Status {
    pub(super) at: Duration,
    pub(super) node: usize,
    pub(super) critical: BTreeSet<String>,
    pub(super) warnings: BTreeSet<String>,
}

/// A command that broke `service`, was asked to watch its change, and exited with 0.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClaimedSuccess {
    pub(super) service: &'static str,
    pub(super) start: Duration,
    pub(super) end: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Record {
    /// The end of the setup.
    pub(super) start: Duration,
    /// Whether clients resolve a name, and may therefore use a cached address.
    pub(super) uses_dns: bool,
    /// Whether the backends have `resilient: true`.
    pub(super) is_resilient: bool,
    /// Each client and the service that it requests.
    pub(super) clients: Vec<(Client, &'static str)>,
    pub(super) notes: Vec<(Duration, String)>,
    pub(super) spans: Vec<Span>,
    /// In the order in which they finished.
    pub(super) requests: Vec<Request>,
    pub(super) statuses: Vec<Status>,
    pub(super) claimed_successes: Vec<ClaimedSuccess>,
}

impl Record {
    pub(super) fn spans_of(&self, kind: SpanKind) -> impl Iterator<Item = &Span> {
        self.spans.iter().filter(move |span| span.kind == kind)
    }

    pub(super) fn unexpected(&self) -> impl Iterator<Item = &Request> {
        self.requests
            .iter()
            .filter(|request| request.outcome != Outcome::Expected)
    }
}

/// The record of a running episode, and its clock.
#[derive(Debug)]
pub(super) struct Log {
    origin: Instant,
    record: Mutex<Record>,
}

/// A guard that ends its span on drop.
#[must_use]
pub(super) struct OpenSpan<'a> {
    log: &'a Log,
    index: usize,
}

impl Log {
    pub(super) fn new() -> Self {
        Self {
            origin: Instant::now(),
            record: Mutex::default(),
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        lock(&self.record)
    }

    /// Adds a line to the timeline.
    pub(super) fn note(&self, text: impl Into<String>) {
        self.record().notes.push((self.now(), text.into()));
    }

    pub(super) fn open(&self, kind: SpanKind) -> OpenSpan<'_> {
        let mut record = self.record();
        record.spans.push(Span {
            kind,
            start: self.now(),
            end: Duration::MAX,
        });
        OpenSpan {
            log: self,
            index: record.spans.len() - 1,
        }
    }

    /// Returns whether a span of `kind` was open at any time in the last `period`.
    pub(super) fn was_open(&self, kind: SpanKind, period: Duration) -> bool {
        let since = self.now().saturating_sub(period);
        self.record().spans_of(kind).any(|span| span.end >= since)
    }

    /// Returns whether a span of `kind` started in the last `period`.
    pub(super) fn has_started(&self, kind: SpanKind, period: Duration) -> bool {
        let since = self.now().saturating_sub(period);
        self.record().spans_of(kind).any(|span| span.start >= since)
    }

    /// Forgets the requests and statuses from before the fleet was ready.
    pub(super) fn discard_setup(&self) {
        let mut record = self.record();
        record.start = self.now();
        record.requests.clear();
        record.statuses.clear();
    }

    /// Describes why the last `period` does not show a working fleet without problems at `level` or above. Missing
    /// evidence is such a reason.
    pub(super) fn disturbance(&self, period: Duration, level: Level) -> Option<String> {
        if self.was_open(SpanKind::Event, period) {
            return Some("an event has just ended".to_owned());
        }
        let since = self.now().saturating_sub(period);
        let record = self.record();
        let recent = || {
            record
                .requests
                .iter()
                .rev()
                .take_while(|request| request.finished >= since)
        };
        let is_unserved = |request: &&Request| {
            request.client.must_be_served() && request.outcome != Outcome::Expected
        };
        if let Some(Request {
            service, outcome, ..
        }) = recent().find(is_unserved)
        {
            return Some(format!("requests to {service} still end as {outcome:?}"));
        }
        for (client, service) in &record.clients {
            if !recent().any(|request| (request.client, request.service) == (*client, *service)) {
                return Some(format!(
                    "the client {client:?} of {service} gets no response"
                ));
            }
        }
        if record
            .requests
            .first()
            .is_none_or(|first| first.finished > since)
        {
            return Some("the clients have just started".to_owned());
        }
        let mut statuses = record
            .statuses
            .iter()
            .filter(|status| status.at >= since)
            .peekable();
        if statuses.peek().is_none() {
            return Some("no agent reports a status".to_owned());
        }
        statuses.find_map(|status| {
            let warnings = status.warnings.iter().filter(|_| level <= Level::Warning);
            let problem = status.critical.iter().chain(warnings).next()?;
            Some(format!("node {} still reports {problem}", status.node))
        })
    }
}

impl Drop for OpenSpan<'_> {
    fn drop(&mut self) {
        self.log.record().spans[self.index].end = self.log.now();
    }
}
