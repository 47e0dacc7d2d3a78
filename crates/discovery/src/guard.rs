//! Protection against discovery sources that omit servers by mistake. This module does no I/O and reads no clock.
//!
//! A guard tracks a set of *items*: either the servers of a backend, or the services that are defined in etcd.
//! Additions take effect immediately. A removal is *deferred* in two cases:
//!
//! - Too many items disappear within one polling interval, which suggests a faulty source. A recently added item, a
//!   *newcomer*, makes up for one that disappears, but only if it passes its health check.
//! - The item is *flapping*: it keeps disappearing and reappearing.
//!
//! The item is then kept until an operator approves the removal, or until it has been missing from enough consecutive
//! *polls*: new responses of its own source.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// An item is flapping if it reappears more often than this within [`GuardLimits::flap_window`].
const MAX_REAPPEARANCES: usize = 2;
/// The length of [`GuardLimits::flap_window`], in polling intervals.
const FLAP_WINDOW_INTERVALS: u32 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GuardLimits {
    /// The largest percentage of items that may be removed immediately within one interval.
    pub(crate) max_shrink: u8,
    /// The number of consecutive polls from which a kept item must be missing before it is removed.
    pub(crate) required_polls: u32,
    /// The time between polls of the sources.
    pub(crate) interval: Duration,
}

impl GuardLimits {
    /// Returns how long removals and reappearances are remembered.
    fn flap_window(&self) -> Duration {
        self.interval.saturating_mul(FLAP_WINDOW_INTERVALS)
    }

    /// Returns how long an added item is a newcomer: as long as it takes to confirm a removal.
    fn newcomer_period(&self) -> Duration {
        self.interval.saturating_mul(self.required_polls)
    }

    /// Returns the minimum time between two polls that count toward a removal. A burst of responses thus counts only
    /// once. The minimum is 80% of an interval, to allow for jitter.
    fn min_poll_spacing(&self) -> Duration {
        self.interval.mul_f32(0.8)
    }
}

/// The input of [`RemovalGuard::check`].
pub(crate) struct Observation<'a, K> {
    /// The items in use.
    pub(crate) current: &'a BTreeSet<K>,
    /// The items that the sources now report.
    pub(crate) desired: &'a BTreeSet<K>,
    /// The `desired` items that are known to be able to serve.
    pub(crate) passing: &'a BTreeSet<K>,
    /// The items that are known to be unable to serve.
    pub(crate) failing: &'a BTreeSet<K>,
    /// Returns the progress of an item's source.
    pub(crate) progress: &'a dyn Fn(&K) -> SourceProgress,
    pub(crate) limits: GuardLimits,
    pub(crate) now: Instant,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SourceProgress {
    /// The number of responses and errors so far.
    pub(crate) count: u64,
    /// Whether the latest update was an error.
    pub(crate) has_failed: bool,
}

/// A removal that awaits confirmation by further polls, passing newcomers, or approval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeferredRemoval<K: Ord> {
    pub reason: DeferralReason,
    pub items: BTreeSet<K>,
    /// The new items that may replace `items`.
    pub newcomers: BTreeSet<K>,
    /// The number of consecutive polls from which all of `items` have been missing.
    pub polls: u32,
    pub required_polls: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeferralReason {
    /// No items would remain.
    Empty,
    /// More items would be removed within one interval than `max_shrink` allows.
    Shrink {
        /// The number of items that would be removed without a replacement.
        removed: usize,
        /// The number of items before the removal.
        total: usize,
    },
    /// The items have repeatedly disappeared and reappeared.
    Flapping,
    /// The removal is confirmed, but `keep_healthy` applies because no other server is up.
    NoOtherServer,
    /// The spec has removed the items' source, but the remaining sources have no usable server.
    NoReplacement,
}

