//! `hafleet backend roll`: a *roll* runs a command, such as a deployment, for each server of a backend while that
//! server receives no traffic. It is unrelated to a rollout, which changes the spec.
//!
//! The roll works in batches. It first checks that the backend can spare the batch's servers. It then drains those
//! servers, puts them into maintenance and runs their commands. Once their health checks pass, they return to service.
//!
//! A server is *out of service* if it was deliberately drained or put into maintenance. *Idle* is a broader term: no
//! load balancer sends new traffic to the server, for example because it is out of service or fails its health checks.
//!
//! [`journal`] persists the progress, so that a roll can be resumed after any interruption. [`fleet_client`]
//! communicates with the fleet, and [`snapshot`] interprets the server states.

pub(crate) mod args;
mod batch;
mod command;
mod events;
mod fleet_client;
mod interrupt;
mod journal;
mod plan;
mod snapshot;

use hafleet_api::v1::{RollingRestartCheck, ServerState};
use hafleet_query::{Check, CheckStatus};

use self::args::RollArgs;
use self::batch::StopReason;
use self::events::{Event, EventPrinter};
use self::fleet_client::FleetClient;
use self::interrupt::Interrupt;
use self::journal::{Journal, ResumeMode};
use self::plan::Plan;
use self::snapshot::BackendSnapshot;
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::Printer;

/// A roll in progress. The steps of each batch are in [`batch`].
struct Roll<'a> {
    backend: &'a str,
    fleet: FleetClient<'a>,
    journal: Journal,
    events: EventPrinter,
    interrupt: Interrupt,
}

pub(crate) async fn run(args: &RollArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    let mode = match (args.resume, args.start_over) {
        (true, _) => ResumeMode::Resume,
        (_, true) => ResumeMode::Restart,
        (false, false) => ResumeMode::New,
    };
    let mut client = FleetClient::new(&args.backend, args.allow_missing, target)?;
    let fleet_name = client.fleet_name().await?;
    let journal = Journal::open(&fleet_name, &args.backend, mode, |previous| {
        Plan::from_args(args, previous)
    })?;
    client.set_comment(format!("roll: {}", journal.record.plan.command.join(" ")));
    let roll = Roll {
        backend: &args.backend,
        fleet: client,
        journal,
        events: EventPrinter::new(printer),
        interrupt: Interrupt::listen()?,
    };
    roll.run(args).await
}

