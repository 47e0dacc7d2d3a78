//! Measures the latency of adding a server, and the agent's memory afterwards. If the environment variable `BASELINE`
//! names another hafleet binary, that binary is measured too.

use std::env;

use hafleet_tests::Fleet;
use hafleet_tests::fleet::FleetBuilder;

use crate::change::{add_server_latency, spec};
use crate::measurement::Measurement;
use crate::reloads::to_f64;

/// Server counts, each with its limits in milliseconds and megabytes.
const SIZES: [(usize, f64, f64); 2] = [(1_000, 4.5, 25.0), (10_000, 14.0, 50.0)];

pub(super) fn measure(rounds: u32) -> Vec<Measurement> {
    let mut results = Vec::new();
    for (servers, time_limit, memory_limit) in SIZES {
        let measure_with = |builder: FleetBuilder| {
            let fleet = builder.nodes(1).start();
            fleet.apply_and_wait(1, &spec(&fleet, servers, 0));
            let latency =
                add_server_latency(&fleet, &format!("{servers} servers"), rounds, time_limit);
            let memory = to_f64(fleet.node(1).agent_process().resident_bytes()) / 1e6;
            let name = format!("{servers} servers: agent memory after adding {rounds}");
            [
                latency,
                Measurement::must_be_below(&name, memory, "MB", memory_limit),
            ]
        };
        let current = measure_with(Fleet::builder());
        let baseline = env::var_os("BASELINE").map(|baseline_binary| {
            let fleet = Fleet::builder();
            let measured =
                measure_with(fleet.settings(move |settings| settings.binary = (&baseline_binary).into()));
            measured.map(|result| {
                Measurement::without_limit(
                    &format!("{} with BASELINE", result.name),
                    result.value,
                    result.unit,
                )
            })
        });
        results.extend(current.into_iter().chain(baseline.into_iter().flatten()));
    }
    results
}
