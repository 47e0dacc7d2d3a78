//! Preserves drain and maintenance states across the reload of `hafleet adopt --undo`, which runs without the agent.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use hafleet_haproxy::RuntimeSocket;
use hafleet_haproxy::instances::HaproxyInstance;
use hafleet_haproxy::render::{servers_in_text, with_initial_states};
use hafleet_haproxy::runtime::{AdminState, Command, ServerState, ServersState};
use hafleet_haproxy::text::keyword;
use tokio::time::Instant;

use super::record::AdoptionRecord;
use super::{agent_config, join_with_and};
use crate::failure::Failure;
use crate::print;

const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The states to transfer from an HAProxy process to its successor.
#[derive(Debug, Default)]
pub(super) struct StateTransfer {
    /// The PID that the old process reports. That process may still respond just after the reload.
    old_pid: u32,
    servers: ServersState,
}

impl StateTransfer {
    /// Reads the states from `haproxy` through a socket in `config_text`. Prints a warning if that fails.
    pub(super) async fn read(haproxy: &HaproxyInstance, config_text: &str) -> Self {
        let result = try_sockets(haproxy, config_text, async |socket| {
            let old_pid = socket.info().await?.pid;
            let servers = socket.servers_state().await?;
            Ok(Self { old_pid, servers })
        });
        result.await.unwrap_or_else(|error| {
            print::note(&format!(
                "cannot read the server states, so drained servers and servers in maintenance may receive traffic again: {error}"
            ));
            Self::default()
        })
    }

    /// Lists the servers whose state differs from their line in `config_text`, if there are any.
    pub(super) fn changed_servers(&self, config_text: &str) -> Option<String> {
        let changed = servers_in_text(config_text).into_iter().filter(|server| {
            self.state(&server.backend, &server.name)
                .is_some_and(|state| state != server.configured_state)
        });
        let names: Vec<_> = changed
            .map(|server| format!("{}/{}", server.backend, server.name))
            .collect();
        (!names.is_empty()).then(|| join_with_and(&names))
    }

    fn state(&self, backend: &str, server: &str) -> Option<AdminState> {
        self.servers.get(backend, server).map(ServerState::admin)
    }

    /// Adds `disabled` and `enabled` to the restored files, so that the new process starts with the right servers in
    /// maintenance. The caller reverts the edits after the reload. Skips symlinks and files that are not UTF-8.
    pub(super) fn write_to_files(
        &self,
        record: &AdoptionRecord,
        config_text: &str,
    ) -> Result<Vec<TemporaryEdit>, Failure> {
        let mut edits = Vec::new();
        // A state file records `disabled`, and HAProxy would end the maintenance when it next loads a line without it.
        if config_text
            .lines()
            .any(|line| keyword(line) == "load-server-state-from-file")
        {
            return Ok(edits);
        }
        for (path, _) in record.files.iter().filter(|(path, _)| !path.is_symlink()) {
            let text = fs::read_to_string(path).unwrap_or_default();
            let edited =
                with_initial_states(&text, |server| self.state(&server.backend, &server.name));
            if edited != text {
                agent_config::write(path, &edited)?;
                edits.push(TemporaryEdit {
                    path: path.clone(),
                    original: text,
                    edited_at: SystemTime::now(),
                });
            }
        }
        Ok(edits)
    }

    /// Sets the states in the new process, which runs `config_text`. Prints a warning if that fails.
    pub(super) async fn restore(&self, haproxy: &HaproxyInstance, config_text: &str) {
        if self.servers.iter().next().is_none() {
            return;
        }
        let result = try_sockets(haproxy, config_text, async |socket| {
            let pid = socket.info().await?.pid;
            anyhow::ensure!(
                pid != self.old_pid,
                "the old HAProxy process still responds"
            );
            let actual = socket.servers_state().await?;
            let mut changes: Vec<_> = actual
                .iter()
                .filter_map(|server| {
                    let state = self.state(&server.backend, &server.name)?;
                    (state != server.admin())
                        .then(|| (format!("{}/{}", server.backend, server.name), state))
                })
                .collect();
            // Enable servers before disabling others.
            changes.sort_by_key(|(_, state)| *state != AdminState::Ready);
            for (server, state) in changes {
                let command = Command::new(&["set", "server", &server, "state", state.as_str()])?;
                socket.execute(&command).await?;
            }
            Ok(())
        });
        if let Err(error) = result.await
            && let Some(servers) = self.changed_servers(config_text)
        {
            print::note(&format!(
                "cannot restore the state of {servers}: {error}; check it manually"
            ));
        }
    }
}

/// A configuration file that was edited for one reload.
pub(super) struct TemporaryEdit {
    path: PathBuf,
    original: String,
    edited_at: SystemTime,
}

impl TemporaryEdit {
    /// Restores the text, and dates it before the reload. `adopt` rejects a file that is newer than the process.
    pub(super) fn revert(&self) -> Result<(), Failure> {
        agent_config::write(&self.path, &self.original)?;
        let result = File::open(&self.path).and_then(|file| file.set_modified(self.edited_at));
        Ok(result.with_context(|| self.path.display().to_string())?)
    }
}

/// Runs `attempt` on each admin socket until it succeeds, for up to [`TIMEOUT`]. HAProxy's master process drops its
/// connections around a reload.
async fn try_sockets<T>(
    haproxy: &HaproxyInstance,
    config_text: &str,
    attempt: impl AsyncFn(&RuntimeSocket) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    for socket in haproxy.admin_sockets(config_text).iter().cycle() {
        match attempt(socket).await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
    anyhow::bail!("HAProxy has no runtime socket with `level admin`")
}
