//! Polls the local HAProxy for backends in which some or all servers are down, and gossips these *failures*.
//!
//! Each poll reads the frontend and backend rows of the statistics, and also passes them to the traffic analysis.
//! Dumping all server rows delays client requests. The monitor therefore reads server rows only for *suspect*
//! backends, which have an unexpected number of servers up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Cluster, View};
use hafleet_dataplane::{RunningState, running_state};
use hafleet_haproxy::Inspector;
use hafleet_kit::block_in_place;
use hafleet_model::report::{ApplyState, DegradedBackend, DegradedBackends};
use hafleet_query::statistics::FAILING_OPEN;
use hafleet_query::tally::required_up;
use hafleet_query::{LastCheck, Row, RowKind, ServerState, Statistics};
use hafleet_state::{Activation, Outcome, Reconcile, Schedule, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

use super::aborts::AbortTracker;
use super::masked::MaskedFailureTracker;
use super::saturation::SaturationTracker;
use super::traffic::TrafficTracker;

pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(5_000).backoff_ms(5_000, 60_000);
/// How long polling stays fast after a configuration change, while the first health checks complete.
const FAST_POLL_DURATION: Duration = Duration::from_secs(20);
const FAST_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// If more backends than this need their server rows, all servers are fetched in one query.
const MAX_PER_BACKEND_QUERIES: usize = 8;
/// If more than [`MAX_PER_BACKEND_QUERIES`] backends are suspect, a poll normally reads only the backends whose
/// [`backend_fingerprint`] has changed. The fingerprint can miss that one server recovered while another failed. Every
/// third poll therefore reads all suspect backends.
const POLLS_PER_FULL_REFRESH: u32 = 3;
/// The number of servers up to which every poll reads the response counters of all servers.
const MAX_SAMPLED_SERVERS: u64 = 2_000;
const MAX_REPORTED_BACKENDS: usize = 8;
const NO_SERVERS_CAUSE: &str = "The backend has no servers";
const TOO_FEW_SERVERS_CAUSE: &str = "The backend has fewer servers than its `expected_up`";
/// The status of a server that has no address.
const UNRESOLVED_STATUS: &str = "MAINT (resolution)";
const UNRESOLVED_CAUSE: &str =
    "Host name does not resolve; check its DNS record and the node's name servers";
/// The end of the status of a backend that routes cannot select.
const UNPUBLISHED_SUFFIX: &str = "(UNPUB)";
const MAX_CAUSE_CHARS: usize = 160;
const PROXY_ID_COLUMN: &str = "iid";

pub(crate) struct BackendMonitor {
    inspector: Inspector,
    cluster: Cluster,
    view: watch::Receiver<Arc<View>>,
    backends: BTreeMap<String, BackendSnapshot>,
    failure_starts: FailureStarts,
    masked: MaskedFailureTracker,
    poll_count: u32,
    /// The revisions and HAProxy process at the last poll. A change starts a period of fast polling.
    running: RunningState,
    /// Whether the node was applying a spec when the last poll started.
    was_applying: bool,
    fast_poll_until: Instant,
    last_poll: Instant,
    traffic: TrafficTracker,
    aborts: AbortTracker,
    saturation: SaturationTracker,
    /// All failures at the last successful poll. Gossip carries only the worst.
    failures: watch::Sender<Vec<BackendFailure>>,
}

/// A failure of a backend on this node, with all servers that are down.
#[derive(Debug, Clone)]
pub(crate) struct BackendFailure {
    pub(crate) summary: DegradedBackend,
    pub(crate) down_servers: Vec<DownServer>,
}

#[derive(Debug, Clone)]
pub(crate) struct DownServer {
    pub(crate) name: String,
    pub(crate) cause: String,
    /// When the server went down, in Unix milliseconds.
    pub(crate) since_ms: i64,
}

/// The last known state of a backend.
struct BackendSnapshot {
    fingerprint: [String; 4],
    failure: Option<BackendFailure>,
    /// The backend's number of servers. `None` unless all servers were serving when their rows were last read.
    full_capacity: Option<u64>,
}

/// The last failure of each backend. A reload resets HAProxy's counters, so the failure's start time is kept here.
#[derive(Default)]
struct FailureStarts(BTreeMap<String, DegradedBackend>);

impl FailureStarts {
    /// Records `failure`. If `failure` continues the backend's previous failure, moves its start time back to that of
    /// the previous failure.
    fn record_and_backdate(&mut self, failure: &mut DegradedBackend) {
        if let Some(previous) = self.0.get(&failure.backend) {
            let is_still_entirely_down = previous.is_down && failure.is_down;
            let is_still_partly_down = !previous.is_down && !failure.is_down;
            let shares_down_server = previous.down.iter().any(|name| failure.down.contains(name));
            let still_lacks_servers = previous.down.is_empty() && failure.down.is_empty();
            let has_same_cause = shares_down_server || still_lacks_servers;
            if is_still_entirely_down || (is_still_partly_down && has_same_cause) {
                failure.since_ms = failure.since_ms.min(previous.since_ms);
            }
        }
        self.0.insert(failure.backend.clone(), failure.clone());
    }

    fn retain(&mut self, predicate: impl Fn(&str) -> bool) {
        self.0.retain(|name, _| predicate(name));
    }
}

impl BackendMonitor {
    pub(crate) fn new(
        inspector: Inspector,
        cluster: Cluster,
        traffic: TrafficTracker,
        failures: watch::Sender<Vec<BackendFailure>>,
    ) -> Self {
        Self {
            inspector,
            view: cluster.view(),
            cluster,
            backends: BTreeMap::new(),
            failure_starts: FailureStarts::default(),
            masked: MaskedFailureTracker::default(),
            poll_count: 0,
            running: RunningState::default(),
            was_applying: false,
            fast_poll_until: Instant::now(),
            last_poll: Instant::now(),
            traffic,
            aborts: AbortTracker::default(),
            saturation: SaturationTracker::default(),
            failures,
        }
    }

    /// Fetches the rows selected by `mask`. Returns `None` if HAProxy is down or unresponsive.
    async fn fetch_stats(&self, mask: u8) -> Option<Statistics> {
        let with_info = false;
        let output = self.inspector.raw_stats(mask, with_info).await.ok()??;
        block_in_place(|| Statistics::parse(&output.stat)).ok()
    }

    /// Returns the connections and the limit of the whole process. An HAProxy without clients is not queried.
    async fn fetch_connection_usage(&self, statistics: &Statistics) -> Option<(u64, u64)> {
        statistics
            .rows_of_kind(RowKind::Frontend)
            .find(|row| row.number("scur") > Some(0))?;
        let info = self.inspector.info().await.ok()??;
        Some((info.connections, info.max_connections))
    }

    /// Updates the backend snapshots. Returns `None` if HAProxy does not respond.
    async fn poll(&mut self) -> Option<()> {
        let mask = RowKind::Frontend.mask() | RowKind::Backend.mask();
        let statistics = self.fetch_stats(mask).await?;
        let (spec_revision, _, pid, _) = self.running;
        self.traffic
            .observe(&statistics, spec_revision, pid, &self.masked.reports());
        self.poll_count = self.poll_count.wrapping_add(1);
        let time = (Instant::now(), jiff::Timestamp::now().as_millisecond());
        let tunnel_timeout = |backend: &str| self.inspector.tunnel_timeout(backend);
        self.aborts.observe(time, pid, &statistics, tunnel_timeout);
        let usage = self.fetch_connection_usage(&statistics).await;
        self.saturation.observe(time, &statistics, usage);

        let backends = || statistics.rows_of_kind(RowKind::Backend);
        let (healthy, suspect): (Vec<_>, Vec<_>) =
            backends().partition(|row| self.is_at_full_capacity(*row));
        for row in healthy {
            self.record_healthy_backend(row);
        }
        let to_refresh = self.select_for_refresh(suspect);
        let server_stats = self.fetch_server_stats(&to_refresh).await?;
        let servers = group_by_backend(&server_stats);
        for row in to_refresh {
            let backend_servers = servers.get(row.proxy()).map_or(&[][..], Vec::as_slice);
            self.record_backend(row, backend_servers);
        }

        let sampled = self
            .fetch_server_stats(&select_for_sampling(&statistics))
            .await;
        if let Some(sampled) = &sampled {
            self.traffic.observe_servers(sampled, pid);
        }
        self.track_masked_failures(server_stats.iter().chain(sampled.iter().flatten()), pid);

        let existing: std::collections::BTreeSet<_> = backends().map(Row::proxy).collect();
        self.backends
            .retain(|name, _| existing.contains(name.as_str()));
        // Keep the failures' start times until fast polling ends. A new HAProxy process shows servers as UP until
        // their first health check, so a recovery shortly after a change may not be real.
        if Instant::now() >= self.fast_poll_until {
            self.forget_recovered_failures();
        }
        Some(())
    }

    fn track_masked_failures<'a>(
        &mut self,
        pages: impl Iterator<Item = &'a Statistics>,
        pid: Option<u32>,
    ) {
        let (now, now_ms) = (Instant::now(), jiff::Timestamp::now().as_millisecond());
        let masking = self.inspector.masking_backends();
        for page in pages {
            for (backend, servers) in group_by_backend(std::slice::from_ref(page)) {
                if let Some(&are_comparable) = masking.get(backend) {
                    (self.masked).observe((now, now_ms), pid, &servers, are_comparable);
                }
            }
        }
        self.masked.expire(now);
    }

    /// Returns the `suspect` backends whose server rows must be fetched in this poll.
    fn select_for_refresh<'a>(&self, suspect: Vec<Row<'a>>) -> Vec<Row<'a>> {
        let refreshes_all = suspect.len() <= MAX_PER_BACKEND_QUERIES
            || self.poll_count.is_multiple_of(POLLS_PER_FULL_REFRESH);
        let has_changed = |row: &Row<'_>| {
            let snapshot = self.backends.get(row.proxy());
            snapshot.is_none_or(|snapshot| snapshot.fingerprint != backend_fingerprint(*row))
        };
        suspect
            .into_iter()
            .filter(|row| refreshes_all || has_changed(row))
            .collect()
    }

    /// Fetches the server rows of `backends`. For many backends, the result contains all servers of the process.
    async fn fetch_server_stats(&self, backends: &[Row<'_>]) -> Option<Vec<Statistics>> {
        let mut server_stats = Vec::new();
        if backends.len() > MAX_PER_BACKEND_QUERIES {
            server_stats.push(self.fetch_stats(RowKind::Server.mask()).await?);
        } else {
            for row in backends {
                let proxy_id = row.number(PROXY_ID_COLUMN)?;
                server_stats.push(self.inspector.server_stats(proxy_id, None).await.ok()??);
            }
        }
        Some(server_stats)
    }

    fn forget_recovered_failures(&mut self) {
        let snapshots = &self.backends;
        let is_failing = |name: &str| {
            snapshots
                .get(name)
                .is_some_and(|snapshot| snapshot.failure.is_some())
        };
        self.failure_starts.retain(is_failing);
    }

    /// Updates the snapshot of a backend at full capacity, whose server rows were not fetched.
    fn record_healthy_backend(&mut self, backend: Row<'_>) {
        let previous = self.backends.remove(backend.proxy());
        let snapshot = BackendSnapshot {
            fingerprint: backend_fingerprint(backend),
            failure: None,
            full_capacity: previous.and_then(|previous| previous.full_capacity),
        };
        self.backends.insert(backend.proxy().to_owned(), snapshot);
    }

    fn record_backend(&mut self, backend: Row<'_>, servers: &[Row<'_>]) {
        let needs_servers = self.inspector.needs_servers(backend.proxy());
        let last_resorts = self.inspector.last_resorts(backend.proxy());
        let statuses = server_statuses(servers, last_resorts.as_deref());
        let now_ms = jiff::Timestamp::now().as_millisecond();
        let expected_up = self.inspector.expected_up(backend.proxy());
        let mut failure = backend_failure(backend, &statuses, needs_servers, expected_up, now_ms);
        failure.take_if(|failure| self.is_caused_by_update(backend, failure));
        let was_failing = self.failure_starts.0.contains_key(backend.proxy());
        failure.take_if(|failure| !was_failing && !failure.is_down && only_awaits_new(&statuses));
        if let Some(failure) = &mut failure {
            failure.is_failing_open =
                failure.is_down && self.is_failing_open(backend.proxy(), servers);
            self.failure_starts.record_and_backdate(failure);
        }
        let snapshot = BackendSnapshot {
            fingerprint: backend_fingerprint(backend),
            failure: failure.map(|summary| BackendFailure {
                summary,
                down_servers: down_servers(&statuses, now_ms),
            }),
            full_capacity: count_if_all_serving(backend, servers),
        };
        self.backends.insert(backend.proxy().to_owned(), snapshot);
    }

    /// Returns whether `failure` may only show a backend that the agent is adding or removing at runtime, and that no
    /// route selects. The poll after the apply reports any outage that remains.
    fn is_caused_by_update(&self, backend: Row<'_>, failure: &DegradedBackend) -> bool {
        // The servers leave before their backend is unpublished. The apply may have ended since the poll started.
        let is_applying = self.was_applying || is_applying(&self.view.borrow());
        let previous = self.failure_starts.0.get(backend.proxy());
        let is_new = previous.is_none_or(|previous| !previous.is_down);
        backend.status().ends_with(UNPUBLISHED_SUFFIX)
            || (is_applying && is_new && failure.down.is_empty())
    }

    /// Returns whether fail-open keeps `servers` in use, and most requests succeed. Without recent requests, the
    /// previous result stands. If there is none, a server must have responded to its check.
    fn is_failing_open(&self, backend: &str, servers: &[Row<'_>]) -> bool {
        let requests = self.traffic.latest_requests(backend);
        let previous = self.failure_starts.0.get(backend);
        let held = servers.iter().filter(|row| row.status() == FAILING_OPEN);
        let mut checks = held.map(|row| LastCheck::from_row(*row).status).peekable();
        match previous.filter(|previous| previous.is_down) {
            _ if checks.peek().is_none() => false,
            _ if requests.all > 0 => requests.fraction() < 0.5,
            Some(previous) => previous.is_failing_open,
            None => checks.any(|result| !result.ends_with("L7TOUT")),
        }
    }

    /// Returns whether the backend has its expected number of servers up, so that its server rows need not be fetched.
    /// The expected number comes from the spec if possible, and otherwise from the snapshot's `full_capacity`.
    fn is_at_full_capacity(&self, backend: Row<'_>) -> bool {
        if self.inspector.overrides_health(backend.proxy()) {
            return false;
        }
        if let Some(expected_up) = self.inspector.expected_up(backend.proxy()) {
            return serving_count(backend) >= u64::from(expected_up);
        }
        if let Some(expected) = self.inspector.expected_servers(backend.proxy())
            && expected > 0
        {
            return serving_count(backend) == expected;
        }
        let Some(snapshot) = self.backends.get(backend.proxy()) else {
            return false;
        };
        snapshot.failure.is_none() && snapshot.full_capacity == Some(serving_count(backend))
    }

    /// Gossips the worst failures: outages come first, then other servers that are down, and then masked failures.
    fn publish_failures(&self) {
        let mut worst: Vec<_> = self
            .backends
            .values()
            .filter_map(|snapshot| Some(snapshot.failure.as_ref()?.summary.clone()))
            .collect();
        for report in self.masked.reports() {
            match worst.binary_search_by(|failure| failure.backend.cmp(&report.backend)) {
                Ok(index) => worst[index].masked = report.masked,
                Err(index) => worst.insert(index, report),
            }
        }
        worst.sort_by_key(|failure| (!failure.is_down, !failure.lacks_servers(), failure.since_ms));
        let omitted = worst.len().saturating_sub(MAX_REPORTED_BACKENDS);
        worst.truncate(MAX_REPORTED_BACKENDS);
        let backends = DegradedBackends {
            worst,
            omitted_count: saturating_u32(omitted),
            aborts: self.aborts.reports(),
            reached_limits: self.saturation.reports(),
        };
        self.cluster
            .update_report(|report| report.degraded_backends = backends);
    }
}

