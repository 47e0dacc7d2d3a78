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
use crate::plan::{Step, Target};
use crate::runtime::{AdminState, Command, RuntimeError, RuntimeSocket, Session};

/// The polling interval is the time already waited divided by this number. Polling backs off because each poll blocks
/// HAProxy if there are many servers.
const PART_OF_WAIT: u32 = 10;

/// The new servers that have not passed a health check yet.
#[derive(Debug, Default)]
pub(super) struct Newcomers(BTreeMap<Target, Waiting>);

#[derive(Debug, Clone, Copy)]
struct Waiting {
    since: Instant,
    seen: Instant,
}

impl Waiting {
    fn is_due(self, now: Instant) -> bool {
        let waited = self.seen.saturating_duration_since(self.since);
        now.saturating_duration_since(self.seen) >= waited / PART_OF_WAIT
    }
}

impl Newcomers {
    /// Starts tracking `targets`.
    pub(super) fn expect(&mut self, targets: impl IntoIterator<Item = Target>) {
        let now = Instant::now();
        let timer = Waiting {
            since: now,
            seen: now,
        };
        self.0
            .extend(targets.into_iter().map(|target| (target, timer)));
    }

    /// Returns the backends that are due for a poll, and records the poll.
    fn due(&mut self, now: Instant) -> BTreeSet<String> {
        let due = self.0.iter_mut().filter(|(_, timer)| timer.is_due(now));
        due.map(|(target, timer)| {
            timer.seen = now;
            target.backend().to_owned()
        })
        .collect()
    }

    /// Processes the statistics of `backend`'s servers and returns those that have passed a check. These, and servers
    /// that are no longer pending, are removed.
    fn see(&mut self, backend: &str, servers: &Statistics) -> Vec<Target> {
        let mut passed = Vec::new();
        self.0.retain(|target, _| {
            if target.backend() != backend {
                return true;
            }
            let mut rows = servers.of(RowKind::Server);
            let row = rows.find(|row| Target::new(row.proxy(), row.service()) == *target);
            match row.map(Sight::of) {
                Some(Sight::Waits) => true,
                Some(Sight::HasPassed) => {
                    passed.push(target.clone());
                    false
                }
                Some(Sight::IsDecided) | None => false,
            }
        });
        passed
    }
}

/// The progress of a pending server, derived from its status.
enum Sight {
    /// No check has passed yet.
    Waits,
    /// One check has passed, but not yet `rise` checks.
    HasPassed,
    /// The server is up, or an operator has taken it out of service.
    IsDecided,
}

impl Sight {
    fn of(row: Row<'_>) -> Self {
        match row.status() {
            "DOWN" => Self::Waits,
            // Such as `DOWN 1/3`.
            status if status.starts_with("DOWN ") && status.contains('/') => Self::HasPassed,
            status if status.starts_with("DRAIN") => Self::Waits,
            _ => Self::IsDecided,
        }
    }
}

/// Returns the servers added by `steps` that must wait for their first check: those that have a check and whose backend
/// keeps at least one other serving server. Servers whose removal is `pending` are already out of service.
pub(super) async fn waiting(
    session: &mut Session,
    steps: &[Step],
    pending: &PendingRemovals,
) -> Result<BTreeSet<Target>, RuntimeError> {
    let (mut checked, mut added) = (Vec::new(), BTreeSet::new());
    let is_new = |backend: &str| {
        let mut steps = steps.iter();
        steps.any(|step| matches!(step, Step::AddBackend { name, .. } if name == backend))
    };
    for step in steps {
        if let Step::AddServer {
            target, is_checked, ..
        } = step
        {
            added.insert(target);
            checked.extend((*is_checked && !is_new(target.backend())).then_some(target));
        }
    }
    if checked.is_empty() {
        return Ok(BTreeSet::new());
    }
    let mut lost: BTreeMap<&str, u64> = BTreeMap::new();
    for target in steps.iter().filter_map(taken_away) {
        if !added.contains(target) && !pending.has(target) {
            *lost.entry(target.backend()).or_default() += 1;
        }
    }
    let command = Command::masked("show stat -1", RowKind::Backend.mask());
    let page = read(&session.ask(&command).await?, &command)?;
    let keeps_serving = |backend: &str| {
        let active_count = page.backend(backend).map_or(0, |row| {
            let count = |column| row.number(column).unwrap_or_default();
            count("act") + count("bck")
        });
        active_count > lost.get(backend).copied().unwrap_or_default()
    };
    let held = checked
        .into_iter()
        .filter(|target| keeps_serving(target.backend()));
    Ok(held.cloned().collect())
}

