//! Builds the server state file, which preserves health, weight, slow start and admin state across a reload.
//!
//! HAProxy dumps the state with `show servers state` and loads it at startup (`server-state-file`, Configuration
//! Manual, section 3.1). HAProxy matches rows to servers by name only. The agent therefore omits the row of a server
//! whose settings have changed, and that server starts with a fresh state.
//!
//! `applied` is the configuration of the old process, and `desired` that of the new one. A *raw* server comes from a
//! verbatim `server` line instead of from the spec's fields.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::down_servers::{DownServers, desired_endpoint, running_endpoints};
use crate::lookup::closest_address;
use crate::plan::{AppliedConfig, ServerRef};
use crate::render::{RenderedBackend, RenderedConfig, RenderedServer};
use crate::runtime::{
    AdminState, INITIAL_CHECK, PASSED_CHECKS, ServersState, admin_state, is_failed_check,
};
use crate::slow_start::SlowStarts;

/// A state file without any servers: only the format version (1) and the column header.
pub(crate) const EMPTY: &str = "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight \
    srv_time_since_last_change srv_check_status srv_check_result srv_check_health srv_check_state srv_agent_state \
    bk_f_forced_id srv_f_forced_id srv_fqdn srv_port srvrecord srv_use_ssl srv_check_port srv_check_addr \
    srv_agent_addr srv_agent_port\n";

/// The number of columns before `srv_use_ssl`.
const REQUIRED_COLUMNS: usize = 20;

/// The `srv_admin_state` of a server that is in maintenance only because its host name did not resolve.
const UNRESOLVED: &str = "32";
/// The `srv_check_state` of a server whose health check is enabled.
const CHECK_ENABLED: &str = "6";
/// The `srv_op_state` of a server that is down.
const STOPPED: &str = "0";
/// The `srv_op_state` of a server in slow start.
const STARTING: &str = "1";
/// The `srv_op_state` of a server that is fully up.
const RUNNING: &str = "2";

