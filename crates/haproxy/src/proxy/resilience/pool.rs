//! Decides which servers of a backend to eject, and which to keep in use although they fail their checks. This module
//! performs no I/O and reads no clock. The rules apply in this order:
//!
//! 1. **Overload.** If most servers have far more requests in progress than usual, rules 2 and 3 are suspended for 30 s.
//!    Failed checks then shed load, as in plain HAProxy.
//! 2. **Fail-open.** While no server passes its check, *hold* those up that have passed or were held in the last minute,
//!    and whose check reaches the application or has changed since.
//! 3. **Ejection.** Eject an [outlier](super::outliers) of the tier that has the traffic: at most a third of the tier, or
//!    one server, but never the last. A failed check ends an ejection.
//! 4. A server that refuses connections is marked down once, regardless of load and cap. Its checks bring it back.
//! 5. A server that is not held falls after `fall` failed checks, including those that these rules have overridden.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::Digest;
use hafleet_statistics::{EJECTED, FAILING_OPEN};
use serde::{Deserialize, Serialize};

use super::outliers::{self, Counts, Fault, History, MAX_READINGS, RECENT_READINGS, float};

/// A longer gap between two readings counts as this long, so that nothing expires while the agent is stalled.
const MAX_STEP: Duration = Duration::from_secs(5);
const HISTORY: Duration = Duration::from_secs(24);
/// A server is *busy* if its open requests exceed twice their mean over [`USUAL_PERIOD`], plus this number.
const BUSY_MARGIN: f64 = 3.0;
const USUAL_PERIOD: Duration = Duration::from_mins(1);
const MIN_BUSY_TIME: Duration = Duration::from_secs(1);
const OVERLOAD_SUSPENSION: Duration = Duration::from_secs(30);
const PASS_VALIDITY: Duration = Duration::from_mins(1);
/// Each ejection of a server lasts this much longer than the previous one.
const EJECTION_STEP: Duration = Duration::from_secs(30);
/// The longest ejection. After as long without one, a server's earlier ejections are forgotten.
const MAX_EJECTION: Duration = Duration::from_mins(5);

#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    pub(super) eject_after: Option<u16>,
    pub(super) fail_open: bool,
    pub(super) is_sticky: bool,
    /// The digest of the health check.
    pub(super) check: Option<Digest>,
    pub(super) fall: u16,
}

/// The result of a server's last health check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Check {
    /// The server has no check, so nothing would undo a change of its health.
    #[default]
    Absent,
    Pending,
    Passed,
    /// The application has reported a fault of its own, or has not responded in time.
    Unwell,
    /// Any other failure, such as a refused connection or status 404. Another service may have taken the address.
    Failed,
    /// Either of the previous two. HAProxy discards the status code that tells them apart when the next check starts.
    Unclear,
}

impl Check {
    pub(super) fn is_failure(self) -> bool {
        matches!(self, Self::Unwell | Self::Failed | Self::Unclear)
    }
}

/// HAProxy's operational state of a server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Health {
    Up,
    /// The server gets only its sticky sessions.
    Stopping,
    #[default]
    Down,
}

/// What HAProxy and the configuration say about a server at one time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Reading {
    /// The lowest tier with a server up has the traffic. `None` if the server is drained, in maintenance or has weight 0.
    pub(super) tier: Option<u8>,
    /// Whether only the removal guard keeps the server.
    pub(super) is_unlisted: bool,
    pub(super) health: Health,
    pub(super) check: Check,
    /// The checks that have failed in a row since the server's health was last set.
    pub(super) failed_checks: u16,
    pub(super) open: i64,
    pub(super) totals: Counts,
}

/// A record that an address has passed a health check, which qualifies it for fail-open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pass {
    pub(super) address: String,
    /// The digest of that check, if it is known.
    pub(super) check: Option<Digest>,
}

/// The passes of the servers that fail-open holds, by server name.
pub(super) type HeldServers = BTreeMap<String, Pass>;

