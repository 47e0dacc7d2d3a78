//! The time from a node's failure until Route 53 accepts a change that removes the node.

use std::time::{Duration, Instant};

use hafleet_tests::published::{self, LEASE, Service};

use super::published::Published;
use crate::figure::{Figure, percentile_ms, progress};

/// The documented time until a node becomes leader without a quorum.
const ELECTION_WITHOUT_QUORUM: Duration = Duration::from_secs(15);

/// Loses a follower's machine `followers` times and the leader's machine `leaders` times. Each machine returns before
/// the next round.
pub(crate) fn machines(followers: u32, leaders: u32) -> Vec<Figure> {
    let fixture = Published::start();
    let label = "follower machine lost";
    let follower_times = rounds(&fixture, label, followers, |number| {
        machine(&fixture, fixture.followers()[number % 2])
    });
    let leader_times = rounds(&fixture, "leader machine lost", leaders, |_| {
        machine(&fixture, fixture.inner.fleet.leader())
    });
    [
        figures("follower machine lost until DNS update", &follower_times, 2.5),
        figures("leader machine lost until DNS update", &leader_times, 4.5),
    ]
    .concat()
}

/// Measures the failover when the machines of the leader and of all other nodes but one are lost, so that no quorum remains.
pub(super) fn quorum(nodes: u8, round_count: u32) -> Vec<Figure> {
    let label = format!(
        "{} of {nodes} machines lost, including the leader, until DNS update",
        nodes - 1
    );
    let published = published::Published::prepare("shop", nodes, Service::start());
    let fleet = &published.fleet;
    published.publish("");
    let round = |number| {
        fleet.wait_formed();
        published.wait_published(&fleet.numbers());
        published.wait_holder(&[fleet.leader()], 0);
        let survivor = fleet.follower();
        let (lost, started) = (fleet.but(&[survivor]), Instant::now());
        lost.iter().for_each(|node| fleet.unplug(*node));
        published.wait_published(&[survivor]);
        let elapsed = started.elapsed();
        progress(&label, number, round_count, &format!("{elapsed:.1?}"));
        lost.iter().for_each(|node| fleet.plug(*node));
        elapsed
    };
    let durations: Vec<_> = (1..=round_count).map(round).collect();
    figures(
        &label,
        &durations,
        (LEASE + ELECTION_WITHOUT_QUORUM).as_secs_f64(),
    )
}

/// Kills an HAProxy `round_count` times. Each HAProxy is restarted before the next round.
pub(super) fn haproxies(round_count: u32) -> Vec<Figure> {
    let fixture = Published::start();
    let killed = rounds(&fixture, "HAProxy killed", round_count, |number| {
        haproxy(&fixture, number % 3 + 1)
    });
    figures("HAProxy killed until DNS update", &killed, 1.0)
}

/// Runs `round` `round_count` times, and lets the fleet recover after each run.
fn rounds(
    fixture: &Published,
    label: &str,
    round_count: u32,
    round: impl Fn(usize) -> Duration,
) -> Vec<Duration> {
    let durations = (1..=round_count).map(|number| {
        let elapsed = round(number as usize);
        progress(label, number, round_count, &format!("{elapsed:.1?}"));
        fixture.settle();
        elapsed
    });
    durations.collect()
}

/// Disconnects the machine of node `number` silently, and returns the time until the DNS update. Then reconnects the
/// machine.
fn machine(fixture: &Published, number: usize) -> Duration {
    let started = Instant::now();
    fixture.inner.fleet.cut_off(number);
    let updated_at = fixture.wait_without(number, started);
    fixture.inner.fleet.rejoin(number);
    updated_at.duration_since(started)
}

fn haproxy(fixture: &Published, number: usize) -> Duration {
    let started = fixture.break_haproxy(number);
    let updated_at = fixture.wait_without(number, started);
    fixture.mend_haproxy(number);
    updated_at.duration_since(started)
}

fn figures(name: &str, times: &[Duration], limit: f64) -> Vec<Figure> {
    let percentile_s = |percent| percentile_ms(times, percent) / 1e3;
    let rounds = format!("{} rounds", times.len());
    let max = format!("max {:.2} s", percentile_s(100));
    vec![
        Figure::plain(&format!("{name}, p50"), percentile_s(50), "s").beside(rounds),
        Figure::under(&format!("{name}, p99"), percentile_s(99), "s", limit).beside(max),
    ]
}
