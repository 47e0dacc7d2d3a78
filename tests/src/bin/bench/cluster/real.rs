//! Replication latency and failure detection with three real agents in network namespaces.

use std::time::{Duration, Instant};

use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::{Fleet, wait_for};

use super::memory::{Limits, times};
use crate::figure::{Figure, progress, told};

/// Measures `writes` writes, and `failures` failures of each kind.
///
/// # Panics
/// If the fleet does not reach an expected state in time.
pub(super) fn measure(writes: u32, failures: u32, limits: Limits, results: &mut Vec<Figure>) {
    let (fleet, _) = Fleet::serving();
    let summarize = |label: &str, durations: &[Duration], limit| told(times(label, durations, Some(limit)));
    match stored(&fleet, writes) {
        Ok(durations) => {
            let label = "3 agents: apply, stored by all";
            results.extend(summarize(label, &durations, limits.stored_s));
        }
        Err(reason) => {
            let name = "3 agents: stored by all";
            results.extend(told(vec![Figure::missing(name, "s", &reason)]));
        }
    }
    let (mut killed, mut lost) = (Vec::new(), Vec::new());
    for round in 1..=failures {
        let victim = victim(&fleet, round);
        killed.push(noticed(&fleet, victim, || fleet.kill_agent(victim)));
        fleet.node(victim).start_agent();
        fleet.wait_formed();
        let victim = self::victim(&fleet, round);
        lost.push(noticed(&fleet, victim, || fleet.cut_off(victim)));
        fleet.rejoin(victim);
        fleet.wait_formed();
        let label = "killed agent and lost machine";
        progress(label, round, failures, "recovered");
    }
    let label = "3 agents: killed agent detected by all";
    results.extend(summarize(label, &killed, limits.killed_s));
    let label = "3 agents: lost machine detected by all";
    results.extend(summarize(label, &lost, limits.gone_s));
}

/// Returns how long each `hafleet apply` takes to report that all nodes stored the spec, including startup and HAProxy
/// validation.
fn stored(fleet: &Fleet, writes: u32) -> Result<Vec<Duration>, String> {
    let mut times = Vec::new();
    for write in 1..=writes {
        let spec = fleet.spec(&format!("stored-{write}"));
        let leader = fleet.leader();
        let started = Instant::now();
        let finished = fleet.client_of(leader).apply(&spec, &[]);
        times.push(started.elapsed());
        let response: v1::WriteSpecResponse = finished.expect_code(0).json();
        if response.stored_by.len() != fleet.numbers().len() {
            return Err(format!("stored only by {:?}", response.stored_by));
        }
        progress(
            "stored by all",
            write,
            writes,
            &format!("{:.1?}", started.elapsed()),
        );
    }
    Ok(times)
}

/// Returns the node to fail in `round`: the leader in every fourth round, otherwise a follower.
fn victim(fleet: &Fleet, round: u32) -> usize {
    if round.is_multiple_of(4) {
        fleet.leader()
    } else {
        fleet.follower()
    }
}

/// Calls `fail`, and returns the time until all other agents report node `victim` as dead.
fn noticed(fleet: &Fleet, victim: usize, fail: impl FnOnce()) -> Duration {
    let id = fleet.node(victim).id();
    let others = fleet.but(&[victim]);
    fail();
    let started = Instant::now();
    for other in others {
        wait_for("an agent detects the failure", PATIENCE, || {
            let status = fleet.status_of(other)?;
            let victim_status = status.nodes.iter().find(|node| node.id == id);
            match victim_status.map(v1::NodeStatus::liveness) {
                Some(Liveness::Dead) => Ok(()),
                liveness => Err(format!("node {other} reports {liveness:?}")),
            }
        });
    }
    started.elapsed()
}
