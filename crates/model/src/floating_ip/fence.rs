//! The rules that decide when a leader may move an Elastic IP (invariant I21).
//!
//! During a partition, a second leader (a *rival*) can exist. A leader can detect a rival in two ways:
//!
//! - EC2 reports that another EC2 client has moved an address.
//! - The rival holds a DNS *ownership record*. Such a record is a lease on a DNS name. The holder keeps renewing the
//!   lease, which otherwise expires after the *lease TTL*.
//!
//! A leader with a quorum may move any address. It only waits briefly if another client has just moved that address.
//!
//! A leader without a quorum may move an address only if all of the following are true:
//!
//! - No other client has moved any address since this leader lost its quorum.
//! - This leader holds every ownership record.
//! - This leader lost its quorum at least one lease TTL ago.
//! - The address last changed at least one lease TTL ago.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a leader with a quorum waits before it moves an address that another EC2 client has just moved. Two leaders
/// may both believe that they have a quorum. The wait gives them time to detect that conflict.
const OTHER_CLIENT_MOVE_HOLD: Duration = Duration::from_secs(10);

/// How long after a move EC2 may still report the old association (Amazon EC2 Developer Guide, "Eventual consistency").
const MAX_STALENESS: Duration = Duration::from_secs(10);

/// Decides when a leader may move each Elastic IP.
///
/// An *association* links an address to an EC2 instance. The type `A` identifies an association.
#[derive(Debug)]
pub struct Fence<A> {
    addresses: BTreeMap<String, Observation<A>>,
    /// Whether another EC2 client, presumably a rival leader, moved an address while this leader had no quorum.
    has_rival: bool,
    /// When this leader lost its quorum, or started its term without one.
    quorum_lost_at: Option<Instant>,
}

/// The last known association of an address, with when it changed and who changed it.
#[derive(Debug)]
struct Observation<A> {
    association: Option<A>,
    since: Instant,
    mover: Mover<A>,
}

/// The EC2 client that made the last change to an address.
#[derive(Debug)]
enum Mover<A> {
    /// No move has been seen during this term. This variant is also used if the address has lost its association, for
    /// example because the instance was terminated.
    Unknown,
    ThisLeader {
        /// The association before the move, which EC2 may still report for `MAX_STALENESS`.
        previous: Option<A>,
    },
    OtherClient,
}

/// The reason why an address must not move yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HoldReason {
    #[error("another client has just moved it")]
    RecentlyMoved,
    /// This leader does not hold all DNS ownership records, so a rival may be active and renewing them.
    #[error("the leader has no quorum, and does not hold the DNS ownership records")]
    DnsNotHeld,
    #[error("the leader has no quorum, and another leader is moving addresses")]
    Rival,
    /// The quorum was lost, or the address last moved, less than one lease TTL ago. The value is that TTL.
    #[error("the leader has no quorum, and waits {} s in case another leader exists", .0.as_secs())]
    LeaseRunning(Duration),
}

impl<A> Default for Fence<A> {
    fn default() -> Self {
        Self {
            addresses: BTreeMap::new(),
            has_rival: false,
            quorum_lost_at: None,
        }
    }
}

impl<A: Clone + Eq> Fence<A> {
    pub fn set_quorum(&mut self, has_quorum: bool, now: Instant) {
        if has_quorum {
            self.quorum_lost_at = None;
        } else if self.quorum_lost_at.is_none() {
            self.quorum_lost_at = Some(now);
        }
    }

    /// Records the association that EC2 reports for the address `id`.
    ///
    /// Shortly after this leader's own move, EC2 may still report an outdated association. This method then corrects
    /// `reported` to the association that the move created.
    pub fn observe(&mut self, id: &str, reported: &mut Option<A>, has_quorum: bool, now: Instant) {
        if has_quorum {
            self.has_rival = false;
        }
        let mover = match self.addresses.get(id) {
            None => Mover::Unknown,
            Some(observation) if observation.association == *reported => return,
            Some(observation) if observation.is_stale(reported.as_ref(), now) => {
                reported.clone_from(&observation.association);
                return;
            }
            // An address without an association is no sign of a rival: its instance may have been terminated.
            Some(_) if reported.is_none() => Mover::Unknown,
            Some(_) => {
                self.has_rival |= !has_quorum;
                Mover::OtherClient
            }
        };
        self.record(id, reported.clone(), mover, now);
    }

