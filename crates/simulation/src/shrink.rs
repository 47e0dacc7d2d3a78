//! Minimises a failing simulation plan by removing actions and nodes for as long as the same invariant is violated.

use crate::checker::Violation;
use crate::plan::Plan;
use crate::world::run;

const MAX_SIMULATIONS: u32 = 600;

/// Returns the smallest variant of `plan` that still violates `violation.invariant`. The search is not exhaustive.
pub fn shrink(plan: &Plan, violation: &Violation) -> Plan {
    let mut shrinker = Shrinker {
        best: plan.clone(),
        invariant: violation.invariant,
        simulations: 0,
    };
    shrinker.remove_actions();
    shrinker.remove_nodes();
    shrinker.remove_actions();
    shrinker.best
}

struct Shrinker {
    best: Plan,
    invariant: &'static str,
    simulations: u32,
}

impl Shrinker {
    /// Runs `plan` and returns whether it violates the same invariant. If it does, `plan` becomes the new `best`.
    fn try_plan(&mut self, plan: Plan) -> bool {
        self.simulations += 1;
        let report = run(&plan);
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
    fn remove_actions(&mut self) {
        let mut chunk_size = self.best.actions.len().div_ceil(2);
        while chunk_size > 0 && self.simulations < MAX_SIMULATIONS {
            let mut start = 0;
            let mut has_shrunk = false;
            while start < self.best.actions.len() && self.simulations < MAX_SIMULATIONS {
                let mut plan = self.best.clone();
                let end = (start + chunk_size).min(plan.actions.len());
                plan.actions.drain(start..end);
                if self.try_plan(plan) {
                    has_shrunk = true;
                } else {
                    start += chunk_size;
                }
            }
            // Single actions are tried repeatedly, until a whole pass removes none.
            if chunk_size == 1 && !has_shrunk {
                return;
            }
            chunk_size = if chunk_size == 1 { 1 } else { chunk_size / 2 };
        }
    }

    fn remove_nodes(&mut self) {
        // Each iteration removes the last node. If that node joins late, the plan keeps all its nodes.
        while self.best.nodes > 2
            && self.best.late_join_at.is_none()
            && self.simulations < MAX_SIMULATIONS
        {
            let mut plan = self.best.clone();
            plan.nodes -= 1;
            plan.founders = plan.founders.min(plan.nodes);
            plan.actions
                .retain(|(_, action)| action.target_node() < plan.nodes);
            if !self.try_plan(plan) {
                return;
            }
        }
    }
}
