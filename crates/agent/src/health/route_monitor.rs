//! Runs the routing tests of the current spec and reports the first failure.
//!
//! A spec that fails its tests is normally rejected. It can still become current through a client that ignores tests, a
//! rollback or `--without-tests`. One load balancer runs the tests for the whole fleet.

use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Cluster, View};
use hafleet_dataplane::{Renderer, SpecOrigin};
use hafleet_model::report::NodeCondition;
use hafleet_model::{Document, DocumentKind, RevisionId};
use hafleet_state::{Activation, Outcome, Reconcile, Schedule, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

/// Each spec is tested once. The timer only retries runs that could not complete.
pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(60_000).backoff_ms(5_000, 300_000);
/// The minimum interval between test runs, because API clients may change the spec very often.
const MIN_RUN_INTERVAL: Duration = Duration::from_secs(3);

/// The control loop that runs the tests if this node is the live load balancer with the lowest ID.
pub(crate) struct RouteMonitor {
    cluster: Cluster,
    renderer: Renderer,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    /// Whether this node was the test runner in the last round.
    was_test_runner: bool,
    tested_spec: Option<RevisionId>,
    last_run: Instant,
    reported_failure: Option<String>,
}

impl RouteMonitor {
    pub(crate) fn new(cluster: Cluster, renderer: Renderer) -> Self {
        Self {
            renderer,
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            cluster,
            was_test_runner: false,
            tested_spec: None,
            last_run: Instant::now(),
            reported_failure: None,
        }
    }

    /// Gossips `failure` among the node's conditions (`troubles` in its report), or clears the condition if `None`.
    fn report_failure(&mut self, failure: Option<String>) {
        if self.reported_failure == failure {
            return;
        }
        self.reported_failure.clone_from(&failure);
        let failed_routing_test = NodeCondition::Ways;
        self.cluster.update_report(|report| match failure {
            Some(failure) => drop(report.troubles.insert(failed_routing_test, failure)),
            None => drop(report.troubles.remove(&failed_routing_test)),
        });
    }

    /// Returns the first failing test as `URL: reason`, `None` if all pass, or an error if the tests could not run.
    async fn first_failure(&self, document: &Document) -> Result<Option<String>, String> {
        let spec = self.renderer.read(document.body(), SpecOrigin::Stored);
        let spec = spec.map_err(|error| error.to_string())?;
        let (diagnostics, _uncovered_rules) = spec
            .run_tests(&self.renderer.inspector)
            .await
            .map_err(|error| error.to_string())?;
        Ok(diagnostics
            .into_iter()
            .next()
            .map(|diagnostic| diagnostic.message))
    }
}

/// Returns whether this node has the lowest ID of all live load balancers.
fn is_test_runner(view: &View) -> bool {
    let balancers = view.live().filter(|member| !member.report.is_witness);
    let lowest = balancers.min_by(|left, right| left.report.id.cmp(&right.report.id));
    lowest.is_some_and(|member| member.is_self)
}

impl Reconcile for RouteMonitor {
    const NAME: &'static str = "tests of routes";

    async fn changed(&mut self) {
        let was_test_runner = self.was_test_runner;
        tokio::select! {
            Ok(()) = self.spec.changed() => {}
            () = watch_for(&mut self.view, |view| is_test_runner(view) != was_test_runner) => {}
        }
        tokio::time::sleep_until(self.last_run + MIN_RUN_INTERVAL).await;
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let runs_tests = is_test_runner(&self.view.borrow_and_update());
        self.was_test_runner = runs_tests;
        let document = self.spec.borrow_and_update().clone();
        let Some(document) = document.filter(|_| runs_tests) else {
            self.tested_spec = None;
            self.report_failure(None);
            return Outcome::Idle("another load balancer runs the tests, or there is no spec");
        };
        let loaded = self.renderer.fleet.specs.read(&document);
        let has_tests = loaded.is_ok_and(|loaded| !loaded.spec.tests.is_empty());
        if !has_tests {
            self.report_failure(None);
            return Outcome::Idle("the spec has no tests");
        }
        if self.tested_spec == Some(document.revision_id()) {
            return Outcome::Done;
        }
        self.last_run = Instant::now();
        let failure = match self.first_failure(&document).await {
            Ok(failure) => failure,
            Err(reason) => return Outcome::Failed(reason),
        };
        self.tested_spec = Some(document.revision_id());
        if let Some(failure) = &failure {
            let (revision, author) = (document.revision(), &document.header().author);
            tracing::warn!(%revision, author, fault = failure, "the current spec fails a routing test");
        }
        self.report_failure(failure);
        Outcome::Done
    }
}
