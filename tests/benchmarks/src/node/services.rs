//! Measures the cost of many idle TCP services. Each service is one frontend and one backend.

use std::fmt::Write as _;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hafleet_tests::Fleet;

use crate::measurement::Measurement;
use crate::reloads::sleep_for;

const SERVICES: u16 = 500;
/// The delay before measuring. For 20 s after a configuration change, the agent polls health check results more often,
/// which would inflate the idle CPU usage.
const SETTLE_TIME: Duration = Duration::from_secs(25);
const MEASUREMENT_WINDOW: Duration = Duration::from_secs(30);

/// Measures the CPU usage of the agent and HAProxy, and counts connections to the servers.
pub(crate) fn measure() -> Vec<Measurement> {
    let fleet = Fleet::builder().nodes(1).start();
    let address = ([10, 77, 0, 1], 9_100);
    let listener = fleet
        .outside()
        .run(|| TcpListener::bind(std::net::SocketAddr::from(address)));
    let listener = listener.expect("the port is free in the test namespace");
    let connections = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&connections);
    // The thread runs until the process exits.
    std::thread::spawn(move || {
        for _ in listener.incoming() {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    });

    let mut spec = "version: 1\nfrontends:\n".to_owned();
    for number in 0..SERVICES {
        let port = 20_000 + number;
        writeln!(spec, "- {{name: in{number}, mode: tcp, binds: [{{port: {port}}}], default_backend: to{number}}}").expect("writing to a String cannot fail");
    }
    spec.push_str("backends:\n");
    for number in 0..SERVICES {
        writeln!(spec, "- {{name: to{number}, mode: tcp, servers: [{{name: one, address: 10.77.0.1, port: 9100}}]}}").expect("writing to a String cannot fail");
    }
    fleet.apply_and_wait(1, &spec);
    sleep_for(SETTLE_TIME);
    eprintln!("measuring {SERVICES} idle TCP services for {MEASUREMENT_WINDOW:?}");
    let processes = [
        fleet.node(1).agent_process(),
        fleet.node(1).wait_single_haproxy(),
    ];
    let before = processes
        .each_ref()
        .map(hafleet_tests::process::Process::cpu_time);
    let started = Instant::now();
    sleep_for(MEASUREMENT_WINDOW);
    let window_secs = started.elapsed().as_secs_f64();
    let mut cpu_percents = [0.0; 2];
    for ((cpu_percent, process), before) in cpu_percents.iter_mut().zip(&processes).zip(before) {
        *cpu_percent =
            process.cpu_time().saturating_sub(before).as_secs_f64() / window_secs * 100.0;
    }
    let [agent, haproxy] = cpu_percents;
    let accepted = u32::try_from(connections.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
    vec![
        Measurement::must_be_below(
            "500 idle TCP services: CPU of agent and HAProxy",
            agent + haproxy,
            "% of a core",
            1.7,
        )
        .with_note(format!("agent {agent:.2}, HAProxy {haproxy:.2}")),
        // No client connects and the spec has no health checks, so only hafleet itself could cause a connection.
        Measurement::must_equal(
            "500 idle TCP services: connections to servers",
            f64::from(accepted),
            "",
            0.0,
        ),
    ]
}
