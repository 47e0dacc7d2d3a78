//! Measures how long a process has been *stalled*: unable to run, and not waiting for events either. A process stalls
//! if it is suspended or frozen, or if it blocks in a system call.
//!
//! The evidence comes from the kernel, because a late response cannot distinguish a hang from overload. An overloaded
//! or CPU-starved process is runnable, and an idle or draining one waits in `epoll_wait`, so none of them is stalled.

use std::fs;
use std::time::Duration;

use super::ProcessId;

/// The most that one sample adds to a stall. A longer gap means that the agent was paused, possibly together with the
/// process, which then needs time to resume.
const MAX_SAMPLE_GAP: Duration = Duration::from_secs(1);

/// The current stall of one process, measured by periodic samples.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Stall {
    /// The result of [`switches_if_blocked`] at the last sample. If it is unchanged, the process has not run since.
    switches: Option<u64>,
    duration: Duration,
}

impl Stall {
    /// Samples `process`. `elapsed` is the time since the previous sample.
    pub(crate) fn sample(&mut self, process: ProcessId, elapsed: Duration) {
        self.record(switches_if_blocked(process), elapsed);
    }

    fn record(&mut self, switches: Option<u64>, elapsed: Duration) {
        self.duration = match switches.is_some() && switches == self.switches {
            true => self.duration + elapsed.min(MAX_SAMPLE_GAP),
            false => Duration::ZERO,
        };
        self.switches = switches;
    }

    pub(crate) fn duration(self) -> Duration {
        self.duration
    }
}

/// Returns the number of context switches of the main thread, if that thread is blocked outside its event loop
/// (proc(5)). HAProxy's main thread serves clients and handles the soft stop.
fn switches_if_blocked(process: ProcessId) -> Option<u64> {
    let is_in_blocking_call = || {
        process
            .wait_channel()
            .is_some_and(|name| is_blocking_call(&name))
    };
    // `status` is expensive to read, so rule out a healthy process first.
    if process.is_running_or_sleeping() && !is_in_blocking_call() {
        return None;
    }
    let status = fs::read_to_string(format!("/proc/{}/status", process.pid)).ok()?;
    let field = |name| {
        let value = status.lines().find_map(|line| line.strip_prefix(name));
        value.map(str::trim)
    };
    let is_blocked = match field("State:")?.chars().next()? {
        'T' | 't' | 'D' => true,
        'S' => is_in_blocking_call(),
        _ => false,
    };
    let count = |name| field(name)?.parse::<u64>().ok();
    let switches = count("voluntary_ctxt_switches:")? + count("nonvoluntary_ctxt_switches:")?;
    is_blocked.then_some(switches)
}

/// Returns whether `wait_channel`, the kernel function in which a thread sleeps, is known and is not a wait for events.
/// The kernel reports `0` if it has no symbols or the agent may not inspect the process.
fn is_blocking_call(wait_channel: &str) -> bool {
    let is_unknown = matches!(wait_channel, "" | "0");
    !is_unknown && !wait_channel.contains("poll") && !wait_channel.contains("select")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the stall in seconds after `samples`, each a context switch count and the seconds since the last sample.
    fn stall_after(samples: &[(Option<u64>, u64)]) -> u64 {
        let mut stall = Stall::default();
        for (switches, elapsed) in samples {
            stall.record(*switches, Duration::from_secs(*elapsed));
        }
        stall.duration().as_secs()
    }

    #[test]
    fn stall_ends_when_the_process_runs() {
        assert_eq!(stall_after(&[(Some(7), 1), (Some(7), 1), (Some(7), 1)]), 2);
        assert_eq!(stall_after(&[(Some(7), 1), (Some(7), 1), (Some(8), 1)]), 0);
        assert_eq!(stall_after(&[(None, 1), (None, 1), (None, 1)]), 0);
    }

    #[test]
    fn pause_of_the_agent_counts_as_one_sample() {
        assert_eq!(stall_after(&[(Some(7), 1), (Some(7), 3_600)]), 1);
    }

    #[test]
    fn event_loop_and_unknown_wait_channel_are_not_blocking() {
        for wait_channel in ["ep_poll", "do_epoll_wait", "do_select", "0"] {
            assert!(!is_blocking_call(wait_channel), "{wait_channel}");
        }
        assert!(is_blocking_call("pipe_read"));
    }
}
