//! A leader's state for each DNS name: the observed ownership record, the leader's own writes, and the provider's
//! rejections. The *ownership record* is a TXT record that identifies the name's last writer. *Record sets* are the
//! name's other records. Every *write* updates the ownership record. A *change* is a write that also modifies the
//! record sets.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::status::LastChange;
use crate::fence::Ownership;
use crate::provider::{ChangeId, ChangeStatus};
use crate::record::RecordSet;

const MAX_REJECTIONS_PER_NAME: usize = 8;

const REPAIR_WINDOW: Duration = Duration::from_secs(3600);
/// A *repair* reverts an external change. This many repairs within `REPAIR_WINDOW` suggest that another program also
/// manages the records.
const CONTESTED_REPAIR_COUNT: usize = 3;

/// Controls which of a name's updates may be sent in the same provider request (*batch*) as those of other names. One
/// invalid update fails the whole batch, so all names in such a shared batch move to the next stricter variant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Isolation {
    #[default]
    ShareAll,
    ShareRemovalsOnly,
    SeparateBatch,
}

impl Isolation {
    pub(super) fn escalate(&mut self) {
        *self = match *self {
            Self::ShareAll => Self::ShareRemovalsOnly,
            Self::ShareRemovalsOnly | Self::SeparateBatch => Self::SeparateBatch,
        };
    }
}

/// A write that was sent, but whose outcome is unknown. It replaces the ownership record `expected` with `next`.
#[derive(Debug, Clone)]
struct UnconfirmedWrite {
    expected: Option<Ownership>,
    next: Ownership,
}

/// Record sets that the provider rejected, and that are not sent again before `retry_at`.
#[derive(Debug, Clone)]
struct Rejection {
    sets: Vec<RecordSet>,
    reason: String,
    retry_at: Instant,
}

#[derive(Debug, Clone, Default)]
pub(super) struct NameState {
    /// The ownership record that this leader last read or wrote.
    observed: Option<Ownership>,
    /// The time at which this leader first saw the current value of `observed`.
    observed_since: Option<Instant>,
    /// The start time of the latest read or write that confirmed `observed`.
    observed_until: Option<Instant>,
    /// The ownership record of this leader's last successful write, and the time at which that write was sent.
    last_write: Option<(Ownership, Instant)>,
    unconfirmed_writes: Vec<UnconfirmedWrite>,
    /// The record sets after this leader's last write.
    written_sets: Option<Vec<RecordSet>>,
    rejections: Vec<Rejection>,
    repairs: Vec<Instant>,
    /// The end of the backoff for writes that change only the ownership record. Set when such a write is rejected.
    ownership_writes_suspended_until: Option<Instant>,
    pub(super) isolation: Isolation,
    /// This leader's last change to the record sets. The ID is `Some` only while its propagation is being polled.
    last_change: Option<(Option<ChangeId>, LastChange)>,
}

impl NameState {
    /// The state of a name that has not been read yet.
    pub(super) const EMPTY: Self = Self {
        observed: None,
        observed_since: None,
        observed_until: None,
        last_write: None,
        unconfirmed_writes: Vec::new(),
        written_sets: None,
        rejections: Vec::new(),
        repairs: Vec::new(),
        ownership_writes_suspended_until: None,
        isolation: Isolation::ShareAll,
        last_change: None,
    };

    /// Records the `ownership` returned by a read that has just finished. Returns whether the read shows that one of
    /// this leader's unconfirmed writes was applied.
    pub(super) fn observe_and_confirm_write(
        &mut self,
        ownership: Option<&Ownership>,
        read_started_at: Instant,
    ) -> bool {
        if self.observed.as_ref() != ownership || self.observed_since.is_none() {
            self.observed = ownership.cloned();
            self.observed_since = Some(Instant::now());
        }
        self.observed_until = Some(read_started_at);
        let applied = self
            .unconfirmed_writes
            .iter()
            .find(|write| Some(&write.next) == ownership)
            .map(|write| write.next.clone());
        // Forget the writes that expect a different ownership record. Writes are compare-and-swap, so those writes can
        // no longer succeed.
        self.unconfirmed_writes
            .retain(|write| write.expected.as_ref() == ownership);
        if let Some(next) = &applied {
            self.last_write = Some((next.clone(), read_started_at));
        }
        applied.is_some()
    }

