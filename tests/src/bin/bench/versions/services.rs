//! Whole services that come and go: how soon they answer, and what others notice.

use std::fmt::Write as _;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use hafleet_tests::Fleet;
use hafleet_tests::request::Kept;

use super::LIMIT;
use crate::change::{self, Caller};
use crate::figure::{Figure, percentile_ms, progress};
use crate::reloads::{Reloads, count, pass};

/// Requests a second while services come.
const RATE: u32 = 1_500;
/// For how long it is measured what they notice.
const WATCHED: Duration = Duration::from_secs(10);
/// How often that is.
const RUNS: u32 = 5;

pub(super) fn measure(program: &Path, rounds: impl Fn(u32) -> u32) -> Vec<Figure> {
    let mut figures = Vec::new();
    for (backends, percent, limit) in [(10, 50, 20.0), (1_000, 99, 80.0)] {
        let fleet = super::fleet(program);
        let mut caller = Caller::new(&fleet);
        fleet.apply_everywhere(1, &spec(&fleet, backends, 0..0));
        let times: Vec<_> = (1..=rounds(100))
            .map(|number| {
                let took = first_answer(&fleet, &mut caller, backends, 1..number + 1);
                progress("add a service", number, rounds(100), "served");
                took
            })
            .collect();
        let name =
            format!("add a service to {backends} backends, until the first response, p{percent}");
        let beside = format!(
            "p50 {:.1} ms, p99 {:.1} ms",
            percentile_ms(&times, 50),
            percentile_ms(&times, 99)
        );
        let figure = Figure::under(&name, percentile_ms(&times, percent), "ms", limit);
        figures.push(figure.beside(beside));
        figures.push(match backends {
            10 => return_and_go(&fleet, &mut caller, rounds(100)),
            _ => noticed(&fleet, &mut caller, backends),
        });
    }
    figures
}

/// A spec of `backends` services with three servers each, and the `new` ones, whose servers answer.
fn spec(fleet: &Fleet, backends: u32, new: Range<u32>) -> String {
    let mut text = String::from(
        "version: 1\nfrontends:\n- name: web\n  binds: [{address: node, port: 8080}]\n  default_backend: app\n  routes:\n",
    );
    let mut line = |line: String| writeln!(text, "{line}").expect("writing to a String cannot fail");
    for number in 0..backends {
        line(format!("  - {{host: b{number}.test, backend: b{number}}}"));
    }
    for number in new.clone() {
        line(format!(
            "  - {{path_prefix: /new{number}/, backend: new{number}}}"
        ));
    }
    line(
        "backends:\n- {name: app, raw: [http-request return status 200 hdr x-from app]}".to_owned(),
    );
    let check = "health_check: {type: tcp, interval: 10s}";
    for number in 0..backends {
        let (high, low) = (number / 250, number % 250 + 1);
        let server = |name: &str| format!("{{name: {name}, address: 10.9.{high}.{low}, port: 80}}");
        let servers = ["a", "b", "c"].map(server).join(", ");
        line(format!(
            "- {{name: b{number}, {check}, servers: [{servers}]}}"
        ));
    }
    let outside = fleet.outside_address();
    let server = |(name, port)| format!("{{name: {name}, address: {outside}, port: {port}}}");
    let servers = [("a", 8001), ("b", 8002), ("c", 8001)]
        .map(server)
        .join(", ");
    for number in new {
        line(format!(
            "- {{name: new{number}, {check}, servers: [{servers}]}}"
        ));
    }
    text
}

/// From the call with the services `new` until the last one answers.
fn first_answer(fleet: &Fleet, caller: &mut Caller, backends: u32, new: Range<u32>) -> Duration {
    let path = format!("/new{}/", new.end - 1);
    let text = spec(fleet, backends, new);
    let begun = Instant::now();
    caller.apply(text);
    let is_there = || {
        let mut connection = Kept::open(fleet.outside(), fleet.node(1).traffic()).ok()?;
        let answer = connection.ask(&path).ok()?;
        answer.header("x-from").is_none().then_some(())
    };
    while is_there().is_none() {
        assert!(begun.elapsed() < LIMIT, "timed out waiting for a response at {path}");
        change::pause();
    }
    begun.elapsed()
}

/// Services that come and go again under load.
fn return_and_go(fleet: &Fleet, caller: &mut Caller, rounds: u32) -> Figure {
    let none = spec(fleet, 10, 0..0);
    caller.apply(none.clone());
    let load = change::start(fleet, RATE);
    pass(Duration::from_secs(2));
    let mut reloads = Reloads::count(fleet);
    let memory = || count(fleet.node(1).haproxy().resident_bytes());
    let before = memory();
    for number in 1..=rounds {
        first_answer(fleet, caller, 10, number..number + 1);
        caller.apply(none.clone());
        reloads.look(fleet);
        progress("add and remove a service", number, rounds, "done");
    }
    let grown = (memory() / before - 1.0) * 100.0;
    let outcome = load.stop();
    let name = format!("{rounds} services added and removed: failed requests");
    let figure = Figure::exactly(&name, count(outcome.failed()), "of all", 0.0);
    Figure {
        ok: figure.ok && reloads.number() == 0 && grown < 5.0,
        ..figure.beside(format!(
            "of {}; {reloads} (must be 0); HAProxy's memory {grown:+.1} % (must be < 5)",
            outcome.sent
        ))
    }
}

/// What requests notice of a new service each second: the median of some runs.
fn noticed(fleet: &Fleet, caller: &mut Caller, backends: u32) -> Figure {
    let mut number = 2_000;
    let mut slowest = |has_changes: bool| {
        let load = change::start(fleet, RATE);
        let begun = Instant::now();
        while begun.elapsed() < WATCHED {
            if has_changes {
                number += 1;
                caller.apply(spec(fleet, backends, 2_000..number));
            }
            pass(Duration::from_secs(1));
        }
        load.stop().percentile(99.9).as_secs_f64() * 1e3
    };
    let mut more: Vec<_> = (0..RUNS)
        .map(|_| {
            let quiet = slowest(false);
            (slowest(true) - quiet).max(0.0)
        })
        .collect();
    more.sort_by(f64::total_cmp);
    let name = format!("added request latency at one new service per second, {backends} backends, p99.9");
    let beside = format!("median of {more:.1?} ms");
    Figure::under(&name, more[more.len() / 2], "ms", 5.0).beside(beside)
}
