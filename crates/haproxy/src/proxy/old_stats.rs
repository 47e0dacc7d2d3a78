//! The figures of processes that were told to finish.
//!
//! Such a process takes no new connection on its runtime socket. It answers on one that was opened before, and lives for as long
//! as that is open. So a connection is opened before a process is told, and closed when its last client has gone.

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

/// How long a process may take to answer. A change waits for the first answer.
const ANSWER: Duration = Duration::from_millis(500);

/// The processes that are asked; none until somebody wants their figures.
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
    /// What those said last that have ended since somebody asked.
    last_words: Vec<ProcessWords>,
    counted: Counted,
}

impl OldStats {
    pub(super) fn want_words(&self) {
        self.are_words_wanted.store(true, Ordering::Relaxed);
        self.is_wanted.store(true, Ordering::Relaxed);
    }

    /// Opens a connection to a process that is about to be told to finish.
    pub(super) async fn expect(&self, current: &Current) {
        if !self.is_wanted.load(Ordering::Relaxed) {
            return;
        }
        let mut asked = self.asked.lock().await;
        let process = current.process;
        if asked.sessions.iter().any(|(known, _)| *known == process) {
            return;
        }
        match open(current).await {
            Ok(session) => asked.sessions.push((process, session)),
            Err(error) => tracing::debug!(%error, "cannot collect the final statistics of an old process"),
        }
    }

    /// Takes the last words of those whose clients have gone, and lets them end.
    pub(super) async fn look(&self) {
        let are_words_wanted = self.are_words_wanted.load(Ordering::Relaxed);
        let mut asked = self.asked.lock().await;
        for (process, mut session) in std::mem::take(&mut asked.sessions) {
            let Ok(info) = session.ask(&Command::fixed("show info")).await else {
                continue;
            };
            let is_told = info.lines().any(|line| line == "Stopping: 1");
            let Some(figures) = figures(&mut session).await else {
                continue;
            };
            if !is_told || figures.connections > 0 {
                asked.sessions.push((process, session));
                continue;
            }
            asked.counted.end(process, figures);
            if are_words_wanted {
                asked.last_words.extend(words(&mut session).await);
            }
        }
    }

    /// From now on processes that are told to finish tell their figures. Whoever asks the process that serves for its own has the
    /// turn: what is said later has to be counted later.
    pub(super) async fn turn(&self) -> MutexGuard<'_, ()> {
        self.is_wanted.store(true, Ordering::Relaxed);
        self.turn.lock().await
    }

    /// What clients have of the process that serves, which has `told` it, and of those that finish. None where it is not the one any
    /// more that is `alive`. No process is replaced meanwhile, so that each counts once.
    pub(super) async fn figures(
        &self,
        told: Option<(ProcessId, Result<Figures, RuntimeError>)>,
        alive: impl Fn() -> Option<ProcessId>,
    ) -> Option<Result<NodeFigures, RuntimeError>> {
        let mut asked = self.asked.lock().await;
        let serving = alive();
        if serving != told.as_ref().map(|(process, _)| *process) {
            return None;
        }
        let mut now = BTreeMap::new();
        for (process, mut session) in std::mem::take(&mut asked.sessions) {
            if let Some(figures) = figures(&mut session).await {
                now.insert(process, figures);
                asked.sessions.push((process, session));
            }
        }
        // One that was told to finish takes no new question, and is the one that serves until another takes its place.
        if let Some((process, told)) = told.filter(|(process, _)| !now.contains_key(process)) {
            match told {
                Ok(figures) => now.insert(process, figures),
                Err(error) => return Some(Err(error)),
            };
        }
        let old = now.iter().filter(|(process, _)| Some(**process) != serving);
        Some(Ok(NodeFigures {
            old: old
                .map(|(process, figures)| (process.pid, figures.connections))
                .collect(),
            all: asked.counted.sum(now),
            serves: serving.is_some(),
        }))
    }

    /// What all of them say, each that has ended for the last time.
    pub(super) async fn words(&self) -> Vec<ProcessWords> {
        let mut asked = self.asked.lock().await;
        let mut all = std::mem::take(&mut asked.last_words);
        for (process, mut session) in std::mem::take(&mut asked.sessions) {
            // A session that failed once may answer out of step.
            if let Some(said) = words(&mut session).await {
                all.push(said);
                asked.sessions.push((process, session));
            }
        }
        all
    }

    /// Lets all of them end.
    pub(super) async fn let_go(&self) {
        self.asked.lock().await.sessions.clear();
    }
}

async fn open(current: &Current) -> Result<Session, RuntimeError> {
    let socket = RuntimeSocket::new(&current.socket).with_deadline(ANSWER);
    let mut session = socket.session().await?;
    // By default HAProxy closes a connection on which nothing is said for 10 s.
    session.ask(&Command::fixed("set timeout cli 1d")).await?;
    Ok(session)
}

/// What clients have of a process; none where it has ended.
async fn figures(session: &mut Session) -> Option<Figures> {
    let page = session.ask(&Command::figures()).await.ok()?;
    Statistics::parse(&page).ok().as_ref().map(Figures::of)
}

/// Frontends, backends and servers, and the process; none where it has ended.
async fn words(session: &mut Session) -> Option<ProcessWords> {
    Some(ProcessWords {
        stat: session
            .ask(&Command::masked("show stat -1", 7))
            .await
            .ok()?,
        info: session.ask(&Command::fixed("show info")).await.ok()?,
    })
}
