//! Whether a spec can be had: the files that it needs, what HAProxy says of it, and ports that others have taken.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::future::join_all;
use hafleet_api::{Failure, v1};
use hafleet_kit::{Stopwatch, occupy};
use hafleet_model::report::Capability;
use hafleet_model::spec::{Finding, Findings, caveats, needs_unlimited_aliases};
use hafleet_model::{NodeId, Spec, Texts};

use crate::api::AdminApi;
use crate::node::candidate::{Candidate, Origin};
use crate::peers::{Peer, Unanswered};

/// What HAProxy says of a spec that it takes.
pub(super) struct Said {
    /// Whose HAProxy it is.
    pub(super) by: NodeId,
    pub(super) warnings: Vec<Finding>,
    /// The rules that choose a backend and that no test reaches, if there are tests.
    pub(super) untested: Vec<Finding>,
}

/// That no node can ask its HAProxy, for these `reasons`.
pub(in crate::api) fn no_haproxy(reasons: &[String]) -> Failure {
    Failure::NoHaproxy(match reasons.is_empty() {
        true => "there is none".to_owned(),
        false => reasons.join("; "),
    })
}

impl AdminApi {
    /// Checks `spec`; what is to be known of it.
    pub(in crate::api) async fn validate(
        &self,
        spec: &str,
        origin: Origin,
    ) -> Result<Vec<Finding>, Failure> {
        let candidate = self.documents.read(spec, origin)?;
        Ok(self.ask_haproxy(&candidate, spec).await?.warnings)
    }

    /// What HAProxy says of `candidate`, which `spec` is, and of its tests: this node's, or another's where this one is a witness.
    pub(super) async fn ask_haproxy(
        &self,
        candidate: &Candidate,
        spec: &str,
    ) -> Result<Said, Failure> {
        let inspector = &self.documents.inspector;
        if self.is_witness {
            return self.check_elsewhere(spec, !candidate.is_tested).await;
        }
        Ok(Said {
            by: self.node.clone(),
            warnings: candidate.check(inspector).await?,
            untested: candidate.test(inspector).await?,
        })
    }

    async fn check_elsewhere(&self, spec: &str, without_tests: bool) -> Result<Said, Failure> {
        let mut reasons = Vec::new();
        for node in self.others_with_haproxy() {
            let files = self.new_files(spec);
            match Peer::to(&self.cluster, &node)?
                .check(spec, files, without_tests)
                .await
            {
                Ok(warnings) => {
                    return Ok(Said {
                        by: node,
                        warnings,
                        untested: Vec::new(),
                    });
                }
                Err(Unanswered::Final(failure)) => return Err(failure),
                Err(Unanswered::NotSent(reason)) => reasons.push(format!("{node}: {reason}")),
            }
        }
        Err(no_haproxy(&reasons))
    }

    /// Has all looked at that could be wrong with `spec`; its files, and what is to be known of it.
    pub(in crate::api) async fn prove(
        &self,
        (spec, origin): (&str, Origin),
        stopwatch: &mut Stopwatch,
    ) -> Result<(Texts, Vec<Finding>), Failure> {
        stopwatch.begin("read the spec");
        let texts = self.whole(spec, HashMap::new())?.texts;
        let mut candidate = self.documents.read(spec, origin)?;
        let newest = self.documents.specs.newest();
        candidate.is_tested = candidate.needs_tests(newest.as_ref().map(|newest| &newest.spec));
        candidate.check_features(self.features)?;
        self.expect_files_known(&candidate.spec)?;
        self.expect_newer_known(&candidate.spec)?;
        let lacking = self.nodes_without(Capability::UnlimitedAliases);
        if !lacking.is_empty() && occupy(|| needs_unlimited_aliases(spec)) {
            let nodes = lacking.join(", ");
            return Err(Failure::InvalidSpec(Finding::new("", format!(
                "agents before 0.4.0 reject a spec with 100 or more YAML aliases and more than 10 per anchor: upgrade {nodes} first"
            )).into()));
        }
        stopwatch.begin("check with HAProxy");
        let known = candidate.known_warnings(&self.documents.inspector);
        if let Some(warnings) = known.filter(|_| !candidate.is_tested) {
            return Ok((texts, warnings));
        }
        let said = self.ask_all_versions(&candidate, (spec, origin), None);
        let warnings = said.await?.warnings;
        // A spec that the fleet had is wanted back, whoever has taken its ports since.
        if origin != Origin::Stored {
            self.refuse_taken_ports(&candidate, spec).await?;
        }
        Ok((texts, warnings))
    }

