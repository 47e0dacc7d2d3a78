//! The `hafleet` command: runs the agent, and is the client of the administration API.
//!
//! [`args`] is the command line; each of [`commands`] does one of its commands and returns a [`failure::Failure`]
//! with the exit status that scripts act on. Nothing here knows how a fleet works: what a command shows or changes
//! goes through the gRPC API, except for `pki` (files), `init`, `adopt` and in part `support` (this machine), `agent` (the daemon) and
//! `demo` (a fleet on this machine).
//! Children of the program itself, which read what somebody wrote, are no command: [`hafleet_haproxy::sandbox`] has them.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests use their own temporary directories"
    )
)]

mod args;
#[cfg(test)]
mod args_tests;
#[cfg(test)]
mod book_tests;
mod client;
mod commands;
mod demo;
mod failure;
mod help;
mod identity;
mod layout;
mod options;
mod places;
mod print;
mod progress;
mod question;
mod spec_file;
mod systemd;

use std::process::ExitCode;

use hafleet_agent::Features;

use crate::args::{
    AgentArgs, AgentCommand, Cli, Command, CompatCommand, NodeCommand, OverridesCommand,
    SpecCommand,
};
use crate::commands::elb::ElbCommand;
use crate::failure::{Exit, Failure};
use crate::options::Output;
use crate::print::Printer;

/// The optional integrations in this build.
const FEATURES: Features = Features {
    #[cfg(feature = "ec2")]
    ec2: Some(hafleet_ec2::connect),
    #[cfg(not(feature = "ec2"))]
    ec2: None,
};

/// The program starts itself again, for two reasons:
/// - As its own child, it reads what somebody wrote, without the rights and secrets of its parent. The child's work is done in the
///   first lines.
/// - `hafleet agent` begins anew as the same process, since how much unused memory it keeps can only be said in the environment before
///   a program begins ([`hafleet_kit::memory`]).
pub fn main() -> ExitCode {
    if let Some(done) = hafleet_haproxy::sandbox::serve() {
        return done;
    }
    client::begin();
    places::tell_at_panics();
    hafleet_identity::install_default_provider();
    let cli = match help::parse() {
        Ok(cli) => cli,
        Err(error) => return misused(error),
    };
    let printer = Printer::new(cli.format());
    let outcome = match &cli.command {
        Command::Agent(args) if args.command.is_none() => {
            return commands::agent::run(args, printer);
        }
        _ => tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .map_err(|error| Failure::from(anyhow::Error::from(error)))
            .and_then(|runtime| runtime.block_on(ended(cli, printer))),
    };
    match outcome {
        Ok(code) => code,
        Err(failure) => {
            printer.failure(&failure);
            failure.exit.into()
        }
    }
}

/// Says what is wrong with the command line. For monitoring systems, 2 would mean that something is down.
fn misused(mut error: clap::Error) -> ExitCode {
    help::add_place(&mut error);
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    let words: Vec<_> = words.collect();
    if error.use_stderr() && words.iter().any(|word| print::within_line(word) != *word) {
        // Somebody else wrote it, and the error repeats it.
        print::ask(&error.to_string());
    } else {
        // Nothing is left to do when even standard error is closed.
        let _ = error.print();
    }
    let is_question = args::command_of(&words)
        .is_some_and(|command| ["check", "query", "wait"].contains(&command));
    match error.exit_code() {
        0 => ExitCode::SUCCESS,
        _ if is_question => ExitCode::from(hafleet_query::Standing::Unknown.exit_status()),
        _ => Exit::Invalid.into(),
    }
}

/// Questions and plans end with the exit status of their answers, other commands with that of what they did.
async fn ended(cli: Cli, printer: Printer) -> Result<ExitCode, Failure> {
    let target = &cli.target;
    match cli.command {
        Command::Check(args) => Ok(commands::questions::check(args, target, printer).await),
        Command::Query(args) => Ok(commands::questions::query(&args, target, printer).await),
        Command::Plan(args) => commands::plan::run(&args, target, printer).await,
        _ => Box::pin(run(cli, printer))
            .await
            .map(|()| ExitCode::SUCCESS),
    }
}

