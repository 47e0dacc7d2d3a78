//! Protection against discovery sources that omit servers by mistake. This module does no I/O and reads no clock.
//!
//! A guard tracks a set of *items*: either the servers of a backend, or the services that are defined in etcd.
//! Additions take effect immediately. A removal is *deferred* in two cases:
//!
//! - Too many items disappear within one polling interval, which suggests a faulty source.
//! - The item is *flapping*: it keeps disappearing and reappearing.
//!
//! The item is then *kept* until an operator approves the removal, or until the item has been missing from enough
//! consecutive polls.
//!
//! A *check* is any call of [`RemovalGuard::check`]. A check is also a *poll* if every source has responded since the
//! previous poll.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// An item is flapping if it reappears more often than this within [`GuardLimits::flap_window`].
const MAX_REAPPEARANCES: usize = 2;
/// The length of [`GuardLimits::flap_window`], in polling intervals.
const FLAP_WINDOW_INTERVALS: u32 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuardLimits {
    /// The largest percentage of items that may be removed immediately within one interval.
    pub max_shrink: u8,
    /// The number of consecutive polls from which a kept item must be missing before it is removed.
    pub required_polls: u32,
    /// The time between polls of the sources.
    pub interval: Duration,
}

impl GuardLimits {
    /// Returns how long removals and reappearances are remembered.
    fn flap_window(&self) -> Duration {
        self.interval.saturating_mul(FLAP_WINDOW_INTERVALS)
    }

    /// Returns the minimum time between two polls that count toward a removal. A burst of responses thus counts only
    /// once. The minimum is 80% of an interval, to allow for jitter.
    fn min_poll_spacing(&self) -> Duration {
        self.interval.mul_f32(0.8)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuardDecision<K: Ord> {
    pub kept: BTreeSet<K>,
    /// Details of the deferral, or `None` if `kept` is empty.
    pub deferred: Option<DeferredRemoval<K>>,
}

/// A removal that awaits confirmation by further polls, or approval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeferredRemoval<K: Ord> {
    pub reason: DeferralReason,
    pub items: BTreeSet<K>,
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
        /// The number of items that would be removed.
        removed: usize,
        /// The number of items before the removal.
        total: usize,
    },
    /// The items have repeatedly disappeared and reappeared.
    Flapping,
}

/// The items against which `max_shrink` is measured. Removed items stay in the baseline until the interval ends, so
/// several small removals within one interval add up.
#[derive(Debug, Clone)]
struct Baseline<K> {
    interval_start: Instant,
    /// Every item that has been present since `interval_start`.
    items: BTreeSet<K>,
}

#[derive(Debug, Clone)]
pub struct RemovalGuard<K: Ord> {
    limits: GuardLimits,
    /// `None` before the first check.
    baseline: Option<Baseline<K>>,
    /// For each kept item, the number of consecutive polls from which it was missing.
    absent_polls: BTreeMap<K, u32>,
    last_counted_poll: Option<Instant>,
    /// For each item, the times within the flap window at which it reappeared after being missing.
    reappearances: BTreeMap<K, VecDeque<Instant>>,
    /// The removal time of each recently removed item. If such an item returns, that counts as a reappearance.
    removed_at: BTreeMap<K, Instant>,
    /// Whether an operator has approved the deferred removals since the last check.
    is_approved: bool,
}

impl<K: Ord + Clone> RemovalGuard<K> {
    pub fn new(limits: GuardLimits) -> Self {
        Self {
            limits,
            baseline: None,
            absent_polls: BTreeMap::new(),
            last_counted_poll: None,
            reappearances: BTreeMap::new(),
            removed_at: BTreeMap::new(),
            is_approved: false,
        }
    }

    pub fn set_limits(&mut self, limits: GuardLimits) {
        self.limits = limits;
    }

    /// Approves the deferred removals. They take effect at the next check.
    pub fn approve(&mut self) {
        self.is_approved = true;
    }

    /// Resets the counts of consecutive polls to zero. Call this when a source fails.
    pub fn reset_polls(&mut self) {
        self.absent_polls.values_mut().for_each(|polls| *polls = 0);
    }

