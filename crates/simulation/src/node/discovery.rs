//! Simulates the leader's discovery task. The production [`Engine`] decides what the endpoints contain.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use hafleet_cluster::Expect;
use hafleet_cluster::leadership::Role;
use hafleet_discovery::{
    Engine, Query, ResponseSender, Source, SourceError, SourceFactory, SourceSettings,
};
use hafleet_model::{Document, DocumentKind, Endpoints, RevisionId, Term};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

use super::writes::{INTERNAL_WRITE_ID, WriteMode};
use super::{NodeProcess, to_duration};
use crate::discovery::{DiscoveryInputs, parse_spec};
use crate::plan::Millis;

/// The state of a leader for the duration of one term.
pub(super) struct DiscoveryTask {
    term: Term,
    engine: Engine,
    /// The spec that `engine` is configured with.
    spec: Option<RevisionId>,
    /// Runs the engine's sources. Its clock is paused, and has been advanced to the simulated time `now`.
    runtime: Runtime,
    now: Millis,
}

impl fmt::Debug for DiscoveryTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiscoveryTask").finish_non_exhaustive()
    }
}

impl NodeProcess {
    /// Runs one round of discovery if this node leads, and writes the endpoints if they have changed.
    pub(crate) fn discover(&mut self, inputs: &Arc<Mutex<DiscoveryInputs>>, now: Millis) {
        let Role::Leader(term) = self.view.leadership.role else {
            self.discovery = None;
            return;
        };
        if self.discovery.as_ref().is_none_or(|task| task.term != term) {
            let mut builder = Builder::new_current_thread();
            let runtime = builder.enable_time().start_paused(true).build();
            let factory = Arc::new(SimulatedSourceFactory(Arc::clone(inputs)));
            // Building a runtime without an I/O driver cannot fail.
            self.discovery = runtime.ok().map(|runtime| DiscoveryTask {
                term,
                engine: Engine::new(self.config.fleet.as_str(), self.id.clone(), factory),
                spec: None,
                runtime,
                now,
            });
        }
        let kind = DocumentKind::Endpoints;
        if self.is_behind() || self.is_writing(kind) {
            return;
        }
        let spec = self.documents.newest(DocumentKind::Spec);
        let (current, is_merged) = self.endpoints();
        let (Some(task), Some(spec)) = (&mut self.discovery, spec) else {
            return;
        };
        let spec_id = spec.revision_id();
        if task.spec.replace(spec_id) != Some(spec_id) {
            task.engine.set_spec(&parse_spec(&spec));
        }

        let desired = task.evaluate(&current, now);
        if is_merged || !current.is_equivalent(&desired) {
            self.log(|| format!("computes {} from spec {spec_id}", describe(&desired)));
            self.endpoints_spec = Some(spec_id);
            let expect = Expect::unchanged(self.documents.newest(kind).as_deref());
            let (body, mode) = (desired.body(), WriteMode::Normal);
            self.begin_conditional_write(INTERNAL_WRITE_ID, kind, expect, body, mode);
        }
    }

    /// Returns the newest endpoints merged with their conflicts, and whether a conflict has changed them.
    pub(crate) fn endpoints(&self) -> (Endpoints, bool) {
        let kind = DocumentKind::Endpoints;
        let parse = |document: &Document| Endpoints::parse(document.body()).unwrap_or_default();
        let newest = self.documents.newest(kind);
        let (mut endpoints, mut is_merged) =
            (newest.as_deref().map(parse).unwrap_or_default(), false);
        for conflict in self.documents.conflicts(kind).iter() {
            if let Ok(Some(lost)) = self.documents.revision_by_id(kind, conflict.header.id) {
                is_merged |= endpoints.merge_lost(parse(&lost));
            }
        }
        (endpoints, is_merged)
    }

    /// Returns whether a live node has a newer spec or newer overrides. `LeaderLoop` defers a real agent's round then.
    fn is_behind(&self) -> bool {
        let kinds = [DocumentKind::Spec, DocumentKind::Overrides];
        kinds.into_iter().any(|kind| {
            let local = self.documents.newest(kind).map(|local| local.revision_id());
            let mut live = self.view.live();
            live.any(|member| member.report.stored_revisions.get(&kind).copied() > local)
        })
    }
}

impl DiscoveryTask {
    /// Runs the sources until `now`, and returns the endpoints that should replace `current`.
    fn evaluate(&mut self, current: &Endpoints, now: Millis) -> Endpoints {
        let elapsed = to_duration(now - std::mem::replace(&mut self.now, now));
        self.runtime.block_on(async {
            tokio::time::sleep(elapsed).await;
            let now_ms = i64::try_from(now).unwrap_or(i64::MAX);
            self.engine.evaluate(current, now_ms).endpoints.clone()
        })
    }
}

fn describe(endpoints: &Endpoints) -> String {
    let backends = endpoints.backends.iter().map(|(backend, servers)| {
        let names: Vec<_> = servers.iter().map(|server| server.name.as_str()).collect();
        format!("{backend}: {}", names.join(" "))
    });
    format!("{{{}}}", backends.collect::<Vec<_>>().join(", "))
}

struct SimulatedSourceFactory(Arc<Mutex<DiscoveryInputs>>);

impl SourceFactory for SimulatedSourceFactory {
    fn create_source(
        &self,
        query: &Query,
        settings: SourceSettings,
    ) -> Result<Box<dyn Source>, SourceError> {
        let Query::File(path) = query else {
            return Err(SourceError::unconfigured(query.kind(), "not simulated"));
        };
        Ok(Box::new(SimulatedSource {
            inputs: Arc::clone(&self.0),
            path: path.clone(),
            settings,
        }))
    }
}

struct SimulatedSource {
    inputs: Arc<Mutex<DiscoveryInputs>>,
    path: String,
    settings: SourceSettings,
}

#[async_trait]
impl Source for SimulatedSource {
    async fn discover(&self, sender: &ResponseSender) {
        loop {
            sender.send(self.inputs.lock().read(&self.path));
            tokio::time::sleep(self.settings.interval).await;
        }
    }

    /// Replaces the default implementation, which polls its two branches in random order.
    async fn run(self: Box<Self>, sender: ResponseSender) {
        tokio::select! {
            biased;
            () = sender.stopped() => {}
            () = self.discover(&sender) => {}
        }
    }
}
