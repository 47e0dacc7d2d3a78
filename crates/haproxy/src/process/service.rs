//! HAProxy as a service that others start: systemd, an init script, or commands of one's own. We ask them to reload it and
//! to start it, and find its processes by the configuration that they were started with.

use std::fs;
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use tokio::process::Command;

use super::ProcessId;
use super::applied::shares_our_processes;
use super::start::environment;
use crate::serving::configs;

/// Who starts HAProxy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ProcessMode {
    /// The agent, which finds it again after its own restart. HAProxy never ends because an agent does.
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
    /// Commands: a program and its arguments, which no shell sees.
    Command {
        /// Makes a running HAProxy take its configuration anew.
        reload: Vec<String>,
        /// Starts HAProxy; as `reload` if absent.
        start: Option<Vec<String>>,
    },
    /// A master that somebody else starts and looks after, such as runit, supervisord or who runs containers: it is told to
    /// reload (SIGUSR2).
    Signal,
}

impl ProcessMode {
    /// Whether the agent leaves starting to a service.
    pub fn is_service(&self) -> bool {
        *self != Self::Own
    }

    /// Its name in settings.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Own => "own",
            Self::Systemd { .. } => "systemd",
            Self::Sysvinit { .. } => "sysvinit",
            Self::Command { .. } => "command",
            Self::Signal => "signal",
        }
    }

    /// Whether HAProxy may live in a container, with ids of its own.
    pub(crate) fn may_be_inside(&self) -> bool {
        *self == Self::Signal
    }

    /// What is wrong with its values, if anything is.
    pub(crate) fn fault(&self) -> Option<String> {
        let is_program = |words: &[String]| words.first().is_some_and(|word| !word.is_empty());
        match self {
            Self::Own => None,
            Self::Systemd { unit } if unit.is_empty() || unit.starts_with('-') => {
                Some(format!("unit is {unit:?}, which is not a valid unit name"))
            }
            Self::Sysvinit { script } if !script.is_absolute() => Some(format!(
                "script is {}: specify an absolute path",
                script.display()
            )),
            Self::Command { reload, .. } if !is_program(reload) => {
                Some("reload_command does not specify a program".to_owned())
            }
            Self::Command { start, .. } if start.as_deref().is_some_and(|it| !is_program(it)) => {
                Some("start_command does not specify a program".to_owned())
            }
            _ => None,
        }
    }

    /// The words of the command that reloads; none in [`Self::Own`].
    pub(crate) fn reload(&self) -> Vec<String> {
        self.words("reload")
    }

    /// The words of the command that starts; none in [`Self::Own`].
    pub(crate) fn start(&self) -> Vec<String> {
        match self {
            Self::Command {
                start: Some(words), ..
            } => words.clone(),
            other => other.words("start"),
        }
    }

    /// The words of the command after which a service is started that has failed too often; none where there is no such
    /// thing.
    pub(crate) fn forgive(&self) -> Option<Vec<String>> {
        matches!(self, Self::Systemd { .. }).then(|| self.words("reset-failed"))
    }

    fn words(&self, verb: &str) -> Vec<String> {
        match self {
            Self::Own | Self::Signal => Vec::new(),
            Self::Systemd { unit } => vec!["systemctl".into(), verb.into(), unit.clone()],
            Self::Sysvinit { script } => vec![script.display().to_string(), verb.into()],
            Self::Command { reload, .. } => reload.clone(),
        }
    }
}

/// Why a service did not do what it was asked. Whatever served before goes on, as far as the service keeps it.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    /// The command could not be run.
    #[error("{command} could not be run")]
    Run {
        /// The command.
        command: String,
        /// What the system said.
        source: io::Error,
    },
    /// The command did not end in time. Transient.
    #[error("{command} timed out after {} s", deadline.as_secs())]
    TimedOut {
        /// The command.
        command: String,
        /// How long it had.
        deadline: Duration,
    },
    /// The command failed.
    #[error("{command} failed ({status}): {words}")]
    Failed {
        /// The command.
        command: String,
        /// How it ended.
        status: std::process::ExitStatus,
        /// What it wrote, shortened.
        words: String,
    },
    /// There is nobody to tell that the configuration is another.
    #[error("HAProxy runs without a master (`haproxy -W`), which is required for reloads")]
    NoMaster,
    /// Nobody has started it.
    #[error("HAProxy is not running, and its supervisor did not start it within {} s", waited.as_secs())]
    NotStarted {
        /// How long was waited.
        waited: Duration,
    },
    /// The command succeeded, and yet no process took the new configuration.
    #[error("{command} succeeded, but no process with the new configuration responded within {} s{master}", waited.as_secs())]
    NotTaken {
        /// The command.
        command: String,
        /// How long was waited.
        waited: Duration,
        /// What HAProxy's master says of it, as far as it was asked.
        master: String,
    },
}

