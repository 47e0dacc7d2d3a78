//! When a leader may take an Elastic IP from where it is. Pure: time comes in.
//!
//! There can be two leaders for a while, and each sees the other's moves only by what EC2 says. So an address that somebody else has
//! moved is left alone: for a moment, since it may have been a person, and by a leader without a majority until it has one.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_aws::{Association, ElasticIp};
use tokio::time::Instant;

/// How long an address stays where somebody else has put it. Two leaders that both count a majority know better by then.
const OTHERS_MOVE: Duration = Duration::from_secs(10);

/// How long answers of EC2 may be older than a move (Amazon EC2 Developer Guide, "Eventual consistency").
const STALE: Duration = Duration::from_secs(10);

/// What a leader remembers of all addresses.
#[derive(Debug, Default)]
pub(super) struct Fence {
    seen: BTreeMap<String, Seen>,
    /// Whether another leader moves them, while this one has no majority.
    yields: bool,
    /// When this leader lost its quorum, or began its term without one.
    quorum_lost_at: Option<Instant>,
}

/// Where one is.
#[derive(Debug)]
struct Seen {
    association: Option<Association>,
    since: Instant,
    /// Where it was before, if this leader has moved it.
    before: Option<Option<Association>>,
    /// Whether somebody else has put it there since this leader began.
    is_others: bool,
}

impl Fence {
    /// Records whether the leader has a quorum at `now`.
    pub(super) fn set_quorum(&mut self, has_quorum: bool, now: Instant) {
        self.quorum_lost_at = (!has_quorum).then(|| self.quorum_lost_at.unwrap_or(now));
    }

    /// Takes in what EC2 said at `now`. What is older than this leader's own move of an address is put right.
    pub(super) fn see(&mut self, address: &mut ElasticIp, has_majority: bool, now: Instant) {
        self.yields &= !has_majority;
        let found = &address.association;
        let Some(seen) = self.seen.get_mut(&address.id) else {
            let seen = Seen {
                association: found.clone(),
                since: now,
                before: None,
                is_others: false,
            };
            self.seen.insert(address.id.clone(), seen);
            return;
        };
        if seen.association == *found {
            return;
        }
        let is_recent = now.saturating_duration_since(seen.since) < STALE;
        let is_stale = |before: &Option<Association>| found.is_none() || before == found;
        if is_recent && seen.before.as_ref().is_some_and(is_stale) {
            address.association.clone_from(&seen.association);
            return;
        }
        // EC2 takes an address from an instance that is terminated: it is free then.
        let is_others = found.is_some();
        self.yields |= is_others && !has_majority;
        *seen = Seen {
            association: found.clone(),
            since: now,
            before: None,
            is_others,
        };
    }

    /// This leader has moved `address` to `association` at `now`.
    pub(super) fn moved(&mut self, address: &ElasticIp, association: Association, now: Instant) {
        let seen = Seen {
            association: Some(association),
            since: now,
            before: Some(address.association.clone()),
            is_others: false,
        };
        self.seen.insert(address.id.clone(), seen);
    }