#[derive(Debug, Default)]
struct Server {
    address: String,
    reading: Reading,
    history: History,
    /// The mean number of open requests, and the time over which it was taken.
    usual: (f64, Duration),
    busy_since: Option<Duration>,
    /// The check that the address has passed, and when that stops counting.
    passed: Option<(Option<Digest>, Duration)>,
    is_held: bool,
    /// The failed checks in a row that HAProxy does not count, because the server's health has been set since.
    erased_checks: u16,
    ejection: Option<Fault>,
    ejected_until: Duration,
    ejection_count: u32,
}

/// The servers of one backend. All times are relative to the first reading.
#[derive(Debug, Default)]
pub(super) struct Pool {
    now: Duration,
    /// The times of the readings in the servers' histories, newest first.
    times: VecDeque<Duration>,
    servers: BTreeMap<Arc<str>, Server>,
    suspended_until: Duration,
    /// The servers that a previous agent held, until their first reading.
    inherited: HeldServers,
}

impl Pool {
    pub(super) fn new(inherited: HeldServers) -> Self {
        Self {
            inherited,
            ..Self::default()
        }
    }

    /// Records the name, address and reading of each server, `elapsed` after the previous call. Returns the health to set.
    pub(super) fn decide<'a>(
        &mut self,
        policy: Policy,
        elapsed: Duration,
        readings: impl IntoIterator<Item = (&'a Arc<str>, &'a str, Reading)>,
    ) -> Vec<(Arc<str>, Health)> {
        self.record(policy, elapsed.min(MAX_STEP), readings);
        let now = self.now;
        let serving = Vec::from_iter(self.serving());
        if 2 * serving.iter().filter(|server| server.is_busy(now)).count() > serving.len() {
            self.suspended_until = now + OVERLOAD_SUSPENSION;
        }
        let is_overloaded = now < self.suspended_until;

        let fails_open =
            policy.fail_open && !is_overloaded && !self.servers.values().any(Server::passes);
        for server in self.servers.values_mut() {
            server.is_held = fails_open && server.qualifies(policy, now);
            if let Some((_, until)) = server.passed.as_mut().filter(|_| server.is_held) {
                *until = now + PASS_VALIDITY;
            }
        }

        let was_ejected = Vec::from_iter(
            self.servers
                .values()
                .map(|server| server.ejection.is_some()),
        );
        self.update_ejections(policy, is_overloaded);
        let servers = self.servers.iter_mut().zip(was_ejected);
        let actions = servers.filter_map(|((name, server), was_ejected)| {
            let health = server.health_to_set(policy, was_ejected)?;
            server.erased_checks = server.failed_checks();
            server.reading.failed_checks = 0;
            Some((Arc::clone(name), health))
        });
        actions.collect()
    }

    fn record<'a>(
        &mut self,
        policy: Policy,
        elapsed: Duration,
        readings: impl IntoIterator<Item = (&'a Arc<str>, &'a str, Reading)>,
    ) {
        self.now += elapsed;
        let now = self.now;
        self.times.push_front(now);
        self.times.retain(|time| now < *time + HISTORY);
        self.times.truncate(MAX_READINGS);

        let mut known = std::mem::take(&mut self.servers);
        let servers = readings.into_iter().map(|(name, address, reading)| {
            let fresh = || Server {
                address: address.to_owned(),
                reading,
                ..Server::default()
            };
            let mut server = match (known.remove(name), self.inherited.remove(&**name)) {
                (Some(server), _) if server.address == address => server,
                (None, Some(pass)) if pass.address == address => Server {
                    passed: Some((pass.check, now + PASS_VALIDITY)),
                    is_held: true,
                    erased_checks: policy.fall,
                    ..fresh()
                },
                _ => fresh(),
            };
            server.record(policy, reading, now, elapsed);
            server.history.counts.truncate(self.times.len());
            (Arc::clone(name), server)
        });
        self.servers = servers.collect();
    }

    /// Returns the tier that has the traffic.
    fn tier(&self) -> Option<u8> {
        let usable = self.servers.values().filter(|server| server.is_usable());
        usable.filter_map(|server| server.reading.tier).min()
    }

    fn serving(&self) -> impl Iterator<Item = &Server> {
        let tier = self.tier();
        self.servers
            .values()
            .filter(move |server| server.serves(tier))
    }

    fn update_ejections(&mut self, policy: Policy, is_overloaded: bool) {
        let (now, tier, serving) = (self.now, self.tier(), self.serving().count());
        let is_capped =
            |server: &&Server| server.ejection.is_some_and(|fault| fault != Fault::Refuses);
        let size = serving + self.servers.values().filter(is_capped).count();
        let mut spare = if is_overloaded { 0 } else { (size / 3).max(1) };
        let mut admits = |fault: Fault| {
            let is_within_cap = spare > 0;
            spare -= usize::from(is_within_cap && fault != Fault::Refuses);
            is_within_cap || fault == Fault::Refuses
        };

        for server in self.servers.values_mut() {
            let Some(fault) = server.ejection else {
                continue;
            };
            let has_recovered = match fault {
                Fault::Refuses => server.reading.health == Health::Up,
                Fault::Hangs => server.history.last(1).answered > 0,
                Fault::Fails => false,
            };
            let has_peer = serving > 0 && server.reading.tier == tier;
            let continues = policy.eject_after.is_some()
                && now < server.ejected_until
                && has_peer
                && !has_recovered
                && (server.is_held || !server.is_failing())
                && admits(fault);
            if !continues {
                (server.ejection, server.ejected_until) = (None, now);
                server.history.counts.clear();
            }
        }

        let Some(min_failures) = policy.eject_after else {
            return;
        };
        let mut peers = Vec::from_iter(
            self.servers
                .values_mut()
                .filter(|server| server.serves(tier)),
        );
        let histories = Vec::from_iter(peers.iter().map(|server| &server.history));
        let faults = outliers::find(&histories, min_failures.into());
        let mut remaining = peers.len();
        for (server, fault) in peers.iter_mut().zip(faults) {
            if let Some(fault) = fault
                && server.reading.check != Check::Absent
                && remaining > 1
                && admits(fault)
            {
                server.eject(fault, now);
                remaining -= 1;
            }
        }
    }

    /// Forgets the servers' counters, because another HAProxy process has started its own from zero.
    pub(super) fn reset_counters(&mut self) {
        for server in self.servers.values_mut() {
            server.reading.totals = Counts::default();
        }
    }

    pub(super) fn has_traffic(&self) -> bool {
        let mut histories = self.servers.values().map(|server| &server.history);
        histories.any(|history| history.last(RECENT_READINGS).tried > 0)
    }

    /// Returns whether an action must be repeated soon, or the next check may take a server down.
    pub(super) fn is_urgent(&self) -> bool {
        self.servers.values().any(|server| {
            let is_doubtful = server.reading.failed_checks > 0
                || (server.reading.check == Check::Pending && server.is_usable());
            is_doubtful || server.is_held || server.ejection.is_some()
        })
    }

    pub(super) fn held(&self) -> HeldServers {
        let servers = self
            .servers
            .iter()
            .filter(|(_, server)| server.is_held && server.ejection.is_none());
        let passes = servers.filter_map(|(name, server)| {
            let (address, (check, _)) = (server.address.clone(), server.passed?);
            Some((name.to_string(), Pass { address, check }))
        });
        passes.collect()
    }

    /// Returns the status to report for each server whose state in HAProxy is not the result of its checks.
    pub(super) fn statuses(&self, policy: Policy) -> BTreeMap<Arc<str>, &'static str> {
        let statuses = self.servers.iter().filter_map(|(name, server)| {
            let status = match server.failed_checks() >= policy.fall {
                true => server.is_held.then_some(FAILING_OPEN),
                false => (server.ejection.is_some() && !server.is_failing()).then_some(EJECTED),
            };
            Some((Arc::clone(name), status?))
        });
        statuses.collect()
    }
}

