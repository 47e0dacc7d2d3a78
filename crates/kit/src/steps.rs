//! Helpers for long operations: timing their steps, and blocking without stalling other tasks.

use std::time::{Duration, Instant, SystemTime};

use tokio::runtime::{Handle, RuntimeFlavor};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub name: &'static str,
    pub started_at: SystemTime,
    pub duration: Duration,
}

#[derive(Debug, Default)]
pub struct Stopwatch {
    finished: Vec<Step>,
    running: Option<RunningStep>,
}

#[derive(Debug)]
struct RunningStep {
    name: &'static str,
    wall_clock_start: SystemTime,
    monotonic_start: Instant,
}

impl Stopwatch {
    /// Finishes the current step and starts the step `name`.
    pub fn start(&mut self, name: &'static str) {
        self.finish_current();
        self.running = Some(RunningStep {
            name,
            wall_clock_start: SystemTime::now(),
            monotonic_start: Instant::now(),
        });
    }

    /// Finishes the current step. Then records a step `name` that the caller has timed, and that ended just now.
    pub fn record(&mut self, name: &'static str, duration: Duration) {
        self.finish_current();
        if let Some(started_at) = SystemTime::now().checked_sub(duration) {
            self.finished.push(Step {
                name,
                started_at,
                duration,
            });
        }
    }

    /// Finishes the current step, and returns all steps since the previous call.
    pub fn take(&mut self) -> Vec<Step> {
        self.finish_current();
        std::mem::take(&mut self.finished)
    }

    fn finish_current(&mut self) {
        if let Some(step) = self.running.take() {
            self.finished.push(Step {
                name: step.name,
                started_at: step.wall_clock_start,
                duration: step.monotonic_start.elapsed(),
            });
        }
    }
}

/// Runs blocking code, such as disk I/O or rendering a large spec, without stalling other tasks.
///
/// The worker thread's other tasks move to another thread in the meantime. This matters because peers consider an agent
/// dead if it does not respond within a second or two. Unlike `tokio::task::block_in_place`, this function does not
/// panic on a current-thread runtime.
pub fn block_in_place<T>(body: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(body),
        // No other worker thread can take over the tasks. Agents always use a multi-threaded runtime.
        _ => body(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starting_a_step_finishes_the_previous_one() {
        let mut stopwatch = Stopwatch::default();
        assert!(stopwatch.take().is_empty());
        stopwatch.start("read");
        stopwatch.start("write");
        let steps = stopwatch.take();
        assert_eq!(
            steps.iter().map(|step| step.name).collect::<Vec<_>>(),
            ["read", "write"]
        );
        assert!(stopwatch.take().is_empty());
        stopwatch.record("request", Duration::from_secs(1));
        // A step whose start time cannot be represented is dropped.
        stopwatch.record("overflow", Duration::MAX);
        assert_eq!(stopwatch.take().len(), 1);
    }
}