fn is_applying(view: &View) -> bool {
    let state = view.local_member().map(|member| &member.report.apply);
    matches!(state, Some(ApplyState::Applying { .. }))
}

/// Returns the backend's columns that change when a server's state changes: the status, the numbers of active and
/// backup servers, and the number of transitions to DOWN.
fn backend_fingerprint(backend: Row<'_>) -> [String; 4] {
    ["status", "act", "bck", "chkdown"]
        .map(|name| backend.field(name).unwrap_or_default().to_owned())
}

/// Returns the number of servers that accept requests, including backups.
fn serving_count(backend: Row<'_>) -> u64 {
    let count = |name| backend.number(name).unwrap_or_default();
    count("act") + count("bck")
}

/// Groups server rows by backend in one pass, because an outage can affect thousands of backends.
fn group_by_backend(server_stats: &[Statistics]) -> BTreeMap<&str, Vec<Row<'_>>> {
    let mut servers = BTreeMap::<_, Vec<_>>::new();
    for row in server_stats
        .iter()
        .flat_map(|statistics| statistics.rows_of_kind(RowKind::Server))
    {
        servers.entry(row.proxy()).or_default().push(row);
    }
    servers
}

/// Returns the HTTP backends whose servers are checked for missing responses. Server rows are expensive, so in a large
/// configuration these are only the backends with the most requests in progress.
fn select_for_sampling(statistics: &Statistics) -> Vec<Row<'_>> {
    let value = |row: &Row<'_>, column: &str| row.number(column).unwrap_or_default();
    let server_count = |row: &Row<'_>| value(row, "act").saturating_add(value(row, "bck"));
    let mut backends: Vec<_> = statistics.rows_of_kind(RowKind::Backend).collect();
    let is_large = backends.iter().map(server_count).sum::<u64>() > MAX_SAMPLED_SERVERS;
    backends.retain(|row| {
        row.number("hrsp_5xx").is_some()
            && value(row, "stot") > 0
            && server_count(row) <= MAX_SAMPLED_SERVERS
    });
    if is_large {
        backends.sort_by_key(|row| std::cmp::Reverse(value(row, "scur")));
        backends.truncate(MAX_PER_BACKEND_QUERIES);
    }
    backends
}