    pub fn record_move(&mut self, id: &str, previous: Option<A>, association: A, now: Instant) {
        self.record(id, Some(association), Mover::ThisLeader { previous }, now);
    }

    /// Records that this leader disassociated the address `id` at `now`, and could not associate it again.
    pub fn record_release(&mut self, id: &str, previous: A, now: Instant) {
        let previous = Some(previous);
        self.record(id, None, Mover::ThisLeader { previous }, now);
    }

    fn record(&mut self, id: &str, association: Option<A>, mover: Mover<A>, since: Instant) {
        let observation = Observation {
            association,
            since,
            mover,
        };
        self.addresses.insert(id.to_owned(), observation);
    }

    /// Returns why the address `id` must not move at `now`, or `None` if it may move.
    ///
    /// `holds_dns` is whether this leader holds every DNS ownership record, which shows that no rival is renewing them.
    pub fn hold_reason(
        &self,
        id: &str,
        holds_dns: bool,
        lease_ttl: Duration,
        now: Instant,
    ) -> Option<HoldReason> {
        let observation = self.addresses.get(id)?;
        let time_since_change = now.saturating_duration_since(observation.since);
        let Some(quorum_lost_at) = self.quorum_lost_at else {
            // The leader has a quorum.
            let moved_by_other_client = matches!(observation.mover, Mover::OtherClient);
            return (moved_by_other_client && time_since_change < OTHER_CLIENT_MOVE_HOLD)
                .then_some(HoldReason::RecentlyMoved);
        };
        if !holds_dns {
            return Some(HoldReason::DnsNotHeld);
        }
        if self.has_rival {
            return Some(HoldReason::Rival);
        }
        let time_without_quorum = now.saturating_duration_since(quorum_lost_at);
        let is_lease_running = time_since_change < lease_ttl || time_without_quorum < lease_ttl;
        is_lease_running.then_some(HoldReason::LeaseRunning(lease_ttl))
    }
}

