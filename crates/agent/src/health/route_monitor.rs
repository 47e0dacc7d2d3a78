//! The loop that has HAProxy say whether requests still take the ways that the tests of the fleet's spec want.
//!
//! Who applies a spec is refused where they do not. But callers who know no tests are not, nor who goes back to an earlier spec or says so:
//! then it is told here. One load balancer asks for all of them.

use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Cluster, View};
use hafleet_dataplane::{Renderer, SpecOrigin};
use hafleet_model::report::MachineTrouble;
use hafleet_model::{Document, DocumentKind, Stamp};
use hafleet_state::{Activation, Outcome, Pace, Reconcile, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

/// Each spec is asked about once; the timer is for an HAProxy that could not be asked.
pub(crate) const PACE: Pace = Pace::every_ms(60_000).backoff_ms(5_000, 300_000);
/// Programs may change the spec more often than there is anything to see.
const BETWEEN: Duration = Duration::from_secs(3);

/// Asks this node's HAProxy, if it is the one to ask.
pub(crate) struct WaysLoop {
    cluster: Cluster,
    renderer: Renderer,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    /// Whether it was the one to ask when it last looked.
    asks: bool,
    /// The spec that was asked about last, and when.
    asked: Option<Stamp>,
    last: Instant,
    told: Option<String>,
}

impl WaysLoop {
    pub(crate) fn new(cluster: Cluster, renderer: Renderer) -> Self {
        Self {
            renderer,
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            cluster,
            asks: false,
            asked: None,
            last: Instant::now(),
            told: None,
        }
    }

    fn tell(&mut self, words: Option<String>) {
        if self.told == words {
            return;
        }
        self.told.clone_from(&words);
        self.cluster.report(|report| match words {
            Some(words) => drop(report.troubles.insert(MachineTrouble::Ways, words)),
            None => drop(report.troubles.remove(&MachineTrouble::Ways)),
        });
    }

    /// Which request of the tests takes another way, as `URL: how`; none where all are right.
    async fn fault(&self, document: &Document) -> Result<Option<String>, String> {
        let candidate = self.renderer.read(document.body(), SpecOrigin::Stored);
        let candidate = candidate.map_err(|failure| failure.to_string())?;
        let (faults, _) = candidate
            .judge(&self.renderer.inspector)
            .await
            .map_err(|failure| failure.to_string())?;
        Ok(faults.into_iter().next().map(|fault| fault.message))
    }
}

/// Whether this node is the first of the live load balancers.
fn is_first(view: &View) -> bool {
    let balancers = view.live().filter(|member| !member.report.is_witness);
    let first = balancers.min_by(|one, other| one.report.id.cmp(&other.report.id));
    first.is_some_and(|member| member.is_self)
}

impl Reconcile for WaysLoop {
    const NAME: &'static str = "tests of routes";

    async fn changed(&mut self) {
        let asks = self.asks;
        tokio::select! {
            Ok(()) = self.spec.changed() => {}
            () = watch_for(&mut self.view, |view| is_first(view) != asks) => {}
        }
        tokio::time::sleep_until(self.last + BETWEEN).await;
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        self.asks = is_first(&self.view.borrow_and_update());
        let document = self.spec.borrow_and_update().clone();
        let Some(document) = document.filter(|_| self.asks) else {
            self.asked = None;
            self.tell(None);
            return Outcome::Inert("another load balancer runs the tests, or there is no spec");
        };
        let loaded = self.renderer.fleet.specs.read(&document);
        if !loaded.is_ok_and(|loaded| !loaded.spec.tests.is_empty()) {
            self.tell(None);
            return Outcome::Inert("the spec has no tests");
        }
        if self.asked == Some(document.stamp()) {
            return Outcome::Done;
        }
        self.last = Instant::now();
        let fault = match self.fault(&document).await {
            Ok(fault) => fault,
            Err(reason) => return Outcome::Failed(reason),
        };
        self.asked = Some(document.stamp());
        if let Some(fault) = &fault {
            let (revision, author) = (document.revision(), &document.header().author);
            tracing::warn!(%revision, author, fault, "the current spec fails a routing test");
        }
        self.tell(fault);
        Outcome::Done
    }
}
