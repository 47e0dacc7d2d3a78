//! Executes many runs concurrently, and repeats those that are invalid.
//!
//! Each run is a process in a session of its own. It thus has its own limit on file descriptors, and Linux gives its
//! clients and servers the same share of the CPU as the proxy.

use std::collections::VecDeque;
use std::process::{Command, ExitCode};
use std::sync::mpsc;
use std::time::Duration;
use std::{env, fmt, thread};

use rustix::process::{Resource, getrlimit, setrlimit, setsid};

use super::observation::Observation;
use super::proxy::{Contender, Product};
use super::scenario::{SCENARIOS, Scenario};
use super::testbed;
use crate::reloads::sleep_for;

/// The first argument of a process that executes one run. The second is the [`Run`] as text.
pub(crate) const RUN_ARGUMENT: &str = "faults-run";
const MAX_ATTEMPTS: u32 = 5;
/// The delay between the starts of two runs. Starting a proxy takes much more CPU time per second than running it.
const START_INTERVAL: Duration = Duration::from_millis(400);
/// The factor by which an invalid run lowers the limit on concurrent jobs.
const BACKOFF: f64 = 0.93;
/// The step by which a valid run raises that limit again.
const RECOVERY: f64 = 0.25;

#[derive(Debug, Clone, Copy)]
pub(super) struct Run {
    pub(super) scenario: &'static Scenario,
    pub(super) contender: Contender,
    pub(super) seed: u64,
}

/// A run with its counts, or with the reason why its last attempt was invalid.
pub(super) type RunResult = (Run, Result<Observation, String>);

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.scenario.name, self.contender, self.seed)
    }
}

impl Run {
    fn parse(text: &str) -> Option<Self> {
        let [scenario, contender, seed] = Vec::from_iter(text.split(' ')).try_into().ok()?;
        let mut contenders = Contender::all().into_iter();
        Some(Self {
            scenario: SCENARIOS.iter().find(|known| known.name == scenario)?,
            contender: contenders.find(|known| known.to_string() == contender)?,
            seed: seed.parse().ok()?,
        })
    }

    /// Returns the number of jobs that the run counts as, according to the CPU time that it needs.
    fn jobs(&self) -> f64 {
        match self.contender.product {
            _ if self.scenario.has_slow_headers() => 3.0,
            Product::Caddy | Product::Traefik => 2.0,
            _ => 1.0,
        }
    }

    fn execute(self) -> Result<Observation, String> {
        // This path stays valid even if a build replaces the binary.
        let mut command = Command::new("/proc/self/exe");
        let output = command.arg(RUN_ARGUMENT).arg(self.to_string()).output();
        let output = output.map_err(|error| format!("cannot start the run: {error}"))?;
        // The harness reports errors by panicking, and the panic of a server's task does not end the process.
        if !output.stderr.is_empty() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        serde_json::from_slice(&output.stdout).map_err(|_| output.status.to_string())?
    }
}

/// Executes the run that the process's arguments specify, and prints its result as JSON.
pub(crate) fn execute_one() -> ExitCode {
    let run = env::args().nth(2).as_deref().and_then(Run::parse);
    let run = run.expect("the argument is a scenario, a contender and a seed");
    // This fails only if a shell has started the process.
    let _ = setsid();
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).expect("the soft limit can be raised to the hard limit");
    let result = testbed::run(run.scenario, run.contender, run.seed);
    println!("{}", serde_json::json!(result));
    ExitCode::SUCCESS
}

/// Executes `runs` and logs each result. Runs up to `max_jobs` at a time, and fewer while runs turn out invalid.
pub(super) fn execute_all(runs: &[Run], max_jobs: f64) -> Vec<RunResult> {
    let mut queue = VecDeque::from_iter(runs.iter().map(|run| (*run, 1)));
    let (mut results, mut jobs, mut limit) = (Vec::new(), 0.0, max_jobs);
    let (sender, finished) = mpsc::channel();
    while results.len() < runs.len() {
        let fits = |(run, _): &mut (Run, u32)| jobs == 0.0 || jobs + run.jobs() <= limit;
        let (run, attempt, result) = if let Ok(message) = finished.try_recv() {
            message
        } else if let Some((run, attempt)) = queue.pop_front_if(fits) {
            jobs += run.jobs();
            let sender = sender.clone();
            thread::spawn(move || sender.send((run, attempt, run.execute())).is_ok());
            sleep_for(START_INTERVAL);
            continue;
        } else {
            finished.recv().expect("a sender exists")
        };
        jobs -= run.jobs();
        limit = match result {
            Ok(_) => (limit + RECOVERY).min(max_jobs),
            Err(_) => (limit * BACKOFF).max(max_jobs / 4.0),
        };
        match result {
            Err(reason) if attempt < MAX_ATTEMPTS => {
                eprintln!("repeating {run}: {reason}");
                queue.push_back((run, attempt + 1));
            }
            result => {
                let summary = result.as_ref().map_or_else(String::clone, summarize);
                results.push((run, result));
                eprintln!("{} of {}: {run}: {summary}", results.len(), runs.len());
            }
        }
    }
    results
}

fn summarize(counts: &Observation) -> String {
    let mut parts = vec![format!("{} of {} failed", counts.failed(), counts.requests)];
    parts.extend(
        counts
            .errors
            .iter()
            .map(|(error, count)| format!("{count} {error}")),
    );
    let others = [
        (counts.lost_sessions, "lost sessions"),
        (counts.wrong_deliveries, "wrong deliveries"),
        (counts.repeated_posts, "POSTs delivered twice"),
    ];
    let others = others.iter().filter(|(count, _)| *count > 0);
    parts.extend(others.map(|(count, name)| format!("{count} {name}")));
    parts.join(", ")
}
