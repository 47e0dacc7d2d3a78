//! Measures the memory and disk space of a day's history of 1,000 active backends.
//!
//! The benchmark writes the day in the agent's file format, which its module `health::activity::period` describes, and restarts
//! the agent.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use hafleet_api::traffic::latency;
use hafleet_api::v1;
use hafleet_tests::{Fleet, wait_until};

use super::accuracy::{log_normal, now};
use crate::instructions::TIMEOUT;
use crate::measurement::Measurement;
use crate::reloads::{sleep_for, to_f64};
use crate::traffic::cost::SPEC;

const BACKENDS: u32 = 1_000;
/// The request rate of each backend. With [`ONE_IN`], the node takes its maximum of 250 samples per second.
const REQUESTS_PER_SECOND: u64 = 8;
const ONE_IN: u64 = 32;
/// The length in seconds of each kind of period, and how many of them a node keeps.
const PERIODS: [(i64, i64); 3] = [(10, 60), (60, 180), (900, 96)];

pub(super) fn measure() -> Vec<Measurement> {
    let fleet = Fleet::builder().nodes(1).start();
    fleet.apply_and_wait(1, SPEC);
    let node = fleet.node(1);
    let directory = node.settings().data_dir().join("traffic-history");
    // Starts the agent, and returns its memory once it reports `periods` for the last day.
    let start_agent = |periods: usize| {
        node.start_agent();
        wait_until("the history is loaded", TIMEOUT, || {
            let history = fleet.client().traffic_history(&backend_name(7), 86_400);
            history.is_ok_and(|history| history.periods.len() >= periods)
        });
        // Include the recording and merging of a minute.
        sleep_for(Duration::from_secs(70));
        to_f64(node.agent_process().resident_bytes()) / 1e6
    };
    node.terminate_agent();
    let empty = start_agent(0);
    node.terminate_agent();
    for (length, count) in PERIODS {
        // All periods of one length have the same content. The agent does not exploit that.
        let (content, newest) = (period(length.unsigned_abs()), now() / length);
        for number in newest - count..newest {
            // This is longer than any period that the agent has recorded itself, and therefore replaces it.
            let recorded_ms = length * 1_010;
            let path = directory.join(format!("{length}-{}-{recorded_ms}", number * length));
            fs::write(path, &content).expect("the directory is writable");
        }
    }
    let full = start_agent(96);
    let files = fs::read_dir(&directory)
        .expect("the directory exists")
        .flatten();
    let blocks: u64 = files
        .flat_map(|file| file.metadata())
        .map(|file| file.blocks())
        .sum();
    let name = "a day of 1,000 active backends";
    vec![
        Measurement::must_be_below(&format!("{name}: memory"), full - empty, "MB", 40.0)
            .with_note(format!("{full:.1} against {empty:.1} MB")),
        Measurement::must_be_below(
            &format!("{name}: disk"),
            to_f64(blocks * 512) / 1e6,
            "MB",
            60.0,
        ),
    ]
}

fn backend_name(number: u32) -> String {
    format!("team{:02}.service-{number:04}", number % 20)
}

/// Encodes a period of `seconds`. Each backend's p99 is ten times its median.
fn period(seconds: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let whole_node = String::new();
    for name in [whole_node]
        .into_iter()
        .chain((0..BACKENDS).map(backend_name))
    {
        let requests = REQUESTS_PER_SECOND * seconds;
        let mut histogram: Vec<v1::LatencyBucket> = Vec::new();
        for _ in 0..requests.div_ceil(ONE_IN) {
            latency::record(&mut histogram, 30.0 * log_normal(1.0), ONE_IN);
        }
        let mut numbers = vec![requests, requests / 100, requests * 50];
        let mut previous = 0;
        for bucket in histogram {
            numbers.extend([u64::from(bucket.index - previous), bucket.requests]);
            previous = bucket.index;
        }
        for field in [
            name.into_bytes(),
            numbers.into_iter().flat_map(varint).collect(),
        ] {
            bytes.extend(varint(field.len() as u64));
            bytes.extend(field);
        }
    }
    bytes
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}
