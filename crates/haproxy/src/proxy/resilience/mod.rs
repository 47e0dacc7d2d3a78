//! Ejection and fail-open. [`ResilienceController`] reads the servers' statistics, lets each backend's [`pool`] decide,
//! and overrides the servers' health with `set server … health`.
//!
//! HAProxy's own checks undo such a command within `rise` or `fall` checks. The controller repeats it for as long as it
//! is needed, so every action ends by itself if the agent stops.
//!
//! A backend's row does not show failed checks before a server has fallen, so the controller must read server rows. A
//! *sweep* reads them all, less often the more there are. In between, it reads only the backends that are *urgent*.

mod outliers;
mod overrides;
mod pool;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_kit::block_in_place;
use hafleet_model::spec::{HealthCheck, HealthCheckType};
use hafleet_model::with_causes;
use hafleet_statistics::{EJECTED, Row, RowKind, Statistics};

use self::outliers::Counts;
use self::overrides::Correction;
pub(super) use self::overrides::{HealthOverrides, restore};
use self::pool::{Check, Health, HeldServers, Policy, Pool, Reading};
use super::Inspector;
use super::adopt::ActiveProcess;
use crate::files;
use crate::process::ProcessId;
use crate::render::{RenderedBackend, RenderedServer};
use crate::runtime::{AdminState, Command, RuntimeError, RuntimeSocket};

/// The interval between the readings of a backend that has traffic or is urgent.
const TICK: Duration = Duration::from_millis(250);
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_INTERVAL: Duration = Duration::from_secs(3);
/// The interval of rounds while no backend needs the controller. An apply starts a round immediately.
const UNUSED_INTERVAL: Duration = Duration::from_mins(1);
/// Each row that is read adds this much to the interval, which keeps HAProxy and the agent within 3% of a core.
const TIME_PER_ROW: Duration = Duration::from_micros(250);
/// HAProxy walks through all proxies for each query, so more backends than this are read in one.
const MAX_QUERIES: usize = 8;

#[derive(Debug)]
pub struct ResilienceController {
    inspector: Inspector,
    pools: BTreeMap<String, TrackedPool>,
    last_sweep: Option<Instant>,
    /// The held servers as they are on disk.
    saved: BTreeMap<String, HeldServers>,
}

#[derive(Debug)]
struct TrackedPool {
    pool: Pool,
    process: ProcessId,
    read_at: Instant,
    has_traffic: bool,
    is_urgent: bool,
}

impl ResilienceController {
    pub fn new(inspector: Inspector) -> Self {
        Self {
            saved: overrides::read_saved(&inspector),
            inspector,
            pools: BTreeMap::new(),
            last_sweep: None,
        }
    }

    /// Resolves when a configuration has been applied since the last call. This is cancel-safe.
    pub async fn applied(&self) {
        self.inspector.shared.on_apply.notified().await;
    }

    /// Reads the backends that are due, and acts on them. Returns the delay until the next round.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn round(&mut self) -> Result<Duration, RuntimeError> {
        let applied = self
            .inspector
            .shared
            .last_applied
            .lock()
            .as_ref()
            .map(|(_, config)| config.shared_backends());
        let Some((all, process)) = applied.zip(self.inspector.live_process()) else {
            return Ok(IDLE_INTERVAL);
        };
        let backends = Vec::from_iter(
            all.iter()
                .filter(|backend| backend.resilience.needs_agent()),
        );
        let (now, socket) = (Instant::now(), RuntimeSocket::new(&process.socket));
        let is_sweep = self
            .last_sweep
            .is_none_or(|last| now >= last + self.sweep_interval(&backends, &all));
        let due = match is_sweep {
            true => backends.clone(),
            false => self.urgent(&backends, now),
        };
        if is_sweep {
            self.last_sweep = Some(now);
            self.forget_other_backends(&backends);
        }

        let pages = read_servers(&socket, &due).await?;
        let mut decide = || self.decide(&due, &pages, &process, now);
        // Handing the thread's other tasks over costs more than deciding for a few backends.
        let commands = match due
            .iter()
            .map(|backend| backend.servers.len())
            .sum::<usize>()
        {
            0..=500 => decide(),
            _ => block_in_place(decide),
        };
        if !commands.is_empty() {
            let mut session = socket.session().await?;
            for command in &commands {
                // The reply is ignored, because the server may have been deleted since.
                session.query(command).await?;
            }
        }
        self.save_held_servers();

