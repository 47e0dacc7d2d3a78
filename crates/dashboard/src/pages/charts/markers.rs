//! Groups events into markers for the time axis.

use std::collections::BTreeMap;
use std::ops::Range;

use hafleet_api::v1::{self, event::Phase, problem::Level};

use crate::formatting;

/// The number of markers that fit side by side.
const MAX_MARKERS: i64 = 40;
const MAX_LINES: usize = 6;

/// One or more events that are too close together to be drawn separately.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Marker {
    /// The Unix time of the first event.
    pub(super) at: i64,
    /// The highest level of the events, apart from those that end a condition.
    pub(super) level: Level,
    /// One line per event.
    pub(super) description: String,
}

/// Returns the markers of the `events` since the start of `window`. The events must be sorted by time.
pub(super) fn markers(events: &[v1::Event], window: &Range<i64>) -> Vec<Marker> {
    let spacing = ((window.end - window.start) / MAX_MARKERS).max(1);
    let mut groups: BTreeMap<i64, Vec<&v1::Event>> = BTreeMap::new();
    for event in events.iter().filter(|event| time(event) >= window.start) {
        groups
            .entry(time(event).min(window.end) / spacing)
            .or_default()
            .push(event);
    }
    groups.into_values().map(marker).collect()
}

fn marker(mut events: Vec<&v1::Event>) -> Marker {
    let at = events.first().map_or(0, |event| time(event));
    let omitted = events.len().saturating_sub(MAX_LINES);
    // Describe the most severe events, in chronological order.
    events.sort_by_key(|event| std::cmp::Reverse(level(event)));
    let level = events
        .first()
        .map_or(Level::Unspecified, |event| level(event));
    events.truncate(MAX_LINES);
    events.sort_by_key(|event| event.at_ms());
    let lines = events.iter().map(|event| {
        format!(
            "{} {}",
            formatting::precise_time(event.at.as_ref()),
            event.description()
        )
    });
    let mut lines: Vec<_> = lines.collect();
    lines.extend((omitted > 0).then(|| format!("and {omitted} more")));
    Marker {
        at,
        level,
        description: lines.join("\n"),
    }
}

fn time(event: &v1::Event) -> i64 {
    event.at_ms() / 1_000
}

fn level(event: &v1::Event) -> Level {
    match event.phase() {
        Phase::Ended => Level::Unspecified,
        _ => event.level(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(at: i64, phase: Phase, level: Level, summary: &str) -> v1::Event {
        v1::Event {
            at: Some(hafleet_api::convert::timestamp(at * 1_000)),
            phase: phase.into(),
            level: level.into(),
            summary: summary.to_owned(),
            ..v1::Event::default()
        }
    }

    #[test]
    fn close_events_share_a_marker_that_names_the_most_severe() {
        let mut events = vec![event(599, Phase::Started, Level::Critical, "too old")];
        events.extend((0..7).map(|_| event(900, Phase::Occurred, Level::Unspecified, "reload")));
        events.push(event(905, Phase::Started, Level::Critical, "app is down"));
        events.push(event(1_100, Phase::Ended, Level::Critical, "app is down"));
        let markers = markers(&events, &(600..1_200));
        let levels: Vec<_> = markers
            .iter()
            .map(|marker| (marker.at, marker.level))
            .collect();
        assert_eq!(
            levels,
            [(900, Level::Critical), (1_100, Level::Unspecified)]
        );
        let description = &markers[0].description;
        assert!(
            description.ends_with("app is down\nand 2 more"),
            "{description}"
        );
    }
}
