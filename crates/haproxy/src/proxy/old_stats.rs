//! Collects the statistics of old processes: HAProxy processes that a reload has replaced and that are still draining.
//!
//! A soft-stopped process accepts no new connections on its runtime socket. It still responds on an existing Runtime
//! API connection (a *session*), and does not exit while the session is open. The agent therefore opens a session
//! before the soft stop, and closes it once the process's last client has disconnected.
//!
//! The *active process* is the one that accepts new clients. *Raw statistics* are the unparsed output of `show stat`
//! and `show info`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hafleet_statistics::{RowKind, Statistics, TrafficTotals};
use tokio::sync::{Mutex, MutexGuard};

use super::RawStats;
use super::adopt::ActiveProcess;
use super::backend_traffic::{BackendTally, BackendTraffic};
use super::old_servers::{self, OldServers};
use super::traffic::{NodeTraffic, TrafficAccumulator};
use crate::process::ProcessId;
use crate::runtime::{Command, RuntimeError, RuntimeSocket, Session};

/// The timeout for a query. It is short, because opening a session involves a query and delays the reload.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// The sessions with old processes. Collection is disabled, and no session is opened, until a caller first requests
/// statistics.
#[derive(Debug, Default)]
pub(super) struct OldStats {
    is_enabled: AtomicBool,
    collects_raw_stats: AtomicBool,
    query_lock: Mutex<()>,
    state: Mutex<SessionState>,
}

#[derive(Debug, Default)]
struct SessionState {
    sessions: Vec<(ProcessId, Session)>,
    /// The final raw statistics of the processes that have exited since the last call to `OldStats::raw_stats`.
    final_stats: Vec<RawStats>,
    accumulator: TrafficAccumulator,
    backends: BackendTally,
}

impl OldStats {
    /// Enables collection, including each process's final raw statistics.
    pub(super) fn enable_raw_stats(&self) {
        self.collects_raw_stats.store(true, Ordering::Relaxed);
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    /// Opens a session with a process that is about to be soft-stopped.
    pub(super) async fn attach(&self, current: &ActiveProcess) {
        if !self.is_enabled.load(Ordering::Relaxed) {
            return;
        }
        let mut state = self.state.lock().await;
        let process = current.process;
        if state
            .sessions
            .iter()
            .any(|(attached, _)| *attached == process)
        {
            return;
        }
        match open_session(current).await {
            Ok(session) => state.sessions.push((process, session)),
            Err(error) => {
                tracing::debug!(%error, "cannot collect the final statistics of an old process");
            }
        }
    }

    /// Records the final statistics of processes without clients, and closes their sessions so that they can exit.
    pub(super) async fn release_drained(&self) {
        let collects_raw_stats = self.collects_raw_stats.load(Ordering::Relaxed);
        let mut state = self.state.lock().await;
        // The loop takes all sessions, and returns to the list only those that must stay open. The others are dropped.
        for (process, mut session) in std::mem::take(&mut state.sessions) {
            let Ok(info) = session.query(&Command::from_static("show info")).await else {
                continue;
            };
            let is_stopping = info.lines().any(|line| line == "Stopping: 1");
            let Some(page) = query_traffic(&mut session).await else {
                continue;
            };
            let counters = TrafficTotals::from_statistics(&page);
            // Keep the session if the process has not been soft-stopped yet, or still has clients.
            if !is_stopping || counters.connections > 0 {
                state.sessions.push((process, session));
                continue;
            }
            state.accumulator.record_final(process, counters);
            state.backends.record(process, &page);
            if collects_raw_stats {
                state
                    .final_stats
                    .extend(query_raw_stats(&mut session).await);
            }
        }
    }

    /// Enables collection and locks `query_lock`. The caller must hold the lock while it queries the active process and
    /// calls [`Self::total_traffic`]. This makes concurrent callers record their samples in chronological order.
    pub(super) async fn lock_for_query(&self) -> MutexGuard<'_, ()> {
        self.is_enabled.store(true, Ordering::Relaxed);
        self.query_lock.lock().await
    }

