//! Measures what traffic capture costs HAProxy: the added instructions per request while capture is idle, and the loss
//! of throughput while `hafleet tail` runs.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use hafleet_haproxy::render::CaptureLevel;
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::{Fleet, wait_until};

use crate::instructions::{
    ChildGuard, PROXY_PORT, TIMEOUT, connect, exchange, instructions_for_config,
    instructions_per_request, profiled_config, spawn, start_server, without_latency_rule,
};
use crate::measurement::{Measurement, progress};

pub(crate) const SPEC: &str = "version: 1
global: {threads: 1, maxconn: 200, user: root}
frontends: [{name: web, binds: [{address: 127.0.0.1, port: 8080}], default_backend: app}]
backends: [{name: app, servers: [{name: one, address: 127.0.0.1, port: 9000}]}]
";

const CONNECTIONS: usize = 8;
/// The number of requests that a client sends in one batch. Pipelining keeps the load generator's own cost low.
const PIPELINE_DEPTH: usize = 32;
const LOAD_DURATION: Duration = Duration::from_secs(2);

pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Measurement> {
    let fleet = Fleet::builder().nodes(1).start();
    let _server = start_server(&fleet);
    let haproxy = Path::new("haproxy");
    fleet.apply_and_wait(1, &format!("{SPEC}traffic_capture: false\n"));
    let without_rules = instructions_per_request(&fleet, haproxy);
    fleet.apply_and_wait(1, &spec_with_only_live_rules());
    let with_live_rules = instructions_per_request(&fleet, haproxy);
    fleet.apply_and_wait(1, SPEC);
    // The `history` group measures the latency rule.
    let config = without_latency_rule(&profiled_config(&fleet));
    let with_failure_rules = instructions_for_config(&fleet, &config, &[], || ());
    let added_by = |rules: &str, with: f64, without: f64| {
        let name = format!("instructions per request added by {rules}");
        Measurement::must_be_below(&name, (with / without - 1.0) * 100.0, "%", 5.0)
            .with_note(format!("{with:.0} against {without:.0}"))
    };
    vec![
        added_by("the idle capture rules", with_live_rules, without_rules),
        added_by(
            "the rules for failed requests",
            with_failure_rules,
            with_live_rules,
        ),
        throughput_with_tail(&fleet, scale(9)),
    ]
}

/// A frontend that has its own rules for live traffic gets no other capture rules.
pub(crate) fn spec_with_only_live_rules() -> String {
    let raw = serde_json::json!([CaptureLevel::Basic.rules_text(false)]);
    SPEC.replace("default_backend", &format!("raw: {raw}, default_backend"))
}

/// Returns the throughput with `hafleet tail` running, as a percentage of the throughput without it. Each round
/// measures both, and the result is the median over all rounds.
fn throughput_with_tail(fleet: &Fleet, rounds: u32) -> Measurement {
    let mut results = Vec::new();
    for round in 1..=rounds {
        let unwatched = saturate(fleet);
        let tail = start_tail(fleet);
        let watched = saturate(fleet);
        drop(tail);
        results.push((watched / unwatched * 100.0, watched, unwatched));
        let detail = format!("{watched:.0} against {unwatched:.0} requests/s");
        progress("throughput while watching", round, rounds, &detail);
    }

    results.sort_by(|(a_percent, ..), (b_percent, ..)| a_percent.total_cmp(b_percent));
    let (percent, watched, unwatched) = results[results.len() / 2];
    Measurement::must_be_at_least(
        "throughput while watching at saturation",
        percent,
        "%",
        80.0,
    )
    .with_note(format!("{watched:.0} against {unwatched:.0} requests/s"))
}

/// Starts `hafleet tail`, and waits until it prints requests.
fn start_tail(fleet: &Fleet) -> ChildGuard {
    let (client, output) = (fleet.client(), fleet.scratch().new_path("tail"));
    let mut command = Command::new(hafleet_binary());
    command
        .args([
            "tail",
            "--endpoint",
            &fleet.node(1).endpoint(),
            "--identity",
        ])
        .args(client.identity)
        .stdout(fs::File::create(&output).expect("the file is writable"));
    let tail = spawn(fleet, &mut command);
    wait_until("tail prints a request", TIMEOUT, || {
        let namespace = fleet.node(1).namespace();
        namespace.run(|| exchange(&mut connect(PROXY_PORT), 1));
        fs::read_to_string(&output).is_ok_and(|text| text.contains("bench.test"))
    });
    tail
}

/// Sends requests as fast as possible for `LOAD_DURATION`, and returns the requests per second.
fn saturate(fleet: &Fleet) -> f64 {
    let started = Instant::now();
    let client = || {
        let (mut stream, mut requests) = (connect(PROXY_PORT), 0.0);
        while started.elapsed() < LOAD_DURATION {
            exchange(&mut stream, PIPELINE_DEPTH);
            requests += PIPELINE_DEPTH as f64;
        }
        requests
    };
    let namespace = fleet.node(1).namespace();
    let requests: f64 = thread::scope(|scope| {
        let clients = [(); CONNECTIONS].map(|()| scope.spawn(|| namespace.run(client)));
        let counts = clients.map(|client| client.join().expect("the client does not panic"));
        counts.iter().sum()
    });
    requests / started.elapsed().as_secs_f64()
}