        let interval = self.sweep_interval(&backends, &all);
        let next_sweep = interval.saturating_sub(self.last_sweep.unwrap_or(now).elapsed());
        Ok(match self.pools.values().any(|tracked| tracked.is_urgent) {
            true => next_sweep.min(TICK),
            false => next_sweep,
        })
    }

    /// Returns the interval at which all of `backends` are read. `all` includes the process's other backends.
    fn sweep_interval(&self, backends: &[&RenderedBackend], all: &[RenderedBackend]) -> Duration {
        let is_idle = |backend: &&RenderedBackend| {
            self.pools
                .get(&backend.name)
                .is_some_and(|tracked| !tracked.has_traffic)
        };
        let interval = match backends.len() {
            0 if self.pools.is_empty() => UNUSED_INTERVAL,
            1.. if backends.iter().all(is_idle) => IDLE_INTERVAL,
            0..=MAX_QUERIES => reading_interval(backends.iter().copied()),
            _ => reading_interval(all),
        };
        // Fail-open must act between a server's first failed check and its fall.
        let failing_open = backends
            .iter()
            .filter(|backend| backend.resilience.fail_open);
        let checks = failing_open.filter_map(|backend| backend.health_check.as_ref());
        let limits = checks
            .map(|check| check.interval.duration() * u32::from(check.fall.max(2) - 1) * 3 / 4);
        limits.fold(interval, Duration::min).max(MIN_INTERVAL)
    }

    /// Returns the urgent backends that have waited longest for a reading.
    fn urgent<'a>(
        &self,
        backends: &[&'a RenderedBackend],
        now: Instant,
    ) -> Vec<&'a RenderedBackend> {
        let urgent = backends.iter().filter_map(|&backend| {
            let tracked = self
                .pools
                .get(&backend.name)
                .filter(|tracked| tracked.is_urgent)?;
            (now >= tracked.read_at + reading_interval([backend]))
                .then_some((tracked.read_at, backend))
        });
        let mut urgent = Vec::from_iter(urgent);
        urgent.sort_by_key(|(read_at, _)| *read_at);
        urgent
            .into_iter()
            .take(MAX_QUERIES)
            .map(|(_, backend)| backend)
            .collect()
    }

    fn forget_other_backends(&mut self, backends: &[&RenderedBackend]) {
        let names: std::collections::BTreeSet<_> =
            backends.iter().map(|backend| &backend.name).collect();
        let mut overrides = self.inspector.shared.health_overrides.lock();
        self.pools.retain(|name, _| names.contains(name));
        overrides.corrections.retain(|name, _| names.contains(name));
        overrides.held.retain(|name, _| names.contains(name));
    }

    /// Decides for each of `backends`, publishes the resulting overrides, and returns the commands to send.
    fn decide(
        &mut self,
        backends: &[&RenderedBackend],
        pages: &[Statistics],
        process: &ActiveProcess,
        now: Instant,
    ) -> Vec<Command> {
        let rows = pages.iter().flat_map(Statistics::rows);
        let rows: BTreeMap<_, _> = rows
            .map(|row| ((row.proxy(), row.service()), row))
            .collect();
        let mut commands = Vec::new();
        for backend in backends {
            let (name, Some(check)) = (&backend.name, &backend.health_check) else {
                continue;
            };
            let policy = Policy {
                eject_after: backend.resilience.eject_after,
                fail_open: backend.resilience.fail_open,
                is_sticky: backend.resilience.is_sticky,
                // During a reload, `backend` may still describe the previous process.
                check: process
                    .applied
                    .as_ref()
                    .and_then(|applied| applied.checks.get(name).copied()),
                fall: check.fall,
            };
            let readings = Vec::from_iter(backend.servers.iter().filter_map(|server| {
                let row = *rows.get(&(name.as_str(), &*server.name))?;
                Some((
                    server,
                    row.field("addr").unwrap_or_default(),
                    reading(server, check, row),
                ))
            }));

            let mut overrides = self.inspector.shared.health_overrides.lock();
            let tracked = self
                .pools
                .entry(name.clone())
                .or_insert_with(|| TrackedPool {
                    pool: Pool::new(overrides.held.get(name).cloned().unwrap_or_default()),
                    process: process.process,
                    read_at: now,
                    has_traffic: false,
                    is_urgent: false,
                });
            let pool = &mut tracked.pool;
            if std::mem::replace(&mut tracked.process, process.process) != process.process {
                pool.reset_counters();
            }
            let elapsed =
                now.saturating_duration_since(std::mem::replace(&mut tracked.read_at, now));
            let named = readings
                .iter()
                .map(|(server, address, reading)| (&server.name, *address, *reading));
            for (server, health) in pool.decide(policy, elapsed, named) {
                let health = match health {
                    Health::Up => "up",
                    Health::Stopping => "stopping",
                    Health::Down => "down",
                };
                commands.extend(Command::new(&[
                    "set",
                    "server",
                    &format!("{name}/{server}"),
                    "health",
                    health,
                ]));
            }
            (tracked.has_traffic, tracked.is_urgent) = (pool.has_traffic(), pool.is_urgent());
            publish(
                &mut overrides,
                name,
                correction(pool.statuses(policy), &readings),
                pool.held(),
            );
        }
        commands
    }

    fn save_held_servers(&mut self) {
        let overrides = self.inspector.shared.health_overrides.lock();
        if overrides.held == self.saved {
            return;
        }
        self.saved = overrides.held.clone();
        drop(overrides);
        let text = serde_json::to_string(&self.saved).unwrap_or_default();
        if let Err(error) = files::write(&self.inspector.files().fail_open_path(), &text) {
            tracing::warn!(error = %with_causes(&error), "failed to save the fail-open servers; a restart of the agent may end fail-open");
        }
    }
}

