//! What a node gossips about the requests to its HAProxy.

use serde::{Deserialize, Serialize};

use crate::revision::Revision;
use crate::rollout::Conclusion;

/// The proxies at which one HAProxy fails more requests than usual.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answers {
    /// The running revision, once its analysis is over. Clients of release 0.3.0 wait for this.
    pub watched: Option<Revision>,
    /// Frontends whose requests match no route, and backends whose servers do not answer.
    pub unanswered: Vec<Unanswered>,
    /// Backends whose servers respond with 5xx.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing: Vec<Unanswered>,
}

/// The failed requests of one proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unanswered {
    /// The name of the proxy.
    pub name: String,
    /// Whether it is a frontend.
    pub is_frontend: bool,
    /// Its requests, or TCP connections, since the failures began, for at most the last minute.
    pub requests: u64,
    /// How many of them failed.
    pub unanswered: u64,
    /// When the failures began, in milliseconds since 1970 by the node's clock.
    pub since_ms: i64,
    /// The revision that had just changed the proxy at that time.
    pub change: Option<Revision>,
}

/// One node's analysis of the revision that its HAProxy runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeReport {
    /// The revision.
    pub revision: Revision,
    /// The node's requests per second before the change.
    pub load: u64,
    /// Passed or inconclusive; absent during the analysis. Whether `alarms` fail the change depends on the other nodes.
    pub conclusion: Option<Conclusion>,
    /// The metrics that have become worse.
    pub alarms: Vec<TrafficAlarm>,
}

/// A metric of a proxy that became worse after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficAlarm {
    /// The names with which `--accept` excuses it. The first is the proxy's own.
    pub names: Vec<String>,
    /// What was measured.
    pub description: String,
    /// It began with the change, and is not the intended effect of a deny rule or a timeout.
    pub is_attributable: bool,
    /// At least 90% of the proxy's requests fail, so that one node's report is enough to fail the change.
    pub is_outage: bool,
}

/// How well one HAProxy reaches the servers of a backend, told where it does badly, or another node has said so of itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendPace {
    /// Its name.
    pub backend: String,
    /// Requests of the last minute; of mode tcp, connections.
    pub requests: u64,
    /// Those of them that no server answered.
    pub unanswered: u64,
    /// How often a server was tried for them.
    pub tries: u64,
    /// How often that failed: clients notice only the last of several tries.
    pub failed: u64,
    /// Since when tries fail steadily, in milliseconds since 1970 by the node's clock; none when they do not.
    pub failing_since_ms: Option<i64>,
    /// The least and the greatest of the last mean times until an answer, in milliseconds; none after too few requests.
    pub times_ms: Option<(u64, u64)>,
}

impl BackendPace {
    /// From such a mean time on, in milliseconds, others compare theirs.
    pub const SLOW_MS: u64 = 100;

    /// Whether it is told for its own sake, and not for comparison.
    pub fn is_notable(&self) -> bool {
        self.failing_since_ms.is_some()
            || self
                .times_ms
                .is_some_and(|(least, _)| least >= Self::SLOW_MS)
    }
}
