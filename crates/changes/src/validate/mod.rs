//! Validates a spec. Its files must exist, all agents must support it, every HAProxy version in the fleet must accept
//! it, and its ports must be free. A *witness* (a node without HAProxy) delegates the HAProxy checks to another node.

pub(crate) mod renderings;
mod routing_tests;
pub(crate) mod undo;
mod versions;

use std::collections::{BTreeSet, HashMap};

use futures_util::future::join_all;
use hafleet_api::{Failure, v1};
use hafleet_dataplane::{RenderedSpec, Renderer, SpecOrigin};
use hafleet_kit::Stopwatch;
use hafleet_model::spec::{Diagnostic, Diagnostics, canary_warnings};
use hafleet_model::{Attachments, NodeId, Spec};
use hafleet_state::{Features, Fleet, Peer, PeerCallError};

use crate::files::SpecFiles;
use renderings::depends_on_node;

/// The diagnostics for a spec that HAProxy accepts.
pub(crate) struct HaproxyReport {
    /// The node whose HAProxy validated the spec.
    pub(crate) node: NodeId,
    pub(crate) warnings: Vec<Diagnostic>,
    /// Warnings about the routing rules that none of the spec's routing tests covers. Empty if the spec has no tests.
    pub(crate) untested: Vec<Diagnostic>,
    pub(crate) passed_tests: usize,
}

