//! Detects that this node has acquired a floating IP, and with it the clients of another node.
//!
//! A standby has no traffic with which to compare a change. It therefore keeps a copy of each holder's baseline. The
//! copy is made in advance, because the holder may be gone by the time of the takeover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use hafleet_changes::fetch_peer_baseline;
use hafleet_cluster::View;
use hafleet_model::{Digest, NodeId};
use hafleet_rollout::Baseline;
use hafleet_state::Fleet;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{BASELINE_SAVE_INTERVAL, MAX_BASELINE_AGE};

/// Limits the queries in a fleet with many floating IPs.
const MAX_HOLDERS: usize = 4;

type Addresses = BTreeSet<IpAddr>;

#[derive(Default)]
pub(super) struct TakeoverTracker {
    held: Addresses,
    /// The holders' baselines and the times of their arrival, by the addresses whose traffic they describe.
    baselines: Arc<Mutex<BTreeMap<Addresses, (Instant, Baseline)>>>,
    fetched_at: Option<Instant>,
    /// The newest watched change at that time.
    fetched_for: Option<Digest>,
}

impl TakeoverTracker {
    /// If this node has acquired an address since the last call, returns the baseline of its new clients. That baseline
    /// is empty if it is unknown.
    pub(super) fn observe(&mut self, fleet: &Fleet, view: &View) -> Option<Baseline> {
        let mut holders = BTreeMap::<_, Addresses>::new();
        for (address, holder) in view.floating_ips() {
            holders.entry(holder).or_default().insert(address);
        }
        let held = holders.remove(&fleet.node).unwrap_or_default();
        let previous = std::mem::replace(&mut self.held, held);
        if self.held.is_empty() && !holders.is_empty() {
            self.fetch_if_due(fleet, holders);
        }
        let mut baselines = self.baselines.lock();
        baselines.retain(|_, (arrived_at, _)| arrived_at.elapsed() < MAX_BASELINE_AGE);
        (!self.held.is_subset(&previous)).then(|| {
            let (_, baseline) = baselines.remove(&self.held).unzip();
            baseline.unwrap_or_default()
        })
    }

    fn fetch_if_due(&mut self, fleet: &Fleet, holders: BTreeMap<NodeId, Addresses>) {
        // A new watch needs current baselines, so that failures from just before the change do not count against it.
        let overrides = fleet.overrides.newest().value;
        let watched = overrides.watches.active.last().map(|watch| watch.digest);
        let is_recent = (self.fetched_at).is_some_and(|at| at.elapsed() < BASELINE_SAVE_INTERVAL);
        if is_recent && watched == self.fetched_for {
            return;
        }
        (self.fetched_at, self.fetched_for) = (Some(Instant::now()), watched);
        for (holder, addresses) in holders.into_iter().take(MAX_HOLDERS) {
            let (cluster, baselines) = (fleet.cluster.clone(), Arc::clone(&self.baselines));
            tokio::spawn(async move {
                if let Some(baseline) = fetch_peer_baseline(&cluster, &holder).await {
                    baselines
                        .lock()
                        .insert(addresses, (Instant::now(), baseline));
                }
            });
        }
    }
}
