//! Starts a canary: validates the candidate, waits for its discovery sources, and assigns it to nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::Failure;
use hafleet_cluster::Member;
use hafleet_dataplane::SpecOrigin;
use hafleet_haproxy::elb;
use hafleet_kit::{Stopwatch, occupy};
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::{Change, Plan, Rollout};
use hafleet_model::spec::Finding;
use hafleet_model::{Document, DocumentKind, NodeId, Revision};
use hafleet_state::now_ms;

use super::Rollouts;
use crate::commit::endpoints::keep_serving;
use crate::rollout_store::{ended, expect_spec};

/// How long sources get to answer before a spec that names them is tried.
const HEARING: Duration = Duration::from_secs(10);

/// What begins: who runs it, and how it goes on.
pub(crate) struct NewRollout {
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) plan: Option<Plan>,
    pub(crate) provenance: Provenance,
}

impl Rollouts {
    /// Has the nodes of `trial` run `spec` beside the fleet's, which is the `expected` one if any is. Returns what was written, and what is
    /// to be known of it.
    pub(crate) async fn begin(
        &self,
        spec: &str,
        origin: SpecOrigin,
        expected: Option<Revision>,
        trial: NewRollout,
    ) -> Result<(Arc<Rollout>, Option<hafleet_cluster::Written>, Vec<Finding>), Failure> {
        let base = self.fleet.specs.document().ok_or(Failure::NoSpec)?;
        let expected = expected.unwrap_or_else(|| base.revision());
        expect_spec(expected, &base)?;

        if base.body() == spec {
            let words = format!("identical to the fleet's current spec, revision {expected}");
            return Err(Failure::invalid("spec", words));
        }
        let validated = self
            .validator
            .validate(spec, origin, Stopwatch::default())
            .await?;
        let (files, mut warnings) = (validated.files, validated.warnings);
        if let Ok(tried) = self.fleet.specs.read_text(spec) {
            let accepted = trial.plan.as_ref().map(|plan| plan.accept.clone());
            warnings.extend(
                self.validator
                    .caveats(&tried.spec, &accepted.unwrap_or_default()),
            );
        }
        let change = occupy(|| Change::between(base.body(), spec));
        if change.size() > Change::MAX_BYTES {
            let (bytes, most) = (change.size(), Change::MAX_BYTES);
            let words = format!(
                "{bytes} bytes differ from the fleet's spec, but a canary allows at most {most}; \
                 split the change into smaller parts"
            );
            return Err(Failure::invalid("spec", words));
        }
        keep_serving(&self.fleet, spec, &trial.provenance.author).await;
        let before = self.fleet.rollout();
        let NewRollout {
            nodes,
            plan,
            provenance,
        } = trial;
        let mut rollout = Rollout {
            given: change.makes,
            changes: vec![change],
            nodes,
            plan,
            provenance,
        };
        rollout.renew(now_ms());
        let rollout = Arc::new(rollout);
        let unasked = self.unasked(&base, spec);
        if !unasked.is_empty() {
            // No node runs it before its sources have answered.
            let nodes = BTreeSet::new();
            let asking = Rollout::clone(&rollout);
            let asking = Arc::new(Rollout { nodes, ..asking });
            self.writer
                .store_candidate(&asking, &files, expected)
                .await?;
            self.hear_of(&unasked).await;
        }
        let written = self
            .writer
            .store_candidate(&rollout, &files, expected)
            .await?;
        if let Some((before, _)) = before.filter(|(before, _)| !before.is_of(&rollout)) {
            warnings.push(Finding::new("", ended(&before)));
        }
        Ok((rollout, written, warnings))
    }

    /// Returns the nodes in `names`, or else the one with the most traffic for the change to `spec`.
    pub(crate) async fn canaries(
        &self,
        names: &[String],
        spec: &str,
    ) -> Result<BTreeSet<NodeId>, Failure> {
        let view = self.fleet.view();
        if !names.is_empty() {
            let named = names.iter().map(|name| -> Result<NodeId, Failure> {
                let id: NodeId = hafleet_api::call::required("node_ids", name)?;
                let member = view.member(&id);
                let member = member.ok_or_else(|| Failure::UnknownNode(id.clone()))?;
                match obstacle(member) {
                    Some(failure) => Err(failure),
                    None => Ok(id),
                }
            });
            return named.collect();
        }
        let eligible = self.eligible(spec).await;
        let chosen = eligible.iter().min_by_key(|one| (one.rank(), &one.node));
        let chosen = chosen.ok_or_else(|| {
            Failure::invalid("node_ids", "no live load balancer runs the fleet's spec")
        })?;
        Ok([chosen.node.clone()].into())
    }

    /// The backends that get their servers from sources in `spec` alone, and have none yet.
    fn unasked(&self, base: &Document, spec: &str) -> Vec<String> {
        let specs = &self.fleet.specs;
        let (Ok(before), Ok(after)) = (specs.read(base), specs.read_text(spec)) else {
            return Vec::new();
        };
        let (before, after) = (elb::expanded(&before.spec), elb::expanded(&after.spec));
        let is_asked = |name: &str| {
            let mut backends = before.backends.iter();
            backends.any(|backend| backend.name == name && !backend.sources.is_empty())
        };
        let sourced = after.backends.iter();
        let sourced = sourced.filter(|backend| !backend.sources.is_empty());
        let names = sourced.map(|backend| &backend.name);
        let names = names.filter(|name| !is_asked(name) && !self.has_found(name));
        names.cloned().collect()
    }

    fn has_found(&self, backend: &str) -> bool {
        let newest = self.fleet.endpoints.newest();
        !newest.found.endpoints.of(backend).is_empty()
    }

    /// Waits until there are servers for all of `backends`, for a while.
    async fn hear_of(&self, backends: &[String]) {
        let mut endpoints = self.fleet.cluster.document(DocumentKind::Endpoints);
        let found = async {
            while !backends.iter().all(|name| self.has_found(name)) {
                if endpoints.changed().await.is_err() {
                    return;
                }
            }
        };
        if tokio::time::timeout(HEARING, found).await.is_err() {
            let backends = backends.join(", ");
            tracing::warn!(
                backends,
                "discovery found no servers in time; starting the canary without them"
            );
        }
    }
}

/// Why `member` cannot run a candidate.
pub(crate) fn obstacle(member: &Member) -> Option<Failure> {
    let report = &member.report;
    let id = &report.id;
    let wrong = |problem: String| Some(Failure::invalid("node_ids", problem));
    match &report.own_configuration {
        _ if report.is_witness => wrong(format!("{id} is a witness, which has no HAProxy")),
        _ if !member.liveness.is_live() => wrong(format!("{id} is unreachable")),
        _ if !report.knows_rollouts => Some(Failure::Outdated(id.to_string())),
        Some(own) if report.tries.is_none() => Some(Failure::HasOwnConfiguration {
            node: id.clone(),
            own: format!(
                "it runs a local configuration, set by {}",
                own.author
            ),
        }),
        _ => None,
    }
}
