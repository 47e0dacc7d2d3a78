//! A marker file that records why the agent is in *standalone mode*: it manages HAProxy, but cannot participate in its
//! fleet. Local commands read the file, because an agent in standalone mode does not serve the API.

use std::fs;
use std::path::PathBuf;

use hafleet_haproxy::ProcessId;
use hafleet_kit::file;
use serde::{Deserialize, Serialize};

use crate::config::Config;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandaloneMarker {
    /// The error that prevents participation, including its remedy.
    pub reason: String,
    /// The time at which standalone mode started, in milliseconds since the Unix epoch.
    pub since_ms: i64,
    /// The agent's process, used to detect a stale marker.
    process: Option<ProcessId>,
}

impl StandaloneMarker {
    /// Reads the marker. Returns `None` if the agent participates in its fleet or is not running.
    pub fn read(config: &Config) -> Option<Self> {
        let text = fs::read_to_string(marker_path(config)).ok()?;
        let marker: Self = serde_json::from_str(&text).ok()?;
        marker.process?.is_alive().then_some(marker)
    }

    /// Writes the marker. `since_ms` defaults to now. Write errors are ignored, because `reason` is also logged.
    pub(crate) fn write(config: &Config, reason: String, since_ms: Option<i64>) -> Self {
        let now = || jiff::Timestamp::now().as_millisecond();
        let marker = Self {
            reason,
            since_ms: since_ms.unwrap_or_else(now),
            process: ProcessId::of(std::process::id()),
        };
        let text = serde_json::to_string_pretty(&marker).unwrap_or_default();
        if let Err(error) = file::write(&marker_path(config), text.as_bytes(), file::PUBLIC) {
            tracing::debug!(%error, "failed to write the standalone marker");
        }
        marker
    }

    pub(crate) fn clear(config: &Config) {
        let _ = file::remove(&marker_path(config));
    }
}

fn marker_path(config: &Config) -> PathBuf {
    config.data_dir.join("apart.json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_is_valid_only_while_agent_runs() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        let data = dir.path().display();
        let text = format!(
            "node_id = \"lb1\"\nfleet = \"shop\"\naddress = \"192.0.2.11\"\ndata_dir = \"{data}\"\n"
        );
        fs::write(&path, text).unwrap();
        let config = Config::load(&path).unwrap();
        assert_eq!(StandaloneMarker::read(&config), None);
        let marker = StandaloneMarker::write(&config, "the store is damaged".into(), Some(7));
        assert_eq!(marker.since_ms, 7);
        assert_eq!(StandaloneMarker::read(&config), Some(marker.clone()));
        let stale = StandaloneMarker {
            process: None,
            ..marker
        };
        fs::write(marker_path(&config), serde_json::to_string(&stale).unwrap()).unwrap();
        assert_eq!(
            StandaloneMarker::read(&config),
            None,
            "a stale marker must be ignored"
        );
        StandaloneMarker::clear(&config);
        assert!(!marker_path(&config).exists());
    }
}