/// Returns the backend's server count if all of `servers` are serving.
fn count_if_all_serving(backend: Row<'_>, servers: &[Row<'_>]) -> Option<u64> {
    let are_all_serving = servers
        .iter()
        .all(|row| is_serving(ServerState::from_row(*row)));
    are_all_serving.then(|| serving_count(backend))
}

/// A server's statistics. `state` and `is_backup` follow the spec, and can differ from what HAProxy shows.
struct ServerStatus<'a> {
    row: Row<'a>,
    state: ServerState,
    is_backup: bool,
}

/// Interprets the rows of a backend's servers.
///
/// With `prefer_own_zone`, HAProxy's view of a backend differs from the spec in two ways, which this function corrects:
///
/// - Servers in other zones appear as backups.
/// - The spec's real backup servers, the *last resorts*, have weight 0 and so appear to be draining.
///
/// `last_resorts` lists the names of the last resorts. It is `None` if the backend has no `prefer_own_zone`, or if the
/// names are unknown.
fn server_statuses<'a>(
    servers: &[Row<'a>],
    last_resorts: Option<&[Arc<str>]>,
) -> Vec<ServerStatus<'a>> {
    let statuses = servers.iter().map(|&row| {
        let mut state = match row.status() {
            // HAProxy shows this failure as maintenance, but no operator has requested it.
            UNRESOLVED_STATUS => ServerState::Down,
            _ => ServerState::from_row(row),
        };
        let is_last_resort =
            last_resorts.is_some_and(|names| names.iter().any(|name| **name == *row.service()));
        if is_last_resort && matches!(state, ServerState::Draining) {
            // Ignore the weight of 0, and take the state from the status column alone.
            state = ServerState::from_status(row.status(), None);
        }
        let is_backup = match last_resorts {
            Some(_) => is_last_resort,
            None => row.number("bck").is_some_and(|count| count > 0),
        };
        ServerStatus {
            row,
            state,
            is_backup,
        }
    });
    statuses.collect()
}

