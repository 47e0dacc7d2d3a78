//! Withholds traffic from new servers until they have passed one health check.
//!
//! HAProxy considers a new server up before its first check, so the agent marks the server down. The server is then
//! *pending*. HAProxy itself would bring the server up only after `rise` successful checks. To save time, the agent
//! marks the server up (*admits* it) after the first successful check. If the agent dies while a server is pending,
//! HAProxy still brings the server up after `rise` checks.
//!
//! There are two exceptions:
//!
//! - If no other server of the backend can take requests, a new server gets traffic immediately.
//! - The servers of a new backend are not marked down. If the backend takes over existing routes, the agent waits for
//!   the servers' first checks before it *publishes* the backend, which makes the backend available to routes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use hafleet_model::with_causes;
use hafleet_statistics::{Row, RowKind, Statistics};

use super::Proxy;
use super::pending_removals::PendingRemovals;
use super::runtime_apply::commands;
use crate::plan::{ServerRef, Step};
use crate::runtime::{AdminState, Command, RuntimeError, RuntimeSocket, Session};

/// A server's polling interval is the time that it has been pending, divided by this number: 6 s after one minute.
/// Polling slows down because each poll briefly blocks an HAProxy that has many servers.
const POLL_BACKOFF_DIVISOR: u32 = 10;

/// The longest wait for check results before a new backend is published. HAProxy starts the first check within 1 s.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_CHECK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The pending servers, each with the schedule on which the agent polls its status.
#[derive(Debug, Default)]
pub(super) struct PendingServers(BTreeMap<ServerRef, PollTimer>);

#[derive(Debug, Clone, Copy)]
struct PollTimer {
    pending_since: Instant,
    last_polled: Instant,
}

impl PollTimer {
    fn is_due(self, now: Instant) -> bool {
        let waited = self
            .last_polled
            .saturating_duration_since(self.pending_since);
        now.saturating_duration_since(self.last_polled) >= waited / POLL_BACKOFF_DIVISOR
    }
}

impl PendingServers {
    pub(super) fn track(&mut self, targets: impl IntoIterator<Item = ServerRef>) {
        let now = Instant::now();
        let timer = PollTimer {
            pending_since: now,
            last_polled: now,
        };
        self.0
            .extend(targets.into_iter().map(|target| (target, timer)));
    }

    /// Returns the backends that are due for a poll, and records the poll.
    fn take_due_backends(&mut self, now: Instant) -> BTreeSet<String> {
        let mut backends = BTreeSet::new();
        for (target, timer) in &mut self.0 {
            if timer.is_due(now) {
                timer.last_polled = now;
                backends.insert(target.backend().to_owned());
            }
        }
        backends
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
                Some(CheckProgress::NoLongerPending) | None => false,
            }
        });
        passed
    }

    /// Queries the servers of `due_backends`, and marks the pending servers that have passed a check as up.
    async fn admit(
        &mut self,
        socket: &RuntimeSocket,
        due_backends: BTreeSet<String>,
    ) -> Result<(), RuntimeError> {
        let command = show_backend_stats();
        let backends =
            parse_statistics(&socket.raw_stat(RowKind::Backend.mask()).await?, &command)?;
        for name in due_backends {
            let Some(id) = backends.backend(&name).and_then(|row| row.number("iid")) else {
                // The backend has been removed.
                self.0.retain(|target, _| target.backend() != name);
                continue;
            };
            let server_stats = parse_statistics(&socket.raw_server_stat(id).await?, &command)?;
            for target in self.take_passed(&name, &server_stats) {
                for command in commands(&Step::MarkUp { target })? {
                    socket.execute(&command).await?;
                }
            }
        }
        Ok(())
    }
}

/// The progress of a pending server's health checks, derived from its status in `show stat`.
enum CheckProgress {
    /// No check has passed yet.
    Pending,
    /// One check has passed, but not yet `rise` checks.
    Passed,
    /// The server is up, or an operator has taken it out of service.
    NoLongerPending,
}

impl CheckProgress {
    fn from_row(row: Row<'_>) -> Self {
        match row.status() {
            "DOWN" => Self::Pending,
            // For example, `DOWN 1/3` means that one of three required checks has passed.
            status if status.starts_with("DOWN ") && status.contains('/') => Self::Passed,
            // `hold_back` drains a new server temporarily, so a draining server may still be waiting for its check.
            status if status.starts_with("DRAIN") => Self::Pending,
            _ => Self::NoLongerPending,
        }
    }
}

