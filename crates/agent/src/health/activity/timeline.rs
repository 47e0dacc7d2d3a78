//! Keeps periods at three resolutions, and derives the longer periods from the shorter ones. Performs no I/O.
//!
//! All times are Unix times in seconds.

use std::collections::BTreeMap;

use hafleet_api::convert::timestamp;
use hafleet_api::v1;

use super::period::{Period, TrafficByBackend};

/// The length of the periods that the agent records.
pub(super) const RECORDING_SECS: i64 = 10;

/// Each period length, with the time for which such periods are kept.
const RESOLUTIONS: [(i64, i64); 3] = [(RECORDING_SECS, 600), (60, 3 * 3_600), (900, 24 * 3_600)];

/// The time that a period spans. `start` is a multiple of `length`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot {
    pub(super) length: i64,
    pub(super) start: i64,
}

impl Slot {
    pub(super) fn containing(time: i64, length: i64) -> Self {
        let start = time - time.rem_euclid(length);
        Self { length, start }
    }

    /// Returns whether a period is still needed. Periods in the future remain after the clock is set back a little.
    fn is_retained(self, now: i64) -> bool {
        RESOLUTIONS.iter().any(|&(length, retention)| {
            length == self.length
                && (now - retention - length..now + retention).contains(&self.start)
        })
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Timeline(BTreeMap<Slot, Period>);

impl Timeline {
    pub(super) fn periods(&self) -> impl Iterator<Item = (Slot, &Period)> {
        self.0.iter().map(|(slot, period)| (*slot, period))
    }

    /// Returns whether a period that covers `recorded_ms` would be more complete than the one in `slot`.
    pub(super) fn is_improved_by(&self, slot: Slot, recorded_ms: u64) -> bool {
        let existing = self.0.get(&slot);
        existing.is_none_or(|existing| existing.recorded_ms < recorded_ms)
    }

    /// Adds `period`, unless its slot has a more complete one.
    pub(super) fn insert(&mut self, slot: Slot, period: Period) {
        if self.is_improved_by(slot, period.recorded_ms) {
            self.0.insert(slot, period);
        }
    }

    /// Derives the longer periods that have ended by `now`, and removes the expired periods.
    pub(super) fn compact(&mut self, now: i64) {
        for (&(shorter, _), &(longer, _)) in RESOLUTIONS.iter().zip(&RESOLUTIONS[1..]) {
            let mut groups: BTreeMap<Slot, Vec<Period>> = BTreeMap::new();
            for (start, period) in self.since(shorter, i64::MIN) {
                let slot = Slot::containing(start, longer);
                groups.entry(slot).or_default().push(period.clone());
            }
            for (slot, parts) in groups {
                let recorded_ms = parts.iter().map(|part| part.recorded_ms).sum();
                if slot.start + longer <= now && self.is_improved_by(slot, recorded_ms) {
                    let sums = sum(parts.iter());
                    self.0.insert(slot, Period::new(recorded_ms, &sums));
                }
            }
        }
        self.0.retain(|slot, _| slot.is_retained(now));
    }

    /// Returns the traffic of `backend` during the last `seconds`, at the best resolution that reaches back so far.
    pub(super) fn history(&self, backend: &str, seconds: u32, now: i64) -> v1::TrafficHistory {
        let seconds = i64::from(seconds);
        let too_short = RESOLUTIONS.iter().filter(|(_, kept)| *kept < seconds);
        let best = too_short.count().min(RESOLUTIONS.len() - 1);
        let (length, _) = RESOLUTIONS[best];
        let mut periods: BTreeMap<Slot, v1::TrafficPeriod> = BTreeMap::new();
        let mut next = Slot::containing(now - seconds, length).start;
        // The shorter periods fill in the time after the last complete period.
        for &(part_length, _) in RESOLUTIONS[..=best].iter().rev() {
            for (start, part) in self.since(part_length, next) {
                let period = periods.entry(Slot::containing(start, length)).or_default();
                period.add(&part.traffic_of(backend));
                next = start + part_length;
            }
        }
        let periods = periods.into_iter().map(|(slot, period)| v1::TrafficPeriod {
            start: Some(timestamp(slot.start * 1_000)),
            ..period
        });
        v1::TrafficHistory {
            period_seconds: length as u32,
            periods: periods.collect(),
            recorded_since: self.recorded_since().map(|start| timestamp(start * 1_000)),
        }
    }

    /// Returns the traffic of each backend during the last `seconds` that have been recorded.
    pub(super) fn recent(&self, seconds: i64, now: i64) -> TrafficByBackend {
        let start = Slot::containing(now - seconds, RECORDING_SECS).start;
        sum(self.since(RECORDING_SECS, start).map(|(_, period)| period))
    }

    /// Returns a time by which recording had started, as early as the periods can prove.
    fn recorded_since(&self) -> Option<i64> {
        let slots = self.0.keys();
        slots
            .map(|slot| slot.start + slot.length - RECORDING_SECS)
            .min()
    }

    /// Returns the periods of one `length` from `start` onward, each with its own start.
    fn since(&self, length: i64, start: i64) -> impl Iterator<Item = (i64, &Period)> {
        let later = self.0.range(Slot { length, start }..);
        let periods = later.take_while(move |(slot, _)| slot.length == length);
        periods.map(|(slot, period)| (slot.start, period))
    }
}

fn sum<'p>(periods: impl Iterator<Item = &'p Period>) -> TrafficByBackend {
    let mut sums = TrafficByBackend::new();
    periods.for_each(|period| period.add_to(&mut sums));
    sums
}

#[cfg(test)]
mod tests {
    use super::super::period::tests::period;
    use super::*;

