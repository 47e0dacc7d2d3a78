//! Preserves drain and maintenance states across the reload of `hafleet adopt --undo`, which runs without the agent.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use hafleet_haproxy::RuntimeSocket;
use hafleet_haproxy::instances::HaproxyInstance;
use hafleet_haproxy::render::with_disabled_servers;
use hafleet_haproxy::runtime::{AdminState, Command};
use tokio::time::Instant;

use super::record::AdoptionRecord;
use super::server_states::{ServerStates, read_lossy};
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
    /// The servers that are drained or in maintenance, keyed by `BACKEND/SERVER`.
    states: BTreeMap<String, AdminState>,
}

impl StateTransfer {
    /// Reads the states from `haproxy`, which runs `config_file`. Prints a warning if that fails.
    pub(super) async fn read(haproxy: &HaproxyInstance, config_file: &Path) -> Self {
        let result = retry(async || {
            let (_, old_pid, servers) = query(haproxy, &read_lossy(config_file)).await?;
            let states = servers.out_of_service();
            Ok(Self { old_pid, states })
        });
        result.await.unwrap_or_else(|error| {
            print::note(&format!(
                "cannot read the server states, so drained servers and servers in maintenance may receive traffic again: {error}"
            ));
            Self::default()
        })
    }

    /// Returns the servers' names for a message, or `None` if all servers are in service.
    pub(super) fn server_list(&self) -> Option<String> {
        let names: Vec<_> = self.states.keys().cloned().collect();
        (!names.is_empty()).then(|| join_with_and(&names))
    }

    /// Marks the servers in maintenance as `disabled` in the restored files, so that the new process sends them no
    /// request. The caller reverts the edits after the reload. Skips symlinks and files that are not UTF-8.
    pub(super) fn disable_in_files(
        &self,
        record: &AdoptionRecord,
        config_text: &str,
    ) -> Result<Vec<TemporaryEdit>, Failure> {
        let mut edits = Vec::new();
        // A state file records `disabled`, and HAProxy would end the maintenance when it next loads a line without it.
        if config_text.contains("load-server-state-from-file") {
            return Ok(edits);
        }
        for (path, _) in record.files.iter().filter(|(path, _)| !path.is_symlink()) {
            let text = fs::read_to_string(path).unwrap_or_default();
            let edited = with_disabled_servers(&text, |server| {
                let key = format!("{}/{}", server.backend, server.name);
                self.states.get(&key) == Some(&AdminState::Maint)
            });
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
        let Some(server_list) = self.server_list() else {
            return;
        };
        let result = retry(async || {
            let (socket, pid, servers) = query(haproxy, config_text).await?;
            anyhow::ensure!(
                pid != self.old_pid,
                "the old HAProxy process still responds"
            );
            for (server, state) in &self.states {
                // A server that was added after the adoption no longer exists.
                if servers.contains(server) {
                    let command =
                        Command::new(&["set", "server", server, "state", state.as_str()])?;
                    socket.execute(&command).await?;
                }
            }
            Ok(())
        });
        if let Err(error) = result.await {
            print::note(&format!(
                "cannot restore the state of {server_list}, which may receive traffic again: {error}"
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

/// Returns a runtime socket of `haproxy`, with the PID and the server states that it reports.
async fn query(
    haproxy: &HaproxyInstance,
    config_text: &str,
) -> anyhow::Result<(RuntimeSocket, u32, ServerStates)> {
    let socket = haproxy.responsive_socket(config_text).await;
    let socket = socket.context("no runtime socket responds")?;
    let pid = socket.info().await?.pid;
    let servers = ServerStates::from_socket(&socket).await;
    let servers = servers.context("HAProxy did not return its statistics")?;
    Ok((socket, pid, servers))
}

/// Repeats `attempt` for up to [`TIMEOUT`]. HAProxy's master process drops its connections around a reload.
async fn retry<T>(attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}