/// Selects the rows of `reply` that remain valid for `desired`. `reply` is the old process's `show servers state`
/// output. Rows that cannot be parsed are omitted.
///
/// HAProxy cannot resume a slow start after a reload, so the agent raises the server's weight gradually instead. This
/// is called a *ramp*. `slow_starts` holds the ramps that are already under way. `is_held` returns whether fail-open
/// keeps a server in use.
///
/// Returns the state file, and the ramps that continue in the new process.
pub(crate) fn carry_over(
    reply: &str,
    applied: &AppliedConfig,
    desired: &RenderedConfig,
    slow_starts: &SlowStarts,
    is_held: impl Fn(&RenderedServer) -> bool,
    now: Instant,
) -> (String, SlowStarts) {
    let mut continuing = SlowStarts::default();
    let mut lines = reply.lines();
    let (version, header) = (lines.next(), lines.next());
    let (Some("1"), Some(column_names)) =
        (version, header.and_then(|line| line.strip_prefix("# ")))
    else {
        return (EMPTY.to_owned(), continuing);
    };
    let columns = Columns::parse(column_names);
    let servers: BTreeMap<_, _> = desired
        .servers()
        .map(|server| ((&*server.backend, &*server.name), server))
        .collect();
    let raw_admin_states = raw_server_admin_states(applied, desired);
    let mut carried = format!("1\n# {column_names}\n");
    let mut options_by_backend: BTreeMap<&str, BTreeMap<&str, &str>> = BTreeMap::new();
    let desired_checks = desired.health_check_digests();
    let backends = desired.backends().iter();
    let failing_open = backends.filter(|backend| backend.resilience.fail_open);
    let may_fail_open: BTreeSet<_> = failing_open.map(|backend| &*backend.name).collect();
    for line in lines {
        let row: Vec<&str> = line.split_whitespace().collect();
        let (Some(backend), Some(name)) =
            (columns.get(&row, "be_name"), columns.get(&row, "srv_name"))
        else {
            continue;
        };
        // A server without an address has no state to keep. Its row would keep it down even if its name now resolves.
        if columns.is_unresolved(&row) {
            continue;
        }
        // A server that is not in `servers` is either raw or has been removed. A raw server keeps its row if its
        // configuration is unchanged, and if the row has the desired admin state.
        let Some(server) = servers.get(&(backend, name)) else {
            let has_requested_admin_state = raw_admin_states
                .get(&(backend, name))
                .is_none_or(|requested| columns.admin(&row) == Some(*requested));
            if has_requested_admin_state && is_unchanged_raw_server(applied, desired, backend, name)
            {
                carried.push_str(line);
                carried.push('\n');
            }
            continue;
        };
        // A server from the spec's fields keeps its row if its health check, address, admin state and *fixed options*
        // are unchanged. The fixed options are those that cannot change at runtime. `forms` returns the fixed options
        // of each server in a backend.
        let applied_options = options_by_backend
            .entry(&server.backend)
            .or_insert_with(|| applied.servers.forms(&server.backend));
        let has_same_check = applied.checks.get(backend) == desired_checks.get(backend);
        let has_same_options = applied_options.get(name) == Some(&&*server.fixed_options);
        if !columns.matches_server(&row, server) {
            continue;
        }
        // Without a row, a server falls at its first failed check, before fail-open can act. With a row that is up, it
        // takes `fall` checks.
        let passed_other_check = !has_same_check
            && (has_same_options || server.address.is_some())
            && columns.is_up(&row)
            && !columns.has_failed_last_check(&row);
        if may_fail_open.contains(backend)
            && server.admin == AdminState::Ready
            && server.is_checked
            && (passed_other_check || is_held(server))
        {
            carried.push_str(&columns.untested_line(columns.get(&row, "be_id"), server, RUNNING));
            continue;
        }
        if !has_same_check || !has_same_options {
            continue;
        }
        // Continue the agent's ramp, if there is one. If HAProxy itself is running a slow start, turn it into a ramp.
        let mut ramp_weight = None;
        if server.can_set_weight {
            let elapsed = slow_starts
                .elapsed(server, now)
                .or_else(|| columns.slow_start_elapsed(&row));
            if let Some(elapsed) = elapsed {
                ramp_weight = continuing.resume(server, elapsed, now);
            }
        }
        // HAProxy forgets the failed checks of a server whose row is up, so frequent reloads would keep a broken server
        // in service. Without a row, the server is up until its next failed check. `updated_line` has the same effect on
        // a row that is needed, except with `rise: 1`.
        let needs_row = server.admin != AdminState::Ready
            || ramp_weight.is_some()
            || server.host_name().is_some();
        if server.is_checked && columns.is_up_without_passing(&row) && !needs_row {
            continue;
        }
        carried.push_str(&updated_line(&columns, row, server, ramp_weight));
        carried.push('\n');
    }
    (carried, continuing)
}

fn updated_line(
    columns: &Columns<'_>,
    old_row: Vec<&str>,
    server: &RenderedServer,
    ramp_weight: Option<u16>,
) -> String {
    let weight = server.weight.to_string();
    let ramp_weight_text = ramp_weight.map(|ramp_weight| ramp_weight.to_string());
    let slow_start_end = (server.slow_start.unwrap_or_default().as_secs() + 1).to_string();
    let mut row = old_row;
    if server.can_set_weight {
        // Overwrite the row's weights, so that a weight set at runtime does not override the desired weight.
        let current_weight = ramp_weight_text.as_deref().unwrap_or(&weight);
        columns.set(&mut row, "srv_uweight", current_weight);
        columns.set(&mut row, "srv_iweight", &weight);
    }
    if let Some(name) = server.host_name() {
        // The row lacks the host name if the server was added at runtime, because HAProxy got only its address.
        columns.set(&mut row, "srv_fqdn", name);
    }
    if ramp_weight.is_some() && columns.get(&row, "srv_op_state") == Some(STARTING) {
        // The agent ramps up the weight, so HAProxy must not run its own slow start as well.
        columns.set(&mut row, "srv_op_state", RUNNING);
    }
    if server.is_checked && columns.is_up_without_passing(&row) {
        // HAProxy loads a finished slow start as up, but one failed check away from down.
        columns.set(&mut row, "srv_op_state", STARTING);
        columns.set(&mut row, "srv_time_since_last_change", &slow_start_end);
    }
    if columns.is_up(&row) && columns.has_failed_last_check(&row) {
        // HAProxy loads a failed result, but sets the health counter by itself. Fail-open would read that counter as a
        // series of failed checks, so the result is reset as well.
        columns.set(&mut row, "srv_check_status", INITIAL_CHECK);
    }
    row.join(" ")
}

