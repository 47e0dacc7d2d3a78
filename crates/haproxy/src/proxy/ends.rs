//! How often HAProxy has ended without being told to, and how.

use std::collections::VecDeque;
use std::process::ExitStatus;
use std::time::{Duration, Instant, SystemTime};

use hafleet_model::report::RepeatedEnds;

use crate::process::ProcessId;

/// So many ends are no accident.
const OFTEN: usize = 3;
/// Within so long.
const WITHIN: Duration = Duration::from_secs(3_600);
/// It ends no more when it has run for as long as it took to end so often, and for so long at least.
const LEAST: Duration = Duration::from_secs(120);

/// The last ends of one node's HAProxy.
#[derive(Debug, Default)]
pub(super) struct Ends {
    /// Those within the hour before the last.
    all: VecDeque<(Instant, SystemTime)>,
    /// When the first of those was that follow each other.
    since: Option<SystemTime>,
    /// The last process that was seen to have ended.
    last: Option<ProcessId>,
    how: Option<ExitStatus>,
}

impl Ends {
    /// Takes note that `process` has ended, once.
    pub(super) fn add(&mut self, process: ProcessId, how: Option<ExitStatus>) {
        if self.last == Some(process) {
            return;
        }
        self.last = Some(process);
        self.how = how;
        let how = how.map(|how| how.to_string());
        tracing::error!(pid = process.pid, how, "HAProxy exited unexpectedly");
        self.add_at(Instant::now(), SystemTime::now());
    }

    fn add_at(&mut self, now: Instant, time: SystemTime) {
        let before = self.since.filter(|_| self.repeated_at(now).is_some());
        self.all
            .retain(|(at, _)| now.saturating_duration_since(*at) < WITHIN);
        self.all.push_back((now, time));
        self.since = before.or_else(|| self.all.front().map(|(_, time)| *time));
    }

    /// That it ends again and again, if it does.
    pub(super) fn repeated(&self) -> Option<RepeatedEnds> {
        self.repeated_at(Instant::now())
    }

    fn repeated_at(&self, now: Instant) -> Option<RepeatedEnds> {
        let (first, _) = self.all.get(self.all.len().checked_sub(OFTEN)?)?;
        let (last, _) = self.all.back()?;
        let took = last.saturating_duration_since(*first);
        let since = self.since?.duration_since(SystemTime::UNIX_EPOCH);
        (now.saturating_duration_since(*last) < took.max(LEAST)).then(|| RepeatedEnds {
            count: u32::try_from(self.all.len()).unwrap_or(u32::MAX),
            since_ms: i64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(i64::MAX),
            how: self.how.map(|how| how.to_string()).unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_ends_within_an_hour_are_told_until_it_has_run_for_as_long() {
        let (begun, time) = (Instant::now(), SystemTime::UNIX_EPOCH);
        let at = |minutes: u64| begun + Duration::from_secs(60 * minutes);
        let mut ends = Ends::default();
        let mut end = |minutes| {
            ends.add_at(at(minutes), time + Duration::from_secs(60 * minutes));
            let told = |later| ends.repeated_at(at(later)).map(|told| told.count);
            (told(minutes), told(minutes + 19), told(minutes + 21))
        };
        assert_eq!(end(0), (None, None, None));
        assert_eq!(end(70), (None, None, None));
        assert_eq!(end(80), (None, None, None), "the first exit is outside the window");
        assert_eq!(end(90), (Some(3), Some(3), None));
        assert_eq!(end(100), (Some(4), Some(4), None));
        assert_eq!(ends.repeated_at(at(100)).unwrap().since_ms, 70 * 60_000);
        ends.add_at(at(400), time);
        assert_eq!(ends.repeated_at(at(400)), None, "old exits are forgotten");
    }
}
