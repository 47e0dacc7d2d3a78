//! A leader's memory of one name between rounds: the fence as it was read, and the own writes.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::status::LastChange;
use crate::fence::Ownership;
use crate::provider::{ChangeId, ChangeStatus};
use crate::record::RecordSet;

/// So many refusals are remembered of one name.
const MOST_REFUSED: usize = 8;

/// Within this time, so many repairs mean that another program writes the same records.
const REPAIRS_WITHIN: Duration = Duration::from_secs(3600);
const CONTESTED: usize = 3;

/// One name.
#[derive(Debug, Clone, Default)]
pub(super) struct NameMemory {
    /// The ownership as last seen or written.
    seen: Option<Ownership>,
    /// When that was known first.
    since: Option<Instant>,
    /// When somebody last began to read it and found it so.
    confirmed: Option<Instant>,
    /// The own write that was last known to be applied, and when it was sent.
    ours: Option<(Ownership, Instant)>,
    /// Successors that were sent and whose fate is open, each with what it would replace.
    tried: Vec<(Option<Ownership>, Ownership)>,
    /// The record sets of the own last write.
    sets: Option<Vec<RecordSet>>,
    /// Record sets that the provider does not take, each with why, and until when they are not tried again.
    refused: Vec<(Vec<RecordSet>, String, Instant)>,
    /// When records that somebody else had changed were put right.
    repairs: Vec<Instant>,
    /// Until when not even the ownership is written, since that was not taken.
    barred: Option<Instant>,
    /// How far it may share a batch with other names: at 0 it may, at 1 only removals do, from 2 on it goes alone.
    pub(super) doubts: usize,
    change: Option<(Option<ChangeId>, LastChange)>,
}

impl NameMemory {
    /// Of a name that was not seen yet.
    pub(super) const NOTHING: Self = Self {
        seen: None,
        since: None,
        confirmed: None,
        ours: None,
        tried: Vec::new(),
        sets: None,
        refused: Vec::new(),
        repairs: Vec::new(),
        barred: None,
        doubts: 0,
        change: None,
    };

    /// `ownership` was there when a read began at `begun`, and the read is over now. Says whether a write of this leader whose
    /// answer was lost turns out to have been applied.
    pub(super) fn saw(&mut self, ownership: Option<&Ownership>, begun: Instant) -> bool {
        if self.seen.as_ref() != ownership || self.since.is_none() {
            self.seen = ownership.cloned();
            self.since = Some(Instant::now());
        }
        self.confirmed = Some(begun);
        let applied = self
            .tried
            .iter()
            .find(|(_, next)| Some(next) == ownership)
            .map(|(_, next)| next.clone());
        // A successor of an ownership that is not there any more can never be applied.
        self.tried.retain(|(base, _)| base.as_ref() == ownership);
        if let Some(next) = &applied {
            self.ours = Some((next.clone(), begun));
        }
        applied.is_some()
    }

    /// A successor is about to be sent.
    pub(super) fn tries(&mut self, base: Option<Ownership>, next: Ownership) {
        self.tried.push((base, next));
    }

    /// A write that was sent at `sent` is applied. No `next`: the name was given up. `sets` are what is there after it; none if
    /// it was about ownership alone and others had changed them.
    pub(super) fn wrote(
        &mut self,
        next: Option<Ownership>,
        sets: Option<Vec<RecordSet>>,
        sent: Instant,
    ) {
        self.tried.clear();
        self.seen.clone_from(&next);
        self.since = Some(Instant::now());
        self.confirmed = Some(sent);
        self.ours = next.map(|next| (next, sent));
        self.barred = None;
        if let Some(sets) = sets {
            self.refused
                .retain(|(refused, ..)| !is_same(refused, &sets));
            self.sets = Some(sets);
        }
    }

    /// Records that somebody else had changed are as they were published again.
    pub(super) fn repaired(&mut self) {
        let now = Instant::now();
        self.repairs.push(now);
        self.repairs
            .retain(|at| now.saturating_duration_since(*at) < REPAIRS_WITHIN);
    }

    /// How often that was necessary within the last hour, if it was again and again.
    pub(super) fn contested(&self, now: Instant) -> Option<usize> {
        let repairs = self.repairs.iter();
        let lately = repairs.filter(|at| now.saturating_duration_since(**at) < REPAIRS_WITHIN);
        Some(lately.count()).filter(|count| *count >= CONTESTED)
    }

    /// Records of it changed with that write.
    pub(super) fn changed(&mut self, id: Option<ChangeId>) {
        let change = LastChange {
            at: SystemTime::now(),
            in_sync_at: None,
        };
        self.change = Some((id, change));
    }

    /// How far the change `id` is.
    pub(super) fn learned(&mut self, id: &ChangeId, status: ChangeStatus) {
        if let Some((known, change)) = &mut self.change
            && known.as_ref() == Some(id)
            && status == ChangeStatus::InSync
        {
            change.in_sync_at = Some(SystemTime::now());
            *known = None;
        }
    }

