//! Starts a new HAProxy process next to the running one, and explains failed starts.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use hafleet_kit::{file, memory};
use hafleet_model::spec::{Diagnostic, Diagnostics};
use rustix::process::Signal;
use tokio::process::{Child, Command};

use super::{ProcessId, port_owner};
use crate::check::{Severity, parse_diagnostics};
use crate::render::RenderedConfig;

/// A failure to start HAProxy. The previous process keeps serving.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// HAProxy exited with these alerts. The alert for a port conflict also names the process that owns the port.
    #[error("HAProxy did not start: {0}")]
    Rejected(Diagnostics),
    /// HAProxy did not start in time and was killed. A retry may succeed.
    #[error("HAProxy did not start within {} s and was killed", timeout.as_secs())]
    TimedOut { timeout: Duration },
    #[error("{} could not be run", binary.display())]
    Run { binary: PathBuf, source: io::Error },
    /// HAProxy started, but exited before it could be inspected.
    #[error("HAProxy exited immediately after starting: {stderr}")]
    ExitedImmediately { stderr: String },
}

impl StartError {
    /// Builds the error from HAProxy's `stderr`. `config` is the path of the file to which `rendered` was written.
    pub(crate) fn from_stderr(stderr: &str, config: &Path, rendered: &RenderedConfig) -> Self {
        Self::Rejected(alerts_or_stderr(
            parse_diagnostics(stderr, config, rendered),
            stderr,
        ))
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct StartOptions<'a> {
    pub(crate) binary: &'a Path,
    /// The configuration, which has already been checked.
    pub(crate) config: &'a Path,
    pub(crate) pid_file: &'a Path,
    /// The runtime socket of the process whose listening sockets are taken over (`-x`).
    pub(crate) take_sockets_from: Option<&'a Path>,
    /// Whether the old process will send its stick tables to the new process.
    pub(crate) awaits_stick_tables: bool,
    /// Whether unresolvable server hostnames are tolerated (`-dr`).
    pub(crate) allows_unresolved_servers: bool,
    /// Whether DNS lookups fail immediately. Names in `/etc/hosts` still resolve.
    pub(crate) skips_dns: bool,
    /// How long HAProxy may take to start listening.
    pub(crate) timeout: Duration,
}

/// Starts HAProxy as a daemon that outlives the agent, and returns once HAProxy listens. With `-D`, the foreground
/// process exits with status 0 only after the sockets are bound.
///
/// If HAProxy exits with an error, the inner `Err` contains its standard error. A failed start does not affect the old
/// process, because `-sf` never names it.
pub(crate) async fn try_start(
    options: StartOptions<'_>,
) -> Result<Result<ProcessId, String>, StartError> {
    let _ = file::remove(options.pid_file);
    let mut command = Command::new(options.binary);
    command.arg("-D").arg("-f").arg(options.config);
    command.arg("-p").arg(options.pid_file);
    if let Some(socket) = options.take_sockets_from {
        command.arg("-x").arg(socket);
    }
    if options.allows_unresolved_servers {
        command.arg("-dr");
    }
    let stand_in = options.awaits_stick_tables.then(spawn_stand_in).flatten();
    if let Some(pid) = stand_in.as_ref().and_then(Child::id) {
        command.arg("-sf").arg(pid.to_string());
    }
    let original = super::ConfigCopy::original(options.config);
    let config = original.as_deref().unwrap_or(options.config);
    let child = command
        .current_dir(config.parent().unwrap_or_else(|| Path::new("/")))
        .env_clear()
        .envs(haproxy_environment())
        .envs(options.skips_dns.then_some(("RES_OPTIONS", "attempts:0")))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn();
    let run_error = |source| StartError::Run {
        binary: options.binary.to_owned(),
        source,
    };
    let child = child.map_err(run_error)?;
    let Ok(output) = tokio::time::timeout(options.timeout, child.wait_with_output()).await else {
        if let Some(process) = process_of_pid_file(options.pid_file) {
            let _ = process.signal(Signal::KILL);
        }
        return Err(StartError::TimedOut {
            timeout: options.timeout,
        });
    };
    let output = output.map_err(run_error)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Ok(Err(match stderr.trim().is_empty() {
            true => output.status.to_string(),
            false => stderr.into_owned(),
        }));
    }
    let process =
        process_of_pid_file(options.pid_file).ok_or_else(|| StartError::ExitedImmediately {
            stderr: stderr.trim().to_owned(),
        })?;
    Ok(Ok(process))
}

