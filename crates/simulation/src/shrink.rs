//! Minimises a failing plan by removing actions and nodes for as long as the same invariant is violated.

use crate::plan::{Action, Plan};
use crate::witness::Violation;
use crate::world::run;

/// The maximum number of simulations per shrink.
const TRIES: u32 = 600;

/// Returns the smallest plan found that violates the same invariant as `violation`, which `plan` caused.
pub fn shrink(plan: &Plan, violation: &Violation) -> Plan {
    let mut shrinker = Shrinker {
        best: plan.clone(),
        invariant: violation.invariant,
        tries: 0,
    };
    shrinker.without_actions();
    shrinker.fewer_nodes();
    shrinker.without_actions();
    shrinker.best
}

struct Shrinker {
    best: Plan,
    invariant: &'static str,
    tries: u32,
}

impl Shrinker {
    /// Runs `plan`, keeps it as the best one if it violates the same invariant, and returns whether it did.
    fn takes(&mut self, plan: Plan) -> bool {
        self.tries += 1;
        let report = run(&plan, false);
        let fails = report
            .violation
            .is_some_and(|violation| violation.invariant == self.invariant);
        if fails {
            self.best = plan;
        }
        fails
    }

    /// Removes ever smaller chunks of actions (Zeller, Hildebrandt: Simplifying and Isolating Failure-Inducing Input,
    /// 2002).
    fn without_actions(&mut self) {
        let mut chunk_size = self.best.actions.len().div_ceil(2);
        while chunk_size > 0 && self.tries < TRIES {
            let mut start = 0;
            let mut has_shrunk = false;
            while start < self.best.actions.len() && self.tries < TRIES {
                let mut plan = self.best.clone();
                let end = (start + chunk_size).min(plan.actions.len());
                plan.actions.drain(start..end);
                if self.takes(plan) {
                    has_shrunk = true;
                } else {
                    start += chunk_size;
                }
            }
            if chunk_size == 1 && !has_shrunk {
                return;
            }
            chunk_size = if chunk_size == 1 { 1 } else { chunk_size / 2 };
        }
    }

    fn fewer_nodes(&mut self) {
        // Nodes are removed from the end, so a plan whose last node joins late keeps all its nodes.
        while self.best.nodes > 2 && self.best.newcomer.is_none() && self.tries < TRIES {
            let mut plan = self.best.clone();
            plan.nodes -= 1;
            plan.actions
                .retain(|(_, action)| of_node(action) < plan.nodes);
            if !self.takes(plan) {
                return;
            }
        }
    }
}

/// Returns the node that `action` targets, or 0 for a network action.
fn of_node(action: &Action) -> usize {
    match action {
        Action::Write { node, .. }
        | Action::PowerLoss { node, .. }
        | Action::Start { node }
        | Action::Leave { node }
        | Action::Stall { node, .. }
        | Action::SetClock { node, .. }
        | Action::FillDisk { node, .. }
        | Action::FarCall { node }
        | Action::FarTerm { node }
        | Action::HangDisk { node, .. }
        | Action::Clone { node }
        | Action::Ask { node, .. }
        | Action::CutRoute53 { node, .. } => *node,
        Action::Cut { .. }
        | Action::IsolateLeader { .. }
        | Action::Mend
        | Action::Weather(_)
        | Action::ClosePorts { .. }
        | Action::OpenPorts => 0,
    }
}