    const DAY: u32 = 86_400;

    /// Records one request per second during `times`.
    fn record(timeline: &mut Timeline, times: std::ops::Range<i64>) {
        for start in times.step_by(10) {
            timeline.insert(Slot::containing(start, 10), period(10_000, 10));
            // Once per minute suffices, and keeps the tests fast.
            if start % 60 == 50 {
                timeline.compact(start + 10);
            }
        }
    }

    /// Returns the start and the requests of each period of the backend `app`.
    fn requests(timeline: &Timeline, seconds: u32, now: i64) -> Vec<(i64, u64)> {
        let periods = timeline.history("app", seconds, now).periods.into_iter();
        periods
            .map(|period| (period.start.unwrap().seconds, period.requests))
            .collect()
    }

    #[test]
    fn older_traffic_is_coarser_and_expires_after_a_day() {
        let (mut timeline, now) = (Timeline::default(), 90_000 + 130);
        record(&mut timeline, 0..now);
        assert!(timeline.periods().count() <= 62 + 181 + 97);
        for (seconds, length, count, last) in [
            (600, 10, 60, 10),
            (10_800, 60, 181, 10),
            (DAY, 900, 97, 130),
        ] {
            let history = timeline.history("app", seconds, now);
            let (in_progress, complete) = history.periods.split_last().unwrap();
            assert_eq!(
                (history.period_seconds, history.periods.len()),
                (length, count)
            );
            assert_eq!(
                (in_progress.requests, in_progress.recorded_ms),
                (last, last * 1_000)
            );
            for period in complete {
                let expected = u64::from(length);
                assert_eq!(
                    (period.requests, period.latency[0].requests),
                    (expected, expected)
                );
            }
        }
        assert_eq!(timeline.recent(60, now + 3)["app"].requests, 60);
    }

    #[test]
    fn time_without_records_is_omitted_and_idle_time_is_zero() {
        let mut timeline = Timeline::default();
        record(&mut timeline, 0..80);
        // The agent is stopped for so long that the last 20 s would have expired.
        timeline.compact(1_800);
        record(&mut timeline, 1_800..1_860);
        assert_eq!(
            requests(&timeline, 3_600, 1_860),
            [(0, 60), (60, 20), (1_800, 60)]
        );
        assert_eq!(requests(&timeline, DAY, 1_860), [(0, 80), (1_800, 60)]);
        let idle = timeline.history("idle", DAY, 1_860).periods;
        let idle: Vec<_> = idle
            .iter()
            .map(|period| (period.requests, period.recorded_ms))
            .collect();
        assert_eq!(idle, [(0, 80_000), (0, 60_000)]);
    }

    #[test]
    fn periods_that_load_late_complete_the_derived_periods() {
        let mut timeline = Timeline::default();
        record(&mut timeline, 40..60);
        assert_eq!(requests(&timeline, 3_600, 60), [(0, 20)]);
        record(&mut timeline, 0..30);
        timeline.compact(60);
        assert_eq!(requests(&timeline, 3_600, 60), [(0, 50)]);
    }
}