/// Starts an idle process for HAProxy's `-sf` option to signal in place of the old process.
///
/// HAProxy expects stick tables only if `-sf` names a process that exists. Otherwise it considers its tables incomplete
/// for 5 s, and HAProxy 2.6 drops them if it is reloaded within that time.
fn spawn_stand_in() -> Option<Child> {
    let mut command = Command::new("cat");
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    command.kill_on_drop(true).spawn().ok()
}

/// Returns the environment for HAProxy: the agent's environment without the variables that concern only the agent.
pub(crate) fn haproxy_environment() -> impl Iterator<Item = (OsString, OsString)> {
    let is_agent_only = |name: &OsStr, value: &OsStr| {
        name == "NOTIFY_SOCKET" || memory::is_malloc_tuning(name, value)
    };
    std::env::vars_os().filter(move |(name, value)| !is_agent_only(name, value))
}

/// Returns the process that wrote `pid_file`. If a full disk left the file empty, searches for a process that has the
/// file's path on its command line. A process in a container may name another file by the same path.
fn process_of_pid_file(pid_file: &Path) -> Option<ProcessId> {
    let names_pid_file = |process: &ProcessId| {
        let arguments = process.command_line();
        arguments
            .iter()
            .any(|argument| Path::new(argument) == pid_file)
    };
    let text = std::fs::read_to_string(pid_file).ok()?;
    match text.lines().next() {
        Some(line) => ProcessId::of(line.trim().parse().ok()?).filter(names_pid_file),
        None => super::all_processes()
            .find(|process| names_pid_file(process) && process.shares_pid_namespace()),
    }
}

fn alerts_or_stderr(messages: Vec<(Severity, Diagnostic)>, stderr: &str) -> Diagnostics {
    let alerts: Vec<_> = messages
        .into_iter()
        .filter(|(severity, _)| *severity == Severity::Alert)
        .map(|(_, diagnostic)| with_port_owner(diagnostic))
        .collect();
    if alerts.is_empty() {
        return Diagnostic::new("", stderr.trim()).into();
    }
    Diagnostics(alerts)
}

fn with_port_owner(mut diagnostic: Diagnostic) -> Diagnostic {
    if !diagnostic.message.contains("Address already in use") {
        return diagnostic;
    }
    // HAProxy's message ends with the address in brackets, such as `[0.0.0.0:80]`.
    let port = diagnostic
        .message
        .rsplit_once(']')
        .and_then(|(head, _)| head.rsplit_once(':'))
        .and_then(|(_, port)| port.parse::<u16>().ok());
    if let Some(port) = port {
        let owner = port_owner(port).unwrap_or_else(|| "another program".to_owned());
        diagnostic.message = format!("{}; port {port} is taken by {owner}", diagnostic.message);
    }
    diagnostic
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn empty_pid_file_is_not_attributed_to_a_container() {
        let pid_file = tempfile::NamedTempFile::new().unwrap();
        // The shell passes the path as an argument, so that it is not on the command line of `unshare`.
        let script = r#"exec sh -c 'echo started; read line' "$PID_FILE""#;
        for (flags, is_found) in [(["--pid", "--fork"], false), (["--fork"; 2], true)] {
            let mut child = std::process::Command::new("unshare")
                .args(flags)
                .args(["sh", "-c", script])
                .env("PID_FILE", pid_file.path())
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let mut output = BufReader::new(child.stdout.take().unwrap());
            assert_ne!(output.read_line(&mut String::new()).unwrap(), 0);
            let found = process_of_pid_file(pid_file.path());
            // This closes the shell's input.
            child.wait().unwrap();
            assert_eq!(found.is_some(), is_found, "{flags:?}");
        }
    }
}
