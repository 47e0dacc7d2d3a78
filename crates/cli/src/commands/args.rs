//! The options and subcommands of the commands that have no such module of their own.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use hafleet_api::v1;
use hafleet_model::NodeId;
use hafleet_model::secrets::CertificateName;

use crate::options::{AGENT_CONFIG_PATH, BasicWriteArgs, WriteArgs, canary_expiry};
use crate::prompt::ConfirmArgs;
use crate::spec_file::InputArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum AgentCommand {
    /// Run VIP failover with keepalived, independently of the agent
    Vrrp(AgentConfigArgs),
    /// Let a node that has lost its data found a new fleet, instead of waiting for its former peers
    ForgetFleet(AgentConfigArgs),
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct AgentArgs {
    /// The command to run instead of the agent.
    #[command(subcommand)]
    pub command: Option<AgentCommand>,
    /// Agent configuration file
    #[arg(long, default_value = AGENT_CONFIG_PATH, value_name = "FILE")]
    pub config: PathBuf,
    /// Validate the configuration and this machine's setup, then exit
    #[arg(long)]
    pub check: bool,
}

/// Options of the subcommands of `agent`.
#[derive(Debug, Args)]
pub(crate) struct AgentConfigArgs {
    /// Agent configuration file
    #[arg(long, default_value = AGENT_CONFIG_PATH, value_name = "FILE")]
    pub config: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Refresh after each change, until Ctrl-C
    #[arg(long, short)]
    pub watch: bool,
}

/// Options of `server list`.
#[derive(Debug, Args)]
pub(crate) struct ServersArgs {
    /// List only this backend's servers
    pub backend: Option<String>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Exit status with --exit-code: 0 no changes, 5 changes pending. Statuses 1 to 4 have their usual meanings."
)]
pub(crate) struct PlanArgs {
    #[command(flatten)]
    pub input: InputArgs,
    /// Exit with status 5 if the spec differs from the fleet's spec
    #[arg(long)]
    pub exit_code: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "A quorum of nodes stores the spec, then each node applies it to its HAProxy. Reapplying an identical spec changes \
                  nothing. With --wait, the command fails if a node rejects the spec or a changed backend has no servers left up. The spec \
                  stays applied unless you pass --rollback-on-failure, which also waits for 10 to 30 s of traffic analysis."
)]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    pub input: InputArgs,
    #[command(flatten)]
    pub canary: CanaryArgs,
    /// Rollout options.
    #[command(flatten)]
    pub waves: WavesArgs,
    /// Skip the spec's routing tests
    #[arg(long)]
    pub without_tests: bool,
    #[command(flatten)]
    pub write: WriteArgs,
}

