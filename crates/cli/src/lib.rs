//! The `hafleet` binary: the agent's entry point and the CLI for the admin API.
//!
//! [`args`] defines the command line, and [`commands`] implements it. A command connects to an agent with a
//! [`client::Client`], writes its result through a [`print::Printer`], and reports errors as a [`failure::Failure`],
//! which carries the exit status.
//!
//! This crate contains no fleet logic. Commands use the gRPC API, with these exceptions:
//! - `pki` works on local files.
//! - `init`, `adopt` and parts of `support` work on the local machine.
//! - `agent` runs the daemon, and `demo` runs a local fleet.
//!
//! To process untrusted input, the binary starts a sandboxed copy of itself. That mode has no subcommand; see
//! [`hafleet_haproxy::sandbox`].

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
mod input;
mod layout;
mod manual;
mod options;
mod panic_hook;
mod print;
mod progress;
mod prompt;
mod session;
mod spec_file;
mod systemd;
mod times;

use std::process::ExitCode;

use hafleet_agent::Features;

use crate::args::{Cli, Command, CompatCommand, NodeCommand, OverridesCommand};
use crate::commands::args::{AgentArgs, AgentCommand};
use crate::commands::elb::ElbCommand;
use crate::commands::spec_args::SpecCommand;
use crate::failure::{Exit, Failure};
use crate::options::Output;
use crate::print::Printer;

/// The optional integrations in this build.
const FEATURES: Features = Features {
    #[cfg(feature = "ec2")]
    ec2: Some(hafleet_ec2::connect),
    #[cfg(not(feature = "ec2"))]
    ec2: None,
    #[cfg(feature = "kubernetes")]
    kubernetes: Some(hafleet_kubernetes::connect),
    #[cfg(not(feature = "kubernetes"))]
    kubernetes: None,
};

/// Runs the command line and returns its exit status.
///
/// The binary re-executes itself in two cases:
/// - To handle untrusted input without its privileges and secrets, the binary starts a sandboxed child. In that child,
///   this function only serves the sandbox request, and initialises nothing else.
/// - `hafleet agent` limits how much unused memory the allocator keeps. The allocator reads that limit from an
///   environment variable at startup, so the agent sets the variable and calls `exec` ([`hafleet_kit::memory`]).
pub fn main() -> ExitCode {
    if let Some(exit_code) = hafleet_haproxy::sandbox::serve() {
        return exit_code;
    }
    client::record_start_time();
    panic_hook::install();
    hafleet_identity::install_default_provider();
    let cli = match help::parse() {
        Ok(cli) => cli,
        Err(error) => return report_usage_error(error),
    };
    let printer = Printer::new(cli.format());
    let outcome = match &cli.command {
        // The daemon builds its own runtime.
        Command::Agent(args) if args.command.is_none() => {
            return commands::agent::run(args, printer);
        }
        _ => tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .map_err(|error| Failure::from(anyhow::Error::from(error)))
            .and_then(|runtime| runtime.block_on(run_with_exit_code(cli, printer))),
    };
    match outcome {
        Ok(code) => code,
        Err(failure) => {
            printer.print_failure(&failure);
            failure.exit.into()
        }
    }
}

/// Prints a clap error and returns its exit status. A usage error normally has status 2, but Nagios reads 2 as
/// CRITICAL. For the monitoring commands, a usage error therefore has the Nagios status UNKNOWN instead.
fn report_usage_error(mut error: clap::Error) -> ExitCode {
    help::suggest_nested_commands(&mut error);
    let arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
    let arguments: Vec<_> = arguments.collect();
    let has_control_chars = arguments
        .iter()
        .any(|argument| print::sanitize_line(argument) != *argument);
    if error.use_stderr() && has_control_chars {
        // The error may repeat an argument, so it must be sanitised.
        print::write_stderr(&error.to_string());
    } else {
        // A failure to write to stderr cannot be reported.
        let _ = error.print();
    }
    let is_monitoring_command = args::top_level_command(&arguments)
        .is_some_and(|command| ["check", "query", "wait"].contains(&command));
    match error.exit_code() {
        // clap also reports `--help` and `--version` as errors.
        0 => ExitCode::SUCCESS,
        _ if is_monitoring_command => {
            ExitCode::from(hafleet_query::CheckStatus::Unknown.exit_status())
        }
        _ => Exit::Invalid.into(),
    }
}

/// Runs a command and returns its exit status. For `check`, `query` and `plan`, the status also encodes the result.
async fn run_with_exit_code(cli: Cli, printer: Printer) -> Result<ExitCode, Failure> {
    let target = &cli.target;
    match cli.command {
        Command::Check(args) => Ok(commands::queries::check(args, target, printer).await),
        Command::Query(args) => Ok(commands::queries::query(&args, target, printer).await),
        Command::Plan(args) if cli.output == Some(Output::Markdown) => {
            commands::plan_comment::run(&args, target).await
        }
        Command::Plan(args) => commands::plan::run(&args, target, printer).await,
        _ => Box::pin(run(cli, printer))
            .await
            .map(|()| ExitCode::SUCCESS),
    }
}

