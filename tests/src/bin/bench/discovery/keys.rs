//! The time from an etcd write until all three nodes serve the new server.

use std::time::{Duration, Instant};

use hafleet_tests::Fleet;
use hafleet_tests::etcd::Etcd;
use hafleet_tests::listed::spec_of;

use super::arrival::{Awaited, figures, server};
use crate::figure::{Figure, progress};
use crate::reloads::pass;

const FIRST: u16 = 8101;
/// The delay that lets the fleet become idle between changes.
const APART: Duration = Duration::from_secs(1);

/// Writes `rounds` keys sequentially.
pub(super) fn measure(rounds: u32) -> Vec<Figure> {
    let name = "etcd write until served by all nodes";
    match times(rounds) {
        Ok(times) => figures(name, &times, 1000.0, "includes connecting and writing to etcd"),
        Err(reason) => vec![Figure::missing(name, "ms", &reason)],
    }
}

/// Adds one server per round. Earlier servers have weight 0 by then, so the first response comes from the new one.
fn times(rounds: u32) -> Result<Vec<Duration>, String> {
    let fleet = Fleet::builder().start();
    let etcd = Etcd::start(fleet.outside(), fleet.outside_address(), fleet.scratch());
    let cluster = format!("etcd: {{ endpoints: ['{}'] }}", etcd.url());
    fleet.apply(1, &spec_of("etcd: {}", &[&cluster]));
    let write = |port: u16, weight: u16| {
        let address = fleet.outside_address();
        let value = serde_json::json!({"address": address, "port": port, "weight": weight});
        let key = format!("/hafleet/shop/backends/app/s{port}");
        etcd.put(&key, &value.to_string());
    };
    let (mut servers, mut times) = (Vec::new(), Vec::new());
    for (round, port) in (0..=rounds).zip(FIRST..) {
        let (server, name) = server(&fleet, port);
        servers.push(server);
        if round > 0 {
            write(port - 1, 0);
        }
        pass(APART);
        let poller = Awaited::on_all(&fleet, &name);
        let started = Instant::now();
        write(port, 100);
        let time = poller.last()?.at.saturating_duration_since(started);
        // Round 0 is the fleet's initial discovery, and is not measured.
        if round > 0 {
            times.push(time);
            let detail = format!("{:.0} ms", time.as_secs_f64() * 1e3);
            progress("etcd write until served by all nodes", round, rounds, &detail);
        }
    }
    Ok(times)
}