impl Server {
    fn record(&mut self, policy: Policy, reading: Reading, now: Duration, elapsed: Duration) {
        // A server that stays up after a failed check has passed one, even if no reading has shown that. If this check
        // was pending, a reload has carried over the pass of another.
        if reading.failed_checks > 0 && self.passed.is_none_or(|(_, until)| until <= now) {
            let check = policy
                .check
                .filter(|_| self.reading.check != Check::Pending);
            self.passed = Some((check, now + PASS_VALIDITY));
        }
        let counts = reading.totals.since(self.reading.totals);
        self.history.counts.push_front(counts);
        (self.reading, self.history.open) = (reading, reading.open);

        let (open, (mean, observed)) = (float(reading.open), self.usual);
        let is_above_usual = open > BUSY_MARGIN + 2.0 * mean;
        self.busy_since = is_above_usual.then(|| self.busy_since.unwrap_or(now));
        // The mean describes neither idle times nor faults. A check that has never passed is no sign of a fault.
        let has_fault = self.is_failing() && !self.has_new_check(policy);
        if counts.tried > 0 && reading.health == Health::Up && !has_fault {
            let observed = (observed + elapsed).clamp(Duration::from_millis(1), USUAL_PERIOD);
            let period = if self.is_busy(now) {
                USUAL_PERIOD
            } else {
                observed
            };
            self.usual = (
                mean + (open - mean) * elapsed.div_duration_f64(period),
                observed,
            );
        }

        if reading.check == Check::Passed {
            self.erased_checks = 0;
        }
        if self.passes() {
            self.passed = Some((policy.check, now + PASS_VALIDITY));
        } else if self.is_failing()
            && (reading.health == Health::Down || self.has_new_check(policy))
        {
            // As in plain HAProxy, the first result of a new check decides.
            self.erased_checks = policy.fall;
        }
    }

