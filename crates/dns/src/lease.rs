//! Decides which leader may write a DNS name. Performs no I/O.
//!
//! Each name has an *ownership record* in DNS, which identifies the leader that wrote the name last. That leader holds
//! the name's *lease*. The lease expires when the ownership record has not changed for `lease_ttl`.

use std::time::Duration;

use hafleet_model::{FleetName, NodeId, Term};

use crate::fence::Ownership;

/// A leader that wants to write a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claimant {
    pub fleet: FleetName,
    /// The fingerprints of the fleet's trusted root CAs, which distinguish fleets with the same name. New ownership
    /// records contain the first fingerprint. If the list is empty, only fleet names are compared.
    pub ca_fingerprints: Vec<String>,
    pub node: NodeId,
    pub term: Term,
    /// Whether a quorum of the fleet's known nodes is alive, from this leader's point of view.
    pub has_quorum: bool,
}

impl Claimant {
    /// Returns whether the claimant's fleet wrote `ownership`, by comparing the fleet name and the CA fingerprint.
    /// Older agents write records without a fingerprint. For such a record, only the fleet name is compared.
    pub fn owns(&self, ownership: &Ownership) -> bool {
        let is_trusted = |fingerprint: &String| self.ca_fingerprints.contains(fingerprint);
        let is_same_ca = ownership.ca_fingerprint.as_ref().is_none_or(is_trusted);
        ownership.fleet == self.fleet && (self.ca_fingerprints.is_empty() || is_same_ca)
    }
}

/// The state of a name's lease, from the claimant's point of view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lease {
    /// The claimant made the last write.
    Held,
    /// The name has no owner.
    Free,
    /// The claimant may take over. It has a higher term than the holder, and either it has a quorum or the lease has
    /// expired.
    Acquirable,
    /// The claimant has a higher term but no quorum. It must wait this long for the holder's lease to expire.
    Wait(Duration),
    /// Another leader made the last write in the same term. Only a higher term breaks the tie.
    Tied { leader: NodeId },
    /// A leader with a higher term holds the name. The claimant must step down or claim a higher term.
    Superseded { term: Term, leader: NodeId },
    /// Another fleet owns the name, so it must not be modified.
    Foreign { fleet: FleetName },
}

impl Lease {
    pub fn may_write(&self) -> bool {
        matches!(self, Self::Held | Self::Free | Self::Acquirable)
    }
}

/// Returns how often the holder renews its lease by rewriting the ownership record.
pub fn renewal_interval(lease_ttl: Duration) -> Duration {
    lease_ttl * 2 / 3
}

