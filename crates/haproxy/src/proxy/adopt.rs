//! Adopts the HAProxy process that a previous agent left running. That agent *recorded* the process and its
//! configuration in the *applied state* (`applied.json`). The record can be outdated if the agent died during a change.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::{Digest, Revision, with_causes};
use rustix::fs::FlockOperation;
use rustix::process::Signal;

use super::old_processes::{self, OldProcesses};
use super::verify;
use crate::files::{FileError, Files};
use crate::plan::AppliedConfig;
use crate::process::{
    AppliedState, AppliedStateFile, ConfigCopy, ListeningSocket, ManagedProcess, ProcessId,
    agent_start_paths, find_managed, read_applied,
};
use crate::render::Listener;
use crate::runtime::{AdminState, RuntimeSocket};
use crate::slow_start::SlowStarts;

/// The process that accepts new connections. This state is polled every second, so it must stay cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct ActiveProcess {
    pub(super) process: ProcessId,
    pub(super) process_number: u64,
    pub(super) socket: PathBuf,
    /// The configuration last applied, or `None` if the applied state was lost.
    pub(super) applied: Option<Arc<AppliedConfig>>,
    pub(super) revision: Option<Revision>,
    /// The listeners declared in the configuration.
    pub(super) listeners: Arc<[Listener]>,
    /// The listening sockets that the process had when it started serving.
    pub(super) sockets: Arc<[ListeningSocket]>,
    /// The servers whose slow start began in the previous process.
    pub(super) slow_starts: SlowStarts,
    /// The configuration items that were left out so that HAProxy could start, each with the reason.
    pub(super) omitted: Vec<String>,
}

impl ActiveProcess {
    fn from_applied_state(state: &AppliedState, files: &Files) -> Self {
        // If the data directory was moved, the socket has moved with it.
        let relocated_socket = files.socket(state.process_number);
        let has_socket_moved = !state.socket.exists() && relocated_socket.exists();
        Self {
            process: state.process,
            process_number: state.process_number,
            socket: match has_socket_moved {
                true => relocated_socket,
                false => state.socket.clone(),
            },
            applied: Some(Arc::clone(&state.config)),
            revision: Some(state.revision),
            sockets: match &state.sockets {
                Some(sockets) => sockets.as_slice().into(),
                None => verify::listening_sockets(state.process, &state.listeners),
            },
            listeners: state.listeners.as_slice().into(),
            slow_starts: SlowStarts::default(),
            omitted: state.omissions.clone(),
        }
    }

    /// Transfers this state to `process`, which has replaced the active process and runs the same configuration.
    pub(super) fn with_process(self, process: ProcessId) -> Self {
        Self {
            sockets: verify::listening_sockets(process, &self.listeners),
            process,
            ..self
        }
    }
}

/// The processes and state that a starting agent inherits from the previous one.
#[derive(Debug)]
pub(super) struct Adopted {
    /// The active process, if there is one.
    pub(super) current: Option<ActiveProcess>,
    /// The soft-stopped processes that are still draining.
    pub(super) old: OldProcesses,
    /// The highest process number ever used in this data directory.
    pub(super) process_number: u64,
    /// Whether any configuration was ever applied on this node.
    pub(super) was_applied: bool,
    /// The server states that an operator set directly in HAProxy.
    pub(super) manual_states: BTreeMap<String, AdminState>,
    /// The `haproxy.cfg` that the previous agent was applying when it died. That apply may have changed some servers.
    pub(super) interrupted_config: Option<String>,
    /// The lock on the original data directory, if the recorded process was started from a different one.
    pub(super) previous_dir_lock: Option<File>,
}

