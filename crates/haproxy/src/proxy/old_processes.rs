//! Tracks old processes, which were soft-stopped by a reload and are draining their connections.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::process::{ProcessId, client_connection_counts};

/// The number of old processes above which a warning is logged. Each process holds its memory until its last client
/// disconnects or `hard-stop-after` expires.
const WARNING_THRESHOLD: usize = 10;

/// How long a process may outlive `hard-stop-after` before it gets SIGTERM. SIGKILL follows one grace period later.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A soft-stopped process that still has connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OldProcess {
    pub pid: u32,
    /// The time since the soft stop. After an agent restart, the age counts from when the new agent found the process.
    pub age: Duration,
    /// The number of established client TCP connections.
    pub connections: u32,
    /// When HAProxy closes the remaining connections. After an agent restart, it may do so earlier.
    pub hard_stop_at: Option<Instant>,
}

/// The internal record of an [`OldProcess`].
#[derive(Debug, Clone, Copy)]
struct TrackedProcess {
    process_number: u64,
    process: ProcessId,
    stopped_at: Instant,
    hard_stop_after: Option<Duration>,
}

/// The old processes, oldest first.
#[derive(Debug, Default)]
pub(super) struct OldProcesses {
    processes: Vec<TrackedProcess>,
}

impl OldProcesses {
    /// Tracks a soft-stopped process. `hard_stop_after` is the value in that process's configuration, if any.
    pub(super) fn add(
        &mut self,
        process: ProcessId,
        process_number: u64,
        hard_stop_after: Option<Duration>,
    ) {
        if self.contains(process) {
            return;
        }
        self.processes.push(TrackedProcess {
            process_number,
            process,
            stopped_at: Instant::now(),
            hard_stop_after,
        });
        self.processes
            .sort_by_key(|old| (old.process_number, old.process));
        if self.processes.len() > WARNING_THRESHOLD {
            let count = self.processes.len();
            tracing::warn!(
                count,
                "many old processes are draining connections; `hard_stop_after` limits their lifetime"
            );
        }
    }

    pub(super) fn contains(&self, process: ProcessId) -> bool {
        self.processes.iter().any(|old| old.process == process)
    }

    /// Forgets processes that have exited, and terminates those that have outlived `hard-stop-after`.
    pub(super) fn reap(&mut self) {
        self.forget_exited();
        for old in &self.processes {
            let Some(signal) = overdue_signal(old.stopped_at.elapsed(), old.hard_stop_after) else {
                continue;
            };
            let pid = old.process.pid;
            tracing::warn!(
                pid,
                ?signal,
                "terminating an old process that has exceeded hard-stop-after"
            );
            let _ = old.process.signal(signal);
        }
    }

    fn forget_exited(&mut self) {
        self.processes.retain(|old| {
            let is_alive = old.process.is_alive();
            if !is_alive {
                old.process.reap();
            }
            is_alive
        });
    }

    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.processes.len()).unwrap_or(u32::MAX)
    }

    pub(super) fn list(&self) -> Vec<OldProcess> {
        let alive = self.processes.iter().filter(|old| old.process.is_alive());
        let alive: Vec<_> = alive.collect();
        let processes: Vec<_> = alive.iter().map(|old| old.process).collect();
        let counted = alive.iter().zip(client_connection_counts(&processes));
        let listed = counted.map(|(old, connections)| OldProcess {
            pid: old.process.pid,
            age: old.stopped_at.elapsed(),
            connections,
            hard_stop_at: (old.hard_stop_after).and_then(|limit| old.stopped_at.checked_add(limit)),
        });
        listed.collect()
    }

    pub(super) fn process_numbers(&self) -> impl Iterator<Item = u64> {
        self.processes.iter().map(|old| old.process_number)
    }

    /// Waits up to `drain_timeout` for all old processes to exit, and then kills the remaining processes.
    pub(super) async fn shut_down(&mut self, drain_timeout: Duration) {
        if tokio::time::timeout(drain_timeout, self.wait_for_exit())
            .await
            .is_ok()
        {
            return;
        }
        for old in &self.processes {
            let _ = old.process.signal(Signal::KILL);
        }
        let _ = tokio::time::timeout(Duration::from_secs(5), self.wait_for_exit()).await;
    }

    async fn wait_for_exit(&mut self) {
        let mut interval = tokio::time::interval(Duration::from_millis(5));
        loop {
            self.forget_exited();
            if self.processes.is_empty() {
                return;
            }
            interval.tick().await;
        }
    }
}

