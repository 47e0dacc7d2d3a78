//! Runs the discovery sources of a spec on the leader and computes the fleet's endpoints from their responses.
//!
//! A *source* is a task that runs one [`Query`], such as a DNS lookup, and keeps sending its results to the engine.
//! Docker queries have no source. Instead, each node queries its own Docker daemon and *publishes* the result to the
//! leader.
//!
//! The caller waits for [`Engine::changed`], and then calls [`Engine::evaluate`] to get the new endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::{AgentPorts, Endpoints, NodeId, Spec};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::bindings;
use crate::evaluator::{Evaluation, Evaluator};
use crate::query::Query;
use crate::response::{SourceError, SourceResponse};
use crate::source::{ResponseSender, Source, SourceSettings, SourceUpdate};
use crate::states::SourceStates;
use crate::status::{Status, status};

/// Creates the [`Source`] that runs a query. The agent implements this trait, because it holds the credentials.
pub trait SourceFactory: Send + Sync + 'static {
    /// Creates a source without starting it.
    ///
    /// # Errors
    /// Fails if the agent configuration lacks a setting that the query needs.
    fn create_source(
        &self,
        query: &Query,
        settings: SourceSettings,
    ) -> Result<Box<dyn Source>, SourceError>;
}

/// The owner of a spec's running sources and their latest results. Dropping the engine stops all sources.
pub struct Engine {
    fleet: String,
    factory: Arc<dyn SourceFactory>,
    spec: Spec,
    evaluator: Evaluator,
    states: SourceStates,
    running: BTreeMap<Query, RunningSource>,
    /// Wakes [`Self::changed`] when `evaluation` may be outdated.
    wakeup: Arc<Notify>,
    /// The result of the last [`Self::evaluate`] call.
    evaluation: Evaluation,
}

struct RunningSource {
    updates: watch::Receiver<Option<SourceUpdate>>,
    /// The sequence number ([`SourceUpdate::count`]) of the last update that was recorded in `Engine::states`.
    recorded_count: u64,
    interval: Duration,
    /// Stops the source when dropped.
    _stop: DropGuard,
}

impl Engine {
    pub fn new(fleet: impl Into<String>, factory: Arc<dyn SourceFactory>) -> Self {
        let fleet = fleet.into();
        Self {
            evaluator: Evaluator::new(fleet.clone()),
            fleet,
            factory,
            spec: Spec::default(),
            states: SourceStates::default(),
            running: BTreeMap::new(),
            wakeup: Arc::new(Notify::new()),
            evaluation: Evaluation::default(),
        }
    }

    /// Replaces the spec. Sources that the new spec still needs keep running.
    pub fn set_spec(&mut self, spec: &Spec) {
        self.spec = spec.clone();
        self.wakeup.notify_one();
    }

    /// Sets the agents' listening addresses. A discovered server that points at one of these addresses is rejected.
    pub fn set_agents(&mut self, agents: AgentPorts) {
        self.evaluator.agents = agents;
    }

    /// Records the result that `node` got from its local Docker daemon.
    pub fn publish(&mut self, node: NodeId, result: Result<SourceResponse, SourceError>) {
        let state = self.states.containers.entry(node).or_default();
        state.record(SourceUpdate {
            count: state.count + 1,
            at: Instant::now(),
            result,
        });
        self.wakeup.notify_one();
    }

    /// Clears the containers of a removed node, as if it had published an empty response.
    pub fn forget(&mut self, node: &NodeId) {
        self.publish(node.clone(), Ok(SourceResponse::default()));
    }

    /// Approves a deferred mass removal of servers. Returns `false` if `name` has no deferred removal.
    ///
    /// When many servers disappear at once, the source may be faulty, so the [guard](crate::guard) defers the removal.
    /// `name` is a backend's name, or [`crate::evaluator::SERVICES`] for the services that are defined in etcd.
    pub fn approve(&mut self, name: &str) -> bool {
        let state = self.evaluation.backends.get(name);
        let is_deferred = matches!(state, Some(crate::evaluator::BackendState::Deferred(_)));
        if is_deferred {
            self.evaluator.approve(name);
            self.wakeup.notify_one();
        }
        is_deferred
    }

    /// Completes when [`Self::evaluate`] should be called again. This method is cancel safe.
    pub async fn changed(&self) {
        self.wakeup.notified().await;
    }

    /// Computes the endpoints that should replace `current`.
    ///
    /// This method starts and stops sources, so it must be called within a tokio runtime.
    pub fn evaluate(&mut self, current: &Endpoints) -> &Evaluation {
        self.record_updates();
        self.reconcile_sources(current);
        let now = Instant::now();
        self.evaluation = self
            .evaluator
            .evaluate(&self.spec, &self.states, current, now);
        let endpoints = self.evaluation.endpoints.clone();
        // Services that were just discovered in etcd may refer to host names, which need DNS sources of their own.
        self.reconcile_sources(&endpoints);
        &self.evaluation
    }

    pub fn status(&self) -> Status {
        status(&self.spec, &self.fleet, &self.states, &self.evaluation)
    }

    fn record_updates(&mut self) {
        for (query, running) in &mut self.running {
            let update = running.updates.borrow_and_update().clone();
            let Some(update) = update.filter(|update| update.count > running.recorded_count) else {
                continue;
            };
            running.recorded_count = update.count;
            self.states
                .by_query
                .entry(query.clone())
                .or_default()
                .record(update);
        }
    }

    /// Starts missing sources and stops unneeded sources. A change of the poll interval restarts every source.
    fn reconcile_sources(&mut self, endpoints: &Endpoints) {
        let queries = bindings::queries(&self.spec, &endpoints.services, &self.fleet);
        let interval = self.spec.discovery.poll_interval.duration();
        let is_needed = |query: &Query, running: &RunningSource| {
            queries.contains(query) && running.interval == interval
        };
        self.running
            .retain(|query, running| is_needed(query, running));
        self.states.retain(&queries);
        for query in queries {
            // The nodes publish their containers, so the leader runs no Docker source.
            if query != Query::Docker && !self.running.contains_key(&query) {
                self.start(query, interval);
            }
        }
    }

    fn start(&mut self, query: Query, interval: Duration) {
        let stop = CancellationToken::new();
        let (sender, updates) = ResponseSender::new(stop.clone());
        let sender = sender.with_notify(Arc::clone(&self.wakeup));
        let settings = SourceSettings {
            interval,
            ..SourceSettings::default()
        };
        match self.factory.create_source(&query, settings) {
            Ok(source) => {
                tracing::info!(source = %query, "starting discovery source");
                tokio::spawn(source.run(sender));
            }
            Err(error) => sender.send(Err(error)),
        }
        let running = RunningSource {
            updates,
            recorded_count: 0,
            interval,
            _stop: stop.drop_guard(),
        };
        self.running.insert(query, running);
    }
}

#[cfg(test)]
#[path = "engine_tests.rs"]
mod tests;
