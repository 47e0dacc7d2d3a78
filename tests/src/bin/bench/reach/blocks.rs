//! An attacker who is blocked on ten load balancers that have a list of 100,000 others, and what clients notice when such a list is
//! replaced.

use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use hafleet_tests::load::{Load, Plan};
use hafleet_tests::request::{Fault, ask_from};
use hafleet_tests::{Fleet, wait_for};

use crate::figure::{Figure, percentile_ms, progress};
use crate::reloads::{count, pass};

const ENTRIES: u32 = 100_000;
const LIST: &str = "blocklist.txt";
/// Requests a second while a list is replaced.
const RATE: u32 = 300;
/// How long clients are watched, with and without a change.
const WATCHED: Duration = Duration::from_secs(20);
/// Between two replacements.
const PAUSE: Duration = Duration::from_secs(4);
const LIMIT: Duration = Duration::from_secs(60);

pub(crate) fn measure(rounds: impl Fn(u32) -> u32) -> Vec<Figure> {
    vec![blocked(rounds(50)), noticed()]
}

/// So many addresses out of 100.64.0.0/10, of which no client has one.
fn list(first: u32) -> String {
    let mut text = String::new();
    for number in first..first + ENTRIES {
        let address = Ipv4Addr::from(u32::from(Ipv4Addr::new(100, 64, 0, 0)) + number);
        writeln!(text, "{address}").expect("writing to a String cannot fail");
    }
    text
}

/// A fleet whose frontend refuses those in a list.
fn fleet(nodes: u8) -> Fleet {
    let fleet = Fleet::builder().nodes(nodes).start();
    let denying = format!("default_backend: app\n    access: [{{deny_file: {LIST}}}]");
    let spec = fleet
        .spec("first")
        .replace("default_backend: app", &denying);
    fleet.apply_everywhere(1, &format!("{spec}\nfiles: {{{LIST}: \"192.0.2.1\"}}\n"));
    put(&fleet, 0);
    fleet
}

/// Has the list begin with the address `first`.
fn put(fleet: &Fleet, first: u32) {
    let file = fleet.scratch().file(LIST, &list(first));
    let file = file.to_str().expect("the path is UTF-8");
    let put = ["file", "put", LIST, file, "--wait", "60s"];
    fleet.client().run(&put).expect_code(0);
}

/// From the command to its effect on the last of ten nodes.
fn blocked(rounds: u32) -> Figure {
    let fleet = fleet(10);
    let attacker = fleet.bystander(1);
    let status = |number: &usize| {
        let node = fleet.node(*number).traffic();
        ask_from(&attacker, node, Duration::from_secs(5)).map(drop)
    };
    let until = |expected: Result<(), Fault>| {
        for number in &fleet.numbers() {
            wait_for("the node returns the expected status to the attacker", LIMIT, || {
                let found = status(number);
                (found == expected)
                    .then_some(())
                    .ok_or_else(|| format!("{found:?}"))
            });
        }
    };
    let mut times = Vec::new();
    for round in 1..=rounds {
        until(Ok(()));
        let begun = Instant::now();
        let words = ["block", "10.77.0.201", "--for", "1h"];
        fleet.client().run(&words).expect_code(0);
        until(Err(Fault::Status(403)));
        times.push(begun.elapsed());
        fleet
            .client()
            .run(&["unblock", "10.77.0.201"])
            .expect_code(0);
        let last = format!("{:?}", begun.elapsed());
        progress("blocks", round, rounds, &last);
    }
    let name = "block a client, until all ten nodes return 403, p99";
    let median = format!("median {:.0} ms", percentile_ms(&times, 50));
    Figure::under(name, percentile_ms(&times, 99), "ms", 1_000.0).beside(median)
}

/// How much longer the slowest requests take while the list is replaced.
fn noticed() -> Figure {
    let fleet = fleet(1);
    let slowest = |change: &dyn Fn(u32)| {
        let targets = vec![fleet.node(1).traffic()];
        let load = Load::start(
            fleet.outside(),
            Plan {
                targets,
                rate: RATE,
            },
        );
        let begun = Instant::now();
        for round in 0.. {
            if begun.elapsed() >= WATCHED {
                break;
            }
            change(round);
            pass(PAUSE);
        }
        let latency = load.stop_whole().latency;
        count(latency.value_at_quantile(0.999)) / 1e3
    };
    let quiet = slowest(&|_| {});
    let replaced = slowest(&|round| put(&fleet, (round + 1) * ENTRIES));
    let name = "added request latency while replacing a list of 100,000, p99.9";
    Figure::under(name, replaced - quiet, "ms", 20.0)
        .beside(format!("{replaced:.0} ms with replacements, {quiet:.0} ms without"))
}
