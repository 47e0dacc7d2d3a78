//! The command line: every command and option, as clap reads them and as the manual page and completions show them.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use hafleet_model::secrets::CertificateName;
use hafleet_model::spec::EXAMPLES;
use hafleet_model::{NodeId, Revision};

use crate::commands::adopt::args::AdoptArgs;
use crate::commands::blocks::{BlockArgs, UnblockArgs};
use crate::commands::dashboard::DashboardArgs;
use crate::commands::dns_args::DnsArgs;
use crate::commands::elb::ElbCommand;
use crate::commands::file::FileCommand;
use crate::commands::init::InitArgs;
use crate::commands::members_args::{ConflictsArgs, ForgetArgs, LeaveArgs};
use crate::commands::pki::args::{NodeTokenArgs, PkiCommand};
use crate::commands::problems::ExplainArgs;
use crate::commands::questions::args::{CheckArgs, QueryArgs, WaitArgs};
use crate::commands::roll::args::RollArgs;
use crate::commands::rollout::{RolloutArgs, TrialArgs, WavesArgs};
use crate::commands::route::RouteArgs;
use crate::commands::server_args::{BackendCommand, LastingArgs, ServerCommand};
use crate::commands::top::args::TopArgs;
use crate::commands::update::UpdateArgs;
use crate::options::{
    AGENT_FILE, Format, Output, OutputParser, SmallWriteArgs, Target, WriteArgs, duration,
};
use crate::question::Consent;

/// The text of `--version`, which also names a missing feature.
const VERSION: &str = match cfg!(feature = "ec2") {
    true => env!("CARGO_PKG_VERSION"),
    false => concat!(env!("CARGO_PKG_VERSION"), " (without ec2)"),
};

/// Run a fleet of HAProxy load balancers as one.
#[derive(Debug, Parser)]
#[command(name = "hafleet", version = VERSION, propagate_version = true, after_help = EXIT_STATUS)]
pub(crate) struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,

    /// Where and as whom.
    #[command(flatten)]
    pub target: Target,

    /// Output format [default: table]
    #[arg(long, short, global = true, value_parser = OutputParser)]
    pub output: Option<Output>,
}

impl Cli {
    /// How to print the answer.
    pub(crate) fn format(&self) -> Format {
        match self.output {
            Some(Output::As(format)) => format,
            Some(Output::To(_)) | None => Format::Table,
        }
    }
}

