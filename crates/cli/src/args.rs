//! The clap definition of the command line, from which the help, man pages and shell completions are generated.

mod aliases;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use hafleet_model::NodeId;

use self::aliases::Alias;
use crate::commands::adopt::args::AdoptArgs;
use crate::commands::args::{
    AgentArgs, ApplyArgs, AuditArgs, CertificateCommand, PlanArgs, SourcesCommand, StatusArgs,
    SupportArgs,
};
use crate::commands::backup::BackupArgs;
use crate::commands::backup::restore::RestoreArgs;
use crate::commands::blocks::BlocklistArgs;
use crate::commands::dashboard::DashboardArgs;
use crate::commands::dns_args::DnsArgs;
use crate::commands::elb::ElbCommand;
use crate::commands::events::EventsArgs;
use crate::commands::file::FileCommand;
use crate::commands::init::InitArgs;
use crate::commands::login::args::LoginArgs;
use crate::commands::maintenance::MaintenanceCommand;
use crate::commands::members_args::{LeaveArgs, RemoveNodeArgs};
use crate::commands::part::PartCommand;
use crate::commands::pki::args::{NodeTokenArgs, PkiCommand};
use crate::commands::problems::ExplainArgs;
use crate::commands::queries::args::{CheckArgs, QueryArgs};
use crate::commands::rollback::RollbackArgs;
use crate::commands::rollout::RolloutArgs;
use crate::commands::route::RouteArgs;
use crate::commands::server_args::{BackendCommand, OverrideExpiryArgs, ServerCommand};
use crate::commands::spec_args::SpecCommand;
use crate::commands::top::args::TopArgs;
use crate::commands::traffic::args::TailArgs;
use crate::commands::update::UpdateArgs;
use crate::options::{
    BasicWriteArgs, Expiry, Format, Output, OutputParser, Target, duration, expiry,
};
use crate::prompt::ConfirmArgs;

/// The text of `--version`, which lists the Cargo features that the binary lacks.
const VERSION: &str = match (cfg!(feature = "ec2"), cfg!(feature = "kubernetes")) {
    (true, true) => env!("CARGO_PKG_VERSION"),
    (true, false) => concat!(env!("CARGO_PKG_VERSION"), " (without kubernetes)"),
    (false, true) => concat!(env!("CARGO_PKG_VERSION"), " (without ec2)"),
    (false, false) => concat!(env!("CARGO_PKG_VERSION"), " (without ec2, kubernetes)"),
};

/// Manage a fleet of HAProxy load balancers.
#[derive(Debug, Parser)]
#[command(name = "hafleet", version = VERSION, propagate_version = true, after_help = EXIT_STATUS)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub command: Command,

    /// Connection options.
    #[command(flatten)]
    pub target: Target,

    /// Output format [default: table]
    #[arg(long, short, global = true, value_parser = OutputParser)]
    pub output: Option<Output>,
}

impl Cli {
    pub(crate) fn format(&self) -> Format {
        match self.output {
            Some(Output::Format(format)) => format,
            // These values are not general formats. `plan` handles Markdown and `compat update` handles a file name,
            // each by reading `self.output` directly.
            Some(Output::Markdown | Output::File(_)) | None => Format::Table,
        }
    }
}