/// Returns whether the raw server `name` is unchanged. Both the section of `backend` and the server's line must be the
/// same as in `applied`.
fn is_unchanged_raw_server(
    applied: &AppliedConfig,
    desired: &RenderedConfig,
    backend: &str,
    name: &str,
) -> bool {
    let is_raw_backend = desired
        .backends()
        .iter()
        .all(|rendered| rendered.name != backend);
    // In a backend that the spec's fields define, `name` may instead be a removed spec server.
    let mut raw_servers = desired.raw_servers().iter();
    (is_raw_backend || raw_servers.any(|server| server.backend == backend && server.name == name))
        && desired
            .reload_signature()
            .has_same_sections(&applied.reload_signature, backend)
        && applied.has_same_line(desired, backend, name)
}

/// What the old process knows about a server of the new configuration, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Readiness {
    /// The server is up, or there is no reason to wait for its first check.
    Ready,
    /// The server's address is not up in its existing backend, and has not failed the current health check.
    Untested,
    /// The server is one of the [`DownServers`], although it has no row, or a row that is still up.
    KnownDown,
    /// The server is down, and has to recover by itself.
    Down,
}

/// The servers of one backend that are up and in service in the old process.
#[derive(Debug, Default)]
struct WorkingServers {
    /// The IP address or host name, and the port, of each server that has a health check.
    endpoints: BTreeSet<(String, u16)>,
    /// Whether a server other than a backup has the traffic.
    has_primary: bool,
}

impl WorkingServers {
    fn new(running: &ServersState, backend: &RenderedBackend) -> Self {
        let servers = backend.servers.iter();
        let backups = servers.filter(|server| server.is_explicit_backup());
        let backups: BTreeSet<_> = backups.map(|server| &*server.name).collect();
        let mut working = Self::default();
        let states = running.in_backend(&backend.name);
        for state in states.filter(|state| state.is_up() && state.admin() == AdminState::Ready) {
            if state.is_check_enabled() {
                working.endpoints.extend(running_endpoints(state));
            }
            working.has_primary |= state.weight > 0 && !backups.contains(&*state.name);
        }
        working
    }

    fn contains(&self, server: &RenderedServer) -> bool {
        desired_endpoint(server).is_some_and(|endpoint| self.endpoints.contains(&endpoint))
    }
}

