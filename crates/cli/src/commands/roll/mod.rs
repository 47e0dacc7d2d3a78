//! `hafleet backend roll`: runs a command for each server of a backend, in batches, while those servers receive no
//! traffic.
//!
//! For each batch, the roll checks that the backend can spare the servers, drains them, puts them into maintenance,
//! runs their commands, waits for their health checks to pass, and returns them to service on all load balancers.
//!
//! [`journal`] persists the progress, so that a roll can be resumed after any interruption. [`fleet_client`]
//! communicates with the fleet, and [`snapshot`] interprets the server states.

pub(crate) mod args;
mod batch;
mod command;
mod events;
mod hands;
mod interrupt;
mod journal;
mod plan;
mod sighting;

use hafleet_api::v1::{RollingRestartCheck, ServerState};
use hafleet_query::{Check, Standing};

use self::args::RollArgs;
use self::batch::Stopped;
use self::events::{Event, Events};
use self::hands::Hands;
use self::interrupt::Interrupt;
use self::journal::{Earlier, Journal};
use self::plan::Plan;
use self::sighting::Sighting;
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::Printer;

/// A roll in progress.
struct Roll<'a> {
    backend: &'a str,
    hands: Hands<'a>,
    journal: Journal,
    events: Events,
    interrupt: Interrupt,
}

/// Runs `backend roll`.
pub(crate) async fn run(args: &RollArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    let mode = match (args.resume, args.anew) {
        (true, _) => Earlier::Resume,
        (_, true) => Earlier::Forget,
        (false, false) => Earlier::Refuse,
    };
    let mut client = Hands::new(&args.backend, args.allow_missing, target)?;
    let fleet = client.fleet().await?;
    let journal = Journal::open((&fleet, &args.backend), mode, |previous| {
        Plan::of(args, previous)
    })?;
    client.explain(format!("roll: {}", journal.record.plan.command.join(" ")));
    let roll = Roll {
        backend: &args.backend,
        hands: client,
        journal,
        events: Events::new(printer),
        interrupt: Interrupt::listen()?,
    };
    roll.run(args).await
}

