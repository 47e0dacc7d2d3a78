//! Explores a fleet within bounds, and says how much there was.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use hafleet_exhaustive::{Bounds, Fleet, RULES, explore};
use stateright::{Checker as _, HasDiscoveries};

/// Explore all that a fleet can do within bounds.
#[derive(Parser)]
struct Arguments {
    /// How many nodes.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// How often somebody claims to lead.
    #[arg(long, default_value_t = 2)]
    claims: usize,
    /// How many writes begin.
    #[arg(long, default_value_t = 2)]
    writes: usize,
    /// How often somebody loses its memory.
    #[arg(long, default_value_t = 0)]
    crashes: usize,
    /// How often somebody takes over from a leader that is not heard.
    #[arg(long, default_value_t = 0)]
    successions: usize,
    /// No further than so many steps.
    #[arg(long)]
    depth: Option<usize>,
    /// Let two nodes claim the same term.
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
    let begun = Instant::now();
    let fleet = Fleet {
        bounds,
        keeps_promises: true,
        shares_terms: shared_terms,
    };
    let checker = explore(fleet, depth, HasDiscoveries::AnyFailures);
    let mut out = std::io::stdout().lock();
    let broken = RULES
        .into_iter()
        .find_map(|property| Some((property, checker.discovery(property)?)));
    if let Some((property, path)) = &broken {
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
        begun.elapsed().as_secs_f64(),
        if broken.is_some() {
            "invariant violated"
        } else {
            "no violations"
        },
    )?;
    Ok(match broken {
        Some(_) => ExitCode::FAILURE,
        None => ExitCode::SUCCESS,
    })
}