/// Returns the new servers in `steps` that must get no traffic until they pass a health check.
///
/// These are the servers that have a health check and join an existing backend. A server is exempt if no other server
/// of its backend remains in service after `steps`.
pub(super) async fn servers_to_hold(
    session: &mut Session,
    steps: &[Step],
    pending_removals: &PendingRemovals,
) -> Result<BTreeSet<ServerRef>, RuntimeError> {
    let mut added = BTreeSet::new();
    let mut checked_in_existing_backends = Vec::new();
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
            if *is_checked && !is_new_backend(target.backend()) {
                checked_in_existing_backends.push(target);
            }
        }
    }
    if checked_in_existing_backends.is_empty() {
        return Ok(BTreeSet::new());
    }
    // Count, per backend, the servers that `steps` take out of service. Skip servers that are not in service now: those
    // that `steps` add, and those whose removal is already pending.
    let mut leaving_counts: BTreeMap<&str, u64> = BTreeMap::new();
    for target in steps.iter().filter_map(server_taken_out_of_service) {
        if !added.contains(target) && !pending_removals.contains(target) {
            *leaving_counts.entry(target.backend()).or_default() += 1;
        }
    }
    let command = show_backend_stats();
    let backend_stats = parse_statistics(&session.query(&command).await?, &command)?;
    let mut to_hold = BTreeSet::new();
    for target in checked_in_existing_backends {
        let leaving_count = leaving_counts.get(target.backend()).copied().unwrap_or(0);
        if usable_server_count(&backend_stats, target.backend()) > leaving_count {
            to_hold.insert(target.clone());
        }
    }
    Ok(to_hold)
}

fn usable_server_count(backend_stats: &Statistics, backend: &str) -> u64 {
    let Some(row) = backend_stats.backend(backend) else {
        return 0;
    };
    let active = row.number("act").unwrap_or_default();
    let backup = row.number("bck").unwrap_or_default();
    active + backup
}

/// Returns the new backends in `steps` whose servers must be checked before the backend is published.
///
/// Waiting for the checks delays the change, so the agent waits only if both of these conditions hold:
///
/// - Requests of existing routes may move to the new backend.
/// - The backend has several servers, so that traffic can avoid a server that fails its check.
pub(super) fn backends_to_check(steps: &[Step]) -> BTreeSet<&str> {
    if !may_move_traffic(steps) {
        return BTreeSet::new();
    }
    let mut servers_per_new_backend: BTreeMap<&str, usize> = BTreeMap::new();
    for step in steps {
        match step {
            Step::AddBackend { name, .. } => {
                servers_per_new_backend.insert(name, 0);
            }
            Step::AddServer { target, .. } => {
                servers_per_new_backend
                    .entry(target.backend())
                    .and_modify(|count| *count += 1);
            }
            _ => {}
        }
    }
    servers_per_new_backend.retain(|_, count| *count > 1);
    servers_per_new_backend.into_keys().collect()
}

/// Returns whether `steps` may send the requests of an existing route to another backend.
fn may_move_traffic(steps: &[Step]) -> bool {
    let added_keys = steps.iter().filter_map(|step| match step {
        Step::AddEntry { key, .. } => Some(key.as_str()),
        _ => None,
    });
    let added_keys: BTreeSet<_> = added_keys.collect();
    // Each route is a map entry. A new `HOST/PATH` entry takes requests away from an existing route with a shorter
    // path. If `steps` also add an entry for `HOST` alone, the host is new and has no existing routes.
    let extends_served_host = |key: &&str| {
        key.split_once('/')
            .is_some_and(|(host, _)| !added_keys.contains(host))
    };
    let changes_entries = |step: &Step| {
        matches!(
            step,
            Step::SetEntry { .. } | Step::ReplaceMap { .. } | Step::EditFile { .. }
        )
    };
    added_keys.iter().any(extends_served_host) || steps.iter().any(changes_entries)
}