impl Roll<'_> {
    async fn run(mut self, args: &RollArgs) -> Result<(), Failure> {
        let snapshot = self.fleet.snapshot().await?;
        if snapshot.names().is_empty() {
            // The backend is either empty or unknown. Run the safety check only for its error message: for an unknown
            // backend, that message lists the existing backends.
            let at_a_time = 1;
            self.check_safety(at_a_time, &snapshot).await?;
            return Err(Failure::invalid(format!(
                "backend {} has no servers",
                self.backend
            )));
        }
        self.select_servers(args, &snapshot)?;
        let skipped = self.servers_to_skip(&snapshot).await?;
        // An earlier, interrupted run may have left servers out of service. If such a server no longer exists, assume
        // that the user's command has replaced it, and mark the server as done.
        let out_of_service = self.journal.record.out_of_service.clone();
        self.complete_replaced(&out_of_service).await?;
        let remaining = self.remaining_servers(&snapshot, &skipped);
        self.events.emit(&Event::Started {
            backend: self.backend,
            todo: &remaining,
            done: &self.journal.record.done,
        })?;
        loop {
            let snapshot = self.fleet.snapshot().await?;
            let remaining = self.remaining_servers(&snapshot, &skipped);
            if remaining.is_empty() {
                break;
            }
            let batch = self.next_batch(remaining, &snapshot);
            if let Err(reason) = self.run_batch_if_safe(&batch, &snapshot).await {
                let snapshot = self.fleet.snapshot().await.unwrap_or(snapshot);
                let remaining = self.remaining_servers(&snapshot, &skipped);
                return self.fail_with_progress(&reason, &remaining);
            }
        }
        self.events.emit(&Event::Done {
            backend: self.backend,
            done: &self.journal.record.done,
            left_alone: &skipped,
        })?;
        self.journal.remove()
    }

    /// Selects the next batch from `remaining`. Idle servers go first, in their own batches. Taking them out of service
    /// costs no capacity, and the user's command may repair them.
    fn next_batch(&self, remaining: Vec<String>, snapshot: &BackendSnapshot) -> Vec<String> {
        let size = self.journal.record.plan.batch_size(snapshot.active_count());
        let size = usize::try_from(size).unwrap_or(usize::MAX);
        let (idle, serving): (Vec<_>, Vec<_>) = remaining
            .into_iter()
            .partition(|server| snapshot.is_out_of_rotation(server));
        let eligible = if idle.is_empty() { serving } else { idle };
        eligible.into_iter().take(size).collect()
    }

    async fn run_batch_if_safe(
        &mut self,
        batch: &[String],
        snapshot: &BackendSnapshot,
    ) -> Result<(), StopReason> {
        if self.interrupt.is_stop_requested() {
            return Err(StopReason::Interrupted);
        }
        let serving_count = batch
            .iter()
            .filter(|server| !snapshot.is_out_of_rotation(server))
            .count();
        // A batch of idle servers needs no safety check.
        if let Ok(count @ 1..) = u32::try_from(serving_count) {
            let summary = self
                .check_safety(count, snapshot)
                .await
                .map_err(StopReason::Unsafe)?;
            self.events.emit(&Event::Safe {
                servers: batch,
                summary: &summary,
            })?;
        }
        self.run_batch(batch, snapshot).await
    }

    /// Records in the journal which servers to roll. These are the servers given with `--server`. Without that option,
    /// a new roll selects all servers, and a resumed roll keeps its earlier selection.
    fn select_servers(
        &mut self,
        args: &RollArgs,
        snapshot: &BackendSnapshot,
    ) -> Result<(), Failure> {
        let record = &mut self.journal.record;
        let is_missing =
            |server: &&String| !snapshot.contains(server) && !record.done.contains(server);
        if let Some(missing) = args.servers.iter().find(is_missing) {
            return Err(Failure::invalid(format!(
                "backend {} has no server {missing}; its servers are {}",
                self.backend,
                snapshot.names().join(", ")
            )));
        }
        if !args.servers.is_empty() {
            // Also include the servers that an earlier run left out of service, so that they are restored.
            let out_of_service = record
                .out_of_service
                .iter()
                .filter(|server| !args.servers.contains(server));
            record.servers = args.servers.iter().chain(out_of_service).cloned().collect();
        } else if record.servers.is_empty() {
            record.servers = snapshot.names().to_vec();
        }
        Ok(())
    }

    /// Checks that the backend can spare `at_a_time` more servers, and returns the check's summary.
    async fn check_safety(
        &mut self,
        at_a_time: u32,
        snapshot: &BackendSnapshot,
    ) -> Result<String, Failure> {
        let min_up = self.journal.record.plan.min_up(snapshot.active_count())?;
        let check = Check::RollingRestart(RollingRestartCheck {
            backend: self.backend.to_owned(),
            at_a_time,
            min_up_millionths: min_up.millionths(),
        });
        let result = self.fleet.check(&check).await?;
        if result.standing() == CheckStatus::Ok {
            return Ok(result.summary);
        }
        let message = format!(
            "it is not safe to take {at_a_time} more out of service: {}",
            result.plugin_output()
        );
        Err(Failure::new(Exit::Refused, message))
    }

    /// Reports and returns the servers that are out of service for reasons other than this roll.
    async fn servers_to_skip(&self, snapshot: &BackendSnapshot) -> Result<Vec<String>, Failure> {
        let overrides = self.fleet.server_overrides().await?;
        let mut skipped = Vec::new();
        for server in &self.journal.record.servers {
            let is_out_for_this_roll = self.journal.record.out_of_service.contains(server);
            let should_skip = snapshot.is_taken_out(server) && !is_out_for_this_roll;
            if !should_skip {
                continue;
            }
            let entry = overrides.iter().find(|entry| entry.server == *server);
            let provenance = entry.and_then(|entry| entry.provenance.as_ref());
            let reason = match provenance {
                Some(provenance) if provenance.comment.is_empty() => {
                    format!("taken out of service by {}", provenance.author)
                }
                Some(provenance) => format!(
                    "taken out of service by {}: {}",
                    provenance.author, provenance.comment
                ),
                None => "already draining or in maintenance".to_owned(),
            };
            self.events.emit(&Event::Skipped {
                server,
                reason: &reason,
            })?;
            skipped.push(server.clone());
        }
        Ok(skipped)
    }

    /// Returns the servers that still have to be rolled. Servers that an earlier run left out of service come first,
    /// followed by idle servers.
    fn remaining_servers(&self, snapshot: &BackendSnapshot, skipped: &[String]) -> Vec<String> {
        let record = &self.journal.record;
        let is_remaining = |server: &&String| {
            let is_pending = record.servers.contains(server) && !record.done.contains(server);
            is_pending && !skipped.contains(server)
        };
        let mut remaining: Vec<_> = snapshot
            .names()
            .iter()
            .filter(is_remaining)
            .cloned()
            .collect();
        remaining.sort_by_key(|server| {
            let was_left_out = record.out_of_service.contains(server);
            let is_idle = snapshot.is_out_of_rotation(server);
            std::cmp::Reverse((was_left_out, is_idle))
        });
        remaining
    }

    /// Returns the error for a roll that stopped early. The error shows the progress and explains how to resume. If no
    /// server was changed, there is nothing to resume, so the journal is removed.
    fn fail_with_progress(self, reason: &StopReason, remaining: &[String]) -> Result<(), Failure> {
        let (out_of_service, done) = (
            &self.journal.record.out_of_service,
            &self.journal.record.done,
        );
        if out_of_service.is_empty() && done.is_empty() {
            let message = format!("{reason}\nno server was changed");
            self.journal.remove()?;
            return Err(Failure::new(reason.exit(), message));
        }
        let untouched: Vec<_> = remaining
            .iter()
            .filter(|server| !out_of_service.contains(server))
            .collect();
        let mut lines = vec![reason.to_string()];
        lines.push(format!(
            "{} of {} servers are done, {} untouched",
            done.len(),
            done.len() + remaining.len(),
            untouched.len()
        ));
        if !out_of_service.is_empty() {
            let list = out_of_service.join(", ");
            let example = out_of_service.first().map_or("", String::as_str);
            lines.push(format!(
                "still out of service: {list}; to restore a server without running the command: \
                 `hafleet server ready {}/{example}`",
                self.backend
            ));
        }
        lines.push(format!(
            "continue with `hafleet backend roll {} --resume`, or pass --start-over",
            self.backend
        ));
        Err(Failure::new(reason.exit(), lines.join("\n")))
    }

    async fn set_state(&mut self, server: &str, state: ServerState) -> Result<(), Failure> {
        self.fleet.set_state(server, state).await
    }
}