/// Finds hafleet's HAProxy processes and selects the active one. The recorded process is preferred if it still serves.
/// The fallback is the newest process that responds. Any other process is left over from a reload, and is soft-stopped.
pub(super) async fn adopt(files: &Files) -> Result<Adopted, FileError> {
    ConfigCopy::remove_stale(&files.config());
    let mut managed = find_managed(files);
    let recorded = match read_applied(files)? {
        AppliedStateFile::Applied(state) => Some(state),
        AppliedStateFile::Missing => None,
        AppliedStateFile::Unreadable(reason) => {
            tracing::warn!(
                why = reason,
                "cannot read the applied state; searching for HAProxy without it"
            );
            None
        }
    };
    // `managed` lists only the processes that were started from this data directory. If the recorded process is missing
    // from it, the directory may have been moved or copied.
    let mut previous_dir_lock = None;
    if let Some(state) = &recorded
        && !contains_process(&managed, state.process)
        && let Some((found, lock)) = find_relocated(state, files)
    {
        managed.push(found);
        previous_dir_lock = lock;
    }

    let mut interrupted_config = None;
    let current = match &recorded {
        Some(state) if is_still_active(state, files, &managed).await => {
            interrupted_config = restore_recorded_config(files, state)?;
            Some(ActiveProcess::from_applied_state(state, files))
        }
        _ => newest_serving(files, &managed).await,
    };
    let active_process = current.as_ref().map(|current| current.process);
    let old = soft_stop_all_except(active_process, &managed, files);

    let mut numbers_in_use: Vec<_> = managed.iter().map(|found| found.process_number).collect();
    numbers_in_use.extend(current.as_ref().map(|current| current.process_number));
    files.remove_stale_process_files(&numbers_in_use);

    let newest_running = managed
        .iter()
        .map(|found| found.process_number)
        .max()
        .unwrap_or(0);
    let recorded_number = recorded.as_ref().map_or(0, |state| state.process_number);
    Ok(Adopted {
        process_number: newest_running.max(recorded_number),
        was_applied: recorded.is_some() || current.is_some(),
        manual_states: recorded
            .map(|state| state.manual_states)
            .unwrap_or_default(),
        current,
        old,
        interrupted_config,
        previous_dir_lock,
    })
}

fn contains_process(managed: &[ManagedProcess], process: ProcessId) -> bool {
    managed.iter().any(|other| other.process == process)
}

fn soft_stop_all_except(
    active: Option<ProcessId>,
    managed: &[ManagedProcess],
    files: &Files,
) -> OldProcesses {
    let mut old = OldProcesses::default();
    for other in managed {
        if Some(other.process) != active {
            let _ = other.process.signal(Signal::USR1);
            old.add(other.process, other.process_number, hard_stop_after(files));
        }
    }
    old
}

