//! Queries EC2 to find out which dead nodes have been terminated.
//!
//! The leader removes a terminated node from the fleet immediately. Other dead nodes are kept for a retention period.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_aws::{Ec2Api, Ec2Factory, Ec2Settings};
use hafleet_model::{NodeId, with_causes};
use tokio::time::Instant;

use crate::instance::Ec2Instance;

/// The interval between queries while any node is dead. It is long because AWS rate-limits API calls.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The timeout for querying all regions.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Tracks which dead nodes EC2 reports as terminated. Only an explicit `terminated` state counts. An error, or an
/// instance that is missing from the response, proves nothing.
pub(super) struct TerminationTracker {
    ec2: Arc<dyn Ec2Api>,
    /// The earliest time at which the last query may be repeated, and the instances that the query covered.
    last_query: Option<(Instant, BTreeMap<Ec2Instance, NodeId>)>,
    terminated: BTreeSet<NodeId>,
}

impl TerminationTracker {
    pub(super) fn new(create_client: Ec2Factory) -> Self {
        let settings = Ec2Settings {
            // Auto Scaling lifecycle states are not needed.
            lifecycle: false,
            ..Ec2Settings::default()
        };
        Self {
            ec2: create_client(settings),
            last_query: None,
            terminated: BTreeSet::new(),
        }
    }

    /// Returns the nodes in `dead` whose instances are terminated. Reuses a recent query for the same instances.
    pub(super) async fn poll_terminated(
        &mut self,
        dead: BTreeMap<Ec2Instance, NodeId>,
    ) -> &BTreeSet<NodeId> {
        self.terminated
            .retain(|node| dead.values().any(|dead_node| dead_node == node));
        let is_recent = self
            .last_query
            .as_ref()
            .is_some_and(|(next_query_at, queried)| {
                Instant::now() < *next_query_at && *queried == dead
            });
        if dead.is_empty() || is_recent {
            return &self.terminated;
        }
        let delay = match tokio::time::timeout(QUERY_TIMEOUT, self.query(&dead)).await {
            Ok((nodes, have_all_regions_responded)) => {
                self.terminated.extend(nodes);
                if have_all_regions_responded {
                    POLL_INTERVAL
                } else {
                    RETRY_DELAY
                }
            }
            Err(_) => {
                tracing::warn!("timed out querying EC2 for terminated instances");
                RETRY_DELAY
            }
        };
        self.last_query = Some((Instant::now() + delay, dead));
        &self.terminated
    }

    /// Returns the terminated nodes, and whether all regions responded.
    async fn query(&self, dead: &BTreeMap<Ec2Instance, NodeId>) -> (BTreeSet<NodeId>, bool) {
        let mut ids_by_region: BTreeMap<Option<String>, BTreeSet<String>> = BTreeMap::new();
        for instance in dead.keys() {
            let ids = ids_by_region.entry(instance.region.clone()).or_default();
            ids.insert(instance.id.clone());
        }
        let mut terminated = BTreeSet::new();
        let mut is_complete = true;
        for (region, ids) in ids_by_region {
            match self.ec2.states(region.as_deref(), &ids).await {
                Ok(states) => {
                    let terminated_id = |(id, state)| (state == "terminated").then_some(id);
                    let node_for = |id: String| {
                        let region = region.clone();
                        dead.get(&Ec2Instance { region, id }).cloned()
                    };
                    terminated.extend(
                        states
                            .into_iter()
                            .filter_map(terminated_id)
                            .filter_map(node_for),
                    );
                }
                Err(error) => {
                    is_complete = false;
                    let error = with_causes(&error);
                    tracing::warn!(error, "failed to query EC2 for terminated instances");
                }
            }
        }
        (terminated, is_complete)
    }
}
