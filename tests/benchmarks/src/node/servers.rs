//! Measures the time to add a server to a large backend, and the planning time and memory for 10,000 servers.
//!
//! A [`Helper`] is a child process that applies specs to HAProxy. A spec's *marker* is the value of a response header.
//! Changing the marker forces a reload.

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use hafleet_model::report::ApplyMethod;
use hafleet_tests::backend::BackendServer;
use hafleet_tests::{Fleet, spec};

use super::protocol::{ApplyOutcome, Helper, HelperRequest, HelperResponse};
use super::testbed::{TRAFFIC_PORT, Testbed};
use crate::measurement::{Measurement, percentile_ms, progress};
use crate::reloads::{sleep_for, to_f64};

/// The new server's name and response body.
const NEW_SERVER_NAME: &str = "new";
const NEW_SERVER_ADDRESS: ([u8; 4], u16) = ([127, 0, 0, 1], 9010);
// Values for the `has_new_server` argument of `large_spec`.
const WITH_NEW_SERVER: bool = true;
const WITHOUT_NEW_SERVER: bool = false;
/// The delay before the agent's memory is measured.
const SETTLE_TIME: Duration = Duration::from_secs(5);

pub(crate) fn measure(rounds: u32, plan_rounds: u32) -> Vec<Measurement> {
    let added = add_server_latency(rounds).unwrap_or_else(|reason| {
        let name = "add a server to a backend of 1,000, from planning until served, p50";
        vec![Measurement::missing(name, "ms", &reason)]
    });
    let planned = planning_time(plan_rounds).unwrap_or_else(|reason| {
        let name = "10,000 servers: render and plan, p50";
        vec![Measurement::missing(name, "ms", &reason)]
    });
    [added, planned, vec![agent_memory()]].concat()
}

/// Measures how long a new server takes to serve its first request. Each round measures this twice: through the Runtime
/// API, and with a reload. The existing servers have weight 0, so only the new server gets requests.
fn add_server_latency(rounds: u32) -> Result<Vec<Measurement>, String> {
    let testbed = Testbed::new();
    let _new_server =
        BackendServer::start(&testbed.node, NEW_SERVER_ADDRESS.into(), NEW_SERVER_NAME);
    let mut helper = testbed.start_helper()?;
    let (mut runtime_times, mut reload_times) = (Vec::new(), Vec::new());
    let mut apply_times = Vec::new();
    let mut reload_note = String::new();
    helper.apply(&HelperRequest::Apply {
        spec: large_spec("0", WITHOUT_NEW_SERVER),
    })?;
    for round in 1..=rounds {
        let (old_marker, new_marker) = ((round - 1).to_string(), round.to_string());
        // With an unchanged marker, the new server is the only difference, so no reload is needed.
        let at_runtime = remove_and_add_server(&mut helper, &old_marker, &old_marker)?;
        if at_runtime.change != ApplyMethod::Runtime {
            reload_note = format!("; needed a reload: {}", at_runtime.reason);
        }
        runtime_times.push(at_runtime.served);
        apply_times.push(at_runtime.took);

        let with_reload = remove_and_add_server(&mut helper, &old_marker, &new_marker)?;
        if with_reload.change != ApplyMethod::Reload {
            return Err(format!("expected a reload, got {:?}", with_reload.change));
        }
        reload_times.push(with_reload.served);
        let detail = format!("{:.1} ms", at_runtime.served.as_secs_f64() * 1e3);
        progress("add a server to 1,000", round, rounds, &detail);
    }

    let [p50, p99] = [50, 99].map(|percent| percentile_ms(&runtime_times, percent));
    let reload_p50 = percentile_ms(&reload_times, 50);
    let apply = percentile_ms(&apply_times, 50);
    let mut result = Measurement::must_be_below(
        "add a server to a backend of 1,000, from planning until served, p50",
        p50,
        "ms",
        20.0,
    );
    // Regardless of the time, the measurement fails if a change with an unchanged marker caused a reload.
    result.ok &= reload_note.is_empty();
    Ok(vec![
        result.with_note(format!(
            "p99 {p99:.1} ms; the whole apply {apply:.1} ms; {rounds} rounds{reload_note}"
        )),
        Measurement::without_limit("the same with a reload, p50", reload_p50, "ms")
            .with_note(format!("p99 {:.1} ms", percentile_ms(&reload_times, 99))),
        Measurement::must_be_at_least("speedup over the reload", reload_p50 / p50, "times", 10.0),
    ])
}

