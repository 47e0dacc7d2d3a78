//! The code that runs in a sandboxed child: it restricts itself and then performs the request.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, IntoRawFd as _};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt as _;
use std::process::ExitCode;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use hafleet_haproxy_config::dry_run::SOCKET;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};

use super::{
    Answering, Checking, LISTENS, Limits, NOT_DONE, Order, Reach, STACK, TEMPLATE, calls, files,
    rights,
};
use crate::template::{Template, TemplateError};

/// The optional sandbox layers that this machine supports. Resource limits and dropping privileges are always applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layers {
    /// Whether Landlock (Linux 5.13) restricts file access, in addition to file permissions.
    pub files: bool,
    /// Whether seccomp filters system calls. Without it, only specs from users who may apply them are checked.
    pub calls: bool,
}

/// Performs the request on standard input and returns the exit status. For requests that execute HAProxy, it returns
/// only on failure.
pub(super) fn run() -> ExitCode {
    match obey() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // There is nowhere to report a failure of this write.
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::from(NOT_DONE)
        }
    }
}

type Error = Box<dyn std::error::Error>;

fn obey() -> Result<(), Error> {
    match serde_json::from_reader(io::stdin().lock())? {
        Order::Check(check) => Err(become_haproxy(&check)?),
        Order::Answer(dry_run) => Err(answer_clients(&dry_run)?),
        Order::Expand(template) => {
            confine(&Reach::Nothing, TEMPLATE, false, false)?;
            answer(&expand(template))
        }
        Order::Try => answer(&confine(&Reach::Nothing, TEMPLATE, false, false)?),
    }
}

/// Applies every supported restriction to this process. Resource limits and dropping privileges are mandatory, and so
/// is seccomp if `requires_seccomp`. If `serves_clients`, the process may respond on accepted connections.
fn confine(
    read_access: &Reach,
    limits: Limits,
    requires_seccomp: bool,
    serves_clients: bool,
) -> Result<Layers, Error> {
    rights::limit(limits)?;
    rights::give_up()?;
    // If Landlock is unavailable for any reason, the other layers still apply.
    let files = files::confine(read_access).unwrap_or(false);
    let seccomp_result = calls::confine(serves_clients);
    let calls = seccomp_result.is_ok();
    if requires_seccomp {
        seccomp_result?;
    }
    Ok(Layers { files, calls })
}

fn answer(response: &impl Serialize) -> Result<(), Error> {
    Ok(serde_json::to_writer(io::stdout().lock(), response)?)
}

/// Executes `haproxy -c` in the sandbox. Returns only on failure.
fn become_haproxy(check: &Checking) -> Result<Error, Error> {
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    let mut haproxy = check.haproxy();
    confine(
        &check.reach,
        check.limits,
        check.must_filter,
        false,
    )?;
    let error = haproxy.exec();
    Ok(not_run(check, &error))
}

/// Binds the sockets, which the sandboxed HAProxy may not do, and executes HAProxy. Returns only on failure.
fn answer_clients(dry_run: &Answering) -> Result<Error, Error> {
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    let check = &dry_run.checking;
    let mut haproxy = dry_run.haproxy();
    for (index, path) in dry_run.sockets.iter().enumerate() {
        let socket = UnixListener::bind(path)?;
        socket.set_nonblocking(true)?;
        fcntl_setfd(&socket, FdFlags::empty())?;
        haproxy.env(format!("{SOCKET}{index}"), socket.as_raw_fd().to_string());
        // Leak the descriptor so that HAProxy inherits it.
        let _ = socket.into_raw_fd();
    }
    confine(&check.reach, check.limits, check.must_filter, true)?;
    // Without this, HAProxy would wait for clients forever if the parent died.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    writeln!(io::stdout(), "{LISTENS}")?;
    let error = haproxy.exec();
    Ok(not_run(check, &error))
}

fn not_run(check: &Checking, error: &io::Error) -> Error {
    format!("{} could not be run: {error}", check.binary.display()).into()
}

fn expand(template: Template) -> Result<String, TemplateError> {
    let (sender, receiver) = mpsc::channel();
    let spawned = thread::Builder::new()
        .stack_size(STACK)
        .spawn(move || sender.send(template.expand_here()));
    if let Err(error) = spawned {
        return Err(TemplateError::plain(format!(
            "failed to start template expansion: {error}"
        )));
    }
    // On timeout the main thread returns, which exits the process and stops the expanding thread.
    match receiver.recv_timeout(Duration::from_secs(TEMPLATE.time)) {
        Ok(expanded) => expanded,
        Err(RecvTimeoutError::Timeout) => Err(TemplateError::plain(format!(
            "expansion exceeded the limit of {} s and was terminated",
            TEMPLATE.time
        ))),
        Err(RecvTimeoutError::Disconnected) => Err(TemplateError::plain(
            "the template triggered a bug in the template engine".to_owned(),
        )),
    }
}
