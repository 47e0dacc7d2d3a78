//! Runs the routing tests of a spec and of its parts during validation, and decides whether failures reject the spec.
//!
//! A test that the current spec fails in the same way rejects nothing, because the change is not the cause. The current
//! spec can fail a test after `--without-tests`, an admin's change to a team's host, or an HAProxy upgrade.

use std::collections::BTreeSet;

use hafleet_api::Failure;
use hafleet_dataplane::RenderedSpec;
use hafleet_haproxy::dry_run::{TestFailure, TestReport};
use hafleet_model::spec::{Diagnostic, Diagnostics, PartId};

use super::Validator;

/// The results of routing tests that did not reject the spec.
#[derive(Default)]
pub(super) struct TestResults {
    /// The tolerated failures, and the routing rules that the tests cannot evaluate.
    pub(super) warnings: Vec<Diagnostic>,
    /// The routing rules that no test covers.
    pub(super) uncovered: Vec<Diagnostic>,
    pub(super) passed: usize,
}

impl Validator {
    /// Runs the routing tests of `rendered`, and fails if a test starts to fail, unless it is in one of the
    /// `affected_parts`. Does nothing unless `enforces_tests` is set.
    pub(super) async fn run_routing_tests(
        &self,
        rendered: &RenderedSpec,
    ) -> Result<TestResults, Failure> {
        if !rendered.enforces_tests {
            return Ok(TestResults::default());
        }
        let inspector = &self.renderer.inspector;
        let TestReport {
            failures,
            unevaluated,
            uncovered,
        } = rendered.run_tests(inspector).await?;
        let mut results = TestResults {
            warnings: unevaluated,
            uncovered,
            passed: count_passed(rendered, &[]).saturating_sub(failures.len()),
        };
        let (known, new) = self.split_known(rendered, failures).await;
        if !new.is_empty() {
            return Err(Failure::InvalidSpec(Diagnostics::truncated(
                new.into_iter(),
            )));
        }
        let known = with_suffix(known, "the fleet's spec already fails this test");
        results.warnings.extend(known);

        // These tests have their own dry run, so that not even a timeout lets a team block an admin.
        let parts = &rendered.affected_parts;
        match rendered.run_part_tests(inspector, parts).await {
            Ok(failures) => {
                let count: usize = parts.iter().map(|part| part.part.tests.len()).sum();
                results.passed += count.saturating_sub(failures.len());
                let (_, new) = self.split_known(rendered, failures).await;
                let new = with_suffix(new, "this change makes the team's test fail");
                results.warnings.extend(new);
            }
            Err(failure) => {
                let message = format!("the teams' routing tests could not run: {failure}");
                results.warnings.push(Diagnostic::new("", message));
            }
        }
        Ok(results)
    }

    /// Separates the `failures` of `proposal` that the current spec has too from the new ones. All count as new if the
    /// current spec's tests cannot run.
    async fn split_known(
        &self,
        proposal: &RenderedSpec,
        failures: Vec<TestFailure>,
    ) -> (Vec<Diagnostic>, Vec<Diagnostic>) {
        let mut known = BTreeSet::new();
        if !failures.is_empty()
            && let Some(mut stored) = self.renderer.current()
        {
            // Run these tests with the caller's permission too, because it limits what HAProxy may read in the sandbox.
            stored.permission = proposal.permission;
            // A test may have moved to another part of its team.
            let parts = failures
                .iter()
                .filter_map(|failure| failure.diagnostic.part.as_ref());
            stored.tested_parts = stored.parts_with_tests(&parts.map(PartId::team).collect());
            let report = stored.run_tests(&self.renderer.inspector).await;
            let stored_failures = report.unwrap_or_default().failures.into_iter();
            known.extend(stored_failures.map(|failure| failure.identity));
        }
        let mut split = (Vec::new(), Vec::new());
        for failure in failures {
            match known.contains(&failure.identity) {
                true => split.0.push(failure.diagnostic),
                false => split.1.push(failure.diagnostic),
            }
        }
        split
    }
}

fn with_suffix(failures: Vec<Diagnostic>, suffix: &str) -> impl Iterator<Item = Diagnostic> {
    failures.into_iter().map(move |failure| Diagnostic {
        message: format!("{}; {suffix}", failure.message),
        ..failure
    })
}

/// Counts the tests that could have rejected the `accepted` spec, except for the failures among its `warnings`.
pub(super) fn count_passed(accepted: &RenderedSpec, warnings: &[Diagnostic]) -> usize {
    if !accepted.enforces_tests {
        return 0;
    }
    let parts = &accepted.tested_parts;
    let tests = accepted.spec.tests.len()
        + parts
            .iter()
            .map(|part| part.part.tests.len())
            .sum::<usize>();
    let is_failure = |warning: &&Diagnostic| {
        warning.path.starts_with("tests[")
            && (warning.part.as_ref()).is_none_or(|id| parts.iter().any(|part| part.id() == id))
    };
    tests.saturating_sub(warnings.iter().filter(is_failure).count())
}
