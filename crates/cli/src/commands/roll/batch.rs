//! Processes one batch of servers: drain, maintenance, command, health checks and return to service.

use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::v1::ServerState;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Roll;
use super::command::{self, Subject};
use super::events::Event;
use super::sighting::Sighting;
use crate::failure::{Exit, Failure};

const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// The minimum time for requests that arrived just before maintenance to complete.
const LAST_REQUESTS: Duration = Duration::from_secs(5);

/// The reason why a roll stops early.
pub(super) enum Stopped {
    /// The servers that failed, each with the reason.
    Failed(Vec<(String, String)>),
    /// Taking more servers out of service would be unsafe.
    Refused(Failure),
    /// The user interrupted the roll.
    Asked,
    /// A request to the fleet failed or did not take effect.
    Broken(Failure),
}

impl From<Failure> for Stopped {
    fn from(failure: Failure) -> Self {
        Self::Broken(failure)
    }
}

impl Stopped {
    pub(super) fn exit(&self) -> Exit {
        match self {
            Self::Failed(_) | Self::Asked => Exit::Failed,
            Self::Refused(failure) | Self::Broken(failure) => failure.exit,
        }
    }
}

impl fmt::Display for Stopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(failed) => {
                let lines: Vec<_> = failed
                    .iter()
                    .map(|(server, reason)| format!("{server}: {reason}"))
                    .collect();
                f.write_str(&lines.join("\n"))
            }
            Self::Refused(failure) | Self::Broken(failure) => failure.fmt(f),
            Self::Asked => f.write_str("interrupted"),
        }
    }
}

/// The result of waiting for a condition on several servers.
enum Waited {
    /// All servers meet the condition.
    All,
    /// The servers that did not meet the condition in time, each with the reason.
    Late(Vec<(String, String)>),
    Asked,
}

