//! If the leader cannot access an external resource, such as a DNS zone or a Kubernetes cluster, this module finds out
//! whether a follower can.
//!
//! The leader gossips a *key* (a digest) for each resource that it cannot access. Each follower probes those resources
//! and gossips the results. Leadership moves only if a follower's probe succeeded. A resource that no node can access
//! therefore causes no leader change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_aws::{Ec2Api, Ec2Factory, Ec2Settings};
use hafleet_cluster::{Cluster, View};
use hafleet_discovery::kubernetes::KubernetesApi;
use hafleet_dns::ZoneLookup;
use hafleet_model::report::NodeReport;
use hafleet_state::{Activation, Outcome, Reconcile, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::fitness::Fitness;
use crate::fitness::resources::{Probe, RequiredResources};
use crate::fitness::rule::{Job, JobFault};
use crate::virtual_ip::elastic::read::check_access;

/// The shortest interval between two probes of a resource by one node.
const MIN_INTERVAL: Duration = Duration::from_secs(30);
/// The probe interval per live node. A large fleet probes less often, because AWS rate-limits the whole account.
const INTERVAL_PER_NODE: Duration = Duration::from_secs(3);
/// The offset between the first probes of different nodes. The second node waits this long, the third twice as long.
const STAGGER: Duration = Duration::from_millis(200);

/// The control loop that probes the resources and publishes the results in `NodeReport::resource_access`.
pub struct AccessLoop {
    cluster: Cluster,
    view: watch::Receiver<Arc<View>>,
    faults: watch::Receiver<BTreeMap<Job, JobFault>>,
    required: RequiredResources,
    ec2: Arc<dyn Ec2Api>,
    kubernetes: Option<Arc<dyn KubernetesApi>>,
    zones: Arc<dyn ZoneLookup>,
    /// The keys of the resources that the leader cannot access, as of this loop's last run. `None` on the leader.
    requested: Option<BTreeSet<String>>,
    results: BTreeMap<String, ProbeState>,
}

struct ProbeState {
    /// The result of the last probe, or `None` before the first.
    has_access: Option<bool>,
    next_probe_at: Instant,
}

impl AccessLoop {
    pub fn new(
        cluster: Cluster,
        fitness: &Fitness,
        required: RequiredResources,
        ec2: Ec2Factory,
        kubernetes: Option<Arc<dyn KubernetesApi>>,
        zones: Arc<dyn ZoneLookup>,
    ) -> Self {
        Self {
            view: cluster.view(),
            faults: fitness.faults.subscribe(),
            ec2: ec2(Ec2Settings::default()),
            requested: None,
            results: BTreeMap::new(),
            cluster,
            required,
            kubernetes,
            zones,
        }
    }

    async fn probe(&self, probe: &Probe, view: &View) -> bool {
        match probe {
            Probe::Source(query) => self.ec2.instances(query).await.is_ok(),
            Probe::Kubernetes(query) => match &self.kubernetes {
                Some(kubernetes) => kubernetes.check_access(query).await.is_ok(),
                None => false,
            },
            Probe::Zone(record) => hafleet_dns::check_access(&*self.zones, record)
                .await
                .is_ok(),
            Probe::ElasticIps(ids) => {
                let ids = ids.iter().cloned().collect();
                check_access(&*self.ec2, view, &ids).await.is_ok()
            }
        }
    }

    /// Probes those resources in `keys` whose next probe is due, and forgets the results for all other resources.
    async fn probe_requested(&mut self, keys: &BTreeSet<String>, view: &View) {
        let to_u32 = |nodes: usize| u32::try_from(nodes).unwrap_or(u32::MAX);
        // This node's position among the live nodes delays its first probe, so that the nodes do not all probe at once.
        let position = view.live().position(|member| member.is_self).unwrap_or(0);
        let now = Instant::now();
        let mut due = Vec::new();
        let mut results = BTreeMap::new();
        for (resource, probe) in self.required.current() {
            let key = resource.key();
            if keys.contains(&key) {
                let unprobed = ProbeState {
                    has_access: None,
                    next_probe_at: now + STAGGER * to_u32(position),
                };
                let state = self.results.remove(&key).unwrap_or(unprobed);
                if state.next_probe_at <= now {
                    due.push((key.clone(), probe.clone()));
                }
                results.insert(key, state);
            }
        }

        let outcomes = join_all(due.iter().map(|(_, probe)| self.probe(probe, view))).await;
        let interval = MIN_INTERVAL.max(INTERVAL_PER_NODE * to_u32(view.live_count()));
        let next_probe_at = Instant::now() + interval;
        for ((key, _), has_access) in due.into_iter().zip(outcomes) {
            let state = ProbeState {
                has_access: Some(has_access),
                next_probe_at,
            };
            results.insert(key, state);
        }
        self.results = results;
    }

    fn publish(&self, view: &View, access: impl Iterator<Item = (String, bool)>) {
        let access = Some(access.take(NodeReport::MAX_ACCESS).collect());
        if view
            .local_member()
            .is_none_or(|local| local.report.resource_access != access)
        {
            self.cluster
                .update_report(|report| report.resource_access = access);
        }
    }
}

/// Returns the keys of the resources that the leader cannot access, or `None` if this node is the leader.
fn requested_keys(view: &View) -> Option<BTreeSet<String>> {
    if view.leadership.is_leader() {
        return None;
    }
    let leader = view.leadership.leader.as_ref();
    let access = leader.and_then(|leader| view.member(leader)?.report.resource_access.as_ref());
    let denied = access
        .into_iter()
        .flatten()
        .filter(|(_, has_access)| !**has_access);
    Some(denied.map(|(key, _)| key.clone()).collect())
}

impl Reconcile for AccessLoop {
    const NAME: &'static str = "access";

    async fn changed(&mut self) {
        let requested = &self.requested;
        tokio::select! {
            () = watch_for(&mut self.view, |view| requested_keys(view) != *requested) => {}
            Ok(()) = self.faults.changed() => {}
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let view = Arc::clone(&self.view.borrow_and_update());
        let faults = self.faults.borrow_and_update().clone();
        self.requested = requested_keys(&view);
        match self.requested.clone().filter(|keys| !keys.is_empty()) {
            Some(keys) => self.probe_requested(&keys, &view).await,
            None => self.results.clear(),
        }
        // Publish two kinds of entries. `denied` has the resources that this node failed to access as the leader, and
        // `probed` has the results of its probes as a follower.
        let denied = faults.keys().filter_map(Job::resource);
        let denied = denied.map(|resource| (resource.key(), false));
        let results = self.results.iter();
        let probed = results.filter_map(|(key, state)| Some((key.clone(), state.has_access?)));
        self.publish(&view, denied.chain(probed));
        match self.results.values().map(|state| state.next_probe_at).min() {
            Some(until) => Outcome::Deferred {
                until,
                reason: "the leader cannot access a resource",
            },
            None => Outcome::Done,
        }
    }
}
