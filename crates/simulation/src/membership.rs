//! Adds joins, departures, removals and lost disks to a plan.

use std::fmt;

use hafleet_model::DocumentKind;

use crate::plan::{Action, LastNode, Millis, Plan};
use crate::rng::Rng;

/// The fault-free time in which the founders commit their first spec, and with it their first list of voters.
const FOUNDING_PERIOD: Millis = 14_000;
const FAULT_PERIOD: Millis = 70_000;
/// The time after the faults at which an operator removes lost voters, if there is still no quorum.
pub(crate) const OPERATOR_DELAY: Millis = 25_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipAction {
    /// A client of `node` removes `target`. A live target leaves, and starts again later.
    Remove { node: usize, target: usize },
    /// A node stops and loses its disk, unless that has the only copy of a committed revision.
    Wipe { node: usize },
    /// After `skipped` further membership writes, the next one is cut off: just before its leader pushes it, the leader
    /// and the nodes in `side` are partitioned from the others.
    InterruptChange { skipped: u64, side: u16 },
    /// A node stops, and its store is used by 0.5.0 before it starts again.
    Downgrade { node: usize },
}

impl fmt::Display for MembershipAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Remove { node, target } => write!(f, "a client of n{node} removes n{target}"),
            Self::InterruptChange { skipped, side } => write!(
                f,
                "a partition with side {side:#b} awaits membership write {skipped}"
            ),
            Self::Wipe { node } => write!(f, "n{node} loses its disk"),
            Self::Downgrade { node } => write!(f, "n{node} stops, and runs 0.5.0 briefly"),
        }
    }
}

impl Plan {
    /// Adds membership changes and long outages. Forced writes, which may displace committed ones, are dropped.
    #[must_use]
    pub fn with_membership_changes(mut self) -> Self {
        let mut rng = Rng::new(self.seed ^ 0x707e);
        let faults_end_at = FOUNDING_PERIOD + FAULT_PERIOD;
        self.nodes = (self.nodes + rng.index(3)).min(5);
        self.founders = if rng.chance(60) {
            3
        } else {
            1 + rng.index(self.nodes)
        }
        .min(self.nodes);
        self.has_real_store = false;
        self.late_join_at = None;
        self.last_node = LastNode::Founder;
        self.actions.retain(|(_, action)| {
            let is_excluded = matches!(
                action,
                Action::Write { .. }
                    | Action::Rollout { .. }
                    | Action::StoreImplausibleTerm { .. }
                    | Action::Membership(_)
            );
            !is_excluded && action.target_node() < self.nodes
        });
        for (at, _) in &mut self.actions {
            *at = FOUNDING_PERIOD + (*at * FAULT_PERIOD / self.faults_end_at).min(FAULT_PERIOD - 1);
        }

        let write = |node, kind| Action::Write {
            node,
            kind,
            is_forced: false,
        };
        self.actions
            .extend([4_000, 7_000].map(|at| (at, write(0, DocumentKind::Spec))));
        for _ in 0..rng.between(20, 60) {
            let kind = if rng.chance(70) {
                DocumentKind::Spec
            } else {
                DocumentKind::Blocks
            };
            let at = rng.between(FOUNDING_PERIOD, faults_end_at);
            self.actions.push((at, write(rng.index(self.nodes), kind)));
        }
        let mut at = FOUNDING_PERIOD;
        for node in self.founders..self.nodes {
            // Half of the nodes join together with the previous one.
            if rng.chance(50) {
                at = rng.between(FOUNDING_PERIOD, faults_end_at - 15_000);
            }
            self.actions.push((at, Action::Start { node }));
            self.maybe_interrupt(&mut rng, at);
        }
        for _ in 0..rng.between(1, 4) {
            self.add_change(&mut rng, faults_end_at);
        }
        self.actions.sort_by_key(|(at, _)| *at);
        self.faults_end_at = faults_end_at;
        self.ends_at = faults_end_at + 2 * OPERATOR_DELAY;
        self
    }

    /// Schedules one change of a random node. Most changes coincide with a partition, because that is what endangers them.
    fn add_change(&mut self, rng: &mut Rng, faults_end_at: Millis) {
        let (node, target) = (rng.index(self.nodes), rng.index(self.nodes));
        let at = rng.between(FOUNDING_PERIOD + 3_000, faults_end_at - 10_000);
        self.maybe_interrupt(rng, at - 1);
        let mut schedule =
            |at: Millis, action| self.actions.push((at.min(faults_end_at - 1), action));
        let remove = Action::Membership(MembershipAction::Remove { node, target });
        match rng.between(0, 2) {
            0 => schedule(
                at,
                Action::Membership(MembershipAction::Wipe { node: target }),
            ),
            1 => schedule(at, remove),
            _ => {
                let power_loss = Action::PowerLoss {
                    node: target,
                    interrupted_write: 0,
                    keeps_interrupted_write: false,
                };
                schedule(at - 2_000, power_loss);
                schedule(at, remove);
            }
        }
        schedule(
            at + rng.between(500, 12_000),
            Action::Start { node: target },
        );
        for _ in 0..rng.between(0, 1) {
            let side = u16::try_from(rng.between(1, (1 << self.nodes) - 2)).unwrap_or(1);
            let starts_at = (at + rng.between(0, 16_000)).saturating_sub(3_000);
            let starts_at = if rng.chance(40) {
                at - rng.between(0, 500)
            } else {
                starts_at
            };
            let partition = Action::Partition {
                from: side,
                to: !side,
                is_bidirectional: true,
            };
            schedule(starts_at, Action::Heal);
            schedule(starts_at, partition);
        }
    }

    fn maybe_interrupt(&mut self, rng: &mut Rng, at: Millis) {
        let all = (1 << self.nodes) - 1;
        let joiners = all >> self.founders << self.founders;
        let side = if rng.chance(40) {
            joiners
        } else {
            rng.between(0, all)
        };
        let side = u16::try_from(side).unwrap_or_default();
        let skipped = rng.between(0, 2);
        if rng.chance(60) {
            let action = MembershipAction::InterruptChange { skipped, side };
            self.actions.push((at, Action::Membership(action)));
        }
    }

    pub(crate) fn has_lost_disks(&self) -> bool {
        let mut actions = self.actions.iter();
        actions
            .any(|(_, action)| matches!(action, Action::Membership(MembershipAction::Wipe { .. })))
    }
}

/// For one seed in eight, lets a node run 0.5.0, which makes the leader drop the list of voters and write a new one.
pub(crate) fn generate_downgrade(
    seed: u64,
    nodes: usize,
    faults_end_at: Millis,
) -> Vec<(Millis, Action)> {
    let mut rng = Rng::new(seed ^ 0x050);
    if seed % 8 != 3 {
        return Vec::new();
    }
    let (node, at) = (rng.index(nodes), rng.between(3_000, faults_end_at - 1_000));
    vec![
        (at, Action::Membership(MembershipAction::Downgrade { node })),
        (at + 500, Action::Start { node }),
    ]
}