const EXIT_STATUS: &str = "\
Exit status: 0 success, 1 failure, 2 usage error or invalid file, 3 rejected (revision conflict, no quorum), \
4 unreachable, timed out or outcome unknown. `check` and `query` use their own exit statuses, for monitoring systems.";

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a fleet on this machine, or join an existing fleet
    Init(InitArgs),
    /// Take over a running HAProxy with zero downtime
    Adopt(AdoptArgs),
    /// Run the agent that manages the local HAProxy
    Agent(AgentArgs),
    /// Run a demo fleet on this machine
    Demo(DemoArgs),
    /// Manage the fleet's CA and its node and user certificates
    #[command(subcommand)]
    Pki(PkiCommand),
    /// Sign in with OpenID Connect, as a user or a CI job
    Login(LoginArgs),
    /// Show the fleet's health, leader, spec and nodes
    Status(StatusArgs),
    /// Explain a problem reported by `status`, and how to fix it
    Explain(ExplainArgs),
    /// List, drain, reload and remove nodes
    #[command(subcommand)]
    Node(NodeCommand),
    /// List, add, change, drain and remove servers
    #[command(subcommand)]
    Server(ServerCommand),
    /// Serve the 503 page for a backend or host during planned work
    #[command(subcommand)]
    Maintenance(MaintenanceCommand),
    /// List and edit backends, and run rolling deployments
    #[command(subcommand)]
    Backend(BackendCommand),
    /// Manage the spec's files: maps, ACLs, Lua, error pages, CAs
    #[command(subcommand)]
    File(FileCommand),
    /// List overrides, such as drained nodes and servers
    #[command(alias = "override")]
    Overrides(OverridesArgs),
    /// Block client IPs or user agents on all load balancers
    Block(BlocklistArgs),
    /// Preview the changes that a spec would make on each node
    Plan(PlanArgs),
    /// Apply a spec or a team's part to the fleet
    Apply(ApplyArgs),
    /// Show, promote, pause, resume or abort a canary rollout
    Rollout(RolloutArgs),
    /// Roll back to an earlier revision of the spec
    Rollback(RollbackArgs),
    /// Print, validate, render, compare and import specs
    #[command(subcommand)]
    Spec(SpecCommand),
    /// List, print and remove the parts that teams have applied
    #[command(subcommand)]
    Part(PartCommand),
    /// Manage the TLS certificates served to clients
    #[command(subcommand)]
    Certificate(CertificateCommand),
    /// Manage ELB API keys, or update a standalone HAProxy from EC2
    #[command(subcommand)]
    Compat(CompatCommand),
    /// List service discovery sources and approve server removals
    #[command(alias = "sources")]
    Source(SourcesArgs),
    /// List and manage the fleet's DNS records
    Dns(DnsArgs),
    /// Show past problems, server failures, failovers and changes
    Events(EventsArgs),
    /// Show the audit log of changes and denied requests
    Audit(AuditArgs),
    /// Trace a request to its backend or to HAProxy's own response
    Route(RouteArgs),
    /// Run a Nagios-style check across all load balancers
    Check(CheckArgs),
    /// Evaluate a CEL expression across all load balancers
    Query(QueryArgs),
    /// Open the web dashboard in a browser
    Dashboard(DashboardArgs),
    /// Watch nodes, backends, servers and top clients in real time
    Top(TopArgs),
    /// Stream live requests, or show recent failed ones
    Tail(TailArgs),
    /// Create a support bundle for a bug report, without secrets
    Support(SupportArgs),
    /// Save the fleet's state to a file, with its secrets encrypted
    Backup(BackupArgs),
    /// Restore a backup, and take over from the original fleet
    Restore(RestoreArgs),
    /// Generate a shell completion script
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Print the man page, or write a man page for each command
    #[command(hide = true)]
    Man {
        /// Write all man pages (hafleet.1, hafleet-apply.1, ...) to this directory
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// A command name from an earlier release. [`Cli::resolve_aliases`] replaces it before the command runs.
    #[command(flatten)]
    Alias(Alias),
}

#[derive(Debug, Subcommand)]
pub(crate) enum CompatCommand {
    /// Manage access keys for the AWS ELB-compatible API
    #[command(subcommand)]
    Elb(ElbCommand),
    /// Update a standalone HAProxy from EC2 security groups
    Update(Box<UpdateArgs>),
}

