//! Runs the model checker with the given bounds and prints the size of the state space and any counterexample.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use hafleet_exhaustive::{Bounds, FleetModel, SAFETY_PROPERTIES, explore};
use stateright::{Checker as _, HasDiscoveries};

/// Check every interleaving of a small fleet within the given bounds.
#[derive(Parser)]
struct Arguments {
    /// Number of nodes.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Maximum number of leadership claims.
    #[arg(long, default_value_t = 2)]
    claims: usize,
    /// Maximum number of writes.
    #[arg(long, default_value_t = 2)]
    writes: usize,
    /// Maximum number of leader crashes.
    #[arg(long, default_value_t = 0)]
    crashes: usize,
    /// Maximum number of attempts to take over from an unreachable leader.
    #[arg(long, default_value_t = 0)]
    successions: usize,
    /// Maximum number of steps in a path.
    #[arg(long)]
    depth: Option<usize>,
    /// Allow two nodes to claim the same term.
    #[arg(long)]
    shared_terms: bool,
}

fn main() -> anyhow::Result<ExitCode> {
    let Arguments {
        nodes,
        claims,
        writes,
        crashes,
        successions,
        depth,
        shared_terms,
    } = Arguments::parse();
    let bounds = Bounds {
        nodes,
        claims,
        writes,
        crashes,
        successions,
    };
    let started_at = Instant::now();
    let model = FleetModel {
        bounds,
        keeps_promises: true,
        shares_terms: shared_terms,
    };
    let checker = explore(model, depth, HasDiscoveries::AnyFailures);
    let mut out = std::io::stdout().lock();
    let counterexample = SAFETY_PROPERTIES
        .into_iter()
        .find_map(|property| Some((property, checker.discovery(property)?)));
    if let Some((property, path)) = &counterexample {
        writeln!(out, "property violated: {property}")?;
        for step in path.clone().into_actions() {
            writeln!(out, "  {step:?}")?;
        }
    }
    writeln!(
        out,
        "{bounds}: {} states, {} transitions, depth {}; {:.1} s, {}",
        checker.unique_state_count(),
        checker.state_count(),
        checker.max_depth(),
        started_at.elapsed().as_secs_f64(),
        if counterexample.is_some() {
            "invariant violated"
        } else {
            "no violations"
        },
    )?;
    Ok(match counterexample {
        Some(_) => ExitCode::FAILURE,
        None => ExitCode::SUCCESS,
    })
}
