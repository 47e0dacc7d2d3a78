//! Mutation testing: reruns seeds with an injected [`Flaw`] to verify that the simulation detects it.

use crate::checker::Violation;
use crate::flaw::Flaw;
use crate::plan::Plan;
use crate::world::run;

pub fn plan_with_flaw(seed: u64, flaw: Flaw) -> Plan {
    let plan = Plan {
        flaw: Some(flaw),
        ..Plan::from_seed(seed)
    };
    match flaw.needs_membership_changes() {
        true => plan.with_membership_changes(),
        false => plan,
    }
}

/// Returns the first of `seeds` whose run violates an invariant that `flaw` is expected to break.
pub fn detect_flaw(flaw: Flaw, seeds: impl IntoIterator<Item = u64>) -> Option<(u64, Violation)> {
    seeds.into_iter().find_map(|seed| {
        let violation = run(&plan_with_flaw(seed, flaw)).violation?;
        let is_expected = flaw.expected_violations().contains(&violation.invariant);
        is_expected.then_some((seed, violation))
    })
}