/// Decides which servers of `desired` are *pending*: they start as down, and get no requests until a check passes. In
/// each backend, the servers with the best [`Readiness`] start as up, even those that were pending in the old process.
/// Backups cover the wait of an untested primary only if they already have the traffic.
///
/// `reply` is the old process's `show servers state` output, and `carried` is the file produced by [`carry_over`].
/// Returns the final state file, and the servers that become pending.
pub(crate) fn with_pending_servers(
    reply: &str,
    carried: &str,
    applied: &AppliedConfig,
    desired: &RenderedConfig,
    was_pending: impl Fn(&ServerRef) -> bool,
    is_held: impl Fn(&RenderedServer) -> bool,
) -> (String, Vec<ServerRef>) {
    let header = reply
        .lines()
        .nth(1)
        .and_then(|line| line.strip_prefix("# "));
    let (Some(column_names), Ok(running)) = (header, ServersState::parse(reply)) else {
        return (carried.to_owned(), Vec::new());
    };
    let columns = Columns::parse(column_names);
    let (old_rows, carried_rows) = (columns.rows(reply), columns.rows(carried));
    let down_servers = DownServers::new(&running, applied);
    let (mut pending_rows, mut pending, mut dropped) = (String::new(), Vec::new(), BTreeSet::new());
    for backend in desired.backends() {
        let old_rows = old_rows.get(backend.name.as_str());
        let carried_rows = carried_rows.get(backend.name.as_str());
        let carried_row = |server: &RenderedServer| carried_rows?.get(&*server.name);
        let working = WorkingServers::new(&running, backend);
        let known_down = down_servers.in_backend(backend);
        let readiness = |server: &RenderedServer| {
            let old_row = old_rows.and_then(|rows| rows.get(&*server.name));
            let is_known_down = known_down.contains(&*server.name);
            match (carried_row(server), old_row) {
                (Some(row), Some(old_row))
                    if is_known_down
                        && columns.is_up(row)
                        && columns.has_failed_last_check(old_row)
                        && !is_held(server) =>
                {
                    Readiness::KnownDown
                }
                (Some(row), _) if columns.is_up(row) => Readiness::Ready,
                (Some(row), _)
                    if was_pending(&ServerRef::for_server(server))
                        && !columns.has_failed_last_check(row) =>
                {
                    Readiness::Untested
                }
                (Some(_), _) => Readiness::Down,
                (None, Some(row)) if columns.is_unresolved(row) => Readiness::Down,
                (None, _) if is_known_down => Readiness::KnownDown,
                (None, _)
                    if server.is_checked && old_rows.is_some() && !working.contains(server) =>
                {
                    Readiness::Untested
                }
                (None, _) => Readiness::Ready,
            }
        };
        let servers = backend.servers.iter().map(Arc::as_ref);
        let servers: Vec<_> = servers
            .filter(|server| server.admin == AdminState::Ready)
            .map(|server| (server, readiness(server)))
            .collect();
        let weighted = servers.iter().filter(|(server, _)| server.weight > 0);
        let best = weighted.clone().map(|(_, readiness)| *readiness).min();
        let primaries = weighted.filter(|(server, _)| !server.is_explicit_backup());
        let best_primary = primaries.map(|(_, readiness)| *readiness).min();
        let backend_id = old_rows.and_then(|rows| columns.get(rows.values().next()?, "be_id"));
        for (server, readiness) in servers {
            if matches!(readiness, Readiness::Ready | Readiness::Down) {
                continue;
            }
            let best = match readiness {
                Readiness::Untested if working.has_primary && !server.is_explicit_backup() => {
                    best_primary
                }
                _ => best,
            };
            let must_wait = best.is_some_and(|best| best < readiness);
            let row = carried_row(server);
            // A server without a row starts as up.
            let starts_down = row.is_some_and(|row| !columns.is_up(row));
            if must_wait == starts_down {
                continue;
            }
            if row.is_some() {
                dropped.insert((&*server.backend, &*server.name));
            }
            if must_wait {
                pending_rows.push_str(&match row {
                    Some(row) => columns.pending_line(row),
                    None => columns.untested_line(backend_id, server, STOPPED),
                });
                pending.push(ServerRef::for_server(server));
            }
        }
    }
    let is_dropped = |line: &str| {
        let row: Vec<_> = line.split_whitespace().collect();
        let names = columns
            .get(&row, "be_name")
            .zip(columns.get(&row, "srv_name"));
        names.is_some_and(|names| dropped.contains(&names))
    };
    let lines = carried.split_inclusive('\n');
    let text: String = lines
        .filter(|line| dropped.is_empty() || !is_dropped(line))
        .collect();
    (text + &pending_rows, pending)
}

/// Returns the host names of the servers in `state`, a file produced by [`carry_over`]. Servers from SRV records are
/// excluded. Other servers with `resolvers` are included, because the file does not record that option.
pub(crate) fn host_names(state: &str) -> BTreeSet<String> {
    let rows = StateRows::parse(state)
        .into_iter()
        .flat_map(|rows| rows.rows);
    rows.filter_map(|row| row.host_name).collect()
}

/// Updates the addresses in the state file `state` from `resolved`, which maps host names to their current addresses. A
/// stored address is kept if its host name still resolves to it.
pub(crate) fn with_addresses(state: &str, resolved: &BTreeMap<String, Vec<IpAddr>>) -> String {
    if resolved.is_empty() {
        return state.to_owned();
    }
    let Some(rows) = StateRows::parse(state) else {
        return state.to_owned();
    };
    let mut text = rows.header;
    for StateRow {
        mut cells,
        host_name,
    } in rows.rows
    {
        if let Some(addresses) = host_name.and_then(|name| resolved.get(&name))
            && let Some(cell) = cells.get_mut(rows.address_index)
            && let stored = cell.parse().unwrap_or(Ipv4Addr::UNSPECIFIED.into())
            && let Some(address) = closest_address(addresses, Some(stored))
        {
            *cell = address.to_string();
        }
        text.push_str(&cells.join(" "));
        text.push('\n');
    }
    text
}

