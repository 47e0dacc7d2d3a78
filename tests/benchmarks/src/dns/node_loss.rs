//! The time from a node's failure until Route 53 accepts a change that removes the node.

use std::time::{Duration, Instant};

use hafleet_tests::dns_fleet::{self, LEASE_TTL, Route53Fixture};

use super::fixture::DnsFixture;
use crate::measurement::{Measurement, percentile_ms, progress};

/// The documented time until a node becomes leader without a quorum.
const ELECTION_WITHOUT_QUORUM: Duration = Duration::from_secs(15);
/// The manual gives the failover time without a quorum as "about" a whole number of seconds.
const ROUNDING_TOLERANCE: Duration = Duration::from_millis(500);

/// Disconnects a follower's machine `follower_rounds` times and the leader's machine `leader_rounds` times. Each
/// machine is reconnected before the next round.
pub(crate) fn machine_loss(follower_rounds: u32, leader_rounds: u32) -> Vec<Measurement> {
    let fixture = DnsFixture::start();
    let label = "follower machine lost";
    let follower_times = run_rounds(&fixture, label, follower_rounds, |round| {
        time_machine_loss(&fixture, fixture.followers()[round % 2])
    });
    let leader_times = run_rounds(&fixture, "leader machine lost", leader_rounds, |_| {
        time_machine_loss(&fixture, fixture.dns.fleet.wait_leader())
    });
    [
        percentile_results(
            "follower machine lost until DNS update",
            &follower_times,
            2.5,
        ),
        percentile_results("leader machine lost until DNS update", &leader_times, 4.5),
    ]
    .concat()
}

/// Measures the failover when every machine except one follower's is lost, so that no quorum remains.
pub(super) fn quorum_loss(nodes: u8, round_count: u32) -> Vec<Measurement> {
    let label = format!(
        "{} of {nodes} machines lost, including the leader, until DNS update",
        nodes - 1
    );
    let dns = dns_fleet::DnsFleet::prepare("shop", nodes, Route53Fixture::start());
    let fleet = &dns.fleet;
    let no_extra_fields = "";
    dns.publish(no_extra_fields);

    let round = |number| {
        fleet.wait_formed();
        dns.wait_published(&fleet.node_numbers());
        // The node that last wrote the DNS name is its owner. Wait until the current leader is the owner, in any term.
        let after_term = 0;
        dns.wait_owner(&[fleet.wait_leader()], after_term);

        let survivor = fleet.wait_follower();
        let lost = fleet.all_except(&[survivor]);
        let started = Instant::now();
        lost.iter().for_each(|node| fleet.unplug(*node));
        dns.wait_published(&[survivor]);
        let elapsed = started.elapsed();
        progress(&label, number, round_count, &format!("{elapsed:.1?}"));
        lost.iter().for_each(|node| fleet.plug(*node));
        elapsed
    };
    let durations: Vec<_> = (1..=round_count).map(round).collect();
    // The limit covers the survivor's election, and the expiry of the lost leader's lease on the DNS name.
    percentile_results(
        &label,
        &durations,
        (LEASE_TTL + ELECTION_WITHOUT_QUORUM + ROUNDING_TOLERANCE).as_secs_f64(),
    )
}

pub(super) fn haproxy_loss(round_count: u32) -> Vec<Measurement> {
    let fixture = DnsFixture::start();
    let killed = run_rounds(&fixture, "HAProxy killed", round_count, |round| {
        let node_number = round % 3 + 1;
        time_haproxy_loss(&fixture, node_number)
    });
    percentile_results("HAProxy killed until DNS update", &killed, 1.0)
}

/// Calls `round` with each round number from 1 to `round_count`, and lets the fleet recover after each call.
fn run_rounds(
    fixture: &DnsFixture,
    label: &str,
    round_count: u32,
    round: impl Fn(usize) -> Duration,
) -> Vec<Duration> {
    let durations = (1..=round_count).map(|number| {
        let elapsed = round(number as usize);
        progress(label, number, round_count, &format!("{elapsed:.1?}"));
        fixture.wait_all_published();
        elapsed
    });
    durations.collect()
}

/// Drops all packets of node `number` until the node is removed from DNS. Returns how long the removal took.
fn time_machine_loss(fixture: &DnsFixture, number: usize) -> Duration {
    let started = Instant::now();
    fixture.dns.fleet.isolate(number);
    let updated_at = fixture.wait_for_removal(number, started);
    fixture.dns.fleet.reconnect(number);
    updated_at.duration_since(started)
}

fn time_haproxy_loss(fixture: &DnsFixture, number: usize) -> Duration {
    let started = fixture.break_haproxy(number);
    let updated_at = fixture.wait_for_removal(number, started);
    fixture.restore_haproxy(number);
    updated_at.duration_since(started)
}

fn percentile_results(name: &str, times: &[Duration], limit_s: f64) -> Vec<Measurement> {
    let percentile_s = |percent| percentile_ms(times, percent) / 1e3;
    let rounds = format!("{} rounds", times.len());
    let max = format!("max {:.2} s", percentile_s(100));
    vec![
        Measurement::without_limit(&format!("{name}, p50"), percentile_s(50), "s")
            .with_note(rounds),
        Measurement::must_be_below(&format!("{name}, p99"), percentile_s(99), "s", limit_s)
            .with_note(max),
    ]
}
