//! Measures adding and removing whole services (a route and its backend): the time until a new service first responds,
//! and the effect on other requests.

use std::fmt::Write as _;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use hafleet_tests::Fleet;
use hafleet_tests::request::KeepAliveConnection;

use super::CHANGE_TIMEOUT;
use crate::change::{self, ApiClient};
use crate::measurement::{Measurement, percentile_ms, progress};
use crate::reloads::{ReloadCounter, sleep_for, to_f64};

/// Requests per second while services are added.
const RATE: u32 = 1_500;
/// The duration of each latency measurement.
const LOAD_DURATION: Duration = Duration::from_secs(10);
/// The number of times that [`latency_increase`] compares the latency with and without spec changes.
const RUNS: u32 = 5;
const SMALL_SPEC_BACKENDS: u32 = 10;
const LARGE_SPEC_BACKENDS: u32 = 1_000;
const NO_NEW_SERVICES: Range<u32> = 0..0;
/// The first service number that [`latency_increase`] uses. Earlier measurements use lower numbers.
const FIRST_LATENCY_SERVICE: u32 = 2_000;

/// How requests reach a new service.
#[derive(Clone, Copy)]
enum Route {
    /// By the new host `new<N>.test`, which takes effect immediately.
    Host,
    /// By the path `/new<N>/` of all hosts. This takes requests from other routes, so the agent first waits for the
    /// health checks of the new servers.
    Path,
}

/// Runs the measurements with a small and a large spec. `scale` reduces the number of rounds in a quick benchmark.
pub(super) fn measure(haproxy_binary: &Path, scale: impl Fn(u32) -> u32) -> Vec<Measurement> {
    let mut results = Vec::new();
    for (backends, percentile, host_limit_ms, path_limit_ms) in [
        (SMALL_SPEC_BACKENDS, 50, 35.0, 1_600.0),
        (LARGE_SPEC_BACKENDS, 99, 700.0, 1_700.0),
    ] {
        let fleet = super::start_fleet(haproxy_binary);
        let mut api = ApiClient::new(&fleet);
        for (route, route_name, limit_ms) in [
            (Route::Host, "host", host_limit_ms),
            (Route::Path, "path", path_limit_ms),
        ] {
            fleet.apply_and_wait(1, &spec(&fleet, backends, route, NO_NEW_SERVICES));

            // Each round keeps the services of the earlier rounds, and adds one more.
            let times: Vec<_> = (1..=scale(100))
                .map(|number| {
                    let elapsed =
                        time_first_response(&fleet, &mut api, backends, route, 1..number + 1);
                    progress("add a service", number, scale(100), "served");
                    elapsed
                })
                .collect();
            let name = format!(
                "add a service with a new {route_name} to {backends} backends, until the first response, p{percentile}"
            );
            let note = format!(
                "p50 {:.1} ms, p99 {:.1} ms",
                percentile_ms(&times, 50),
                percentile_ms(&times, 99)
            );
            let result = Measurement::must_be_below(
                &name,
                percentile_ms(&times, percentile),
                "ms",
                limit_ms,
            );
            results.push(result.with_note(note));
        }

        results.push(match backends {
            SMALL_SPEC_BACKENDS => service_churn(&fleet, &mut api, scale(100)),
            _ => latency_increase(&fleet, &mut api, backends),
        });
    }
    results
}