    /// Decides which missing items are kept. `current` holds the items in use, and `desired` holds the items that the
    /// sources now report. `is_poll` specifies whether this check is a poll.
    pub fn check(
        &mut self,
        current: &BTreeSet<K>,
        desired: &BTreeSet<K>,
        is_poll: bool,
        now: Instant,
    ) -> GuardDecision<K> {
        self.update_history(current, desired, now);
        let missing: BTreeSet<K> = current.difference(desired).cloned().collect();
        self.count_poll(&missing, is_poll, now);

        // Consume the approval even if nothing is missing any more, so that it cannot apply to a later removal.
        let is_approved = std::mem::take(&mut self.is_approved);
        if missing.is_empty() || is_approved {
            self.record_removals(&missing, desired, now);
            return GuardDecision {
                kept: BTreeSet::new(),
                deferred: None,
            };
        }

        let shrink_reason = self.excessive_shrink_reason(desired);
        let is_deferred = |key: &K| {
            let is_suspect = shrink_reason.is_some() || self.is_flapping(key);
            let absent_polls = self.absent_polls.get(key).copied().unwrap_or(0);
            is_suspect && absent_polls < self.limits.required_polls
        };
        let kept: BTreeSet<K> = missing
            .iter()
            .filter(|key| is_deferred(key))
            .cloned()
            .collect();
        let removed = missing.difference(&kept).cloned().collect();

        let deferred = (!kept.is_empty()).then(|| DeferredRemoval {
            reason: shrink_reason.unwrap_or(DeferralReason::Flapping),
            polls: kept
                .iter()
                .filter_map(|key| self.absent_polls.get(key))
                .min()
                .copied()
                .unwrap_or(0),
            required_polls: self.limits.required_polls,
            items: kept.clone(),
        });
        self.record_removals(&removed, desired, now);
        GuardDecision { kept, deferred }
    }

    /// Records reappearances, expires old history, and starts a new interval if the current one has elapsed.
    fn update_history(&mut self, current: &BTreeSet<K>, desired: &BTreeSet<K>, now: Instant) {
        let window = self.limits.flap_window();
        self.removed_at
            .retain(|_, time| now.duration_since(*time) < window);
        for times in self.reappearances.values_mut() {
            times.retain(|time| now.duration_since(*time) < window);
        }
        self.reappearances.retain(|_, times| !times.is_empty());

        for key in desired {
            let was_kept = self.absent_polls.contains_key(key);
            let was_removed = self.removed_at.remove(key).is_some();
            if was_removed || was_kept {
                self.reappearances
                    .entry(key.clone())
                    .or_default()
                    .push_back(now);
            }
        }

        match &mut self.baseline {
            Some(baseline)
                if now.duration_since(baseline.interval_start) < self.limits.interval =>
            {
                baseline.items.extend(current.iter().cloned());
            }
            _ => self.start_interval(current, now),
        }
    }

    fn start_interval(&mut self, items: &BTreeSet<K>, now: Instant) {
        self.baseline = Some(Baseline {
            interval_start: now,
            items: items.clone(),
        });
    }

    /// Updates the poll count of each `missing` item, and forgets the counts of all other items.
    fn count_poll(&mut self, missing: &BTreeSet<K>, is_poll: bool, now: Instant) {
        let is_spacing_elapsed = self
            .last_counted_poll
            .is_none_or(|last| now.duration_since(last) >= self.limits.min_poll_spacing());
        let is_counted = is_poll && is_spacing_elapsed;
        if is_counted {
            self.last_counted_poll = Some(now);
        }
        self.absent_polls.retain(|key, _| missing.contains(key));
        for key in missing {
            match self.absent_polls.get_mut(key) {
                Some(polls) => *polls += u32::from(is_counted),
                // The count starts at 1 even if this check is not a poll. After that, only polls increase it.
                None => {
                    self.absent_polls.insert(key.clone(), 1);
                    self.last_counted_poll = Some(now);
                }
            }
        }
    }

    fn excessive_shrink_reason(&self, desired: &BTreeSet<K>) -> Option<DeferralReason> {
        let baseline = &self.baseline.as_ref()?.items;
        let removed = baseline.difference(desired).count();
        let total = baseline.len();
        if desired.is_empty() {
            return Some(DeferralReason::Empty);
        }
        let is_excessive = removed * 100 > total * usize::from(self.limits.max_shrink);
        is_excessive.then_some(DeferralReason::Shrink { removed, total })
    }

    fn is_flapping(&self, key: &K) -> bool {
        self.reappearances
            .get(key)
            .is_some_and(|times| times.len() > MAX_REAPPEARANCES)
    }

    fn record_removals(&mut self, removed: &BTreeSet<K>, desired: &BTreeSet<K>, now: Instant) {
        for key in removed {
            self.absent_polls.remove(key);
            self.removed_at.insert(key.clone(), now);
        }
        let is_nothing_deferred = self.absent_polls.is_empty();
        if is_nothing_deferred && self.excessive_shrink_reason(desired).is_some() {
            // A removal that exceeds `max_shrink` has just taken effect, after enough polls or an approval. Reset the
            // baseline, so that this removal no longer counts toward `max_shrink`.
            self.start_interval(desired, now);
        }
    }
}

#[cfg(test)]
#[path = "guard_tests.rs"]
mod tests;
