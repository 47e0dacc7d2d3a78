//! Controls an HAProxy *service*, which is an HAProxy that systemd, an init script or another supervisor runs. The
//! agent only requests starts and reloads. To find the service's processes, it looks for the configuration file on
//! their command lines.

use std::fs;
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use tokio::process::Command;

use super::ProcessId;
use super::start::haproxy_environment;
use crate::instances::config_arguments;

const MAX_STDERR_BYTES: u64 = 4096;

/// The mechanism that starts and reloads HAProxy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ProcessMode {
    /// The agent starts HAProxy itself. HAProxy outlives the agent, and the next agent adopts it.
    #[default]
    Own,
    /// systemd: `systemctl reload UNIT` and `systemctl start UNIT`.
    Systemd {
        /// The unit, such as `haproxy.service`.
        unit: String,
    },
    /// An init script: `SCRIPT reload` and `SCRIPT start`.
    Sysvinit {
        /// The script, such as `/etc/init.d/haproxy`.
        script: PathBuf,
    },
    /// Custom commands, each a program with its arguments. No shell is involved.
    Command {
        reload: Vec<String>,
        /// Starts HAProxy. Defaults to `reload`.
        start: Option<Vec<String>>,
    },
    /// An external supervisor, such as runit, supervisord or a container runtime, runs HAProxy in master-worker mode.
    /// The agent sends SIGUSR2 to the master to reload.
    Signal,
}

impl ProcessMode {
    /// Returns whether something other than the agent starts HAProxy.
    pub fn is_service(&self) -> bool {
        *self != Self::Own
    }

    /// Returns the name used in the agent configuration.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Own => "own",
            Self::Systemd { .. } => "systemd",
            Self::Sysvinit { .. } => "sysvinit",
            Self::Command { .. } => "command",
            Self::Signal => "signal",
        }
    }

    /// Returns whether HAProxy may run in a container with its own PID namespace.
    pub(crate) fn allows_container(&self) -> bool {
        *self == Self::Signal
    }

    pub(crate) fn validation_error(&self) -> Option<String> {
        let has_program =
            |arguments: &[String]| arguments.first().is_some_and(|program| !program.is_empty());
        match self {
            Self::Own => None,
            Self::Systemd { unit } if unit.is_empty() || unit.starts_with('-') => {
                Some(format!("unit is {unit:?}, which is not a valid unit name"))
            }
            Self::Sysvinit { script } if !script.is_absolute() => Some(format!(
                "script is {}: specify an absolute path",
                script.display()
            )),
            Self::Command { reload, .. } if !has_program(reload) => {
                Some("reload_command does not specify a program".to_owned())
            }
            Self::Command { start, .. }
                if start.as_deref().is_some_and(|start| !has_program(start)) =>
            {
                Some("start_command does not specify a program".to_owned())
            }
            _ => None,
        }
    }

    /// Returns the reload command. It is empty for [`Self::Own`] and [`Self::Signal`].
    pub(crate) fn reload_command(&self) -> Vec<String> {
        self.command_for("reload")
    }

    /// Returns the start command. It is empty for [`Self::Own`] and [`Self::Signal`].
    pub(crate) fn start_command(&self) -> Vec<String> {
        match self {
            Self::Command {
                start: Some(arguments),
                ..
            } => arguments.clone(),
            other => other.command_for("start"),
        }
    }

    /// Returns `systemctl reset-failed UNIT`, which lets systemd start a unit again after repeated failures. Returns
    /// `None` in the other modes.
    pub(crate) fn reset_failed_command(&self) -> Option<Vec<String>> {
        matches!(self, Self::Systemd { .. }).then(|| self.command_for("reset-failed"))
    }

    /// Returns the command that performs `verb`. [`Self::Command`] ignores `verb` and returns its reload command.
    fn command_for(&self, verb: &str) -> Vec<String> {
        match self {
            Self::Own | Self::Signal => Vec::new(),
            Self::Systemd { unit } => vec!["systemctl".into(), verb.into(), unit.clone()],
            Self::Sysvinit { script } => vec![script.display().to_string(), verb.into()],
            Self::Command { reload, .. } => reload.clone(),
        }
    }
}

/// A failure to start or reload the service. The previous process keeps serving unless the service manager stopped it.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error("{command} could not be run")]
    Run { command: String, source: io::Error },
    /// The command timed out. A retry may succeed.
    #[error("{command} timed out after {} s", timeout.as_secs())]
    TimedOut { command: String, timeout: Duration },
    #[error("{command} failed ({status}): {stderr}")]
    Failed {
        command: String,
        status: std::process::ExitStatus,
        /// The first 4 KiB of the command's standard error, on one line.
        stderr: String,
    },
    #[error("HAProxy runs without a master (`haproxy -W`), which is required for reloads")]
    NoMaster,
    #[error("HAProxy is not running, and its supervisor did not start it within {} s", waited.as_secs())]
    NotStarted { waited: Duration },
    #[error("{command} succeeded, but no process with the new configuration responded within {} s{master}", waited.as_secs())]
    ConfigNotLoaded {
        command: String,
        waited: Duration,
        /// A suffix for the message, with the master process's count of failed reloads. It may be empty.
        master: String,
    },
}

/// Sends the reload signal (SIGUSR2) to the master among the HAProxy `processes`.
pub(crate) fn reload_master(processes: &[ProcessId]) -> Result<(), ServiceError> {
    let is_child = |process: &ProcessId| {
        let parent = process.parent();
        parent.is_some_and(|parent| processes.iter().any(|other| other.pid == parent))
    };
    let has_children = |process: &ProcessId| {
        let mut others = processes.iter();
        others.any(|other| other.parent() == Some(process.pid))
    };
    let master = processes
        .iter()
        .find(|process| !is_child(process) && has_children(process))
        .ok_or(ServiceError::NoMaster)?;
    match master.signal(Signal::USR2) {
        Ok(true) => Ok(()),
        // The master has exited in the meantime.
        Ok(false) => Err(ServiceError::NoMaster),
        Err(source) => Err(ServiceError::Run {
            command: format!("kill -USR2 {}", master.pid),
            source,
        }),
    }
}

