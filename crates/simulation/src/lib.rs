//! Deterministic simulation of whole fleets under faults.
//!
//! A seed determines a [`Plan`]: the fleet size and a schedule of faults and client requests. [`run`] executes the
//! plan. It drives the production state machines of `hafleet_cluster::machines` and the pure logic of `hafleet-dns`
//! from a single event queue, with a simulated network, disk and clock. The invariants of ARCHITECTURE.md are checked
//! after every step. [`search`] runs many seeds in parallel, and [`shrink`] minimises a plan that causes a
//! [`Violation`].

mod checker;
pub mod discovery;
mod discovery_checker;
pub mod disk;
mod elastic_ip;
pub mod flaw;
mod gossip;
mod host_faults;
mod machine;
pub mod membership;
pub mod mutations;
mod network;
mod node;
mod packet;
pub mod plan;
mod publication;
pub mod rng;
mod rollout_checker;
pub mod rollouts;
mod search;
mod shrink;
mod world;
mod zone;

pub use checker::Violation;
pub use search::{SearchSummary, search};
pub use shrink::shrink;
pub use world::{Report, WriteCounts, run, run_traced};

use plan::Plan;

pub fn simulate(seed: u64) -> Report {
    run(&Plan::from_seed(seed))
}

/// Shrinks a failing plan and returns a report with the violation and the trace of the minimised plan.
pub fn explain(plan: &Plan, violation: &Violation) -> String {
    let minimized = shrink(plan, violation);
    let report = run_traced(&minimized);
    let final_violation = report.violation.as_ref().unwrap_or(violation);
    let mut lines = vec![format!(
        "seed {}: {} violated at {} ms: {}",
        plan.seed, violation.invariant, violation.at, violation.message
    )];
    lines.push(format!(
        "shrunk to {} of {} nodes and {} of {} actions:",
        minimized.nodes,
        plan.nodes,
        minimized.actions.len(),
        plan.actions.len()
    ));
    lines.extend(report.trace.iter().map(|line| format!("  {line}")));
    lines.push(format!(
        "  {}: {}",
        final_violation.invariant, final_violation.message
    ));
    lines.join("\n")
}