/// Dispatches a command whose exit status depends only on whether it succeeds.
///
/// Large futures are boxed, which keeps this function's own future small.
async fn run(cli: Cli, printer: Printer) -> Result<(), Failure> {
    let target = &cli.target;
    match cli.command {
        // These commands never get here. `main` runs the agent, and `help::parse` replaces aliases.
        // `run_with_exit_code` runs `check`, `query` and `plan`.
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
            let result = hafleet_agent::run_vrrp(&config).await;
            result.map_err(|error| Failure::new(Exit::Failed, error))
        }
        Command::Agent(AgentArgs {
            command: Some(AgentCommand::ForgetFleet(args)),
            ..
        }) => commands::forget_fleet::run(&args.config, printer).await,
        Command::Demo(args) => Box::pin(demo::run(args, printer)).await,
        Command::Pki(command) => Box::pin(commands::pki::run(command, target, printer)).await,
        Command::Login(args) => Box::pin(commands::login::run(&args, target, printer)).await,
        Command::Status(args) => commands::status::status(&args, target, printer).await,
        Command::Explain(args) => commands::problems::run(&args, printer),
        Command::Node(NodeCommand::List) => commands::status::list_nodes(target, printer).await,
        Command::Node(NodeCommand::Show { node }) => {
            commands::node::show(node, target, printer).await
        }
        Command::Node(NodeCommand::Token(args)) => {
            Box::pin(commands::pki::run(args.into(), target, printer)).await
        }
        Command::Node(NodeCommand::Drain {
            node,
            expiry,
            write,
            wait,
        }) => {
            let drain = commands::node_drain::NodeDrainOptions {
                node,
                expires_in: expiry.expires_in(),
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
            commands::leave::remove_dead_node(&args, target, printer).await
        }
        Command::Node(NodeCommand::Undrain { node, write }) => {
            commands::node_drain::undrain(&node, &write, target, printer).await
        }
        Command::Server(command) => commands::server::run(command, target, printer).await,
        Command::Maintenance(command) => commands::maintenance::run(command, target, printer).await,
        Command::Backend(command) => commands::edit::run_backend(command, target, printer).await,
        Command::File(command) => commands::file::run(command, target, printer).await,
        Command::Part(command) => commands::part::run(command, target, printer).await,
        Command::Overrides(args) => match args.command {
            None | Some(OverridesCommand::List) => commands::overrides::run(target, printer).await,
        },
        Command::Block(args) => commands::blocks::run(args.into_command(), target, printer).await,
        Command::Apply(args) => commands::apply::apply(&args, target, printer).await,
        Command::Rollout(args) => commands::rollout::run(args.command, target, printer).await,
        Command::Spec(SpecCommand::Rollback(args)) | Command::Rollback(args) => {
            commands::rollback::run(&args, target, printer).await
        }
        Command::Adopt(args) => Box::pin(commands::adopt::run(&args, target, printer)).await,
        Command::Init(args) => Box::pin(commands::init::run(&args, target, printer)).await,
        Command::Spec(SpecCommand::Conflicts(args)) => {
            commands::conflicts::run(args.command, target, printer).await
        }
        Command::Spec(SpecCommand::Import(args)) => commands::import::run(&args, printer),
        Command::Spec(SpecCommand::Check { files }) => {
            commands::check::validate(&files, target, printer).await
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
        Command::Backup(args) => commands::backup::run(&args, target, printer).await,
        Command::Restore(args) => {
            Box::pin(commands::backup::restore::run(&args, target, printer)).await
        }
        Command::Events(args) => commands::events::run(&args, target, printer).await,
        Command::Audit(args) => commands::audit::run(&args, target, printer).await,
        Command::Dashboard(args) => {
            Box::pin(commands::dashboard::run(&args, target, printer)).await
        }
        Command::Tail(args) => Box::pin(commands::traffic::tail::run(&args, target, printer)).await,
        Command::Top(args) => Box::pin(commands::top::run(&args, target, printer)).await,
        Command::Route(args) => commands::route::run(&args, target, printer).await,
        Command::Compat(CompatCommand::Update(args)) => {
            let output = match &cli.output {
                Some(Output::File(file)) => Some(file.as_path()),
                _ => None,
            };
            let update = commands::update::run(&args, output, target.call_timeout(), printer);
            Box::pin(update).await
        }
        Command::Completions { shell } => manual::completions(shell),
        Command::Man { dir } => manual::man(dir.as_deref()),
    }
}
