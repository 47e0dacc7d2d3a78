//! Persists what HAProxy runs, and finds the managed processes again after the agent restarts.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use hafleet_model::{Digest, Revision};
use serde::{Deserialize, Serialize};

use super::identity::processes_with_first_argument;
use super::{ConfigCopy, ListeningSocket, ProcessId};
use crate::binary::Version;
use crate::files::{self, FileError, Files};
use crate::plan::AppliedConfig;
use crate::render::Listener;
use crate::runtime::AdminState;

/// The last applied configuration, as stored in `applied.json`. The serialized field names are part of that format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedState {
    /// The version of the file format.
    pub(crate) version: u32,
    pub(crate) revision: Revision,
    /// A summary of the configuration that the process runs.
    #[serde(rename = "known")]
    pub(crate) config: Arc<AppliedConfig>,
    /// The digest of the whole `haproxy.cfg`, including the lines that the agent prepends.
    pub(crate) file_digest: Digest,
    /// A counter of HAProxy starts.
    #[serde(rename = "generation")]
    pub(crate) process_number: u64,
    pub(crate) socket: PathBuf,
    pub(crate) process: ProcessId,
    /// The HAProxy version for which the configuration was rendered.
    pub(crate) haproxy: Version,
    /// The listeners that could be parsed from the configuration.
    pub(crate) listeners: Vec<Listener>,
    /// The listening sockets when the process started serving. `None` if the agent did not record them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sockets: Option<Vec<ListeningSocket>>,
    /// Describes each part of the configuration that HAProxy started without, such as a missing file, and the reason.
    #[serde(rename = "left_out", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) omissions: Vec<String>,
    /// The servers that were taken out of service outside hafleet. The key is `BACKEND/SERVER`.
    #[serde(
        rename = "by_hand",
        default,
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub(crate) manual_states: BTreeMap<String, AdminState>,
}

impl AppliedState {
    pub(crate) const VERSION: u32 = 1;
}

/// A running HAProxy process that an agent started from this node's HAProxy directory ([`Files`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ManagedProcess {
    pub(crate) process: ProcessId,
    pub(crate) process_number: u64,
}

#[derive(Debug)]
pub(crate) enum AppliedStateFile {
    /// The file does not exist: nothing was ever applied on this node.
    Missing,
    Applied(Box<AppliedState>),
    /// The file is invalid for the given reason. The running process must be found without it.
    Unreadable(String),
}

pub(crate) fn read_applied(files: &Files) -> Result<AppliedStateFile, FileError> {
    let Some(text) = files::read(&files.applied_state_path())? else {
        return Ok(AppliedStateFile::Missing);
    };
    Ok(match serde_json::from_str::<AppliedState>(&text) {
        Ok(mut state) if state.version == AppliedState::VERSION => {
            Arc::make_mut(&mut state.config).haproxy_version = Some(state.haproxy);
            AppliedStateFile::Applied(Box::new(state))
        }
        Ok(state) => {
            AppliedStateFile::Unreadable(format!("unsupported format version {}", state.version))
        }
        Err(error) => AppliedStateFile::Unreadable(error.to_string()),
    })
}

pub(crate) fn write_applied(files: &Files, state: &AppliedState) -> Result<(), FileError> {
    let mut text = serde_json::to_string(state).unwrap_or_default();
    text.push('\n');
    files::write(&files.applied_state_path(), &text)
}

/// Returns the running processes that an agent started from the directory of `files`, oldest first.
///
/// A process is recognised by the command line that [`super::try_start`] builds. It is therefore found even if the
/// agent died before recording it. Processes in containers are excluded, even if they use the same paths.
pub(crate) fn find_managed(files: &Files) -> Vec<ManagedProcess> {
    // On a read-only disk, HAProxy may have been restarted from the backup.
    let configs = [files.config(), files.backup_path()];
    let mut processes: Vec<_> = processes_with_first_argument("-D")
        .filter_map(|process| {
            let (process_config, pid_file) = agent_start_paths(process)?;
            if !configs.contains(&process_config) || !process.shares_pid_namespace() {
                return None;
            }
            let process_number = files.process_number_of(&pid_file)?;
            Some(ManagedProcess {
                process,
                process_number,
            })
        })
        .collect();
    processes.sort_by_key(|managed| managed.process_number);
    processes
}

/// Returns the paths of the configuration and the PID file if an agent started `process`, or `None` otherwise.
pub(crate) fn agent_start_paths(process: ProcessId) -> Option<(PathBuf, PathBuf)> {
    let arguments = process.command_line();
    let [
        _,
        daemon_flag,
        config_flag,
        config,
        pid_file_flag,
        pid_file,
        ..,
    ] = arguments.as_slice()
    else {
        return None;
    };
    let is_agent_command = daemon_flag == "-D" && config_flag == "-f" && pid_file_flag == "-p";
    let config = ConfigCopy::original(config.as_ref()).unwrap_or_else(|| config.into());
    is_agent_command.then(|| (config, pid_file.into()))
}
