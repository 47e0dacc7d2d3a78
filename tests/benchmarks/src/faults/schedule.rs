//! Executes many runs concurrently, and repeats those that are invalid.

use std::collections::VecDeque;
use std::panic::catch_unwind;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::observation::Observation;
use super::proxy::Contender;
use super::scenario::Scenario;
use super::testbed;
use crate::reloads::sleep_for;

const MAX_ATTEMPTS: u32 = 4;
/// The delay between the starts of two runs. Starting a proxy takes much more CPU time per second than running it.
const START_INTERVAL: Duration = Duration::from_millis(400);
/// The number of jobs that a run with slow headers counts as. It needs about 2,000 of this process's file descriptors.
const SLOW_HEADERS_JOBS: usize = 4;

#[derive(Debug, Clone, Copy)]
pub(super) struct Run {
    pub(super) scenario: &'static Scenario,
    pub(super) contender: Contender,
    pub(super) seed: u64,
}

/// A run with its counts, or with the reason why its last attempt was invalid.
pub(super) type RunResult = (Run, Result<Observation, String>);

impl Run {
    fn jobs(&self) -> usize {
        if self.scenario.has_slow_headers() {
            SLOW_HEADERS_JOBS
        } else {
            1
        }
    }

    /// Executes the run. The harness reports errors by panicking, so a panic is an error.
    fn execute(self) -> Result<Observation, String> {
        let result = catch_unwind(|| testbed::run(self.scenario, self.contender, self.seed));
        result.unwrap_or_else(|_| Err("failed; see the panic above".to_owned()))
    }
}

/// Executes `runs`, up to `max_jobs` at a time, and logs each result.
pub(super) fn execute_all(runs: &[Run], max_jobs: usize) -> Vec<RunResult> {
    let mut queue = VecDeque::from_iter(runs.iter().map(|run| (*run, 1)));
    let (mut results, mut jobs) = (Vec::new(), 0);
    let (sender, finished) = mpsc::channel();
    while results.len() < runs.len() {
        let fits = |(run, _): &mut (Run, u32)| jobs == 0 || jobs + run.jobs() <= max_jobs;
        if let Some((run, attempt)) = queue.pop_front_if(fits) {
            jobs += run.jobs();
            let sender = sender.clone();
            thread::spawn(move || sender.send((run, attempt, run.execute())).is_ok());
            sleep_for(START_INTERVAL);
            continue;
        }
        let (run, attempt, result) = finished.recv().expect("a sender exists");
        jobs -= run.jobs();
        let label = format!("{} {} seed {}", run.scenario.name, run.contender, run.seed);
        match result {
            Err(reason) if attempt < MAX_ATTEMPTS => {
                eprintln!("repeating {label}: {reason}");
                queue.push_back((run, attempt + 1));
            }
            result => {
                let summary = result.as_ref().map_or_else(String::clone, summarize);
                results.push((run, result));
                eprintln!("{} of {}: {label}: {summary}", results.len(), runs.len());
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
