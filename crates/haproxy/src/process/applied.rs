//! The agent's notes of what HAProxy runs, so that a restarted agent finds its HAProxy again; and the finding.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use hafleet_model::{Digest, Revision};
use serde::{Deserialize, Serialize};

use super::{ListeningSocket, ProcessId, all};
use crate::binary::Version;
use crate::files::{self, FileError, Files};
use crate::plan::Known;
use crate::render::Listener;
use crate::runtime::AdminState;

/// What was applied last, as it is kept on disk (`applied.json`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedState {
    /// The version of this form.
    pub(crate) version: u32,
    /// The spec's revision.
    pub(crate) revision: Revision,
    /// The configuration that the process was brought to.
    pub(crate) known: Arc<Known>,
    /// The digest of the whole file, with its prelude.
    pub(crate) file_digest: Digest,
    /// Counted up at each start of a process.
    pub(crate) generation: u64,
    /// The process's runtime socket.
    pub(crate) socket: PathBuf,
    /// The process.
    pub(crate) process: ProcessId,
    /// The HAProxy that was started.
    pub(crate) haproxy: Version,
    /// Where it listens, as far as the configuration's text tells.
    pub(crate) listeners: Vec<Listener>,
    /// The sockets on which it listened when it began to serve; none in notes of agents that did not look.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sockets: Option<Vec<ListeningSocket>>,
    /// What of its configuration it was started without, and why, a line each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) left_out: Vec<String>,
    /// The servers that somebody else had taken out of service, by `BACKEND/SERVER`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) by_hand: BTreeMap<String, AdminState>,
}

impl AppliedState {
    /// The version of the form in which notes are written.
    pub(crate) const VERSION: u32 = 1;
}

/// A running process of ours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OurProcess {
    /// The process.
    pub(crate) process: ProcessId,
    /// Its generation.
    pub(crate) generation: u64,
}

/// What the notes say.
#[derive(Debug)]
pub(crate) enum Restored {
    /// There are none: nothing was ever applied here.
    Nothing,
    /// What was applied last.
    Applied(Box<AppliedState>),
    /// They cannot be read, and why. What runs has to be found without them.
    Unreadable(String),
}

/// Reads the notes.
pub(crate) fn read_applied(files: &Files) -> Result<Restored, FileError> {
    let Some(text) = files::read(&files.applied())? else {
        return Ok(Restored::Nothing);
    };
    Ok(match serde_json::from_str::<AppliedState>(&text) {
        Ok(state) if state.version == AppliedState::VERSION => Restored::Applied(Box::new(state)),
        Ok(state) => Restored::Unreadable(format!("unsupported format version {}", state.version)),
        Err(error) => Restored::Unreadable(error.to_string()),
    })
}

/// Writes the notes.
pub(crate) fn write_applied(files: &Files, state: &AppliedState) -> Result<(), FileError> {
    let mut text = serde_json::to_string(state).unwrap_or_default();
    text.push('\n');
    files::write(&files.applied(), &text)
}

/// All running processes that were started as an agent of this directory starts them: by the command line that
/// [`super::attempt`] gives, with our configuration and a pid file of ours. Oldest generation first. This finds also those
/// that an agent started and had no time to note. A container's processes, whose paths may be spelled alike, are not ours.
pub(crate) fn find_ours(files: &Files) -> Vec<OurProcess> {
    let config = files.config();
    let mut ours: Vec<_> = all()
        .filter_map(|process| {
            let (named, pid_file) = started_with(process)?;
            if named != config || !shares_our_processes(process) {
                return None;
            }
            let generation = files.generation_of(&pid_file)?;
            Some(OurProcess {
                process,
                generation,
            })
        })
        .collect();
    ours.sort_by_key(|found| found.generation);
    ours
}

/// The configuration and the pid file of a process that an agent started, of whichever data directory; none of others.
pub(crate) fn started_with(process: ProcessId) -> Option<(PathBuf, PathBuf)> {
    let words = process.command_line();
    let [_, daemon, with_config, named, with_pid_file, pid_file, ..] = words.as_slice() else {
        return None;
    };
    let is_shaped = daemon == "-D" && with_config == "-f" && with_pid_file == "-p";
    is_shaped.then(|| (named.into(), pid_file.into()))
}

/// Whether the process lives among the process ids that we see as our own. What we may not look at is taken to.
pub(crate) fn shares_our_processes(process: ProcessId) -> bool {
    let ours = fs::read_link("/proc/self/ns/pid");
    let theirs = fs::read_link(format!("/proc/{}/ns/pid", process.pid));
    match (ours, theirs) {
        (Ok(ours), Ok(theirs)) => ours == theirs,
        _ => true,
    }
}
