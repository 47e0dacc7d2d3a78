//! Benchmarks for files that are attached to the spec. They measure the latency of adding a line to a large HAProxy map
//! file, and the effect of large files on other changes.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::time::Instant;

use hafleet_api::v1::{self, spec_edit::Action};
use hafleet_tests::Fleet;
use hafleet_tests::request::KeepAliveConnection;

use super::{ApiClient, CHANGE_TIMEOUT, NO_SERVICES, add_server_latency, newest_socket, spec};
use crate::measurement::{Measurement, percentile_ms, progress};

const INITIAL_MAP_ENTRIES: usize = 100_000;
/// The number of entries in a 5 MB map.
const LARGE_MAP_ENTRIES: usize = 200_000;

/// Runs the benchmarks whose names contain `name_filter`. `scale` adjusts the number of rounds.
pub(super) fn measure(scale: impl Fn(u32) -> u32, name_filter: &str) -> Vec<Measurement> {
    let mut results = Vec::new();
    let name = "a map of 100,000 lines, 3 nodes";
    if name.contains(name_filter) {
        eprintln!("small changes: {name}");
        results.push(add_line_latency(name, scale(50)));
    }
    let name = "1000 servers and 5 MB of files, 1 nodes";
    if name.contains(name_filter) {
        eprintln!("small changes: {name}");
        let fleet = Fleet::builder().nodes(1).start();
        ApiClient::new(&fleet).apply_with_map(
            &fleet,
            spec_with_map(&fleet, 1_000),
            build_map(LARGE_MAP_ENTRIES),
        );
        let limit_ms = 12.0;
        results.push(add_server_latency(&fleet, name, scale(100), limit_ms));
    }
    results
}

fn build_map(entries: usize) -> String {
    let mut map = String::new();
    for entry in 0..entries {
        writeln!(map, "/path/number{entry} known").expect("writing to a String cannot fail");
    }
    map
}

/// Returns a spec with `servers` servers. Its frontend sets the `x-known` response header from a map.
fn spec_with_map(fleet: &Fleet, servers: usize) -> String {
    let raw = "    raw: ['http-after-response set-header x-known %[capture.req.uri,map(known.map,none)]']\n";
    let text = spec(fleet, servers, NO_SERVICES);
    let text = text.replacen("    routes:\n", &format!("{raw}    routes:\n"), 1);
    format!("{text}files:\n  known.map: {{from: known.map}}\n")
}

impl ApiClient {
    /// Applies `spec` together with its map file, and waits until all nodes run it.
    fn apply_with_map(&mut self, fleet: &Fleet, spec: String, map: String) {
        let request = v1::ApplySpecRequest {
            spec,
            files: HashMap::from([("known.map".to_owned(), map)]),
            ..Default::default()
        };
        let response = self.runtime.block_on(self.admin.apply_spec(request));
        let revision = response
            .expect("the spec is accepted")
            .into_inner()
            .revision
            .unwrap_or_default();
        fleet.wait_converged(&revision.revision);
    }

    fn put_map(&mut self, map: String) {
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
        let response = self.runtime.block_on(self.admin.edit_spec(request));
        response.expect("the map is accepted");
    }
}

/// Measures the time from submitting a map with one more line until requests to every node use that line.
fn add_line_latency(name: &str, rounds: u32) -> Measurement {
    let fleet = Fleet::builder().start();
    let mut api = ApiClient::new(&fleet);
    let mut map = build_map(INITIAL_MAP_ENTRIES);
    api.apply_with_map(&fleet, spec_with_map(&fleet, 2), map.clone());
    wait_for_entry(&fleet, "/path/number1", Instant::now());

    let runtime_sockets = || -> Vec<_> {
        let numbers = fleet.node_numbers().into_iter();
        let run_dirs = numbers.map(|number| fleet.node(number).settings().home.join("run"));
        run_dirs.map(|run_dir| newest_socket(&run_dir)).collect()
    };
    let before = runtime_sockets();
    let mut times = Vec::new();
    for round in 1..=rounds {
        let path = format!("/more/{round}");
        writeln!(map, "{path} known").expect("writing to a String cannot fail");
        let content = map.clone();
        let started = Instant::now();
        api.put_map(content);
        wait_for_entry(&fleet, &path, started);
        times.push(started.elapsed());
        progress("add a line", round, rounds, "served");
    }

    let after = runtime_sockets();
    // A reload starts a new HAProxy process, whose runtime socket has a new name.
    let reloads = before.iter().zip(&after).filter(|(a, b)| a != b).count();
    let label = format!("{name}: add a line, until requests to all nodes use it, p50");
    let result = Measurement::must_be_below(&label, percentile_ms(&times, 50), "ms", 280.0);
    let note = format!(
        "p99 {:.0} ms; {reloads} nodes reloaded",
        percentile_ms(&times, 99)
    );
    Measurement {
        ok: result.ok && reloads == 0,
        ..result.with_note(note)
    }
}

/// Polls each node until its response to `path` shows that the map has an entry for that path.
fn wait_for_entry(fleet: &Fleet, path: &str, started: Instant) {
    for number in fleet.node_numbers() {
        let probe = || {
            let mut connection =
                KeepAliveConnection::open(fleet.outside(), fleet.node(number).traffic_address())
                    .ok()?;
            let response = connection.get(path).ok()?;
            (response.header("x-known")? == "known").then_some(())
        };
        while probe().is_none() {
            assert!(
                started.elapsed() < CHANGE_TIMEOUT,
                "timed out waiting for the map entry {path}"
            );
        }
    }
}
