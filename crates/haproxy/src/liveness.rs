//! A liveness probe for the HAProxy that an agent manages. The probe works even if the agent is not running.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::Deserialize;

use crate::runtime::{RuntimeError, RuntimeSocket};

/// An HAProxy that takes longer than this to respond is overloaded or stalled.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    Serving,
    /// A process listens on the runtime socket, but does not send a valid response.
    Unresponsive,
    /// No process is listening, or the process is stopping.
    Gone,
}

/// Probes the HAProxy whose runtime socket is recorded in the agent's state file, `applied.json`.
#[derive(Debug)]
pub struct LivenessProbe {
    state_path: PathBuf,
    /// The modification time of `applied.json` when it was last read.
    modified: Option<SystemTime>,
    socket: Option<RuntimeSocket>,
}

/// The only field of `applied.json` that the probe needs.
#[derive(Deserialize)]
struct RecordedSocket {
    socket: PathBuf,
}

impl LivenessProbe {
    /// Creates a probe for the HAProxy whose files the agent keeps in `directory`.
    pub fn new(directory: &Path) -> Self {
        Self {
            state_path: directory.join("applied.json"),
            modified: None,
            socket: None,
        }
    }

    /// Sends `show info` to the runtime socket. The socket path stays valid when a service manager restarts HAProxy.
    pub async fn probe(&mut self) -> Liveness {
        let modified = std::fs::metadata(&self.state_path).and_then(|metadata| metadata.modified());
        let modified = modified.ok();
        // If the file is missing, keep the last socket. HAProxy may be serving while its disk is unmounted.
        if modified.is_some() && modified != self.modified {
            let recorded = std::fs::read(&self.state_path).ok();
            let recorded =
                recorded.and_then(|text| serde_json::from_slice::<RecordedSocket>(&text).ok());
            self.socket = recorded
                .map(|recorded| RuntimeSocket::new(recorded.socket).with_timeout(PROBE_TIMEOUT));
            self.modified = modified;
        }
        let Some(socket) = &self.socket else {
            return Liveness::Gone;
        };
        match socket.info().await {
            Ok(info) if !info.is_stopping => Liveness::Serving,
            Ok(_) | Err(RuntimeError::Unreachable { .. }) => Liveness::Gone,
            Err(_) => Liveness::Unresponsive,
        }
    }
}