const EXIT_STATUS: &str = "\
Exit status: 0 done, 1 failed, 2 wrong usage or invalid file, 3 refused (revision conflict, no majority), \
4 unreachable or timed out. `check`, `query` and `wait` have their own, as monitoring systems expect.";

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set up this machine: start a new fleet, or join one
    Init(InitArgs),
    /// Take over the HAProxy that runs here, without an outage
    Adopt(AdoptArgs),
    /// Run the agent beside an HAProxy
    Agent(AgentArgs),
    /// Move the spec's addresses by keepalived, also while no agent runs
    Vrrp(VrrpArgs),
    /// Try it: start a whole fleet on this machine
    Demo(DemoArgs),
    /// Manage the fleet's CA, and certificates of nodes and people
    #[command(subcommand)]
    Pki(PkiCommand),
    /// Show the fleet: what is wrong, leader, spec and nodes
    Status(StatusArgs),
    /// Explain a problem that `status` names, and what to do
    Explain(ExplainArgs),
    /// List the nodes
    Nodes,
    /// Show, drain, reload or remove a node
    #[command(subcommand)]
    Node(NodeCommand),
    /// Add, change, drain and remove servers
    #[command(subcommand)]
    Server(ServerCommand),
    /// Add, change and remove backends
    #[command(subcommand)]
    Backend(BackendCommand),
    /// Manage files of the spec: maps, lists, Lua, error pages, CAs
    #[command(subcommand)]
    File(FileCommand),
    /// List servers with their state and last health check
    Servers(ServersArgs),
    /// List manual changes, such as drained nodes and servers
    Overrides,
    /// Refuse clients on all load balancers, within a second
    Block(BlockArgs),
    /// Undo a block
    Unblock(UnblockArgs),
    /// List blocked clients, and how many requests were refused
    Blocks,
    /// Show what a spec would change on each node
    Plan(PlanArgs),
    /// Apply a spec to the fleet
    Apply(ApplyArgs),
    /// Show, promote or abort the spec that `apply --canary` tries
    Rollout(RolloutArgs),
    /// Go back to an earlier revision of the spec
    Rollback {
        /// The revision [default: the one before the newest, after a question]
        revision: Option<Revision>,
        /// Conditions and comment.
        #[command(flatten)]
        write: WriteArgs,
    },
    /// Print, check, compare and convert specs
    #[command(subcommand)]
    Spec(SpecCommand),
    /// Manage the TLS certificates that clients see
    #[command(subcommand)]
    Certificate(CertificateCommand),
    /// Manage access keys for clients of AWS's Elastic Load Balancing
    #[command(subcommand)]
    Elb(ElbCommand),
    /// The earlier place of `certificate rotate-key`
    #[command(subcommand, hide = true)]
    Secrets(SecretsCommand),
    /// Show where servers are discovered, and approve removals
    Sources(SourcesArgs),
    /// Show and manage the DNS names of the fleet
    Dns(DnsArgs),
    /// Show who changed what, and who was denied
    Audit(AuditArgs),
    /// Show which backend gets a request, or what HAProxy answers
    Route(RouteArgs),
    /// Run a check over all load balancers, for monitoring
    Check(CheckArgs),
    /// Evaluate an expression over all load balancers
    Query(QueryArgs),
    /// Wait until an expression is true
    Wait(WaitArgs),
    /// Open the fleet in the browser
    Dashboard(DashboardArgs),
    /// Watch nodes, backends and servers live
    Top(TopArgs),
    /// Deploy or restart the servers of a backend, a few at a time
    Roll(RollArgs),
    /// Write a file for a bug report, without secrets
    Support(SupportArgs),
    /// Print the haproxy.cfg that a spec becomes
    Render(RenderArgs),
    /// Update one HAProxy from EC2 security groups
    Update(UpdateArgs),
    /// Print shell completions
    Completions {
        /// Which shell
        shell: clap_complete::Shell,
    },
    /// Print the manual page, or write one for each command
    Man {
        /// Write hafleet.1, hafleet-apply.1 and so on into this directory
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
}

/// Options of `agent`.
#[derive(Debug, Args)]
pub(crate) struct AgentArgs {
    /// The agent's configuration file
    #[arg(long, default_value = AGENT_FILE, value_name = "FILE")]
    pub config: PathBuf,
    /// Check the configuration and the machine, and exit
    #[arg(long)]
    pub check: bool,
}

/// Options of `vrrp`.
#[derive(Debug, Args)]
pub(crate) struct VrrpArgs {
    /// The agent's configuration file
    #[arg(long, default_value = AGENT_FILE, value_name = "FILE")]
    pub config: PathBuf,
}

/// Options of `demo`.
#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Number of load balancers, on 127.0.0.11 and the addresses after it
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=20))]
    pub nodes: u8,
    /// Directory for all files of the demo [default: a temporary one]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// End after this time [default: at Ctrl-C]
    #[arg(long = "for", value_parser = duration, value_name = "DURATION")]
    pub run_for: Option<Duration>,
    /// The spec to apply [default: a small one]
    #[arg(long, value_name = "FILE")]
    pub spec: Option<PathBuf>,
}

/// Options of `status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Update after each change, until Ctrl-C
    #[arg(long, short)]
    pub watch: bool,
}

/// Options of `servers`.
#[derive(Debug, Args)]
pub(crate) struct ServersArgs {
    /// Only those of this backend
    pub backend: Option<String>,
}