impl<A: Eq> Observation<A> {
    /// Returns whether `reported` may be outdated, because this leader has recently moved the address. An outdated
    /// report shows either the previous association or none. An address has no association between the two API calls
    /// of a move.
    fn is_stale(&self, reported: Option<&A>, now: Instant) -> bool {
        let Mover::ThisLeader { previous } = &self.mover else {
            return false;
        };
        now.saturating_duration_since(self.since) < MAX_STALENESS
            && (reported.is_none() || reported == previous.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(60);
    const EPSILON: Duration = Duration::from_millis(1);
    const ADDRESS: &str = "eipalloc-1";
    const QUORUM: bool = true;
    const NO_QUORUM: bool = false;

    /// Returns why `ADDRESS` must not move, for a leader that holds the DNS ownership records. In these tests, a `u8`
    /// identifies an association.
    fn hold_reason_at(fence: &Fence<u8>, now: Instant) -> Option<HoldReason> {
        let holds_dns = true;
        fence.hold_reason(ADDRESS, holds_dns, TTL, now)
    }

    #[test]
    fn leader_with_quorum_waits_only_after_another_clients_move() {
        let (mut fence, start) = (Fence::default(), Instant::now());
        fence.observe(ADDRESS, &mut Some(1), QUORUM, start);
        assert_eq!(hold_reason_at(&fence, start), None);
        fence.observe(ADDRESS, &mut None, QUORUM, start);
        assert_eq!(
            hold_reason_at(&fence, start),
            None,
            "the instance was terminated"
        );
        fence.observe(ADDRESS, &mut Some(2), QUORUM, start);
        let just_before_expiry = start + (OTHER_CLIENT_MOVE_HOLD - EPSILON);
        assert_eq!(
            hold_reason_at(&fence, just_before_expiry),
            Some(HoldReason::RecentlyMoved)
        );
        assert_eq!(hold_reason_at(&fence, start + OTHER_CLIENT_MOVE_HOLD), None);
    }

    #[test]
    fn leader_without_quorum_yields_to_a_rival() {
        let (mut fence, start) = (Fence::default(), Instant::now());
        fence.set_quorum(NO_QUORUM, start);
        fence.observe(ADDRESS, &mut Some(1), NO_QUORUM, start);
        assert!(hold_reason_at(&fence, start + (TTL - EPSILON)).is_some());
        assert_eq!(hold_reason_at(&fence, start + TTL), None);
        // Another client moves the address. This leader then must not move it until the quorum returns.
        fence.observe(ADDRESS, &mut Some(2), NO_QUORUM, start + TTL);
        let much_later = start + TTL * 9;
        assert_eq!(hold_reason_at(&fence, much_later), Some(HoldReason::Rival));
        fence.observe(ADDRESS, &mut Some(2), QUORUM, much_later);
        fence.set_quorum(QUORUM, much_later);
        assert_eq!(hold_reason_at(&fence, much_later), None);
    }

    #[test]
    fn leader_waits_one_lease_ttl_after_losing_its_quorum() {
        let (mut fence, start) = (Fence::default(), Instant::now());
        fence.observe(ADDRESS, &mut Some(1), QUORUM, start);
        let quorum_lost_at = start + TTL * 9;
        fence.set_quorum(NO_QUORUM, quorum_lost_at);
        // Repeating the call does not restart the wait.
        fence.set_quorum(NO_QUORUM, quorum_lost_at + TTL / 2);
        let just_before_expiry = quorum_lost_at + (TTL - EPSILON);
        assert_eq!(
            hold_reason_at(&fence, just_before_expiry),
            Some(HoldReason::LeaseRunning(TTL))
        );
        assert_eq!(hold_reason_at(&fence, quorum_lost_at + TTL), None);
        // Without the DNS ownership records, no wait is long enough.
        let later = quorum_lost_at + TTL * 9;
        let holds_dns = false;
        assert_eq!(
            fence.hold_reason(ADDRESS, holds_dns, TTL, later),
            Some(HoldReason::DnsNotHeld)
        );
    }

    #[test]
    fn stale_report_after_own_release_is_corrected() {
        let (mut fence, start) = (Fence::default(), Instant::now());
        fence.record_move(ADDRESS, Some(1), 2, start);
        fence.record_release(ADDRESS, 2, start);
        for mut reported in [Some(2), None] {
            fence.observe(ADDRESS, &mut reported, QUORUM, start);
            assert_eq!(reported, None);
        }
        assert_eq!(hold_reason_at(&fence, start), None);
    }

    #[test]
    fn stale_report_after_own_move_is_corrected() {
        let (mut fence, start) = (Fence::default(), Instant::now());
        fence.observe(ADDRESS, &mut Some(1), QUORUM, start);
        fence.record_move(ADDRESS, Some(1), 2, start);
        for mut stale in [Some(1), None] {
            fence.observe(
                ADDRESS,
                &mut stale,
                QUORUM,
                start + (MAX_STALENESS - EPSILON),
            );
            assert_eq!(stale, Some(2));
        }
        // Association 3 is neither the old nor the new one, so it counts as another client's move.
        let mut newer = Some(3);
        fence.observe(ADDRESS, &mut newer, QUORUM, start);
        assert_eq!(newer, Some(3));
        assert_eq!(
            hold_reason_at(&fence, start),
            Some(HoldReason::RecentlyMoved)
        );
        // After `MAX_STALENESS`, no report is treated as stale.
        fence.record_move(ADDRESS, Some(3), 4, start);
        let mut released = None;
        fence.observe(ADDRESS, &mut released, QUORUM, start + MAX_STALENESS);
        assert_eq!(released, None);
    }
}
