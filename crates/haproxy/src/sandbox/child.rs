//! The code that runs in a sandboxed child process. The child restricts itself, and then performs one request from its
//! parent: checking a configuration, running routing tests, expanding a template, or probing the sandbox's layers.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, IntoRawFd as _};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt as _;
use std::process::ExitCode;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use hafleet_haproxy_config::dry_run::SOCKET_VAR_PREFIX;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};

use super::{
    CheckRequest, DryRunRequest, EXIT_SETUP_FAILED, READY_LINE, ReadAccess, ResourceLimits,
    SandboxRequest, TEMPLATE_LIMITS, TEMPLATE_STACK_BYTES, filesystem, privileges, seccomp,
};
use crate::template::{Expansion, Template, TemplateError};

/// The optional sandbox layers that this machine supports. Resource limits and dropping privileges are always applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxLayers {
    /// Whether Landlock (Linux 5.13) restricts file access, in addition to file permissions.
    pub files: bool,
    /// Whether seccomp filters system calls. Without seccomp, validating a spec requires the permission to apply it.
    pub calls: bool,
}

/// Reads a request from standard input, performs it, and returns the exit status. Does not return if the request
/// replaces this process with HAProxy.
pub(super) fn run() -> ExitCode {
    match handle_request() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::from(EXIT_SETUP_FAILED)
        }
    }
}

type Error = Box<dyn std::error::Error>;

fn handle_request() -> Result<(), Error> {
    match serde_json::from_reader(io::stdin().lock())? {
        SandboxRequest::Check(check) => exec_check(&check),
        SandboxRequest::DryRun(dry_run) => exec_dry_run(&dry_run),
        SandboxRequest::Expand(template) => {
            confine_without_file_access()?;
            write_response(&expand(template))
        }
        SandboxRequest::Probe => write_response(&confine_without_file_access()?),
    }
}

/// Applies every supported restriction to this process. With `serves_clients`, the process may still send on
/// connections that it has accepted. HAProxy needs that to respond to routing tests.
///
/// Fails if resource limits cannot be set or privileges cannot be dropped. A seccomp failure is an error only if
/// `requires_seccomp`.
fn confine(
    read_access: &ReadAccess,
    limits: ResourceLimits,
    requires_seccomp: bool,
    serves_clients: bool,
) -> Result<SandboxLayers, Error> {
    privileges::set_limits(limits)?;
    privileges::drop_privileges()?;
    // If Landlock is unavailable for any reason, the other layers still apply.
    let restricts_files = filesystem::confine(read_access).unwrap_or(false);
    let seccomp_result = seccomp::confine(serves_clients);
    let filters_calls = seccomp_result.is_ok();
    if requires_seccomp {
        seccomp_result?;
    }
    Ok(SandboxLayers {
        files: restricts_files,
        calls: filters_calls,
    })
}

fn confine_without_file_access() -> Result<SandboxLayers, Error> {
    let (requires_seccomp, serves_clients) = (false, false);
    confine(
        &ReadAccess::Nothing,
        TEMPLATE_LIMITS,
        requires_seccomp,
        serves_clients,
    )
}

fn write_response(response: &impl Serialize) -> Result<(), Error> {
    Ok(serde_json::to_writer(io::stdout().lock(), response)?)
}

/// Executes `haproxy -c` in the sandbox, where it can read only the files in `check.read_access`. Returns only on
/// failure.
fn exec_check(check: &CheckRequest) -> Result<(), Error> {
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    let mut haproxy = check.haproxy_command();
    let serves_clients = false;
    confine(
        &check.read_access,
        check.limits,
        check.must_filter,
        serves_clients,
    )?;
    let error = haproxy.exec();
    Err(exec_error(check, &error))
}

/// Executes HAProxy for the routing tests, and returns only on failure. The sandbox forbids `bind`, so this function
/// binds HAProxy's sockets before it applies the restrictions.
fn exec_dry_run(dry_run: &DryRunRequest) -> Result<(), Error> {
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    let check = &dry_run.check;
    let mut haproxy = dry_run.haproxy_command();
    for (index, path) in dry_run.sockets.iter().enumerate() {
        let socket = UnixListener::bind(path)?;
        socket.set_nonblocking(true)?;
        // Clear `FD_CLOEXEC`, so that the socket survives `exec`.
        fcntl_setfd(&socket, FdFlags::empty())?;
        haproxy.env(
            format!("{SOCKET_VAR_PREFIX}{index}"),
            socket.as_raw_fd().to_string(),
        );
        // Leak the descriptor so that HAProxy inherits it.
        let _ = socket.into_raw_fd();
    }
    let serves_clients = true;
    confine(
        &check.read_access,
        check.limits,
        check.must_filter,
        serves_clients,
    )?;
    // Kill HAProxy when the parent dies. HAProxy would otherwise wait for clients forever.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    writeln!(io::stdout(), "{READY_LINE}")?;
    let error = haproxy.exec();
    Err(exec_error(check, &error))
}

fn exec_error(check: &CheckRequest, error: &io::Error) -> Error {
    format!("{} could not be run: {error}", check.binary.display()).into()
}

/// Expands `template` on a separate thread, which has a fixed stack size and a time limit.
fn expand(template: Template) -> Result<Expansion, TemplateError> {
    let (sender, receiver) = mpsc::channel();
    let spawned = thread::Builder::new()
        .stack_size(TEMPLATE_STACK_BYTES)
        .spawn(move || sender.send(template.expand_in_process()));
    if let Err(error) = spawned {
        return Err(TemplateError::without_line(format!(
            "failed to start template expansion: {error}"
        )));
    }
    // On timeout the main thread returns, which exits the process and stops the expanding thread.
    match receiver.recv_timeout(Duration::from_secs(TEMPLATE_LIMITS.time)) {
        Ok(expanded) => expanded,
        Err(RecvTimeoutError::Timeout) => Err(TemplateError::without_line(format!(
            "expansion exceeded the limit of {} s and was terminated",
            TEMPLATE_LIMITS.time
        ))),
        Err(RecvTimeoutError::Disconnected) => Err(TemplateError::without_line(
            "the template triggered a bug in the template engine".to_owned(),
        )),
    }
}