    /// What to know before only some load balancers run `spec`.
    pub(in crate::api) fn caveats(&self, spec: &Spec, accepted: &BTreeSet<String>) -> Vec<Finding> {
        let newest = self.documents.specs.newest();
        newest.map_or_else(Vec::new, |newest| caveats(&newest.spec, spec, accepted))
    }

    /// Returns the members of the fleet, including unreachable ones, whose agent lacks `capability`.
    pub(crate) fn nodes_without(&self, capability: Capability) -> Vec<String> {
        let view = Arc::clone(&self.cluster.view().borrow());
        view.members
            .iter()
            .filter(|member| member.is_counted && !member.report.capabilities.contains(&capability))
            .map(|member| member.report.id.to_string())
            .collect()
    }

    /// Refuses a spec with files as long as an agent runs that would not understand it.
    fn expect_files_known(&self, spec: &Spec) -> Result<(), Failure> {
        if spec.files.is_empty() {
            return Ok(());
        }
        let view = Arc::clone(&self.cluster.view().borrow());
        let live = view.live_peers();
        let old = live.filter(|member| !member.report.knows_files);
        let old: Vec<_> = old.map(|member| member.report.id.to_string()).collect();
        match old.is_empty() {
            true => Ok(()),
            false => Err(Failure::Outdated(old.join(", "))),
        }
    }

    /// Refuses a spec that goes out in waves, has tests, says how to hash, speaks HTTP/3, or has limits that the fleet shares, as long as
    /// a node is counted whose agent would not understand it, dead ones too. Agents know all of these since the same version.
    fn expect_newer_known(&self, spec: &Spec) -> Result<(), Failure> {
        let view = Arc::clone(&self.cluster.view().borrow());
        let counted = view.members.iter().filter(|member| member.is_counted);
        let old = counted.filter(|member| !member.report.knows_rollouts);
        let old: Vec<_> = old.map(|member| member.report.id.to_string()).collect();
        if old.is_empty() {
            return Ok(());
        }
        let mut binds = spec.frontends.iter().flat_map(|one| &one.binds);
        let has_newer = spec.rollout.is_some()
            || !spec.tests.is_empty()
            || spec.backends.iter().any(|one| one.hash_type.is_some())
            || binds.any(|bind| bind.http3)
            || spec.counts_over_fleet();
        match has_newer {
            false => Ok(()),
            true => Err(Failure::Outdated(old.join(", "))),
        }
    }

    /// The ports that `candidate` binds and the `newest` spec does not, and that another program of this node has.
    pub(super) fn taken_here(
        &self,
        candidate: &Candidate,
        newest: Option<&Candidate>,
    ) -> Vec<Finding> {
        if self.is_witness {
            return Vec::new();
        }
        candidate.taken_ports(&self.documents.inspector, newest)
    }

    /// Refuses a `candidate`, which `spec` is, that binds a new port where another program of a node has it.
    pub(super) async fn refuse_taken_ports(
        &self,
        candidate: &Candidate,
        spec: &str,
    ) -> Result<(), Failure> {
        let newest = self.documents.current();
        if !candidate.binds_more_than(newest.as_ref()) {
            return Ok(());
        }
        let here = v1::NodePlan {
            node_id: self.node.to_string(),
            taken_ports: self
                .taken_here(candidate, newest.as_ref())
                .into_iter()
                .map(Into::into)
                .collect(),
            ..v1::NodePlan::default()
        };
        let others = self.others_with_haproxy().into_iter();
        let files = self.new_files(spec);
        let others = others.map(|node| Peer::plan(&self.cluster, node, spec, &files));
        let plans = join_all(others).await;
        let findings = plans.into_iter().chain([here]).flat_map(|plan| {
            let node = plan.node_id;
            plan.taken_ports.into_iter().map(move |taken| {
                let found = Finding::from(taken);
                let message = format!("{} on {node}: take another port, or free it", found.message);
                Finding { message, ..found }
            })
        });
        let findings: Vec<_> = findings.collect();
        match findings.is_empty() {
            true => Ok(()),
            false => Err(Failure::InvalidSpec(Findings(findings))),
        }
    }
}
