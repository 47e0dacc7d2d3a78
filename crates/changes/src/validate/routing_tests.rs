//! Runs a spec's routing tests (its `tests` section) during validation, and decides whether failures reject the spec.
//!
//! A test can run over several HTTP versions. A *version difference* describes a test that fails over only one of them.

use std::collections::BTreeSet;

use hafleet_api::Failure;
use hafleet_dataplane::RenderedSpec;
use hafleet_haproxy::dry_run::{TestFailure, TestReport};
use hafleet_model::spec::{Diagnostic, Diagnostics};

use super::Validator;

/// The warnings about routing tests that did not reject the spec.
#[derive(Default)]
pub(super) struct TestWarnings {
    /// The tolerated failures, and the rules that the tests cannot evaluate.
    pub(super) results: Vec<Diagnostic>,
    /// The routing rules that no test covers.
    pub(super) uncovered: Vec<Diagnostic>,
}

impl Validator {
    /// Runs the routing tests of `rendered`, if they are enforced, and fails if a test fails.
    ///
    /// A test that fails over only one HTTP version is tolerated if the fleet's spec fails it in the same way. Older
    /// agents tested only HTTP/1.1, and an HAProxy upgrade can enable HTTP/2, so such a failure may not be caused by the
    /// change.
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
            .any(|failure| failure.version_difference.is_some());
        let known_differences = match has_version_difference {
            true => self.stored_version_differences(rendered).await,
            false => BTreeSet::new(),
        };
        let is_known = |failure: &TestFailure| {
            let difference = failure.version_difference.as_ref();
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

    /// Returns the [`TestFailure::version_difference`] of each failing test of the fleet's spec. Returns an empty set
    /// if those tests cannot run, in which case no failure is tolerated.
    async fn stored_version_differences(&self, proposal: &RenderedSpec) -> BTreeSet<String> {
        let Some(mut stored) = self.renderer.current() else {
            return BTreeSet::new();
        };
        // The caller's permission limits what HAProxy may read in the sandbox, even for the stored spec.
        stored.permission = proposal.permission;
        let report = stored.run_tests(&self.renderer.inspector).await;
        let failures = report.unwrap_or_default().failures.into_iter();
        failures
            .filter_map(|failure| failure.version_difference)
            .collect()
    }
}