    /// Sums the counters of the active process and all old processes.
    ///
    /// The caller queries the active process itself, and passes the result as `active_sample`. A reload may have
    /// replaced that process since the query, which this method detects by calling `active_process_now`. It then
    /// returns `None`, and the caller must retry.
    ///
    /// This method holds the `state` lock, which a reload needs to open its session. A concurrent reload therefore
    /// cannot cause a process to be missed or counted twice.
    pub(super) async fn total_traffic(
        &self,
        active_sample: Option<(ProcessId, Result<Statistics, RuntimeError>)>,
        active_process_now: impl Fn() -> Option<ProcessId>,
    ) -> Option<Result<NodeTraffic, RuntimeError>> {
        let mut state = self.state.lock().await;
        let active_process = active_process_now();
        if active_process != active_sample.as_ref().map(|(process, _)| *process) {
            return None;
        }
        let mut samples = BTreeMap::new();
        for (process, mut session) in std::mem::take(&mut state.sessions) {
            if let Some(counters) = query_traffic(&mut session).await {
                samples.insert(process, counters);
                state.sessions.push((process, session));
            }
        }
        // During a reload, the active process also has a session. Prefer that session's sample to `active_sample`: the
        // caller's query needed a new connection, which fails if the process is already soft-stopped.
        if let Some((process, query_result)) = active_sample
            && !samples.contains_key(&process)
        {
            match query_result {
                Ok(counters) => samples.insert(process, counters),
                Err(error) => return Some(Err(error)),
            };
        }
        state.backends.record_all(&samples);
        let samples: BTreeMap<_, _> = samples
            .iter()
            .map(|(process, page)| (*process, TrafficTotals::from_statistics(page)))
            .collect();
        let old_samples = samples
            .iter()
            .filter(|(process, _)| Some(**process) != active_process);
        Some(Ok(NodeTraffic {
            old: old_samples
                .map(|(process, counters)| (process.pid, counters.connections))
                .collect(),
            total: state.accumulator.sum(samples),
            is_serving: active_process.is_some(),
        }))
    }

    pub(super) async fn take_backend_traffic(&self) -> BTreeMap<String, BackendTraffic> {
        self.state.lock().await.backends.take()
    }

    /// Returns the raw statistics of all old processes. A process that has exited is included only once, with its final
    /// statistics.
    pub(super) async fn raw_stats(&self) -> Vec<RawStats> {
        let mut state = self.state.lock().await;
        let mut results = std::mem::take(&mut state.final_stats);
        for (process, mut session) in std::mem::take(&mut state.sessions) {
            // Close a session after a failure, so that a late reply is not mistaken for the next command's reply.
            if let Some(stats) = query_raw_stats(&mut session).await {
                results.push(stats);
                state.sessions.push((process, session));
            }
        }
        results
    }

    /// Returns each process's use of `backend`, by PID. Processes that do not respond are omitted.
    pub(super) async fn servers_of(&self, backend: &str) -> BTreeMap<u32, OldServers> {
        let mut state = self.state.lock().await;
        let mut results = BTreeMap::new();
        for (process, mut session) in std::mem::take(&mut state.sessions) {
            if let Some(servers) = old_servers::query(&mut session, backend).await {
                results.insert(process.pid, servers);
                state.sessions.push((process, session));
            }
        }
        results
    }

    /// Returns the backends in which the process `pid` has sessions, or `None` if it does not respond.
    pub(super) async fn busy_backends(&self, pid: u32) -> Option<Vec<String>> {
        let sessions = &mut self.state.lock().await.sessions;
        let index = sessions.iter().position(|(old, _)| old.pid == pid)?;
        // A failed query drops the session, so that a late reply is not mistaken for the next command's reply.
        let (process, mut session) = sessions.remove(index);
        let command = Command::with_type_mask("show stat -1", RowKind::Backend.mask());
        let page = session.query(&command).await.ok()?;
        sessions.insert(index, (process, session));
        let statistics = Statistics::parse(&page).ok()?;
        let busy = statistics.rows().filter(|row| row.number("scur") > Some(0));
        Some(busy.map(|row| row.proxy().to_owned()).collect())
    }

    /// Closes all sessions so that the processes can exit.
    pub(super) async fn release_all(&self) {
        self.state.lock().await.sessions.clear();
    }
}

async fn open_session(current: &ActiveProcess) -> Result<Session, RuntimeError> {
    let socket = RuntimeSocket::new(&current.socket).with_timeout(QUERY_TIMEOUT);
    let mut session = socket.session().await?;
    // By default, HAProxy closes a connection that has been idle for 10 s.
    session
        .query(&Command::from_static("set timeout cli 1d"))
        .await?;
    Ok(session)
}

/// Queries a process's traffic counters. Returns `None` if it has exited.
async fn query_traffic(session: &mut Session) -> Option<Statistics> {
    let page = session.query(&Command::show_traffic()).await.ok()?;
    Statistics::parse(&page).ok()
}

/// Queries `show stat` and `show info`. Returns `None` if the process has exited.
async fn query_raw_stats(session: &mut Session) -> Option<RawStats> {
    let row_mask = RowKind::Frontend.mask() | RowKind::Backend.mask() | RowKind::Server.mask();
    Some(RawStats {
        stat: session
            .query(&Command::with_type_mask("show stat -1", row_mask))
            .await
            .ok()?,
        info: session
            .query(&Command::from_static("show info"))
            .await
            .ok()?,
    })
}
