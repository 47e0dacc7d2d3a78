//! The bounded, in-memory buffer of a node's failed requests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::RequestRecord;

/// The number of failed requests that a node keeps.
pub const MAX_FAILURES: usize = 5_000;

const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Debug)]
pub(crate) struct FailureLog {
    /// Each backend's records, oldest first. The key `None` has the frontends' own responses.
    by_backend: BTreeMap<Option<String>, VecDeque<Arc<RequestRecord>>>,
    count: usize,
    /// The time before which records may be missing, apart from sampling.
    complete_since: SystemTime,
}

impl FailureLog {
    pub(crate) fn new(now: SystemTime) -> Self {
        Self {
            by_backend: BTreeMap::new(),
            count: 0,
            complete_since: now,
        }
    }

    /// Adds `record`. A full log drops the oldest record of the backend with the most, so that one backend's outage
    /// cannot displace the rare failures of others.
    pub(super) fn push(&mut self, record: RequestRecord) {
        let records = self.by_backend.entry(record.backend.clone()).or_default();
        records.push_back(Arc::new(record));
        self.count += 1;
        if self.count > MAX_FAILURES
            && let Some(longest) =
                (self.by_backend.values_mut()).max_by_key(|records| records.len())
            && let Some(dropped) = longest.pop_front()
        {
            self.count -= 1;
            self.record_gap(dropped.ended_at());
        }
    }

    /// Records that failures up to `time` may be missing.
    pub(super) fn record_gap(&mut self, time: SystemTime) {
        self.complete_since = self.complete_since.max(time);
    }

    pub(super) fn expire(&mut self, now: SystemTime) {
        self.by_backend.retain(|_, records| {
            while (records.front()).is_some_and(|record| age(record.ended_at(), now) > RETENTION) {
                records.pop_front();
                self.count -= 1;
            }
            !records.is_empty()
        });
    }

    /// Returns the records that are at most `max_age` old, in no particular order.
    pub(super) fn records(&self, max_age: Duration, now: SystemTime) -> Vec<Arc<RequestRecord>> {
        let records = self.by_backend.values().flatten();
        let recent = records.filter(|record| age(record.ended_at(), now) <= max_age.min(RETENTION));
        recent.cloned().collect()
    }

    /// Returns the time before which [`Self::records`] may lack failures, unless that is more than `max_age` ago.
    pub(super) fn incomplete_before(
        &self,
        max_age: Duration,
        now: SystemTime,
    ) -> Option<SystemTime> {
        let time = self.complete_since.max(now - RETENTION);
        (age(time, now) < max_age).then_some(time)
    }
}

fn age(time: SystemTime, now: SystemTime) -> Duration {
    now.duration_since(time).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn failure(backend: &str, seconds: u64) -> RequestRecord {
        RequestRecord {
            started_at_us: seconds * 1_000_000,
            backend: Some(backend.to_owned()),
            ..RequestRecord::default()
        }
    }

    #[test]
    fn outage_displaces_only_its_own_backends_records() {
        let mut log = FailureLog::new(at(0));
        log.push(failure("quiet", 1));
        (2..=5_000).for_each(|second| log.push(failure("broken", second)));
        assert_eq!(log.incomplete_before(HOUR, at(5_000)), None);

        (5_001..=20_000).for_each(|second| log.push(failure("broken", second)));
        let records = log.records(RETENTION, at(20_000));
        assert_eq!(records.len(), MAX_FAILURES);
        assert!(records.contains(&Arc::new(failure("quiet", 1))));
        assert!(records.contains(&Arc::new(failure("broken", 20_000))));
        // The last record that was dropped is between one and two hours old.
        assert_eq!(log.incomplete_before(HOUR, at(20_000)), None);
        assert_eq!(
            log.incomplete_before(2 * HOUR, at(20_000)),
            Some(at(15_001))
        );
    }

    #[test]
    fn records_expire_after_a_day() {
        let mut log = FailureLog::new(at(0));
        log.push(failure("a", 10));
        log.push(failure("b", 20));
        let now = at(15) + RETENTION;
        let kept = [Arc::new(failure("b", 20))];
        assert_eq!(log.records(2 * RETENTION, now), kept);
        assert_eq!(log.records(HOUR, now), []);
        assert_eq!(log.incomplete_before(RETENTION, now), None);
        assert_eq!(log.incomplete_before(2 * RETENTION, now), Some(at(15)));

        log.expire(now);
        assert_eq!((log.count, log.by_backend.len()), (1, 1));
        assert_eq!(log.records(RETENTION, now), kept);
    }
}
