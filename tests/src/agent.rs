//! The configuration and the process of an agent under test.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::Signal;

use crate::clock;
use crate::deadline::{wait_for, wait_until};
use crate::fleet::FLEET_TIMEOUT;
use crate::namespace::Namespace;
use crate::process::Process;

/// The agents' gRPC port.
pub const PORT: u16 = 7440;
/// The port for joins and sign-ins.
pub const JOIN_PORT: u16 = 7441;

/// The contents of an agent's `agent.toml`, and how its process is launched.
#[derive(Debug, Clone)]
pub struct AgentSettings {
    pub binary: PathBuf,
    pub id: String,
    /// The fleet's name.
    pub fleet: String,
    pub zone: Option<String>,
    /// The address that the agent listens on and advertises.
    pub address: Ipv4Addr,
    /// The `IP:PORT` addresses through which the agent finds its peers.
    pub seeds: Vec<String>,
    /// The directory with the node's certificate and key.
    pub identity_dir: PathBuf,
    /// The directory for the agent's configuration, log and data.
    pub home: PathBuf,
    /// Additional lines before the first section.
    pub top_level_lines: Vec<String>,
    /// Additional lines for the `[haproxy]` section.
    pub haproxy_lines: Vec<String>,
    /// Additional TOML sections, each including its header.
    pub extra_sections: Vec<String>,
    /// A wrapper command, with arguments, that launches the binary. If empty, the binary is run directly.
    pub launcher: Vec<String>,
    pub environment: BTreeMap<String, String>,
}

impl AgentSettings {
    pub fn config_path(&self) -> PathBuf {
        self.home.join("agent.toml")
    }

    pub fn log_path(&self) -> PathBuf {
        self.home.join("agent.log")
    }

    /// Writes `agent.toml`, and creates the certificate directory that it names.
    pub fn write_config(&self) {
        let quoted_seeds: Vec<_> = self.seeds.iter().map(|seed| format!("{seed:?}")).collect();
        let Self {
            id,
            fleet,
            address,
            home,
            identity_dir: identity,
            ..
        } = self;
        let zone = self.zone.iter().map(|zone| format!("zone = {zone:?}\n"));
        let zone: String = zone.collect();
        let text = format!(
            "{zone}node_id = \"{id}\"\nfleet = \"{fleet}\"\naddress = \"{address}\"\nport = {PORT}\nseeds = [{}]\n\
             data_dir = {:?}\n{}\n[tls]\nca = {:?}\ncertificate = {:?}\nkey = {:?}\n\n\
             [haproxy]\ncertificate_dir = {:?}\nruntime_dir = {:?}\n{}\n\n\
             [log]\nformat = \"text\"\nfilter = \"info\"\n\n{}\n",
            quoted_seeds.join(", "),
            self.data_dir(),
            self.top_level_lines.join("\n"),
            identity.join("ca.pem"),
            identity.join("cert.pem"),
            identity.join("key.pem"),
            home.join("certificates"),
            home.join("run"),
            self.haproxy_lines.join("\n"),
            self.extra_sections.join("\n"),
        );
        fs::create_dir_all(home.join("certificates"))
            .expect("certificate directory should be created");
        fs::write(self.config_path(), text).expect("agent.toml should be writable");
    }

    pub fn data_dir(&self) -> PathBuf {
        self.home.join("data")
    }

    /// Returns the file in which the agent records its fleet ID.
    pub fn fleet_record(&self) -> PathBuf {
        self.home.join("data-id/fleet-id")
    }

    /// Makes the agent and its HAProxy see `file` as `/etc/resolv.conf`. They then run in their own mount namespace, and
    /// do not see later mounts.
    pub fn use_resolv_conf(&mut self, file: &Path) {
        let file = file.display();
        let script = format!("mount --bind {file} /etc/resolv.conf && exec \"$0\" \"$@\"");
        self.launcher = ["unshare", "-m", "sh", "-c", &script]
            .map(str::to_owned)
            .into();
    }

    pub fn command(&self) -> Command {
        let mut command = match self.launcher.split_first() {
            Some((launcher, arguments)) => {
                let mut command = Command::new(launcher);
                command.args(arguments).arg(&self.binary);
                command
            }
            None => Command::new(&self.binary),
        };
        command
            .arg("agent")
            .arg("--config")
            .arg(self.config_path())
            .envs(&self.environment)
            .env("NO_COLOR", "1");
        command
    }
}

/// A running agent. Dropping it kills the agent but leaves its HAProxy running.
#[derive(Debug)]
pub struct Agent {
    child: Child,
    log_path: PathBuf,
}

impl Agent {
    pub fn start(namespace: &Namespace, settings: &AgentSettings) -> Self {
        settings.write_config();
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(settings.log_path())
            .expect("agent log should be writable");
        let mut command = settings.command();
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("log handle should be clonable"))
            .stderr(log);
        let child = namespace.spawn(&mut command);
        clock::disable_haproxy_watchdog(&child, &settings.environment);
        Self {
            child,
            log_path: settings.log_path(),
        }
    }

    /// Returns the agent's process. Does not fail if the agent has already exited.
    pub fn process(&self) -> Process {
        let pid = self.child.id();
        Process::find(pid).unwrap_or(Process {
            pid,
            program: "hafleet".into(),
        })
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child
            .try_wait()
            .expect("waiting for the child should succeed")
    }

    pub fn kill(&mut self) {
        // Errors are ignored, because the agent may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGTERM and waits for the agent to exit.
    pub fn terminate(&mut self) -> ExitStatus {
        self.process().signal(Signal::TERM);
        wait_for("the agent exits after SIGTERM", FLEET_TIMEOUT, || {
            self.exit_status().ok_or("still running")
        })
    }

    /// Sends SIGSTOP and waits until the process has stopped.
    pub fn suspend(&self) {
        self.process().signal(Signal::STOP);
        wait_until("the process stops", FLEET_TIMEOUT, || {
            is_stopped(self.child.id())
        });
    }

    pub fn resume(&self) {
        self.process().signal(Signal::CONT);
    }

    pub fn log_tail(&self, lines: usize) -> String {
        log_tail(&self.log_path, lines)
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.kill();
        clock::remove_shared_memory(self.child.id());
    }
}

/// Returns the last `lines` lines of the file `log`, or an empty string if it cannot be read.
pub fn log_tail(log: &Path, lines: usize) -> String {
    let text = fs::read(log)
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .unwrap_or_default();
    let all_lines: Vec<_> = text.lines().collect();
    all_lines[all_lines.len().saturating_sub(lines)..].join("\n")
}

/// Returns whether the process is in state `T` (stopped). In `stat`, the state comes after the `(command)` field.
fn is_stopped(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, rest)| rest.starts_with('T'))
}