/// Applies a spec with `old_marker` and without the new server. Then applies a spec with `new_marker` and the new
/// server, and returns the outcome of that second change. It reloads HAProxy if the two markers differ.
fn remove_and_add_server(
    helper: &mut Helper,
    old_marker: &str,
    new_marker: &str,
) -> Result<ApplyOutcome, String> {
    helper.apply(&HelperRequest::Apply {
        spec: large_spec(old_marker, WITHOUT_NEW_SERVER),
    })?;
    helper.apply(&HelperRequest::ApplyAndWait {
        spec: large_spec(new_marker, WITH_NEW_SERVER),
        address: (Ipv4Addr::LOCALHOST, TRAFFIC_PORT).into(),
        body: NEW_SERVER_NAME.to_owned(),
    })
}

/// Returns a spec with 1,000 servers of weight 0, and optionally the new server.
fn large_spec(marker: &str, has_new_server: bool) -> String {
    let mut text = spec_header(marker, "app0");
    let (backend_number, weight) = (0, 0);
    write_backend(&mut text, backend_number, weight);
    if has_new_server {
        let endpoint = SocketAddr::from(NEW_SERVER_ADDRESS);
        let (address, port) = (endpoint.ip(), endpoint.port());
        writeln!(
            text,
            "  - {{name: {NEW_SERVER_NAME}, address: {address}, port: {port}, weight: 100}}"
        )
        .expect("writing to a String cannot fail");
    }
    text
}

/// Returns the start of a spec, up to the `backends:` key.
fn spec_header(marker: &str, backend: &str) -> String {
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: {TRAFFIC_PORT}}}], default_backend: {backend}, \
         raw: [http-response set-header x-marker {marker}]}}\nbackends:\n"
    )
}

/// Appends a backend of 1,000 servers at addresses where nothing listens.
fn write_backend(text: &mut String, number: u8, weight: u16) {
    writeln!(text, "- name: app{number}\n  servers:").expect("writing to a String cannot fail");
    for server in 0..1000_u16 {
        let [high, low] = server.to_be_bytes();
        let address = Ipv4Addr::new(127, number + 1, high, low);
        writeln!(
            text,
            "  - {{name: s{server}, address: {address}, port: 9000, weight: {weight}}}"
        )
        .expect("writing to a String cannot fail");
    }
}

/// Changes one weight in a spec with 10,000 servers, and measures the time to render and plan that change.
fn planning_time(rounds: u32) -> Result<Vec<Measurement>, String> {
    eprintln!("10,000 servers in 10 backends");
    let testbed = Testbed::new();
    let mut helper = testbed.start_helper()?;
    let spec_with_weight = |weight_of_last| {
        let mut text = spec_header("0", "app0");
        for number in 0..10 {
            write_backend(&mut text, number, 100);
        }
        writeln!(
            text,
            "  - {{name: last, address: 127.0.0.2, port: 9000, weight: {weight_of_last}}}"
        )
        .expect("writing to a String cannot fail");
        text
    };

    helper.apply(&HelperRequest::Apply {
        spec: spec_with_weight(100),
    })?;
    let planned = helper.call(&HelperRequest::Plan {
        spec: spec_with_weight(50),
        rounds,
    });
    let HelperResponse::Planned { change, times } = planned else {
        return Err(format!("{planned:?}"));
    };
    if change != ApplyMethod::Runtime {
        return Err(format!(
            "expected a runtime change for a weight, got {change:?}"
        ));
    }

    let (render_times, plan_times): (Vec<_>, Vec<_>) = times.iter().copied().unzip();
    let totals: Vec<_> = times.iter().map(|(render, plan)| *render + *plan).collect();
    let note = format!(
        "p99 {:.1} ms; render {:.1}, query and plan {:.1} ms at p50",
        percentile_ms(&totals, 99),
        percentile_ms(&render_times, 50),
        percentile_ms(&plan_times, 50)
    );
    let name = "10,000 servers: render and plan, p50";
    Ok(vec![
        Measurement::must_be_below(name, percentile_ms(&totals, 50), "ms", 80.0).with_note(note),
    ])
}

fn agent_memory() -> Measurement {
    eprintln!("an agent with 10,000 servers");
    let fleet = Fleet::builder().nodes(1).start();
    let servers: Vec<SocketAddr> = (0..10_000)
        .map(|number| ([10, 77, 1, 1], 10_000 + number).into())
        .collect();
    fleet.apply_and_wait(1, &spec::marked_spec("many", &servers));
    sleep_for(SETTLE_TIME);
    let agent = fleet.node(1).agent_process();
    let bytes = to_f64(agent.resident_bytes());
    Measurement::must_be_below(
        "10,000 servers: agent's resident memory",
        bytes / 1e6,
        "MB",
        100.0,
    )
}
