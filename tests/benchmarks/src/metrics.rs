//! Measures the agent's metrics export:
//!
//! - the time of a Prometheus scrape, relative to HAProxy's built-in exporter
//! - the additional memory
//! - the accuracy of StatsD counters across reloads

use std::env;
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hafleet_tests::{Fleet, statsd};

use crate::measurement::{Measurement, percentile_ms};
use crate::reloads::{sleep_for, to_f64};

const SERVERS: u16 = 1_000;
const HAPROXY_EXPORTER_PORT: u16 = 8404;
const AGENT_HTTP_PORT: u16 = 7443;
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
const STATSD_RELOADS: u32 = 50;

pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Measurement> {
    let mut results = scrape_cost(scale(100));
    results.push(memory_overhead(scale(8)));
    results.push(statsd_accuracy(scale(STATSD_RELOADS)));
    results
}

/// Starts a single-node fleet that exports metrics to Prometheus and StatsD.
fn monitored_fleet() -> Fleet {
    let builder = Fleet::builder().nodes(1).settings(|settings| {
        settings.extra_sections =
            vec!["[http]\n\n[statsd]\nreceivers = [\"127.0.0.1\"]\ninterval = \"1s\"\n".to_owned()];
    });
    builder.start()
}

/// Returns a spec with [`SERVERS`] servers and HAProxy's built-in exporter.
fn spec() -> String {
    let mut text = format!(
        "version: 1\nfrontends:\n  - {{ name: web, binds: [{{ address: node, port: 8080 }}], default_backend: app }}\n\
         \x20 - name: exporter\n    binds: [{{ address: 127.0.0.1, port: {HAPROXY_EXPORTER_PORT} }}]\n\
         \x20   raw: [\"http-request use-service prometheus-exporter if {{ path /metrics }}\"]\n\
         backends:\n  - name: app\n    servers:\n"
    );
    for number in 0..SERVERS {
        // The last two octets of an address that is unique to this server.
        let (high, low) = (number / 250, number % 250 + 1);
        let server = format!("{{ name: s{number}, address: 10.9.{high}.{low}, port: 8080 }}");
        writeln!(text, "      - {server}").expect("writing to a String cannot fail");
    }
    text
}

/// Scrapes `/metrics` at `port` on node 1, and returns the duration and the response size in bytes.
fn scrape(fleet: &Fleet, port: u16) -> (Duration, usize) {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    fleet.node(1).namespace().run(|| {
        let started = Instant::now();
        let mut connection =
            TcpStream::connect(address).expect("the metrics port accepts connections");
        let request = "GET /metrics HTTP/1.0\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n";
        connection
            .write_all(request.as_bytes())
            .expect("the request is sent");
        let mut response = Vec::new();
        connection
            .read_to_end(&mut response)
            .expect("the response is complete");
        assert!(response.starts_with(b"HTTP/1.0 200") || response.starts_with(b"HTTP/1.1 200"));
        (started.elapsed(), response.len())
    })
}

/// Scrapes HAProxy's exporter and the agent alternately. Reports the ratio of their mean scrape times, and the agent's
/// CPU time per scrape.
fn scrape_cost(rounds: u32) -> Vec<Measurement> {
    let fleet = monitored_fleet();
    fleet.apply_and_wait(1, &spec());
    eprintln!("{rounds} scrapes of {SERVERS} servers, alternating with HAProxy's exporter");
    let agent = fleet.node(1).agent_process();
    let (mut agent_times, mut exporter_times) = (Vec::new(), Vec::new());
    let mut cpu_time = Duration::ZERO;
    let (mut agent_bytes, mut exporter_bytes) = (0, 0);
    for _ in 0..rounds {
        let (elapsed, size) = scrape(&fleet, HAPROXY_EXPORTER_PORT);
        exporter_times.push(elapsed);
        exporter_bytes = size;

        let before = agent.cpu_time();
        let (elapsed, size) = scrape(&fleet, AGENT_HTTP_PORT);
        agent_times.push(elapsed);
        agent_bytes = size;
        cpu_time += agent.cpu_time().saturating_sub(before);
    }

    let mean =
        |times: &[Duration]| times.iter().sum::<Duration>().as_secs_f64() / f64::from(rounds) * 1e3;
    let (agent_ms, exporter_ms) = (mean(&agent_times), mean(&exporter_times));
    vec![
        Measurement::must_be_below(
            "scrape time relative to HAProxy's exporter",
            agent_ms / exporter_ms,
            "x",
            1.3,
        )
        .with_note(format!(
            "{agent_ms:.1} ms for {} KB, {exporter_ms:.1} ms for {} KB; p99 {:.1} and {:.1} ms",
            agent_bytes / 1_000,
            exporter_bytes / 1_000,
            percentile_ms(&agent_times, 99),
            percentile_ms(&exporter_times, 99)
        )),
        Measurement::must_be_below(
            "agent CPU time per scrape",
            cpu_time.as_secs_f64() / f64::from(rounds) * 1e3,
            "ms",
            40.0,
        ),
    ]
}

/// Compares the memory of an agent that exports metrics with that of an agent that does not. If the environment
/// variable `BASELINE` is the path of another `hafleet` binary, the second agent runs that binary.
fn memory_overhead(scrapes: u32) -> Measurement {
    // Returns the agent's memory after `scrapes` scrape intervals. The agent is scraped only if `is_monitored` is true.
    let resident_mb = |fleet: &Fleet, is_monitored: bool| {
        fleet.apply_and_wait(1, &spec());
        for _ in 0..scrapes {
            sleep_for(SCRAPE_INTERVAL);
            if is_monitored {
                scrape(fleet, AGENT_HTTP_PORT);
            }
        }
        to_f64(fleet.node(1).agent_process().resident_bytes()) / 1e6
    };

    eprintln!("agent memory over {scrapes} scrapes, and without metrics export");
    let with_export = resident_mb(&monitored_fleet(), true);

    let baseline = env::var_os("BASELINE").map(PathBuf::from);
    let baseline_name = if baseline.is_some() {
        "BASELINE"
    } else {
        "this version without export"
    };
    let unmonitored = Fleet::builder().nodes(1).settings(move |settings| {
        if let Some(program) = &baseline {
            settings.binary.clone_from(program);
        }
    });
    let without_export = resident_mb(&unmonitored.start(), false);

    Measurement::must_be_below(
        "memory overhead of metrics export",
        with_export - without_export,
        "MB",
        10.0,
    )
    .with_note(format!(
        "{with_export:.1} MB, against {without_export:.1} MB for {baseline_name}"
    ))
}

fn statsd_accuracy(reloads: u32) -> Measurement {
    eprintln!("StatsD counters during {reloads} reloads under load");
    let requests_per_second = 500;
    let counts = statsd::count_across_reloads(&monitored_fleet(), reloads, requests_per_second);
    let miscounted = counts.reported.abs_diff(counts.received);
    let name = format!("responses miscounted by StatsD during {reloads} reloads");
    let note = format!(
        "{} reported by StatsD, {} received by clients",
        counts.reported, counts.received
    );
    Measurement::must_equal(&name, to_f64(miscounted), "", 0.0).with_note(note)
}