/// Tells the master among `processes`, which are an HAProxy's, to reload.
pub(crate) fn tell_master(processes: &[ProcessId]) -> Result<(), ServiceError> {
    let is_below = |process: &ProcessId| {
        let parent = process.parent();
        parent.is_some_and(|parent| processes.iter().any(|other| other.pid == parent))
    };
    let has_any_below = |process: &ProcessId| {
        let mut others = processes.iter();
        others.any(|other| other.parent() == Some(process.pid))
    };
    let mut masters = processes.iter();
    let master = masters.find(|process| !is_below(process) && has_any_below(process));
    let master = master.ok_or(ServiceError::NoMaster)?;
    let told = master.signal(Signal::USR2);
    match told {
        Ok(true) => Ok(()),
        Ok(false) => Err(ServiceError::NoMaster),
        Err(source) => Err(ServiceError::Run {
            command: format!("kill -USR2 {}", master.pid),
            source,
        }),
    }
}

/// Runs a command of the service's.
pub(crate) async fn call(words: &[String], deadline: Duration) -> Result<(), ServiceError> {
    let command = words.join(" ");
    let run = |source| ServiceError::Run {
        command: command.clone(),
        source,
    };
    // A file and not a pipe: a daemon that keeps it open would keep us waiting.
    let mut written = tempfile::tempfile().map_err(run)?;
    let (program, arguments) = words
        .split_first()
        .ok_or_else(|| run(io::ErrorKind::NotFound.into()))?;
    let mut child = Command::new(program)
        .args(arguments)
        .env_clear()
        .envs(environment())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::from(written.try_clone().map_err(run)?))
        .process_group(0)
        .spawn()
        .map_err(run)?;
    let Ok(status) = tokio::time::timeout(deadline, child.wait()).await else {
        let _ = child.start_kill();
        return Err(ServiceError::TimedOut { command, deadline });
    };
    let status = status.map_err(run)?;
    if status.success() {
        return Ok(());
    }
    let mut bytes = Vec::new();
    let _ = written.rewind();
    let _ = written.take(4096).read_to_end(&mut bytes);
    let words = String::from_utf8_lossy(&bytes);
    Err(ServiceError::Failed {
        command,
        status,
        words: words.split_whitespace().collect::<Vec<_>>().join(" "),
    })
}

/// All HAProxy processes that were started with `config`: master, workers, and old ones; those in containers only where
/// `may_be_inside`. `binary` is HAProxy's program, by whose name they are known.
pub(crate) fn find_by_config(binary: &Path, config: &Path, may_be_inside: bool) -> Vec<ProcessId> {
    let wanted = identity(config);
    // All files of a directory may be named by it.
    let directory = config.parent().and_then(identity);
    let is_one = |process: &ProcessId| {
        let words = process.command_line();
        let is_haproxy = words
            .first()
            .is_some_and(|word| Path::new(word).file_name() == binary.file_name());
        let only_checks = words.iter().any(|word| word == "-c");
        if !is_haproxy || only_checks {
            return false;
        }
        // A link, or a path that begins somewhere else, may lead to the same file.
        let is_named = configs(&words).iter().any(|named| {
            let named = Path::new(named);
            let found = || identity_for(*process, named);
            named == config
                || found().is_some_and(|found| [wanted, directory].contains(&Some(found)))
        });
        is_named && (may_be_inside || shares_our_processes(*process))
    };
    super::all().filter(is_one).collect()
}

/// What file `path` is, whatever it is called.
fn identity(path: &Path) -> Option<(u64, u64)> {
    let metadata = fs::metadata(path).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// What file `process` was told as `named`. A worker may have another root by now, its master has not.
fn identity_for(process: ProcessId, named: &Path) -> Option<(u64, u64)> {
    let master = process.parent().and_then(ProcessId::of);
    let seen = |process: ProcessId| identity(&process.sees(&process.resolves(named)));
    seen(process).or_else(|| seen(master?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_words_and_never_a_line() {
        let systemd = ProcessMode::Systemd {
            unit: "haproxy.service".into(),
        };
        assert_eq!(systemd.reload(), ["systemctl", "reload", "haproxy.service"]);
        assert_eq!(systemd.start(), ["systemctl", "start", "haproxy.service"]);
        let command = ProcessMode::Command {
            reload: vec!["a b".into(), "$(c)".into()],
            start: None,
        };
        assert_eq!(command.start(), ["a b", "$(c)"]);
        assert_eq!(command.fault(), None);
        let bad = ProcessMode::Systemd {
            unit: "--force".into(),
        };
        assert!(bad.fault().is_some());
    }

    #[tokio::test]
    async fn a_failure_has_the_commands_words() {
        let words = ["sh", "-c", "echo no such unit >&2; exit 5"].map(str::to_owned);
        let error = call(&words, Duration::from_secs(10)).await.unwrap_err();
        assert!(error.to_string().contains("no such unit"), "{error}");
        let missing = call(&["/nowhere/x".to_owned()], Duration::from_secs(1)).await;
        assert!(matches!(missing, Err(ServiceError::Run { .. })));
        let words = ["sleep", "60"].map(str::to_owned);
        let slow = call(&words, Duration::from_millis(20)).await;
        assert!(matches!(slow, Err(ServiceError::TimedOut { .. })));
    }
}