/// Returns whether a server accepts requests or awaits its first health check.
fn is_serving(state: ServerState) -> bool {
    use ServerState::{GoingDown, Unchecked, Untested, Up};
    matches!(state, Up | GoingDown | Unchecked | Untested)
}

/// Returns whether a server is out of service because of failed health checks.
fn is_down(state: ServerState) -> bool {
    matches!(state, ServerState::Down | ServerState::GoingUp)
}

/// Returns whether the servers that are down have all passed a check, and never failed one. A new server is in that state
/// until the agent marks it up.
fn only_awaits_new(servers: &[ServerStatus<'_>]) -> bool {
    let down = Vec::from_iter(servers.iter().filter(|server| is_down(server.state)));
    !down.is_empty()
        && down.iter().all(|server| {
            server.state == ServerState::GoingUp && server.row.number("chkfail") == Some(0)
        })
}

/// Returns the failure of `backend`, or `None` if it is healthy. An empty backend fails only if it `needs_servers`.
/// With `expected_up`, a backend is healthy while that many servers are serving, even if others are down.
fn backend_failure(
    backend: Row<'_>,
    servers: &[ServerStatus<'_>],
    needs_servers: bool,
    expected_up: Option<u32>,
    now_ms: i64,
) -> Option<DegradedBackend> {
    let serving = servers
        .iter()
        .filter(|server| is_serving(server.state))
        .count();
    let mut down: Vec<_> = servers
        .iter()
        .filter(|server| is_down(server.state))
        .collect();
    let is_empty = servers.is_empty();
    let is_intentionally_empty = is_empty && !needs_servers && expected_up.is_none();
    let (up, expected, has_enough_up) = if let Some(expected_up) = expected_up {
        let (up, total) = (saturating_u32(serving), saturating_u32(servers.len()));
        let out_of_service = servers.iter().filter(|server| server.state.is_deliberate());
        let required = required_up(expected_up, total, saturating_u32(out_of_service.count()));
        (up, required, up >= required)
    } else {
        let ServerCounts { up, expected } = reported_counts(servers);
        (
            saturating_u32(up),
            saturating_u32(expected),
            down.is_empty(),
        )
    };
    if is_intentionally_empty || (serving > 0 && has_enough_up) {
        return None;
    }

    // An outage starts when the whole backend goes down. A partial failure starts when the first server goes
    // down. With `expected_up`, the latest server counts and is listed first, because the others may be intended.
    if expected_up.is_some() {
        down.sort_by_key(|server| state_age_s(server.row));
    }
    let mut down_ages_s = down.iter().map(|server| state_age_s(server.row));
    let failing_for_s = match (serving, expected_up) {
        (0, _) => state_age_s(backend),
        (_, Some(_)) => down_ages_s.next().unwrap_or_default(),
        (_, None) => down_ages_s.max().unwrap_or_default(),
    };
    Some(DegradedBackend {
        backend: backend.proxy().to_owned(),
        is_down: serving == 0,
        up,
        expected,
        cause: match down.first() {
            Some(server) => down_cause(server.row),
            None if is_empty => NO_SERVERS_CAUSE.to_owned(),
            None if serving > 0 => TOO_FEW_SERVERS_CAUSE.to_owned(),
            // No health check has failed: all servers are draining or in maintenance.
            None => String::new(),
        },
        down: down
            .iter()
            .take(DegradedBackend::MAX_LISTED_SERVERS)
            .map(|server| server.row.service().to_owned())
            .collect(),
        since_ms: seconds_before(now_ms, failing_for_s),
        ..DegradedBackend::default()
    })
}

#[derive(Default)]
struct ServerCounts {
    up: usize,
    /// Excludes servers that are draining or in maintenance.
    expected: usize,
}

/// Counts the primary (non-backup) servers. If no primary is serving, `up` counts the serving backups instead.
fn reported_counts(servers: &[ServerStatus<'_>]) -> ServerCounts {
    let mut primaries = ServerCounts::default();
    let mut backups = ServerCounts::default();
    for server in servers {
        let tier = if server.is_backup {
            &mut backups
        } else {
            &mut primaries
        };
        if is_serving(server.state) {
            tier.up += 1;
            tier.expected += 1;
        } else if is_down(server.state) {
            tier.expected += 1;
        }
    }
    if primaries.up > 0 {
        return primaries;
    }
    let mut expected = primaries.expected;
    // Keep `up <= expected`: if the serving backups outnumber the primaries, add the backups to `expected`.
    if backups.up > expected {
        expected += backups.expected;
    }
    ServerCounts {
        up: backups.up,
        expected,
    }
}

fn down_servers(servers: &[ServerStatus<'_>], now_ms: i64) -> Vec<DownServer> {
    let down = servers.iter().filter(|server| is_down(server.state));
    let described = down.map(|server| DownServer {
        name: server.row.service().to_owned(),
        cause: down_cause(server.row),
        since_ms: seconds_before(now_ms, state_age_s(server.row)),
    });
    described.collect()
}

/// Returns the number of seconds since the last state change of a server or backend.
fn state_age_s(row: Row<'_>) -> u64 {
    row.number("lastchg").unwrap_or_default()
}

fn seconds_before(now_ms: i64, seconds: u64) -> i64 {
    let seconds = i64::try_from(seconds).unwrap_or_default();
    now_ms.saturating_sub(seconds.saturating_mul(1_000))
}

/// Explains why a server is down, such as `Layer4 connection problem: Connection refused`.
fn down_cause(server: Row<'_>) -> String {
    if server.status() == UNRESOLVED_STATUS {
        return UNRESOLVED_CAUSE.to_owned();
    }
    let result = LastCheck::from_row(server).describe(": ");
    result.chars().take(MAX_CAUSE_CHARS).collect()
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Reconcile for BackendMonitor {
    const NAME: &'static str = "health";

    async fn changed(&mut self) {
        let last_running = self.running;
        watch_for(&mut self.view, |view| running_state(view) != last_running).await;
        // Limits the poll rate during a burst of changes.
        tokio::time::sleep_until(self.last_poll + FAST_POLL_INTERVAL).await;
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let view = Arc::clone(&self.view.borrow_and_update());
        let running = running_state(&view);
        self.was_applying = is_applying(&view);
        if running != self.running {
            self.running = running;
            // The snapshots describe the previous configuration or process.
            self.backends.clear();
            self.fast_poll_until = Instant::now() + FAST_POLL_DURATION;
        }
        self.last_poll = Instant::now();
        let has_responded = self.poll().await.is_some();
        if !has_responded {
            // Backend states are unknown, so none are reported. The data plane reports that HAProxy is unresponsive.
            self.backends.clear();
            self.saturation = SaturationTracker::default();
        }
        self.publish_failures();
        // Publish the traffic analysis after the failures. A command that waits for the analysis of a new revision then
        // also sees the outages from the same poll.
        if has_responded {
            self.traffic.publish_report();
            let snapshots = self.backends.values();
            let failures = snapshots.filter_map(|snapshot| snapshot.failure.clone());
            self.failures.send_replace(failures.collect());
        }
        let needs_fast_samples = has_responded && self.traffic.is_analysing();
        if Instant::now() < self.fast_poll_until || needs_fast_samples {
            return Outcome::defer(
                FAST_POLL_INTERVAL,
                "monitoring health checks after a configuration change",
            );
        }
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five backends: `site` has one of two servers down, `dead` has no server up, `spare` runs on its backup, `well`
    /// has a draining server, and `none` is empty.
    const STATS_CSV: &str = "# pxname,svname,status,weight,act,bck,chkdown,lastchg,last_chk,check_desc,iid,type,\n\
        site,s1,DOWN,1,1,0,1,9,Connection refused,Layer4 connection problem,3,2,\n\
        site,s2,UP,1,1,0,0,90,,Layer7 check passed,3,2,\n\
        site,BACKEND,UP,1,1,0,1,90,,,3,1,\n\
        dead,s1,DOWN,1,1,0,1,30,,Layer4 timeout,4,2,\n\
        dead,s2,MAINT,1,1,0,0,50,,,4,2,\n\
        dead,BACKEND,DOWN,0,0,0,1,12,,,4,1,\n\
        spare,s1,DOWN,1,1,0,1,7,,Layer4 timeout,5,2,\n\
        spare,b1,no check,1,0,1,0,70,,,5,2,\n\
        spare,BACKEND,UP,1,0,1,1,70,,,5,1,\n\
        well,s1,UP,1,1,0,0,7,,,6,2,\n\
        well,s2,DRAIN,1,1,0,0,7,,,6,2,\n\
        well,BACKEND,UP,1,1,0,0,7,,,6,1,\n\
        none,BACKEND,UP,0,0,0,0,7,,,7,1,\n";

    fn servers<'p>(statistics: &'p Statistics, name: &str) -> Vec<Row<'p>> {
        let mut all = group_by_backend(std::slice::from_ref(statistics));
        all.remove(name).unwrap_or_default()
    }

    /// Returns the failure of a backend in `STATS_CSV`. The current time is 100 s, and a failure started `lastchg`
    /// seconds earlier.
    fn failure_of(name: &str) -> Option<DegradedBackend> {
        let statistics = Statistics::parse(STATS_CSV).unwrap();
        let (needs_servers, now_ms) = (false, 100_000);
        backend_failure(
            statistics.backend(name).unwrap(),
            &server_statuses(&servers(&statistics, name), None),
            needs_servers,
            None,
            now_ms,
        )
    }

    #[test]
    fn new_server_that_has_passed_its_check_is_not_a_failure() {
        // Each server has its status and its number of failed checks.
        for (states, expected) in [
            (&["UP,0", "DOWN 1/2,0"][..], true),
            (&["UP,0", "DOWN 1/2,3"], false),
            (&["UP,0", "DOWN,0"], false),
            (&["UP,0", "DOWN 1/2,0", "DOWN,3"], false),
            (&["UP,0"], false),
        ] {
            let row = |(index, state)| format!("db,s{index},{state},2,\n");
            let rows: String = states.iter().enumerate().map(row).collect();
            let page = format!("# pxname,svname,status,chkfail,type,\n{rows}");
            let page = Statistics::parse(&page).unwrap();
            let statuses = server_statuses(&servers(&page, "db"), None);
            assert_eq!(only_awaits_new(&statuses), expected, "{states:?}");
        }
    }

    #[test]
    fn only_a_shortfall_from_expected_up_is_a_failure() {
        // Server N has been in its state for N * 10 s less than server 0.
        let failure = |states: &[&str], expected_up| {
            let row = |(index, state)| format!("db,s{index},{state},{},2,\n", 90 - index * 10);
            let rows: String = states.iter().enumerate().map(row).collect();
            let page = format!("# pxname,svname,status,lastchg,type,\n{rows}db,BACKEND,UP,5,1,\n");
            let page = Statistics::parse(&page).unwrap();
            let statuses = server_statuses(&servers(&page, "db"), None);
            backend_failure(
                page.backend("db").unwrap(),
                &statuses,
                true,
                Some(expected_up),
                100_000,
            )
        };
        // A rollout raises its servers alarm if `up` is less than half of `expected`.
        for (states, expected_up, is_down_up_expected) in [
            (&["DOWN", "UP", "DOWN"][..], 1, None),
            (&["UP", "MAINT"], 2, None),
            (&["DOWN", "DOWN", "DOWN"], 1, Some((true, 0, 1))),
            (&["MAINT", "MAINT"], 1, Some((true, 0, 0))),
            (&["DOWN", "UP", "DOWN"], 2, Some((false, 1, 2))),
            (&["UP"], 3, Some((false, 1, 3))),
        ] {
            let counts =
                failure(states, expected_up).map(|found| (found.is_down, found.up, found.expected));
            assert_eq!(counts, is_down_up_expected, "{states:?}");
        }
        let latest = failure(&["DOWN", "UP", "DOWN"], 2).unwrap();
        assert_eq!((latest.down[0].as_str(), latest.since_ms), ("s2", 30_000));
        assert_eq!(failure(&["UP"], 3).unwrap().cause, TOO_FEW_SERVERS_CAUSE);
    }

    #[test]
    fn unresolved_server_is_down_and_not_in_maintenance() {
        let page = STATS_CSV.replace("dead,s1,DOWN", "dead,s1,MAINT (resolution)");
        let page = Statistics::parse(&page).unwrap();
        let statuses = server_statuses(&servers(&page, "dead"), None);
        let failure =
            backend_failure(page.backend("dead").unwrap(), &statuses, true, None, 0).unwrap();
        assert_eq!(failure.down, ["s1"]);
        assert_eq!(failure.cause, UNRESOLVED_CAUSE);
    }

    #[test]
    fn continuing_failure_keeps_its_start_time() {
        let mut starts = FailureStarts::default();
        // Records a failure with the given start time, and returns the start time that is reported.
        let mut record = |name: &str, down: &[&str], since_ms| {
            let mut failure = DegradedBackend {
                down: down.iter().map(ToString::to_string).collect(),
                since_ms,
                ..failure_of(name).unwrap()
            };
            starts.record_and_backdate(&mut failure);
            failure.since_ms
        };
        assert_eq!(record("site", &["s1"], 5_000), 5_000);
        assert_eq!(record("site", &["s1", "s3"], 9_000), 5_000);
        assert_eq!(
            record("site", &["s4"], 9_500),
            9_500,
            "a different server is a new failure"
        );
        assert_eq!(record("dead", &["s1"], 7_000), 7_000);
        assert_eq!(
            record("dead", &["s2"], 9_000),
            7_000,
            "the backend is still down"
        );
        starts.retain(|name| name == "dead");
        assert_eq!(starts.0.len(), 1);
    }

    #[test]
    fn full_capacity_is_known_only_if_all_servers_are_serving() {
        let page = Statistics::parse(STATS_CSV).unwrap();
        let capacity_of =
            |name| count_if_all_serving(page.backend(name).unwrap(), &servers(&page, name));
        assert_eq!(
            (
                capacity_of("site"),
                capacity_of("spare"),
                capacity_of("well")
            ),
            (None, None, None)
        );
        // Put the draining server of `well` back into service.
        let csv = STATS_CSV
            .replace("DRAIN", "UP")
            .replace("well,BACKEND,UP,1,1", "well,BACKEND,UP,2,2");
        let page = Statistics::parse(&csv).unwrap();
        assert_eq!(
            count_if_all_serving(page.backend("well").unwrap(), &servers(&page, "well")),
            Some(2)
        );
    }

    #[test]
    fn server_counts_follow_the_spec_with_prefer_own_zone() {
        // Returns `(is_down, up, expected)`, given the states of one local server, three servers in other zones, and
        // the spec's backup `sorry`.
        let counts = |[local, remote, sorry]: [&str; 3], last_resorts: Option<&[Arc<str>]>| {
            let page = format!(
                "# pxname,svname,status,weight,bck,type,\napp,a1,{local},1,0,2,\napp,b1,{remote},1,1,2,\n\
                 app,b2,{remote},1,1,2,\napp,b3,{remote},1,1,2,\napp,sorry,{sorry},0,1,2,\napp,BACKEND,UP,1,1,1,\n"
            );
            let page = Statistics::parse(&page).unwrap();
            let servers = server_statuses(&servers(&page, "app"), last_resorts);
            let (needs_servers, now_ms) = (true, 0);
            let failure = backend_failure(
                page.backend("app").unwrap(),
                &servers,
                needs_servers,
                None,
                now_ms,
            )?;
            Some((failure.is_down, failure.up, failure.expected))
        };
        for (states, expected) in [
            (["UP", "UP", "UP"], None),
            (["UP", "UP", "DOWN"], Some((false, 4, 4))),
            (["UP", "DOWN", "UP"], Some((false, 1, 4))),
            (["DOWN", "UP", "UP"], Some((false, 3, 4))),
            (["DOWN", "DOWN", "no check"], Some((false, 1, 4))),
            (["DOWN", "DOWN", "DRAIN"], Some((true, 0, 4))),
        ] {
            assert_eq!(
                counts(states, Some(&["sorry".into()])),
                expected,
                "{states:?}"
            );
        }
        // `last_resorts` can be unknown, for example if the spec has a `template`. Servers in other zones then count as
        // ordinary backups.
        assert_eq!(counts(["DOWN", "UP", "UP"], None), Some((false, 3, 4)));
    }

    #[test]
    fn empty_backend_that_needs_servers_is_down() {
        let statistics = Statistics::parse(STATS_CSV).unwrap();
        let backend = statistics.backend("none").unwrap();
        let needs_servers = true;
        let failure = backend_failure(backend, &[], needs_servers, None, 100_000).unwrap();
        assert_eq!(
            (failure.is_down, failure.up, failure.expected),
            (true, 0, 0)
        );
        assert_eq!(failure.cause, NO_SERVERS_CAUSE);
    }

    #[test]
    fn down_servers_are_reported() {
        let site = failure_of("site").unwrap();
        assert_eq!((site.is_down, site.up, site.expected), (false, 1, 2));
        assert_eq!(site.down, ["s1"]);
        assert_eq!(site.cause, "Layer4 connection problem: Connection refused");
        assert_eq!(site.since_ms, 91_000);
        let dead = failure_of("dead").unwrap();
        assert_eq!((dead.is_down, dead.up, dead.expected), (true, 0, 1));
        assert_eq!(dead.since_ms, 88_000);
        let spare = failure_of("spare").unwrap();
        assert_eq!((spare.is_down, spare.up), (false, 1));
        assert_eq!((failure_of("well"), failure_of("none")), (None, None));
    }
}