    /// Records a write that is about to be sent, which replaces `expected` with `next`.
    pub(super) fn record_attempt(&mut self, expected: Option<Ownership>, next: Ownership) {
        self.unconfirmed_writes
            .push(UnconfirmedWrite { expected, next });
    }

    /// Records a successful write.
    ///
    /// - `next` is the new ownership record, or `None` if the write deleted that record.
    /// - `sets` holds the record sets after the write. It is `None` if the write updated only the ownership record,
    ///   although the record sets differ from the desired ones.
    pub(super) fn record_write(
        &mut self,
        next: Option<Ownership>,
        sets: Option<Vec<RecordSet>>,
        sent_at: Instant,
    ) {
        self.unconfirmed_writes.clear();
        self.observed.clone_from(&next);
        self.observed_since = Some(Instant::now());
        self.observed_until = Some(sent_at);
        self.last_write = next.map(|next| (next, sent_at));
        self.ownership_writes_suspended_until = None;
        if let Some(sets) = sets {
            self.rejections
                .retain(|rejection| !are_same_sets(&rejection.sets, &sets));
            self.written_sets = Some(sets);
        }
    }

    pub(super) fn record_repair(&mut self) {
        let now = Instant::now();
        self.repairs.push(now);
        self.repairs
            .retain(|at| now.saturating_duration_since(*at) < REPAIR_WINDOW);
    }

    /// Returns the number of repairs within `REPAIR_WINDOW`, if it is at least `CONTESTED_REPAIR_COUNT`.
    pub(super) fn repeated_repairs(&self, now: Instant) -> Option<usize> {
        let repairs = self.repairs.iter();
        let recent = repairs.filter(|at| now.saturating_duration_since(**at) < REPAIR_WINDOW);
        Some(recent.count()).filter(|count| *count >= CONTESTED_REPAIR_COUNT)
    }

    /// Records a change of the record sets. `id` is needed to poll the change's propagation, and is `None` if the
    /// provider's response was lost.
    pub(super) fn record_change(&mut self, id: Option<ChangeId>) {
        let change = LastChange {
            at: SystemTime::now(),
            in_sync_at: None,
        };
        self.last_change = Some((id, change));
    }

    /// Records a poll of the propagation of the change `id`. Polling stops once the change is in sync.
    pub(super) fn record_status(&mut self, id: &ChangeId, status: ChangeStatus) {
        if let Some((pending_id, change)) = &mut self.last_change
            && pending_id.as_ref() == Some(id)
            && status == ChangeStatus::InSync
        {
            change.in_sync_at = Some(SystemTime::now());
            *pending_id = None;
        }
    }

    pub(super) fn is_polling_change(&self, id: &ChangeId) -> bool {
        matches!(&self.last_change, Some((Some(polled_id), _)) if polled_id == id)
    }

    pub(super) fn record_rejection(
        &mut self,
        sets: Vec<RecordSet>,
        reason: String,
        retry_at: Instant,
    ) {
        self.rejections
            .retain(|rejection| !are_same_sets(&rejection.sets, &sets));
        self.rejections.push(Rejection {
            sets,
            reason,
            retry_at,
        });
        // Drop the oldest rejections. Their record sets are no longer desired.
        let surplus = self
            .rejections
            .len()
            .saturating_sub(MAX_REJECTIONS_PER_NAME);
        self.rejections.drain(..surplus);
    }

    pub(super) fn suspend_ownership_writes(&mut self, until: Instant) {
        self.ownership_writes_suspended_until = Some(until);
    }

    pub(super) fn are_ownership_writes_suspended(&self, now: Instant) -> bool {
        self.ownership_writes_suspended_until
            .is_some_and(|until| now < until)
    }

    /// Returns the provider's reason if it recently rejected `sets`.
    pub(super) fn rejection(&self, sets: &[RecordSet], now: Instant) -> Option<&str> {
        self.rejections
            .iter()
            .find(|rejection| now < rejection.retry_at && are_same_sets(&rejection.sets, sets))
            .map(|rejection| rejection.reason.as_str())
    }

