//! The `[haproxy]` section of `agent.toml`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use hafleet_haproxy::{FirewallChoice, HandoverChoice, ProcessMode};
use hafleet_model::spec::TimeSpan;
use serde::Deserialize;

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HaproxyConfig {
    /// The path of the binary. Defaults to a search of `PATH`.
    pub binary: Option<PathBuf>,
    /// The address that clients connect to, and that a bind with `address: node` uses. Defaults to the agent's address.
    pub address: IpAddr,
    /// Whether other nodes run on this machine. If so, wildcard binds listen only on `address`.
    #[serde(default)]
    pub shares_machine: bool,
    /// The directory of the certificate files that binds refer to.
    #[serde(default = "default_certificate_dir")]
    pub certificate_dir: PathBuf,
    /// The directory under which the agent writes the fleet's certificates and private keys for HAProxy. Defaults to
    /// the directory of HAProxy's configuration.
    pub secrets_dir: Option<PathBuf>,
    /// The directory for HAProxy's configuration, maps and applied state. Defaults to `haproxy` in the data directory.
    pub files_dir: Option<PathBuf>,
    /// The directory for runtime sockets, whose paths must be short. Defaults to `run` in the data directory.
    pub runtime_dir: PathBuf,
    #[serde(default)]
    process: ProcessKind,
    unit: Option<String>,
    script: Option<PathBuf>,
    reload_command: Option<Vec<String>>,
    start_command: Option<Vec<String>>,
    /// The configuration file that HAProxy reads when a service manager starts it.
    pub config_file: Option<PathBuf>,
    /// The master CLI socket, used to query the result of a reload.
    pub master_socket: Option<PathBuf>,
    /// How listening sockets pass from the old HAProxy process to the new one during a reload.
    #[serde(default)]
    pub handover: HandoverChoice,
    /// The firewall tool to use if the handover method needs firewall rules.
    #[serde(default)]
    pub firewall: FirewallChoice,
    /// The minimum interval between reloads, before jitter. Changes within the interval are batched.
    #[serde(default = "default_reload_min_interval")]
    pub reload_min_interval: TimeSpan,
    /// How long to wait for pending TCP handshakes before stopping the old process. Only some handover methods wait.
    #[serde(default = "default_settle")]
    pub settle: TimeSpan,
    /// How long HAProxy may hang before the agent kills and replaces it. Zero disables that.
    #[serde(default = "default_hang_timeout")]
    pub hang_timeout: TimeSpan,
}

fn default_certificate_dir() -> PathBuf {
    PathBuf::from("/etc/hafleet/certificates")
}

/// An interval of 2 s merges a burst of changes into one or two reloads, so that old processes do not accumulate.
fn default_reload_min_interval() -> TimeSpan {
    TimeSpan::from_secs(2)
}

/// Killing HAProxy drops its connections, which would survive a short stall. VIPs and DNS fail over sooner.
fn default_hang_timeout() -> TimeSpan {
    TimeSpan::from_secs(10)
}

/// A pending handshake completes within one round trip, and 200 ms exceeds the round-trip time of nearly all clients.
fn default_settle() -> TimeSpan {
    TimeSpan::from_millis(200)
}

/// The values of `haproxy.process`, which select a [`ProcessMode`]. `Own` means that the agent starts HAProxy itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ProcessKind {
    #[default]
    Own,
    Systemd,
    Sysvinit,
    Command,
    Signal,
}

impl HaproxyConfig {
    /// Returns the directory for HAProxy's configuration, maps and applied state.
    pub fn files_in(&self, data_dir: &Path) -> PathBuf {
        let configured = self.files_dir.clone();
        configured.unwrap_or_else(|| data_dir.join("haproxy"))
    }

    pub fn process(&self) -> ProcessMode {
        match self.process {
            ProcessKind::Own => ProcessMode::Own,
            ProcessKind::Systemd => ProcessMode::Systemd {
                unit: self.unit.clone().unwrap_or("haproxy.service".into()),
            },
            ProcessKind::Sysvinit => ProcessMode::Sysvinit {
                script: self.script.clone().unwrap_or("/etc/init.d/haproxy".into()),
            },
            ProcessKind::Command => ProcessMode::Command {
                reload: self.reload_command.clone().unwrap_or_default(),
                start: self.start_command.clone(),
            },
            ProcessKind::Signal => ProcessMode::Signal,
        }
    }

    /// Reports keys that do not apply to the process mode, and required keys that are missing.
    pub(super) fn check(&self, errors: &mut Vec<String>) {
        let has_reload = self.reload_command.is_some();
        let has_start = self.start_command.is_some();
        for (key, is_set, required_mode) in [
            ("unit", self.unit.is_some(), ProcessKind::Systemd),
            ("script", self.script.is_some(), ProcessKind::Sysvinit),
            ("reload_command", has_reload, ProcessKind::Command),
            ("start_command", has_start, ProcessKind::Command),
        ] {
            if is_set && self.process != required_mode {
                let required_mode = format!("{required_mode:?}").to_lowercase();
                errors.push(format!(
                    "haproxy.{key}: applies only to process = \"{required_mode}\""
                ));
            }
        }
        if self.process != ProcessKind::Own && self.config_file.is_none() {
            errors.push(
                "haproxy.config_file: required; set it to the file that the service reads, such as \
                 \"/etc/haproxy/haproxy.cfg\""
                    .into(),
            );
        }
        if self.process == ProcessKind::Command && self.reload_command.is_none() {
            errors.push(
                "haproxy.reload_command: required; set it to a list of the program and its arguments"
                    .into(),
            );
        }
    }
}
