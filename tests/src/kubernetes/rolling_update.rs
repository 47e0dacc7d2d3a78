//! Replaces all pods of a Service under load, as a Deployment's rolling update does, while the fleet loses its leader.

use std::thread;
use std::time::{Duration, Instant};

use super::cluster::{Cluster, Pod};
use crate::deadline::sleep;
use crate::fleet::Fleet;
use crate::load::{Load, LoadPlan, LoadStats};

/// The `preStop` delay that the manual recommends.
const PRE_STOP: Duration = Duration::from_secs(5);
/// The number of batches in which the pods are replaced. It corresponds to a Deployment's default `maxSurge` of 25%.
const BATCHES: usize = 4;

#[derive(Debug)]
pub struct RollingUpdateResult {
    pub load: LoadStats,
    /// The number of nodes whose HAProxy process was replaced.
    pub reloaded_nodes: usize,
}

/// Replaces `pods` under a load of `rate` requests per second, and waits until all nodes route only to the new pods.
/// All nodes must already route to `pods`.
///
/// The leader's agent is killed at the worst time, just before the second batch of old pods terminates. The agent is
/// restarted once the other nodes have elected a new leader.
pub fn replace_pods_and_kill_leader(
    fleet: &Fleet,
    cluster: &Cluster,
    mut pods: Vec<Pod>,
    rate: u32,
) -> RollingUpdateResult {
    let nodes = fleet.node_numbers();
    let haproxy = |number: &usize| fleet.node(*number).wait_single_haproxy();
    let original_processes: Vec<_> = nodes.iter().map(haproxy).collect();
    let targets = nodes
        .iter()
        .map(|number| fleet.node(*number).traffic_address())
        .collect();
    let load = Load::start(fleet.outside(), LoadPlan { targets, rate });

    let batch_size = pods.len().div_ceil(BATCHES);
    let mut new_pods = Vec::new();
    for batch_number in 1..=BATCHES {
        let batch: Vec<_> = pods.drain(..batch_size.min(pods.len())).collect();
        new_pods.extend(cluster.start_pods(batch.len()));
        let killed_leader = (batch_number == 2).then(|| fleet.wait_leader());
        if let Some(leader) = killed_leader {
            fleet.kill_agent(leader);
        }
        // The old pods terminate concurrently with the election.
        thread::scope(|scope| {
            scope.spawn(|| stop_gracefully(cluster, batch));
            if let Some(leader) = killed_leader {
                fleet.wait_leader_among(&fleet.all_except(&[leader]));
                fleet.node(leader).start_agent();
            }
        });
    }

    let load = load.stop();
    fleet.wait_routes_to_names(&nodes, &Pod::names(&new_pods));
    let current = nodes.iter().map(haproxy);
    let reloaded_nodes = current
        .zip(original_processes)
        .filter(|(current, original)| current != original)
        .count();
    RollingUpdateResult {
        load,
        reloaded_nodes,
    }
}

/// Terminates `pods`. Each pod's server keeps running for [`PRE_STOP`] after that pod's termination has started.
fn stop_gracefully(cluster: &Cluster, pods: Vec<Pod>) {
    let terminate = |pod| {
        cluster.terminate(&pod);
        (pod, Instant::now() + PRE_STOP)
    };
    let terminating: Vec<_> = pods.into_iter().map(terminate).collect();
    for (pod, exit_time) in terminating {
        sleep(exit_time.saturating_duration_since(Instant::now()));
        cluster.remove(pod);
    }
}
