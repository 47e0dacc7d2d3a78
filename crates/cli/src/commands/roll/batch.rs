//! The servers that are out of service at once, from drain to up.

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

/// Between two looks at the servers.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// How long requests have to end that came just before maintenance, at least.
const LAST_REQUESTS: Duration = Duration::from_secs(5);

/// Why a roll stops before its end.
pub(super) enum Stopped {
    /// Servers failed, each with why.
    Failed(Vec<(String, String)>),
    /// The backend would not stand more.
    Refused(Failure),
    /// Somebody wanted it to.
    Asked,
    /// The fleet did not do what was asked.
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
                let words: Vec<_> = failed
                    .iter()
                    .map(|(server, reason)| format!("{server}: {reason}"))
                    .collect();
                f.write_str(&words.join("\n"))
            }
            Self::Refused(failure) | Self::Broken(failure) => failure.fmt(f),
            Self::Asked => f.write_str("interrupted"),
        }
    }
}

/// How a wait for servers ended.
enum Waited {
    /// All are as they should be.
    All,
    /// The time is over, and of these servers this is not so.
    Late(Vec<(String, String)>),
    /// Somebody wants it to stop.
    Asked,
}

impl Roll<'_> {
    /// Takes `batch` out of service, runs the command for each, and brings them back. `before` is how all was before it.
    pub(super) async fn batch(
        &mut self,
        batch: &[String],
        before: &Sighting,
    ) -> Result<(), Stopped> {
        let mut taken = Vec::new();
        for server in batch {
            // Noted before it is done: better a server that is readied in vain than one that is forgotten.
            let is_new = !self.journal.record.out.contains(server);
            if is_new {
                self.journal
                    .note(|record| record.out.push(server.clone()))?;
                taken.push(server.clone());
            }
            // One that an earlier part left in maintenance stays there: nobody is sent to it again.
            if is_new || !before.open(server).is_empty() {
                self.set(server, ServerState::Drain).await?;
                self.events.tell(&Event::Draining { server })?;
            }
        }
        if let Some(stopped) = self.closed(batch).await? {
            self.put_back(&taken).await?;
            return Err(stopped);
        }
        let mut failed = Vec::new();
        let ran = self.commands(batch, &mut failed).await?;
        let sound = self.sound(&ran, &mut failed).await?;
        self.ready(&sound, &mut failed).await?;
        let replaced = self.replaced(&ran).await?;
        for (server, reason) in &failed {
            self.events.tell(&Event::Failed { server, reason })?;
        }
        if !failed.is_empty() {
            return Err(Stopped::Failed(failed));
        }
        self.successors(&replaced, before).await
    }

    /// Waits until nobody sends the servers anything, and their sessions are over or out of time; or tells why it cannot
    /// go on. While they drain, clients that stick to them still come; in maintenance those get another server.
    async fn closed(&mut self, batch: &[String]) -> Result<Option<Stopped>, Failure> {
        let timeout = self.journal.record.plan.drain_timeout;
        let deadline = Instant::now() + timeout;
        let sessions = |seen: &Sighting, server: &str| match seen.sessions(server) {
            0 => None,
            sessions => Some(format!("{sessions} sessions")),
        };
        let waited = self
            .wait(
                "waiting for sessions to close",
                batch,
                timeout,
                true,
                |seen, server| match seen.sending(server).join(", ") {
                    sending if !sending.is_empty() => {
                        Some(format!("still receiving traffic from {sending}"))
                    }
                    _ => sessions(seen, server),
                },
            )
            .await;
        if matches!(waited, Waited::Asked) {
            return Ok(Some(Stopped::Asked));
        }
        for server in batch {
            self.set(server, ServerState::Maint).await?;
        }
        let rest = deadline.saturating_duration_since(Instant::now());
        let waited = self
            .wait(
                "waiting for maintenance",
                batch,
                rest.max(LAST_REQUESTS),
                true,
                |seen, server| match seen.open(server).join(", ") {
                    open if !open.is_empty() => Some(format!("not yet in maintenance on {open}")),
                    _ => sessions(seen, server),
                },
            )
            .await;
        if matches!(waited, Waited::Asked) {
            return Ok(Some(Stopped::Asked));
        }
        // Its time may be over while a load balancer does not answer, or does not do what it was told.
        let seen = match self.hands.see().await {
            Ok(seen) => seen,
            Err(failure) => return Ok(Some(Stopped::Broken(failure))),
        };
        let mut open = batch.iter().filter(|server| !seen.open(server).is_empty());
        if let Some(server) = open.next() {
            let lbs = seen.open(server).join(", ");
            let words = format!(
                "{server} is still not in maintenance on {lbs} after {timeout:?}, and may receive traffic"
            );
            let failure = Failure::new(Exit::Unreachable, words);
            return Ok(Some(Stopped::Broken(failure)));
        }
        for server in batch {
            let sessions = seen.sessions(server);
            self.events.tell(&Event::Drained { server, sessions })?;
        }
        Ok(None)
    }

    /// Brings servers back of which nothing was run. What an earlier part left out of service stays there.
    async fn put_back(&mut self, batch: &[String]) -> Result<(), Failure> {
        for server in batch {
            self.set(server, ServerState::Ready).await?;
            self.journal
                .note(|record| record.out.retain(|out| out != server))?;
            self.events.tell(&Event::PutBack { server })?;
        }
        Ok(())
    }

    /// Runs the command for all of `batch` at once, and returns those for which it did its work.
    async fn commands(
        &mut self,
        batch: &[String],
        failed: &mut Vec<(String, String)>,
    ) -> Result<Vec<String>, Failure> {
        let seen = self.hands.see().await?;
        let plan = self.journal.record.plan.clone();
        let subjects: Vec<_> = batch
            .iter()
            .map(|server| self.subject(server, &seen))
            .collect();
        for subject in &subjects {
            self.events.tell(&Event::Running {
                server: &subject.server,
                command: &subject.fill(&plan.command),
            })?;
        }
        let (output, mut lines) = mpsc::channel::<command::Line>(64);
        let events = self.events;
        let printing = tokio::spawn(async move {
            while let Some(line) = lines.recv().await {
                events.tell(&Event::Output {
                    server: &line.server,
                    stream: line.stream,
                    line: &line.text,
                })?;
            }
            Ok::<(), Failure>(())
        });
        let runs = subjects.iter().map(|subject| {
            let (output, kill) = (output.clone(), self.interrupt.kills());
            let begun = Instant::now();
            let limit = plan.command_timeout;
            let words = &plan.command;
            async move {
                let ended = command::run(subject, words, limit, output, kill).await;
                (ended, begun.elapsed().as_secs_f64())
            }
        });
        let ends = join_all(runs).await;
        drop(output);
        let _ = printing.await;
        let mut ran = Vec::new();
        for (server, (ended, seconds)) in batch.iter().zip(ends) {
            match ended {
                Ok(()) => {
                    self.events.tell(&Event::Ran { server, seconds })?;
                    ran.push(server.clone());
                }
                Err(reason) => failed.push((server.clone(), reason)),
            }
        }
        Ok(ran)
    }

    fn subject(&self, server: &str, seen: &Sighting) -> Subject {
        let (address, port) = seen.address(server);
        Subject {
            server: server.to_owned(),
            address,
            port,
            backend: self.backend.to_owned(),
        }
    }

    /// Leaves servers in maintenance for as long as they may take to settle, and then lets them drain, since nothing is
    /// checked in maintenance. Returns those whose checks pass, and those that are gone.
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
        let waited = self
            .wait(
                "waiting for health checks to pass",
                servers,
                timeout,
                false,
                |seen, server| match (
                    seen.unchecked(server).as_slice(),
                    seen.failing(server).as_slice(),
                ) {
                    ([], []) => None,
                    ([], lbs) => Some(format!("health checks are failing on {}", lbs.join(", "))),
                    (lbs, _) => Some(format!("still in maintenance on {}", lbs.join(", "))),
                },
            )
            .await;
        Ok(split(servers, waited, failed))
    }

    /// Makes servers ready, and waits until every load balancer sees them up. One that does not come up drains again.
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
        let waited = self
            .wait(
                "waiting until up on all load balancers",
                servers,
                timeout,
                false,
                |seen, server| {
                    let up = seen.up(server).join(", ");
                    (seen.has(server) && !seen.is_up(server)).then(|| match up.as_str() {
                        "" => "not up on any load balancer".to_owned(),
                        up => format!("up only on {up}"),
                    })
                },
            )
            .await;
        let mut late = Vec::new();
        let seen = self.hands.see().await?;
        for server in split(servers, waited, &mut late) {
            if seen.has(&server) {
                self.done(&server)?;
                self.events.tell(&Event::Up { server: &server })?;
            }
        }
        for (server, _) in &late {
            self.set_if_there(server, ServerState::Drain).await?;
        }
        failed.append(&mut late);
        Ok(())
    }

    fn done(&mut self, server: &String) -> Result<(), Failure> {
        self.journal.note(|record| {
            record.out.retain(|out| out != server);
            record.done.push(server.clone());
        })
    }

    /// Those of `servers` that no load balancer has any more: their command, or what it set off, replaced them.
    pub(super) async fn replaced(&mut self, servers: &[String]) -> Result<Vec<String>, Failure> {
        if servers
            .iter()
            .all(|server| !self.journal.record.out.contains(server))
        {
            return Ok(Vec::new());
        }
        let seen = self.hands.see().await?;
        let mut replaced = Vec::new();
        for server in servers.iter().filter(|server| !seen.has(server)) {
            // What is asked of it would hold for another one of its name.
            self.set_if_there(server, ServerState::Ready).await?;
            self.done(server)?;
            self.events.tell(&Event::Replaced { server })?;
            replaced.push(server.clone());
        }
        Ok(replaced)
    }

    /// Waits until as many new servers are up as were replaced, so that the next batch is judged by a backend that is whole.
    async fn successors(&mut self, replaced: &[String], before: &Sighting) -> Result<(), Stopped> {
        let timeout = self.journal.record.plan.up_timeout;
        let waited = self
            .wait(
                "waiting for a replacement server",
                replaced,
                timeout,
                true,
                |seen, _| {
                    let new = seen.names().iter().filter(|name| !before.has(name));
                    let up = new.filter(|name| seen.is_up(name)).count();
                    let is_whole = up >= replaced.len();
                    (!is_whole).then(|| "no replacement server is up".to_owned())
                },
            )
            .await;
        match waited {
            Waited::All => Ok(()),
            Waited::Asked => Err(Stopped::Asked),
            Waited::Late(late) => Err(Stopped::Failed(late)),
        }
    }

    /// Asks for a state, unless the server is gone.
    async fn set_if_there(&mut self, server: &str, state: ServerState) -> Result<(), Failure> {
        let Err(failure) = self.set(server, state).await else {
            return Ok(());
        };
        match self.hands.see().await {
            Ok(seen) if !seen.has(server) => Ok(()),
            _ => Err(failure),
        }
    }

    /// Looks until `missing` says nothing of any of `servers`.
    async fn wait(
        &mut self,
        what: &str,
        servers: &[String],
        timeout: Duration,
        may_be_stopped: bool,
        missing: impl Fn(&Sighting, &str) -> Option<String>,
    ) -> Waited {
        let deadline = Instant::now() + timeout;
        if servers.is_empty() {
            return Waited::All;
        }
        let mut progress = self.events.wait(format!("{}: {what}", servers.join(", ")));
        loop {
            let late: Vec<_> = match tokio::time::timeout_at(deadline, self.hands.see()).await {
                Ok(Ok(seen)) => servers
                    .iter()
                    .filter_map(|server| Some((server.clone(), missing(&seen, server)?)))
                    .collect(),
                Ok(Err(failure)) => every(servers, &failure.to_string()),
                Err(_) => every(servers, "timed out waiting for a response"),
            };
            if late.is_empty() {
                return Waited::All;
            }
            if may_be_stopped && self.interrupt.is_asked() {
                return Waited::Asked;
            }
            if Instant::now() + LOOK_AGAIN >= deadline {
                return Waited::Late(late);
            }
            let words = late
                .iter()
                .map(|(server, words)| format!("{server}: {words}"));
            progress.say(words.collect::<Vec<_>>().join("; "));
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }
}

fn every(servers: &[String], words: &str) -> Vec<(String, String)> {
    let pairs = servers
        .iter()
        .map(|server| (server.clone(), words.to_owned()));
    pairs.collect()
}

/// Those of `servers` for which a wait ended well; the others go to `failed`.
fn split(servers: &[String], waited: Waited, failed: &mut Vec<(String, String)>) -> Vec<String> {
    let late = match waited {
        Waited::All | Waited::Asked => Vec::new(),
        Waited::Late(late) => late,
    };
    let is_late = |server: &&String| late.iter().any(|(name, _)| name == *server);
    let good = servers
        .iter()
        .filter(|server| !is_late(server))
        .cloned()
        .collect();
    failed.extend(late);
    good
}
