//! Measures how much routing tests slow down a spec change. A routing test states which backend a URL must reach.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use hafleet_tests::Fleet;
use hafleet_tests::certificate::TestCertificate;

use crate::change;
use crate::measurement::Measurement;

/// The number of backends, each with a route and a routing test.
const COUNT: usize = 1_000;

pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Measurement> {
    vec![apply_overhead(), add_server_latency(scale(100))]
}

/// Measures adding a server to a spec with routing tests. A change that affects only servers should skip the tests.
fn add_server_latency(rounds: u32) -> Measurement {
    let fleet = Fleet::builder().nodes(1).start();
    let extra_services = 0;
    let mut text = change::spec(&fleet, COUNT, extra_services);
    text.push_str("tests:\n");
    for number in 0..COUNT {
        let test = format!("{{url: 'http://big.test:8080/{number}', backend: big}}");
        writeln!(text, "  - {test}").expect("writing to a String cannot fail");
    }
    fleet.apply_and_wait(1, &text);
    let name = "1,000 servers and 1,000 routing tests, 1 node";
    let limit_ms = 20.0;
    change::add_server_latency(&fleet, name, rounds, limit_ms)
}

/// Measures how much longer an apply takes with routing tests than with `--without-tests`.
fn apply_overhead() -> Measurement {
    let fleet = Fleet::builder().nodes(1).start();
    let directory = fleet.scratch().directory("routing-tests");
    let generated = TestCertificate::generate(directory, "www.example.com", "ec:prime256v1");
    let [certificate, key] = ["cert.pem", "key.pem"].map(|name| generated.path(name));
    let put_command = ["certificate", "put", "www.pem", &certificate, &key];
    fleet.client().run(&put_command).expect_code(0);

    let apply = |marker: &str, arguments: &[&str]| -> Duration {
        let started = Instant::now();
        let applied = fleet.client().apply(&spec(marker), arguments);
        applied.expect_code(0);
        started.elapsed()
    };
    // The first apply creates the backends and is not measured.
    apply("first", &["--without-tests", "--wait", "60s"]);
    let without_tests = apply("second", &["--without-tests"]);
    let with_tests = apply("third", &[]);
    let added = with_tests.saturating_sub(without_tests).as_secs_f64();
    let name = "time added to apply by 1,000 routing tests, half over TLS";
    Measurement::must_be_below(name, added, "s", 3.0)
}

/// Returns a spec with [`COUNT`] routes and routing tests. A response header with `marker` makes the spec unique.
fn spec(marker: &str) -> String {
    let mut text = format!(
        "version: 1\nfrontends:\n  - name: web\n    raw: [http-response set-header x-marker {marker}]\n    binds:\n      \
         - {{address: node, port: 8080}}\n      - {{address: node, port: 8443, tls: {{certificates: [www.pem]}}}}\n    routes:\n"
    );
    let mut line =
        |line: String| writeln!(text, "{line}").expect("writing to a String cannot fail");
    for number in 0..COUNT {
        line(format!(
            "      - {{host: s{number}.test, backend: b{number}}}"
        ));
    }
    line("backends:".to_owned());
    for number in 0..COUNT {
        let (high, low) = (number / 250, number % 250 + 1);
        line(format!(
            "  - {{name: b{number}, servers: [{{name: a, address: 10.9.{high}.{low}, port: 80}}]}}"
        ));
    }
    line("tests:".to_owned());
    for number in 0..COUNT {
        let (scheme, port) = match number % 2 {
            0 => ("http", 8080),
            _ => ("https", 8443),
        };
        line(format!(
            "  - {{url: '{scheme}://s{number}.test:{port}/', backend: b{number}}}"
        ));
    }
    text
}
