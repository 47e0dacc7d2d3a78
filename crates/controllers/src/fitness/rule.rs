//! The state machine that decides when a node is unfit to lead. It does no I/O, and the caller supplies the time.
//!
//! A leader steps down once a fault has outlasted its *grace period*. The node then stays unfit for a backoff period,
//! called the *cooldown*.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hafleet_aws::SourceError;
use hafleet_kit::Backoff;
use tokio::time::Instant;

use super::resources::Resource;

/// The grace period for denied access. Access may fail briefly while credentials are renewed.
const DENIED_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The grace period for a hung disk. It is short because the disk check has already waited for its own timeout.
const HUNG_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// The grace period for an unreachable service. It is long because a new leader does not help if the service is down.
const UNREACHABLE_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The length of the first cooldown. It doubles with each further step-down.
const INITIAL_COOLDOWN: Duration = Duration::from_secs(600);
const MAX_COOLDOWN: Duration = Duration::from_secs(7_200);
/// How long a node must lead without faults before the cooldown is reset to its initial length.
const COOLDOWN_RESET_PERIOD: Duration = Duration::from_secs(60);

/// A duty of the leader that can fail on one node and succeed on another.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Job {
    /// Calls to a discovery source, a DNS zone or Elastic IPs.
    Access(Resource),
    /// Validating and storing writes.
    Storage,
    /// Authenticating callers, which needs a correct clock.
    Identity,
}

impl Job {
    pub(crate) fn resource(&self) -> Option<&Resource> {
        match self {
            Self::Access(resource) => Some(resource),
            Self::Storage | Self::Identity => None,
        }
    }
}

/// The reason why this node cannot do a job, with a message for users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobFault {
    /// Credentials are missing or insufficient, or the operating system rejects the operation.
    Denied(String),
    /// The disk does not respond.
    Hung(String),
    /// A remote service does not respond.
    Unreachable(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeadershipState {
    pub(crate) is_leader: bool,
    /// Whether a live node other than this one could lead.
    pub(crate) is_another_fit: bool,
}

/// The period during which a node that stepped down stays unfit.
#[derive(Debug)]
struct Cooldown {
    failed_job: Job,
    reason: String,
    until: Instant,
}

/// Tracks the grace periods of faults, and the cooldown that follows a step-down.
#[derive(Debug)]
pub(crate) struct FitnessRule {
    failing_since: BTreeMap<Job, Instant>,
    cooldown: Option<Cooldown>,
    cooldown_backoff: Backoff,
    /// The start of the current period in which this node has led without faults.
    healthy_since: Option<Instant>,
    next_deadline: Option<Instant>,
}

impl Default for FitnessRule {
    fn default() -> Self {
        Self {
            failing_since: BTreeMap::new(),
            cooldown: None,
            cooldown_backoff: Backoff::new(INITIAL_COOLDOWN, MAX_COOLDOWN),
            healthy_since: None,
            next_deadline: None,
        }
    }
}

impl JobFault {
    /// Converts an AWS or Kubernetes error to a fault, if this node's credentials or network may be the cause. Returns
    /// `None` for other errors, because those would occur on every node.
    pub(crate) fn from_source_error(error: &SourceError) -> Option<Self> {
        match error {
            SourceError::Denied { .. } => Some(Self::Denied(error.to_string())),
            SourceError::Unreachable { .. } => Some(Self::Unreachable(error.to_string())),
            _ => None,
        }
    }

    fn grace_period(&self) -> Duration {
        match self {
            Self::Denied(_) => DENIED_GRACE_PERIOD,
            Self::Hung(_) => HUNG_GRACE_PERIOD,
            Self::Unreachable(_) => UNREACHABLE_GRACE_PERIOD,
        }
    }
}

impl fmt::Display for JobFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Denied(reason) | Self::Hung(reason) | Self::Unreachable(reason) => {
                f.write_str(reason)
            }
        }
    }
}

impl FitnessRule {
    /// Returns the reason why this node is unfit at `now`, or `None` if it is fit.
    pub(crate) fn decide(
        &mut self,
        now: Instant,
        leadership: LeadershipState,
        faults: &BTreeMap<Job, JobFault>,
    ) -> Option<String> {
        self.next_deadline = None;
        if let Some(Cooldown { reason, until, .. }) = &self.cooldown {
            if now < *until && leadership.is_another_fit {
                self.next_deadline = Some(*until);
                // Report a current storage fault instead of the cooldown's cause, which may be hours old.
                let storage_fault = faults.get(&Job::Storage);
                return Some(storage_fault.map_or_else(|| reason.clone(), JobFault::to_string));
            }
            // The cooldown has expired, or no other node can lead. Faults that persist get a new grace period.
            self.cooldown = None;
            self.failing_since.clear();
        }
        if !leadership.is_leader {
            self.failing_since.clear();
            self.healthy_since = None;
            if !leadership.is_another_fit {
                return None;
            }
            // A follower with a storage fault is unfit, because it would have to step down as soon as it was elected.
            // The returned reason also shows users why the follower is not replicating.
            return faults.get(&Job::Storage).map(JobFault::to_string);
        }
        self.decide_as_leader(now, leadership.is_another_fit, faults)
    }

    /// If a fault has outlasted its grace period and another node is fit, starts a cooldown and returns the reason.
    fn decide_as_leader(
        &mut self,
        now: Instant,
        is_another_fit: bool,
        faults: &BTreeMap<Job, JobFault>,
    ) -> Option<String> {
        self.record_health(now, faults.is_empty());
        self.failing_since.retain(|job, _| faults.contains_key(job));
        for job in faults.keys() {
            self.failing_since.entry(job.clone()).or_insert(now);
        }
        let deadlines = faults.iter().filter_map(|(job, fault)| {
            let since = self.failing_since.get(job)?;
            Some((*since + fault.grace_period(), job, fault))
        });
        let (deadline, job, fault) = deadlines.min_by_key(|(deadline, ..)| *deadline)?;
        if now < deadline {
            self.next_deadline = Some(deadline);
            return None;
        }
        if !is_another_fit {
            // An impaired leader is better than none.
            return None;
        }
        let until = now + self.cooldown_backoff.next_delay();
        let reason = fault.to_string();
        self.cooldown = Some(Cooldown {
            failed_job: job.clone(),
            reason: reason.clone(),
            until,
        });
        self.next_deadline = Some(until);
        Some(reason)
    }

    /// Ends the cooldown early if it was caused by a resource that the fleet no longer needs. In that case, also resets
    /// the cooldown's length and all grace periods.
    pub(crate) fn end_cooldown_unless(&mut self, is_required: impl FnOnce(&Resource) -> bool) {
        let cause = self
            .cooldown
            .as_ref()
            .and_then(|cooldown| cooldown.failed_job.resource());
        if cause.is_some_and(|resource| !is_required(resource)) {
            *self = Self::default();
        }
    }

    /// Resets the cooldown's length once the node has led without faults for [`COOLDOWN_RESET_PERIOD`].
    fn record_health(&mut self, now: Instant, is_healthy: bool) {
        match is_healthy {
            false => self.healthy_since = None,
            true => {
                let since = *self.healthy_since.get_or_insert(now);
                if now.saturating_duration_since(since) >= COOLDOWN_RESET_PERIOD {
                    self.cooldown_backoff.reset();
                }
            }
        }
    }

    /// Returns when `decide` must be called again even if no input changes.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.next_deadline
    }
}

#[cfg(test)]
#[path = "rule_tests.rs"]
mod tests;