/// Returns a spec with two kinds of services:
///
/// - `backends` idle services, which only make the spec larger. Each has three unreachable servers.
/// - A working service with a `route` for each number N in `new_services`.
fn spec(fleet: &Fleet, backends: u32, route: Route, new_services: Range<u32>) -> String {
    let mut text = String::from(
        "version: 1\nfrontends:\n- name: web\n  binds: [{address: node, port: 8080}]\n  default_backend: app\n  routes:\n",
    );
    let mut line =
        |line: String| writeln!(text, "{line}").expect("writing to a String cannot fail");
    for number in 0..backends {
        line(format!("  - {{host: b{number}.test, backend: b{number}}}"));
    }
    for number in new_services.clone() {
        let condition = match route {
            Route::Host => format!("host: new{number}.test"),
            Route::Path => format!("path_prefix: /new{number}/"),
        };
        line(format!("  - {{{condition}, backend: new{number}}}"));
    }
    line(
        "backends:\n- {name: app, raw: [http-request return status 200 hdr x-from app]}".to_owned(),
    );
    let check = "health_check: {type: tcp, interval: 10s}";
    for number in 0..backends {
        // The last two octets of an address that is unique to this backend.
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
    for number in new_services {
        line(format!(
            "- {{name: new{number}, {check}, servers: [{servers}]}}"
        ));
    }
    text
}

/// Applies a spec that includes `new_services`, and returns the time until the last of them responds.
fn time_first_response(
    fleet: &Fleet,
    api: &mut ApiClient,
    backends: u32,
    route: Route,
    new_services: Range<u32>,
) -> Duration {
    let number = new_services.end - 1;
    let (host, path) = (format!("new{number}.test"), format!("/new{number}/"));
    let text = spec(fleet, backends, route, new_services);
    let started = Instant::now();
    api.apply(text);
    // Reuse the connection until it fails. One connection per probe would exhaust the client's ports.
    let mut idle_connection = None;
    let mut probe = || {
        let open = || KeepAliveConnection::open(fleet.outside(), fleet.node(1).traffic_address());
        let mut connection = idle_connection.take().or_else(|| open().ok())?;
        let response = connection.get_at(&host, &path).ok()?;
        idle_connection = Some(connection);
        // Until the new route exists, the default backend responds. Only that backend sets this header.
        response.header("x-from").is_none().then_some(())
    };
    while probe().is_none() {
        assert!(
            started.elapsed() < CHANGE_TIMEOUT,
            "timed out waiting for a response at {path}"
        );
        change::sleep_briefly();
    }
    started.elapsed()
}

/// Adds and removes services under load, and checks for failed requests, reloads and memory growth.
fn service_churn(fleet: &Fleet, api: &mut ApiClient, rounds: u32) -> Measurement {
    let base_spec = spec(fleet, SMALL_SPEC_BACKENDS, Route::Path, NO_NEW_SERVICES);
    api.apply(base_spec.clone());
    let load = change::start_load(fleet, RATE);
    sleep_for(Duration::from_secs(2));

    let mut reloads = ReloadCounter::start(fleet);
    let memory = || to_f64(fleet.node(1).wait_single_haproxy().resident_bytes());
    let memory_before = memory();
    for number in 1..=rounds {
        time_first_response(
            fleet,
            api,
            SMALL_SPEC_BACKENDS,
            Route::Path,
            number..number + 1,
        );
        api.apply(base_spec.clone());
        reloads.poll(fleet);
        progress("add and remove a service", number, rounds, "done");
    }

    let growth_percent = (memory() / memory_before - 1.0) * 100.0;
    let load_stats = load.stop();
    let name = format!("{rounds} services added and removed: failed requests");
    let result = Measurement::must_equal(&name, to_f64(load_stats.failed()), "requests", 0.0);
    Measurement {
        ok: result.ok && reloads.total() == 0 && growth_percent < 5.0,
        ..result.with_note(format!(
            "of {}; {reloads} (must be 0); HAProxy's memory {growth_percent:+.1} % (must be < 5)",
            load_stats.sent
        ))
    }
}

/// Measures how much the p99.9 latency rises when one service is added per second. Reports the median of [`RUNS`] runs.
fn latency_increase(fleet: &Fleet, api: &mut ApiClient, backends: u32) -> Measurement {
    let mut next_service = FIRST_LATENCY_SERVICE;
    // Returns the p99.9 latency in milliseconds over `LOAD_DURATION`.
    let mut tail_latency = |has_changes: bool| {
        let load = change::start_load(fleet, RATE);
        let started = Instant::now();
        while started.elapsed() < LOAD_DURATION {
            if has_changes {
                next_service += 1;
                api.apply(spec(
                    fleet,
                    backends,
                    Route::Path,
                    FIRST_LATENCY_SERVICE..next_service,
                ));
            }
            sleep_for(Duration::from_secs(1));
        }
        load.stop().percentile(99.9).as_secs_f64() * 1e3
    };

    let mut increases_ms: Vec<_> = (0..RUNS)
        .map(|_| {
            let latency_without_changes = tail_latency(false);
            (tail_latency(true) - latency_without_changes).max(0.0)
        })
        .collect();
    increases_ms.sort_by(f64::total_cmp);
    let name =
        format!("added request latency at one new service per second, {backends} backends, p99.9");
    let note = format!("median of {increases_ms:.1?} ms");
    Measurement::must_be_below(&name, increases_ms[increases_ms.len() / 2], "ms", 5.0)
        .with_note(note)
}