/// Builds the error for a spec that no node could check with HAProxy. `reasons` has one entry per node.
pub(crate) fn no_haproxy_error(reasons: &[String]) -> Failure {
    Failure::NoHaproxy(match reasons.is_empty() {
        true => "the fleet has no live load balancer".to_owned(),
        false => reasons.join("; "),
    })
}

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
    pub(crate) files: Attachments,
    pub(crate) warnings: Vec<Diagnostic>,
    /// The duration of each step so far, which is reported in the trace of the change.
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
        stopwatch.start("read the spec");
        // The empty map means that no new files are supplied. This node already has every file that the spec refers to.
        let files = self.files.resolve(text, HashMap::new())?.attachments;
        let mut rendered = self.renderer.read(text, origin)?;
        let current_spec = self.fleet.specs.newest();
        rendered.enforces_tests = rendered.needs_tests(current_spec.as_deref());
        rendered.check_features(self.features)?;
        // Reject the spec if any agent lacks a capability that the spec needs.
        self.fleet.require_for_spec(text)?;
        stopwatch.start("check with HAProxy");
        // Skip the HAProxy check if its result is already known. That result is for this node's configuration, so it
        // covers neither a template's lines for other nodes nor the routing tests.
        rendered.uses_cached_check = !depends_on_node(&rendered.spec);
        let cached = (rendered.uses_cached_check && !rendered.enforces_tests)
            .then(|| rendered.cached_warnings(&self.renderer.inspector));
        let warnings = match cached.flatten() {
            Some(warnings) => warnings,
            None => {
                let permit = None;
                let report = self
                    .check_all_versions(&rendered, text, origin, permit)
                    .await?;
                // A port in use must not block a rollback, and a part cannot bind one.
                if !matches!(origin, SpecOrigin::Stored | SpecOrigin::Part { .. }) {
                    self.check_port_conflicts(&rendered, text).await?;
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

    /// Validates the spec with HAProxy and runs its routing tests. A witness sends `spec_text` to a peer instead.
    pub(crate) async fn check_with_haproxy(
        &self,
        rendered: &RenderedSpec,
        spec_text: &str,
    ) -> Result<HaproxyReport, Failure> {
        let inspector = &self.renderer.inspector;
        if self.renderer.is_witness {
            let mut report = self
                .check_on_peer(spec_text, !rendered.enforces_tests)
                .await?;
            report.passed_tests = routing_tests::count_passed(rendered, &report.warnings);
            return Ok(report);
        }
        // Both start a process that parses the whole configuration, so run them concurrently. The check's error takes
        // precedence, because it explains an invalid configuration better.
        let tests = Box::pin(async { Ok(self.run_routing_tests(rendered).await) });
        let (mut warnings, test_results) = tokio::try_join!(rendered.check(inspector), tests)?;
        let test_results = test_results?;
        warnings.extend(test_results.warnings);
        Ok(HaproxyReport {
            node: self.fleet.node.clone(),
            warnings,
            untested: test_results.uncovered,
            passed_tests: test_results.passed,
        })
    }

    /// Tries each live peer that has HAProxy, until one of them validates or rejects the spec.
    async fn check_on_peer(
        &self,
        spec_text: &str,
        without_tests: bool,
    ) -> Result<HaproxyReport, Failure> {
        let mut reasons = Vec::new();
        for node in self.fleet.live_peers_with_haproxy() {
            let files = self.files.new_files(spec_text);
            match Peer::new(&self.fleet.cluster, &node)?
                .check(spec_text, files, without_tests)
                .await
            {
                Ok(warnings) => {
                    return Ok(HaproxyReport {
                        node,
                        warnings,
                        untested: Vec::new(),
                        passed_tests: 0,
                    });
                }
                Err(PeerCallError::Final(failure)) => return Err(failure),
                Err(PeerCallError::Retryable(reason)) => reasons.push(format!("{node}: {reason}")),
            }
        }
        Err(no_haproxy_error(&reasons))
    }

    /// Warns about changes in `spec` that a canary cannot evaluate reliably, such as new restrictions on a frontend.
    /// The user has approved the restrictions on `accepted_frontends` with `--accept`, so they cause no warning.
    pub(crate) fn canary_warnings(
        &self,
        spec: &Spec,
        accepted_frontends: &BTreeSet<String>,
    ) -> Vec<Diagnostic> {
        let newest = self.fleet.specs.newest();
        newest.map_or_else(Vec::new, |newest| {
            canary_warnings(&newest.spec, spec, accepted_frontends)
        })
    }

    /// Returns a diagnostic for each new port in `rendered` that another process on this node is using. A port is new
    /// if `newest`, the fleet's current spec, does not bind it.
    pub(crate) fn local_port_conflicts(
        &self,
        rendered: &RenderedSpec,
        newest: Option<&RenderedSpec>,
    ) -> Vec<Diagnostic> {
        if self.renderer.is_witness {
            return Vec::new();
        }
        rendered.port_conflicts(&self.renderer.inspector, newest)
    }

    /// Rejects the spec if it binds a new port that another process is using on any node.
    pub(crate) async fn check_port_conflicts(
        &self,
        rendered: &RenderedSpec,
        spec_text: &str,
    ) -> Result<(), Failure> {
        let newest = self.renderer.current();
        let adds_listeners = match &newest {
            Some(newest) if depends_on_node(&newest.spec) || depends_on_node(&rendered.spec) => {
                let before = self.renderings(newest);
                self.renderings(rendered).adds_listeners_to(&before)
            }
            newest => rendered.adds_listeners_to(newest.as_ref()),
        };
        if !adds_listeners {
            return Ok(());
        }
        // Peers report their port conflicts in a `NodePlan`. Wrap the local conflicts in a `NodePlan` too.
        let local_plan = v1::NodePlan {
            node_id: self.fleet.node.to_string(),
            taken_ports: self
                .local_port_conflicts(rendered, newest.as_ref())
                .into_iter()
                .map(Into::into)
                .collect(),
            ..v1::NodePlan::default()
        };
        let peers = self.fleet.live_peers_with_haproxy().into_iter();
        let files = self.files.new_files(spec_text);
        let plan_requests =
            peers.map(|node| Peer::plan(&self.fleet.cluster, node, spec_text, &files));
        let plans = join_all(plan_requests).await;
        let all_plans = plans.into_iter().chain([local_plan]);
        let diagnostics: Vec<_> = all_plans.flat_map(port_errors).collect();
        match diagnostics.is_empty() {
            true => Ok(()),
            false => Err(Failure::InvalidSpec(Diagnostics(diagnostics))),
        }
    }
}

fn port_errors(plan: v1::NodePlan) -> impl Iterator<Item = Diagnostic> {
    let node = plan.node_id;
    plan.taken_ports.into_iter().map(move |conflict| {
        let diagnostic = Diagnostic::from(conflict);
        let message = format!(
            "{} on {node}; use another port, or free this one",
            diagnostic.message
        );
        Diagnostic {
            message,
            ..diagnostic
        }
    })
}
