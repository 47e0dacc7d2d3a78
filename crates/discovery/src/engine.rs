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

use hafleet_model::endpoints::VersionVector;
use hafleet_model::{AgentPorts, Endpoints, NodeId, Spec};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::bindings::{Specs, SupersededSpecs};
use crate::checks::Checks;
use crate::evaluation::{BackendState, Evaluation, Inputs};
use crate::evaluator::Evaluator;
use crate::query::Query;
use crate::response::{SourceError, SourceResponse};
use crate::source::{ResponseSender, Source, SourceSettings, SourceUpdate};
use crate::states::{SourceState, SourceStates};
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
    factory: Arc<dyn SourceFactory>,
    specs: Specs,
    agents: AgentPorts,
    checks: Checks,
    has_quorum: bool,
    evaluator: Evaluator,
    states: SourceStates,
    running: BTreeMap<Query, RunningSource>,
    /// Wakes [`Self::changed`] when `evaluation` may be outdated.
    wakeup: Arc<Notify>,
    /// The result of the last [`Self::evaluate`] call.
    evaluation: Evaluation,
    /// The changes that `evaluation` includes, or `None` before the first evaluation.
    seen: Option<VersionVector>,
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
    /// Creates an engine for the leader `node` of `fleet`.
    pub fn new(fleet: impl Into<String>, node: NodeId, factory: Arc<dyn SourceFactory>) -> Self {
        Self {
            evaluator: Evaluator::new(fleet, node),
            factory,
            specs: Specs::default(),
            agents: AgentPorts::default(),
            checks: Checks::new(),
            has_quorum: true,
            seen: None,
            states: SourceStates::default(),
            running: BTreeMap::new(),
            wakeup: Arc::new(Notify::new()),
            evaluation: Evaluation::default(),
        }
    }

    /// Replaces the spec. Sources that the new spec still needs keep running.
    pub fn set_spec(&mut self, spec: &Spec) {
        self.specs.committed = spec.clone();
        self.wakeup.notify_one();
    }

    /// Sets the `upcoming` specs, which may replace the fleet's spec, and the `superseded` ones that nodes may still run.
    /// Their sources are read too.
    pub fn set_other_specs(&mut self, upcoming: Vec<Spec>, superseded: Vec<Spec>) {
        self.specs.upcoming = upcoming;
        self.specs.superseded = SupersededSpecs::new(superseded);
        self.wakeup.notify_one();
    }

    /// Sets the current results of health checks. They are needed only for [`Evaluation::awaited_checks`].
    pub fn set_checks(&mut self, checks: Checks) {
        self.checks = checks;
    }

    /// Sets the agents' listening addresses. A discovered server that points at one of these addresses is rejected.
    pub fn set_agents(&mut self, agents: AgentPorts) {
        self.agents = agents;
    }

    /// Sets whether this leader has a quorum. Without one, polls confirm no removal in a backend with a health check.
    pub fn set_quorum(&mut self, has_quorum: bool) {
        self.has_quorum = has_quorum;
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
        let empty = SourceResponse::default();
        if self
            .states
            .containers
            .get(node)
            .and_then(SourceState::response)
            != Some(&empty)
        {
            tracing::info!(%node, "node is no longer a member; removing its containers");
            self.publish(node.clone(), Ok(empty));
        }
    }

    /// Approves a deferred mass removal of servers. Returns `false` if `name` has no deferred removal.
    ///
    /// When many servers disappear at once, the source may be faulty, so the [guard](crate::guard) defers the removal.
    /// `name` is a backend's name, or [`crate::SERVICES`] for the services that are defined in etcd.
    pub fn approve(&mut self, name: &str) -> bool {
        let status = self.evaluation.backends.get(name);
        let is_deferred =
            status.is_some_and(|status| matches!(status.state, BackendState::Deferred(_)));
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

    /// Computes the endpoints that should replace `current`. `now_ms` is the Unix time.
    ///
    /// This method starts and stops sources, so it must be called within a tokio runtime.
    pub fn evaluate(&mut self, current: &Endpoints, now_ms: i64) -> &Evaluation {
        if self
            .seen
            .as_ref()
            .is_some_and(|seen| !seen.includes(&current.seen))
        {
            // Another leader has read the sources, perhaps more recently. Only a new response may overrule that.
            self.running.clear();
            self.states = SourceStates::default();
        }
        self.record_updates();
        self.evaluation = self.evaluator.evaluate(Inputs {
            specs: &self.specs,
            states: &self.states,
            previous: current,
            agents: &self.agents,
            checks: &self.checks,
            has_quorum: self.has_quorum,
            now: Instant::now(),
            now_ms,
        });
        self.seen = Some(self.evaluation.endpoints.seen.clone());
        self.reconcile_sources();
        &self.evaluation
    }

    pub fn status(&self) -> Status {
        status(&self.states, &self.evaluation)
    }

    /// Returns the result of the last [`Self::evaluate`] call.
    pub fn evaluation(&self) -> &Evaluation {
        &self.evaluation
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
    fn reconcile_sources(&mut self) {
        let queries = &self.evaluation.queries;
        let interval = self.specs.committed.discovery.poll_interval.duration();
        self.running
            .retain(|query, running| queries.contains_key(query) && running.interval == interval);
        self.states
            .by_query
            .retain(|query, _| queries.contains_key(query));
        // The nodes publish their containers, so the leader runs no Docker source.
        let is_missing =
            |query: &&Query| **query != Query::Docker && !self.running.contains_key(query);
        let missing: Vec<_> = queries.keys().filter(is_missing).cloned().collect();
        for query in missing {
            self.start(query, interval);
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