    /// Why the address `id` has to stay where it is for now; none if it may move.
    ///
    /// `holds_dns` is whether this leader holds every DNS ownership record, which shows that no other leader renews one.
    pub(super) fn holds(
        &self,
        id: &str,
        holds_dns: bool,
        lease_ttl: Duration,
        now: Instant,
    ) -> Option<String> {
        let seen = self.seen.get(id)?;
        let unchanged = now.saturating_duration_since(seen.since);
        let Some(quorum_lost_at) = self.quorum_lost_at else {
            let is_held = seen.is_others && unchanged < OTHERS_MOVE;
            return is_held.then(|| "another client has just moved it".to_owned());
        };
        if !holds_dns {
            return Some(
                "the leader has no quorum, and does not hold the DNS ownership records".to_owned(),
            );
        }
        if self.yields {
            return Some("the leader has no majority, and another one moves addresses".to_owned());
        }
        let without_quorum = now.saturating_duration_since(quorum_lost_at);
        let left = lease_ttl.saturating_sub(unchanged.min(without_quorum));
        (!left.is_zero()).then(|| {
            format!(
                "the leader has no majority, and waits for {} s to see whether there is another",
                lease_ttl.as_secs()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(60);
    const MOMENT: Duration = Duration::from_millis(1);

    fn at(association: &str) -> ElasticIp {
        let association = Association {
            id: association.to_owned(),
            instance: Some(format!("i-{association}")),
        };
        ElasticIp {
            id: "a".into(),
            region: "eu-west-1".into(),
            address: [192, 0, 2, 1].into(),
            association: Some(association),
        }
    }

    fn nowhere() -> ElasticIp {
        ElasticIp {
            association: None,
            ..at("")
        }
    }

    #[test]
    fn a_leader_with_a_majority_waits_only_after_another_hand() {
        let (mut fence, start) = (Fence::default(), Instant::now());
        let holds = |fence: &Fence, now| fence.holds("a", true, TTL, now);
        fence.see(&mut at("1"), true, start);
        assert_eq!(holds(&fence, start), None);
        fence.see(&mut nowhere(), true, start);
        assert_eq!(holds(&fence, start), None, "its instance is terminated");
        fence.see(&mut at("2"), true, start);
        assert!(holds(&fence, start + OTHERS_MOVE - MOMENT).is_some());
        assert_eq!(holds(&fence, start + OTHERS_MOVE), None);
    }

    #[test]
    fn a_leader_without_a_majority_waits_and_yields_to_one_that_moves() {
        let (mut fence, start) = (Fence::default(), Instant::now());
        let holds = |fence: &Fence, now| fence.holds("a", true, TTL, now);
        fence.set_quorum(false, start);
        fence.see(&mut at("1"), false, start);
        assert!(holds(&fence, start + TTL - MOMENT).is_some());
        assert_eq!(holds(&fence, start + TTL), None);
        fence.see(&mut at("2"), false, start + TTL);
        assert!(holds(&fence, start + TTL * 9).is_some());
        fence.see(&mut at("2"), true, start + TTL * 9);
        fence.set_quorum(true, start + TTL * 9);
        assert_eq!(fence.holds("a", true, TTL, start + TTL * 9), None);
        assert_eq!(holds(&fence, start + TTL * 9), None);
    }

    #[test]
    fn wait_counts_from_the_loss_of_the_quorum() {
        let (mut fence, start) = (Fence::default(), Instant::now());
        fence.see(&mut at("1"), true, start);
        let lost = start + TTL * 9;
        fence.set_quorum(false, lost);
        fence.set_quorum(false, lost + TTL / 2);
        assert!(fence.holds("a", true, TTL, lost + TTL - MOMENT).is_some());
        assert_eq!(fence.holds("a", true, TTL, lost + TTL), None);
        assert!(
            fence.holds("a", false, TTL, lost + TTL * 9).is_some(),
            "another leader holds DNS"
        );
    }

    #[test]
    fn what_ec2_says_right_after_a_move_may_be_from_before() {
        let (mut fence, start) = (Fence::default(), Instant::now());
        fence.see(&mut at("1"), true, start);
        let to = at("2").association.unwrap();
        fence.moved(&at("1"), to, start);
        for mut old in [at("1"), nowhere()] {
            fence.see(&mut old, true, start + STALE - MOMENT);
            assert_eq!(old, at("2"));
        }
        let mut newer = at("3");
        fence.see(&mut newer, true, start);
        assert_eq!(newer, at("3"));
        assert!(fence.holds("a", true, TTL, start).is_some());
        fence.moved(&at("3"), at("4").association.unwrap(), start);
        let mut lost = nowhere();
        fence.see(&mut lost, true, start + STALE);
        assert_eq!(lost, nowhere());
    }
}
