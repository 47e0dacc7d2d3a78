//! From a node's end to the change without it, accepted by Route53.

use std::time::{Duration, Instant};

use hafleet_tests::published::{self, LEASE, Service};

use super::published::Published;
use crate::figure::{Figure, percentile_ms, progress};

/// The documented time until a node without a quorum leads.
const ELECTION_WITHOUT_QUORUM: Duration = Duration::from_secs(15);

/// So many machines that do not lead are lost, and so many that lead; each is back before the next.
pub(crate) fn machines(followers: u32, leaders: u32) -> Vec<Figure> {
    let published = Published::start();
    let what = "follower machine lost";
    let follower = rounds(&published, what, followers, |number| {
        machine(&published, published.followers()[number % 2])
    });
    let leader = rounds(&published, "leader machine lost", leaders, |_| {
        machine(&published, published.inner.fleet.leader())
    });
    [
        figures("follower machine lost until DNS update", &follower, 2.5),
        figures("leader machine lost until DNS update", &leader, 4.5),
    ]
    .concat()
}

/// Measures the failover when the machines of the leader and of all other nodes but one are lost, so that no quorum remains.
pub(super) fn quorum(nodes: u8, times: u32) -> Vec<Figure> {
    let what = format!(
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
        let (lost, begun) = (fleet.but(&[survivor]), Instant::now());
        lost.iter().for_each(|node| fleet.unplug(*node));
        published.wait_published(&[survivor]);
        let took = begun.elapsed();
        progress(&what, number, times, &format!("{took:.1?}"));
        lost.iter().for_each(|node| fleet.plug(*node));
        took
    };
    let durations: Vec<_> = (1..=times).map(round).collect();
    figures(
        &what,
        &durations,
        (LEASE + ELECTION_WITHOUT_QUORUM).as_secs_f64(),
    )
}

/// So many HAProxies are killed; each is back before the next.
pub(super) fn haproxies(times: u32) -> Vec<Figure> {
    let published = Published::start();
    let killed = rounds(&published, "HAProxy killed", times, |number| {
        haproxy(&published, number % 3 + 1)
    });
    figures("HAProxy killed until DNS update", &killed, 1.0)
}

/// Does something so many times, each when the fleet is well again.
fn rounds(
    published: &Published,
    what: &str,
    times: u32,
    round: impl Fn(usize) -> Duration,
) -> Vec<Duration> {
    let each = (1..=times).map(|number| {
        let took = round(number as usize);
        progress(what, number, times, &format!("{took:.1?}"));
        published.settle();
        took
    });
    each.collect()
}

/// The machine of node `number` is gone, without a word to anybody, until the change was seen.
fn machine(published: &Published, number: usize) -> Duration {
    let begun = Instant::now();
    published.inner.fleet.cut_off(number);
    let changed = published.wait_without(number, begun);
    published.inner.fleet.rejoin(number);
    changed.duration_since(begun)
}

fn haproxy(published: &Published, number: usize) -> Duration {
    let begun = published.break_haproxy(number);
    let changed = published.wait_without(number, begun);
    published.mend_haproxy(number);
    changed.duration_since(begun)
}

fn figures(name: &str, times: &[Duration], limit: f64) -> Vec<Figure> {
    let of = |percent| percentile_ms(times, percent) / 1e3;
    let rounds = format!("{} rounds", times.len());
    let most = format!("max {:.2} s", of(100));
    vec![
        Figure::plain(&format!("{name}, p50"), of(50), "s").beside(rounds),
        Figure::under(&format!("{name}, p99"), of(99), "s", limit).beside(most),
    ]
}