/// The commands of `node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Show one node in full: its HAProxy and its last reloads
    Show {
        /// The node [default: the one that answers]
        node: Option<NodeId>,
    },
    /// Create a token for one new machine, which then joins by `hafleet init --join HOST`
    Token(NodeTokenArgs),
    /// Take a node out of DNS, before you stop it. Its HAProxy keeps serving
    Drain {
        /// The node
        node: NodeId,
        /// For how long.
        #[command(flatten)]
        lasting: LastingArgs,
        /// Comment and conditions.
        #[command(flatten)]
        write: SmallWriteArgs,
        /// Wait until the machine can be stopped: DNS no longer names it, and no client is connected [default: 5m]
        #[arg(long, value_parser = duration, value_name = "DURATION", num_args = 0..=1, default_missing_value = "5m")]
        wait: Option<Duration>,
    },
    /// Remove a live node from the fleet. Its agent exits; its HAProxy keeps serving
    Leave(LeaveArgs),
    /// Remove a dead node that will not return. It no longer counts for majorities
    #[command(alias = "forget")]
    Remove(ForgetArgs),
    /// Remove a node's own configuration, so that it runs the fleet's spec again
    FollowFleet {
        /// The node [default: the one that answers]
        node: Option<NodeId>,
        /// Whether to ask.
        #[command(flatten)]
        consent: Consent,
    },
    /// Reload HAProxy on nodes, one after the other. Changed specs and files need no manual reload
    Reload {
        /// The nodes [default: the one that answers]
        nodes: Vec<NodeId>,
        /// Apply the nodes' deny lists in full, including entries that lock out all clients, a node or a trusted proxy
        #[arg(long)]
        force_lists: bool,
    },
    /// Undo a drain
    Undrain {
        /// The node
        node: NodeId,
        /// Comment and conditions.
        #[command(flatten)]
        write: SmallWriteArgs,
    },
}

/// Options of `plan`.
#[derive(Debug, Args)]
#[command(
    after_help = "Exit status with --exit-code: 0 no changes, 5 changes. 1 to 4 mean what they always do."
)]
pub(crate) struct PlanArgs {
    /// A spec (YAML or JSON) or a haproxy.cfg: one file, several, or a directory; - for standard input
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Exit with 5 if the spec differs from the fleet's
    #[arg(long)]
    pub exit_code: bool,
}

/// Options of `apply`.
#[derive(Debug, Args)]
#[command(
    after_help = "The spec is stored by a majority of the nodes, which then bring their HAProxies to it. The same text again changes \
                  nothing. With --wait it fails if a node refuses the spec, or if a changed backend has no server up any more; the spec \
                  stays, unless --rollback-on-failure is given. That option also watches for 10 s whether clients get errors."
)]
pub(crate) struct ApplyArgs {
    /// A spec (YAML or JSON) or a haproxy.cfg: one file, several, or a directory; - for standard input
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Where to try it first.
    #[command(flatten)]
    pub trial: TrialArgs,
    /// How it goes out in waves.
    #[command(flatten)]
    pub waves: WavesArgs,
    /// Do not ask whether requests take the ways that the spec's `tests` want
    #[arg(long)]
    pub without_tests: bool,
    /// Conditions and comment.
    #[command(flatten)]
    pub write: WriteArgs,
}

/// The commands of `spec`.
#[derive(Debug, Subcommand)]
pub(crate) enum SpecCommand {
    /// Print the spec, as it was written
    Get {
        /// The revision, such as 3.17 [default: the newest]
        revision: Option<Revision>,
        /// Write it into this directory, as spec.yaml, with the files that come with it. `apply` takes it from there
        #[arg(long, value_name = "DIR")]
        into: Option<PathBuf>,
    },
    /// List revisions and what was tried, newest first
    History {
        /// Maximum number
        #[arg(long, default_value_t = 20)]
        limit: u32,
    },
    /// Show the difference between two revisions
    Diff {
        /// The older one
        from: Revision,
        /// The newer one [default: the newest]
        to: Option<Revision>,
    },
    /// List revisions that lost in a conflict, or dismiss one
    Conflicts(ConflictsArgs),
    /// Show how long a revision took, step by step on each node
    Explain {
        /// The revision, such as 3.17 [default: the newest]
        revision: Option<Revision>,
    },
    /// The same as `rollback`
    Rollback {
        /// The revision [default: the one before the newest, after a question]
        revision: Option<Revision>,
        /// Conditions and comment.
        #[command(flatten)]
        write: WriteArgs,
    },
    /// Print the JSON Schema of a spec
    Schema,
    /// Print ten example specs, or one of them
    Examples {
        /// Which one, such as shop [default: all]
        #[arg(value_parser = PossibleValuesParser::new(EXAMPLES.map(|example| example.name)))]
        name: Option<String>,
    },
    /// Check a spec without applying it: on this machine, or on the fleet with --endpoint
    Check {
        /// A spec (YAML or JSON) or a haproxy.cfg: one file, several, or a directory; - for standard input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Convert a haproxy.cfg to a spec. Lines without a field in the spec are kept as raw text
    Import(ImportArgs),
}

/// Options of `spec import`.
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// The haproxy.cfg: one file, several, or a directory; - for standard input
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// The nodes' certificate directory (`certificate_dir` in agent.toml); certificates in it are named without it
    #[arg(long, value_name = "DIR", default_value = "/etc/hafleet/certificates")]
    pub certificate_dir: String,
    /// Do not copy maps, lists, Lua, error pages and CAs into the spec: each node keeps its own
    #[arg(long)]
    pub leave_files: bool,
}

