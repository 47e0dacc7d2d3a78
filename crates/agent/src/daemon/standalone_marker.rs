//! A note on this machine that its agent does not take part in its fleet, and why. Commands on the machine read it: such an agent
//! answers nothing over the network.

use std::fs;
use std::path::PathBuf;

use hafleet_haproxy::ProcessId;
use hafleet_kit::file;
use serde::{Deserialize, Serialize};

use crate::config::Config;

/// An agent that runs and does not take part in its fleet: it looks after HAProxy alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Apart {
    /// What is in its way, and what to do about it.
    pub reason: String,
    /// Since when, in milliseconds since 1970.
    pub since_ms: i64,
    /// The agent.
    process: Option<ProcessId>,
}

impl Apart {
    /// What the agent with `config` has noted on this machine. None where it takes part, or does not run.
    pub fn read(config: &Config) -> Option<Self> {
        let text = fs::read_to_string(note(config)).ok()?;
        let apart: Self = serde_json::from_str(&text).ok()?;
        apart.process?.is_alive().then_some(apart)
    }

    /// Notes it of this process. That it cannot be written is no reason to do anything else: the log says it too.
    pub(crate) fn note(config: &Config, reason: String, since_ms: Option<i64>) -> Self {
        let now = || jiff::Timestamp::now().as_millisecond();
        let apart = Self {
            reason,
            since_ms: since_ms.unwrap_or_else(now),
            process: ProcessId::of(std::process::id()),
        };
        let text = serde_json::to_string_pretty(&apart).unwrap_or_default();
        if let Err(error) = file::write(&note(config), text.as_bytes(), file::PUBLIC) {
            tracing::debug!(%error, "failed to write the standalone marker");
        }
        apart
    }

    /// The agent takes part, or ends.
    pub(crate) fn clear(config: &Config) {
        let _ = file::remove(&note(config));
    }
}

fn note(config: &Config) -> PathBuf {
    config.data_dir.join("apart.json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_told_while_the_agent_lives() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        let data = dir.path().display();
        let text = format!(
            "node_id = \"lb1\"\nfleet = \"shop\"\naddress = \"192.0.2.11\"\ndata_dir = \"{data}\"\n"
        );
        fs::write(&path, text).unwrap();
        let config = Config::load(&path).unwrap();
        assert_eq!(Apart::read(&config), None);
        let noted = Apart::note(&config, "the store is damaged".into(), Some(7));
        assert_eq!(noted.since_ms, 7);
        assert_eq!(Apart::read(&config), Some(noted.clone()));
        let dead = Apart {
            process: None,
            ..noted
        };
        fs::write(note(&config), serde_json::to_string(&dead).unwrap()).unwrap();
        assert_eq!(Apart::read(&config), None, "a stale marker must be ignored");
        Apart::clear(&config);
        assert!(!note(&config).exists());
    }
}
