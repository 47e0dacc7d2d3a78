//! From the end of the leader's agent to the next write acknowledged.

use std::time::{Duration, Instant};

use hafleet_tests::fleet::written;
use hafleet_tests::{Fleet, wait_for};
use rustix::process::Signal;

use crate::figure::{Figure, percentile_ms, progress};

/// When a fleet counts as stuck.
const LIMIT: Duration = Duration::from_secs(60);
/// For how long writes follow each other while a leader stops: longer than that takes.
const STOPPING: Duration = Duration::from_millis(1_500);

/// Ends so many leaders in each way, in a fleet of five. Each is back before the next.
pub(super) fn measure(rounds: u32) -> Vec<Figure> {
    let fleet = Fleet::builder().nodes(5).start();
    fleet.apply_everywhere(1, &fleet.spec("first"));
    let one = killed(&fleet, rounds, 1);
    let two = killed(&fleet, rounds, 2);
    let waits = stopped(&fleet, rounds);
    [
        times("leader killed until the next acknowledged apply", &one, 1.2),
        times("the same with its successor also killed", &two, 1.2),
        times(
            "added apply latency during a graceful leader stop",
            &waits,
            0.3,
        ),
    ]
    .concat()
}

/// Kills the leader and those that come after it in order, `many` in all.
fn killed(fleet: &Fleet, rounds: u32, many: usize) -> Vec<Duration> {
    let round = |number: u32| {
        let leader = fleet.leader();
        let next = fleet.but(&[leader]).into_iter().take(many - 1);
        let victims: Vec<_> = [leader].into_iter().chain(next).collect();
        let rest = fleet.but(&victims);
        let spec = fleet.spec(&format!("killed-{many}-{number}"));
        victims.iter().for_each(|victim| fleet.kill_agent(*victim));
        let begun = Instant::now();
        let revision = wait_for("a write is acknowledged", LIMIT, || {
            let finished = fleet.client_as("ada", &rest).apply(&spec, &[]);
            match finished.code {
                Some(0) => Ok(written(&finished)),
                _ => Err(finished),
            }
        });
        let took = begun.elapsed();
        let what = format!("{many} killed, including the leader");
        progress(&what, number, rounds, &format!("{took:.1?}"));
        victims.iter().for_each(|victim| fleet.restart(*victim));
        fleet.wait_formed();
        fleet.wait_converged(&revision);
        took
    };
    (1..=rounds).map(round).collect()
}

/// Stops leaders in good order while specs are applied, and says by how much the slowest of these took longer than usual.
fn stopped(fleet: &Fleet, rounds: u32) -> Vec<Duration> {
    let round = |number: u32| {
        let leader = fleet.leader();
        let rest = fleet.but(&[leader]);
        let apply = |name: String| {
            let begun = Instant::now();
            let spec = fleet.spec(&format!("stopped-{number}-{name}"));
            let revision = written(&fleet.client_as("ada", &rest).apply(&spec, &[]));
            (begun.elapsed(), revision)
        };
        let mut usual: Vec<_> = (0..5)
            .map(|write| apply(format!("before-{write}")).0)
            .collect();
        usual.sort_unstable();
        fleet.node(leader).agent_process().signal(Signal::TERM);
        let begun = Instant::now();
        let mut during = Vec::new();
        while begun.elapsed() < STOPPING {
            during.push(apply(format!("during-{}", during.len())));
        }
        let slowest = during.iter().map(|(took, _)| *took).max();
        let longer = slowest
            .unwrap_or_default()
            .saturating_sub(usual[usual.len() / 2]);
        progress("leader stopped", number, rounds, &format!("{longer:.1?}"));
        fleet.restart(leader);
        fleet.wait_formed();
        if let Some((_, revision)) = during.last() {
            fleet.wait_converged(revision);
        }
        longer
    };
    (1..=rounds).map(round).collect()
}

fn times(name: &str, times: &[Duration], limit: f64) -> Vec<Figure> {
    let of = |percent| percentile_ms(times, percent) / 1e3;
    let rounds = format!("{} rounds", times.len());
    let most = format!("max {:.2} s", of(100));
    vec![
        Figure::plain(&format!("{name}, p50"), of(50), "s").beside(rounds),
        Figure::under(&format!("{name}, p99"), of(99), "s", limit).beside(most),
    ]
}
