//! Measures the latency of adding a server, and the agent's memory afterwards. If the environment variable `BASELINE`
//! names another hafleet binary, that binary is measured too.

use std::env;

use hafleet_tests::Fleet;
use hafleet_tests::fleet::FleetBuilder;

use crate::change::{add_server_latency, spec};
use crate::measurement::Measurement;
use crate::reloads::to_f64;

struct Case {
    servers: usize,
    max_latency_ms: f64,
    max_memory_mb: f64,
}

const CASES: [Case; 2] = [
    Case {
        servers: 1_000,
        max_latency_ms: 7.0,
        max_memory_mb: 25.0,
    },
    Case {
        servers: 10_000,
        max_latency_ms: 55.0,
        max_memory_mb: 50.0,
    },
];

pub(super) fn measure(rounds: u32) -> Vec<Measurement> {
    let mut results = Vec::new();
    for case in CASES {
        let servers = case.servers;
        let measure_with = |builder: FleetBuilder| {
            let fleet = builder.nodes(1).start();
            let extra_services = 0;
            fleet.apply_and_wait(1, &spec(&fleet, servers, extra_services));
            let latency = add_server_latency(
                &fleet,
                &format!("{servers} servers"),
                rounds,
                case.max_latency_ms,
            );
            let memory = to_f64(fleet.node(1).agent_process().resident_bytes()) / 1e6;
            let name = format!("{servers} servers: agent memory after adding {rounds}");
            [
                latency,
                Measurement::must_be_below(&name, memory, "MB", case.max_memory_mb),
            ]
        };
        let current = measure_with(Fleet::builder());
        let baseline = env::var_os("BASELINE").map(|baseline_binary| {
            let fleet = Fleet::builder();
            let measured = measure_with(
                fleet.settings(move |settings| settings.binary = (&baseline_binary).into()),
            );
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