/// Removes the optional columns. They hold the use of TLS and the check's address, and would override the new
/// configuration. A raw server may have received them at runtime, so it keeps them unless `defaults` has changed.
pub(crate) fn without_settings(
    state: &str,
    applied: &AppliedConfig,
    desired: &RenderedConfig,
) -> String {
    let has_same_defaults = desired
        .reload_signature()
        .has_same_defaults(&applied.reload_signature);
    let servers = desired.servers();
    let servers: BTreeSet<_> = servers
        .map(|server| (&*server.backend, &*server.name))
        .collect();
    let mut text = String::with_capacity(state.len());
    for line in state.lines() {
        let mut row: Vec<_> = line.split_whitespace().collect();
        if let [_, backend, _, name, ..] = row[..]
            && (!has_same_defaults || servers.contains(&(backend, name)))
        {
            row.truncate(REQUIRED_COLUMNS);
        }
        text.push_str(&row.join(" "));
        text.push('\n');
    }
    text
}

/// A state file, parsed so that the addresses of its servers can be updated.
struct StateRows {
    header: String,
    rows: Vec<StateRow>,
    address_index: usize,
}

struct StateRow {
    cells: Vec<String>,
    /// The host name from which the address was resolved. It is `None` for a server from an SRV record.
    host_name: Option<String>,
}

impl StateRows {
    fn parse(state: &str) -> Option<Self> {
        let mut lines = state.lines();
        let (version, header) = (lines.next()?, lines.next()?);
        let columns = Columns::parse(header.strip_prefix("# ")?);
        let rows = lines.map(|line| {
            let row: Vec<_> = line.split_whitespace().collect();
            let cell = |column| columns.get(&row, column).filter(|word| *word != "-");
            let host_name = match cell("srvrecord") {
                Some(_) => None,
                None => cell("srv_fqdn").map(str::to_owned),
            };
            let cells = row.into_iter().map(str::to_owned).collect();
            StateRow { cells, host_name }
        });
        Some(Self {
            header: format!("{version}\n{header}\n"),
            rows: rows.collect(),
            address_index: *columns.0.get("srv_addr")?,
        })
    }
}

/// Returns the desired admin state of each raw server that has an override, such as a drain, in `applied` or `desired`.
/// The key is the backend name and the server name.
///
/// The caller drops a row that has a different admin state, so that HAProxy does not load an outdated override.
fn raw_server_admin_states<'a>(
    applied: &AppliedConfig,
    desired: &'a RenderedConfig,
) -> BTreeMap<(&'a str, &'a str), AdminState> {
    let requested = desired.raw_servers().iter().filter_map(|server| {
        let requested = match server.admin_override {
            Some(state) => state,
            // Once an override is lifted, the server returns to the state in its `server` line.
            None if applied.raw_server_override(server).is_some() => server.configured_state,
            None => return None,
        };
        Some(((server.backend.as_str(), server.name.as_str()), requested))
    });
    requested.collect()
}

/// The index of each column, by name.
struct Columns<'a>(BTreeMap<&'a str, usize>);

impl<'a> Columns<'a> {
    fn parse(names: &'a str) -> Self {
        let names = names.split_whitespace().enumerate();
        Self(names.map(|(index, name)| (name, index)).collect())
    }

