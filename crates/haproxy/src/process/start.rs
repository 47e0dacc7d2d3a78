//! Starting a process that listens beside the one that serves, and learning why it could not.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use hafleet_kit::{file, memory};
use hafleet_model::spec::{Finding, Findings};
use rustix::process::Signal;
use tokio::process::Command;

use super::{ProcessId, holder_of};
use crate::check::{Severity, findings};
use crate::render::Rendered;

/// Why HAProxy did not start. Whatever served before goes on serving.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// HAProxy gave up, in its own words; a taken port is among them, with the program that has it.
    #[error("HAProxy did not start: {0}")]
    Refused(Findings),
    /// It was not done within the deadline and was killed. Transient.
    #[error("HAProxy did not start within {} s and was killed", deadline.as_secs())]
    TimedOut {
        /// How long it had.
        deadline: Duration,
    },
    /// It could not be run at all.
    #[error("{} could not be run", binary.display())]
    Run {
        /// The program.
        binary: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// It started and was gone before it could be looked at.
    #[error("HAProxy exited immediately after starting: {words}")]
    Vanished {
        /// What it wrote before.
        words: String,
    },
}

impl StartError {
    /// What HAProxy said in `words` of the file `config`, which `rendered` became.
    pub(crate) fn refused(words: &str, config: &Path, rendered: &Rendered) -> Self {
        Self::Refused(refusals(findings(words, config, rendered), words))
    }
}

/// What a start needs to know.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attempt<'a> {
    /// HAProxy's program.
    pub(crate) binary: &'a Path,
    /// The configuration, which has been checked.
    pub(crate) config: &'a Path,
    /// Where the process writes its id.
    pub(crate) pid_file: &'a Path,
    /// The runtime socket of the process whose listening sockets it takes over.
    pub(crate) take_sockets_from: Option<&'a Path>,
    /// Whether servers whose names do not resolve are no obstacle (`-dr`).
    pub(crate) is_lenient: bool,
    /// How long it may take until it listens.
    pub(crate) deadline: Duration,
}

/// Starts HAProxy as a daemon that outlives us, and returns when it listens: when the parent of `-D` ends with 0, the
/// sockets are open. Never with `-sf`, so that a start that fails does not touch the process that serves. Where HAProxy
/// refuses, its words are the inner error.
pub(crate) async fn attempt(attempt: Attempt<'_>) -> Result<Result<ProcessId, String>, StartError> {
    let _ = file::remove(attempt.pid_file);
    let mut command = Command::new(attempt.binary);
    command.arg("-D").arg("-f").arg(attempt.config);
    command.arg("-p").arg(attempt.pid_file);
    if let Some(socket) = attempt.take_sockets_from {
        command.arg("-x").arg(socket);
    }
    if attempt.is_lenient {
        command.arg("-dr");
    }
    let child = command
        .current_dir(attempt.config.parent().unwrap_or_else(|| Path::new("/")))
        .env_clear()
        .envs(environment())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn();
    let run = |source| StartError::Run {
        binary: attempt.binary.to_owned(),
        source,
    };
    let child = child.map_err(run)?;
    let Ok(output) = tokio::time::timeout(attempt.deadline, child.wait_with_output()).await else {
        if let Some(process) = started(attempt.pid_file) {
            let _ = process.signal(Signal::KILL);
        }
        return Err(StartError::TimedOut {
            deadline: attempt.deadline,
        });
    };
    let output = output.map_err(run)?;
    let words = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Ok(Err(words.into_owned()));
    }
    let process = started(attempt.pid_file).ok_or_else(|| StartError::Vanished {
        words: words.trim().to_owned(),
    })?;
    Ok(Ok(process))
}

/// The environment that HAProxy has: this process's, but for what is about the agent itself.
pub(crate) fn environment() -> impl Iterator<Item = (OsString, OsString)> {
    let is_about_us =
        |name: &OsStr, value: &OsStr| name == "NOTIFY_SOCKET" || memory::is_ours(name, value);
    std::env::vars_os().filter(move |(name, value)| !is_about_us(name, value))
}

/// The process whose pid file this is. On a full disk the file is there and empty; the process is known by its command
/// line all the same.
fn started(pid_file: &Path) -> Option<ProcessId> {
    let is_ours = |process: &ProcessId| {
        let words = process.command_line();
        words.iter().any(|word| Path::new(word) == pid_file)
    };
    let text = std::fs::read_to_string(pid_file).ok()?;
    match text.lines().next() {
        Some(line) => ProcessId::of(line.trim().parse().ok()?).filter(is_ours),
        None => super::all().find(is_ours),
    }
}

fn refusals(found: Vec<(Severity, Finding)>, words: &str) -> Findings {
    let alerts: Vec<_> = found
        .into_iter()
        .filter(|(severity, _)| *severity == Severity::Alert)
        .map(|(_, finding)| with_holder(finding))
        .collect();
    if alerts.is_empty() {
        return Finding::new("", words.trim()).into();
    }
    Findings(alerts)
}

/// Adds which program has the port, to a finding that one is taken.
fn with_holder(mut finding: Finding) -> Finding {
    if !finding.message.contains("Address already in use") {
        return finding;
    }
    let port = finding
        .message
        .rsplit_once(']')
        .and_then(|(head, _)| head.rsplit_once(':'))
        .and_then(|(_, port)| port.parse::<u16>().ok());
    if let Some(port) = port {
        let holder = holder_of(port).unwrap_or_else(|| "another program".to_owned());
        finding.message = format!("{}; port {port} is taken by {holder}", finding.message);
    }
    finding
}