/// Runs a service manager's command, and fails unless it succeeds within `timeout`.
pub(crate) async fn call(command_line: &[String], timeout: Duration) -> Result<(), ServiceError> {
    let command = command_line.join(" ");
    let run_error = |source| ServiceError::Run {
        command: command.clone(),
        source,
    };
    // Capture stderr in a file instead of a pipe. The HAProxy daemon would inherit a pipe and keep it open, so reading
    // the pipe would never finish.
    let mut stderr_file = tempfile::tempfile().map_err(run_error)?;
    let (program, arguments) = command_line
        .split_first()
        .ok_or_else(|| run_error(io::ErrorKind::NotFound.into()))?;
    let mut child = Command::new(program)
        .args(arguments)
        .env_clear()
        .envs(haproxy_environment())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::from(stderr_file.try_clone().map_err(run_error)?))
        .process_group(0)
        .spawn()
        .map_err(run_error)?;
    let Ok(status) = tokio::time::timeout(timeout, child.wait()).await else {
        let _ = child.start_kill();
        return Err(ServiceError::TimedOut { command, timeout });
    };
    let status = status.map_err(run_error)?;
    if status.success() {
        return Ok(());
    }
    let mut bytes = Vec::new();
    // Reading stderr is best effort: the exit status is reported even without it.
    let _ = stderr_file.rewind();
    let _ = stderr_file.take(MAX_STDERR_BYTES).read_to_end(&mut bytes);
    let stderr = String::from_utf8_lossy(&bytes);
    Err(ServiceError::Failed {
        command,
        status,
        stderr: stderr.split_whitespace().collect::<Vec<_>>().join(" "),
    })
}

/// Returns all HAProxy processes that were started with `config`: the master, workers and old processes. A process
/// counts as HAProxy if its `argv[0]` has the same file name as `binary`.
pub(crate) fn find_by_config(
    binary: &Path,
    config: &Path,
    include_containers: bool,
) -> Vec<ProcessId> {
    let config_id = file_id(config);
    // HAProxy may have been given the whole directory with `-f`.
    let directory_id = config.parent().and_then(file_id);
    let is_match = |process: &ProcessId| {
        let arguments = process.command_line();
        let is_haproxy = arguments
            .first()
            .is_some_and(|argument| Path::new(argument).file_name() == binary.file_name());
        let is_validation_run = arguments.iter().any(|argument| argument == "-c");
        if !is_haproxy || is_validation_run {
            return false;
        }
        // A link or a relative path may refer to the same file.
        let uses_config = config_arguments(&arguments).iter().any(|argument| {
            let argument = Path::new(argument);
            let is_config_or_its_directory =
                |id: (u64, u64)| config_id == Some(id) || directory_id == Some(id);
            argument == config
                || file_id_for_process(*process, argument).is_some_and(is_config_or_its_directory)
        });
        uses_config && (include_containers || process.shares_pid_namespace())
    };
    super::all_processes().filter(is_match).collect()
}

/// Returns the device and inode of `path`.
fn file_id(path: &Path) -> Option<(u64, u64)> {
    let metadata = fs::metadata(path).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Like [`file_id`], but resolves `path` as seen by `process`. A worker may not see the file, for example after
/// `chroot`. In that case, this function resolves `path` as seen by the worker's master process.
fn file_id_for_process(process: ProcessId, path: &Path) -> Option<(u64, u64)> {
    let master = process.parent().and_then(ProcessId::of);
    let id_seen_by = |process: ProcessId| file_id(&process.host_path(&process.absolute_path(path)));
    id_seen_by(process).or_else(|| id_seen_by(master?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_commands_are_argument_lists() {
        let systemd = ProcessMode::Systemd {
            unit: "haproxy.service".into(),
        };
        assert_eq!(
            systemd.reload_command(),
            ["systemctl", "reload", "haproxy.service"]
        );
        assert_eq!(
            systemd.start_command(),
            ["systemctl", "start", "haproxy.service"]
        );
        // Custom arguments are neither split nor expanded, and `start` defaults to `reload`.
        let command = ProcessMode::Command {
            reload: vec!["a b".into(), "$(c)".into()],
            start: None,
        };
        assert_eq!(command.start_command(), ["a b", "$(c)"]);
        assert_eq!(command.validation_error(), None);
    }

    #[test]
    fn unit_name_that_looks_like_an_option_is_invalid() {
        let option_as_unit = ProcessMode::Systemd {
            unit: "--force".into(),
        };
        assert!(option_as_unit.validation_error().is_some());
    }

    #[tokio::test]
    async fn service_command_failures_are_reported() {
        let command = ["sh", "-c", "echo no such unit >&2; exit 5"].map(str::to_owned);
        let error = call(&command, Duration::from_secs(10)).await.unwrap_err();
        assert!(error.to_string().contains("no such unit"), "{error}");
        let missing = call(&["/nowhere/x".to_owned()], Duration::from_secs(1)).await;
        assert!(matches!(missing, Err(ServiceError::Run { .. })));
        let command = ["sleep", "60"].map(str::to_owned);
        let slow = call(&command, Duration::from_millis(20)).await;
        assert!(matches!(slow, Err(ServiceError::TimedOut { .. })));
    }
}
