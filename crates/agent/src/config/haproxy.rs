//! The section `haproxy`: the HAProxy beside the agent.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use hafleet_haproxy::{FirewallChoice, HandoverChoice, ProcessMode};
use hafleet_model::spec::TimeSpan;
use serde::Deserialize;

/// The HAProxy beside the agent.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HaproxyConfig {
    /// The program; looked up in PATH if absent.
    pub binary: Option<PathBuf>,
    /// Where clients reach it, and what a bind on `node` listens on; the agent's address unless it is said.
    pub address: IpAddr,
    /// Whether other nodes run on this machine: a bind of all addresses listens on this one alone then.
    #[serde(default)]
    pub shares_machine: bool,
    /// The certificates that binds name.
    #[serde(default = "default_certificate_dir")]
    pub certificate_dir: PathBuf,
    /// Where the directory is made in which the fleet's certificates are put for HAProxy, with their keys; with HAProxy's
    /// configuration if absent.
    pub secrets_dir: Option<PathBuf>,
    /// Where its configuration, its maps and the notes on it are kept; `haproxy` in the data directory if absent.
    pub files_dir: Option<PathBuf>,
    /// Where runtime sockets are put; their paths have to be short. `run` in the data directory unless it is said.
    pub runtime_dir: PathBuf,
    #[serde(default)]
    process: ProcessName,
    unit: Option<String>,
    script: Option<PathBuf>,
    reload_command: Option<Vec<String>>,
    start_command: Option<Vec<String>>,
    /// Where it reads its configuration, if a service starts it.
    pub config_file: Option<PathBuf>,
    /// Where its master can be asked about reloads, if it has one.
    pub master_socket: Option<PathBuf>,
    /// How a new process takes over from the old one.
    #[serde(default)]
    pub handover: HandoverChoice,
    /// Which firewall is used where the handover needs one.
    #[serde(default)]
    pub firewall: FirewallChoice,
    /// The least time from one reload to the next; some jitter is added. Changes meanwhile are taken together.
    #[serde(default = "default_reload_min_interval")]
    pub reload_min_interval: TimeSpan,
    /// How long new connections settle before an old process is told to finish, where the handover needs that.
    #[serde(default = "default_settle")]
    pub settle: TimeSpan,
}

fn default_certificate_dir() -> PathBuf {
    PathBuf::from("/etc/hafleet/certificates")
}

/// So that a burst of writes becomes one reload or two, and old processes do not pile up.
fn default_reload_min_interval() -> TimeSpan {
    TimeSpan::from_secs(2)
}

/// Longer than the round trip of nearly all clients.
fn default_settle() -> TimeSpan {
    TimeSpan::from_millis(200)
}

/// The values of `haproxy.process`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ProcessName {
    #[default]
    Own,
    Systemd,
    Sysvinit,
    Command,
    Signal,
}

impl HaproxyConfig {
    /// Where its configuration, its maps and the notes on it are kept, by an agent whose state is in `data_dir`.
    pub fn files_in(&self, data_dir: &Path) -> PathBuf {
        let own = self.files_dir.clone();
        own.unwrap_or_else(|| data_dir.join("haproxy"))
    }

    /// Who starts it.
    pub fn process(&self) -> ProcessMode {
        match self.process {
            ProcessName::Own => ProcessMode::Own,
            ProcessName::Systemd => ProcessMode::Systemd {
                unit: self.unit.clone().unwrap_or("haproxy.service".into()),
            },
            ProcessName::Sysvinit => ProcessMode::Sysvinit {
                script: self.script.clone().unwrap_or("/etc/init.d/haproxy".into()),
            },
            ProcessName::Command => ProcessMode::Command {
                reload: self.reload_command.clone().unwrap_or_default(),
                start: self.start_command.clone(),
            },
            ProcessName::Signal => ProcessMode::Signal,
        }
    }

    /// Each key that does not belong to the mode in which HAProxy is started, or that the mode lacks, is a fault.
    pub(super) fn check(&self, faults: &mut Vec<String>) {
        let commands = [&self.reload_command, &self.start_command].map(Option::is_some);
        for (key, is_given, mode) in [
            ("unit", self.unit.is_some(), ProcessName::Systemd),
            ("script", self.script.is_some(), ProcessName::Sysvinit),
            ("reload_command", commands[0], ProcessName::Command),
            ("start_command", commands[1], ProcessName::Command),
        ] {
            if is_given && self.process != mode {
                let mode = format!("{mode:?}").to_lowercase();
                faults.push(format!(
                    "haproxy.{key}: applies only to process = \"{mode}\""
                ));
            }
        }
        if self.process != ProcessName::Own && self.config_file.is_none() {
            faults.push(
                "haproxy.config_file: required; set it to the file that the service reads, such as \
                 \"/etc/haproxy/haproxy.cfg\""
                    .into(),
            );
        }
        if self.process == ProcessName::Command && self.reload_command.is_none() {
            faults.push(
                "haproxy.reload_command: required; set it to a list of the program and its arguments"
                    .into(),
            );
        }
    }
}
