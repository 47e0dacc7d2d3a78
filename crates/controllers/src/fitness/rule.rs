//! When a node is unfit. Pure: time comes in.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hafleet_aws::SourceError;
use hafleet_kit::Backoff;
use tokio::time::Instant;

use super::resources::Resource;

/// How long a refusal has to last: credentials that are just being renewed are not missing.
const REFUSED_FOR: Duration = Duration::from_secs(3);
/// How long a disk has to hang that has kept somebody waiting already.
const HANGING_FOR: Duration = Duration::from_millis(500);
/// How long silence has to last. Where the service itself is away, no node can do better.
const UNREACHABLE_FOR: Duration = Duration::from_secs(30);
/// How long a node stays unfit after it yielded for the first time; twice as long after each further one.
const FIRST_HOLD: Duration = Duration::from_secs(600);
/// The longest that it does.
const LONGEST_HOLD: Duration = Duration::from_secs(7_200);
/// A leader that was able to do all for so long yields as if for the first time.
const ABLE_FOR: Duration = Duration::from_secs(60);

/// What only the leader does, and needs something of its machine for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Job {
    /// Calls to a discovery source, a DNS zone or Elastic IPs.
    Access(Resource),
    /// What is written is checked and stored.
    Storage,
    /// Who calls is told from who may not any more.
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

/// Why a job cannot be done here. The words are for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Inability {
    /// Credentials are missing or do not suffice, or the machine refuses it.
    Refused(String),
    /// The disk does not answer.
    Hanging(String),
    /// Nobody answers.
    Unreachable(String),
}

/// What of the fleet matters here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Standing {
    /// Whether this node leads.
    pub(crate) leads: bool,
    /// Whether a live node other than this one could lead.
    pub(crate) is_another_fit: bool,
}

/// What is remembered between two looks.
#[derive(Debug)]
pub(crate) struct Rule {
    /// Since when each job cannot be done.
    since: BTreeMap<Job, Instant>,
    /// The job that made this node unfit, the reason, and the end of the hold.
    unfit: Option<(Job, String, Instant)>,
    /// For how long it is unfit when it yields: longer each time, until it was able to do all for a while.
    holds: Backoff,
    /// Since when it leads and is able.
    able_since: Option<Instant>,
    due: Option<Instant>,
}

impl Default for Rule {
    fn default() -> Self {
        Self {
            since: BTreeMap::new(),
            unfit: None,
            holds: Backoff::new(FIRST_HOLD, LONGEST_HOLD),
            able_since: None,
            due: None,
        }
    }
}

impl Inability {
    /// Converts an error that may depend on this node's credentials or network. Other errors affect every node alike.
    pub(crate) fn of_aws(error: &SourceError) -> Option<Self> {
        match error {
            SourceError::Refused { .. } => Some(Self::Refused(error.to_string())),
            SourceError::Unreachable { .. } => Some(Self::Unreachable(error.to_string())),
            _ => None,
        }
    }

    fn grace(&self) -> Duration {
        match self {
            Self::Refused(_) => REFUSED_FOR,
            Self::Hanging(_) => HANGING_FOR,
            Self::Unreachable(_) => UNREACHABLE_FOR,
        }
    }
}

impl fmt::Display for Inability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(why) | Self::Hanging(why) | Self::Unreachable(why) => f.write_str(why),
        }
    }
}

impl Rule {
    /// Why this node is unfit at `now`; none if it is not.
    pub(crate) fn decide(
        &mut self,
        now: Instant,
        standing: Standing,
        inabilities: &BTreeMap<Job, Inability>,
    ) -> Option<String> {
        self.due = None;
        if let Some((_, reason, until)) = &self.unfit {
            if now < *until && standing.is_another_fit {
                self.due = Some(*until);
                return Some(reason.clone());
            }
            // What it could not do before is found out anew.
            self.unfit = None;
            self.since.clear();
        }
        if !standing.leads {
            self.since.clear();
            self.able_since = None;
            // Whose store fails would have to yield at once, and everybody should see why it does not follow.
            let failed = inabilities.get(&Job::Storage);
            let failed = failed.filter(|_| standing.is_another_fit);
            return failed.map(Inability::to_string);
        }
        self.note_able(now, inabilities.is_empty());
        self.since.retain(|job, _| inabilities.contains_key(job));
        for job in inabilities.keys() {
            self.since.entry(job.clone()).or_insert(now);
        }
        let ends = inabilities.iter().filter_map(|(job, inability)| {
            let since = self.since.get(job)?;
            Some((*since + inability.grace(), job, inability))
        });
        let (end, job, inability) = ends.min_by_key(|(end, ..)| *end)?;
        if now < end {
            self.due = Some(end);
            return None;
        }
        if !standing.is_another_fit {
            return None;
        }
        let until = now + self.holds.failed();
        let reason = inability.to_string();
        self.unfit = Some((job.clone(), reason.clone(), until));
        self.due = Some(until);
        Some(reason)
    }

    /// Releases the hold if the resource that caused it is no longer required.
    pub(crate) fn release_unless(&mut self, is_required: impl FnOnce(&Resource) -> bool) {
        let cause = self.unfit.as_ref().and_then(|(job, ..)| job.resource());
        if cause.is_some_and(|resource| !is_required(resource)) {
            *self = Self::default();
        }
    }

    fn note_able(&mut self, now: Instant, is_able: bool) {
        match is_able {
            false => self.able_since = None,
            true => {
                let since = *self.able_since.get_or_insert(now);
                if now.saturating_duration_since(since) >= ABLE_FOR {
                    self.holds.reset();
                }
            }
        }
    }

    /// When to decide again though nothing changes.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }
}

#[cfg(test)]
#[path = "rule_tests.rs"]
mod tests;