/// Finds the recorded process after the data directory was moved or copied. The process's command line then still names
/// the original directory.
///
/// If the original directory still exists, this function locks it and also returns the lock. If another agent holds
/// that lock, the process belongs to that agent and the result is `None`.
fn find_relocated(state: &AppliedState, files: &Files) -> Option<(ManagedProcess, Option<File>)> {
    if !state.process.is_alive() {
        return None;
    }
    let (config, _) = agent_start_paths(state.process)?;
    let dir = config.parent()?;
    // The original path may be a symlink to this directory, whose lock this agent already holds.
    let is_own_dir = || dir.canonicalize().ok().as_deref() == Some(files.dir());
    let lock = match File::open(dir.join("lock")) {
        Ok(lock) if !is_own_dir() => {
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
    let found = ManagedProcess {
        process: state.process,
        process_number: state.process_number,
    };
    Some((found, lock))
}

/// Returns whether the recorded process is in `managed` and still active. It is presumed active if its runtime socket
/// does not respond, because the process may merely hang, or the socket file may have been deleted.
async fn is_still_active(state: &AppliedState, files: &Files, managed: &[ManagedProcess]) -> bool {
    if !contains_process(managed, state.process) {
        return false;
    }
    let socket = ActiveProcess::from_applied_state(state, files).socket;
    match RuntimeSocket::new(&socket).info().await {
        // `is_stopping` is true if the previous agent soft-stopped this process and died before starting the next.
        Ok(info) => info.pid == state.process.pid && !info.is_stopping,
        Err(_) => true,
    }
}

/// Loads the recorded state of an HAProxy that a service manager, such as systemd, runs. The current PID is determined
/// later through the runtime socket.
pub(super) fn adopt_service(files: &Files) -> Result<Adopted, FileError> {
    let recorded = match read_applied(files)? {
        AppliedStateFile::Applied(state) => Some(state),
        AppliedStateFile::Missing | AppliedStateFile::Unreadable(_) => None,
    };
    let interrupted_config = match &recorded {
        Some(state) => restore_recorded_config(files, state)?,
        None => None,
    };
    let current = recorded
        .as_deref()
        .map(|state| ActiveProcess::from_applied_state(state, files));
    Ok(Adopted {
        process_number: recorded.as_ref().map_or(0, |state| state.process_number),
        was_applied: recorded.is_some(),
        manual_states: recorded
            .map(|state| state.manual_states)
            .unwrap_or_default(),
        current,
        old: OldProcesses::default(),
        interrupted_config,
        previous_dir_lock: None,
    })
}

/// Returns how long an old process may keep draining, or `None` if there is no limit.
///
/// The old process may have been started from either the current or the previous `haproxy.cfg`. The result is therefore
/// the longer of their `hard-stop-after` values.
pub(super) fn hard_stop_after(files: &Files) -> Option<Duration> {
    let texts = [files.read_config(), files.read_previous()];
    let texts = texts.into_iter().filter_map(|text| text.ok().flatten());
    let limits: Option<Vec<_>> = texts
        .map(|text| old_processes::hard_stop_after(&text))
        .collect();
    limits?.into_iter().max()
}

/// Returns the newest process that responds and is not stopping. `managed` must be sorted oldest first.
async fn newest_serving(files: &Files, managed: &[ManagedProcess]) -> Option<ActiveProcess> {
    for found in managed.iter().rev() {
        let socket = files.socket(found.process_number);
        let Ok(info) = RuntimeSocket::new(&socket).info().await else {
            continue;
        };
        if info.pid == found.process.pid && !info.is_stopping {
            return Some(ActiveProcess {
                process: found.process,
                process_number: found.process_number,
                socket,
                applied: None,
                revision: None,
                listeners: Arc::default(),
                sockets: verify::listening_sockets(found.process, &[]),
                slow_starts: SlowStarts::default(),
                omitted: Vec::new(),
            });
        }
    }
    None
}

/// Restores the recorded configuration file if an interrupted apply has replaced it, and if the disk allows that.
pub(super) fn recover_config_file(files: &Files) -> Result<(), FileError> {
    match read_applied(files)? {
        AppliedStateFile::Applied(state) => restore_recorded_config(files, &state).map(drop),
        AppliedStateFile::Missing | AppliedStateFile::Unreadable(_) => Ok(()),
    }
}

/// Reverts a `haproxy.cfg` that an agent wrote but did not activate before it died. In that case, the digest in `state`
/// matches the saved copy of the previous file, and that copy is restored.
///
/// Returns the text of the unactivated file, or `None` if there is none. A read-only disk leaves that file in place.
fn restore_recorded_config(
    files: &Files,
    state: &AppliedState,
) -> Result<Option<String>, FileError> {
    let text = files.read_config()?;
    if recorded_backup(files, state, text.as_deref())?.is_none() {
        return Ok(None);
    }
    if let Err(error) = files.restore_config() {
        tracing::warn!(error = %with_causes(&error), "failed to restore the last good configuration");
    }
    Ok(Some(text.unwrap_or_default()))
}

/// Returns the text of the backup if `state` records that text, and not `config`, the text of `haproxy.cfg`.
pub(super) fn recorded_backup(
    files: &Files,
    state: &AppliedState,
    config: Option<&str>,
) -> Result<Option<String>, FileError> {
    let is_recorded = |text: &str| Digest::of(text.as_bytes()) == state.file_digest;
    if config.is_some_and(is_recorded) {
        return Ok(None);
    }
    Ok(files.read_previous()?.filter(|text| is_recorded(text)))
}
