//! Withholds traffic from new servers until they have passed one health check.
//!
//! HAProxy considers an unchecked server up, and requires `rise` successful checks of a server that is down. The agent
//! therefore marks a new server down, and marks it up after the first successful check. If the agent dies meanwhile,
//! HAProxy brings the server up after `rise` checks.
//!
//! If no other server of the backend can take requests, a new server gets traffic immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use hafleet_model::with_causes;
use hafleet_statistics::{Row, RowKind, Statistics};

use super::Proxy;
use super::pending_removals::PendingRemovals;
use super::runtime_apply::commands;
use crate::plan::{ServerRef, Step};
use crate::runtime::{AdminState, Command, RuntimeError, RuntimeSocket, Session};

/// The polling interval is the time already waited divided by this number. Polling backs off because each poll blocks
/// HAProxy if there are many servers.
const POLL_BACKOFF_DIVISOR: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct PendingServers(BTreeMap<ServerRef, PollTimer>);

#[derive(Debug, Clone, Copy)]
struct PollTimer {
    since: Instant,
    last_polled: Instant,
}

impl PollTimer {
    fn is_due(self, now: Instant) -> bool {
        let waited = self.last_polled.saturating_duration_since(self.since);
        now.saturating_duration_since(self.last_polled) >= waited / POLL_BACKOFF_DIVISOR
    }
}

impl PendingServers {
    pub(super) fn track(&mut self, targets: impl IntoIterator<Item = ServerRef>) {
        let now = Instant::now();
        let timer = PollTimer {
            since: now,
            last_polled: now,
        };
        self.0
            .extend(targets.into_iter().map(|target| (target, timer)));
    }

    /// Returns the backends that are due for a poll, and records the poll.
    fn take_due_backends(&mut self, now: Instant) -> BTreeSet<String> {
        let due = self.0.iter_mut().filter(|(_, timer)| timer.is_due(now));
        due.map(|(target, timer)| {
            timer.last_polled = now;
            target.backend().to_owned()
        })
        .collect()
    }

    /// Returns the pending servers of `backend` that have passed a check according to `server_stats`. Stops tracking
    /// those servers, and also any that are already up, in maintenance or deleted.
    fn take_passed(&mut self, backend: &str, server_stats: &Statistics) -> Vec<ServerRef> {
        let mut passed = Vec::new();
        self.0.retain(|target, _| {
            if target.backend() != backend {
                return true;
            }
            let mut rows = server_stats.rows_of_kind(RowKind::Server);
            let row = rows.find(|row| ServerRef::new(row.proxy(), row.service()) == *target);
            match row.map(CheckProgress::from_row) {
                Some(CheckProgress::Pending) => true,
                Some(CheckProgress::Passed) => {
                    passed.push(target.clone());
                    false
                }
                Some(CheckProgress::Settled) | None => false,
            }
        });
        passed
    }
}

/// The progress of a pending server, derived from its status.
enum CheckProgress {
    /// No check has passed yet.
    Pending,
    /// One check has passed, but not yet `rise` checks.
    Passed,
    /// The server is up, or an operator has taken it out of service.
    Settled,
}

impl CheckProgress {
    fn from_row(row: Row<'_>) -> Self {
        match row.status() {
            "DOWN" => Self::Pending,
            // For example, `DOWN 1/3` means that one of three required checks has passed.
            status if status.starts_with("DOWN ") && status.contains('/') => Self::Passed,
            // `hold_back` drains a server before it marks the server down.
            status if status.starts_with("DRAIN") => Self::Pending,
            _ => Self::Settled,
        }
    }
}

/// Returns the servers added by `steps` that must wait for their first check: those that have a check and whose backend
/// already exists and keeps another server in service. Servers in `pending_removals` are already out of service.
pub(super) async fn servers_to_hold(
    session: &mut Session,
    steps: &[Step],
    pending_removals: &PendingRemovals,
) -> Result<BTreeSet<ServerRef>, RuntimeError> {
    let (mut added_with_check, mut added) = (Vec::new(), BTreeSet::new());
    let is_new_backend = |backend: &str| {
        let mut steps = steps.iter();
        steps.any(|step| matches!(step, Step::AddBackend { name, .. } if name == backend))
    };
    for step in steps {
        if let Step::AddServer {
            target, is_checked, ..
        } = step
        {
            added.insert(target);
            added_with_check
                .extend((*is_checked && !is_new_backend(target.backend())).then_some(target));
        }
    }
    if added_with_check.is_empty() {
        return Ok(BTreeSet::new());
    }
    let mut leaving_counts: BTreeMap<&str, u64> = BTreeMap::new();
    for target in steps.iter().filter_map(server_taken_out_of_service) {
        if !added.contains(target) && !pending_removals.contains(target) {
            *leaving_counts.entry(target.backend()).or_default() += 1;
        }
    }
    let command = Command::with_type_mask("show stat -1", RowKind::Backend.mask());
    let backend_stats = parse_statistics(&session.query(&command).await?, &command)?;
    // `act` and `bck` count the usable active and backup servers.
    let keeps_serving = |backend: &str| {
        let usable_count = backend_stats.backend(backend).map_or(0, |row| {
            let count = |column| row.number(column).unwrap_or_default();
            count("act") + count("bck")
        });
        usable_count > leaving_counts.get(backend).copied().unwrap_or_default()
    };
    let to_hold = added_with_check
        .into_iter()
        .filter(|target| keeps_serving(target.backend()));
    Ok(to_hold.cloned().collect())
}

