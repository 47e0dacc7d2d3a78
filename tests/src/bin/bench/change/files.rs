//! Files of the spec: how soon requests see one line more in a large map, and what large files cost other changes.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::time::Instant;

use hafleet_api::v1::{self, spec_edit::Action};
use hafleet_tests::Fleet;
use hafleet_tests::request::Kept;

use super::{Caller, LIMIT, newest, one_by_one, spec};
use crate::figure::{Figure, percentile_ms, progress};

/// The entries of the map that gets more.
const ENTRIES: usize = 100_000;
/// So many entries make 5 MB.
const LARGE: usize = 200_000;

/// Measures the parts with `part` in their names.
pub(super) fn measure(rounds: impl Fn(u32) -> u32, part: &str) -> Vec<Figure> {
    let mut figures = Vec::new();
    let name = "a map of 100,000 lines, 3 nodes";
    if name.contains(part) {
        eprintln!("small changes: {name}");
        figures.push(one_line_more(name, rounds(50)));
    }
    let name = "1000 servers and 5 MB of files, 1 nodes";
    if name.contains(part) {
        eprintln!("small changes: {name}");
        let fleet = Fleet::builder().nodes(1).start();
        Caller::new(&fleet).apply_with(&fleet, with_map(&fleet, 1_000), map(LARGE));
        figures.push(one_by_one(&fleet, name, rounds(100), 12.0));
    }
    figures
}

fn map(entries: usize) -> String {
    let mut map = String::new();
    for entry in 0..entries {
        writeln!(map, "/path/number{entry} known").expect("writing to a String cannot fail");
    }
    map
}

/// A spec of so many servers that marks answers by a map.
fn with_map(fleet: &Fleet, servers: usize) -> String {
    let raw = "    raw: ['http-after-response set-header x-known %[capture.req.uri,map(known.map,none)]']\n";
    let text = spec(fleet, servers, 0);
    let text = text.replacen("    routes:\n", &format!("{raw}    routes:\n"), 1);
    format!("{text}files:\n  known.map: {{from: known.map}}\n")
}

impl Caller {
    /// Has all nodes of `fleet` run `spec`, which has `map` beside it.
    fn apply_with(&mut self, fleet: &Fleet, spec: String, map: String) {
        let request = v1::ApplySpecRequest {
            spec,
            files: HashMap::from([("known.map".to_owned(), map)]),
            ..Default::default()
        };
        let written = self.runtime.block_on(self.admin.apply_spec(request));
        let revision = written
            .expect("the spec is accepted")
            .into_inner()
            .revision
            .unwrap_or_default();
        fleet.wait_converged(&revision.revision);
    }

    fn put(&mut self, map: String) {
        let edit = v1::SpecEdit {
            action: Action::Put.into(),
            file: "known.map".to_owned(),
            content: map,
            ..Default::default()
        };
        let request = v1::EditSpecRequest {
            edits: vec![edit],
            ..Default::default()
        };
        let written = self.runtime.block_on(self.admin.edit_spec(request));
        written.expect("the map is accepted");
    }
}

/// From the call until a request to each node sees the line.
fn one_line_more(name: &str, rounds: u32) -> Figure {
    let fleet = Fleet::builder().start();
    let mut caller = Caller::new(&fleet);
    let mut map = map(ENTRIES);
    caller.apply_with(&fleet, with_map(&fleet, 2), map.clone());
    wait_seen(&fleet, "/path/number1", Instant::now());
    let processes = || -> Vec<_> {
        let numbers = fleet.numbers().into_iter();
        let homes = numbers.map(|number| fleet.node(number).settings().home.join("run"));
        homes.map(|run| newest(&run)).collect()
    };
    let (before, mut times) = (processes(), Vec::new());
    for round in 1..=rounds {
        let path = format!("/more/{round}");
        writeln!(map, "{path} known").expect("writing to a String cannot fail");
        let (content, begun) = (map.clone(), Instant::now());
        caller.put(content);
        wait_seen(&fleet, &path, begun);
        times.push(begun.elapsed());
        progress("add a line", round, rounds, "served");
    }
    let after = processes();
    let reloads = before.iter().zip(&after).filter(|(a, b)| a != b).count();
    let what = format!("{name}: add a line, until requests to all nodes use it, p50");
    let figure = Figure::under(&what, percentile_ms(&times, 50), "ms", 100.0);
    let beside = format!(
        "p99 {:.0} ms; {reloads} nodes reloaded",
        percentile_ms(&times, 99)
    );
    Figure {
        ok: figure.ok && reloads == 0,
        ..figure.beside(beside)
    }
}

fn wait_seen(fleet: &Fleet, path: &str, begun: Instant) {
    for number in fleet.numbers() {
        let is_seen = || {
            let mut connection = Kept::open(fleet.outside(), fleet.node(number).traffic()).ok()?;
            let answer = connection.ask(path).ok()?;
            (answer.header("x-known")? == "known").then_some(())
        };
        while is_seen().is_none() {
            assert!(begun.elapsed() < LIMIT, "timed out waiting for the map entry {path}");
        }
    }
}
