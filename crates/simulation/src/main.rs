//! The `simulate` binary: runs a range of seeds and explains the first invariant violation.

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use anyhow::Context as _;
use clap::{Parser, ValueEnum as _};
use hafleet_simulation::flaw::Flaw;
use hafleet_simulation::mutations::detect_flaw;
use hafleet_simulation::plan::Plan;
use hafleet_simulation::{SearchSummary, Violation, run_traced, search};

/// Simulate fleets under faults and check their invariants.
#[derive(Parser)]
struct Arguments {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 10_000)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Number of worker threads; defaults to the number of CPUs.
    #[arg(long)]
    threads: Option<usize>,
    /// Run only the first seed and print its trace.
    #[arg(long)]
    trace: bool,
    /// Also simulate service discovery, and check that backends keep their servers (I22).
    #[arg(long, conflicts_with = "flaws")]
    discovery: bool,
    /// Also simulate joins, departures, removals and lost disks.
    #[arg(long, conflicts_with_all = ["flaws", "discovery"])]
    membership: bool,
    /// Inject this bug, to verify that the simulation detects it.
    #[arg(long)]
    flaw: Option<Flaw>,
    /// Inject each bug in turn, for up to --seeds seeds, and fail if any goes undetected.
    #[arg(long, conflicts_with_all = ["flaw", "trace"])]
    flaws: bool,
}

impl Arguments {
    fn plan(&self, seed: u64) -> Plan {
        let plan = Plan {
            flaw: self.flaw,
            ..Plan::from_seed(seed)
        };
        if self.discovery {
            plan.with_discovery()
        } else if self.membership {
            plan.with_membership_changes()
        } else {
            plan
        }
    }

    fn threads(&self) -> anyhow::Result<usize> {
        Ok(match self.threads {
            Some(threads) => threads.max(1),
            None => thread::available_parallelism()
                .context("cannot determine the number of CPUs")?
                .get(),
        })
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    let mut out = std::io::stdout().lock();
    if arguments.trace {
        let report = run_traced(&arguments.plan(arguments.from));
        for line in &report.trace {
            writeln!(out, "{line}")?;
        }
        return Ok(match report.violation {
            None => ExitCode::SUCCESS,
            Some(violation) => {
                writeln!(out, "{}: {}", violation.invariant, violation.message)?;
                ExitCode::FAILURE
            }
        });
    }
    if arguments.flaws {
        return run_mutation_tests(&arguments, &mut out);
    }
    let started_at = Instant::now();
    let plan = |index| arguments.plan(arguments.from.wrapping_add(index));
    let on_progress = |passed| print_progress(&arguments, passed, started_at);
    let summary = search(arguments.seeds, arguments.threads()?, plan, on_progress);
    if let Some(explanation) = summary.explanation() {
        writeln!(out, "{explanation}")?;
    }
    let SearchSummary {
        passed,
        events,
        acknowledged,
        committed,
        failed,
    } = summary;
    let rate = passed as f64 / started_at.elapsed().as_secs_f64().max(0.001);
    writeln!(
        out,
        "{passed} seeds from {} passed, {} failed: {events} events, {acknowledged} writes acknowledged, {committed} of them committed; {:.1} s, {rate:.0} seeds/s",
        arguments.from,
        u32::from(failed.is_some()),
        started_at.elapsed().as_secs_f64(),
    )?;
    Ok(match failed {
        Some(_) => ExitCode::FAILURE,
        None => ExitCode::SUCCESS,
    })
}

/// Injects each *flaw* (a deliberate bug) in turn, and prints the first seed that detects it.
fn run_mutation_tests(arguments: &Arguments, out: &mut impl io::Write) -> anyhow::Result<ExitCode> {
    let flaws = Flaw::value_variants();
    let next_flaw_index = AtomicUsize::new(0);
    let (sender, receiver) = mpsc::channel();
    let mut undetected = Vec::new();
    let seeds = || (0..arguments.seeds).map(|index| arguments.from.wrapping_add(index));
    let threads = arguments.threads()?;
    thread::scope(|scope| -> anyhow::Result<()> {
        for _ in 0..threads {
            let (sender, next_flaw_index) = (sender.clone(), &next_flaw_index);
            scope.spawn(move || {
                while let Some(flaw) = flaws.get(next_flaw_index.fetch_add(1, Ordering::Relaxed)) {
                    // Sending fails only if the loop below has returned early, after a failed write to stdout.
                    let _ = sender.send((*flaw, detect_flaw(*flaw, seeds())));
                }
            });
        }
        drop(sender);
        for (flaw, detection) in receiver {
            let name = flaw_name(flaw);
            match detection {
                Some((seed, violation)) => {
                    let Violation {
                        invariant, message, ..
                    } = violation;
                    writeln!(
                        out,
                        "{name:<22} {invariant} violated in seed {seed}: {message}"
                    )?;
                }
                None => {
                    writeln!(out, "{name:<22} not detected")?;
                    undetected.push(name);
                }
            }
        }
        Ok(())
    })?;
    writeln!(
        out,
        "{} flaws injected, each in up to {} seeds from {}: {} detected, {} undetected",
        flaws.len(),
        arguments.seeds,
        arguments.from,
        flaws.len() - undetected.len(),
        undetected.len(),
    )?;
    Ok(match undetected.is_empty() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    })
}

fn flaw_name(flaw: Flaw) -> String {
    let value = flaw.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}

fn print_progress(arguments: &Arguments, passed: u64, started_at: Instant) {
    let mut stderr = std::io::stderr().lock();
    if !stderr.is_terminal() {
        return;
    }
    let seconds = started_at.elapsed().as_secs();
    let _ = write!(
        stderr,
        "\r{passed} of {} seeds, {seconds} s ",
        arguments.seeds
    );
    let _ = stderr.flush();
}
