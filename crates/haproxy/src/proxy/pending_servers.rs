//! Withholds traffic from new servers until they have passed one health check.
//!
//! HAProxy considers a new server up before its first check, so the agent marks the server down. The server is then
//! *pending*. HAProxy itself would bring the server up only after `rise` successful checks. To save time, the agent
//! marks the server up (*admits* it) after the first successful check. If the agent dies while a server is pending,
//! HAProxy still brings the server up after `rise` checks.
//!
//! Waiting must never leave a backend without a server, so there are three exceptions:
//!
//! - If no other server of the backend can take requests, a new server gets traffic immediately.
//! - When the last usable server leaves, the pending servers that have not failed a check are admitted. If the agent
//!   takes that server out of service, it admits them first.
//! - The servers of a new backend are not marked down, except for [`DownServers`]. If the backend takes over existing
//!   routes, the agent waits for the servers' first checks before it *publishes* the backend, which makes the backend
//!   available to routes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use hafleet_model::with_causes;
use hafleet_statistics::{Row, RowKind, Statistics};

use super::Proxy;
use super::runtime_apply::commands;
use crate::down_servers::DownServers;
use crate::plan::{AppliedConfig, ServerRef, Step};
use crate::render::RenderedConfig;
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

    pub(super) fn contains(&self, target: &ServerRef) -> bool {
        self.0.contains_key(target)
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
            let row = rows.find(|row| server_ref(*row) == *target);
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

    /// Admits the pending servers that are needed once `steps` have published backends and taken servers out of service.
    /// Call this before the first such step.
    pub(super) async fn admit_before(
        &mut self,
        socket: &RuntimeSocket,
        steps: &[Step],
    ) -> Result<(), RuntimeError> {
        let leaving = steps.iter().filter_map(Step::server_taken_out_of_service);
        let leaving: BTreeSet<_> = leaving.collect();
        let published = steps.iter().filter_map(|step| match step {
            Step::PublishBackend(name) => Some(name.as_str()),
            _ => None,
        });
        let shrinking = leaving.iter().map(|target| target.backend());
        let affected: BTreeSet<_> = shrinking.chain(published).collect();
        let backends = self.0.keys().map(ServerRef::backend);
        let backends = backends.filter(|backend| affected.contains(backend));
        let backends = backends.map(str::to_owned).collect();
        self.admit(socket, backends, &leaving).await
    }

    /// Admits the pending servers of `backends` that have passed a check. If a backend then has no usable server other
    /// than those in `leaving`, also admits its servers that await their first check.
    async fn admit(
        &mut self,
        socket: &RuntimeSocket,
        backends: BTreeSet<String>,
        leaving: &BTreeSet<&ServerRef>,
    ) -> Result<(), RuntimeError> {
        if backends.is_empty() {
            return Ok(());
        }
        let command = show_backend_stats();
        let backend_stats =
            parse_statistics(&socket.raw_stat(RowKind::Backend.mask()).await?, &command)?;
        for name in backends {
            let Some(id) = backend_stats
                .backend(&name)
                .and_then(|row| row.number("iid"))
            else {
                // The backend has been removed.
                self.0.retain(|target, _| target.backend() != name);
                continue;
            };
            let mut servers = parse_statistics(&socket.raw_server_stat(id).await?, &command)?;
            let passed = self.take_passed(&name, &servers);
            let untested = servers.rows().filter(|row| row.is_untested());
            let mut untested: Vec<_> = untested.map(server_ref).collect();
            untested.retain(|target| self.contains(target) && !leaving.contains(target));
            mark_up(socket, &passed).await?;
            if untested.is_empty() {
                continue;
            }
            if !passed.is_empty() {
                // An admitted server is not usable if it is draining, and only its new status shows that.
                servers = parse_statistics(&socket.raw_server_stat(id).await?, &command)?;
            }
            if !has_usable_server(&servers, leaving) {
                mark_up(socket, &untested).await?;
                for target in &untested {
                    self.0.remove(target);
                }
            }
        }
        Ok(())
    }
}

async fn mark_up(socket: &RuntimeSocket, targets: &[ServerRef]) -> Result<(), RuntimeError> {
    for target in targets.iter().cloned() {
        for command in commands(&Step::MarkUp { target })? {
            socket.execute(&command).await?;
        }
    }
    Ok(())
}

fn server_ref(server: Row<'_>) -> ServerRef {
    ServerRef::new(server.proxy(), server.service())
}

