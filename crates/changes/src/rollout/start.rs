//! Starts a rollout: validates the candidate, waits for its discovery sources, and assigns it to the canary nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_cluster::Member;
use hafleet_dataplane::SpecOrigin;

use hafleet_kit::{Stopwatch, block_in_place};
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::{Rollout, RolloutPlan, SpecPatch};
use hafleet_model::spec::Diagnostic;
use hafleet_model::{Document, NodeId, Revision};
use hafleet_state::{WriteResult, now_ms};

use super::Rollouts;
use crate::commit::endpoints::{read_new_sources, retain_static_servers};
use crate::rollout_store::{canary_ended_message, expect_spec};

/// The parameters of a rollout that is about to start. `plan` is `None` for a manual rollout, which a user controls.
pub(crate) struct NewRollout {
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) plan: Option<RolloutPlan>,
    pub(crate) provenance: Provenance,
}

impl Rollouts {
    /// Starts a rollout that runs the candidate `spec` on the nodes of `new_rollout`. If `expected` is given, the
    /// committed spec must have that revision.
    ///
    /// Returns the rollout, the receipt of the overrides write, and warnings for the caller.
    pub(crate) async fn start(
        &self,
        spec: &str,
        origin: SpecOrigin,
        expected: Option<Revision>,
        new_rollout: NewRollout,
    ) -> Result<(Arc<Rollout>, WriteResult, Vec<Diagnostic>), Failure> {
        let base = self.fleet.specs.document().ok_or(Failure::NoSpec)?;
        let expected = expected.unwrap_or_else(|| base.revision());
        expect_spec(expected, &base)?;

        if base.body() == spec {
            let problem = format!("identical to the fleet's current spec, revision {expected}");
            return Err(Failure::invalid("spec", problem));
        }
        let validated = self
            .validator
            .validate(spec, origin, Stopwatch::default())
            .await?;
        let (files, mut warnings) = (validated.files, validated.warnings);
        if let Ok(candidate) = self.fleet.specs.read_text(spec) {
            let accepted_proxies = new_rollout.plan.as_ref().map(|plan| plan.accept.clone());
            warnings.extend(
                self.validator
                    .canary_warnings(&candidate.spec, &accepted_proxies.unwrap_or_default()),
            );
        }

        let patch = candidate_patch(&base, spec)?;
        // If discovery sources replace static servers, keep those servers in service until the sources respond.
        retain_static_servers(&self.fleet, spec, &new_rollout.provenance.author).await;
        let _reading = read_new_sources(&self.fleet, spec, &mut warnings).await;

        let previous_rollout = self.fleet.rollout();
        let NewRollout {
            nodes,
            plan,
            provenance,
        } = new_rollout;
        let mut rollout = Rollout {
            // `patch.result` is the digest of the candidate's text. That digest identifies the rollout.
            submitted_digest: patch.result,
            patches: vec![patch],
            nodes,
            plan,
            provenance,
        };
        // Set the deadline from the plan. A manual rollout has no plan, and keeps the deadline that the caller has set.
        rollout.renew(now_ms());
        let rollout = Arc::new(rollout);

        let written = self
            .writer
            .store_candidate(&rollout, &files, expected)
            .await?;

        if let Some((previous, _)) = previous_rollout
            && !previous.has_same_candidate(&rollout)
        {
            warnings.push(Diagnostic::new("", canary_ended_message(&previous)));
        }
        Ok((rollout, written, warnings))
    }

    /// Returns the nodes in `names`, which must all be eligible as canaries. If `names` is empty, selects the one node
    /// whose traffic best exercises the changes in the candidate `spec`.
    pub(crate) async fn select_canaries(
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
                match ineligibility(member) {
                    Some(failure) => Err(failure),
                    None => Ok(id),
                }
            });
            return named.collect();
        }
        let eligible = self.eligible_nodes(spec).await;
        let chosen = eligible
            .iter()
            .min_by_key(|eligible_node| (eligible_node.rank(), &eligible_node.node));
        let chosen = chosen.ok_or_else(|| {
            Failure::invalid("node_ids", "no live load balancer runs the fleet's spec")
        })?;
        Ok([chosen.node.clone()].into())
    }
}

fn candidate_patch(base: &Document, spec: &str) -> Result<SpecPatch, Failure> {
    let patch = block_in_place(|| SpecPatch::between(base.body(), spec));
    if patch.size() > SpecPatch::MAX_BYTES {
        let (bytes, max_bytes) = (patch.size(), SpecPatch::MAX_BYTES);
        let problem = format!(
            "{bytes} bytes differ from the fleet's spec, but a canary allows at most {max_bytes}; \
             split the change into smaller parts"
        );
        return Err(Failure::invalid("spec", problem));
    }
    Ok(patch)
}

/// Returns the reason why `member` cannot be a canary, if any.
///
/// A node is ineligible if it runs its own configuration instead of the fleet's spec. Such a node reports a
/// `local_config`. A node that is already a canary also reports one, for its candidate, but stays eligible.
pub(crate) fn ineligibility(member: &Member) -> Option<Failure> {
    let report = &member.report;
    let id = &report.id;
    let invalid = |problem: String| Some(Failure::invalid("node_ids", problem));
    match &report.local_config {
        _ if report.is_witness => invalid(format!("{id} is a witness and does not run HAProxy")),
        _ if !member.liveness.is_live() => invalid(format!("{id} is unreachable")),
        Some(local_config) if report.canary.is_none() => Some(Failure::HasOwnConfiguration {
            node: id.clone(),
            own: format!(
                "it runs a local configuration, set by {}",
                local_config.author
            ),
        }),
        _ => None,
    }
}
