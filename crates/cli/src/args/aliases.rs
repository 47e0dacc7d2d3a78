//! Hidden top-level commands that keep the command names of earlier releases working.
//!
//! These commands have since become subcommands or options. A command that was only renamed has a clap `alias` instead.
//! Aliases print no deprecation warning, because cron jobs and monitoring systems treat unexpected output as a failure.

use std::time::Duration;

use clap::Subcommand;

use super::{Cli, Command, CompatCommand, NodeCommand};
use crate::commands::args::{
    AgentArgs, AgentCommand, AgentConfigArgs, CertificateCommand, RenderArgs, ServersArgs,
};
use crate::commands::blocks::{BlocklistArgs, BlocklistCommand, UnblockArgs};
use crate::commands::elb::ElbCommand;
use crate::commands::queries::args::{QueryArgs, WaitArgs};
use crate::commands::roll::args::RollArgs;
use crate::commands::server_args::{BackendCommand, ServerCommand};
use crate::commands::spec_args::SpecCommand;
use crate::commands::update::UpdateArgs;
use crate::options::BasicWriteArgs;

/// The time limit of `wait` without `--timeout`.
const DEFAULT_WAIT: Duration = Duration::from_secs(300);

#[derive(Debug, Subcommand)]
pub(crate) enum Alias {
    /// Alias for `node list`
    #[command(hide = true)]
    Nodes,
    /// Alias for `server list`
    #[command(hide = true)]
    Servers(ServersArgs),
    /// Alias for `block list`
    #[command(hide = true)]
    Blocks,
    /// Alias for `block remove`
    #[command(hide = true)]
    Unblock(UnblockArgs),
    /// Alias for `backend roll`
    #[command(hide = true)]
    Roll(RollArgs),
    /// Alias for `spec render`
    #[command(hide = true)]
    Render(RenderArgs),
    /// Alias for `query --wait`
    #[command(hide = true)]
    Wait(WaitArgs),
    /// Alias for `agent vrrp`
    #[command(hide = true)]
    Vrrp(AgentConfigArgs),
    /// Alias for `compat elb`
    #[command(subcommand, hide = true)]
    Elb(ElbCommand),
    /// Alias for `compat update`
    #[command(hide = true)]
    Update(Box<UpdateArgs>),
    /// Rotate the encryption key (moved to `certificate rotate-key`)
    #[command(subcommand, hide = true)]
    Secrets(SecretsCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum SecretsCommand {
    /// Alias for `certificate rotate-key`
    RotateKey {
        #[command(flatten)]
        write: BasicWriteArgs,
    },
}

impl Alias {
    /// Returns the command that this alias stands for. `timeout` is the global `--timeout`; only `wait` uses it here.
    fn resolve(self, timeout: Option<Duration>) -> Command {
        match self {
            Self::Nodes => Command::Node(NodeCommand::List),
            Self::Servers(args) => Command::Server(ServerCommand::List(args)),
            Self::Blocks => blocklist(BlocklistCommand::List),
            Self::Unblock(args) => blocklist(BlocklistCommand::Remove(args)),
            Self::Roll(args) => Command::Backend(BackendCommand::Roll(args)),
            Self::Render(args) => Command::Spec(SpecCommand::Render(args)),
            Self::Wait(args) => Command::Query(QueryArgs {
                expression: args.expression,
                exit_code: false,
                wait: Some(timeout.unwrap_or(DEFAULT_WAIT)),
                poll: args.poll,
                data_source: args.data_source,
            }),
            Self::Vrrp(args) => Command::Agent(AgentArgs {
                command: Some(AgentCommand::Vrrp(args)),
                config: crate::options::AGENT_CONFIG_PATH.into(),
                check: false,
            }),
            Self::Elb(command) => Command::Compat(CompatCommand::Elb(command)),
            Self::Update(args) => Command::Compat(CompatCommand::Update(args)),
            Self::Secrets(SecretsCommand::RotateKey { write }) => {
                Command::Certificate(CertificateCommand::RotateKey { write })
            }
        }
    }
}

fn blocklist(command: BlocklistCommand) -> Command {
    Command::Block(BlocklistArgs::from(command))
}

impl Cli {
    pub(crate) fn resolve_aliases(self) -> Self {
        let command = match self.command {
            Command::Alias(alias) => alias.resolve(self.target.timeout),
            command => command,
        };
        Self { command, ..self }
    }
}
