//! What a child does: it takes its rights from itself, and then what it was told.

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

/// The layers that the machine lets a child take from itself, besides those that every machine has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layers {
    /// Files are held back by the kernel (Landlock, Linux 5.13), and not by the user's rights alone.
    pub files: bool,
    /// System calls are filtered (seccomp). Where they are not, only text of those who may apply a spec is checked.
    pub calls: bool,
}

/// Does what standard input tells, and returns the status to end with. It comes back from a check only if that could not begin.
pub(super) fn run() -> ExitCode {
    match obey() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Nobody is left to tell if this fails.
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::from(NOT_DONE)
        }
    }
}

type Error = Box<dyn std::error::Error>;

fn obey() -> Result<(), Error> {
    match serde_json::from_reader(io::stdin().lock())? {
        Order::Check(checking) => Err(become_haproxy(&checking)?),
        Order::Answer(answering) => Err(answer_clients(&answering)?),
        Order::Expand(template) => {
            confine(&Reach::Nothing, TEMPLATE, false, false)?;
            answer(&expand(template))
        }
        Order::Try => answer(&confine(&Reach::Nothing, TEMPLATE, false, false)?),
    }
}

/// Takes all layers from this process that can be taken. The limits have to be, and the filter of system calls if
/// `must_filter`. It may answer clients, if `answers`.
fn confine(
    reach: &Reach,
    limits: Limits,
    must_filter: bool,
    answers: bool,
) -> Result<Layers, Error> {
    rights::limit(limits)?;
    rights::give_up()?;
    // Whatever keeps the kernel from it, the layers beside it hold.
    let files = files::confine(reach).unwrap_or(false);
    let filtered = calls::confine(answers);
    let calls = filtered.is_ok();
    if must_filter {
        filtered?;
    }
    Ok(Layers { files, calls })
}

fn answer(answer: &impl Serialize) -> Result<(), Error> {
    Ok(serde_json::to_writer(io::stdout().lock(), answer)?)
}

/// Returns only if HAProxy cannot be run.
fn become_haproxy(checking: &Checking) -> Result<Error, Error> {
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    let mut haproxy = checking.haproxy();
    confine(
        &checking.reach,
        checking.limits,
        checking.must_filter,
        false,
    )?;
    let error = haproxy.exec();
    Ok(not_run(checking, &error))
}

/// Listens for HAProxy, which may not, and becomes it. Returns only if it cannot be run.
fn answer_clients(answering: &Answering) -> Result<Error, Error> {
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    let checking = &answering.checking;
    let mut haproxy = answering.haproxy();
    for (index, path) in answering.sockets.iter().enumerate() {
        let socket = UnixListener::bind(path)?;
        socket.set_nonblocking(true)?;
        fcntl_setfd(&socket, FdFlags::empty())?;
        haproxy.env(format!("{SOCKET}{index}"), socket.as_raw_fd().to_string());
        // HAProxy has it from now on.
        let _ = socket.into_raw_fd();
    }
    confine(&checking.reach, checking.limits, checking.must_filter, true)?;
    // It would wait for clients for ever.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    writeln!(io::stdout(), "{LISTENS}")?;
    let error = haproxy.exec();
    Ok(not_run(checking, &error))
}

fn not_run(checking: &Checking, error: &io::Error) -> Error {
    format!("{} could not be run: {error}", checking.binary.display()).into()
}

fn expand(template: Template) -> Result<String, TemplateError> {
    let (tell, told) = mpsc::channel();
    let started = thread::Builder::new()
        .stack_size(STACK)
        .spawn(move || tell.send(template.expand_here()));
    if let Err(error) = started {
        return Err(TemplateError::plain(format!(
            "failed to start template expansion: {error}"
        )));
    }
    // The process ends with its first thread, and the other one with it.
    match told.recv_timeout(Duration::from_secs(TEMPLATE.time)) {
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
