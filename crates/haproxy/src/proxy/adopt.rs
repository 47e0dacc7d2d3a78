//! Finding the HAProxy that an agent before us left running.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::{Digest, Revision};
use rustix::fs::FlockOperation;
use rustix::process::Signal;

use super::old::{self, OldProcesses};
use super::verify;
use crate::files::{FileError, Files};
use crate::plan::Known;
use crate::process::{
    AppliedState, ListeningSocket, OurProcess, ProcessId, Restored, find_ours, read_applied,
    started_with,
};
use crate::render::Listener;
use crate::runtime::{AdminState, RuntimeSocket};
use crate::warming::Warming;

/// The process that serves. Cheap to clone: it is looked at every second.
#[derive(Debug, Clone)]
pub(super) struct Current {
    pub(super) process: ProcessId,
    pub(super) generation: u64,
    pub(super) socket: PathBuf,
    /// What it was brought to; none when the notes on it were lost.
    pub(super) known: Option<Arc<Known>>,
    pub(super) revision: Option<Revision>,
    /// Where it listens, as far as the configuration's text tells.
    pub(super) listeners: Arc<[Listener]>,
    /// The sockets on which it listened when it began to serve.
    pub(super) sockets: Arc<[ListeningSocket]>,
    /// Servers in a slow start that began under the process before it.
    pub(super) warming: Warming,
    /// What of its configuration it was started without, and why, a line each.
    pub(super) left_out: Vec<String>,
}

impl Current {
    fn noted(state: &AppliedState, files: &Files) -> Self {
        let moved = files.socket(state.generation);
        Self {
            process: state.process,
            generation: state.generation,
            // It went along with a data directory that was moved.
            socket: match !state.socket.exists() && moved.exists() {
                true => moved,
                false => state.socket.clone(),
            },
            known: Some(Arc::clone(&state.known)),
            revision: Some(state.revision),
            sockets: match &state.sockets {
                Some(sockets) => sockets.as_slice().into(),
                None => verify::sockets(state.process, &state.listeners),
            },
            listeners: state.listeners.as_slice().into(),
            warming: Warming::default(),
            left_out: state.left_out.clone(),
        }
    }
}

impl Current {
    /// The same in another process, which serves by now.
    pub(super) fn goes_on_as(self, process: ProcessId) -> Self {
        Self {
            sockets: verify::sockets(process, &self.listeners),
            process,
            ..self
        }
    }
}

/// What was found.
#[derive(Debug)]
pub(super) struct Adopted {
    pub(super) current: Option<Current>,
    pub(super) old: OldProcesses,
    /// The highest generation that was ever started here.
    pub(super) generation: u64,
    pub(super) was_applied: bool,
    /// The servers that somebody else had taken out of service, as they were noted.
    pub(super) by_hand: BTreeMap<String, AdminState>,
    /// Whether an apply was cut short, so that some states of servers may be its doing.
    pub(super) was_cut_short: bool,
    /// The lock of the directory from which the one that serves was started, where that is another.
    pub(super) former: Option<File>,
}

/// Finds our processes. The one in the notes serves; if it is gone, or there are no notes, the newest that answers does.
/// All others are told to finish, which also mends what an agent that died in the middle of a reload left.
pub(super) async fn adopt(files: &Files) -> Result<Adopted, FileError> {
    let mut ours = find_ours(files);
    let notes = match read_applied(files)? {
        Restored::Applied(state) => Some(state),
        Restored::Nothing => None,
        Restored::Unreadable(why) => {
            tracing::warn!(
                why,
                "cannot read the applied state; searching for HAProxy without it"
            );
            None
        }
    };
    let is_known = |state: &&AppliedState| ours.iter().any(|found| found.process == state.process);
    let unknown = notes.as_deref().filter(|state| !is_known(state));
    let elsewhere = unknown.and_then(|state| from_elsewhere(state, files));
    let mut former = None;
    if let Some((found, lock)) = elsewhere {
        ours.push(found);
        former = lock;
    }
    let mut was_cut_short = false;
    let current = match &notes {
        Some(state) if is_ours(state, files, &ours).await => {
            was_cut_short = restore_file(files, state)?;
            Some(Current::noted(state, files))
        }
        _ => newest_serving(files, &ours).await,
    };
    let mut old = OldProcesses::default();
    for found in &ours {
        if current
            .as_ref()
            .is_none_or(|current| current.process != found.process)
        {
            let _ = found.process.signal(Signal::USR1);
            old.add(found.process, found.generation, hard_stop_after(files));
        }
    }
    let generations = ours.iter().map(|found| found.generation);
    let noted = notes.as_ref().map(|state| state.generation);
    let mut kept: Vec<_> = generations.clone().collect();
    kept.extend(current.as_ref().map(|current| current.generation));
    files.sweep(&kept);
    Ok(Adopted {
        generation: generations.chain(noted).max().unwrap_or(0),
        was_applied: notes.is_some() || current.is_some(),
        by_hand: notes.map(|state| state.by_hand).unwrap_or_default(),
        current,
        old,
        was_cut_short,
        former,
    })
}

