//! Selects and runs the routing tests of a spec and of its parts.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_haproxy::Inspector;
use hafleet_haproxy::dry_run::{FleetState, RequestTraces, TestFailure, TestReport};
use hafleet_kit::block_in_place;
use hafleet_model::spec::{LoadedPart, LoadedSpec, RouteTest};

use super::RenderedSpec;

/// Test results must not depend on the fleet's current state.
const STATE: FleetState<'_> = FleetState::Ignored;

impl RenderedSpec {
    /// Sets `tested_parts` and `affected_parts`, for a spec that would replace `current`.
    pub(super) fn select_part_tests(
        &mut self,
        changed_teams: &BTreeSet<&str>,
        current: Option<&LoadedSpec>,
    ) {
        let parts = self
            .loaded
            .parts()
            .filter(|part| !part.part.tests.is_empty());
        (self.tested_parts, self.affected_parts) = parts
            .cloned()
            .partition(|part| changed_teams.contains(part.id().team()));
        // One team cannot affect another.
        let has_same_rules = |current: &LoadedSpec| {
            (self.loaded.unmerged()).eq_ignoring_servers(&current.unmerged())
        };
        if !self.affected_parts.is_empty() && current.is_none_or(has_same_rules) {
            self.affected_parts.clear();
        }
    }

    pub fn parts_with_tests(&self, teams: &BTreeSet<&str>) -> Vec<Arc<LoadedPart>> {
        let parts = self
            .loaded
            .parts()
            .filter(|part| !part.part.tests.is_empty());
        parts
            .filter(|part| teams.contains(part.id().team()))
            .cloned()
            .collect()
    }

    /// Returns whether the routing tests must run. They need not run if a change affects only servers.
    pub fn needs_tests(&self, current: Option<&LoadedSpec>) -> bool {
        let spec = &self.loaded.spec;
        let has_tests = !spec.tests.is_empty()
            || !self.tested_parts.is_empty()
            || !self.affected_parts.is_empty();
        if !self.enforces_tests || !has_tests {
            return false;
        }
        let Some(current) = current else {
            return true;
        };
        let have_part_tests_changed = self.tested_parts.iter().any(|part| {
            let stored = current.part(part.id());
            stored.is_none_or(|stored| stored.part.tests != part.part.tests)
        });
        have_part_tests_changed || !spec.eq_ignoring_servers(&current.spec)
    }

    /// Runs the routing tests of the spec and of `tested_parts`, regardless of `enforces_tests`.
    pub async fn run_tests(&self, inspector: &Inspector) -> Result<TestReport, Failure> {
        self.run_tests_with(inspector, &self.tested_parts).await
    }

    /// Runs the spec's routing tests and those of `parts` in one dry run.
    pub async fn run_tests_with(
        &self,
        inspector: &Inspector,
        parts: &[Arc<LoadedPart>],
    ) -> Result<TestReport, Failure> {
        let spec_tests = &self.loaded.spec.tests;
        let (traces, part_failures) = self.trace_tests(inspector, spec_tests, parts).await?;
        let mut report = match spec_tests.is_empty() {
            true => TestReport::default(),
            false => block_in_place(|| TestReport::new(self.dry_run_input(STATE), &traces)),
        };
        report.failures.extend(part_failures);
        Ok(report)
    }

    /// Runs only the tests of `parts`, and returns their failures.
    pub async fn run_part_tests(
        &self,
        inspector: &Inspector,
        parts: &[Arc<LoadedPart>],
    ) -> Result<Vec<TestFailure>, Failure> {
        let (_, failures) = self.trace_tests(inspector, &[], parts).await?;
        Ok(failures)
    }

    /// Returns the traces of `spec_tests`, and the failures of the tests of `parts`.
    async fn trace_tests(
        &self,
        inspector: &Inspector,
        spec_tests: &[RouteTest],
        parts: &[Arc<LoadedPart>],
    ) -> Result<(Vec<RequestTraces>, Vec<TestFailure>), Failure> {
        let part_tests = parts.iter().flat_map(|part| part.part.tests.iter());
        let tests: Vec<_> = spec_tests.iter().chain(part_tests).cloned().collect();
        if tests.is_empty() {
            return Ok((Vec::new(), Vec::new()));
        }
        let mut traces = self.trace_routes(inspector, &tests, STATE).await?;
        let part_traces = traces.split_off(spec_tests.len().min(traces.len()));
        let mut part_traces = part_traces.iter();
        let mut failures = Vec::new();
        for part in parts {
            for ((index, test), traces) in part.part.tests.iter().enumerate().zip(&mut part_traces)
            {
                failures.extend(TestFailure::of(index, test, traces, |failure| {
                    part.locate(failure)
                }));
            }
        }
        Ok((traces, failures))
    }
}
