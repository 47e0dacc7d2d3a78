//! Benchmarks of changes without a reload. `services` adds and removes whole services with HAProxy 3.4. `day` counts
//! the reloads that a day's changes still need. `cost` and `growth_time` add servers to large backends.

mod cost;
mod day;
mod services;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use hafleet_haproxy::RuntimeSocket;
use hafleet_haproxy::runtime::Command;
use hafleet_tests::Fleet;

use crate::change::{self, ApiClient, newest_socket, runtime};
use crate::measurement::{Measurement, Part, measure_parts};
use crate::reloads::sleep_for;

/// The path at which `make haproxy-versions` installs HAProxy 3.4.
const HAPROXY_BINARY: &str = ".tools/haproxy/3.4/bin/haproxy";
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the benchmarks whose names contain `filter`. `scale` reduces the number of rounds in a quick run.
pub(crate) fn measure(scale: impl Fn(u32) -> u32, filter: &str) -> Vec<Measurement> {
    let haproxy_binary = match haproxy_3_4() {
        Ok(binary) => binary,
        Err(reason) => {
            let name = "add a service with HAProxy 3.4";
            return vec![Measurement::missing(name, "ms", reason)];
        }
    };
    let parts: [Part<'_>; 4] = [
        ("services", &|| services::measure(&haproxy_binary, &scale)),
        ("day", &|| day::measure(&haproxy_binary)),
        ("growth", &|| vec![growth_time()]),
        ("cost", &|| cost::measure(scale(200))),
    ];
    measure_parts(&parts, filter)
}

pub(crate) fn haproxy_3_4() -> Result<PathBuf, &'static str> {
    let binary = PathBuf::from(HAPROXY_BINARY).canonicalize();
    binary.map_err(|_| "HAProxy 3.4 is missing; run `make haproxy-versions`")
}

pub(crate) fn start_fleet(haproxy_binary: &std::path::Path) -> Fleet {
    let binary_line = format!("binary = {haproxy_binary:?}");
    let fleet = Fleet::builder().nodes(1);
    let fleet = fleet.settings(move |settings| settings.haproxy_lines.push(binary_line.clone()));
    fleet.start()
}

/// Measures the time from applying 50,000 more servers until HAProxy has the last one.
fn growth_time() -> Measurement {
    let fleet = Fleet::builder().nodes(1).start();
    let extra_services = 0;
    fleet.apply_and_wait(1, &change::spec(&fleet, 10_000, extra_services));
    let grown_spec = change::spec(&fleet, 60_000, extra_services);
    let run_dir = fleet.node(1).settings().home.join("run");
    // HAProxy responds with "<weight> (initial <weight>)" once it has the server.
    let command = Command::new(&["get", "weight", "big/s59999"]).expect("the command is valid");
    let mut api = ApiClient::new(&fleet);
    let started = Instant::now();
    api.apply(grown_spec);
    let has_last_server = || {
        let response =
            runtime().block_on(RuntimeSocket::new(newest_socket(&run_dir)).query(&command));
        response.is_ok_and(|response| response.contains("initial"))
    };
    while !has_last_server() {
        assert!(
            started.elapsed() < CHANGE_TIMEOUT,
            "timed out waiting for the servers"
        );
        sleep_for(Duration::from_millis(5));
    }
    let name = "grow from 10,000 to 60,000 servers in one apply";
    Measurement::must_be_below(name, started.elapsed().as_secs_f64(), "s", 8.0)
}
