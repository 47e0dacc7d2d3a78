//! Decides this node's *rank* for a VIP, which sets its VRRP priority. This module performs no I/O.
//!
//! A holder that is drained or lacks servers is `HandingOver` for 3 s if its successor is in service, so that only that
//! node outranks it. At all other times, the rank is the lowest of four limits:
//!
//! 1. **Health.** A node that cannot serve is `Failing`. A standby is also `Failing` while a peer may be doing better,
//!    and at most `Unconfirmed` until it has checked its servers. In any other doubt, the limit is the previous rank.
//! 2. **Drain.** A drained node is `Drained`. Until a restarted agent's overrides are current, it is the previous rank.
//! 3. **Binds.** A node that lacks a bind is `Incomplete` while a peer that had all of its own is unreachable.
//! 4. **Position** in the failover order. While 1 or 2 is in doubt, or the VIP does not have exactly one known holder,
//!    the limit is the previous rank, but at least `Unranked`.

use std::time::Duration;

use hafleet_model::report::ServingFault;

/// How long a holder waits for its successor to take a VIP, before it lets any node take it.
const HANDOVER_TIME: Duration = Duration::from_secs(3);

/// A node's claim to a VIP. The value is added to the VRRP priority, and competes with those of released agents.
///
/// A node does not preempt an equal priority, so a fault of all nodes moves nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(i8)]
pub(super) enum Rank {
    Failing = -58,
    Drained = -50,
    /// VRRP makes the comparison that the agent cannot, because it may still reach a peer that has all binds.
    Incomplete = -25,
    /// The agent has just started, and its HAProxy may still run a superseded spec.
    Unconfirmed = -10,
    /// The node is in service, but has none of the first four positions.
    Unranked = 0,
    Fourth = 10,
    Third = 20,
    Second = 30,
    /// Only the first node can take the VIP. If the holder outranked no standby, all of them would race for the VIP,
    /// and a wrong winner would lose it again a moment later.
    HandingOver = 35,
    First = 40,
}

impl Rank {
    const ALL: [Self; 10] = [
        Self::Failing,
        Self::Drained,
        Self::Incomplete,
        Self::Unconfirmed,
        Self::Unranked,
        Self::Fourth,
        Self::Third,
        Self::Second,
        Self::HandingOver,
        Self::First,
    ];

    /// Returns the highest rank that does not exceed the priority `adjustment`.
    pub(super) fn from_adjustment(adjustment: i8) -> Self {
        let highest = Self::ALL.into_iter().rfind(|r| *r as i8 <= adjustment);
        highest.unwrap_or(Self::Failing)
    }

    /// Returns the content of a rank file.
    pub(super) fn file_content(self) -> String {
        format!("{}\n", self as i8)
    }

    /// The first positions have distinct ranks, so that only one node claims the VIP when its holder fails.
    fn at(position: usize) -> Self {
        let ranks = [Self::First, Self::Second, Self::Third, Self::Fourth];
        ranks.get(position).copied().unwrap_or(Self::Unranked)
    }
}

/// What a node knows about its ability to serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Serving,
    Failing,
    /// A peer may be doing better.
    Suspect,
    /// The agent has just started, and has not checked its servers.
    Starting,
    Unknown,
}

impl From<Option<ServingFault<'_>>> for Health {
    fn from(fault: Option<ServingFault<'_>>) -> Self {
        match fault {
            None => Self::Serving,
            Some(fault) if fault.is_certain() => Self::Failing,
            Some(ServingFault::Suspect) => Self::Suspect,
            Some(ServingFault::ServersUnchecked) => Self::Starting,
            Some(_) => Self::Unknown,
        }
    }
}

/// The inputs that are the same for all VIPs.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeState {
    pub(super) health: Health,
    /// `None` while a restarted agent waits for the current overrides.
    pub(super) is_drained: Option<bool>,
    pub(super) is_incomplete: bool,
    /// For how long the node has been drained or has lacked servers.
    pub(super) leaving_for: Option<Duration>,
}

/// The node's relation to one VIP.
#[derive(Debug, Clone, Copy)]
pub(super) struct VipState {
    pub(super) is_holder: bool,
    /// Whether the first node in the failover order is in service.
    pub(super) has_successor: bool,
    pub(super) position: Position,
}

/// A node's position in a failover order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    /// The order may be wrong, or VRRP must settle before it takes effect.
    Unsettled,
    Unlisted,
    /// The first position is 0.
    Listed(usize),
}

