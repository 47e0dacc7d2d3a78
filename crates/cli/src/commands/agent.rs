//! `hafleet agent`: the daemon itself.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use hafleet_kit::{file, memory};

use crate::args::AgentArgs;
use crate::failure::{Exit, Failure};
use crate::print::{self, Printer};
use crate::systemd;

/// How long an agent that ends waits for its last words to be taken, and for its threads.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Runs the agent until it is told to stop, or only checks its file.
pub(crate) fn run(args: &AgentArgs, printer: Printer) -> ExitCode {
    memory::keep_little();
    if args.check
        && let Some(checked) = check_as_its_user()
    {
        return checked;
    }
    match start(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let exit = failure.exit.into();
            // Nobody may be reading them, and the agent is to be started anew all the same.
            let (said, is_said) = mpsc::channel();
            thread::spawn(move || {
                printer.failure(&failure);
                let _ = said.send(());
            });
            let _ = is_said.recv_timeout(LAST_WORDS);
            exit
        }
    }
}

/// Does the same as the user whom the agent's unit names, where root asks: what root can read says nothing of that one. None where
/// that is nobody else, or cannot be done.
fn check_as_its_user() -> Option<ExitCode> {
    if !rustix::process::geteuid().is_root() || !systemd::is_there() {
        return None;
    }
    let (user, group) = systemd::agent_user()?;
    // As its unit makes it before the first start.
    let state = Path::new("/var/lib").join(systemd::property(systemd::AGENT, "StateDirectory"));
    if state != Path::new("/var/lib/") && !state.exists() && file::make_directory(&state).is_ok() {
        let _ = file::give(&state, user, Some(group));
    }
    let mut check = Command::new("/proc/self/exe");
    check.args(std::env::args_os().skip(1));
    let status = check.uid(user).gid(group).status().ok()?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Some(code.map_or(ExitCode::FAILURE, ExitCode::from))
}

fn start(args: &AgentArgs) -> Result<(), Failure> {
    let config = hafleet_agent::Config::load(&args.config).map_err(Failure::invalid)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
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
    let ended = runtime.block_on(hafleet_agent::run(config, crate::FEATURES));
    runtime.shutdown_timeout(LAST_WORDS);
    ended.map_err(|error| Failure::new(Exit::Failed, error))
}