/// The commands of `certificate`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertificateCommand {
    /// Add or replace a certificate. A replacement takes effect without a reload
    Put {
        /// The name that binds use, such as www.example.com.pem
        name: CertificateName,
        /// Certificate, chain and key, in any order: PEM, PKCS #12 (.pfx, .p12) or DER files; - for standard input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// File with the password of a PKCS #12 file in its first line
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
        /// Accept a certificate or chain that has expired or is not valid yet
        #[arg(long)]
        allow_expired: bool,
        /// Whether to ask.
        #[command(flatten)]
        consent: Consent,
        /// Conditions and comment.
        #[command(flatten)]
        write: SmallWriteArgs,
    },
    /// List certificates with their names, expiry, renewal and use
    List,
    /// Order a certificate of the spec's `certificates` at once, whenever it is due
    Renew {
        /// The certificate's name
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        name: Option<CertificateName>,
        /// Order all of them
        #[arg(long)]
        all: bool,
        /// Others may have the key: have the issuer revoke the present certificate once it is replaced
        #[arg(long)]
        revoke: bool,
    },
    /// Accounts at the issuers that the spec's `certificates` come from
    #[command(subcommand)]
    Issuer(CertificateIssuerCommand),
    /// Show a certificate with its chain, never its key
    Show {
        /// The certificate's name
        name: CertificateName,
    },
    /// Remove a certificate and its key
    Remove {
        /// The certificate's name
        name: CertificateName,
        /// Remove it even if the spec uses it. Binds then need a file of that name on each node
        #[arg(long)]
        force: bool,
        /// Whether to ask.
        #[command(flatten)]
        consent: Consent,
        /// Conditions and comment.
        #[command(flatten)]
        write: SmallWriteArgs,
    },
    /// Encrypt all certificates and keys with a new key, and change that of the accounts at issuers. Removed and revoked nodes cannot
    /// read what is written from then on
    RotateKey {
        /// Conditions and comment.
        #[command(flatten)]
        write: SmallWriteArgs,
    },
}

/// The commands of `certificate issuer`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertificateIssuerCommand {
    /// List the issuers that the fleet has accounts at
    List,
    /// Store what an issuer gave to you as its customer (external account binding), or an account key
    Put {
        /// The address of the issuer's directory, such as https://ca.example.com/acme/directory
        #[arg(value_name = "URL", required_unless_present = "account_key")]
        directory: Option<String>,
        /// The customer's key ID
        #[arg(long, value_name = "ID", requires = "hmac_key_file")]
        key_id: Option<String>,
        /// File with the customer's HMAC key in its first line
        #[arg(long, value_name = "FILE", requires = "key_id")]
        hmac_key_file: Option<PathBuf>,
        /// File with the private key of the accounts: P-256, PEM. Two fleets with the same names need the same one
        #[arg(long, value_name = "FILE")]
        account_key: Option<PathBuf>,
        /// Comment for the history
        #[arg(
            long,
            short = 'm',
            value_name = "TEXT",
            default_value = "",
            hide_default_value = true
        )]
        comment: String,
    },
}

/// The commands of `secrets`.
#[derive(Debug, Subcommand)]
pub(crate) enum SecretsCommand {
    /// The same as `certificate rotate-key`
    RotateKey {
        /// Conditions and comment.
        #[command(flatten)]
        write: SmallWriteArgs,
    },
}

/// Options of `sources`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct SourcesArgs {
    /// What to do, if not to show them.
    #[command(subcommand)]
    pub command: Option<SourcesCommand>,
}

/// The commands of `sources`.
#[derive(Debug, Subcommand)]
pub(crate) enum SourcesCommand {
    /// Approve removals of servers that are held back
    #[command(alias = "confirm")]
    Approve {
        /// The backend, or `services` for services from etcd
        backend: String,
        /// Whether to ask.
        #[command(flatten)]
        consent: Consent,
    },
}

