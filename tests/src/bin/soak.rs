//! Runs episodes of the [soak test](hafleet_tests::soak), and exits with status 1 if any violates a guarantee.
//!
//! Each episode runs in its own process, so that it cannot affect another episode, even by panicking.

#![allow(
    clippy::expect_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool for developers"
)]

use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use std::{env, thread};

use clap::Parser;
use hafleet_model::spec::TimeSpan;
use hafleet_tests::soak::{self, Plan};

/// Overlaps random commands and faults, and checks what the fleet's clients receive.
#[derive(Debug, Parser)]
struct Arguments {
    /// How long to start new episodes, such as 10m
    #[arg(long = "for", default_value = "10m", value_name = "DURATION")]
    length: TimeSpan,
    /// Seed of the first episode; the others count up from it (default: random)
    #[arg(long)]
    seed: Option<u32>,
    /// Run only the episode with this seed
    #[arg(long, value_name = "SEED", conflicts_with_all = ["length", "seed", "fleets"])]
    episode: Option<u64>,
    /// Number of episodes to run side by side
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    fleets: u8,
    /// Number of nodes in each fleet
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: u8,
    /// Directory in which to keep the nodes' logs after a violation
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if !hafleet_tests::can_create_namespaces() {
        return ExitCode::from(2);
    }
    let has_passed = match arguments.episode {
        Some(seed) => run_episode(&arguments, seed),
        None => run_episodes(&arguments),
    };
    ExitCode::from(u8::from(!has_passed))
}

fn run_episode(arguments: &Arguments, seed: u64) -> bool {
    let plan = Plan::from_seed(seed, arguments.nodes);
    println!("episode {seed}: {plan}\n");
    let logs = arguments
        .logs
        .as_ref()
        .map(|logs| logs.join(seed.to_string()));
    let report = soak::run_episode(&plan, logs.as_deref());
    println!("{report}");
    if let Some(logs) = logs.filter(|_| !report.violations.is_empty()) {
        println!("the nodes' logs are in {}", logs.display());
    }
    report.violations.is_empty()
}

fn run_episodes(arguments: &Arguments) -> bool {
    let first_seed = u64::from(arguments.seed.unwrap_or_else(rand::random));
    println!(
        "starting episodes for {}, from seed {first_seed}; each takes about two minutes\n",
        arguments.length
    );
    let (start, next_seed) = (Instant::now(), AtomicU64::new(first_seed));
    let run_fleet = || {
        let mut failed = Vec::new();
        while start.elapsed() < arguments.length.duration() {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if !spawn_episode(arguments, seed) {
                failed.push(seed);
            }
        }
        failed
    };
    let mut failed: Vec<_> = thread::scope(|scope| {
        let fleets: Vec<_> = (0..arguments.fleets)
            .map(|_| scope.spawn(run_fleet))
            .collect();
        fleets
            .into_iter()
            .flat_map(|fleet| fleet.join().expect("a fleet's thread should not panic"))
            .collect()
    });
    failed.sort_unstable();
    let episodes = next_seed.into_inner() - first_seed;
    println!("{} of {episodes} episodes failed: {failed:?}", failed.len());
    failed.is_empty()
}

/// Runs an episode in a child process, prints its output in one piece, and returns whether it passed.
fn spawn_episode(arguments: &Arguments, seed: u64) -> bool {
    let mut command = Command::new(env::current_exe().expect("own path should be available"));
    command.args([
        "--episode",
        &seed.to_string(),
        "--nodes",
        &arguments.nodes.to_string(),
    ]);
    if let Some(logs) = &arguments.logs {
        command.arg("--logs").arg(logs);
    }
    let output = command.output().expect("episode should start");
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        // Keep the plan and the summary, but not the timeline between them.
        let (plan, rest) = text.split_once("\n\n").unwrap_or_default();
        text = format!(
            "{plan}\npassed: {}\n",
            rest.lines().last().unwrap_or_default()
        );
    } else {
        text += &String::from_utf8_lossy(&output.stderr);
        // Make exports the variables of its command line.
        let from = env::var("FROM").map_or(String::new(), |revision| format!(" FROM={revision}"));
        text += &format!(
            "to replay: make soak EPISODE={seed} NODES={}{from}\n",
            arguments.nodes
        );
    }
    println!("{text}");
    output.status.success()
}
