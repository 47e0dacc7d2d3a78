//! Runs the routing tests of the current spec and of the teams' parts, and reports the first failure.
//!
//! A spec that fails its tests is normally rejected, but the tests of the current spec can still fail:
//!
//! - The spec was applied by a rollback, with `--without-tests`, or by a client that ignores tests.
//! - A test fails only over HTTP/2, and HTTP/2 has been tested only since an upgrade of hafleet or HAProxy.
//! - An admin's change has broken a team's tests.
//!
//! For each HAProxy version, one load balancer runs the tests. That node is the version's *runner*.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Cluster, View};
use hafleet_dataplane::{Renderer, SpecOrigin};
use hafleet_haproxy::dry_run::TestFailure;
use hafleet_kit::abridged;
use hafleet_model::report::NodeCondition;
use hafleet_model::spec::LoadedPart;
use hafleet_model::{Document, DocumentKind, RevisionId};
use hafleet_state::{Activation, Outcome, Reconcile, Schedule, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

/// The schedule for retrying tests that could not run. Each spec is tested only once per HAProxy version.
pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(60_000).backoff_ms(5_000, 300_000);
/// The minimum interval between test runs, because API clients may change the spec very often.
const MIN_RUN_INTERVAL: Duration = Duration::from_secs(3);
/// The interval between runs is the last run's duration multiplied by this factor, which bounds the CPU use. It is
/// clamped between [`MIN_RUN_INTERVAL`] and [`MAX_RUN_INTERVAL`].
const INTERVAL_PER_RUN_TIME: u32 = 10;
const MAX_RUN_INTERVAL: Duration = Duration::from_secs(30);
const MAX_LISTED_PARTS: usize = 3;

pub(crate) struct RouteMonitor {
    cluster: Cluster,
    renderer: Renderer,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    /// The result of [`runner_version`] at the last call to `reconcile`.
    last_runner_version: Option<String>,
    /// The spec and the HAProxy version of the last run.
    tested_spec: Option<(RevisionId, String)>,
    /// The earliest time of the next run.
    next_run: Instant,
    reported_failure: Option<String>,
}

impl RouteMonitor {
    pub(crate) fn new(cluster: Cluster, renderer: Renderer) -> Self {
        Self {
            renderer,
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            cluster,
            last_runner_version: None,
            tested_spec: None,
            next_run: Instant::now() + MIN_RUN_INTERVAL,
            reported_failure: None,
        }
    }

    /// Gossips `failure` among the node's conditions, or clears the condition if `None`.
    fn report_failure(&mut self, failure: Option<String>) {
        if self.reported_failure == failure {
            return;
        }
        self.reported_failure.clone_from(&failure);
        let failed_routing_test = NodeCondition::RoutingTestsFailing;
        self.cluster.update_report(|report| match failure {
            Some(failure) => drop(report.conditions.insert(failed_routing_test, failure)),
            None => drop(report.conditions.remove(&failed_routing_test)),
        });
    }

    /// Runs the tests of the spec and of `parts`. Returns `Ok(Some(description))` if a test fails, and `Err` if the
    /// tests could not run.
    async fn run_tests(
        &self,
        document: &Document,
        parts: &[Arc<LoadedPart>],
    ) -> Result<Option<String>, String> {
        let spec = self.renderer.read(document.body(), SpecOrigin::Stored);
        let spec = spec.map_err(|error| error.to_string())?;
        let report = spec.run_tests_with(&self.renderer.inspector, parts).await;
        let failures = report.map_err(|error| error.to_string())?.failures;
        Ok(describe_failures(&failures))
    }
}

/// Describes `failures` in one line. The line lists the parts whose tests fail, and then gives the first failure as
/// `URL: reason`. The parts are listed so that one team's failure does not hide another team's failure.
fn describe_failures(failures: &[TestFailure]) -> Option<String> {
    let first = &failures.first()?.diagnostic;
    let parts = failures
        .iter()
        .filter_map(|failure| failure.diagnostic.part.as_ref());
    let parts: BTreeSet<_> = parts.collect();
    let names = abridged(&parts, MAX_LISTED_PARTS);
    // `first.part` is `None` if the first failure is in one of the spec's own tests.
    Some(match (parts.len(), &first.part) {
        (0, _) => first.message.clone(),
        (1, Some(_)) => format!("in part {names}, {}", first.message),
        (_, Some(_)) => format!("in parts {names}, first {}", first.message),
        (_, None) => format!("in its own tests and in {names}, first {}", first.message),
    })
}

/// Returns this node's HAProxy version if this node is the runner for that version. The runner is the live load
/// balancer with the lowest ID among those that run the version.
fn runner_version(view: &View) -> Option<String> {
    let balancers = || view.live().filter(|member| !member.report.is_witness);
    let own = &balancers().find(|member| member.is_self)?.report;
    let version = &own.data_plane.version;
    let mut peers = balancers().filter(|member| member.report.data_plane.version == *version);
    let is_lowest = peers.all(|member| member.report.id >= own.id);
    is_lowest.then(|| version.clone().unwrap_or_default())
}

impl Reconcile for RouteMonitor {
    const NAME: &'static str = "tests of routes";

    async fn changed(&mut self) {
        let last_runner_version = self.last_runner_version.clone();
        tokio::select! {
            Ok(()) = self.spec.changed() => {}
            () = watch_for(&mut self.view, |view| runner_version(view) != last_runner_version) => {}
        }
        tokio::time::sleep_until(self.next_run).await;
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        self.last_runner_version = runner_version(&self.view.borrow_and_update());
        let document = self.spec.borrow_and_update().clone();
        let (Some(document), Some(version)) = (document, self.last_runner_version.clone()) else {
            self.tested_spec = None;
            self.report_failure(None);
            return Outcome::Idle("another load balancer runs the tests, or there is no spec");
        };

        let loaded = self.renderer.fleet.specs.read(&document);
        let parts = loaded.iter().flat_map(|loaded| loaded.parts());
        let parts = parts.filter(|part| !part.part.tests.is_empty());
        let parts_with_tests: Vec<_> = parts.cloned().collect();
        let has_own_tests = loaded.is_ok_and(|loaded| !loaded.spec.tests.is_empty());
        if !has_own_tests && parts_with_tests.is_empty() {
            self.report_failure(None);
            return Outcome::Idle("the spec has no tests");
        }
        let spec_to_test = Some((document.revision_id(), version));
        if self.tested_spec == spec_to_test {
            return Outcome::Done;
        }

        let started = Instant::now();
        let result = self.run_tests(&document, &parts_with_tests).await;
        let interval = started.elapsed() * INTERVAL_PER_RUN_TIME;
        self.next_run = started + interval.clamp(MIN_RUN_INTERVAL, MAX_RUN_INTERVAL);
        let failure = match result {
            Ok(failure) => failure,
            Err(reason) => return Outcome::Failed(reason),
        };
        self.tested_spec = spec_to_test;
        if let Some(failure) = &failure {
            let (revision, author) = (document.revision(), &document.header().author);
            tracing::warn!(%revision, author, fault = failure, "the current spec fails a routing test");
        }
        self.report_failure(failure);
        Outcome::Done
    }
}
