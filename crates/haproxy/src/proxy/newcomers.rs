//! Servers that are new: they get clients once a health check of them has passed.
//!
//! HAProxy takes a server for up that it has not asked yet, and has one that is down wait for `rise` checks. So a new one is
//! marked down, and marked up when one check has passed. Should the agent die meanwhile, HAProxy has it up after `rise`.
//!
//! Where no other server of its backend takes requests, a new one does so at once: nobody else would answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use hafleet_model::with_causes;
use hafleet_statistics::{Row, RowKind, Statistics};

use super::Proxy;
use super::pending_removals::PendingRemovals;
use super::runtime_apply::commands;
use crate::plan::{Step, Target};
use crate::runtime::{AdminState, Command, RuntimeError, RuntimeSocket, Session};

/// One that has waited for long is looked at after so much of that time again: with many servers, each look holds HAProxy up.
const PART_OF_WAIT: u32 = 10;

/// Those that wait for their first check to pass.
#[derive(Debug, Default)]
pub(super) struct Newcomers(BTreeMap<Target, Waiting>);

#[derive(Debug, Clone, Copy)]
struct Waiting {
    since: Instant,
    /// When it was last looked at.
    seen: Instant,
}

impl Waiting {
    fn is_due(self, now: Instant) -> bool {
        let waited = self.seen.saturating_duration_since(self.since);
        now.saturating_duration_since(self.seen) >= waited / PART_OF_WAIT
    }
}

impl Newcomers {
    /// Has `targets` wait.
    pub(super) fn expect(&mut self, targets: impl IntoIterator<Item = Target>) {
        let now = Instant::now();
        let waiting = Waiting {
            since: now,
            seen: now,
        };
        self.0
            .extend(targets.into_iter().map(|target| (target, waiting)));
    }

    /// The backends of those that are to be looked at.
    fn due(&mut self, now: Instant) -> BTreeSet<String> {
        let due = self.0.iter_mut().filter(|(_, waiting)| waiting.is_due(now));
        due.map(|(target, waiting)| {
            waiting.seen = now;
            target.backend().to_owned()
        })
        .collect()
    }

    /// Takes in what HAProxy says of the servers of `backend`, and returns those that have passed a check. They, and those that
    /// wait for nothing any more, are forgotten.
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

/// What HAProxy says of one that waits.
enum Sight {
    /// No check has passed.
    Waits,
    /// One has, and HAProxy wants more.
    HasPassed,
    /// HAProxy has it up, or somebody has taken it out of service.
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

/// The servers that `steps` add and that are to wait for their first check: those with one, in backends of which more servers take
/// requests than the steps take away from clients. Those whose removal is `pending` take none already.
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
    let rows = Command::masked("show stat -1", RowKind::Backend.mask());
    let page = read(&session.ask(&rows).await?, &rows)?;
    let serves = |backend: &str| {
        let taking = page.backend(backend).map_or(0, |row| {
            let count = |column| row.number(column).unwrap_or_default();
            count("act") + count("bck")
        });
        taking > lost.get(backend).copied().unwrap_or_default()
    };
    let waiting = checked
        .into_iter()
        .filter(|target| serves(target.backend()));
    Ok(waiting.cloned().collect())
}

/// The server that gets no requests any more after `step`.
fn taken_away(step: &Step) -> Option<&Target> {
    match step {
        Step::RemoveServer(target) | Step::SetWeight { target, weight: 0 } => Some(target),
        Step::SetState { target, state } if *state != AdminState::Ready => Some(target),
        _ => None,
    }
}

/// Has `target`, which is in maintenance, be down until a check has passed. It drains meanwhile, or it would be up for a moment.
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
    /// Has new servers take requests of which a check has passed since the last look.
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
            // HAProxy has them up by itself, later.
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
    fn one_that_has_passed_a_check_is_let_in_once() {
        let page = |status: &str| {
            let rows = format!(
                "# pxname,svname,status,type,\napp,new,{status},2,\napp,old,UP,2,\nother,new,DOWN 1/3,2,\n"
            );
            Statistics::parse(&rows).unwrap()
        };
        let new = Target::new("app", "new");
        let mut newcomers = Newcomers::default();
        newcomers.expect([new.clone()]);
        for status in ["DOWN", "DRAIN"] {
            assert_eq!(newcomers.see("app", &page(status)), []);
        }
        assert_eq!(
            newcomers.see("app", &page("DOWN 1/3")),
            std::slice::from_ref(&new)
        );
        assert_eq!(newcomers.see("app", &page("DOWN 1/3")), []);
        for status in ["UP", "MAINT"] {
            newcomers.expect([new.clone()]);
            assert_eq!(newcomers.see("app", &page(status)), []);
            assert!(newcomers.0.is_empty(), "{status}");
        }
    }

    #[test]
    fn one_that_waits_for_long_is_looked_at_less_often() {
        let begun = Instant::now();
        let mut newcomers = Newcomers::default();
        newcomers.expect([Target::new("app", "new")]);
        let looks = |newcomers: &mut Newcomers, seconds: std::ops::Range<u64>| {
            let at = |second| begun + Duration::from_secs(second);
            seconds
                .filter(|second| !newcomers.due(at(*second)).is_empty())
                .count()
        };
        assert_eq!(looks(&mut newcomers, 1..11), 10);
        assert!(looks(&mut newcomers, 11..3_600) < 70);
    }
}
