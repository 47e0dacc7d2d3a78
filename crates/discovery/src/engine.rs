//! Runs the sources of a spec on the leader and computes the fleet's endpoints from their responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::{AgentPorts, Endpoints, NodeId, Spec};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::answer::{Answer, SourceError};
use crate::judge::{Judge, Judgement};
use crate::query::Query;
use crate::source::{Answers, Reading, Source, SourceSettings};
use crate::states::SourceStates;
use crate::status::{Status, status};
use crate::wanted;

/// A factory that creates the [`Source`] for a query.
pub trait Launch: Send + Sync + 'static {
    /// Creates a source without starting it.
    ///
    /// # Errors
    /// Fails if the agent configuration lacks a setting that the query needs.
    fn source(
        &self,
        query: &Query,
        settings: SourceSettings,
    ) -> Result<Box<dyn Source>, SourceError>;
}

/// The owner of a spec's running sources and their latest results. Dropping the engine stops all sources.
pub struct Engine {
    fleet: String,
    launch: Arc<dyn Launch>,
    spec: Spec,
    judge: Judge,
    states: SourceStates,
    running: BTreeMap<Query, Running>,
    told: Arc<Notify>,
    judgement: Judgement,
}

/// A handle to a source task.
struct Running {
    reading: watch::Receiver<Option<Reading>>,
    /// The [`SourceUpdate::count`] of the last recorded update.
    heard: u64,
    interval: Duration,
    /// Stops the source when dropped.
    _stop: DropGuard,
}

impl Engine {
    /// Creates an engine with an empty spec and no sources.
    pub fn new(fleet: impl Into<String>, factory: Arc<dyn Launch>) -> Self {
        let fleet = fleet.into();
        Self {
            judge: Judge::new(fleet.clone()),
            fleet,
            launch: factory,
            spec: Spec::default(),
            states: SourceStates::default(),
            running: BTreeMap::new(),
            told: Arc::new(Notify::new()),
            judgement: Judgement::default(),
        }
    }

    /// Replaces the spec. Sources that the new spec still needs keep running.
    pub fn set_spec(&mut self, spec: &Spec) {
        self.spec = spec.clone();
        self.told.notify_one();
    }

    /// Sets the agents' listening addresses. Servers at these addresses are rejected.
    pub fn set_agents(&mut self, agents: AgentPorts) {
        self.judge.agents = agents;
    }

    /// Records the result that `node` got from its local Docker engine.
    pub fn publish(&mut self, node: NodeId, result: Result<Answer, SourceError>) {
        let state = self.states.containers.entry(node).or_default();
        state.note(Reading {
            count: state.count + 1,
            at: Instant::now(),
            result,
        });
        self.told.notify_one();
    }

    /// Clears the containers of a removed node, as if it had published an empty response.
    pub fn forget(&mut self, node: &NodeId) {
        self.publish(node.clone(), Ok(Answer::default()));
    }

    /// Approves the deferred removals of `name`, which is a backend or [`crate::evaluator::SERVICES`]. Returns whether
    /// any removals were deferred.
    pub fn confirm(&mut self, name: &str) -> bool {
        let state = self.judgement.backends.get(name);
        let is_deferred = matches!(state, Some(crate::judge::BackendState::Held(_)));
        if is_deferred {
            self.judge.confirm(name);
            self.told.notify_one();
        }
        is_deferred
    }

    /// Completes when the evaluation may have changed. This method is cancel safe.
    pub async fn changed(&self) {
        self.told.notified().await;
    }

    /// Computes the endpoints that should replace `current`.
    ///
    /// This method starts and stops sources, so it must be called within a tokio runtime.
    pub fn decide(&mut self, current: &Endpoints) -> &Judgement {
        self.listen();
        self.ask(current);
        let now = Instant::now();
        self.judgement = self.judge.judge(&self.spec, &self.states, current, now);
        let endpoints = self.judgement.endpoints.clone();
        self.ask(&endpoints);
        &self.judgement
    }

    /// Returns the status of all sources and backends as of the last evaluation.
    pub fn status(&self) -> Status {
        status(&self.spec, &self.fleet, &self.states, &self.judgement)
    }

    /// Records the updates that have arrived since the last call.
    fn listen(&mut self) {
        for (query, running) in &mut self.running {
            let update = running.reading.borrow_and_update().clone();
            let Some(update) = update.filter(|update| update.count > running.heard) else {
                continue;
            };
            running.heard = update.count;
            self.states
                .asked
                .entry(query.clone())
                .or_default()
                .note(update);
        }
    }

    /// Starts missing sources and stops those that are no longer needed.
    fn ask(&mut self, endpoints: &Endpoints) {
        let queries = wanted::queries(&self.spec, &endpoints.services, &self.fleet);
        let interval = self.spec.discovery.poll_interval.duration();
        let is_needed = |query: &Query, running: &Running| {
            queries.contains(query) && running.interval == interval
        };
        self.running
            .retain(|query, running| is_needed(query, running));
        self.states.keep(&queries);
        for query in queries {
            // The nodes publish their containers, so the leader runs no Docker source.
            if query != Query::Docker && !self.running.contains_key(&query) {
                self.start(query, interval);
            }
        }
    }

    fn start(&mut self, query: Query, interval: Duration) {
        let stop = CancellationToken::new();
        let (sender, updates) = Answers::new(stop.clone());
        let sender = sender.telling(Arc::clone(&self.told));
        let settings = SourceSettings {
            interval,
            ..SourceSettings::default()
        };
        match self.launch.source(&query, settings) {
            Ok(source) => {
                tracing::info!(source = %query, "starting discovery source");
                tokio::spawn(source.run(sender));
            }
            Err(error) => sender.put(Err(error)),
        }
        let running = Running {
            reading: updates,
            heard: 0,
            interval,
            _stop: stop.drop_guard(),
        };
        self.running.insert(query, running);
    }
}

#[cfg(test)]
#[path = "engine_tests.rs"]
mod tests;
