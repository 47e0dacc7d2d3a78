//! The agent's settings for its HAProxy.

use std::path::PathBuf;
use std::time::Duration;

use hafleet_model::report::NodeContext;

use super::OpenError;
use crate::files;
use crate::handover::{FirewallChoice, HandoverChoice, MAX_SETTLE};
use crate::process::ProcessMode;
use crate::sandbox::Sandbox;

#[derive(Debug, Clone)]
pub struct Settings {
    /// The path of the HAProxy binary. Defaults to `haproxy` in `PATH`.
    pub binary: Option<PathBuf>,
    /// The directory for `haproxy.cfg` and `applied.json`. It must survive reboots.
    pub config_dir: PathBuf,
    /// The parent of the `certificates` directory, which holds the fleet's certificates and keys. Defaults to
    /// [`Self::config_dir`].
    pub secrets_dir: Option<PathBuf>,
    /// The directory for runtime sockets. Unix socket paths are short, so this path is limited to about 70 characters.
    pub runtime_dir: PathBuf,
    /// Whether the agent starts HAProxy itself, or through a *service* such as a systemd unit or an init script.
    pub process: ProcessMode,
    /// The file from which a service reads its configuration. Defaults to `haproxy.cfg` in [`Self::config_dir`].
    pub config_file: Option<PathBuf>,
    /// The service's master CLI socket (`haproxy -S`), used to detect failed reloads.
    pub master_socket: Option<PathBuf>,
    /// The strategy for the *handover*: moving traffic from the old process to the new one during a reload.
    pub handover: HandoverChoice,
    /// The firewall used by strategies that drop or hold SYN packets.
    pub firewall: FirewallChoice,
    /// The minimum wait for TCP handshakes in progress before the old process closes its sockets. It must not exceed
    /// 1.5 s, and applies only to handovers that hold or drop SYN packets. The agent extends a shorter wait to the
    /// clients' longest round-trip time, but not beyond 0.5 s.
    pub settle: Duration,
    /// The timeout for validating or starting HAProxy. Each takes about 6 s with 20,000 servers in one backend.
    pub start_timeout: Duration,
    /// How long a new process may take to respond and accept connections.
    pub verify_timeout: Duration,
    /// How long the active process may hang before it is killed. With `None`, a hang is only reported.
    pub hang_timeout: Option<Duration>,
    /// The node for which configurations are rendered.
    pub node: NodeContext,
    /// The sandbox for template expansion and validation.
    pub sandbox: Sandbox,
    /// The agent's own files and directories, which an HAProxy configuration must not refer to. `config_dir`,
    /// `secrets_dir` and `runtime_dir` are allowed to be inside one of these directories.
    pub hidden: Vec<PathBuf>,
}

impl Settings {
    pub fn new(
        node: NodeContext,
        config_dir: impl Into<PathBuf>,
        runtime_dir: impl Into<PathBuf>,
        sandbox: Sandbox,
    ) -> Self {
        Self {
            binary: None,
            config_dir: config_dir.into(),
            secrets_dir: None,
            runtime_dir: runtime_dir.into(),
            process: ProcessMode::Own,
            config_file: None,
            master_socket: None,
            handover: HandoverChoice::Auto,
            firewall: FirewallChoice::Auto,
            settle: Duration::from_millis(50),
            start_timeout: Duration::from_secs(60),
            verify_timeout: Duration::from_secs(10),
            hang_timeout: Some(Duration::from_secs(10)),
            node,
            sandbox,
            hidden: Vec::new(),
        }
    }

    /// Checks for settings that are invalid on any machine. It has no side effects.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn validate(&self) -> Result<(), OpenError> {
        files::check_runtime_dir(&self.runtime_dir)?;
        if let Some(reason) = self.process.validation_error() {
            let mode = self.process.as_str();
            return Err(OpenError::Process { mode, reason });
        }
        if self.process.is_service() && self.config_file.is_none() {
            return Err(OpenError::Process {
                mode: self.process.as_str(),
                reason: "config_file must be set to the path of the service's configuration"
                    .to_owned(),
            });
        }
        if self.settle > MAX_SETTLE {
            return Err(OpenError::SettleTooLong {
                configured: self.settle,
                limit: MAX_SETTLE,
            });
        }
        Ok(())
    }
}