    fn is_busy(&self, now: Duration) -> bool {
        self.busy_since
            .is_some_and(|since| now >= since + MIN_BUSY_TIME)
    }

    fn is_failing(&self) -> bool {
        self.reading.check.is_failure()
    }

    fn failed_checks(&self) -> u16 {
        self.erased_checks
            .saturating_add(self.reading.failed_checks)
    }

    fn has_new_check(&self, policy: Policy) -> bool {
        self.passed.is_some_and(|(check, _)| check != policy.check)
    }

    /// Returns whether the server would get requests if no ejection and no better tier prevented that.
    fn is_usable(&self) -> bool {
        let is_up = self.reading.health == Health::Up || self.ejection.is_some() || self.is_held;
        is_up && self.reading.tier.is_some()
    }

    fn passes(&self) -> bool {
        self.is_usable() && matches!(self.reading.check, Check::Passed | Check::Absent)
    }

    fn serves(&self, tier: Option<u8>) -> bool {
        self.is_usable() && self.ejection.is_none() && self.reading.tier == tier
    }

    /// Returns whether fail-open may hold the server.
    fn qualifies(&self, policy: Policy, now: Duration) -> bool {
        let may_work = match self.reading.check {
            Check::Unwell => true,
            Check::Failed => self.has_new_check(policy),
            Check::Unclear => self.is_held || self.has_new_check(policy),
            Check::Pending => self.is_held,
            Check::Absent | Check::Passed => false,
        };
        let has_passed = self.passed.is_some_and(|(_, until)| now < until);
        may_work && has_passed && self.reading.tier.is_some() && !self.reading.is_unlisted
    }

    fn eject(&mut self, fault: Fault, now: Duration) {
        if now > self.ejected_until + MAX_EJECTION {
            self.ejection_count = 0;
        }
        let steps = self.ejection_count.saturating_add(1);
        if fault != Fault::Refuses {
            self.ejection_count = steps;
        }
        self.ejection = Some(fault);
        self.ejected_until = now + EJECTION_STEP.saturating_mul(steps).min(MAX_EJECTION);
    }

    /// Returns the health to set. Every value lasts only until HAProxy's own checks undo it.
    fn health_to_set(&self, policy: Policy, was_ejected: bool) -> Option<Health> {
        let Reading {
            health,
            check,
            failed_checks,
            tier,
            ..
        } = self.reading;
        match self.ejection {
            _ if check == Check::Absent || tier.is_none() => None,
            Some(Fault::Refuses) if was_ejected => None,
            Some(_) if policy.is_sticky => (health == Health::Up).then_some(Health::Stopping),
            Some(_) => Some(Health::Down),
            None if self.is_held => {
                (health != Health::Up || failed_checks > 0).then_some(Health::Up)
            }
            None if was_ejected && check == Check::Passed => {
                (health != Health::Up).then_some(Health::Up)
            }
            None => {
                (failed_checks > 0 && self.failed_checks() >= policy.fall).then_some(Health::Down)
            }
        }
    }
}

#[cfg(test)]
#[path = "pool_tests.rs"]
mod tests;
