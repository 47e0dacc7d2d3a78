//! Collects the statistics of old processes.
//!
//! A soft-stopped process accepts no new connections on its runtime socket. It still responds on an existing
//! connection, and does not exit while that is open. A session is therefore opened before the soft stop, and closed
//! once the last client has disconnected.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hafleet_statistics::{Figures, Statistics};
use tokio::sync::{Mutex, MutexGuard};

use super::ProcessWords;
use super::adopt::Current;
use super::figures::{Counted, NodeFigures};
use crate::process::ProcessId;
use crate::runtime::{Command, RuntimeError, RuntimeSocket, Session};

/// The timeout for a query. A reload waits for the first response.
const ANSWER: Duration = Duration::from_millis(500);

/// The sessions with old processes. None are opened until a caller requests statistics.
#[derive(Debug, Default)]
pub(super) struct OldStats {
    is_wanted: AtomicBool,
    are_words_wanted: AtomicBool,
    turn: Mutex<()>,
    asked: Mutex<Asked>,
}

#[derive(Debug, Default)]
struct Asked {
    sessions: Vec<(ProcessId, Session)>,
    /// The final statistics of processes that have exited since the last query.
    last_words: Vec<ProcessWords>,
    counted: Counted,
}

impl OldStats {
    pub(super) fn want_words(&self) {
        self.are_words_wanted.store(true, Ordering::Relaxed);
        self.is_wanted.store(true, Ordering::Relaxed);
    }

    /// Opens a session with a process that is about to be soft-stopped.
    pub(super) async fn expect(&self, current: &Current) {
        if !self.is_wanted.load(Ordering::Relaxed) {
            return;
        }
        let mut state = self.asked.lock().await;
        let process = current.process;
        if state.sessions.iter().any(|(attached, _)| *attached == process) {
            return;
        }
        match open(current).await {
            Ok(session) => state.sessions.push((process, session)),
            Err(error) => tracing::debug!(%error, "cannot collect the final statistics of an old process"),
        }
    }

    /// Records the final statistics of processes without clients, and closes their sessions so that they can exit.
    pub(super) async fn look(&self) {
        let collects_raw_stats = self.are_words_wanted.load(Ordering::Relaxed);
        let mut state = self.asked.lock().await;
        for (process, mut session) in std::mem::take(&mut state.sessions) {
            let Ok(info) = session.ask(&Command::fixed("show info")).await else {
                continue;
            };
            let is_stopping = info.lines().any(|line| line == "Stopping: 1");
            let Some(counters) = figures(&mut session).await else {
                continue;
            };
            if !is_stopping || counters.connections > 0 {
                state.sessions.push((process, session));
                continue;
            }
            state.counted.end(process, counters);
            if collects_raw_stats {
                state.last_words.extend(words(&mut session).await);
            }
        }
    }

    /// Enables collection and returns a guard to hold while querying the active process. It ensures that samples are
    /// recorded in the order in which they were taken.
    pub(super) async fn turn(&self) -> MutexGuard<'_, ()> {
        self.is_wanted.store(true, Ordering::Relaxed);
        self.turn.lock().await
    }

    /// Sums the `active` process's counters and those of the old processes. Returns `None` if that process is no longer
    /// the one that `alive` returns.
    ///
    /// Holding the state lock prevents a concurrent replacement, so each process is counted once.
    pub(super) async fn figures(
        &self,
        active: Option<(ProcessId, Result<Figures, RuntimeError>)>,
        alive: impl Fn() -> Option<ProcessId>,
    ) -> Option<Result<NodeFigures, RuntimeError>> {
        let mut state = self.asked.lock().await;
        let serving = alive();
        if serving != active.as_ref().map(|(process, _)| *process) {
            return None;
        }
        let mut samples = BTreeMap::new();
        for (process, mut session) in std::mem::take(&mut state.sessions) {
            if let Some(counters) = figures(&mut session).await {
                samples.insert(process, counters);
                state.sessions.push((process, session));
            }
        }
        // A soft-stopped process accepts no new connections but remains the active one until it is replaced, so prefer
        // its session.
        if let Some((process, active)) = active.filter(|(process, _)| !samples.contains_key(process)) {
            match active {
                Ok(counters) => samples.insert(process, counters),
                Err(error) => return Some(Err(error)),
            };
        }
        let old = samples.iter().filter(|(process, _)| Some(**process) != serving);
        Some(Ok(NodeFigures {
            old: old
                .map(|(process, counters)| (process.pid, counters.connections))
                .collect(),
            all: state.counted.sum(samples),
            serves: serving.is_some(),
        }))
    }

    /// Returns the statistics of all old processes, including the final statistics of those that have exited.
    pub(super) async fn words(&self) -> Vec<ProcessWords> {
        let mut state = self.asked.lock().await;
        let mut results = std::mem::take(&mut state.last_words);
        for (process, mut session) in std::mem::take(&mut state.sessions) {
            // Drop a session after a failure, because its replies may be out of step.
            if let Some(stats) = words(&mut session).await {
                results.push(stats);
                state.sessions.push((process, session));
            }
        }
        results
    }

    /// Closes all sessions so that the processes can exit.
    pub(super) async fn let_go(&self) {
        self.asked.lock().await.sessions.clear();
    }
}

async fn open(current: &Current) -> Result<Session, RuntimeError> {
    let socket = RuntimeSocket::new(&current.socket).with_deadline(ANSWER);
    let mut session = socket.session().await?;
    // By default, HAProxy closes a connection that has been idle for 10 s.
    session.ask(&Command::fixed("set timeout cli 1d")).await?;
    Ok(session)
}

/// Queries a process's traffic counters. Returns `None` if it has exited.
async fn figures(session: &mut Session) -> Option<Figures> {
    let page = session.ask(&Command::figures()).await.ok()?;
    Statistics::parse(&page).ok().as_ref().map(Figures::of)
}

/// Queries the frontend, backend, server and process statistics. Returns `None` if the process has exited.
async fn words(session: &mut Session) -> Option<ProcessWords> {
    Some(ProcessWords {
        stat: session
            .ask(&Command::masked("show stat -1", 7))
            .await
            .ok()?,
        info: session.ask(&Command::fixed("show info")).await.ok()?,
    })
}