/// Waits for the first health check of every server in `backends`, for at most [`FIRST_CHECK_TIMEOUT`]. One check is
/// enough, because HAProxy marks a new server down as soon as its first check fails.
pub(super) async fn wait_for_first_checks(
    socket: &RuntimeSocket,
    backends: BTreeSet<&str>,
) -> Result<(), RuntimeError> {
    if backends.is_empty() {
        return Ok(());
    }
    let deadline = Instant::now() + FIRST_CHECK_TIMEOUT;
    let command = show_backend_stats();
    let backend_stats = parse_statistics(&socket.query(&command).await?, &command)?;
    for name in backends {
        // `iid` is the backend's numeric ID.
        let Some(id) = backend_stats
            .backend(name)
            .and_then(|row| row.number("iid"))
        else {
            continue;
        };
        while Instant::now() < deadline {
            let servers = parse_statistics(&socket.raw_server_stat(id).await?, &command)?;
            // A server in maintenance is never checked.
            let is_awaited = |row: Row<'_>| row.is_untested() && !row.status().starts_with("MAINT");
            if !servers.rows().any(is_awaited) {
                break;
            }
            tokio::time::sleep(FIRST_CHECK_POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns the server that gets no new requests after `step`, if any.
fn server_taken_out_of_service(step: &Step) -> Option<&ServerRef> {
    match step {
        Step::RemoveServer(target) | Step::SetWeight { target, weight: 0 } => Some(target),
        Step::SetState { target, state } if *state != AdminState::Ready => Some(target),
        _ => None,
    }
}

/// Marks the new server `target` as down. The server starts in maintenance, and is first moved to the drain state, in
/// which it gets no traffic until it is marked down. The caller sets the server to ready afterwards.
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
        if let Err(error) = self.pending_servers.admit(&socket, due).await {
            // This is harmless, because HAProxy marks the servers up itself after `rise` checks.
            tracing::warn!(error = %with_causes(&error), "failed to mark new servers as up; they wait for further health checks");
        }
    }
}

fn show_backend_stats() -> Command {
    Command::with_type_mask("show stat -1", RowKind::Backend.mask())
}

/// Parses the output of any `show stat` command. `command` is used only in the error message.
fn parse_statistics(page: &str, command: &Command) -> Result<Statistics, RuntimeError> {
    Statistics::parse(page).map_err(|error| RuntimeError::Malformed {
        command: command.to_string(),
        reason: error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

    use super::*;
    use crate::plan::MapRef;

    #[test]
    fn server_is_admitted_after_its_first_passed_check() {
        let stats_with_status = |status: &str| {
            let rows = format!(
                "# pxname,svname,status,type,\napp,new,{status},2,\napp,old,UP,2,\nother,new,DOWN 1/3,2,\n"
            );
            Statistics::parse(&rows).unwrap()
        };
        let new_server = ServerRef::new("app", "new");
        let mut pending = PendingServers::default();
        pending.track([new_server.clone()]);
        // The server stays pending until a check passes. `take_passed` then returns it exactly once.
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
        // A server that is already up or in maintenance is dropped without being admitted.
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

    #[tokio::test]
    async fn servers_of_a_removed_backend_are_no_longer_polled() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("haproxy.sock");
        let listener = tokio::net::UnixListener::bind(&path).unwrap();
        let respond = async {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            stream.read_line(&mut String::new()).await.unwrap();
            let backends = b"# pxname,svname,iid,type,\nother,BACKEND,2,1,\n\n";
            stream.write_all(backends).await.unwrap();
        };
        let remaining = ServerRef::new("other", "new");
        let mut pending = PendingServers::default();
        pending.track([ServerRef::new("removed", "new"), remaining.clone()]);
        let socket = RuntimeSocket::new(&path);
        let admit = pending.admit(&socket, ["removed".to_owned()].into());
        tokio::join!(admit, respond).0.unwrap();
        assert_eq!(pending.0.into_keys().collect::<Vec<_>>(), [remaining]);
    }

    #[test]
    fn new_route_moves_traffic_unless_its_host_is_new() {
        let add_entry = |map: &str, key: &str, value: &str| Step::AddEntry {
            map: MapRef {
                name: map.to_owned(),
                id: 1,
            },
            key: key.to_owned(),
            value: value.to_owned(),
        };
        let path = add_entry("web.paths", "shop.example.com/api/", "api");
        let host = add_entry("web.hosts", "shop.example.com", "shop.example.com");
        assert!(may_move_traffic(std::slice::from_ref(&path)));
        assert!(may_move_traffic(&[add_entry("web.paths", "/api/", "api")]));
        assert!(!may_move_traffic(&[path, host]));
    }
}
