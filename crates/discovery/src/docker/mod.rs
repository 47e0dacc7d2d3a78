//! Discovers labelled containers on this node's Docker engine.
//!
//! The source lists all containers after each relevant engine event, and once per poll interval. Events only trigger a
//! listing, so a lost event delays a change by at most one interval.

mod container;
mod engine;

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::EventMessage;
use bollard::query_parameters::{
    EventsOptionsBuilder, InspectContainerOptions, ListContainersOptionsBuilder,
};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tracing::warn;

pub use self::engine::DockerEngine;
use crate::mapping::BACKEND_LABEL;
use crate::response::{SourceError, SourceResponse};
use crate::schedule::PollSchedule;
use crate::source::{ResponseSender, Source, SourceSettings};

/// The minimum time between connections to the engine. It prevents a busy loop if the event stream closes immediately,
/// as it does behind a proxy that forbids events.
const MIN_RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the event stream must be idle before the containers are listed.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(30);

/// The limit on the total debounce time, so that continuous events cannot postpone a listing forever.
const MAX_DEBOUNCE_DELAY: Duration = Duration::from_millis(300);

const MAX_CONCURRENT_INSPECTIONS: usize = 8;

/// A new event stream replays the events of this preceding period, so that no event is lost during a reconnect.
const EVENT_OVERLAP: Duration = Duration::from_secs(2);

/// The events that can add, change or remove a server (Docker Engine API, `GET /events`).
const EVENTS: [&str; 9] = [
    "start",
    "die",
    "destroy",
    "pause",
    "unpause",
    "rename",
    "health_status",
    "connect",
    "disconnect",
];

/// A source that reports one engine's running containers with the label `hafleet.backend`.
///
/// Paused containers are listed in `SourceResponse::skipped`, and stopped containers are omitted. A container whose
/// health check is starting or failing is [out of service](crate::Readiness::OutOfService). A container has one address
/// per Docker network.
#[derive(Debug)]
pub struct DockerSource {
    engine: DockerEngine,
    settings: SourceSettings,
}

impl DockerSource {
    pub fn new(engine: DockerEngine, settings: SourceSettings) -> Self {
        Self { engine, settings }
    }

    /// Connects to the engine and sends each listing to `sender`, until a request fails.
    ///
    /// Returns `Ok` if the event stream ends, because the engine may still be running. If the engine is down, the next
    /// connection attempt reports the error.
    async fn run_session(
        &self,
        sender: &ResponseSender,
        schedule: &mut PollSchedule,
    ) -> Result<(), SourceError> {
        let docker = self.engine.connect(self.request_timeout()).await?;
        let reconnect_at = Instant::now() + MIN_RECONNECT_INTERVAL;
        let mut events = subscribe_to_events(&docker).boxed();
        loop {
            let response = self.poll(&docker).await?;
            sender.send(Ok(response));
            let next_poll = Instant::now() + schedule.after_response();
            match timeout_at(next_poll, next_change(&mut events)).await {
                // An event arrived, or the next poll is due.
                Ok(Ok(())) | Err(_) => {}
                // The engine, or a proxy in front of it, rejects the event stream.
                Ok(Err(StreamEnd::Failed(error @ Error::DockerResponseServerError { .. }))) => {
                    warn!(%error, "cannot watch events of {}; falling back to polling", self.engine);
                    events = stream::pending().boxed();
                    sleep_until(next_poll).await;
                }
                // The event stream closed or broke.
                Ok(Err(_)) => {
                    sleep_until(reconnect_at).await;
                    return Ok(());
                }
            }
        }
    }

    /// Returns the request timeout. It is at most one interval, so that every interval yields a response or an error.
    fn request_timeout(&self) -> Duration {
        self.settings.timeout.min(self.settings.interval)
    }

    async fn poll(&self, docker: &Docker) -> Result<SourceResponse, SourceError> {
        let result = timeout(self.request_timeout(), list_servers(docker)).await;
        let result = result.unwrap_or(Err(Error::RequestTimeoutError));
        result.map_err(|error| self.engine.source_error(&error))
    }
}

#[async_trait]
impl Source for DockerSource {
    async fn discover(&self, sender: &ResponseSender) {
        let mut schedule = PollSchedule::new(self.settings.interval);
        loop {
            let result = self.run_session(sender, &mut schedule).await;
            // Use the error backoff before every reconnect, even if the session returned `Ok`.
            let delay = schedule.after_error();
            if let Err(error) = result {
                sender.send(Err(error));
            }
            sleep(delay).await;
        }
    }
}

fn subscribe_to_events(docker: &Docker) -> impl Stream<Item = Result<EventMessage, Error>> + use<> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let since = now
        .unwrap_or_default()
        .saturating_sub(EVENT_OVERLAP)
        .as_secs();
    let filters = HashMap::from([
        ("type", vec!["container", "network"]),
        ("event", EVENTS.to_vec()),
    ]);
    let options = EventsOptionsBuilder::new()
        .since(&since.to_string())
        .filters(&filters)
        .build();
    docker.events(Some(options))
}

enum StreamEnd {
    Closed,
    Failed(Error),
}

/// Waits for an event, and then debounces the events that follow it.
async fn next_change<S>(events: &mut S) -> Result<(), StreamEnd>
where
    S: Stream<Item = Result<EventMessage, Error>> + Unpin,
{
    next_event(events).await?;
    let deadline = Instant::now() + MAX_DEBOUNCE_DELAY;
    while Instant::now() < deadline {
        match timeout(DEBOUNCE_DELAY, next_event(events)).await {
            Ok(event) => event?,
            Err(_) => break,
        }
    }
    Ok(())
}

async fn next_event<S>(events: &mut S) -> Result<(), StreamEnd>
where
    S: Stream<Item = Result<EventMessage, Error>> + Unpin,
{
    match events.next().await {
        Some(Ok(_)) => Ok(()),
        Some(Err(error)) => Err(StreamEnd::Failed(error)),
        None => Err(StreamEnd::Closed),
    }
}

/// Lists the containers with the backend label, then inspects each. A container that is removed meanwhile is omitted.
async fn list_servers(docker: &Docker) -> Result<SourceResponse, Error> {
    let filters = HashMap::from([("label", vec![BACKEND_LABEL])]);
    let options = ListContainersOptionsBuilder::new()
        .filters(&filters)
        .build();
    let listed = docker.list_containers(Some(options)).await?;
    let inspections = stream::iter(listed.into_iter().filter_map(|container| container.id))
        .map(|id| async move {
            let inspection = docker.inspect_container(&id, None::<InspectContainerOptions>);
            match inspection.await {
                Err(Error::DockerResponseServerError {
                    status_code: 404, ..
                }) => Ok(None),
                result => result.map(Some),
            }
        })
        .buffer_unordered(MAX_CONCURRENT_INSPECTIONS);
    let containers: Vec<_> = inspections.try_collect().await?;
    let mut response = SourceResponse::default();
    for container in containers.into_iter().flatten() {
        match container::to_server(container) {
            // The container is not running.
            None => {}
            Some(Ok(server)) => response.servers.push(server),
            Some(Err(skipped)) => response.skipped.push(skipped),
        }
    }
    response.servers.sort();
    response.skipped.sort();
    Ok(response)
}