#[derive(Debug, Args)]
pub(crate) struct OverridesArgs {
    /// Defaults to `list`.
    #[command(subcommand)]
    pub command: Option<OverridesCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum OverridesCommand {
    /// List drained nodes, and server state and weight overrides [default]
    List,
}

#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Number of load balancers, on consecutive addresses from 127.0.0.11
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=20))]
    pub nodes: u8,
    /// Directory for the demo's files [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Exit after this time, such as 10m; `forever` runs until Ctrl-C
    #[arg(long = "for", value_parser = expiry, value_name = "DURATION", default_value = "forever")]
    pub run_for: Expiry,
    /// Spec to apply [default: a small built-in spec]
    #[arg(long, value_name = "FILE")]
    pub spec: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List nodes
    List,
    /// Show a node's details, including its HAProxy and recent reloads
    Show {
        /// Node name [default: the node you connect to]
        node: Option<NodeId>,
    },
    /// Create a single-use join token for `hafleet init --join HOST`
    Token(NodeTokenArgs),
    /// Remove a node from DNS and move its VIPs and Elastic IPs, which closes connections to them. Its HAProxy keeps serving
    Drain {
        /// Node name
        node: NodeId,
        /// The `--for` option.
        #[command(flatten)]
        expiry: OverrideExpiryArgs,
        #[command(flatten)]
        write: BasicWriteArgs,
        /// Wait until the node is safe to stop: out of DNS, with no client connections [default: 5m]
        #[arg(long, value_parser = duration, value_name = "DURATION", num_args = 0..=1, default_missing_value = "5m")]
        wait: Option<Duration>,
    },
    /// Remove a live node from the fleet. Its agent exits; its HAProxy keeps serving
    Leave(LeaveArgs),
    /// Remove a permanently lost node, so that it no longer counts toward the quorum
    #[command(alias = "forget")]
    Remove(RemoveNodeArgs),
    /// Discard a node's local configuration and return the node to the fleet's spec
    FollowFleet {
        /// Node name [default: the node you connect to]
        node: Option<NodeId>,
        /// The `--yes` option.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
    /// Reload HAProxy, one node at a time. Spec and file changes need no manual reload
    Reload {
        /// Nodes to reload [default: the node you connect to]
        nodes: Vec<NodeId>,
        /// Apply the nodes' deny lists in full, including entries that lock out all clients, a node or a trusted proxy
        #[arg(long)]
        force_lists: bool,
    },
    /// Return a drained node to service
    Undrain {
        /// Node name
        node: NodeId,
        #[command(flatten)]
        write: BasicWriteArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct SourcesArgs {
    /// Defaults to `list`.
    #[command(subcommand)]
    pub command: Option<SourcesCommand>,
}

/// Returns the name of the top-level command, even if clap rejects the command line. `arguments` starts with the
/// program name. The values of options are skipped, so `--endpoint check` is not mistaken for the command `check`.
pub(crate) fn top_level_command(arguments: &[String]) -> Option<&str> {
    let cli = Cli::command();
    let takes_value = |argument: &str| {
        let matches_argument = |option: &&clap::Arg| match argument.strip_prefix("--") {
            Some(name) => option.get_long() == Some(name),
            None => {
                option
                    .get_short()
                    .map(|short| format!("-{short}"))
                    .as_deref()
                    == Some(argument)
            }
        };
        let option = cli.get_arguments().find(matches_argument);
        option.is_some_and(|option| option.get_action().takes_values())
    };
    let mut arguments = arguments.iter().skip(1);
    while let Some(argument) = arguments.next() {
        if !argument.starts_with('-') {
            return Some(argument);
        }
        if takes_value(argument) {
            arguments.next();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn output_option_is_a_file_name_only_after_the_update_command() {
        let parse = |arguments: &[&str]| Cli::try_parse_from(arguments);
        let cli = parse(&["hafleet", "nodes", "--output", "json"]).unwrap();
        assert_eq!(cli.format(), Format::Json);
        // After `update`, the value is a file name, even if it is also the name of a format.
        let update = ["hafleet", "update", "--security-group", "a", "b"];
        let cli = parse(&[&update[..], &["--output", "json"]].concat()).unwrap();
        assert_eq!(cli.output, Some(Output::File("json".into())));
        assert_eq!(cli.format(), Format::Table);
        // Before `update`, the value is still a format.
        let cli = parse(&[&["hafleet", "-o", "json"], &update[1..]].concat()).unwrap();
        assert_eq!(cli.format(), Format::Json);
        // Other commands accept no file name.
        assert!(parse(&["hafleet", "nodes", "--output", "x.cfg"]).is_err());
    }

    #[test]
    fn option_values_and_positionals_are_not_mistaken_for_the_command() {
        let command = |line: &str| {
            let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
            top_level_command(&arguments).map(str::to_owned)
        };
        for (line, expected) in [
            ("hafleet node drain check --wrong", Some("node")),
            (
                "hafleet --endpoint check -o wait status --wrong",
                Some("status"),
            ),
            ("hafleet --endpoint=lb1 check upp", Some("check")),
            ("hafleet --wrong check up", Some("check")),
            ("hafleet --wrong", None),
        ] {
            assert_eq!(command(line).as_deref(), expected, "{line}");
        }
    }

    #[test]
    fn endpoint_option_is_repeatable() {
        let cli = Cli::parse_from(["hafleet", "--endpoint", "a:1", "--endpoint", "b", "nodes"]);
        assert_eq!(cli.target.endpoint, ["a:1", "b"]);
    }

    /// `tests/released` records the command lines that earlier releases accepted.
    #[test]
    fn released_command_lines_still_parse() {
        use clap::FromArgMatches as _;
        use clap::error::ErrorKind::{DisplayHelp, DisplayVersion};
        // The recorded list for 0.3.0 includes these two command lines by mistake. They lack a required argument, so
        // even 0.3.0 rejects them.
        const NEVER_ACCEPTED: [&str; 2] = ["certificate issuer put", "certificate renew"];
        let releases = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released");
        let releases = std::fs::read_dir(releases).unwrap().flatten();
        let mut rejected = Vec::new();
        let mut count = 0;
        // Building the command tree takes much longer than parsing a line.
        let mut command = Cli::command();
        for release in releases.filter(|entry| entry.path().is_dir()) {
            let lines = std::fs::read_to_string(release.path().join("command-line.txt")).unwrap();
            for line in lines.lines().filter(|line| !NEVER_ACCEPTED.contains(line)) {
                count += 1;
                let arguments = std::iter::once("hafleet").chain(line.split(' '));
                let matches = command.try_get_matches_from_mut(arguments);
                match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
                    Err(error) if !matches!(error.kind(), DisplayHelp | DisplayVersion) => {
                        rejected.push(format!("{line}\n{error}"));
                    }
                    _ => {}
                }
            }
        }
        assert!(count > 0, "no recorded releases were found");
        assert!(rejected.is_empty(), "{}", rejected.join("\n"));
    }
}