/// Returns the state of a name's lease. `unchanged_for` is how long the claimant has observed the same ownership
/// record, measured on the claimant's monotonic clock.
pub fn evaluate_lease(
    claimant: &Claimant,
    ownership: Option<&Ownership>,
    unchanged_for: Duration,
    lease_ttl: Duration,
) -> Lease {
    let Some(ownership) = ownership else {
        return Lease::Free;
    };
    if !claimant.owns(ownership) {
        return Lease::Foreign {
            fleet: ownership.fleet.clone(),
        };
    }
    if ownership.leader == claimant.node && ownership.term == claimant.term {
        return Lease::Held;
    }
    if ownership.term > claimant.term {
        return Lease::Superseded {
            term: ownership.term,
            leader: ownership.leader.clone(),
        };
    }
    if ownership.term == claimant.term {
        return Lease::Tied {
            leader: ownership.leader.clone(),
        };
    }
    let is_expired = unchanged_for >= lease_ttl;
    if claimant.has_quorum || is_expired {
        Lease::Acquirable
    } else {
        Lease::Wait(lease_ttl.saturating_sub(unchanged_for))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(60);
    const LONG_AFTER_EXPIRY_SECS: u64 = 9_999;
    const WITH_QUORUM: bool = true;
    const WITHOUT_QUORUM: bool = false;

    fn node(id: &str) -> NodeId {
        NodeId::new(id).unwrap()
    }

    /// Returns node `a` of the fleet `shop`, which trusts the CAs `a1` and `a2`.
    fn claimant(term: Term, has_quorum: bool) -> Claimant {
        Claimant {
            fleet: FleetName::new("shop").unwrap(),
            ca_fingerprints: vec!["a1".to_owned(), "a2".to_owned()],
            node: node("a"),
            term,
            has_quorum,
        }
    }

    fn written_by(fleet: &str, leader: &str, term: Term) -> Ownership {
        Ownership {
            fleet: FleetName::new(fleet).unwrap(),
            term,
            leader: node(leader),
            sequence: 1,
            nonce: 1,
            ca_fingerprint: None,
        }
    }

    fn lease_after(claimant: &Claimant, ownership: &Ownership, unchanged_secs: u64) -> Lease {
        evaluate_lease(
            claimant,
            Some(ownership),
            Duration::from_secs(unchanged_secs),
            TTL,
        )
    }

    #[test]
    fn higher_term_with_quorum_takes_over_immediately() {
        assert_eq!(
            lease_after(
                &claimant(Term(3), WITH_QUORUM),
                &written_by("shop", "b", Term(2)),
                0
            ),
            Lease::Acquirable
        );
    }

    #[test]
    fn takeover_without_quorum_waits_for_expiry() {
        let minority = claimant(Term(3), WITHOUT_QUORUM);
        assert_eq!(
            lease_after(&minority, &written_by("shop", "b", Term(2)), 20),
            Lease::Wait(Duration::from_secs(40))
        );
        assert_eq!(
            lease_after(&minority, &written_by("shop", "b", Term(2)), 60),
            Lease::Acquirable
        );
    }

    #[test]
    fn no_takeover_from_higher_or_equal_term() {
        for has_quorum in [true, false] {
            let claimant = claimant(Term(3), has_quorum);
            let against_higher_term = lease_after(
                &claimant,
                &written_by("shop", "b", Term(4)),
                LONG_AFTER_EXPIRY_SECS,
            );
            assert!(matches!(
                against_higher_term,
                Lease::Superseded { term: Term(4), .. }
            ));
            assert!(matches!(
                lease_after(
                    &claimant,
                    &written_by("shop", "b", Term(3)),
                    LONG_AFTER_EXPIRY_SECS
                ),
                Lease::Tied { .. }
            ));
        }
    }

    #[test]
    fn last_writer_holds_the_lease_and_unowned_name_is_free() {
        assert_eq!(
            lease_after(
                &claimant(Term(3), WITHOUT_QUORUM),
                &written_by("shop", "a", Term(3)),
                0
            ),
            Lease::Held
        );
        assert_eq!(
            evaluate_lease(
                &claimant(Term(3), WITHOUT_QUORUM),
                None,
                Duration::ZERO,
                TTL
            ),
            Lease::Free
        );
    }

    #[test]
    fn own_lease_from_an_earlier_term_is_acquirable() {
        assert_eq!(
            lease_after(
                &claimant(Term(4), WITH_QUORUM),
                &written_by("shop", "a", Term(3)),
                0
            ),
            Lease::Acquirable
        );
    }

    #[test]
    fn same_fleet_name_with_another_ca_is_foreign() {
        let mut ownership = written_by("shop", "a", Term(3));
        for (fingerprint, is_own) in [(None, true), (Some("a2"), true), (Some("b1"), false)] {
            ownership.ca_fingerprint = fingerprint.map(str::to_owned);
            let lease = lease_after(
                &claimant(Term(3), WITH_QUORUM),
                &ownership,
                LONG_AFTER_EXPIRY_SECS,
            );
            assert_eq!(lease == Lease::Held, is_own, "{fingerprint:?}");
            assert_eq!(matches!(lease, Lease::Foreign { .. }), !is_own);
        }
    }

    #[test]
    fn name_of_another_fleet_is_never_writable() {
        let foreign = lease_after(
            &claimant(Term(9), WITH_QUORUM),
            &written_by("other", "a", Term(1)),
            LONG_AFTER_EXPIRY_SECS,
        );
        assert!(matches!(foreign, Lease::Foreign { .. }) && !foreign.may_write());
    }
}
