//! Processes one batch of servers in a *roll* (`hafleet backend roll`). A roll runs a user's command, such as a
//! deployment, for each server of a backend. Each batch is drained and put into maintenance. The roll then runs the
//! command, waits for health checks to pass, and returns the servers to service.
//!
//! The *journal* file lists the servers that are out of service or done, so that a roll can resume.

use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::v1::ServerState;
use hafleet_query::checks::pluralize;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Roll;
use super::command::{self, CommandTarget};
use super::events::Event;
use super::snapshot::BackendSnapshot;
use crate::failure::{Exit, Failure};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The minimum wait for sessions to close after a server enters maintenance, even if the drain timeout has expired.
/// This lets requests that arrived at the last moment complete.
const MIN_MAINTENANCE_WAIT: Duration = Duration::from_secs(5);

/// In a backend with traffic, an updated server is on *probation* until it has responded to this many requests. The agents
/// need time to eject a server that passes its health checks but fails requests, and they eject only a few.
const PROBATION_SUCCESSES: i64 = 5;
const MAX_PROBATION: Duration = Duration::from_secs(20);

/// A server whose command failed, or that has not reached the state that the roll is waiting for.
pub(super) struct ServerFailure {
    server: String,
    reason: String,
}

impl ServerFailure {
    fn new(server: &str, reason: String) -> Self {
        Self {
            server: server.to_owned(),
            reason,
        }
    }
}

impl fmt::Display for ServerFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.server, self.reason)
    }
}

/// The effect of Ctrl-C on a wait. The waits that return a server to service use `KeepWaiting`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnInterrupt {
    Stop,
    KeepWaiting,
}

pub(super) enum StopReason {
    ServersFailed(Vec<ServerFailure>),
    /// Taking more servers out of service would be unsafe.
    Unsafe(Failure),
    Interrupted,
    /// A request to the fleet failed or did not take effect.
    FleetError(Failure),
}

impl From<Failure> for StopReason {
    fn from(failure: Failure) -> Self {
        Self::FleetError(failure)
    }
}

impl StopReason {
    pub(super) fn exit(&self) -> Exit {
        match self {
            Self::ServersFailed(_) | Self::Interrupted => Exit::Failed,
            Self::Unsafe(failure) | Self::FleetError(failure) => failure.exit,
        }
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ServersFailed(failed) => {
                let lines: Vec<_> = failed.iter().map(ToString::to_string).collect();
                f.write_str(&lines.join("\n"))
            }
            Self::Unsafe(failure) | Self::FleetError(failure) => failure.fmt(f),
            Self::Interrupted => f.write_str("interrupted"),
        }
    }
}

enum WaitOutcome {
    Satisfied,
    /// Lists the servers that did not meet the condition in time.
    TimedOut(Vec<ServerFailure>),
    Interrupted,
}

enum QuiesceOutcome {
    ReadyForCommands,
    RestoreAndStop(StopReason),
}

