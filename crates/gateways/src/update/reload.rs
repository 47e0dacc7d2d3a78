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
/// How long a new worker must run before a reload counts as successful. A worker that cannot start exits sooner.
const MIN_WORKER_UPTIME: Duration = Duration::from_millis(500);

/// The effect of an update on the HAProxy process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(tag = "process", rename_all = "lowercase")]
pub enum ProcessChange {
    Kept,
    Started {
        pid: u32,
    },
    /// The new process `pid` is serving, and the old one exits when its connections have closed.
    Reloaded {
        pid: u32,
    },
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
            let watch = WorkerWatch::new(Some(*master), || running::workers(*master, binary));
            match master.signal(Signal::USR2) {
                // `signal` returns `false` if the process no longer exists.
                Ok(true) => watch.wait_for_replacement().await,
                Ok(false) => Err("its master process has exited".to_owned()),
                Err(error) => Err(format!("cannot signal its master process: {error}")),
            }
        }
        RunMode::Service(service) => {
            let watch = WorkerWatch::new(service.main_process, || {
                service_workers(service.main_process, binary, config)
            });
            match service.reload().await {
                Ok(()) => watch.wait_for_replacement().await,
                Err(message) => Err(message),
            }
        }
    };
    result.map_err(|cause| {
        let message = format!(
            "{} was written, but HAProxy did not load it; the next update will retry: {cause}",
            config.display()
        );
        UpdateError::new(UpdateErrorKind::Failed, message)
    })
}

/// Returns the HAProxy processes that serve traffic under a service manager. Normally these are the workers of the
/// service's `main_process`. If it has no workers, they are looked up among all processes that use `config`.
fn service_workers(
    main_process: Option<ProcessId>,
    binary: &Path,
    config: &Path,
) -> Vec<ProcessId> {
    if let Some(main) = main_process {
        let workers = running::workers(main, binary);
        if !workers.is_empty() {
            return workers;
        }
    }
    let processes = running::processes_using_config(config, binary);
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

/// Starts an HAProxy daemon. The new daemon stops the `previous` processes gracefully (`-sf`).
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
    let processes =
        running::processes_in_pid_file(pid_file, binary).map_err(|error| error.to_string())?;
    let new_process = processes
        .iter()
        .find(|process| !previous.contains(&process.id));
    match new_process.map(|process| process.id.pid) {
        Some(pid) if previous.is_empty() => Ok(ProcessChange::Started { pid }),
        Some(pid) => Ok(ProcessChange::Reloaded { pid }),
        None => Err(format!("{} contains no new PID", pid_file.display())),
    }
}

/// Detects when a reload has replaced the workers. Create it before the reload, because it records the old workers.
struct WorkerWatch<F> {
    master: Option<ProcessId>,
    /// The master's count of failed reloads before this reload.
    failures_before: Option<u32>,
    list_workers: F,
    old_workers: Vec<(ProcessId, Vec<ListeningSocket>)>,
}

impl<F: Fn() -> Vec<ProcessId>> WorkerWatch<F> {
    fn new(master: Option<ProcessId>, list_workers: F) -> Self {
        let listening = |process: ProcessId| (process, process.listeners());
        let old_workers = list_workers().into_iter().map(listening).collect();
        Self {
            master,
            failures_before: master.map(failed_reloads),
            list_workers,
            old_workers,
        }
    }

    /// Waits until a new worker is serving and the old ones have exited or released their sockets. Fails if a new
    /// worker exits, or if the master reports a failed reload.
    async fn wait_for_replacement(self) -> Result<ProcessChange, String> {
        let deadline = Instant::now() + START_TIMEOUT;
        // The new worker, and when it was first seen.
        let mut new_worker: Option<(ProcessId, Instant)> = None;
        let load_failed_message = "the new process failed to load it, and the old process keeps serving; see HAProxy's log";
        while Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_old =
                |process: &ProcessId| self.old_workers.iter().any(|(old, _)| old == process);
            let listed_new = (self.list_workers)()
                .into_iter()
                .find(|process| !is_old(process));
            // If a new worker appears and then disappears, it has failed to load the configuration.
            new_worker = match (listed_new, new_worker) {
                (Some(listed_new), Some((tracked, first_seen))) if listed_new == tracked => {
                    Some((tracked, first_seen))
                }
                (Some(listed_new), _) => Some((listed_new, Instant::now())),
                (None, Some(_)) => return Err(load_failed_message.to_owned()),
                (None, None) => None,
            };
            if self.master.map(failed_reloads) > self.failures_before {
                return Err(load_failed_message.to_owned());
            }
            // A live new worker does not prove success: it may still be retrying to bind a busy port. The old workers
            // keep their sockets until the new worker has bound all ports.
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
        Err(format!(
            "no new process was serving within {START_TIMEOUT:?}"
        ))
    }
}

/// Returns the number of failed reloads that `master` reports in its environment.
///
/// Up to HAProxy 3.0, a master whose reload has failed re-executes itself with `HAPROXY_MWORKER_WAIT_ONLY=1`. Its new
/// environment lists all HAProxy processes, and the master's own entry (`type=m`) has the count.
///
/// Returns 0 for later versions, which do not update the count until the next reload.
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