/// Returns whether HAProxy balances new requests to any of `servers` that is not `leaving`.
fn has_usable_server(servers: &Statistics, leaving: &BTreeSet<&ServerRef>) -> bool {
    servers.rows().any(|server| {
        let is_up = server.status().starts_with("UP") || server.status() == "no check";
        is_up && server.number("weight") != Some(0) && !leaving.contains(&server_ref(server))
    })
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
        let check_status = row.field("check_status").unwrap_or_default();
        match row.status() {
            // The first check passed just before `hold_back` marked the server down.
            "DOWN" if check_status.ends_with("OK") => Self::Passed,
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
    socket: &RuntimeSocket,
    steps: &[Step],
) -> Result<BTreeSet<ServerRef>, RuntimeError> {
    let mut checked_by_backend: BTreeMap<&str, Vec<&ServerRef>> = BTreeMap::new();
    for step in steps {
        if let Step::AddServer {
            target,
            is_checked: true,
            ..
        } = step
        {
            let servers = checked_by_backend.entry(target.backend()).or_default();
            servers.push(target);
        }
    }
    for step in steps {
        if let Step::AddBackend { name, .. } = step {
            checked_by_backend.remove(name.as_str());
        }
    }
    let mut to_hold = BTreeSet::new();
    if checked_by_backend.is_empty() {
        return Ok(to_hold);
    }
    let leaving = steps.iter().filter_map(Step::server_taken_out_of_service);
    let leaving: BTreeSet<_> = leaving.collect();
    let mut leaving_counts: BTreeMap<&str, u64> = BTreeMap::new();
    for target in &leaving {
        *leaving_counts.entry(target.backend()).or_default() += 1;
    }
    let command = show_backend_stats();
    let backend_stats = parse_statistics(&socket.query(&command).await?, &command)?;
    for (name, servers) in checked_by_backend {
        let number = |column| backend_stats.backend(name)?.number(column);
        let usable_count = number("act").unwrap_or_default() + number("bck").unwrap_or_default();
        let leaving_count = leaving_counts.get(name).copied().unwrap_or(0);
        // The counts usually suffice. Otherwise it matters whether the leaving servers are the usable ones.
        let keeps_server = match number("iid") {
            _ if usable_count > leaving_count => true,
            Some(id) if usable_count > 0 => {
                let rows = parse_statistics(&socket.raw_server_stat(id).await?, &command)?;
                has_usable_server(&rows, &leaving)
            }
            _ => false,
        };
        if keeps_server {
            to_hold.extend(servers.into_iter().cloned());
        }
    }
    Ok(to_hold)
}

/// Returns the new servers in `steps` that are among the [`DownServers`] of the process, and are not `held` already. A
/// server is exempt unless its backend gets another new server that can take the requests.
pub(super) async fn servers_known_down(
    socket: &RuntimeSocket,
    steps: &[Step],
    held: &BTreeSet<ServerRef>,
    applied: &AppliedConfig,
    rendered: &RenderedConfig,
) -> Result<Vec<ServerRef>, RuntimeError> {
    let mut added: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for step in steps {
        if let Step::AddServer { target, .. } = step
            && !held.contains(target)
        {
            let names = added.entry(target.backend()).or_default();
            names.insert(target.name());
        }
    }
    let backends = rendered.backends().iter().filter_map(|backend| {
        let names = added.get(backend.name.as_str())?;
        (names.len() > 1 && backend.check_digest.is_some()).then_some((backend, names))
    });
    let backends: Vec<_> = backends.collect();
    let mut known_down = Vec::new();
    if backends.is_empty() {
        return Ok(known_down);
    }
    let down_servers = DownServers::new(&socket.servers_state().await?, applied);
    for (backend, names) in backends {
        let servers = backend.servers.iter();
        let (down, others): (Vec<_>, Vec<_>) = servers
            .filter(|server| names.contains(&*server.name) && server.admin == AdminState::Ready)
            .partition(|server| down_servers.contains(backend, server));
        if others.iter().any(|server| server.weight > 0) {
            known_down.extend(down.into_iter().map(|server| ServerRef::for_server(server)));
        }
    }
    Ok(known_down)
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
    /// Marks pending servers as up if they have passed a check since the last poll, or if no other server is left.
    pub(super) async fn admit_pending_servers(&mut self) {
        let due = self.pending_servers.take_due_backends(Instant::now());
        if due.is_empty() {
            return;
        }
        let Some(current) = self.inspector.live_process() else {
            return;
        };
        let socket = RuntimeSocket::new(&current.socket);
        let leaving = BTreeSet::new();
        if let Err(error) = self.pending_servers.admit(&socket, due, &leaving).await {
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
        let leaving = BTreeSet::new();
        let admit = pending.admit(&socket, ["removed".to_owned()].into(), &leaving);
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
