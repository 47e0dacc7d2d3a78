//! Detects failures that need no statistics: HAProxy rejects the spec, stops responding or loses its servers.

use std::time::Duration;

use hafleet_model::NodeId;
use hafleet_model::report::DegradedBackends;

use crate::counters::Sample;

/// How long HAProxy may be unresponsive before the node counts as failed.
const HAPROXY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an agent may be unreachable before the node counts as failed. Also applies to an HAProxy that has never
/// responded.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of polling one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    Running {
        /// Whether HAProxy runs the new spec.
        is_candidate: bool,
        sample: Sample,
        /// The backends with servers that are down.
        degraded: DegradedBackends,
    },
    /// HAProxy rejected the new spec, with this error.
    Rejected(String),
    /// The node runs the new spec and has lost its servers, for this reason. It therefore gets no more traffic.
    CannotServe(String),
    /// The agent reported that HAProxy is not responding, with this error.
    HaproxyDown(String),
    /// The agent did not respond.
    Unreachable,
}

/// Tracks whether one node's HAProxy and agent keep responding.
#[derive(Debug, Default)]
pub struct ProcessCheck {
    has_responded: bool,
    failing_since: Option<Duration>,
}

impl ProcessCheck {
    pub fn has_responded(&self) -> bool {
        self.has_responded
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.has_responded && self.failing_since.is_none()
    }

    /// Records `observation`. If `node` has failed, returns the reason. `now` is on a monotonic clock.
    pub fn observe(
        &mut self,
        now: Duration,
        node: &NodeId,
        observation: &Observation,
    ) -> Option<String> {
        // Start the failure timer unless it is already running. The `Running` arm below resets it.
        let failing_for = now.saturating_sub(*self.failing_since.get_or_insert(now));
        match observation {
            Observation::Running { .. } => {
                self.has_responded = true;
                self.failing_since = None;
                None
            }
            Observation::Rejected(error) => {
                Some(format!("{node} could not apply the spec: {error}"))
            }
            Observation::CannotServe(reason) => Some(format!("{node} cannot serve: {reason}")),
            Observation::HaproxyDown(error) => {
                // An HAProxy that has never responded may still be starting.
                let timeout = match self.has_responded {
                    true => HAPROXY_TIMEOUT,
                    false => AGENT_TIMEOUT,
                };
                (failing_for >= timeout)
                    .then(|| format!("HAProxy on {node} is not responding: {error}"))
            }
            Observation::Unreachable => (failing_for >= AGENT_TIMEOUT)
                .then(|| format!("{node} has not responded for {} s", failing_for.as_secs())),
        }
    }
}