fn server_taken_out_of_service(step: &Step) -> Option<&ServerRef> {
    match step {
        Step::RemoveServer(target) | Step::SetWeight { target, weight: 0 } => Some(target),
        Step::SetState { target, state } if *state != AdminState::Ready => Some(target),
        _ => None,
    }
}

/// Marks `target`, which is in maintenance, as down until a check passes. The server is drained first, because it would
/// otherwise receive traffic between leaving maintenance and being marked down.
pub(super) async fn hold_back(
    session: &mut Session,
    target: &ServerRef,
) -> Result<(), RuntimeError> {
    let drain = Step::SetState {
        target: target.clone(),
        state: AdminState::Drain,
    };
    let mark_down = Step::MarkDown {
        target: target.clone(),
    };
    for step in [drain, mark_down] {
        for command in commands(&step)? {
            session.execute(&command).await?;
        }
    }
    Ok(())
}

impl Proxy {
    /// Marks pending servers as up if they have passed a check since the last poll.
    pub(super) async fn admit_pending_servers(&mut self) {
        let due = self.pending_servers.take_due_backends(Instant::now());
        if due.is_empty() {
            return;
        }
        let Some(current) = self.inspector.live_process() else {
            return;
        };
        let socket = RuntimeSocket::new(&current.socket);
        if let Err(error) = self.admit(&socket, due).await {
            // This is harmless, because HAProxy marks the servers up itself after `rise` checks.
            tracing::warn!(error = %with_causes(&error), "failed to mark new servers as up; they wait for further health checks");
        }
    }

    async fn admit(
        &mut self,
        socket: &RuntimeSocket,
        due_backends: BTreeSet<String>,
    ) -> Result<(), RuntimeError> {
        let command = Command::with_type_mask("show stat -1", RowKind::Backend.mask());
        let backends =
            parse_statistics(&socket.raw_stat(RowKind::Backend.mask()).await?, &command)?;
        for name in due_backends {
            let id = backends.backend(&name).and_then(|row| row.number("iid"));
            let servers = match id {
                Some(id) => socket.raw_server_stat(id).await?,
                None => continue,
            };
            for target in self
                .pending_servers
                .take_passed(&name, &parse_statistics(&servers, &command)?)
            {
                for command in commands(&Step::MarkUp { target })? {
                    socket.execute(&command).await?;
                }
            }
        }
        Ok(())
    }
}

fn parse_statistics(page: &str, command: &Command) -> Result<Statistics, RuntimeError> {
    Statistics::parse(page).map_err(|error| RuntimeError::Malformed {
        command: command.to_string(),
        reason: error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn server_is_admitted_once_after_first_check() {
        let stats_with_status = |status: &str| {
            let rows = format!(
                "# pxname,svname,status,type,\napp,new,{status},2,\napp,old,UP,2,\nother,new,DOWN 1/3,2,\n"
            );
            Statistics::parse(&rows).unwrap()
        };
        let new_server = ServerRef::new("app", "new");
        let mut pending = PendingServers::default();
        pending.track([new_server.clone()]);
        for status in ["DOWN", "DRAIN"] {
            assert_eq!(pending.take_passed("app", &stats_with_status(status)), []);
        }
        assert_eq!(
            pending.take_passed("app", &stats_with_status("DOWN 1/3")),
            std::slice::from_ref(&new_server)
        );
        assert_eq!(
            pending.take_passed("app", &stats_with_status("DOWN 1/3")),
            []
        );
        for status in ["UP", "MAINT"] {
            pending.track([new_server.clone()]);
            assert_eq!(pending.take_passed("app", &stats_with_status(status)), []);
            assert!(pending.0.is_empty(), "{status}");
        }
    }

    #[test]
    fn polling_backs_off() {
        let started_at = Instant::now();
        let mut pending = PendingServers::default();
        pending.track([ServerRef::new("app", "new")]);
        let count_polls = |pending: &mut PendingServers, seconds: std::ops::Range<u64>| {
            let at_second = |second| started_at + Duration::from_secs(second);
            seconds
                .filter(|second| !pending.take_due_backends(at_second(*second)).is_empty())
                .count()
        };
        assert_eq!(count_polls(&mut pending, 1..11), 10);
        assert!(count_polls(&mut pending, 11..3_600) < 70);
    }
}
