//! A liveness probe for the HAProxy recorded in an agent's directory. It works even if the agent is not running.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::Deserialize;

use crate::runtime::{RuntimeError, RuntimeSocket};

/// An HAProxy that takes longer than this to respond is overloaded or stalled.
const PATIENCE: Duration = Duration::from_millis(800);

/// The result of a liveness probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Serves,
    /// The runtime socket accepts connections but gives no valid response.
    Nothing,
    /// No process is listening, or the process is stopping.
    Gone,
}

/// Probes the HAProxy whose runtime socket is recorded in `applied.json`.
#[derive(Debug)]
pub struct NotedHaproxy {
    notes: PathBuf,
    /// The modification time of `applied.json` when it was last read.
    written: Option<SystemTime>,
    socket: Option<RuntimeSocket>,
}

#[derive(Deserialize)]
struct Noted {
    socket: PathBuf,
}

impl NotedHaproxy {
    /// Creates a probe for the HAProxy whose files the agent keeps in `directory`.
    pub fn of(directory: &Path) -> Self {
        Self {
            notes: directory.join("applied.json"),
            written: None,
            socket: None,
        }
    }

    /// Sends `show info` to the runtime socket. If a service restarts HAProxy, the new process uses the same socket.
    pub async fn ask(&mut self) -> Answer {
        let modified = std::fs::metadata(&self.notes).and_then(|metadata| metadata.modified());
        let modified = modified.ok();
        if modified != self.written || modified.is_none() {
            let recorded = std::fs::read(&self.notes).ok();
            let recorded = recorded.and_then(|text| serde_json::from_slice::<Noted>(&text).ok());
            self.socket =
                recorded.map(|recorded| RuntimeSocket::new(recorded.socket).with_deadline(PATIENCE));
            self.written = modified;
        }
        let Some(socket) = &self.socket else {
            return Answer::Gone;
        };
        match socket.info().await {
            Ok(info) if !info.is_stopping => Answer::Serves,
            Ok(_) | Err(RuntimeError::Unreachable { .. }) => Answer::Gone,
            Err(_) => Answer::Nothing,
        }
    }
}