    /// Indexes the rows of `state` by backend and server.
    fn rows<'r>(&self, state: &'r str) -> BTreeMap<&'r str, BTreeMap<&'r str, Vec<&'r str>>> {
        let mut rows: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for line in state.lines().skip(2) {
            let row: Vec<_> = line.split_whitespace().collect();
            let names = self.get(&row, "be_name").zip(self.get(&row, "srv_name"));
            if let Some((backend, server)) = names {
                rows.entry(backend).or_default().insert(server, row);
            }
        }
        rows
    }

    fn get<'r>(&self, row: &[&'r str], name: &str) -> Option<&'r str> {
        row.get(*self.0.get(name)?).copied()
    }

    fn set<'r>(&self, row: &mut [&'r str], name: &str, value: &'r str) {
        if let Some(cell) = self.0.get(name).and_then(|index| row.get_mut(*index)) {
            *cell = value;
        }
    }

    /// Returns the line of a server that awaits its first health check in the operational state `state`.
    fn untested_line(
        &self,
        backend_id: Option<&str>,
        server: &RenderedServer,
        state: &str,
    ) -> String {
        let address = server.address.map(|address| address.to_string());
        let (port, weight) = (server.port.to_string(), server.weight.to_string());
        let mut row = vec!["0"; self.0.values().max().map_or(0, |last| last + 1)];
        for (column, value) in [
            ("be_id", backend_id.unwrap_or("0")),
            ("be_name", &server.backend),
            ("srv_name", &server.name),
            ("srv_addr", address.as_deref().unwrap_or("-")),
            ("srv_port", &port),
            ("srv_op_state", state),
            ("srv_uweight", &weight),
            ("srv_iweight", &weight),
            ("srv_check_status", INITIAL_CHECK),
            ("srv_check_state", CHECK_ENABLED),
            ("srv_fqdn", "-"),
            ("srvrecord", "-"),
            ("srv_check_addr", "-"),
            ("srv_agent_addr", "-"),
        ] {
            self.set(&mut row, column, value);
        }
        row.join(" ") + "\n"
    }

    /// Returns `row` as the line of a server that is down and awaits a health check. It keeps its address and weight.
    /// `row` must not have a failed check result, which [`updated_line`] removes from every row that is up.
    fn pending_line(&self, row: &[&str]) -> String {
        let mut row = row.to_vec();
        self.set(&mut row, "srv_op_state", STOPPED);
        self.set(&mut row, "srv_check_health", "0");
        row.join(" ") + "\n"
    }

    /// Returns whether the server is up, although its last health check failed or it has had none.
    fn is_up_without_passing(&self, row: &[&str]) -> bool {
        let status = self.get(row, "srv_check_status");
        self.get(row, "srv_op_state") == Some(RUNNING)
            && status.is_some_and(|status| !PASSED_CHECKS.contains(&status))
    }

    /// Returns how long the server has been in HAProxy's own slow start, or `None` if it is not.
    fn slow_start_elapsed(&self, row: &[&str]) -> Option<Duration> {
        if self.get(row, "srv_op_state") != Some(STARTING) {
            return None;
        }
        let secs = self.get(row, "srv_time_since_last_change")?.parse().ok()?;
        Some(Duration::from_secs(secs))
    }

    fn is_up(&self, row: &[&str]) -> bool {
        matches!(self.get(row, "srv_op_state"), Some(STARTING | RUNNING))
    }

    fn has_failed_last_check(&self, row: &[&str]) -> bool {
        is_failed_check(self.get(row, "srv_check_status").unwrap_or_default())
    }

    fn is_unresolved(&self, row: &[&str]) -> bool {
        self.get(row, "srv_admin_state") == Some(UNRESOLVED)
    }

    /// Returns whether the row has the address, port and admin state of `server`.
    fn matches_server(&self, row: &[&str], server: &RenderedServer) -> bool {
        let address = self.get(row, "srv_addr");
        let is_same_address = match server.address {
            Some(desired) => address.and_then(|text| text.parse().ok()) == Some(desired),
            // The server has a host name instead. That name is one of the fixed options, which the caller compares.
            None => true,
        };
        let port = self.get(row, "srv_port").and_then(|text| text.parse().ok());
        is_same_address && port == Some(server.port) && self.admin(row) == Some(server.admin)
    }

    fn admin(&self, row: &[&str]) -> Option<AdminState> {
        let bits = self.get(row, "srv_admin_state")?.parse().ok()?;
        Some(admin_state(bits))
    }
}

#[cfg(test)]
#[path = "state_file_tests.rs"]
mod tests;
