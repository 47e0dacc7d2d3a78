//! Reloads HAProxy through its service manager: systemd or an `/etc/init.d` script.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use hafleet_haproxy::ProcessId;
use tokio::process::Command;

use super::target::combined_output;
use super::{UpdateError, UpdateErrorKind};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) main_process: Option<ProcessId>,
    is_systemd: bool,
}

impl Service {
    /// Looks up a service by name and checks that it can be reloaded.
    pub(super) async fn by_name(name: &str) -> Result<Self, UpdateError> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@:".contains(c);
        if name.is_empty() || name.starts_with(['-', '.']) || !name.chars().all(is_allowed) {
            let message =
                format!("{name:?} is not a valid service name: use a name such as haproxy");
            return Err(UpdateError::invalid(message));
        }
        let rejected = |message: String| UpdateError::new(UpdateErrorKind::Rejected, message);
        if !has_systemd() {
            let script = Path::new("/etc/init.d").join(name);
            if !script.exists() {
                return Err(rejected(format!(
                    "there is no service {name}: systemd is not running, and {} does not exist; nothing was changed",
                    script.display()
                )));
            }
            return Ok(Self {
                name: name.to_owned(),
                main_process: None,
                is_systemd: false,
            });
        }
        let unit = SystemdUnit::query(name).await.map_err(|message| {
            UpdateError::new(
                UpdateErrorKind::Failed,
                format!("{message}; nothing was changed"),
            )
        })?;
        if !unit.is_loaded {
            return Err(rejected(format!(
                "systemd has no service {name}; nothing was changed"
            )));
        }
        if unit.main_process.is_some() && !unit.can_reload {
            return Err(rejected(format!(
                "the service {name} cannot be reloaded (it has no ExecReload); nothing was changed"
            )));
        }
        Ok(Self {
            name: name.to_owned(),
            main_process: unit.main_process,
            is_systemd: true,
        })
    }

    /// Returns the service whose main process is `process`. It is not enough that `process` is in a service's cgroup:
    /// an HAProxy that cron started is in the cgroup of `cron.service`.
    pub(super) async fn by_main_process(process: ProcessId) -> Option<Self> {
        if !has_systemd() {
            return None;
        }
        let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", process.pid)).ok()?;
        let mut names = cgroups.lines().filter_map(|line| line.rsplit('/').next());
        let name = names.find(|name| name.ends_with(".service"))?;
        let unit = SystemdUnit::query(name).await.ok()?;
        (unit.main_process == Some(process)).then(|| Self {
            name: name.to_owned(),
            main_process: unit.main_process,
            is_systemd: true,
        })
    }

    /// Reloads the service, or starts it if systemd reports that it is not running.
    pub(super) async fn reload(&self) -> Result<(), String> {
        if !self.is_systemd {
            run("service", &[&self.name, "reload"]).await?;
        } else if self.main_process.is_some() {
            run("systemctl", &["reload", &self.name]).await?;
        } else {
            run("systemctl", &["start", &self.name]).await?;
        }
        Ok(())
    }
}

struct SystemdUnit {
    is_loaded: bool,
    can_reload: bool,
    main_process: Option<ProcessId>,
}

impl SystemdUnit {
    async fn query(name: &str) -> Result<Self, String> {
        let args = ["show", "--property=LoadState,CanReload,MainPID", name];
        let text = run("systemctl", &args).await?;
        let property = |name: &str| {
            let mut pairs = text.lines().filter_map(|line| line.split_once('='));
            pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
        };
        let main = property("MainPID").and_then(|pid| pid.parse().ok());
        Ok(Self {
            is_loaded: property("LoadState") == Some("loaded"),
            can_reload: property("CanReload") == Some("yes"),
            main_process: main.and_then(ProcessId::of),
        })
    }
}

/// Returns whether the system was booted with systemd (sd_booted(3)).
fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

async fn run(program: &str, args: &[&str]) -> Result<String, String> {
    let command_line = format!("{program} {}", args.join(" "));
    let output = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(COMMAND_TIMEOUT, output)
        .await
        .map_err(|_| format!("{command_line} timed out after {COMMAND_TIMEOUT:?}"))?
        .map_err(|error| format!("cannot run {program}: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!("{command_line}: {}", combined_output(&output))),
    }
}