impl Roll<'_> {
    async fn run(mut self, args: &RollArgs) -> Result<(), Failure> {
        let snapshot = self.hands.see().await?;
        if snapshot.names().is_empty() {
            // If the backend does not exist, the check fails with an error that lists the existing backends.
            self.safe(1, &snapshot).await?;
            return Err(Failure::invalid(format!(
                "backend {} has no servers",
                self.backend
            )));
        }
        self.choose(args, &snapshot)?;
        let skipped = self.taken_by_others(&snapshot).await?;
        let out = self.journal.record.out.clone();
        self.replaced(&out).await?;
        let remaining = self.todo(&snapshot, &skipped);
        self.events.tell(&Event::Begun {
            backend: self.backend,
            todo: &remaining,
            done: &self.journal.record.done,
        })?;
        loop {
            let snapshot = self.hands.see().await?;
            let remaining = self.todo(&snapshot, &skipped);
            if remaining.is_empty() {
                break;
            }
            let size = self.journal.record.plan.at_a_time(snapshot.active());
            // Servers that receive no traffic go first, in their own batches: rolling them costs no capacity, and may
            // repair them.
            let (idle, serving): (Vec<_>, Vec<_>) =
                remaining.into_iter().partition(|server| snapshot.is_out(server));
            let next = if idle.is_empty() { serving } else { idle };
            let size = usize::try_from(size).unwrap_or(usize::MAX);
            let batch: Vec<_> = next.into_iter().take(size).collect();
            if let Err(reason) = self.step(&batch, &snapshot).await {
                let snapshot = self.hands.see().await.unwrap_or(snapshot);
                let remaining = self.todo(&snapshot, &skipped);
                return self.stop(&reason, &remaining);
            }
        }
        self.events.tell(&Event::Done {
            backend: self.backend,
            done: &self.journal.record.done,
            left_alone: &skipped,
        })?;
        self.journal.close()
    }

    /// Runs one batch, unless the roll was interrupted or the safety check fails.
    async fn step(&mut self, batch: &[String], snapshot: &Sighting) -> Result<(), Stopped> {
        if self.interrupt.is_asked() {
            return Err(Stopped::Asked);
        }
        let serving = batch.iter().filter(|server| !snapshot.is_out(server)).count();
        if let Ok(count @ 1..) = u32::try_from(serving) {
            let summary = self.safe(count, snapshot).await.map_err(Stopped::Refused)?;
            self.events.tell(&Event::Safe {
                servers: batch,
                summary: &summary,
            })?;
        }
        self.batch(batch, snapshot).await
    }

    /// Records the servers to roll: those named with `--server`, or otherwise all.
    fn choose(&mut self, args: &RollArgs, snapshot: &Sighting) -> Result<(), Failure> {
        let record = &mut self.journal.record;
        let is_missing = |server: &&String| !snapshot.has(server) && !record.done.contains(server);
        if let Some(missing) = args.servers.iter().find(is_missing) {
            return Err(Failure::invalid(format!(
                "backend {} has no server {missing}; its servers are {}",
                self.backend,
                snapshot.names().join(", ")
            )));
        }
        if !args.servers.is_empty() {
            // Also include the servers that an earlier run left out of service, so that they are restored.
            let out = record.out.iter().filter(|out| !args.servers.contains(out));
            record.servers = args.servers.iter().chain(out).cloned().collect();
        } else if record.servers.is_empty() {
            record.servers = snapshot.names().to_vec();
        }
        Ok(())
    }

    /// Checks that the backend can spare `at_a_time` more servers, and returns the check's summary.
    async fn safe(&mut self, at_a_time: u32, snapshot: &Sighting) -> Result<String, Failure> {
        let min_up = self.journal.record.plan.min_up(snapshot.active())?;
        let check = Check::RollingRestart(RollingRestartCheck {
            backend: self.backend.to_owned(),
            at_a_time,
            min_up_millionths: min_up.millionths(),
        });
        let result = self.hands.ask(&check).await?;
        if result.standing() == Standing::Ok {
            return Ok(result.summary);
        }
        let message = format!(
            "it is not safe to take {at_a_time} more out of service: {}",
            result.lines()
        );
        Err(Failure::new(Exit::Refused, message))
    }

    /// Reports and returns the servers that are out of service for reasons other than this roll.
    async fn taken_by_others(&self, snapshot: &Sighting) -> Result<Vec<String>, Failure> {
        let overrides = self.hands.by_hand().await?;
        let mut skipped = Vec::new();
        for server in &self.journal.record.servers {
            if self.journal.record.out.contains(server) || !snapshot.is_taken_out(server) {
                continue;
            }
            let entry = overrides.iter().find(|entry| entry.server == *server);
            let provenance = entry.and_then(|entry| entry.provenance.as_ref());
            let reason = match provenance {
                Some(provenance) if provenance.comment.is_empty() => format!("taken out of service by {}", provenance.author),
                Some(provenance) => format!("taken out of service by {}: {}", provenance.author, provenance.comment),
                None => "already draining or in maintenance".to_owned(),
            };
            self.events.tell(&Event::LeftAlone {
                server,
                reason: &reason,
            })?;
            skipped.push(server.clone());
        }
        Ok(skipped)
    }

    /// Returns the servers left to roll. Those that an earlier run left out of service come first, then those that
    /// receive no traffic.
    fn todo(&self, snapshot: &Sighting, skipped: &[String]) -> Vec<String> {
        let record = &self.journal.record;
        let is_remaining = |server: &&String| {
            let is_pending = record.servers.contains(server) && !record.done.contains(server);
            is_pending && !skipped.contains(server)
        };
        let mut remaining: Vec<_> = snapshot.names().iter().filter(is_remaining).cloned().collect();
        remaining.sort_by_key(|server| (!record.out.contains(server), !snapshot.is_out(server)));
        remaining
    }

    /// Returns the error for a roll that stopped early, with its progress and how to resume it.
    fn stop(self, reason: &Stopped, remaining: &[String]) -> Result<(), Failure> {
        let (out, done) = (&self.journal.record.out, &self.journal.record.done);
        if out.is_empty() && done.is_empty() {
            let message = format!("{reason}\nno server was changed");
            self.journal.close()?;
            return Err(Failure::new(reason.exit(), message));
        }
        let untouched: Vec<_> = remaining.iter().filter(|server| !out.contains(server)).collect();
        let mut lines = vec![reason.to_string()];
        lines.push(format!(
            "{} of {} servers are done, {} untouched",
            done.len(),
            done.len() + remaining.len(),
            untouched.len()
        ));
        if !out.is_empty() {
            let list = out.join(", ");
            let example = out.first().map_or("", String::as_str);
            lines.push(format!(
                "still out of service: {list}; to restore a server without running the command: \
                 `hafleet server ready {}/{example}`",
                self.backend
            ));
        }
        lines.push(format!(
            "continue with `hafleet backend roll {} --resume`, or start over with --anew",
            self.backend
        ));
        Err(Failure::new(reason.exit(), lines.join("\n")))
    }

    async fn set(&mut self, server: &str, state: ServerState) -> Result<(), Failure> {
        self.hands.set(server, state).await
    }
}