fn reading_interval<'a>(backends: impl IntoIterator<Item = &'a RenderedBackend>) -> Duration {
    let rows: usize = backends
        .into_iter()
        .map(|backend| backend.servers.len())
        .sum();
    TIME_PER_ROW
        .saturating_mul(u32::try_from(rows).unwrap_or(u32::MAX))
        .max(TICK)
}

/// Returns pages that contain at least the server rows of `backends`.
async fn read_servers(
    socket: &RuntimeSocket,
    backends: &[&RenderedBackend],
) -> Result<Vec<Statistics>, RuntimeError> {
    let mut pages = Vec::new();
    let mask = RowKind::Server.mask().to_string();
    for backend in backends
        .iter()
        .filter(|backend| !backend.servers.is_empty())
    {
        // The name may select a frontend instead, or be a keyword of the command.
        if backends.len() <= MAX_QUERIES
            && let Ok(command) = Command::new(&["show", "stat", &backend.name, &mask, "-1"])
            && let Ok(page) = Statistics::parse(&socket.query(&command).await?)
            && page.rows().any(|row| row.proxy() == backend.name)
        {
            pages.push(page);
        } else {
            return Ok(vec![socket.servers_stat().await?]);
        }
    }
    Ok(pages)
}

fn reading(server: &RenderedServer, check: &HealthCheck, row: Row<'_>) -> Reading {
    let number = |column| row.number(column).unwrap_or_default();
    let state = row.status().split(' ').next().unwrap_or_default();
    let health = match state {
        "UP" | "no" => Health::Up,
        "NOLB" => Health::Stopping,
        _ => Health::Down,
    };
    // HAProxy prefixes the result with `* ` while the next check is running.
    let result = row.field("check_status");
    let is_running = result.is_some_and(|result| result.starts_with("* "));
    let check = match result.map(|result| result.trim_start_matches("* ")) {
        _ if !server.is_checked || state == "no" => Check::Absent,
        None | Some("INI" | "UNK") => Check::Pending,
        Some("L4OK" | "L6OK" | "L7OK") => Check::Passed,
        Some("L7TOUT") => Check::Unwell,
        Some("L7STS" | "L7RSP") => match number("check_code") {
            _ if check.check_type != HealthCheckType::Http => Check::Unwell,
            0 if is_running => Check::Unclear,
            500.. => Check::Unwell,
            _ => Check::Failed,
        },
        Some(_) => Check::Failed,
    };
    // HAProxy's health counter peaks at `rise + fall - 1`, and each failed check lowers it by one.
    let failed_checks = match health {
        Health::Up | Health::Stopping if check.is_failure() => {
            (number("check_rise") + number("check_fall")).saturating_sub(number("check_health") + 1)
        }
        _ => 0,
    };
    // A row does not reveal that a server which is down is also drained.
    let is_in_service = server.admin == AdminState::Ready && !["MAINT", "DRAIN"].contains(&state);
    Reading {
        tier: server.tier().filter(|_| is_in_service),
        is_unlisted: server.is_unlisted(),
        health,
        check,
        failed_checks: u16::try_from(failed_checks).unwrap_or(u16::MAX),
        open: i64::try_from(number("scur")).unwrap_or(i64::MAX),
        totals: Counts::from_row(row),
    }
}

/// Counts the servers that are up once `statuses` are applied, as HAProxy counts them.
fn correction(
    statuses: BTreeMap<Arc<str>, &'static str>,
    readings: &[(&Arc<RenderedServer>, &str, Reading)],
) -> Correction {
    let mut up = [0, 0];
    for (server, _, reading) in readings {
        let is_up = statuses
            .get(&server.name)
            .map_or(reading.health == Health::Up, |status| *status == EJECTED);
        if let Some(tier) = reading.tier.filter(|_| is_up && server.weight > 0) {
            up[usize::from(tier > 0)] += 1;
        }
    }
    let is_failing_open = statuses.values().any(|status| *status != EJECTED);
    Correction {
        statuses,
        up,
        failing_open_since: is_failing_open.then(Instant::now),
    }
}

fn publish(
    overrides: &mut HealthOverrides,
    backend: &str,
    mut correction: Correction,
    held: HeldServers,
) {
    let previous = overrides.corrections.remove(backend).unwrap_or_default();
    if let Some(since) = &mut correction.failing_open_since {
        *since = previous.failing_open_since.unwrap_or(*since);
    }
    if previous.statuses != correction.statuses {
        let statuses = correction.statuses.iter();
        let ejected = Vec::from_iter(
            statuses
                .filter(|(_, status)| **status == EJECTED)
                .map(|(name, _)| &**name),
        );
        let failing_open = correction.statuses.len() - ejected.len();
        tracing::info!(
            backend,
            ejected = ejected.join(" "),
            failing_open,
            "ejected or fail-open servers have changed"
        );
    }
    if !correction.statuses.is_empty() {
        overrides.corrections.insert(backend.to_owned(), correction);
    }
    match held.is_empty() {
        true => overrides.held.remove(backend),
        false => overrides.held.insert(backend.to_owned(), held),
    };
}