/// Returns the rank that follows `previous`.
pub(super) fn rank(node: NodeState, vip: VipState, previous: Rank) -> Rank {
    const NO_LIMIT: Rank = Rank::First;
    let is_handing_over = node.leaving_for.is_some_and(|time| time < HANDOVER_TIME);
    if is_handing_over && vip.is_holder && vip.has_successor {
        return Rank::HandingOver;
    }
    let health = match (node.health, vip.is_holder) {
        (Health::Serving, _) => NO_LIMIT,
        (Health::Failing, _) | (Health::Suspect, false) => Rank::Failing,
        (Health::Starting, false) => previous.min(Rank::Unconfirmed),
        (Health::Suspect | Health::Starting, true) | (Health::Unknown, _) => previous,
    };
    let drain = match node.is_drained {
        Some(false) => NO_LIMIT,
        Some(true) => Rank::Drained,
        None => previous,
    };
    let binds = match node.is_incomplete {
        false => NO_LIMIT,
        true => Rank::Incomplete,
    };
    let has_evidence = node.health == Health::Serving && node.is_drained.is_some();
    let position = match vip.position {
        Position::Listed(position) if has_evidence => Rank::at(position),
        Position::Unlisted if has_evidence => Rank::Unranked,
        _ => previous.max(Rank::Unranked),
    };
    health.min(drain).min(binds).min(position)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Clone, Copy)]
    struct Case {
        node: NodeState,
        vip: VipState,
        previous: Rank,
    }

    impl Case {
        fn rank(&self) -> Rank {
            rank(self.node, self.vip, self.previous)
        }

        fn is_handover(&self) -> bool {
            self.node.leaving_for == Some(Duration::ZERO)
                && self.vip.is_holder
                && self.vip.has_successor
        }

        fn has_evidence(&self) -> bool {
            self.node.is_drained.is_some()
                && matches!(self.node.health, Health::Serving | Health::Failing)
        }

        fn is_unrestricted(&self) -> bool {
            self.node.is_drained != Some(true) && !self.node.is_incomplete
        }
    }

    /// Returns every combination of the inputs.
    fn all_cases() -> Vec<Case> {
        use Health::{Failing, Serving, Starting, Suspect, Unknown};
        let mut nodes = Vec::new();
        for health in [Serving, Failing, Suspect, Starting, Unknown] {
            for is_drained in [None, Some(false), Some(true)] {
                for leaving_for in [None, Some(Duration::ZERO), Some(HANDOVER_TIME)] {
                    nodes.extend([false, true].map(|is_incomplete| NodeState {
                        health,
                        is_drained,
                        is_incomplete,
                        leaving_for,
                    }));
                }
            }
        }
        let mut vips = Vec::new();
        let listed = (0..=4).map(Position::Listed);
        for position in listed.chain([Position::Unlisted, Position::Unsettled]) {
            for is_holder in [false, true] {
                vips.extend([false, true].map(|has_successor| VipState {
                    is_holder,
                    has_successor,
                    position,
                }));
            }
        }
        let pairs = nodes
            .iter()
            .flat_map(|n| vips.iter().map(move |v| (*n, *v)));
        let cases = pairs.flat_map(|(node, vip)| {
            Rank::ALL.map(|previous| Case {
                node,
                vip,
                previous,
            })
        });
        cases.collect()
    }

    /// Returns the cases outside a handover that `select` accepts.
    fn cases(select: impl Fn(&Case) -> bool) -> Vec<Case> {
        let mut cases = all_cases();
        cases.retain(|case| !case.is_handover() && select(case));
        assert!(!cases.is_empty());
        cases
    }

    #[track_caller]
    fn assert_outranks(better: impl Fn(&Case) -> bool, worse: impl Fn(&Case) -> bool) {
        let lowest = cases(better).into_iter().min_by_key(Case::rank).unwrap();
        let highest = cases(worse).into_iter().max_by_key(Case::rank).unwrap();
        assert!(lowest.rank() > highest.rank(), "{lowest:?}\n{highest:?}");
    }

    #[test]
    fn node_that_can_serve_outranks_one_that_cannot() {
        assert_outranks(
            |case| case.has_evidence() && case.node.health == Health::Serving,
            |case| case.node.health == Health::Failing,
        );
    }

    #[test]
    fn node_in_service_outranks_drained_incomplete_and_doubtful_standbys() {
        let is_serving = |case: &Case| case.has_evidence() && case.node.health == Health::Serving;
        assert_outranks(
            |case| is_serving(case) && case.is_unrestricted(),
            |case| {
                let is_doubtful = matches!(case.node.health, Health::Suspect | Health::Starting);
                !case.is_unrestricted() || (is_doubtful && !case.vip.is_holder)
            },
        );
    }

    #[test]
    fn rank_never_rises_without_evidence() {
        for case in cases(|case| !case.has_evidence()) {
            assert!(case.rank() <= case.previous, "{case:?}");
        }
    }

    #[test]
    fn doubt_does_not_cost_a_holder_its_rank() {
        let is_in_doubt = |case: &Case| !case.has_evidence() && case.node.health != Health::Failing;
        for case in cases(|case| case.vip.is_holder && is_in_doubt(case) && case.is_unrestricted())
        {
            assert_eq!(case.rank(), case.previous, "{case:?}");
        }
    }

    /// keepalived restarts its takeover timer whenever the priority changes.
    #[test]
    fn unsettled_order_changes_no_position() {
        let is_in_service = |case: &Case| {
            case.node.health == Health::Serving
                && case.is_unrestricted()
                && case.previous >= Rank::Unranked
        };
        for case in cases(|case| is_in_service(case) && case.vip.position == Position::Unsettled) {
            assert_eq!(case.rank(), case.previous, "{case:?}");
        }
    }

    #[test]
    fn handover_admits_only_the_first_node() {
        for case in all_cases().into_iter().filter(Case::is_handover) {
            assert!(Rank::at(1) < case.rank() && case.rank() < Rank::at(0));
        }
    }

    #[test]
    fn same_inputs_give_a_stable_rank() {
        for case in all_cases() {
            assert_eq!(rank(case.node, case.vip, case.rank()), case.rank());
        }
    }

    #[test]
    fn adjustments_are_those_of_released_agents() {
        let adjustments = [-58, -50, -25, -10, 0, 10, 20, 30, 35, 40];
        assert_eq!(Rank::ALL.map(|rank| rank as i8), adjustments);
        assert_eq!(adjustments.map(Rank::from_adjustment), Rank::ALL);
        assert_eq!(
            [0, 1, 2, 3, 4].map(|n| Rank::at(n) as i8),
            [40, 30, 20, 10, 0]
        );
    }
}