/// Returns the server that `step` takes out of service, if any.
fn taken_away(step: &Step) -> Option<&Target> {
    match step {
        Step::RemoveServer(target) | Step::SetWeight { target, weight: 0 } => Some(target),
        Step::SetState { target, state } if *state != AdminState::Ready => Some(target),
        _ => None,
    }
}

/// Marks `target`, which is in maintenance, as down until a check passes. It is drained first, because it would
/// otherwise be up briefly.
pub(super) async fn hold_back(session: &mut Session, target: &Target) -> Result<(), RuntimeError> {
    let drain = Step::SetState {
        target: target.clone(),
        state: AdminState::Drain,
    };
    let mark_down = Step::MarkDown {
        target: target.clone(),
    };
    for step in [drain, mark_down] {
        for command in commands(&step)? {
            session.tell(&command).await?;
        }
    }
    Ok(())
}

impl Proxy {
    /// Marks pending servers as up if they have passed a check since the last poll.
    pub(super) async fn admit_newcomers(&mut self) {
        let due = self.newcomers.due(Instant::now());
        if due.is_empty() {
            return;
        }
        let Some(current) = self.inspector.alive() else {
            return;
        };
        let socket = RuntimeSocket::new(&current.socket);
        if let Err(error) = self.admit(&socket, due).await {
            // HAProxy marks them up itself after `rise` checks.
            tracing::warn!(error = %with_causes(&error), "failed to mark new servers as up; they wait for further health checks");
        }
    }

    async fn admit(
        &mut self,
        socket: &RuntimeSocket,
        due: BTreeSet<String>,
    ) -> Result<(), RuntimeError> {
        let command = Command::masked("show stat -1", RowKind::Backend.mask());
        let backends = read(&socket.rows(RowKind::Backend.mask()).await?, &command)?;
        for name in due {
            let id = backends.backend(&name).and_then(|row| row.number("iid"));
            let servers = match id {
                Some(id) => socket.servers_of(id).await?,
                None => continue,
            };
            for target in self.newcomers.see(&name, &read(&servers, &command)?) {
                for command in commands(&Step::MarkUp { target })? {
                    socket.tell(&command).await?;
                }
            }
        }
        Ok(())
    }
}

fn read(page: &str, command: &Command) -> Result<Statistics, RuntimeError> {
    Statistics::parse(page).map_err(|error| RuntimeError::Garbled {
        command: command.to_string(),
        what: error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn server_is_admitted_once_after_first_check() {
        let page = |status: &str| {
            let rows = format!(
                "# pxname,svname,status,type,\napp,new,{status},2,\napp,old,UP,2,\nother,new,DOWN 1/3,2,\n"
            );
            Statistics::parse(&rows).unwrap()
        };
        let new = Target::new("app", "new");
        let mut pending = Newcomers::default();
        pending.expect([new.clone()]);
        for status in ["DOWN", "DRAIN"] {
            assert_eq!(pending.see("app", &page(status)), []);
        }
        assert_eq!(
            pending.see("app", &page("DOWN 1/3")),
            std::slice::from_ref(&new)
        );
        assert_eq!(pending.see("app", &page("DOWN 1/3")), []);
        for status in ["UP", "MAINT"] {
            pending.expect([new.clone()]);
            assert_eq!(pending.see("app", &page(status)), []);
            assert!(pending.0.is_empty(), "{status}");
        }
    }

    #[test]
    fn polling_backs_off() {
        let started_at = Instant::now();
        let mut pending = Newcomers::default();
        pending.expect([Target::new("app", "new")]);
        let count_polls = |pending: &mut Newcomers, seconds: std::ops::Range<u64>| {
            let at = |second| started_at + Duration::from_secs(second);
            seconds
                .filter(|second| !pending.due(at(*second)).is_empty())
                .count()
        };
        assert_eq!(count_polls(&mut pending, 1..11), 10);
        assert!(count_polls(&mut pending, 11..3_600) < 70);
    }
}
