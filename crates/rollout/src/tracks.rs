//! From readings to what came between them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::reading::{Count, Counts, Line, Place, Reading};

/// For so many readings a connection without a session may still be in its handshake. Afterwards the handshake has failed.
const HANDSHAKE: usize = 3;

/// For so long differences are kept one by one.
const KEPT: Duration = Duration::from_secs(10);

/// One node, from reading to reading.
#[derive(Debug, Default)]
pub(crate) struct Track {
    /// The newest.
    pub(crate) reading: Reading,
    handshakes: BTreeMap<Place, Handshakes>,
}

/// Connections that never get a session. Some are always in their handshake, so the fewest in some readings count.
#[derive(Debug, Default)]
struct Handshakes {
    without_session: VecDeque<u64>,
    broken: Option<u64>,
}

impl Handshakes {
    /// How many more have failed.
    fn see(&mut self, counts: &Counts) -> u64 {
        self.without_session.push_back(counts[Count::Broken]);
        if self.without_session.len() < HANDSHAKE {
            return 0;
        }
        let broken = self.without_session.iter().min().copied();
        self.without_session.pop_front();
        let broken = broken.unwrap_or_default().max(self.broken.unwrap_or(0));
        let before = self.broken.replace(broken);
        before.map_or(0, |before| broken - before)
    }
}

impl Track {
    pub(crate) fn new(reading: Reading) -> Self {
        let mut track = Self::default();
        track.advance(reading);
        track
    }

    /// Takes the next reading. Returns what came since the one before; of a new process, all that it has counted.
    pub(crate) fn advance(&mut self, reading: Reading) -> BTreeMap<Place, Counts> {
        let before = std::mem::replace(&mut self.reading, reading);
        let is_new = before.process != self.reading.process;
        if is_new {
            self.handshakes.clear();
        }
        let mut came = BTreeMap::new();
        for (place, line) in &self.reading.lines {
            let before = before.lines.get(place).filter(|_| !is_new);
            let before = before.map(|line| line.counts).unwrap_or_default();
            let mut counts = line.counts.since(before);
            let handshakes = self.handshakes.entry(place.clone()).or_default();
            counts[Count::Broken] = handshakes.see(&line.counts);
            came.insert(place.clone(), counts);
        }
        came
    }

    pub(crate) fn line(&self, place: &Place) -> Option<&Line> {
        self.reading.lines.get(place)
    }
}

/// What came at one place, second by second.
#[derive(Debug, Default)]
pub(crate) struct Series {
    recent: VecDeque<(Duration, Counts)>,
    /// All of it.
    pub(crate) total: Counts,
}

impl Series {
    pub(crate) fn add(&mut self, now: Duration, counts: Counts) {
        self.total += counts;
        self.recent.push_back((now, counts));
        while (self.recent.front()).is_some_and(|(then, _)| now.saturating_sub(*then) >= KEPT) {
            self.recent.pop_front();
        }
    }

    /// What came in the last `window`.
    pub(crate) fn within(&self, now: Duration, window: Duration) -> Counts {
        let recent = self.recent.iter().rev();
        let recent = recent.take_while(|(then, _)| now.saturating_sub(*then) < window);
        let mut sum = Counts::default();
        recent.for_each(|(_, counts)| sum += *counts);
        sum
    }
}
