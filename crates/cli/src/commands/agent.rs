//! `hafleet agent`: runs the daemon, or validates its setup with `--check`.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use hafleet_kit::{file, memory};

use crate::commands::args::AgentArgs;
use crate::failure::{Exit, Failure};
use crate::print::{self, Printer};
use crate::systemd;

/// The time limit for each of two steps when the agent exits: stopping its threads, and printing its error.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a spare thread waits for work before it exits and frees its stack. Spare threads take turns, so with tokio's
/// default of 10 s, one blocking call per second would keep ten of them alive.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn run(args: &AgentArgs, printer: Printer) -> ExitCode {
    memory::reexec_with_tuned_malloc();
    if args.check
        && let Some(exit_code) = check_as_service_user()
    {
        return exit_code;
    }
    match check_or_run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let exit = failure.exit.into();
            // Writing to stderr blocks if nothing reads it. Print on another thread with a timeout, so that the agent
            // always exits and can be restarted.
            let (sender, receiver) = mpsc::channel();
            thread::spawn(move || {
                printer.print_failure(&failure);
                let _ = sender.send(());
            });
            let _ = receiver.recv_timeout(SHUTDOWN_TIMEOUT);
            exit
        }
    }
}

/// Reruns `--check` as the user of the agent's systemd unit, because root can read files that this user cannot.
/// Returns `None` if the check was not rerun, for example because the caller is not root or the unit runs as root.
fn check_as_service_user() -> Option<ExitCode> {
    if !rustix::process::geteuid().is_root() || !systemd::is_booted() {
        return None;
    }
    let (user, group) = systemd::agent_user()?;
    // Create the state directories, as systemd would.
    for name in systemd::property(systemd::AGENT_UNIT, "StateDirectory").split_whitespace() {
        let state_dir = Path::new("/var/lib").join(name);
        if !state_dir.exists() && file::create_dir_all(&state_dir).is_ok() {
            let _ = file::change_owner(&state_dir, user, Some(group));
        }
    }
    let mut command = Command::new("/proc/self/exe");
    command.args(std::env::args_os().skip(1));
    let status = command.uid(user).gid(group).status().ok()?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Some(code.map_or(ExitCode::FAILURE, ExitCode::from))
}

fn check_or_run(args: &AgentArgs) -> Result<(), Failure> {
    let config = hafleet_agent::Config::load(&args.config).map_err(Failure::invalid)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_keep_alive(IDLE_THREAD_TIMEOUT)
        .enable_all()
        .build()
        .map_err(anyhow::Error::from)?;
    if args.check {
        let problems = runtime.block_on(hafleet_agent::check(&config));
        if !problems.is_empty() {
            return Err(Failure::invalid(problems.join("\n")));
        }
        return print::line(&format!(
            "{}: ready to start as node {}",
            args.config.display(),
            config.node_id
        ));
    }
    let result = runtime.block_on(hafleet_agent::run(config, crate::FEATURES));
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result.map_err(|error| Failure::new(Exit::Failed, error))
}