/// Options of `spec import`.
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// A haproxy.cfg (one or more files, or a directory), a spec with `haproxy_cfg`, or - for standard input
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Certificate directory on the nodes (`certificate_dir` in agent.toml). This prefix is stripped from certificate paths
    #[arg(long, value_name = "DIR", default_value = "/etc/hafleet/certificates")]
    pub certificate_dir: String,
    /// Keep maps, ACLs, Lua, error pages and CAs on each node instead of copying them into the spec
    #[arg(long)]
    pub leave_files: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertificateCommand {
    /// Add or replace a certificate. A replacement takes effect without a reload
    Put {
        /// Certificate name used in binds, such as www.example.com.pem
        name: CertificateName,
        /// Certificate, chain and key, in any order: PEM, PKCS #12 (.pfx, .p12) or DER files; - for standard input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Read the PKCS #12 password from the first line of this file
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
        /// Accept a certificate or chain that has expired or is not yet valid
        #[arg(long)]
        allow_expired: bool,
        /// The `--yes` option.
        #[command(flatten)]
        consent: ConfirmArgs,
        #[command(flatten)]
        write: BasicWriteArgs,
    },
    /// List certificates with their domains, expiry, renewal status and usage
    List,
    /// Renew an ACME certificate from the spec's `certificates` now, even if it is not due
    Renew {
        /// Certificate name
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        name: Option<CertificateName>,
        /// Renew all ACME certificates
        #[arg(long)]
        all: bool,
        /// Revoke the current certificate once it is replaced. Use this if its key may be compromised
        #[arg(long)]
        revoke: bool,
    },
    /// Manage accounts with the ACME CAs that issue the spec's `certificates`
    #[command(name = "issuer", subcommand)]
    AcmeCa(AcmeCaCommand),
    /// Show a certificate and its chain. The private key is never shown
    Show {
        /// Certificate name
        name: CertificateName,
    },
    /// Remove a certificate and its key
    Remove {
        /// Certificate name
        name: CertificateName,
        /// Remove the certificate even if the spec uses it. Binds then need a file with that name on each node
        #[arg(long)]
        force: bool,
        /// The `--yes` option.
        #[command(flatten)]
        consent: ConfirmArgs,
        #[command(flatten)]
        write: BasicWriteArgs,
    },
    /// Re-encrypt all certificates and keys with a new key, and rotate the ACME account key. Removed and revoked nodes cannot
    /// decrypt later writes
    RotateKey {
        #[command(flatten)]
        write: BasicWriteArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum AcmeCaCommand {
    /// List the ACME CAs where the fleet has an account
    List,
    /// Store external account binding (EAB) credentials or an ACME account key
    Put {
        /// ACME directory URL, such as https://ca.example.com/acme/directory
        #[arg(value_name = "URL", required_unless_present = "account_key")]
        directory: Option<String>,
        /// EAB key ID
        #[arg(long, value_name = "ID", requires = "hmac_key_file")]
        key_id: Option<String>,
        /// Read the EAB HMAC key from the first line of this file
        #[arg(long, value_name = "FILE", requires = "key_id")]
        hmac_key_file: Option<PathBuf>,
        /// File with the ACME account key (P-256, PEM). Fleets that use HTTP-01 for the same domains must share this key
        #[arg(long, value_name = "FILE")]
        account_key: Option<PathBuf>,
        /// Comment to record in the history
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

#[derive(Debug, Subcommand)]
pub(crate) enum SourcesCommand {
    /// List sources, their errors and deferred server removals [default]
    List,
    /// Approve deferred server removals
    #[command(alias = "confirm")]
    Approve {
        /// Backend name, or `services` for services discovered from etcd
        backend: String,
        /// The `--yes` option.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct AuditArgs {
    /// Maximum number of records
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
    /// Show only the records of the node you connect to
    #[arg(long)]
    pub this_node: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SupportArgs {
    /// Output file [default: ./hafleet-support-FLEET-TIME.tar.gz]
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Agent configuration file
    #[arg(long, default_value = AGENT_CONFIG_PATH, value_name = "FILE")]
    pub config: PathBuf,
}

/// Options of `spec render`.
#[derive(Debug, Args)]
pub(crate) struct RenderArgs {
    /// A spec (YAML or JSON), a spec directory, a haproxy.cfg (one or more files, or a directory), or - for standard input
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Render for this node; without --endpoint only its name is used
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
    /// Without --endpoint: the address to substitute for `node` in binds
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    pub address: IpAddr,
    /// Without --endpoint: the node's certificate directory
    #[arg(long, value_name = "DIR", default_value = "/etc/hafleet/certificates")]
    pub certificate_dir: String,
}

/// Options of `apply` for a manual canary.
#[derive(Debug, Args)]
pub(crate) struct CanaryArgs {
    /// Apply only to the load balancer with the most affected traffic, until you run `rollout promote` or --for expires
    #[arg(long, group = "manual_canary", conflicts_with_all = ["force_without_majority", "rollback_on_failure", "require_pass", "accept", "explain"])]
    pub canary: bool,
    /// Apply only to these load balancers, as canaries
    #[arg(
        long, group = "manual_canary", value_delimiter = ',', value_name = "NODE",
        conflicts_with_all = ["force_without_majority", "rollback_on_failure", "require_pass", "accept", "explain"]
    )]
    pub nodes: Vec<NodeId>,
    /// With --canary or --nodes: revert to the fleet's spec automatically after this time [default: 1h]
    #[arg(long = "for", value_parser = canary_expiry, value_name = "DURATION", requires = "manual_canary")]
    pub expires_in: Option<Duration>,
}

impl CanaryArgs {
    pub(crate) fn is_requested(&self) -> bool {
        self.canary || !self.nodes.is_empty()
    }
}

/// Options of `apply` for fleets with `rollout`.
#[derive(Debug, Args)]
pub(crate) struct WavesArgs {
    /// Apply to all load balancers at once, even if the spec has `rollout`
    #[arg(long, conflicts_with_all = ["again", "replace", "manual_canary"])]
    pub now: bool,
    /// Apply even if this spec was just rolled back
    #[arg(long, conflicts_with = "manual_canary")]
    pub again: bool,
    /// Abort the rollout in progress. Without this option, --wait queues behind that rollout
    #[arg(long, conflicts_with = "manual_canary")]
    pub replace: bool,
    /// After queuing, apply even if this undoes changes made in the meantime
    #[arg(long, conflicts_with = "manual_canary")]
    pub overwrite: bool,
}

impl WavesArgs {
    pub(crate) fn add_to(&self, request: &mut v1::ApplySpecRequest, write: &WriteArgs) {
        // Tell the leader that this client understands a response that starts a rollout.
        request.can_follow = true;
        request.now = self.now;
        request.again = self.again;
        request.replace = self.replace;
        request.require_pass = write.require_pass;
        request.accept.clone_from(&write.accept);
    }
}
