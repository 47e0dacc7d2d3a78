//! Compares HAProxy's work per request with 10 and with 10,000 routes, by exact path and by wildcard host.

use std::path::Path;

use hafleet_tests::Fleet;

use crate::instructions::{PROXY_PORT, instructions_for_hosts, start_server};
use crate::measurement::Measurement;

const MAX_ADDED_PERCENT: f64 = 10.0;

pub(super) fn exact_paths() -> Measurement {
    measure(
        "instructions added by 10,000 exact-path routes, against 10",
        |number| match number {
            0 => "host: bench.test, path: /".to_owned(),
            _ => format!("host: bench.test, path: /page/{number}"),
        },
        |_| "bench.test".to_owned(),
    )
}

/// Each request has a new subdomain, so that HAProxy's pattern cache cannot hide a slow lookup.
pub(super) fn wildcards() -> Measurement {
    measure(
        "instructions added by 10,000 wildcard routes, against 10",
        |number| format!("host: '*.w{number}.test'"),
        |number| format!("customer{number}.w5.test"),
    )
}

/// Returns a spec with `count` routes, numbered downwards, so that the profiled requests match one of the last.
fn spec(count: usize, conditions: fn(usize) -> String) -> String {
    let routes = (0..count)
        .rev()
        .map(|number| format!("  - {{{}, backend: app}}\n", conditions(number)));
    format!(
        "version: 1
global: {{threads: 1, maxconn: 200, user: root}}
backends: [{{name: app, servers: [{{name: s1, address: 127.0.0.1, port: 9000}}]}}]
frontends:
- name: web
  binds: [{{address: 127.0.0.1, port: {PROXY_PORT}}}]
  routes:
{}",
        routes.collect::<String>()
    )
}

fn measure(
    name: &'static str,
    conditions: fn(usize) -> String,
    host: fn(u32) -> String,
) -> Measurement {
    let fleet = Fleet::builder().nodes(1).start();
    let _server = start_server(&fleet);
    let [few, many] = [10, 10_000].map(|count| {
        fleet.apply_and_wait(1, &spec(count, conditions));
        instructions_for_hosts(&fleet, Path::new("haproxy"), host)
    });
    Measurement::must_be_below(name, (many / few - 1.0) * 100.0, "%", MAX_ADDED_PERCENT)
        .with_note(format!("{many:.0} against {few:.0} per request"))
}
