//! Collects the inputs of the traffic analysis from other nodes.
//!
//! A `Baseline` summarises one node's recent traffic. A `Scope` lists the *proxies* (frontends and backends) that a
//! change affects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_cluster::Cluster;
use hafleet_dataplane::SpecOrigin;
use hafleet_haproxy::elb;
use hafleet_kit::block_in_place;
use hafleet_model::NodeId;
use hafleet_model::spec::LoadedSpec;
use hafleet_query::PartialResultRequest;
use hafleet_rollout::{Baseline, EligibleNode, Scope};
use hafleet_state::Peer;

use super::Rollouts;
use super::start::ineligibility;
use crate::validate::renderings::depends_on_node;

const BASELINE_TIMEOUT: Duration = Duration::from_secs(2);

impl Rollouts {
    /// Returns the proxies that are affected if `spec` replaces the fleet's spec.
    pub(crate) fn scope_of(&self, spec: &str) -> Scope {
        let specs = &self.fleet.specs;
        match (specs.newest(), specs.read_text(spec)) {
            (Some(before), Ok(after)) => scope(&before, &after),
            _ => Scope::global(),
        }
    }

    /// Fetches the traffic baselines of `nodes`. An unreachable node or an older agent has an empty baseline.
    pub(crate) async fn fetch_baselines(
        &self,
        nodes: &BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, Baseline> {
        let baselines = nodes.iter().map(|node| self.fetch_baseline(node));
        let baselines = join_all(baselines).await.into_iter();
        nodes
            .iter()
            .cloned()
            .zip(baselines.map(Option::unwrap_or_default))
            .collect()
    }

    async fn fetch_baseline(&self, node: &NodeId) -> Option<Baseline> {
        if *node == self.fleet.node {
            return Some(self.statistics.baseline());
        }
        fetch_peer_baseline(&self.fleet.cluster, node).await
    }

    /// Returns the nodes that can be canaries for `spec`. A node's `coverage` scores how much of the change its traffic
    /// exercises.
    pub(crate) async fn eligible_nodes(&self, spec: &str) -> Vec<EligibleNode> {
        let view = self.fleet.view();
        let members = view
            .members
            .iter()
            .filter(|member| ineligibility(member).is_none());
        let nodes = members
            .clone()
            .map(|member| member.report.id.clone())
            .collect();
        let baselines = self.fetch_baselines(&nodes).await;
        let coverage = self.scope_of(spec).coverage(&baselines);

        let unaffected = self.unaffected_nodes(spec, nodes);
        let drained = self.fleet.overrides.unexpired().nodes;
        let eligible = members.map(|member| {
            let report = &member.report;
            let id = &member.report.id;
            EligibleNode {
                node: id.clone(),
                version: report.data_plane.version.clone().unwrap_or_default(),
                is_unaffected: unaffected.contains(id),
                // Nodes that are drained or cannot serve score 0, because their clients are leaving. All other nodes
                // score their coverage plus 1, so that even an idle node ranks above them.
                coverage: match drained.contains_key(id) || report.cannot_serve() {
                    true => 0,
                    false => coverage.get(id).map_or(1, |coverage| coverage + 1),
                },
                is_deprioritized: view.leadership.leader.as_ref() == Some(id),
            }
        });
        eligible.collect()
    }

    /// Returns the `nodes` whose configuration stays the same if `spec` replaces the fleet's spec. Only a template can
    /// limit a change to some nodes.
    fn unaffected_nodes(&self, spec: &str, mut nodes: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let (specs, validator) = (&self.fleet.specs, &self.validator);
        let mut loaded = specs.newest().into_iter().chain(specs.read_text(spec));
        if loaded.any(|loaded| depends_on_node(&loaded.spec))
            && let Some(before) = validator.renderer.current()
            && let Ok(after) = validator.renderer.read(spec, SpecOrigin::Stored)
        {
            let (before, after) = (validator.renderings(&before), validator.renderings(&after));
            nodes.retain(|node| after.is_unchanged(&before, node));
            return nodes;
        }
        BTreeSet::new()
    }
}

/// Fetches the traffic baseline of `node`. Returns `None` if the node does not respond in time.
pub async fn fetch_peer_baseline(cluster: &Cluster, node: &NodeId) -> Option<Baseline> {
    let request = PartialResultRequest {
        baseline: true,
        ..PartialResultRequest::default()
    };
    let response = Peer::new(cluster, node)
        .ok()?
        .partial_result(&request, BASELINE_TIMEOUT);
    let response = tokio::time::timeout(BASELINE_TIMEOUT, response)
        .await
        .ok()?
        .ok()?;
    Some(block_in_place(|| {
        Baseline::from_json(&response.message.baseline)
    }))
}

/// Returns the proxies that a change from `before` to `after` affects, including the proxies that are generated for
/// emulated ELB load balancers.
pub fn scope(before: &LoadedSpec, after: &LoadedSpec) -> Scope {
    block_in_place(|| Scope::between(&elb::expanded(&before.spec), &elb::expanded(&after.spec)))
}