    /// Returns whether a recent rejection requires removals to be sent separately from the name's other updates.
    pub(super) fn needs_separate_removals(&self, now: Instant) -> bool {
        self.isolation != Isolation::ShareAll || self.has_rejection(now)
    }

    /// Returns whether any rejected record sets are still waiting for their `retry_at`.
    pub(super) fn has_rejection(&self, now: Instant) -> bool {
        self.rejections
            .iter()
            .any(|rejection| now < rejection.retry_at)
    }

    /// Returns how long the ownership record is known to have been unchanged. Time since the last read does not count.
    pub(super) fn unchanged_for(&self) -> Duration {
        match (self.observed_since, self.observed_until) {
            (Some(since), Some(until)) => until.saturating_duration_since(since),
            _ => Duration::ZERO,
        }
    }

    /// Returns when the last writer's *lease* on the name expires. The lease expires once the ownership record has been
    /// unchanged for `lease_ttl`. The caller must confirm the expiry by reading the zone.
    pub(super) fn lease_expiry(&self, lease_ttl: Duration) -> Option<Instant> {
        self.observed_since.map(|since| since + lease_ttl)
    }

    pub(super) fn is_last_write(&self, ownership: Option<&Ownership>) -> bool {
        matches!((&self.last_write, ownership), (Some((written, _)), Some(observed)) if written == observed)
    }

    /// Returns whether this leader has written the name, and has not deleted its ownership record since.
    pub(super) fn has_written(&self) -> bool {
        self.last_write.is_some()
    }

    pub(super) fn last_write_at(&self) -> Option<Instant> {
        self.last_write.as_ref().map(|(_, sent_at)| *sent_at)
    }

    pub(super) fn written_sets(&self) -> Option<&[RecordSet]> {
        self.written_sets.as_deref()
    }

    pub(super) fn last_change(&self) -> Option<LastChange> {
        self.last_change.as_ref().map(|(_, change)| *change)
    }
}

/// Returns whether both slices contain the same sets, in any order.
pub(super) fn are_same_sets(left: &[RecordSet], right: &[RecordSet]) -> bool {
    let sorted = |sets| {
        let mut sorted = Vec::from_iter(sets);
        sorted.sort_unstable();
        sorted
    };
    left.len() == right.len() && sorted(left) == sorted(right)
}

#[cfg(test)]
mod tests {
    use hafleet_model::{FleetName, NodeId, Term};

    use super::*;

    fn ownership(sequence: u64) -> Ownership {
        Ownership {
            fleet: FleetName::new("shop").unwrap(),
            term: Term(2),
            leader: NodeId::new("a").unwrap(),
            sequence,
            nonce: sequence,
            ca_fingerprint: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unchanged_for_counts_only_time_between_reads() {
        let mut state = NameState::default();
        let started = Instant::now();
        tokio::time::advance(Duration::from_secs(5)).await;
        state.observe_and_confirm_write(Some(&ownership(1)), started);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(
            state.unchanged_for(),
            Duration::ZERO,
            "time without a read must not count"
        );
        state.observe_and_confirm_write(Some(&ownership(1)), Instant::now());
        assert_eq!(state.unchanged_for().as_secs(), 60);
        state.observe_and_confirm_write(Some(&ownership(2)), Instant::now());
        assert_eq!(state.unchanged_for(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn read_recognises_any_unconfirmed_write() {
        let mut state = NameState::default();
        state.observe_and_confirm_write(Some(&ownership(1)), Instant::now());
        state.record_attempt(Some(ownership(1)), ownership(2));
        state.record_attempt(Some(ownership(1)), ownership(3));
        assert!(!state.observe_and_confirm_write(Some(&ownership(1)), Instant::now()));
        assert!(state.observe_and_confirm_write(Some(&ownership(2)), Instant::now()));
        assert!(state.is_last_write(Some(&ownership(2))));
        // Both writes expected ownership 1, so applying one of them has ruled out the other.
        assert!(!state.observe_and_confirm_write(Some(&ownership(3)), Instant::now()));
    }
}