/// Options of `audit`.
#[derive(Debug, Args)]
pub(crate) struct AuditArgs {
    /// Maximum number of records
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
    /// Only the records of the node that answers
    #[arg(long)]
    pub this_node: bool,
}

/// Options of `support`.
#[derive(Debug, Args)]
pub(crate) struct SupportArgs {
    /// The file to write [default: hafleet-support-FLEET-TIME.tar.gz here]
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// The file of this machine's agent
    #[arg(long, default_value = AGENT_FILE, value_name = "FILE")]
    pub config: PathBuf,
}

/// Options of `render`.
#[derive(Debug, Args)]
pub(crate) struct RenderArgs {
    /// A spec (YAML or JSON) or a haproxy.cfg: one file, several, or a directory; - for standard input
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Render for this node; without --endpoint only its name is used
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
    /// Without --endpoint: the address that `node` in a bind means
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    pub address: IpAddr,
    /// Without --endpoint: the node's certificate directory
    #[arg(long, value_name = "DIR", default_value = "/etc/hafleet/certificates")]
    pub certificate_dir: String,
}

/// The command in a command line that may be wrong, `words` with the program's name. Later words may be called as commands are.
pub(crate) fn command_of(words: &[String]) -> Option<&str> {
    let cli = Cli::command();
    let takes_value = |word: &str| {
        let is_it = |option: &&clap::Arg| match word.strip_prefix("--") {
            Some(name) => option.get_long() == Some(name),
            None => {
                option
                    .get_short()
                    .map(|short| format!("-{short}"))
                    .as_deref()
                    == Some(word)
            }
        };
        let option = cli.get_arguments().find(is_it);
        option.is_some_and(|option| option.get_action().takes_values())
    };
    let mut words = words.iter().skip(1);
    while let Some(word) = words.next() {
        if !word.starts_with('-') {
            return Some(word);
        }
        if takes_value(word) {
            words.next();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn output_is_the_file_of_an_update_and_else_the_format() {
        let parse = |words: &[&str]| Cli::try_parse_from(words);
        let cli = parse(&["hafleet", "nodes", "--output", "json"]).unwrap();
        assert_eq!(cli.format(), Format::Json);
        let update = ["hafleet", "update", "--security-group", "a", "b"];
        let cli = parse(&[&update[..], &["--output", "json"]].concat()).unwrap();
        assert_eq!(cli.output, Some(Output::To("json".into())));
        assert_eq!(cli.format(), Format::Table);
        let cli = parse(&[&["hafleet", "-o", "json"], &update[1..]].concat()).unwrap();
        assert_eq!(cli.format(), Format::Json);
        assert!(parse(&["hafleet", "nodes", "--output", "x.cfg"]).is_err());
    }

    #[test]
    fn a_node_may_be_called_as_a_command_is() {
        let command = |line: &str| {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            command_of(&words).map(str::to_owned)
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
    fn endpoints_repeat() {
        let cli = Cli::parse_from(["hafleet", "--endpoint", "a:1", "--endpoint", "b", "nodes"]);
        assert_eq!(cli.target.endpoint, ["a:1", "b"]);
    }

    /// `tests/released` has the command lines that earlier releases took.
    #[test]
    fn every_released_command_line_is_still_taken() {
        use clap::error::ErrorKind::{DisplayHelp, DisplayVersion};
        // The recording of 0.3.0 has these two lines without a required argument, although 0.3.0 rejects them too.
        const NEVER_ACCEPTED: [&str; 2] = ["certificate issuer put", "certificate renew"];
        let releases = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released");
        let releases = std::fs::read_dir(releases).unwrap().flatten();
        let mut refused = Vec::new();
        let mut count = 0;
        for release in releases.filter(|entry| entry.path().is_dir()) {
            let lines = std::fs::read_to_string(release.path().join("command-line.txt")).unwrap();
            for line in lines.lines().filter(|line| !NEVER_ACCEPTED.contains(line)) {
                count += 1;
                let words = std::iter::once("hafleet").chain(line.split(' '));
                match Cli::try_parse_from(words) {
                    Err(error) if !matches!(error.kind(), DisplayHelp | DisplayVersion) => {
                        refused.push(format!("{line}\n{error}"));
                    }
                    _ => {}
                }
            }
        }
        assert!(count > 0, "no release is kept");
        assert!(refused.is_empty(), "{}", refused.join("\n"));
    }
}
