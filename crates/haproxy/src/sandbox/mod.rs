//! Child processes that drop their privileges before they process untrusted input.
//!
//! Two programs evaluate the text of a spec: HAProxy and the template engine. Even `haproxy -c` reads, loads and runs
//! the files that a configuration names. Neither program may therefore run with the agent's privileges.
//!
//! The agent re-executes its own binary with the argument [`SUBCOMMAND`], and sends a [`SandboxRequest`] on standard
//! input. In the child, [`serve`] restricts the process, and then executes HAProxy or expands the template. Three
//! submodules apply the restrictions:
//!
//! - `privileges` limits memory and CPU time, and prevents gaining privileges. If the agent is root, the child runs as
//!   `nobody`. It keeps only the Linux capability that is needed to read root's private key files.
//! - `filesystem` uses Landlock to deny writes, TCP, and reads outside the [`ReadAccess`] paths.
//! - `seccomp` denies the system calls that connect, start processes or modify files.
//!
//! A *dry run* starts HAProxy to test a spec's routing with real requests. In a dry run, HAProxy is also allowed to
//! respond to its clients.
//!
//! Input that exceeds a limit or causes a crash kills only the child.

mod child;
mod exit;
mod filesystem;
mod privileges;
mod seccomp;

use std::io::{self, BufWriter, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::template::{self, Expansion, Template, TemplateEngine, TemplateError};

pub use child::SandboxLayers;
pub(crate) use exit::{ExitReason, ResourceLimits};
pub(crate) use filesystem::ReadAccess;

/// The first command-line argument of a sandboxed child.
const SUBCOMMAND: &str = "sandboxed";
/// The exit status of a child that could not restrict itself or could not perform the request.
const EXIT_SETUP_FAILED: u8 = 125;
/// The line that a dry-run child prints once its sockets are bound, before it executes HAProxy.
pub(crate) const READY_LINE: &str = "hafleet listens";
/// The limits of `haproxy -c`, in bytes and CPU seconds. Checking 10,000 servers needs 72 MB, and checking 20,000
/// servers in one backend takes about 6 s.
pub(crate) const CHECK_LIMITS: ResourceLimits = ResourceLimits {
    memory: 1 << 30,
    time: 30,
};
/// The limits of a template expansion, in bytes and CPU seconds.
const TEMPLATE_LIMITS: ResourceLimits = ResourceLimits {
    memory: 1 << 30,
    time: 10,
};
/// The stack size for template expansion. The engine is recursive, so a long expression needs a deep stack.
const TEMPLATE_STACK_BYTES: usize = 256 << 20;
/// The size limit of a child's response. JSON escaping can turn each byte of template output into six bytes.
const MAX_RESPONSE_BYTES: u64 = 6 * template::MAX_OUTPUT as u64 + 1024;
const MAX_STDERR_BYTES: u64 = 64 * 1024;

/// Whether [`serve`] was called, which shows that this binary can act as a sandboxed child.
static IS_ENTRY_POINT_INSTALLED: AtomicBool = AtomicBool::new(false);

/// If this process is a sandboxed child, performs its request and returns the exit status. Otherwise returns `None`.
///
/// Every binary that uses [`Sandbox::current_exe`] must call this at the start of `main`, before it spawns threads.
pub fn serve() -> Option<ExitCode> {
    if std::env::args_os()
        .nth(1)
        .is_some_and(|argument| argument == SUBCOMMAND)
    {
        return Some(child::run());
    }
    IS_ENTRY_POINT_INSTALLED.store(true, Ordering::Relaxed);
    None
}

/// The task of a sandboxed child, sent as JSON on its standard input.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SandboxRequest {
    /// Validates a configuration with `haproxy -c`.
    Check(CheckRequest),
    /// Executes HAProxy for a dry run. It serves clients on UNIX sockets and cannot reach anything else.
    #[serde(rename = "Answer")]
    DryRun(DryRunRequest),
    /// Expands a template and prints the result.
    Expand(Template),
    /// Applies the restrictions, and prints which of them the machine supports ([`SandboxLayers`]).
    #[serde(rename = "Try")]
    Probe,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CheckRequest {
    pub(crate) binary: PathBuf,
    pub(crate) config: PathBuf,
    /// Whether unresolvable server hostnames are errors. If not, HAProxy ignores them (`-dr`).
    #[serde(rename = "needs_names")]
    pub(crate) must_resolve: bool,
    /// The files that HAProxy may read.
    #[serde(rename = "reach")]
    pub(crate) read_access: ReadAccess,
    pub(crate) limits: ResourceLimits,
    /// Whether the child must fail if the seccomp filter cannot be installed.
    pub(crate) must_filter: bool,
}

impl CheckRequest {
    pub(crate) fn haproxy_command(&self) -> Command {
        let mut haproxy = Command::new(&self.binary);
        haproxy.arg("-c").arg("-f").arg(&self.config);
        if !self.must_resolve {
            haproxy.arg("-dr");
        }
        haproxy
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DryRunRequest {
    /// The binary, configuration and restrictions, which are the same as for `haproxy -c`.
    #[serde(rename = "checking")]
    pub(crate) check: CheckRequest,
    /// The UNIX sockets to listen on. They must not exist yet.
    pub(crate) sockets: Vec<PathBuf>,
}

impl DryRunRequest {
    /// Builds the command that runs HAProxy in the foreground (`-db`) and ignores unresolvable hostnames (`-dr`).
    fn haproxy_command(&self) -> Command {
        let mut haproxy = Command::new(&self.check.binary);
        haproxy.args(["-db", "-dr", "-f"]).arg(&self.check.config);
        haproxy
    }
}

#[derive(Debug, Clone)]
pub struct Sandbox(Launcher);

/// The program that a [`Sandbox`] starts as its child.
#[derive(Debug, Clone)]
enum Launcher {
    CurrentExe,
    Executable(PathBuf),
    Disabled,
}

impl Sandbox {
    /// Returns a sandbox that re-executes the running binary. The binary's `main` must call [`serve`] first, or else
    /// all requests fail.
    pub fn current_exe() -> Self {
        Self(Launcher::CurrentExe)
    }

    /// Returns a sandbox that runs the hafleet binary at `program`, for benchmarks and tests.
    pub fn with_executable(program: impl Into<PathBuf>) -> Self {
        Self(Launcher::Executable(program.into()))
    }

    /// Disables sandboxing: HAProxy and templates run with this process's privileges. Use it only for trusted input, as
    /// in tests.
    pub fn none() -> Self {
        Self(Launcher::Disabled)
    }

    pub(crate) fn is_disabled(&self) -> bool {
        matches!(self.0, Launcher::Disabled)
    }

    pub(crate) fn command(&self) -> io::Result<Command> {
        let program = match &self.0 {
            Launcher::Disabled => return Err(io::Error::other("the sandbox is disabled")),
            Launcher::Executable(program) => program,
            Launcher::CurrentExe if !IS_ENTRY_POINT_INSTALLED.load(Ordering::Relaxed) => {
                return Err(io::Error::other(
                    "this binary cannot run as a sandbox: its main does not start with sandbox::serve",
                ));
            }
            // `/proc/self/exe` still works if an upgrade has replaced or removed the binary's file.
            Launcher::CurrentExe => Path::new("/proc/self/exe"),
        };
        let mut command = Command::new(program);
        command
            .arg(SUBCOMMAND)
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Ok(command)
    }

    /// Starts a child to find out which restrictions this machine supports. This takes some milliseconds.
    ///
    /// # Errors
    /// Fails if no child can be started, or if the child cannot apply a mandatory restriction. In either case, this
    /// machine cannot validate any spec.
    pub fn layers(&self) -> io::Result<SandboxLayers> {
        if self.is_disabled() {
            return Ok(SandboxLayers::default());
        }
        let layers = self.run_request(&SandboxRequest::Probe);
        layers.map_err(|error| io::Error::other(error.to_string()))
    }

    /// Runs a [`SandboxRequest::Expand`] or [`SandboxRequest::Probe`], and blocks until the child responds. The child
    /// enforces its own timeout.
    pub(crate) fn run_request<T: DeserializeOwned>(
        &self,
        request: &SandboxRequest,
    ) -> Result<T, SandboxError> {
        let mut child = self.command()?.spawn()?;
        // The child reads the whole request before it writes, so this cannot deadlock. A write error is ignored: it
        // means that the child has exited, and the exit status explains why.
        if let Some(input) = child.stdin.take() {
            let _ = serde_json::to_writer(BufWriter::new(input), request);
        }
        let (mut response, mut stderr) = (Vec::new(), Vec::new());
        if let Some(stdout_pipe) = child.stdout.take() {
            stdout_pipe
                .take(MAX_RESPONSE_BYTES)
                .read_to_end(&mut response)?;
        }
        if let Some(stderr_pipe) = child.stderr.take() {
            stderr_pipe
                .take(MAX_STDERR_BYTES)
                .read_to_end(&mut stderr)?;
        }
        let status = child.wait()?;
        if !status.success() {
            let stderr = String::from_utf8_lossy(&stderr);
            return Err(SandboxError::Exited(ExitReason::classify(
                status,
                &stderr,
                TEMPLATE_LIMITS,
            )));
        }
        Ok(serde_json::from_slice(&response).map_err(io::Error::from)?)
    }
}

impl TemplateEngine for Sandbox {
    /// Expands the template in a child, which adds some milliseconds.
    fn expand(&self, template: Template) -> Result<Expansion, TemplateError> {
        if self.is_disabled() {
            return template.expand_in_process();
        }
        // The outer `Result` reports a failure of the child process, and the inner one an error in the template.
        let request = SandboxRequest::Expand(template);
        let response = match self.run_request(&request) {
            // Callers blame every error on the template or its servers.
            Err(SandboxError::Exited(ExitReason::Killed(_))) => self.run_request(&request),
            response => response,
        };
        response.unwrap_or_else(|error| Err(TemplateError::without_line(error.to_string())))
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SandboxError {
    /// The child could not be started, or its response was malformed.
    #[error("failed to run the sandbox process: {0}")]
    NotStarted(#[from] io::Error),
    #[error("{0}")]
    Exited(ExitReason),
}
