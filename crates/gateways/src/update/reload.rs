//! Reloads HAProxy by starting a new daemon, signalling a master process or calling the service manager. A reload is
//! complete when a new process is serving and the old ones have released their listening sockets.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use hafleet_haproxy::ProcessId;
use hafleet_haproxy::process::ListeningSocket;
use rustix::process::Signal;
use serde::Serialize;
use tokio::process::Command;
use tokio::time::Instant;

use super::running::{self, RunMode};
use super::target::combined_output;
use super::{UpdateError, UpdateErrorKind};

/// How long HAProxy may take to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a new worker must survive. A worker that cannot load its configuration exits sooner.
const MIN_WORKER_UPTIME: Duration = Duration::from_millis(500);

/// The effect of an update on the HAProxy process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(tag = "process", rename_all = "lowercase")]
pub enum ProcessChange {
    /// No reload was needed.
    Kept,
    /// HAProxy was not running and has been started.
    Started { pid: u32 },
    /// The new process `pid` is serving, and the old one exits when its connections have closed.
    Reloaded { pid: u32 },
}

/// Makes the running HAProxy load `config`, or starts HAProxy if it is not running.
pub(super) async fn reload(
    run_mode: &RunMode,
    binary: &Path,
    config: &Path,
    pid_file: &Path,
) -> Result<ProcessChange, UpdateError> {
    let result = match run_mode {
        RunMode::Stopped => start_daemon(&[], binary, config, pid_file).await,
        RunMode::Daemons(daemons) => start_daemon(daemons, binary, config, pid_file).await,
        RunMode::Master(master) => {
            let watch = WorkerWatch::new(|| running::workers(*master, binary));
            match master.signal(Signal::USR2) {
                Ok(true) => watch.wait_for_replacement(Some(*master)).await,
                Ok(false) => Err("its master has ended".to_owned()),
                Err(error) => Err(format!("its master cannot be told to: {error}")),
            }
        }
        RunMode::Service(service) => {
            // Watch the workers of the service's main process, or else all processes that serve `config`.
            let watch = WorkerWatch::new(|| match service.main_process {
                Some(main) if !running::workers(main, binary).is_empty() => {
                    running::workers(main, binary)
                }
                _ => {
                    let processes = running::with_config(config, binary);
                    let serving = processes.iter().flat_map(|process| {
                        let workers = running::workers(process.id, binary);
                        if workers.is_empty() {
                            vec![process.id]
                        } else {
                            workers
                        }
                    });
                    serving.collect()
                }
            });
            match service.reload().await {
                Ok(()) => watch.wait_for_replacement(service.main_process).await,
                Err(message) => Err(message),
            }
        }
    };
    result.map_err(|cause| {
        let message = format!(
            "{} is written, and HAProxy did not load it; the next update tries again: {cause}",
            config.display()
        );
        UpdateError::new(UpdateErrorKind::Failed, message)
    })
}

/// Starts a daemon with `-sf`, which stops the `previous` processes gracefully.
async fn start_daemon(
    previous: &[ProcessId],
    binary: &Path,
    config: &Path,
    pid_file: &Path,
) -> Result<ProcessChange, String> {
    let mut command = Command::new(binary);
    command
        .arg("-D")
        .arg("-f")
        .arg(config)
        .arg("-p")
        .arg(pid_file);
    if !previous.is_empty() {
        command.arg("-sf");
        command.args(previous.iter().map(|process| process.pid.to_string()));
    }
    let output = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(START_TIMEOUT, output)
        .await
        .map_err(|_| format!("it did not start within {START_TIMEOUT:?}"))?
        .map_err(|error| format!("{}: {error}", binary.display()))?;
    if !output.status.success() {
        return Err(combined_output(&output));
    }
    let processes = running::in_pid_file(pid_file, binary).map_err(|error| error.to_string())?;
    let new_process = processes
        .iter()
        .find(|process| !previous.contains(&process.id));
    match new_process.map(|process| process.id.pid) {
        Some(pid) if previous.is_empty() => Ok(ProcessChange::Started { pid }),
        Some(pid) => Ok(ProcessChange::Reloaded { pid }),
        None => Err(format!("{} names no new process", pid_file.display())),
    }
}

/// The workers that were serving before a reload by a master process or service manager.
struct WorkerWatch<F> {
    list_workers: F,
    /// Each old worker with its listening sockets.
    old_workers: Vec<(ProcessId, Vec<ListeningSocket>)>,
}

impl<F: Fn() -> Vec<ProcessId>> WorkerWatch<F> {
    fn new(list_workers: F) -> Self {
        let listening = |process: ProcessId| (process, process.listeners());
        let old_workers = list_workers().into_iter().map(listening).collect();
        Self {
            list_workers,
            old_workers,
        }
    }

    /// Waits until a new worker is serving and the old ones have exited or released their sockets. Fails if a new
    /// worker exits, or if `master` reports a failed reload.
    async fn wait_for_replacement(
        self,
        master: Option<ProcessId>,
    ) -> Result<ProcessChange, String> {
        let failures_before = master.map(failed_reloads);
        let deadline = Instant::now() + START_TIMEOUT;
        // The new worker, and when it was first seen.
        let mut new_worker: Option<(ProcessId, Instant)> = None;
        let load_failed_message = "the new process could not load it; HAProxy's log says why, and the one before serves on";
        while Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_old =
                |process: &ProcessId| self.old_workers.iter().any(|(old, _)| old == process);
            let current = (self.list_workers)()
                .into_iter()
                .find(|process| !is_old(process));
            new_worker = match (current, new_worker) {
                (Some(current), Some((tracked, first_seen))) if current == tracked => {
                    Some((tracked, first_seen))
                }
                (Some(current), _) => Some((current, Instant::now())),
                (None, Some(_)) => return Err(load_failed_message.to_owned()),
                (None, None) => None,
            };
            if master.map(failed_reloads) > failures_before {
                return Err(load_failed_message.to_owned());
            }
            // While a port is in use, the new worker retries and the old one pauses but keeps its sockets.
            let has_released = |(old, listeners): &(ProcessId, Vec<ListeningSocket>)| {
                !old.is_alive() || !old.holds(listeners)
            };
            if let Some((process, first_seen)) = new_worker
                && first_seen.elapsed() >= MIN_WORKER_UPTIME
                && self.old_workers.iter().all(has_released)
            {
                let pid = process.pid;
                return Ok(match self.old_workers.is_empty() {
                    true => ProcessChange::Started { pid },
                    false => ProcessChange::Reloaded { pid },
                });
            }
        }
        Err(format!("no new process served within {START_TIMEOUT:?}"))
    }
}

/// Returns the number of failed reloads. Up to HAProxy 3.0, a master whose reload fails re-executes itself in wait
/// mode. Its environment then lists its processes, and its own entry (`type=m`) has the count. Later versions record a
/// failure only at the next reload, so this returns 0.
fn failed_reloads(master: ProcessId) -> u32 {
    let bytes = fs::read(format!("/proc/{}/environ", master.pid)).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    if !text.contains("HAPROXY_MWORKER_WAIT_ONLY=1") {
        return 0;
    }
    let master_entry = text
        .split('|')
        .find(|process| process.starts_with("type=m;"));
    let count = master_entry.and_then(|master_entry| {
        master_entry
            .split(';')
            .find_map(|field| field.strip_prefix("failedreloads="))
    });
    count
        .and_then(|count| count.parse().ok())
        .unwrap_or_default()
}
