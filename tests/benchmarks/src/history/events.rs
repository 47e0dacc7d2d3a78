//! The time that `hafleet events` takes to print a day of events from three nodes whose logs are full.

use std::time::{Instant, SystemTime};

use hafleet_api::convert::{timestamp, timestamp_at};
use hafleet_api::v1::Event;
use hafleet_api::v1::event::Phase;
use hafleet_api::v1::problem::Level;
use hafleet_tests::{Fleet, Node};

use crate::measurement::{Measurement, percentile_ms};

/// The capacity of a log, less room for the events of the start.
const EVENTS_PER_NODE: i64 = 4_950;
/// The interval at which [`EVENTS_PER_NODE`] events fill a day.
const INTERVAL_MS: i64 = 17_000;

pub(super) fn measure(rounds: u32) -> Vec<Measurement> {
    let fleet = Fleet::builder().start();
    let now_ms = timestamp_at(SystemTime::now()).seconds * 1_000;
    for number in fleet.node_numbers() {
        fleet.kill_agent(number);
        write_full_log(fleet.node(number), now_ms);
        fleet.node(number).start_agent();
    }
    fleet.wait_formed();
    let mut lines = 0;
    let times = Vec::from_iter((0..rounds).map(|_| {
        let started = Instant::now();
        let output = fleet.client().run(&["events"]).expect_code(0);
        let elapsed = started.elapsed();
        assert_eq!(output.stderr, "", "all nodes respond");
        lines = output.stdout.lines().count();
        elapsed
    }));
    let name = "hafleet events for a full day of three nodes, p95";
    let note = format!("median {:.0} ms, {lines} lines", percentile_ms(&times, 50));
    vec![Measurement::must_be_below(name, percentile_ms(&times, 95), "ms", 1_000.0).with_note(note)]
}

/// Fills the node's log with server failures. All nodes share half of them.
fn write_full_log(node: &Node, now_ms: i64) {
    let lines = (0..EVENTS_PER_NODE).map(|index| {
        let failure = index / 2;
        let backend = format!("app{}", failure % 100);
        let server = if failure % 2 == 0 {
            "shared"
        } else {
            node.id()
        };
        let (phase, cause) = match index % 2 {
            0 => (
                Phase::Started,
                "Layer4 connection problem: Connection refused",
            ),
            _ => (Phase::Ended, ""),
        };
        let at_ms = now_ms - (EVENTS_PER_NODE - index) * INTERVAL_MS;
        let event = Event {
            at: Some(timestamp(at_ms)),
            started_at: (phase == Phase::Ended).then(|| timestamp(at_ms - INTERVAL_MS)),
            id: "server-down".to_owned(),
            subject: format!("{backend}/{server}"),
            phase: phase.into(),
            level: Level::Warning.into(),
            summary: format!("{backend}/{server} is down"),
            cause: cause.to_owned(),
            author: String::new(),
            backends: vec![backend],
            node_ids: vec![node.id().to_owned()],
            recorded_by: vec![node.id().to_owned()],
        };
        serde_json::to_string(&event).expect("an event is plain data") + "\n"
    });
    let path = node.settings().data_dir().join("events.jsonl");
    std::fs::write(path, String::from_iter(lines)).expect("the data directory is writable");
}