async fn run(cli: Cli, printer: Printer) -> Result<(), Failure> {
    let target = &cli.target;
    match cli.command {
        Command::Agent(AgentArgs { command: None, .. })
        | Command::Alias(_)
        | Command::Check(_)
        | Command::Query(_)
        | Command::Plan(_) => Ok(()),
        Command::Agent(AgentArgs {
            command: Some(AgentCommand::Vrrp(args)),
            ..
        }) => {
            let config = hafleet_agent::Config::load(&args.config).map_err(Failure::invalid)?;
            let ended = hafleet_agent::run_vrrp(&config).await;
            ended.map_err(|error| Failure::new(Exit::Failed, error))
        }
        Command::Demo(args) => Box::pin(demo::run(args, printer)).await,
        Command::Pki(command) => commands::pki::run(command, target, printer).await,
        Command::Status(args) => commands::status::status(&args, target, printer).await,
        Command::Explain(args) => commands::problems::run(&args, printer),
        Command::Node(NodeCommand::List) => commands::status::nodes(target, printer).await,
        Command::Node(NodeCommand::Show { node }) => {
            commands::node::show(node, target, printer).await
        }
        Command::Node(NodeCommand::Token(args)) => {
            commands::pki::run(args.into(), target, printer).await
        }
        Command::Node(NodeCommand::Drain {
            node,
            lasting,
            write,
            wait,
        }) => {
            let drain = commands::node_drain::Drain {
                node,
                lasting: lasting.lasting.0,
                write,
                wait,
            };
            commands::node_drain::drain(&drain, target, printer).await
        }
        Command::Node(NodeCommand::FollowFleet { node, consent }) => {
            commands::node::follow_fleet(node, consent, target, printer).await
        }
        Command::Node(NodeCommand::Reload { nodes, force_lists }) => {
            commands::node::reload(&nodes, force_lists, target, printer).await
        }
        Command::Node(NodeCommand::Leave(args)) => {
            commands::leave::leave(&args, target, printer).await
        }
        Command::Node(NodeCommand::Remove(args)) => {
            commands::leave::forget(&args, target, printer).await
        }
        Command::Node(NodeCommand::Undrain { node, write }) => {
            commands::node_drain::undrain(&node, &write, target, printer).await
        }
        Command::Server(command) => commands::server::run(command, target, printer).await,
        Command::Backend(command) => commands::edit::backend(command, target, printer).await,
        Command::File(command) => commands::file::run(command, target, printer).await,
        Command::Overrides(args) => match args.command {
            None | Some(OverridesCommand::List) => commands::overrides::run(target, printer).await,
        },
        Command::Block(args) => commands::blocks::run(args.into_command(), target, printer).await,
        Command::Apply(args) => commands::apply::apply(&args, target, printer).await,
        Command::Rollout(args) => commands::rollout::run(args.command, target, printer).await,
        Command::Spec(SpecCommand::Rollback { revision, write })
        | Command::Rollback { revision, write } => {
            commands::apply::rollback(revision, &write, target, printer).await
        }
        Command::Adopt(args) => Box::pin(commands::adopt::run(&args, target, printer)).await,
        Command::Init(args) => Box::pin(commands::init::run(&args, target, printer)).await,
        Command::Spec(SpecCommand::Conflicts(args)) => {
            commands::conflicts::run(args.command, target, printer).await
        }
        Command::Spec(SpecCommand::Import(args)) => commands::import::run(&args, printer),
        Command::Spec(SpecCommand::Check { files }) => {
            commands::check::check(&files, target, printer).await
        }
        Command::Spec(SpecCommand::Render(args)) => {
            commands::check::render(&args, target, printer).await
        }
        Command::Spec(command) => commands::spec::run(command, target, printer).await,
        Command::Certificate(command) => commands::certificate::run(command, target, printer).await,
        Command::Compat(CompatCommand::Elb(ElbCommand::Key(command))) => {
            commands::elb::run(command, target, printer).await
        }
        Command::Source(args) => commands::sources::run(args.command, target, printer).await,
        Command::Dns(args) => commands::dns::run(args.command, target, printer).await,
        Command::Support(args) => Box::pin(commands::support::run(&args, target, printer)).await,
        Command::Audit(args) => commands::audit::run(&args, target, printer).await,
        Command::Dashboard(args) => {
            Box::pin(commands::dashboard::run(&args, target, printer)).await
        }
        Command::Top(args) => Box::pin(commands::top::run(&args, target, printer)).await,
        Command::Route(args) => commands::route::run(&args, target, printer).await,
        Command::Compat(CompatCommand::Update(args)) => {
            let output = match &cli.output {
                Some(Output::To(file)) => Some(file.as_path()),
                _ => None,
            };
            let update = commands::update::run(&args, output, target.call_timeout(), printer);
            Box::pin(update).await
        }
        Command::Completions { shell } => commands::manual::completions(shell),
        Command::Man { dir } => commands::manual::man(dir.as_deref()),
    }
}