impl Roll<'_> {
    /// Takes the servers in `batch` out of service, runs the command for each, and returns the servers to service.
    /// `before` is the backend's state before the batch.
    pub(super) async fn run_batch(
        &mut self,
        batch: &[String],
        before: &BackendSnapshot,
    ) -> Result<(), StopReason> {
        let mut newly_drained = Vec::new();
        for server in batch {
            // Write the journal before draining. Otherwise, after a crash, the resumed roll would not know that it had
            // drained the server, and would never return the server to service.
            let is_newly_out = !self.journal.record.out_of_service.contains(server);
            if is_newly_out {
                self.journal
                    .update(|record| record.out_of_service.push(server.clone()))?;
                newly_drained.push(server.clone());
            }
            // A resumed roll may find the server still in maintenance. Keep that state, because switching to drain
            // would let sticky sessions reach the server again.
            let was_left_in_maintenance =
                !is_newly_out && before.not_in_maintenance_on(server).is_empty();
            if !was_left_in_maintenance {
                self.set_state(server, ServerState::Drain).await?;
                self.events.emit(&Event::Draining { server })?;
            }
        }

        if let QuiesceOutcome::RestoreAndStop(stop_reason) = self.quiesce(batch).await? {
            self.restore(&newly_drained).await?;
            return Err(stop_reason);
        }

        // Each step appends the servers that fail to `failed`, and the next step continues with the others.
        let mut failed = Vec::new();
        let succeeded = self.run_commands(batch, &mut failed).await?;
        let healthy = self.wait_until_healthy(&succeeded, &mut failed).await?;
        self.return_to_service(&healthy, &mut failed).await?;
        let replaced = self.complete_replaced(&succeeded).await?;
        for ServerFailure { server, reason } in &failed {
            self.events.emit(&Event::Failed { server, reason })?;
        }
        if !failed.is_empty() {
            return Err(StopReason::ServersFailed(failed));
        }
        self.wait_for_replacements(&replaced, before).await
    }

    /// Waits for the sessions of draining servers to close, and then puts the servers into maintenance. Maintenance is
    /// needed because a draining server still receives sticky sessions. Neither state reaches old HAProxy processes, so
    /// this method also waits for their idle client connections, each of which can send another request.
    ///
    /// Sessions that outlast the drain timeout do not stop the roll. If this method returns `Err` rather than
    /// `RestoreAndStop`, the servers stay out of service.
    async fn quiesce(&mut self, batch: &[String]) -> Result<QuiesceOutcome, Failure> {
        let timeout = self.journal.record.plan.drain_timeout;
        let deadline = Instant::now() + timeout;
        let outcome = self
            .wait_for(
                "waiting for sessions to close",
                batch,
                timeout,
                OnInterrupt::Stop,
                reason_not_drained,
            )
            .await;
        if matches!(outcome, WaitOutcome::Interrupted) {
            return Ok(QuiesceOutcome::RestoreAndStop(StopReason::Interrupted));
        }

        for server in batch {
            self.set_state(server, ServerState::Maint).await?;
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        let outcome = self
            .wait_for(
                "waiting for maintenance",
                batch,
                remaining.max(MIN_MAINTENANCE_WAIT),
                OnInterrupt::Stop,
                reason_not_quiesced,
            )
            .await;
        if matches!(outcome, WaitOutcome::Interrupted) {
            return Ok(QuiesceOutcome::RestoreAndStop(StopReason::Interrupted));
        }

        // The wait may have timed out. Open sessions are acceptable then, but each server must be in maintenance on
        // every load balancer.
        let snapshot = match self.fleet.snapshot().await {
            Ok(snapshot) => snapshot,
            Err(failure) => {
                return Ok(QuiesceOutcome::RestoreAndStop(StopReason::FleetError(
                    failure,
                )));
            }
        };
        let lagging_server = batch
            .iter()
            .find(|server| !snapshot.not_in_maintenance_on(server).is_empty());
        if let Some(server) = lagging_server {
            let load_balancers = snapshot.not_in_maintenance_on(server).join(", ");
            let message = format!(
                "{server} is still not in maintenance on {load_balancers} after {timeout:?}, and may receive traffic"
            );
            let failure = Failure::new(Exit::Unreachable, message);
            return Ok(QuiesceOutcome::RestoreAndStop(StopReason::FleetError(
                failure,
            )));
        }
        // With little traffic, an ejection may come after the probation.
        let updated = self.journal.record.done.iter();
        let ejected = Vec::from_iter(updated.filter_map(|server| ejection(&snapshot, server)));
        if !ejected.is_empty() {
            return Ok(QuiesceOutcome::RestoreAndStop(StopReason::ServersFailed(
                ejected,
            )));
        }
        for server in batch {
            let sessions = snapshot.sessions(server);
            self.events.emit(&Event::Drained { server, sessions })?;
            if let Some(reason) = &snapshot.old_process_exposure(server) {
                self.events
                    .emit(&Event::StillReachable { server, reason })?;
            }
        }
        Ok(QuiesceOutcome::ReadyForCommands)
    }

    /// Puts the servers in `batch` back in service without running their command. Pass only servers that this run has
    /// drained. The command may already have changed a server that an earlier run left out of service.
    async fn restore(&mut self, batch: &[String]) -> Result<(), Failure> {
        for server in batch {
            self.set_state(server, ServerState::Ready).await?;
            self.journal
                .update(|record| record.out_of_service.retain(|out| out != server))?;
            self.events.emit(&Event::Restored { server })?;
        }
        Ok(())
    }

    /// Runs the command concurrently for all servers in `batch`. Returns the servers whose command succeeded.
    async fn run_commands(
        &mut self,
        batch: &[String],
        failed: &mut Vec<ServerFailure>,
    ) -> Result<Vec<String>, Failure> {
        let snapshot = self.fleet.snapshot().await?;
        let plan = self.journal.record.plan.clone();
        let targets: Vec<_> = batch
            .iter()
            .map(|server| self.command_target(server, &snapshot))
            .collect();
        for target in &targets {
            self.events.emit(&Event::Running {
                server: &target.server,
                command: &target.expand(&plan.command),
            })?;
        }

        let (output, mut lines) = mpsc::channel::<command::OutputLine>(64);
        let events = self.events;
        let printer_task = tokio::spawn(async move {
            while let Some(line) = lines.recv().await {
                events.emit(&Event::Output {
                    server: &line.server,
                    stream: line.stream,
                    line: &line.text,
                })?;
            }
            Ok::<(), Failure>(())
        });

        let runs = targets.iter().map(|target| {
            let output = output.clone();
            let kill = self.interrupt.kill_signal();
            let start = Instant::now();
            let timeout = plan.command_timeout;
            let argv = &plan.command;
            async move {
                let result = command::run(target, argv, timeout, output, kill).await;
                (result, start.elapsed().as_secs_f64())
            }
        });
        let results = join_all(runs).await;
        // The printer task exits once all senders are dropped. A failure to print output does not fail the commands.
        drop(output);
        let _ = printer_task.await;

        let mut succeeded = Vec::new();
        for (server, (result, seconds)) in batch.iter().zip(results) {
            match result {
                Ok(()) => {
                    self.events
                        .emit(&Event::CommandSucceeded { server, seconds })?;
                    succeeded.push(server.clone());
                }
                Err(reason) => failed.push(ServerFailure::new(server, reason)),
            }
        }
        Ok(succeeded)
    }

    fn command_target(&self, server: &str, snapshot: &BackendSnapshot) -> CommandTarget {
        let (address, port) = snapshot.address(server);
        CommandTarget {
            server: server.to_owned(),
            address,
            port,
            backend: self.backend.to_owned(),
        }
    }

    /// Waits for the health checks of `servers` to pass. Returns the servers that pass or no longer exist.
    ///
    /// The servers first stay in maintenance for the `--settle` time, so that the application can start. They are then
    /// set to drain, because HAProxy runs no health checks during maintenance.
    async fn wait_until_healthy(
        &mut self,
        servers: &[String],
        failed: &mut Vec<ServerFailure>,
    ) -> Result<Vec<String>, Failure> {
        if servers.is_empty() {
            return Ok(Vec::new());
        }
        let plan = &self.journal.record.plan;
        let startup_delay = plan.settle;
        let timeout = plan.up_timeout;
        tokio::time::sleep(startup_delay).await;
        for server in servers {
            self.set_state_if_present(server, ServerState::Drain)
                .await?;
        }
        let outcome = self
            .wait_for(
                "waiting for health checks to pass",
                servers,
                timeout,
                OnInterrupt::KeepWaiting,
                reason_not_healthy,
            )
            .await;
        Ok(partition_by_outcome(servers, outcome, failed))
    }

    /// Sets `servers` to ready, and waits until every load balancer reports them up. Servers that do not come up, or
    /// that are ejected during their probation, are drained again.
    async fn return_to_service(
        &mut self,
        servers: &[String],
        failed: &mut Vec<ServerFailure>,
    ) -> Result<(), Failure> {
        if servers.is_empty() {
            return Ok(());
        }
        for server in servers {
            self.set_state_if_present(server, ServerState::Ready)
                .await?;
        }
        let timeout = self.journal.record.plan.up_timeout;
        let outcome = self
            .wait_for(
                "waiting until up on all load balancers",
                servers,
                timeout,
                OnInterrupt::KeepWaiting,
                reason_not_up,
            )
            .await;
        let mut not_up = Vec::new();
        let mut snapshot = self.fleet.snapshot().await?;
        if snapshot.has_traffic() {
            let is_on_probation = |now: &BackendSnapshot, server: &str| {
                let successes = now
                    .successes(server)?
                    .saturating_sub(snapshot.successes(server)?);
                let is_decided =
                    successes >= PROBATION_SUCCESSES || ejection(now, server).is_some();
                (!is_decided).then(|| "too few successful requests".to_owned())
            };
            let label = "waiting for the first responses";
            // A timeout does not stop the roll: all servers may share the failures.
            self.wait_for(
                label,
                servers,
                MAX_PROBATION,
                OnInterrupt::Stop,
                is_on_probation,
            )
            .await;
            snapshot = self.fleet.snapshot().await?;
        }
        for server in partition_by_outcome(servers, outcome, &mut not_up) {
            if let Some(failure) = ejection(&snapshot, &server) {
                not_up.push(failure);
            } else if snapshot.contains(&server) {
                // `complete_replaced` handles servers that no longer exist.
                self.mark_done(&server)?;
                self.events.emit(&Event::Up { server: &server })?;
            }
        }
        for ServerFailure { server, .. } in &not_up {
            self.set_state_if_present(server, ServerState::Drain)
                .await?;
        }
        failed.append(&mut not_up);
        Ok(())
    }

    fn mark_done(&mut self, server: &String) -> Result<(), Failure> {
        self.journal.update(|record| {
            record.out_of_service.retain(|out| out != server);
            record.done.push(server.clone());
        })
    }

    /// Marks each replaced server among `servers` as done, and returns those servers. The user's command may replace a
    /// server with a new one instead of updating it. A server counts as replaced if no load balancer lists it any more.
    pub(super) async fn complete_replaced(
        &mut self,
        servers: &[String],
    ) -> Result<Vec<String>, Failure> {
        // Only a server that is still recorded as out of service can have been replaced.
        let out_of_service = &self.journal.record.out_of_service;
        if !servers.iter().any(|server| out_of_service.contains(server)) {
            return Ok(Vec::new());
        }
        let snapshot = self.fleet.snapshot().await?;
        let mut replaced = Vec::new();
        for server in servers.iter().filter(|server| !snapshot.contains(server)) {
            // Clear the drain or maintenance state. It would otherwise apply to a new server with the same name.
            self.set_state_if_present(server, ServerState::Ready)
                .await?;
            self.mark_done(server)?;
            self.events.emit(&Event::Replaced { server })?;
            replaced.push(server.clone());
        }
        Ok(replaced)
    }

    /// Waits until one new server is up for each `replaced` server. Before the next batch, the roll checks that enough
    /// servers would stay in service. The new servers must be up to count in that check.
    async fn wait_for_replacements(
        &mut self,
        replaced: &[String],
        before: &BackendSnapshot,
    ) -> Result<(), StopReason> {
        let timeout = self.journal.record.plan.up_timeout;
        let outcome = self
            .wait_for(
                "waiting for a replacement server",
                replaced,
                timeout,
                OnInterrupt::Stop,
                |snapshot, _| {
                    let new_servers = snapshot
                        .names()
                        .iter()
                        .filter(|name| !before.contains(name));
                    let up_count = new_servers.filter(|name| snapshot.is_up(name)).count();
                    let is_complete = up_count >= replaced.len();
                    (!is_complete).then(|| "no replacement server is up".to_owned())
                },
            )
            .await;
        match outcome {
            WaitOutcome::Satisfied => Ok(()),
            WaitOutcome::Interrupted => Err(StopReason::Interrupted),
            WaitOutcome::TimedOut(pending) => Err(StopReason::ServersFailed(pending)),
        }
    }

    async fn set_state_if_present(
        &mut self,
        server: &str,
        state: ServerState,
    ) -> Result<(), Failure> {
        let Err(failure) = self.set_state(server, state).await else {
            return Ok(());
        };
        match self.fleet.snapshot().await {
            Ok(snapshot) if !snapshot.contains(server) => Ok(()),
            _ => Err(failure),
        }
    }

    /// Polls the backend until `pending_reason` returns `None` for all `servers`. Until then, `pending_reason`
    /// describes what a server is still waiting for. `label` is shown in the progress line.
    async fn wait_for(
        &mut self,
        label: &str,
        servers: &[String],
        timeout: Duration,
        on_interrupt: OnInterrupt,
        pending_reason: impl Fn(&BackendSnapshot, &str) -> Option<String>,
    ) -> WaitOutcome {
        let deadline = Instant::now() + timeout;
        if servers.is_empty() {
            return WaitOutcome::Satisfied;
        }
        let mut progress = self
            .events
            .progress(format!("{}: {label}", servers.join(", ")));
        loop {
            let pending: Vec<_> =
                match tokio::time::timeout_at(deadline, self.fleet.snapshot()).await {
                    Ok(Ok(snapshot)) => servers
                        .iter()
                        .filter_map(|server| {
                            let reason = pending_reason(&snapshot, server)?;
                            Some(ServerFailure::new(server, reason))
                        })
                        .collect(),
                    Ok(Err(failure)) => fail_all(servers, &failure.to_string()),
                    Err(_) => fail_all(servers, "timed out waiting for a response"),
                };
            if pending.is_empty() {
                return WaitOutcome::Satisfied;
            }
            if on_interrupt == OnInterrupt::Stop && self.interrupt.is_stop_requested() {
                return WaitOutcome::Interrupted;
            }
            if Instant::now() + POLL_INTERVAL >= deadline {
                return WaitOutcome::TimedOut(pending);
            }
            let reasons = pending.iter().map(ToString::to_string);
            progress.set_message(reasons.collect::<Vec<_>>().join("; "));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn reason_not_drained(snapshot: &BackendSnapshot, server: &str) -> Option<String> {
    let in_rotation = snapshot.in_rotation_on(server).join(", ");
    if !in_rotation.is_empty() {
        return Some(format!("still receiving traffic from {in_rotation}"));
    }
    describe_open_sessions(snapshot, server)
}

fn reason_not_quiesced(snapshot: &BackendSnapshot, server: &str) -> Option<String> {
    let lagging = snapshot.not_in_maintenance_on(server).join(", ");
    if !lagging.is_empty() {
        return Some(format!("not yet in maintenance on {lagging}"));
    }
    describe_open_sessions(snapshot, server)
}

fn describe_open_sessions(snapshot: &BackendSnapshot, server: &str) -> Option<String> {
    match snapshot.sessions(server) {
        0 => snapshot.old_process_exposure(server),
        sessions => Some(pluralize(sessions, "session")),
    }
}

/// Returns why `server` is not healthy yet, or `None` once it passes its checks everywhere or no longer exists.
fn reason_not_healthy(snapshot: &BackendSnapshot, server: &str) -> Option<String> {
    let in_maintenance = snapshot.in_maintenance_on(server);
    if !in_maintenance.is_empty() {
        return Some(format!(
            "still in maintenance on {}",
            in_maintenance.join(", ")
        ));
    }
    // `failing_on` lists each load balancer on which the server's health counter is below its maximum. That is normal
    // just after maintenance, until several checks have passed. The message therefore does not report a failure.
    let pending = snapshot.failing_on(server).join(", ");
    (!pending.is_empty()).then(|| format!("has not passed enough health checks on {pending}"))
}

/// Returns why `server` is not up yet, or `None` once it is up everywhere or no longer exists.
fn reason_not_up(snapshot: &BackendSnapshot, server: &str) -> Option<String> {
    if !snapshot.contains(server) || snapshot.is_up(server) {
        return None;
    }
    Some(match snapshot.up_on(server).join(", ").as_str() {
        "" => "not up on any load balancer".to_owned(),
        up => format!("up only on {up}"),
    })
}

fn ejection(snapshot: &BackendSnapshot, server: &str) -> Option<ServerFailure> {
    let nodes = snapshot.ejected_on(server).join(", ");
    let reason = format!("fails requests since its update, and is ejected on {nodes}");
    (!nodes.is_empty()).then(|| ServerFailure::new(server, reason))
}

fn fail_all(servers: &[String], reason: &str) -> Vec<ServerFailure> {
    servers
        .iter()
        .map(|server| ServerFailure::new(server, reason.to_owned()))
        .collect()
}

/// Returns the servers that met a wait's condition, and appends the others to `failed`.
fn partition_by_outcome(
    servers: &[String],
    outcome: WaitOutcome,
    failed: &mut Vec<ServerFailure>,
) -> Vec<String> {
    let pending = match outcome {
        // The callers wait with `OnInterrupt::KeepWaiting`, so `Interrupted` does not occur.
        WaitOutcome::Satisfied | WaitOutcome::Interrupted => Vec::new(),
        WaitOutcome::TimedOut(pending) => pending,
    };
    let is_pending = |server: &&String| pending.iter().any(|failure| failure.server == **server);
    let succeeded = servers
        .iter()
        .filter(|server| !is_pending(server))
        .cloned()
        .collect();
    failed.extend(pending);
    succeeded
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn draining_server(sessions: u64) -> BackendSnapshot {
        let server = json!({
            "name": "s1", "is_backup": false, "state": "draining", "sessions": sessions, "is_failing": true, "address": "",
        });
        BackendSnapshot::from_value(json!([{"id": "lb1", "servers": [server]}])).unwrap()
    }

    #[test]
    fn session_count_is_pluralized() {
        let reason = |sessions| reason_not_drained(&draining_server(sessions), "s1").unwrap();
        assert_eq!([reason(1), reason(2)], ["1 session", "2 sessions"]);
    }

    #[test]
    fn pending_health_checks_are_not_reported_as_failures() {
        let reason = reason_not_healthy(&draining_server(0), "s1").unwrap();
        assert_eq!(reason, "has not passed enough health checks on lb1");
    }
}
