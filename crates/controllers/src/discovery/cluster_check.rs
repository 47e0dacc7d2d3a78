//! Checks this node's access to the Kubernetes clusters in the spec. Only the leader uses the clusters, so a follower's
//! missing or expired credentials would otherwise go unnoticed until it becomes the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_discovery::kubernetes::{KubernetesApi, KubernetesQuery};
use hafleet_kit::abridged;
use hafleet_model::report::NodeCondition;
use hafleet_state::{Activation, Fleet, Outcome, Reconcile, Schedule};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::conditions::ConditionReporter;
use crate::fitness::resources::{Probe, RequiredResources};

/// How often the loop looks for changes to the spec's Kubernetes sources. A change triggers an access check. Otherwise
/// the check repeats after `CHECK_INTERVAL`, or after `RETRY_INTERVAL` if it failed.
pub const SCHEDULE: Schedule = Schedule::every_ms(2_000);

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

const CONDITION: NodeCondition = NodeCondition::KubernetesInaccessible;

/// The control loop that sets and clears [`NodeCondition::KubernetesInaccessible`].
pub struct ClusterCheckLoop {
    kubernetes: Arc<dyn KubernetesApi>,
    required: RequiredResources,
    conditions: ConditionReporter,
    stop: CancellationToken,
    /// The queries of the last check.
    checked_queries: Vec<KubernetesQuery>,
    next_check_at: Instant,
    /// The condition that the last check found, if any.
    current_conditions: BTreeMap<NodeCondition, String>,
}

impl ClusterCheckLoop {
    pub fn new(fleet: &Fleet, kubernetes: Arc<dyn KubernetesApi>, stop: CancellationToken) -> Self {
        Self {
            kubernetes,
            required: RequiredResources::new(fleet.clone()),
            conditions: ConditionReporter::new(&fleet.cluster, &[CONDITION]),
            stop,
            checked_queries: Vec::new(),
            next_check_at: Instant::now(),
            current_conditions: BTreeMap::new(),
        }
    }

    /// Returns one query for each distinct set of permissions that the spec needs, sorted by cluster.
    fn queries(&mut self) -> Vec<KubernetesQuery> {
        let mut distinct = BTreeMap::new();
        for probe in self.required.current().values() {
            if let Probe::Kubernetes(query) = probe {
                // Queries that agree in these three fields need the same permissions, whichever service they name.
                distinct.insert((&query.cluster, &query.namespace, query.via), query);
            }
        }
        distinct.into_values().cloned().collect()
    }

    /// Checks all clusters concurrently. Returns the inaccessible clusters and the first error, as `NAMES: ERROR`.
    async fn check(&self, queries: &[KubernetesQuery]) -> Option<String> {
        let clusters = queries.chunk_by(|a, b| a.cluster == b.cluster);
        let checks = clusters.map(|queries| async move {
            for query in queries {
                if let Err(error) = self.kubernetes.check_access(query).await {
                    return Some((&query.cluster, error));
                }
            }
            None
        });
        let checks: Vec<_> = checks.collect();
        let failures: Vec<_> = join_all(checks).await.into_iter().flatten().collect();
        let (_, error) = failures.first()?;
        let names = abridged(failures.iter().map(|(cluster, _)| cluster), 3);
        Some(format!("{names}: {error}"))
    }
}

impl Reconcile for ClusterCheckLoop {
    const NAME: &'static str = "kubernetes";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let queries = self.queries();
        if queries != self.checked_queries || Instant::now() >= self.next_check_at {
            // An unreachable cluster must not delay the agent's shutdown.
            let Some(failure) = self.stop.run_until_cancelled(self.check(&queries)).await else {
                return Outcome::Idle("the agent is stopping");
            };
            let interval = failure.as_ref().map_or(CHECK_INTERVAL, |_| RETRY_INTERVAL);
            self.next_check_at = Instant::now() + interval;
            self.current_conditions = failure.map(|text| (CONDITION, text)).into_iter().collect();
            self.checked_queries = queries;
        }
        // Call the reporter even without a new check, because it publishes a condition only after a delay.
        self.conditions.update(&self.current_conditions);
        match self.checked_queries.is_empty() {
            true => Outcome::Idle("the spec has no Kubernetes sources"),
            false => Outcome::Done,
        }
    }
}
