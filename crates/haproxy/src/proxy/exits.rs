//! Tracks unexpected exits of HAProxy to detect a crash loop.

use std::collections::VecDeque;
use std::process::ExitStatus;
use std::time::{Duration, Instant, SystemTime};

use hafleet_model::report::CrashLoop;

use crate::process::ProcessId;

/// The number of exits within [`CRASH_LOOP_WINDOW`] that constitutes a crash loop.
const CRASH_LOOP_EXITS: usize = 3;
const CRASH_LOOP_WINDOW: Duration = Duration::from_secs(3_600);
/// The minimum uptime that ends a crash loop. HAProxy must also have stayed up for as long as its last
/// [`CRASH_LOOP_EXITS`] exits spanned.
const MIN_STABLE_UPTIME: Duration = Duration::from_secs(120);

/// The recent unexpected exits of a node's HAProxy.
#[derive(Debug, Default)]
pub(super) struct ExitHistory {
    /// The exits within [`CRASH_LOOP_WINDOW`] before the most recent one.
    recent: VecDeque<(Instant, SystemTime)>,
    /// The time of the first exit in the current series.
    since: Option<SystemTime>,
    /// The last process whose exit was recorded.
    last: Option<ProcessId>,
    last_status: Option<ExitStatus>,
}

impl ExitHistory {
    /// Records the exit of `process`. Repeated calls for the same process are ignored.
    pub(super) fn record(&mut self, process: ProcessId, status: Option<ExitStatus>) {
        if self.last == Some(process) {
            return;
        }
        self.last = Some(process);
        self.last_status = status;
        let status = status.map(|status| status.to_string());
        tracing::error!(
            pid = process.pid,
            how = status,
            "HAProxy exited unexpectedly"
        );
        self.record_at(Instant::now(), SystemTime::now());
    }

    fn record_at(&mut self, now: Instant, time: SystemTime) {
        let loop_start = self.since.filter(|_| self.crash_loop_at(now).is_some());
        self.recent
            .retain(|(exited_at, _)| now.saturating_duration_since(*exited_at) < CRASH_LOOP_WINDOW);
        self.recent.push_back((now, time));
        self.since = loop_start.or_else(|| self.recent.front().map(|(_, time)| *time));
    }

    /// Returns the details of the crash loop, if HAProxy is in one.
    pub(super) fn crash_loop(&self) -> Option<CrashLoop> {
        self.crash_loop_at(Instant::now())
    }

    fn crash_loop_at(&self, now: Instant) -> Option<CrashLoop> {
        let (first, _) = self
            .recent
            .get(self.recent.len().checked_sub(CRASH_LOOP_EXITS)?)?;
        let (last, _) = self.recent.back()?;
        let span = last.saturating_duration_since(*first);
        let since = self.since?.duration_since(SystemTime::UNIX_EPOCH);
        (now.saturating_duration_since(*last) < span.max(MIN_STABLE_UPTIME)).then(|| CrashLoop {
            count: u32::try_from(self.recent.len()).unwrap_or(u32::MAX),
            since_ms: i64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(i64::MAX),
            how: self
                .last_status
                .map(|status| status.to_string())
                .unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_loop_is_reported_until_haproxy_is_stable() {
        let (started_at, time) = (Instant::now(), SystemTime::UNIX_EPOCH);
        let at = |minutes: u64| started_at + Duration::from_secs(60 * minutes);
        let mut history = ExitHistory::default();
        // Records an exit and returns the count reported 0, 19 and 21 minutes later. Three exits 10 minutes apart span
        // 20 minutes, so their crash loop ends 20 minutes after the last one.
        let mut exit_at = |minutes| {
            history.record_at(at(minutes), time + Duration::from_secs(60 * minutes));
            let reported = |later| {
                history
                    .crash_loop_at(at(later))
                    .map(|reported| reported.count)
            };
            (
                reported(minutes),
                reported(minutes + 19),
                reported(minutes + 21),
            )
        };
        assert_eq!(exit_at(0), (None, None, None));
        assert_eq!(exit_at(70), (None, None, None));
        assert_eq!(
            exit_at(80),
            (None, None, None),
            "the first exit is outside the window"
        );
        assert_eq!(exit_at(90), (Some(3), Some(3), None));
        assert_eq!(exit_at(100), (Some(4), Some(4), None));
        assert_eq!(
            history.crash_loop_at(at(100)).unwrap().since_ms,
            70 * 60_000
        );
        history.record_at(at(400), time);
        assert_eq!(
            history.crash_loop_at(at(400)),
            None,
            "old exits are forgotten"
        );
    }
}