/// The polls from which a kept item has been missing.
#[derive(Debug, Clone, Copy)]
struct Absence {
    polls: u32,
    last_poll: Instant,
    /// The [`SourceProgress::count`] at the last check.
    source_count: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct RemovalGuard<K> {
    /// `None` before the first check.
    interval_start: Option<Instant>,
    /// Every item that has been present since `interval_start`, unless a newcomer has replaced it. `max_shrink` is
    /// measured against these items, so several small removals within one interval add up.
    baseline: BTreeSet<K>,
    /// The time at which each newcomer appeared.
    newcomers: BTreeMap<K, Instant>,
    absences: BTreeMap<K, Absence>,
    /// For each item, the times within the flap window at which it reappeared after being missing.
    reappearances: BTreeMap<K, VecDeque<Instant>>,
    /// The removal time of each recently removed item. If such an item returns, that counts as a reappearance.
    removed_at: BTreeMap<K, Instant>,
    /// The last name of each listed or recently missing item.
    names: BTreeMap<K, String>,
    /// Whether an operator has approved the deferred removals since the last check.
    is_approved: bool,
}

impl<K> Default for RemovalGuard<K> {
    fn default() -> Self {
        Self {
            interval_start: None,
            baseline: BTreeSet::new(),
            newcomers: BTreeMap::new(),
            absences: BTreeMap::new(),
            reappearances: BTreeMap::new(),
            removed_at: BTreeMap::new(),
            names: BTreeMap::new(),
            is_approved: false,
        }
    }
}

impl<K: Ord + Clone> RemovalGuard<K> {
    /// Adds the newcomers of a removal that another guard has deferred, under another leader or backend name.
    pub(crate) fn add_newcomers(&mut self, newcomers: impl Iterator<Item = K>, now: Instant) {
        for key in newcomers {
            self.newcomers.entry(key).or_insert(now);
        }
    }

    /// Approves the deferred removals. They take effect at the next check.
    pub(crate) fn approve(&mut self) {
        self.is_approved = true;
    }

    /// Returns the missing items that must be kept, if any.
    pub(crate) fn check(&mut self, seen: &Observation<'_, K>) -> Option<DeferredRemoval<K>> {
        // An approval covers only the removals that were deferred when it was given.
        let approved: BTreeSet<K> = match std::mem::take(&mut self.is_approved) {
            true => self.absences.keys().cloned().collect(),
            false => BTreeSet::new(),
        };
        self.record_reappearances(seen);
        self.update_baseline(seen);
        self.count_polls(seen);

        let shrink_reason = self.excessive_shrink_reason(seen);
        let (reappearances, removed_at) = (&self.reappearances, &mut self.removed_at);
        self.absences.retain(|key, absence| {
            let reappeared = reappearances.get(key).map_or(0, VecDeque::len);
            let is_suspect = shrink_reason.is_some() || reappeared > MAX_REAPPEARANCES;
            let is_confirmed =
                absence.polls >= seen.limits.required_polls || approved.contains(key);
            let is_kept = is_suspect && !is_confirmed;
            if !is_kept {
                removed_at.insert(key.clone(), seen.now);
            }
            is_kept
        });

        let Some(polls) = self.absences.values().map(|absence| absence.polls).min() else {
            self.accept(seen, shrink_reason.is_some());
            return None;
        };
        let newcomers = self.newcomers.keys();
        let newcomers =
            newcomers.filter(|key| shrink_reason.is_some() && seen.desired.contains(key));
        Some(DeferredRemoval {
            reason: shrink_reason.unwrap_or(DeferralReason::Flapping),
            items: self.absences.keys().cloned().collect(),
            newcomers: newcomers.cloned().collect(),
            polls,
            required_polls: seen.limits.required_polls,
        })
    }

    /// Records the names of the listed items. Call this after each check. An item that returns under another name is
    /// not flapping: for example, Docker gives each new container the address that has just become free.
    pub(crate) fn record_names(&mut self, names: BTreeMap<K, String>) {
        for (key, old_name) in std::mem::replace(&mut self.names, names) {
            match self.names.get(&key) {
                Some(name) if *name != old_name => {
                    self.reappearances.remove(&key);
                }
                None if self.removed_at.contains_key(&key) || self.absences.contains_key(&key) => {
                    self.names.insert(key, old_name);
                }
                _ => {}
            }
        }
    }

    fn record_reappearances(&mut self, seen: &Observation<'_, K>) {
        let is_recent = |time: &Instant| seen.now.duration_since(*time) < seen.limits.flap_window();
        self.removed_at.retain(|_, time| is_recent(time));
        self.reappearances.retain(|_, times| {
            times.retain(is_recent);
            !times.is_empty()
        });
        for key in seen.desired {
            let was_removed = self.removed_at.remove(key).is_some();
            if was_removed || self.absences.contains_key(key) {
                let times = self.reappearances.entry(key.clone()).or_default();
                times.push_back(seen.now);
            }
        }
    }

