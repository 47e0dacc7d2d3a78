//! The time from an EC2 change until all three nodes serve it, excluding the poll interval.
//!
//! The operator chooses the poll interval, so the wait for the next poll does not count. The clock starts when the
//! first poll after the change reaches EC2, and stops when the new instance responds through the last node's HAProxy.
//! Each change is made directly after a poll completes, so that it cannot race with a poll in flight.

use std::time::{Duration, Instant};

use hafleet_tests::aws::{Cloud, Gate};
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::{Fleet, wait_for};

use super::arrival::{Awaited, figures, server};
use super::cloudy::{self, polls};
use crate::figure::{Figure, percentile_ms, progress};

const FIRST: u16 = 8101;

/// Launches `rounds` instances sequentially.
pub(super) fn measure(rounds: u32) -> Vec<Figure> {
    let name = "EC2 change until served by all nodes, excluding the poll interval";
    match changes(rounds) {
        Ok(timings) => {
            let durations_of = |time: fn(&Change) -> Duration| timings.iter().map(time).collect::<Vec<_>>();
            let response_times = durations_of(|timing| timing.answer);
            let total = percentile_ms(&durations_of(|timing| timing.whole), 50);
            let [p50, p99] = [50, 99].map(|percent| percentile_ms(&response_times, percent));
            let note = format!(
                "includes moto's response time: p50 {p50:.0}, p99 {p99:.0} ms; with the wait for \
                 the poll (1 s): p50 {total:.0} ms"
            );
            figures(name, &durations_of(|timing| timing.beyond), 500.0, &note)
        }
        Err(reason) => vec![Figure::missing(name, "ms", &reason)],
    }
}

struct Change {
    /// The time from the next poll until all nodes serve the instance.
    beyond: Duration,
    /// EC2's response time for that poll.
    answer: Duration,
    /// The time from the change until all nodes serve the instance.
    whole: Duration,
}

/// Launches one instance per round. Earlier instances have weight 0 by then, so the first response comes from the new
/// one.
fn changes(rounds: u32) -> Result<Vec<Change>, String> {
    let fleet = Fleet::builder().prepare();
    let cloud = cloudy::cloud(&fleet);
    let fleet = cloudy::start(fleet, cloud.gate());
    fleet.wait_formed();
    let group = fleet.outside().run(|| cloud.add_group("web"));
    let (mut servers, mut previous_id) = (Vec::new(), None::<String>);
    fleet.apply(1, &cloudy::spec());
    let mut timings = Vec::new();
    for (round, port) in (0..=rounds).zip(FIRST..) {
        let (server, name) = server(&fleet, port);
        servers.push(server);
        if let Some(previous_id) = previous_id {
            answered(cloud.gate());
            fleet.outside().run(|| cloud.change(&previous_id, "weight", "0"));
            answered(cloud.gate());
        }
        let poller = Awaited::on_all(&fleet, &name);
        answered(cloud.gate());
        let changed = Instant::now();
        previous_id = Some(add(&fleet, &cloud, &group, port));
        let added = Instant::now();
        let served = poller.last()?;
        let poll = polls(cloud.gate());
        let poll = poll.into_iter().find(|(poll, _)| poll.at >= added);
        let (poll, ec2_response) = poll.ok_or("the instance was served before EC2 was polled")?;
        let since_poll = served.at.saturating_duration_since(poll.at);
        // Round 0 is the fleet's initial discovery, and is not measured.
        if round > 0 {
            timings.push(Change {
                beyond: since_poll,
                answer: ec2_response,
                whole: served.at - changed,
            });
            let detail = format!("{:.0} ms", since_poll.as_secs_f64() * 1e3);
            progress("instance launch until served by all nodes", round, rounds, &detail);
        }
    }
    Ok(timings)
}

fn add(fleet: &Fleet, cloud: &Cloud, group: &str, port: u16) -> String {
    let port = port.to_string();
    let tags = [("port", port.as_str()), ("weight", "100")];
    fleet.outside().run(|| cloud.add(group, &tags))
}

/// Waits until the next poll completes.
fn answered(proxy: &Gate) {
    let before = polls(proxy).len();
    wait_for("EC2 is polled", PATIENCE, || {
        let now = polls(proxy).len();
        (now > before).then_some(()).ok_or("no new poll has completed")
    });
}