    /// Whether it waits to hear of the change `id`.
    pub(super) fn awaits(&self, id: &ChangeId) -> bool {
        matches!(&self.change, Some((Some(known), _)) if known == id)
    }

    /// The provider does not take `sets`; they are not tried again before `until`.
    pub(super) fn refuse(&mut self, sets: Vec<RecordSet>, why: String, until: Instant) {
        self.refused
            .retain(|(refused, ..)| !is_same(refused, &sets));
        self.refused.push((sets, why, until));
        // The oldest are wanted no more.
        let surplus = self.refused.len().saturating_sub(MOST_REFUSED);
        self.refused.drain(..surplus);
    }

    /// The provider does not take a new ownership record alone; none is tried before `until`.
    pub(super) fn bar(&mut self, until: Instant) {
        self.barred = Some(until);
    }

    /// Whether nothing at all is tried.
    pub(super) fn is_barred(&self, now: Instant) -> bool {
        self.barred.is_some_and(|until| now < until)
    }

    /// Why `sets` are not tried.
    pub(super) fn refusal(&self, sets: &[RecordSet], now: Instant) -> Option<&str> {
        let mut refused = self.refused.iter();
        let refused = refused.find(|(refused, _, until)| now < *until && is_same(refused, sets));
        refused.map(|(_, why, _)| why.as_str())
    }

    /// Whether anything was not taken of late: then removals do not go with other changes.
    pub(super) fn is_wary(&self, now: Instant) -> bool {
        self.doubts > 0 || self.has_refusal(now)
    }

    /// Whether anything of it is not tried for now, since it was not taken.
    pub(super) fn has_refusal(&self, now: Instant) -> bool {
        self.refused.iter().any(|(.., until)| now < *until)
    }

    /// For how long the ownership is known not to have changed: up to when it was last read, not up to now.
    pub(super) fn unchanged(&self) -> Duration {
        match (self.since, self.confirmed) {
            (Some(since), Some(confirmed)) => confirmed.saturating_duration_since(since),
            _ => Duration::ZERO,
        }
    }

    /// When it will have been unchanged for `lease_ttl`, if it is read again then.
    pub(super) fn expires(&self, lease_ttl: Duration) -> Option<Instant> {
        self.since.map(|since| since + lease_ttl)
    }

    /// Whether `ownership` is what this leader wrote last.
    pub(super) fn is_ours(&self, ownership: Option<&Ownership>) -> bool {
        matches!((&self.ours, ownership), (Some((ours, _)), Some(found)) if ours == found)
    }

    /// Whether it had an owner when it was last looked at, and this leader was it.
    pub(super) fn was_ours(&self) -> bool {
        self.ours.is_some()
    }

    /// When the own last write was sent.
    pub(super) fn written(&self) -> Option<Instant> {
        self.ours.as_ref().map(|(_, sent)| *sent)
    }

    /// The record sets of the own last write.
    pub(super) fn sets(&self) -> Option<&[RecordSet]> {
        self.sets.as_deref()
    }

    /// The own last change.
    pub(super) fn last_change(&self) -> Option<LastChange> {
        self.change.as_ref().map(|(_, change)| *change)
    }
}

/// Whether the same sets are in both, in whichever order.
pub(super) fn is_same(one: &[RecordSet], other: &[RecordSet]) -> bool {
    let sorted = |sets| {
        let mut sorted = Vec::from_iter(sets);
        sorted.sort_unstable();
        sorted
    };
    one.len() == other.len() && sorted(one) == sorted(other)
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
            authority: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn time_counts_from_the_end_of_one_read_to_the_start_of_another() {
        let mut memory = NameMemory::default();
        let begun = Instant::now();
        tokio::time::advance(Duration::from_secs(5)).await;
        memory.saw(Some(&ownership(1)), begun);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(memory.unchanged(), Duration::ZERO, "time without a read must not count");
        memory.saw(Some(&ownership(1)), Instant::now());
        assert_eq!(memory.unchanged().as_secs(), 60);
        memory.saw(Some(&ownership(2)), Instant::now());
        assert_eq!(memory.unchanged(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_without_an_answer_is_known_by_any_of_its_tries() {
        let mut memory = NameMemory::default();
        memory.saw(Some(&ownership(1)), Instant::now());
        memory.tries(Some(ownership(1)), ownership(2));
        memory.tries(Some(ownership(1)), ownership(3));
        assert!(!memory.saw(Some(&ownership(1)), Instant::now()));
        assert!(memory.saw(Some(&ownership(2)), Instant::now()));
        assert!(memory.is_ours(Some(&ownership(2))));
        assert!(!memory.saw(Some(&ownership(3)), Instant::now()));
    }
}
