//! Runs a spec's routing tests (its `tests` section) during validation, and decides whether failures reject the spec.
//!
//! A test can run over several HTTP versions. A *version difference* is a test that passes over one version and fails
//! over another.

use std::collections::BTreeSet;

use hafleet_api::Failure;
use hafleet_dataplane::RenderedSpec;
use hafleet_haproxy::dry_run::{TestFailure, TestReport};
use hafleet_model::spec::{Diagnostic, Diagnostics};

use super::Validator;

/// The warnings about routing tests that did not reject the spec.
#[derive(Default)]
pub(super) struct TestWarnings {
    /// Version differences that the current spec has too, and routing rules that the tests cannot evaluate.
    pub(super) results: Vec<Diagnostic>,
    /// The routing rules that no test covers.
    pub(super) uncovered: Vec<Diagnostic>,
}

impl Validator {
    /// Runs the routing tests of `rendered`, and fails if a test fails. Does nothing unless `enforces_tests` is set.
    ///
    /// A version difference that the current spec already has is reported as a warning instead. The current spec can
    /// have one because older agents tested only HTTP/1.1, or because an HAProxy upgrade enabled HTTP/2.
    pub(super) async fn run_routing_tests(
        &self,
        rendered: &RenderedSpec,
    ) -> Result<TestWarnings, Failure> {
        if !rendered.enforces_tests {
            return Ok(TestWarnings::default());
        }
        let TestReport {
            failures,
            unevaluated,
            uncovered,
        } = rendered.run_tests(&self.renderer.inspector).await?;

        let has_version_difference = failures
            .iter()
            .any(|failure| failure.version_specific_failure.is_some());
        let known_differences = match has_version_difference {
            true => self.stored_version_differences(rendered).await,
            false => BTreeSet::new(),
        };
        let is_known = |failure: &TestFailure| {
            let difference = failure.version_specific_failure.as_ref();
            difference.is_some_and(|difference| known_differences.contains(difference))
        };
        let (tolerated, errors): (Vec<_>, Vec<_>) = failures.into_iter().partition(is_known);
        if !errors.is_empty() {
            let errors = errors.into_iter().map(|failure| failure.diagnostic);
            return Err(Failure::InvalidSpec(Diagnostics::truncated(errors)));
        }

        let tolerated = tolerated
            .into_iter()
            .map(|TestFailure { diagnostic, .. }| Diagnostic {
                message: format!(
                    "{}; the fleet's spec already fails this test",
                    diagnostic.message
                ),
                ..diagnostic
            });
        let results = tolerated.chain(unevaluated).collect();
        Ok(TestWarnings { results, uncovered })
    }

    /// Runs the current spec's tests and returns their version differences. The set is empty if the tests cannot run.
    async fn stored_version_differences(&self, proposal: &RenderedSpec) -> BTreeSet<String> {
        let Some(mut stored) = self.renderer.current() else {
            return BTreeSet::new();
        };
        // Run these tests with the caller's permission too, because it limits what HAProxy may read in the sandbox.
        stored.permission = proposal.permission;
        let report = stored.run_tests(&self.renderer.inspector).await;
        let failures = report.unwrap_or_default().failures.into_iter();
        failures
            .filter_map(|failure| failure.version_specific_failure)
            .collect()
    }
}
