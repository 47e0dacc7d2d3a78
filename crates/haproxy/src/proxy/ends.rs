//! Tracks unexpected exits of HAProxy to detect a crash loop.

use std::collections::VecDeque;
use std::process::ExitStatus;
use std::time::{Duration, Instant, SystemTime};

use hafleet_model::report::RepeatedEnds;

use crate::process::ProcessId;

/// The number of exits within [`CRASH_LOOP_WINDOW`] that constitutes a crash loop.
const OFTEN: usize = 3;
const WITHIN: Duration = Duration::from_secs(3_600);
/// The minimum uptime that ends a crash loop. HAProxy must also have stayed up for as long as its last
/// [`CRASH_LOOP_EXITS`] exits spanned.
const LEAST: Duration = Duration::from_secs(120);

/// The recent unexpected exits of a node's HAProxy.
#[derive(Debug, Default)]
pub(super) struct Ends {
    /// The exits within [`CRASH_LOOP_WINDOW`] before the most recent one.
    all: VecDeque<(Instant, SystemTime)>,
    /// The time of the first exit in the current series.
    since: Option<SystemTime>,
    /// The last process whose exit was recorded.
    last: Option<ProcessId>,
    how: Option<ExitStatus>,
}

impl Ends {
    /// Records the exit of `process`. Repeated calls for the same process are ignored.
    pub(super) fn add(&mut self, process: ProcessId, status: Option<ExitStatus>) {
        if self.last == Some(process) {
            return;
        }
        self.last = Some(process);
        self.how = status;
        let status = status.map(|status| status.to_string());
        tracing::error!(pid = process.pid, how = status, "HAProxy exited unexpectedly");
        self.add_at(Instant::now(), SystemTime::now());
    }

    fn add_at(&mut self, now: Instant, time: SystemTime) {
        let loop_start = self.since.filter(|_| self.repeated_at(now).is_some());
        self.all
            .retain(|(exited_at, _)| now.saturating_duration_since(*exited_at) < WITHIN);
        self.all.push_back((now, time));
        self.since = loop_start.or_else(|| self.all.front().map(|(_, time)| *time));
    }

    /// Returns the details of the crash loop, if HAProxy is in one.
    pub(super) fn repeated(&self) -> Option<RepeatedEnds> {
        self.repeated_at(Instant::now())
    }

    fn repeated_at(&self, now: Instant) -> Option<RepeatedEnds> {
        let (first, _) = self.all.get(self.all.len().checked_sub(OFTEN)?)?;
        let (last, _) = self.all.back()?;
        let span = last.saturating_duration_since(*first);
        let since = self.since?.duration_since(SystemTime::UNIX_EPOCH);
        (now.saturating_duration_since(*last) < span.max(LEAST)).then(|| RepeatedEnds {
            count: u32::try_from(self.all.len()).unwrap_or(u32::MAX),
            since_ms: i64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(i64::MAX),
            how: self.how.map(|status| status.to_string()).unwrap_or_default(),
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
        let mut history = Ends::default();
        let mut exit_at = |minutes| {
            history.add_at(at(minutes), time + Duration::from_secs(60 * minutes));
            let reported = |later| history.repeated_at(at(later)).map(|reported| reported.count);
            (reported(minutes), reported(minutes + 19), reported(minutes + 21))
        };
        assert_eq!(exit_at(0), (None, None, None));
        assert_eq!(exit_at(70), (None, None, None));
        assert_eq!(exit_at(80), (None, None, None), "the first exit is outside the window");
        assert_eq!(exit_at(90), (Some(3), Some(3), None));
        assert_eq!(exit_at(100), (Some(4), Some(4), None));
        assert_eq!(history.repeated_at(at(100)).unwrap().since_ms, 70 * 60_000);
        history.add_at(at(400), time);
        assert_eq!(history.repeated_at(at(400)), None, "old exits are forgotten");
    }
}