/// Whether the process in the notes is an agent's HAProxy that was started from another data directory: this one, before it
/// was moved or copied. With it the lock of that directory, where it is still there: whose agent runs keeps its HAProxy.
fn from_elsewhere(state: &AppliedState, files: &Files) -> Option<(OurProcess, Option<File>)> {
    if !state.process.is_alive() {
        return None;
    }
    let (config, _) = started_with(state.process)?;
    let dir = config.parent()?;
    let lock = match File::open(dir.join("lock")) {
        Ok(lock) if dir.canonicalize().ok().as_deref() != Some(files.dir()) => {
            rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).ok()?;
            Some(lock)
        }
        _ => None,
    };
    tracing::info!(
        pid = state.process.pid,
        from = %dir.display(),
        to = %files.dir().display(),
        "adopted an HAProxy that was started from another data directory"
    );
    let found = OurProcess {
        process: state.process,
        generation: state.generation,
    };
    Some((found, lock))
}

/// Whether the noted process is among ours, and is not contradicted by its own socket. A socket that does not answer
/// does not make it a stranger: it may hang, or its socket's file may have been removed.
async fn is_ours(state: &AppliedState, files: &Files, ours: &[OurProcess]) -> bool {
    if !ours.iter().any(|found| found.process == state.process) {
        return false;
    }
    let socket = Current::noted(state, files).socket;
    match RuntimeSocket::new(&socket).info().await {
        // One that was told to finish is not the one that serves: an agent died between stopping it and starting the next.
        Ok(info) => info.pid == state.process.pid && !info.is_stopping,
        Err(_) => true,
    }
}

/// Finds what was noted of a HAProxy that a service starts. Which process it is by now, its socket tells.
pub(super) fn adopt_service(files: &Files) -> Result<Adopted, FileError> {
    let noted = match read_applied(files)? {
        Restored::Applied(state) => Some(state),
        Restored::Nothing | Restored::Unreadable(_) => None,
    };
    let was_cut_short = match &noted {
        Some(state) => restore_file(files, state)?,
        None => false,
    };
    let current = noted.as_deref().map(|state| Current::noted(state, files));
    Ok(Adopted {
        generation: noted.as_ref().map_or(0, |state| state.generation),
        was_applied: noted.is_some(),
        by_hand: noted.map(|state| state.by_hand).unwrap_or_default(),
        current,
        old: OldProcesses::default(),
        was_cut_short,
        former: None,
    })
}

/// How long a process of the last two configurations may finish: `hard-stop-after`, the longer of both.
pub(super) fn hard_stop_after(files: &Files) -> Option<Duration> {
    let texts = [files.read_config(), files.read_previous()];
    let texts = texts.into_iter().filter_map(|text| text.ok().flatten());
    let limits: Option<Vec<_>> = texts.map(|text| old::hard_stop_after(&text)).collect();
    limits?.into_iter().max()
}

async fn newest_serving(files: &Files, ours: &[OurProcess]) -> Option<Current> {
    for found in ours.iter().rev() {
        let socket = files.socket(found.generation);
        let Ok(info) = RuntimeSocket::new(&socket).info().await else {
            continue;
        };
        if info.pid == found.process.pid && !info.is_stopping {
            return Some(Current {
                process: found.process,
                generation: found.generation,
                socket,
                known: None,
                revision: None,
                listeners: Arc::default(),
                sockets: verify::sockets(found.process, &[]),
                warming: Warming::default(),
                left_out: Vec::new(),
            });
        }
    }
    None
}

/// Puts the file back that the notes speak of, where an apply that was cut short left another.
pub(super) fn mend_file(files: &Files) -> Result<(), FileError> {
    match read_applied(files)? {
        Restored::Applied(state) => restore_file(files, &state).map(drop),
        Restored::Nothing | Restored::Unreadable(_) => Ok(()),
    }
}

/// After a death between writing a new configuration and starting it, the file is ahead of what runs; whether it was, and
/// is as it should be now.
fn restore_file(files: &Files, state: &AppliedState) -> Result<bool, FileError> {
    let is_noted = |text: Option<String>| {
        text.is_some_and(|text| Digest::of(text.as_bytes()) == state.file_digest)
    };
    if is_noted(files.read_config()?) || !is_noted(files.read_previous()?) {
        return Ok(false);
    }
    files.restore_config()?;
    Ok(true)
}