/// Returns the signal to send to an old process, or `None` if the process may keep draining. `age` is the time since
/// the soft stop, and `limit` is the process's `hard-stop-after`.
fn overdue_signal(age: Duration, limit: Option<Duration>) -> Option<Signal> {
    let limit = limit?;
    if age > limit.saturating_add(2 * GRACE_PERIOD) {
        return Some(Signal::KILL);
    }
    (age > limit.saturating_add(GRACE_PERIOD)).then_some(Signal::TERM)
}

/// Returns the last `hard-stop-after` in `config` (Configuration Manual, section 3.1), or `None` if it is
/// missing, malformed or zero.
pub(super) fn hard_stop_after(config: &str) -> Option<Duration> {
    let line = config
        .lines()
        .rfind(|line| line.split_whitespace().next() == Some("hard-stop-after"))?;
    let value = line.split_whitespace().nth(1)?;
    parse_duration(value).filter(|limit| !limit.is_zero())
}

/// Parses HAProxy's time format (Configuration Manual, section 2.5): a number with the unit `us`, `ms`, `s`, `m`, `h`
/// or `d`. The default unit is milliseconds.
fn parse_duration(word: &str) -> Option<Duration> {
    let word = word.trim_matches(['\'', '"']);
    let end = word
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(word.len());
    let number: u64 = word.get(..end)?.parse().ok()?;
    let seconds = |unit_seconds: u64| number.checked_mul(unit_seconds).map(Duration::from_secs);
    match word.get(end..)? {
        "us" => Some(Duration::from_micros(number)),
        "" | "ms" => Some(Duration::from_millis(number)),
        "s" => seconds(1),
        "m" => seconds(60),
        "h" => seconds(3_600),
        "d" => seconds(86_400),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[tokio::test]
    async fn old_processes_are_tracked_until_they_exit() {
        let mut old = OldProcesses::default();
        let mut children = Vec::new();
        // Twelve processes exceed `WARNING_THRESHOLD`. That only causes a warning, so all of them must keep running.
        for process_number in 0..12 {
            let child = Command::new("sleep").arg("60").spawn().unwrap();
            old.add(ProcessId::of(child.id()).unwrap(), process_number, None);
            children.push(child);
        }
        old.reap();
        assert_eq!((old.list().len(), old.count()), (12, 12));
        children[0].kill().unwrap();
        children[0].wait().unwrap();
        old.reap();
        assert_eq!(old.process_numbers().next(), Some(1));
        old.shut_down(Duration::ZERO).await;
        assert_eq!(old.count(), 0);
    }

    #[test]
    fn overdue_processes_are_signalled() {
        let secs = Duration::from_secs;
        assert_eq!(overdue_signal(secs(10_000), None), None);
        assert_eq!(overdue_signal(secs(69), Some(secs(60))), None);
        assert_eq!(overdue_signal(secs(71), Some(secs(60))), Some(Signal::TERM));
        assert_eq!(overdue_signal(secs(81), Some(secs(60))), Some(Signal::KILL));
        assert_eq!(overdue_signal(secs(81), Some(Duration::MAX)), None);
    }

    #[test]
    fn parses_hard_stop_after() {
        let parse = |text: &str| hard_stop_after(&format!("global\n    {text}\ndefaults\n"));
        assert_eq!(
            parse("hard-stop-after 600000ms"),
            Some(Duration::from_secs(600))
        );
        assert_eq!(parse("hard-stop-after 10m"), Some(Duration::from_secs(600)));
        assert_eq!(
            parse("hard-stop-after 1500"),
            Some(Duration::from_millis(1_500))
        );
        assert_eq!(parse("maxconn 5"), None);
        assert_eq!(parse("hard-stop-after 0s"), None);
        assert_eq!(parse("hard-stop-after 99999999999999999999d"), None);
    }
}
