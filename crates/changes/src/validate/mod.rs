//! Validation of a spec: its files, the capabilities of all agents, every HAProxy version in the fleet, and ports that are in use.

pub(crate) mod undo;
mod versions;

use std::collections::{BTreeSet, HashMap};

use futures_util::future::join_all;
use hafleet_api::{Failure, v1};
use hafleet_dataplane::{RenderedSpec, Renderer, SpecOrigin};
use hafleet_kit::Stopwatch;
use hafleet_model::spec::{Finding, Findings, caveats};
use hafleet_model::{NodeId, Spec, Texts};
use hafleet_state::{Features, Fleet, Peer, Unanswered};

use crate::files::SpecFiles;

/// What HAProxy says of a spec that it takes.
pub(crate) struct HaproxyReport {
    /// Whose HAProxy it is.
    pub(crate) by: NodeId,
    pub(crate) warnings: Vec<Finding>,
    /// The rules that choose a backend and that no test reaches, if there are tests.
    pub(crate) untested: Vec<Finding>,
}

/// That no node can ask its HAProxy, for these `reasons`.
pub(crate) fn no_haproxy(reasons: &[String]) -> Failure {
    Failure::NoHaproxy(match reasons.is_empty() {
        true => "the fleet has no live load balancer".to_owned(),
        false => reasons.join("; "),
    })
}

/// Validates specs for the whole fleet.
#[derive(Clone)]
pub(crate) struct Validator {
    pub(crate) fleet: Fleet,
    pub(crate) renderer: Renderer,
    pub(crate) files: SpecFiles,
    pub(crate) features: Features,
}

/// A spec that has passed [`Validator::validate`]. No other code can construct one.
pub(crate) struct ValidatedSpec<'a> {
    text: &'a str,
    /// The contents of its files.
    pub(crate) files: Texts,
    pub(crate) warnings: Vec<Finding>,
    /// The steps of its trace so far.
    pub(crate) stopwatch: Stopwatch,
}

impl<'a> ValidatedSpec<'a> {
    pub(crate) fn text(&self) -> &'a str {
        self.text
    }
}

impl Validator {
    /// Runs every check that a spec must pass before any node runs it, and times the steps with `stopwatch`.
    pub(crate) async fn validate<'a>(
        &self,
        text: &'a str,
        origin: SpecOrigin,
        mut stopwatch: Stopwatch,
    ) -> Result<ValidatedSpec<'a>, Failure> {
        stopwatch.begin("read the spec");
        let files = self.files.resolve(text, HashMap::new())?.texts;
        let mut rendered = self.renderer.read(text, origin)?;
        let newest = self.fleet.specs.newest();
        rendered.is_tested = rendered.needs_tests(newest.as_ref().map(|newest| &newest.spec));
        rendered.check_features(self.features)?;
        self.fleet.require_for_spec(text)?;
        stopwatch.begin("check with HAProxy");
        let known = rendered.known_warnings(&self.renderer.inspector);
        let warnings = match known.filter(|_| !rendered.is_tested) {
            Some(warnings) => warnings,
            None => {
                let report = self.ask_all_versions(&rendered, text, origin, None).await?;
                // A spec that the fleet has run before can be restored even if its ports have been taken since.
                if origin != SpecOrigin::Stored {
                    self.refuse_taken_ports(&rendered, text).await?;
                }
                report.warnings
            }
        };
        Ok(ValidatedSpec {
            text,
            files,
            warnings,
            stopwatch,
        })
    }

    /// What HAProxy says of `candidate`, which `spec` is, and of its tests: this node's, or another's where this one is a witness.
    pub(crate) async fn ask_haproxy(
        &self,
        candidate: &RenderedSpec,
        spec: &str,
    ) -> Result<HaproxyReport, Failure> {
        let inspector = &self.renderer.inspector;
        if self.renderer.is_witness {
            return self.check_elsewhere(spec, !candidate.is_tested).await;
        }
        Ok(HaproxyReport {
            by: self.fleet.node.clone(),
            warnings: candidate.check(inspector).await?,
            untested: candidate.test(inspector).await?,
        })
    }

    async fn check_elsewhere(
        &self,
        spec: &str,
        without_tests: bool,
    ) -> Result<HaproxyReport, Failure> {
        let mut reasons = Vec::new();
        for node in self.fleet.others_with_haproxy() {
            let files = self.files.new_files(spec);
            match Peer::to(&self.fleet.cluster, &node)?
                .check(spec, files, without_tests)
                .await
            {
                Ok(warnings) => {
                    return Ok(HaproxyReport {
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

    /// What to know before only some load balancers run `spec`.
    pub(crate) fn caveats(&self, spec: &Spec, accepted: &BTreeSet<String>) -> Vec<Finding> {
        let newest = self.fleet.specs.newest();
        newest.map_or_else(Vec::new, |newest| caveats(&newest.spec, spec, accepted))
    }

    /// The ports that `candidate` binds and the `newest` spec does not, and that another program of this node has.
    pub(crate) fn taken_here(
        &self,
        candidate: &RenderedSpec,
        newest: Option<&RenderedSpec>,
    ) -> Vec<Finding> {
        if self.renderer.is_witness {
            return Vec::new();
        }
        candidate.taken_ports(&self.renderer.inspector, newest)
    }

    /// Refuses a `candidate`, which `spec` is, that binds a new port where another program of a node has it.
    pub(crate) async fn refuse_taken_ports(
        &self,
        candidate: &RenderedSpec,
        spec: &str,
    ) -> Result<(), Failure> {
        let newest = self.renderer.current();
        if !candidate.binds_more_than(newest.as_ref()) {
            return Ok(());
        }
        let here = v1::NodePlan {
            node_id: self.fleet.node.to_string(),
            taken_ports: self
                .taken_here(candidate, newest.as_ref())
                .into_iter()
                .map(Into::into)
                .collect(),
            ..v1::NodePlan::default()
        };
        let others = self.fleet.others_with_haproxy().into_iter();
        let files = self.files.new_files(spec);
        let others = others.map(|node| Peer::plan(&self.fleet.cluster, node, spec, &files));
        let plans = join_all(others).await;
        let findings = plans.into_iter().chain([here]).flat_map(|plan| {
            let node = plan.node_id;
            plan.taken_ports.into_iter().map(move |taken| {
                let found = Finding::from(taken);
                let message = format!("{} on {node}; use another port, or free this one", found.message);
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