impl Roll<'_> {
    /// Takes `batch` out of service, runs the command for each server, and returns them to service. `before` is the
    /// backend's state before the batch.
    pub(super) async fn batch(
        &mut self,
        batch: &[String],
        before: &Sighting,
    ) -> Result<(), Stopped> {
        let mut newly_drained = Vec::new();
        for server in batch {
            // Write the journal first: restoring a server unnecessarily is harmless, but forgetting a drained server is
            // not.
            let is_new = !self.journal.record.out.contains(server);
            if is_new {
                self.journal
                    .note(|record| record.out.push(server.clone()))?;
                newly_drained.push(server.clone());
            }
            // A server that an earlier run left in maintenance stays there, because draining would admit sticky
            // sessions again.
            if is_new || !before.open(server).is_empty() {
                self.set(server, ServerState::Drain).await?;
                self.events.tell(&Event::Draining { server })?;
            }
        }
        if let Some(stop_reason) = self.closed(batch).await? {
            self.put_back(&newly_drained).await?;
            return Err(stop_reason);
        }
        let mut failed = Vec::new();
        let succeeded = self.commands(batch, &mut failed).await?;
        let healthy = self.sound(&succeeded, &mut failed).await?;
        self.ready(&healthy, &mut failed).await?;
        let replaced = self.replaced(&succeeded).await?;
        for (server, reason) in &failed {
            self.events.tell(&Event::Failed { server, reason })?;
        }
        if !failed.is_empty() {
            return Err(Stopped::Failed(failed));
        }
        self.successors(&replaced, before).await
    }

    /// Waits for the sessions of draining servers to close, and then puts the servers into maintenance. Returns the
    /// reason if the roll must stop.
    ///
    /// A draining server still receives sticky sessions. In maintenance, those clients move to another server.
    async fn closed(&mut self, batch: &[String]) -> Result<Option<Stopped>, Failure> {
        let timeout = self.journal.record.plan.drain_timeout;
        let deadline = Instant::now() + timeout;
        let sessions = |snapshot: &Sighting, server: &str| match snapshot.sessions(server) {
            0 => None,
            sessions => Some(format!("{sessions} sessions")),
        };
        let outcome = self
            .wait(
                "waiting for sessions to close",
                batch,
                timeout,
                true,
                |snapshot, server| match snapshot.sending(server).join(", ") {
                    sending if !sending.is_empty() => {
                        Some(format!("still receiving traffic from {sending}"))
                    }
                    _ => sessions(snapshot, server),
                },
            )
            .await;
        if matches!(outcome, Waited::Asked) {
            return Ok(Some(Stopped::Asked));
        }
        for server in batch {
            self.set(server, ServerState::Maint).await?;
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        let outcome = self
            .wait(
                "waiting for maintenance",
                batch,
                remaining.max(LAST_REQUESTS),
                true,
                |snapshot, server| match snapshot.open(server).join(", ") {
                    reachable if !reachable.is_empty() => Some(format!("not yet in maintenance on {reachable}")),
                    _ => sessions(snapshot, server),
                },
            )
            .await;
        if matches!(outcome, Waited::Asked) {
            return Ok(Some(Stopped::Asked));
        }
        // The wait may have timed out because a load balancer did not respond or did not apply the override.
        let snapshot = match self.hands.see().await {
            Ok(snapshot) => snapshot,
            Err(failure) => return Ok(Some(Stopped::Broken(failure))),
        };
        let mut reachable = batch.iter().filter(|server| !snapshot.open(server).is_empty());
        if let Some(server) = reachable.next() {
            let lbs = snapshot.open(server).join(", ");
            let message = format!(
                "{server} is still not in maintenance on {lbs} after {timeout:?}, and may receive traffic"
            );
            let failure = Failure::new(Exit::Unreachable, message);
            return Ok(Some(Stopped::Broken(failure)));
        }
        for server in batch {
            let sessions = snapshot.sessions(server);
            self.events.tell(&Event::Drained { server, sessions })?;
        }
        Ok(None)
    }

    /// Returns servers to service whose command has not run. Callers exclude servers that an earlier run left out of
    /// service.
    async fn put_back(&mut self, batch: &[String]) -> Result<(), Failure> {
        for server in batch {
            self.set(server, ServerState::Ready).await?;
            self.journal
                .note(|record| record.out.retain(|out| out != server))?;
            self.events.tell(&Event::PutBack { server })?;
        }
        Ok(())
    }

    /// Runs the command concurrently for all servers in `batch`, and returns those for which it succeeded.
    async fn commands(
        &mut self,
        batch: &[String],
        failed: &mut Vec<(String, String)>,
    ) -> Result<Vec<String>, Failure> {
        let snapshot = self.hands.see().await?;
        let plan = self.journal.record.plan.clone();
        let targets: Vec<_> = batch
            .iter()
            .map(|server| self.subject(server, &snapshot))
            .collect();
        for target in &targets {
            self.events.tell(&Event::Running {
                server: &target.server,
                command: &target.fill(&plan.command),
            })?;
        }
        let (output, mut lines) = mpsc::channel::<command::Line>(64);
        let events = self.events;
        let printer_task = tokio::spawn(async move {
            while let Some(line) = lines.recv().await {
                events.tell(&Event::Output {
                    server: &line.server,
                    stream: line.stream,
                    line: &line.text,
                })?;
            }
            Ok::<(), Failure>(())
        });
        let runs = targets.iter().map(|target| {
            let (output, kill) = (output.clone(), self.interrupt.kills());
            let start = Instant::now();
            let timeout = plan.command_timeout;
            let argv = &plan.command;
            async move {
                let result = command::run(target, argv, timeout, output, kill).await;
                (result, start.elapsed().as_secs_f64())
            }
        });
        let results = join_all(runs).await;
        drop(output);
        let _ = printer_task.await;
        let mut succeeded = Vec::new();
        for (server, (result, seconds)) in batch.iter().zip(results) {
            match result {
                Ok(()) => {
                    self.events.tell(&Event::Ran { server, seconds })?;
                    succeeded.push(server.clone());
                }
                Err(reason) => failed.push((server.clone(), reason)),
            }
        }
        Ok(succeeded)
    }

    fn subject(&self, server: &str, snapshot: &Sighting) -> Subject {
        let (address, port) = snapshot.address(server);
        Subject {
            server: server.to_owned(),
            address,
            port,
            backend: self.backend.to_owned(),
        }
    }

    /// Keeps `servers` in maintenance for the settle time, and then sets them to drain, because maintenance disables
    /// health checks. Returns the servers whose checks pass or that no longer exist.
    async fn sound(
        &mut self,
        servers: &[String],
        failed: &mut Vec<(String, String)>,
    ) -> Result<Vec<String>, Failure> {
        if servers.is_empty() {
            return Ok(Vec::new());
        }
        let plan = &self.journal.record.plan;
        let (settle, timeout) = (plan.settle, plan.up_timeout);
        tokio::time::sleep(settle).await;
        for server in servers {
            self.set_if_there(server, ServerState::Drain).await?;
        }
        let outcome = self
            .wait(
                "waiting for health checks to pass",
                servers,
                timeout,
                false,
                |snapshot, server| match (
                    snapshot.unchecked(server).as_slice(),
                    snapshot.failing(server).as_slice(),
                ) {
                    ([], []) => None,
                    ([], lbs) => Some(format!("health checks are failing on {}", lbs.join(", "))),
                    (lbs, _) => Some(format!("still in maintenance on {}", lbs.join(", "))),
                },
            )
            .await;
        Ok(split(servers, outcome, failed))
    }

    /// Sets `servers` to ready, and waits until every load balancer reports them up. Servers that do not come up are
    /// drained again.
    async fn ready(
        &mut self,
        servers: &[String],
        failed: &mut Vec<(String, String)>,
    ) -> Result<(), Failure> {
        if servers.is_empty() {
            return Ok(());
        }
        for server in servers {
            self.set_if_there(server, ServerState::Ready).await?;
        }
        let timeout = self.journal.record.plan.up_timeout;
        let outcome = self
            .wait(
                "waiting until up on all load balancers",
                servers,
                timeout,
                false,
                |snapshot, server| {
                    let up = snapshot.up(server).join(", ");
                    (snapshot.has(server) && !snapshot.is_up(server)).then(|| match up.as_str() {
                        "" => "not up on any load balancer".to_owned(),
                        up => format!("up only on {up}"),
                    })
                },
            )
            .await;
        let mut pending = Vec::new();
        let snapshot = self.hands.see().await?;
        for server in split(servers, outcome, &mut pending) {
            if snapshot.has(&server) {
                self.done(&server)?;
                self.events.tell(&Event::Up { server: &server })?;
            }
        }
        for (server, _) in &pending {
            self.set_if_there(server, ServerState::Drain).await?;
        }
        failed.append(&mut pending);
        Ok(())
    }

    fn done(&mut self, server: &String) -> Result<(), Failure> {
        self.journal.note(|record| {
            record.out.retain(|out| out != server);
            record.done.push(server.clone());
        })
    }

    /// Marks as done, and returns, those of `servers` that no load balancer has any more, because the command replaced
    /// them.
    pub(super) async fn replaced(&mut self, servers: &[String]) -> Result<Vec<String>, Failure> {
        if servers
            .iter()
            .all(|server| !self.journal.record.out.contains(server))
        {
            return Ok(Vec::new());
        }
        let snapshot = self.hands.see().await?;
        let mut replaced = Vec::new();
        for server in servers.iter().filter(|server| !snapshot.has(server)) {
            // Clear the override, which would otherwise apply to a new server with the same name.
            self.set_if_there(server, ServerState::Ready).await?;
            self.done(server)?;
            self.events.tell(&Event::Replaced { server })?;
            replaced.push(server.clone());
        }
        Ok(replaced)
    }

    /// Waits until as many new servers are up as were replaced, so that the next safety check sees the backend at full
    /// strength.
    async fn successors(&mut self, replaced: &[String], before: &Sighting) -> Result<(), Stopped> {
        let timeout = self.journal.record.plan.up_timeout;
        let outcome = self
            .wait(
                "waiting for a replacement server",
                replaced,
                timeout,
                true,
                |snapshot, _| {
                    let new = snapshot.names().iter().filter(|name| !before.has(name));
                    let up = new.filter(|name| snapshot.is_up(name)).count();
                    let is_complete = up >= replaced.len();
                    (!is_complete).then(|| "no replacement server is up".to_owned())
                },
            )
            .await;
        match outcome {
            Waited::All => Ok(()),
            Waited::Asked => Err(Stopped::Asked),
            Waited::Late(pending) => Err(Stopped::Failed(pending)),
        }
    }

    /// Sets a server's state, and ignores the error if the server no longer exists.
    async fn set_if_there(&mut self, server: &str, state: ServerState) -> Result<(), Failure> {
        let Err(failure) = self.set(server, state).await else {
            return Ok(());
        };
        match self.hands.see().await {
            Ok(snapshot) if !snapshot.has(server) => Ok(()),
            _ => Err(failure),
        }
    }

    /// Polls until `pending_reason` returns `None` for all `servers`.
    async fn wait(
        &mut self,
        label: &str,
        servers: &[String],
        timeout: Duration,
        is_interruptible: bool,
        pending_reason: impl Fn(&Sighting, &str) -> Option<String>,
    ) -> Waited {
        let deadline = Instant::now() + timeout;
        if servers.is_empty() {
            return Waited::All;
        }
        let mut progress = self.events.wait(format!("{}: {label}", servers.join(", ")));
        loop {
            let pending: Vec<_> = match tokio::time::timeout_at(deadline, self.hands.see()).await {
                Ok(Ok(snapshot)) => servers
                    .iter()
                    .filter_map(|server| Some((server.clone(), pending_reason(&snapshot, server)?)))
                    .collect(),
                Ok(Err(failure)) => every(servers, &failure.to_string()),
                Err(_) => every(servers, "timed out waiting for a response"),
            };
            if pending.is_empty() {
                return Waited::All;
            }
            if is_interruptible && self.interrupt.is_asked() {
                return Waited::Asked;
            }
            if Instant::now() + LOOK_AGAIN >= deadline {
                return Waited::Late(pending);
            }
            let reasons = pending
                .iter()
                .map(|(server, reason)| format!("{server}: {reason}"));
            progress.say(reasons.collect::<Vec<_>>().join("; "));
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }
}

fn every(servers: &[String], reason: &str) -> Vec<(String, String)> {
    let pairs = servers
        .iter()
        .map(|server| (server.clone(), reason.to_owned()));
    pairs.collect()
}

/// Returns the servers that met a wait's condition, and appends the others to `failed`.
fn split(servers: &[String], outcome: Waited, failed: &mut Vec<(String, String)>) -> Vec<String> {
    let pending = match outcome {
        Waited::All | Waited::Asked => Vec::new(),
        Waited::Late(pending) => pending,
    };
    let is_pending = |server: &&String| pending.iter().any(|(name, _)| name == *server);
    let succeeded = servers
        .iter()
        .filter(|server| !is_pending(server))
        .cloned()
        .collect();
    failed.extend(pending);
    succeeded
}