    /// Starts a new interval if the current one has elapsed, and records the newcomers.
    fn update_baseline(&mut self, seen: &Observation<'_, K>) {
        let Observation { limits, now, .. } = *seen;
        let is_running = |start: Instant| now.duration_since(start) < limits.interval;
        if !self.interval_start.is_some_and(is_running) {
            self.interval_start = Some(now);
            self.baseline.clear();
        }
        self.baseline.extend(seen.current.iter().cloned());
        // A failing newcomer was never of any use, so its removal is no loss.
        for key in seen.failing.difference(seen.desired) {
            if self.newcomers.contains_key(key) {
                self.baseline.remove(key);
            }
        }

        // During a deferral, a newcomer must not become part of the previous size merely by waiting.
        let is_deferring = !self.absences.is_empty();
        self.newcomers.retain(|key, since| {
            let is_recent = is_deferring || now.duration_since(*since) < limits.newcomer_period();
            is_recent && (seen.desired.contains(key) || self.baseline.contains(key))
        });
        // The first items have nothing to replace.
        if !self.baseline.is_empty() {
            for key in seen.desired.difference(&self.baseline) {
                self.newcomers.entry(key.clone()).or_insert(now);
            }
        }
    }

    /// Updates the absence of each missing item, and forgets those of all other items.
    fn count_polls(&mut self, seen: &Observation<'_, K>) {
        let mut previous = std::mem::take(&mut self.absences);
        let missing = seen.current.difference(seen.desired);
        for key in missing.filter(|key| self.baseline.contains(key)) {
            let progress = (seen.progress)(key);
            let mut absence = previous.remove(key).unwrap_or(Absence {
                polls: 1,
                last_poll: seen.now,
                source_count: progress.count,
            });
            let is_new_response = progress.count > 0 && progress.count != absence.source_count;
            let spacing = seen.now.duration_since(absence.last_poll);
            if progress.has_failed {
                absence.polls = 0;
            } else if is_new_response && spacing >= seen.limits.min_poll_spacing() {
                absence.polls += 1;
                absence.last_poll = seen.now;
            }
            absence.source_count = progress.count;
            self.absences.insert(key.clone(), absence);
        }
    }

    /// Pairs each item that has left the baseline with a passing newcomer, as far as there are any.
    fn replacements(&self, seen: &Observation<'_, K>) -> Vec<(K, K)> {
        let removed = self.baseline.difference(seen.desired);
        let removed = removed.filter(|key| !self.newcomers.contains_key(key));
        let passing = self
            .newcomers
            .keys()
            .filter(|key| seen.passing.contains(key));
        removed.cloned().zip(passing.cloned()).collect()
    }

    fn excessive_shrink_reason(&self, seen: &Observation<'_, K>) -> Option<DeferralReason> {
        if seen.desired.is_empty() {
            return Some(DeferralReason::Empty);
        }
        let removed =
            self.baseline.difference(seen.desired).count() - self.replacements(seen).len();
        let remaining = seen
            .desired
            .iter()
            .filter(|key| match self.newcomers.contains_key(key) {
                true => seen.passing.contains(key),
                false => self.baseline.contains(key),
            });
        let total = removed + remaining.count();
        let is_excessive = removed * 100 > total * usize::from(seen.limits.max_shrink);
        is_excessive.then_some(DeferralReason::Shrink { removed, total })
    }

    /// Updates the baseline after all removals have taken effect, so that neither a confirmed removal nor a replaced
    /// item counts toward `max_shrink` again.
    fn accept(&mut self, seen: &Observation<'_, K>, was_excessive: bool) {
        if was_excessive {
            self.interval_start = Some(seen.now);
            self.baseline.clone_from(seen.desired);
            self.newcomers.clear();
        }
        for (replaced, newcomer) in self.replacements(seen) {
            self.baseline.remove(&replaced);
            self.newcomers.remove(&newcomer);
            self.baseline.insert(newcomer);
        }
    }
}

#[cfg(test)]
#[path = "guard_tests.rs"]
mod tests;
