//! The command line of `hafleet pki`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use hafleet_identity::certificate::Serial;
use hafleet_identity::{PersonName, Role};
use hafleet_model::{FleetName, NodeId};

use super::place::AuthorityArgs;
use crate::options::{duration, long_duration};
use crate::question::Consent;

/// The commands of `pki`.
#[derive(Debug, Subcommand)]
pub(crate) enum PkiCommand {
    /// Create the CA of a new fleet
    Init {
        /// The fleet's name
        #[arg(long)]
        fleet: FleetName,
        /// Output directory for ca.pem and ca-key.pem
        #[arg(long, default_value = "pki", value_name = "DIR")]
        dir: PathBuf,
    },
    /// Issue a certificate for a node or a person
    Issue(IssueArgs),
    /// List the users and nodes that agents have certified, and who admitted them
    List,
    /// Renew the certificate and key in a directory
    Renew(RenewArgs),
    /// Give the fleet an intermediate CA, with which nodes renew certificates and admit new nodes
    Issuer(IssuerArgs),
    /// Revoke the certificates of a node or a person, or single ones
    Revoke(RevokeArgs),
    /// Publish a revocation list that `revoke` has written
    PublishRevocations {
        /// The list [default: revocations.pem in the CA's directory]
        file: Option<PathBuf>,
        /// Whether to ask.
        #[command(flatten)]
        consent: Consent,
    },
    /// Manage join tokens, with which new nodes get certificates
    #[command(subcommand)]
    Token(TokenCommand),
    /// Get the certificate of this new node with a join token
    Join(JoinArgs),
    /// Show what a certificate says
    Show {
        /// A certificate (PEM), or a directory with a cert.pem or a ca.pem
        path: PathBuf,
    },
}

/// Options of `pki issue`.
#[derive(Debug, Args)]
pub(crate) struct IssueArgs {
    #[command(flatten)]
    pub authority: AuthorityArgs,
    /// For a node
    #[arg(
        long,
        value_name = "ID",
        required_unless_present = "person",
        conflicts_with = "person"
    )]
    pub node: Option<NodeId>,
    /// An address of the node, which peers check. Can be repeated
    #[arg(long, value_name = "IP", requires = "node")]
    pub address: Vec<IpAddr>,
    /// For a person or a program
    #[arg(long, value_name = "NAME", value_parser = |text: &str| PersonName::new(text))]
    pub person: Option<PersonName>,
    /// Their role: viewer, operator or admin
    #[arg(long, default_value = "viewer", conflicts_with = "node")]
    pub role: Role,
    /// Validity. This does not limit access: the certificate is renewed while it is in use, until you revoke it
    #[arg(long, default_value = "365d", value_parser = long_duration, value_name = "DURATION")]
    pub valid_for: Duration,
    /// End the user's access after this time, such as 8h or 7d. The certificate is never renewed
    #[arg(long, value_parser = long_duration, value_name = "DURATION", conflicts_with_all = ["node", "valid_for"])]
    pub expires_in: Option<Duration>,
    /// Output directory for ca.pem, cert.pem and key.pem
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
}

impl IssueArgs {
    /// Returns the requested lifetime of the certificate.
    pub(super) fn lifetime(&self) -> Duration {
        self.expires_in.unwrap_or(self.valid_for)
    }
}

/// Options of `pki renew`.
#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    /// The directory with the ca.pem, cert.pem and key.pem to renew [default: your own]
    pub dir: Option<PathBuf>,
    #[command(flatten)]
    pub authority: AuthorityArgs,
    /// Validity of the new certificate
    #[arg(long, default_value = "365d", value_parser = long_duration, value_name = "DURATION")]
    pub valid_for: Duration,
}

/// Options of `pki issuer`.
#[derive(Debug, Args)]
pub(crate) struct IssuerArgs {
    #[command(flatten)]
    pub authority: AuthorityArgs,
    /// Replace the intermediate CA that the fleet has
    #[arg(long, conflicts_with = "node")]
    pub replace: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub consent: Consent,
    #[command(flatten)]
    pub single: SingleIssuerArgs,
}

/// Options of `pki issuer` for a single node.
#[derive(Debug, Args)]
pub(crate) struct SingleIssuerArgs {
    /// Write one into files, for this node only, that certifies nodes only
    #[arg(long, value_name = "ID", requires = "out")]
    pub node: Option<NodeId>,
    /// With --node: validity. The certificates that it issues expire no later
    #[arg(long, default_value = "90d", value_parser = long_duration, value_name = "DURATION")]
    pub valid_for: Duration,
    /// With --node: output directory for issuer.pem and issuer-key.pem
    #[arg(long, value_name = "DIR", requires = "node")]
    pub out: Option<PathBuf>,
}

/// Options of `pki revoke`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("whom").required(true).multiple(true))]
pub(crate) struct RevokeArgs {
    // The list of revoked certificates is kept in its directory, too.
    #[command(flatten)]
    pub authority: AuthorityArgs,
    /// Revoke all current certificates of this node. Can be repeated
    #[arg(long, value_name = "ID", group = "whom")]
    pub node: Vec<NodeId>,
    /// Revoke all current certificates of this person. Can be repeated
    #[arg(long, value_name = "NAME", value_parser = |text: &str| PersonName::new(text), group = "whom")]
    pub person: Vec<PersonName>,
    /// Revoke this node's intermediate CA, and every node that it has certified. Can be repeated
    #[arg(long, value_name = "ID", group = "whom")]
    pub issuer: Vec<NodeId>,
    /// Revoke the certificate with this serial number. Can be repeated
    #[arg(long, value_name = "HEX", group = "whom")]
    pub serial: Vec<Serial>,
    /// Revoke the certificate in this file. Can be repeated
    #[arg(long, value_name = "FILE", group = "whom")]
    pub certificate: Vec<PathBuf>,
    /// Add them to the fleet's revocation list, too
    #[arg(long)]
    pub publish: bool,
    /// Accept names that neither the CA's directory nor the fleet knows
    #[arg(long)]
    pub force: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub consent: Consent,
}

impl RevokeArgs {
    /// Whether it names people alone, whom any agent can revoke.
    pub(super) fn is_of_people(&self) -> bool {
        self.node.is_empty()
            && self.issuer.is_empty()
            && self.serial.is_empty()
            && self.certificate.is_empty()
    }
}

/// The commands of `pki token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print it. Any machine that has it can join as the node
    Create {
        /// The node's name; it may exist already [default: any new name]
        #[arg(long, value_name = "ID")]
        node: Option<NodeId>,
        /// An address for the certificate. Can be repeated [default: the one from which the node calls]
        #[arg(long, value_name = "IP")]
        address: Vec<IpAddr>,
        /// Validity, at most a day
        #[arg(long = "for", default_value = "15m", value_parser = duration, value_name = "DURATION")]
        lasting: Duration,
        /// The node whose intermediate CA is used [default: any]
        #[arg(long, value_name = "ID")]
        issuer: Option<NodeId>,
        /// Write the token to this file, readable by its owner only
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// List valid tokens, and those that were used or expired within the last day
    List,
    /// Revoke a token
    Remove {
        /// The token's id, as shown by `list`
        id: String,
    },
}

/// Options of `node token`.
#[derive(Debug, Args)]
pub(crate) struct NodeTokenArgs {
    /// The node's name; it may exist already [default: any new name]
    pub node: Option<NodeId>,
    /// Validity, at most a day
    #[arg(long = "for", default_value = "15m", value_parser = duration, value_name = "DURATION")]
    pub lasting: Duration,
    /// Write the token to this file, readable by its owner only
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

impl From<NodeTokenArgs> for PkiCommand {
    fn from(args: NodeTokenArgs) -> Self {
        Self::Token(TokenCommand::Create {
            node: args.node,
            address: Vec::new(),
            lasting: args.lasting,
            issuer: None,
            out: args.out,
        })
    }
}

/// Options of `pki join`.
#[derive(Debug, Args)]
#[command(
    after_help = "The token cannot be an argument, because all users of a machine can see the arguments of its processes."
)]
pub(crate) struct JoinArgs {
    /// File with the token; - for standard input [default: $HAFLEET_JOIN_TOKEN]
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// This node's name, if the token has none
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
    /// An address for the certificate. Can be repeated [default: the one from which the call comes]
    #[arg(long, value_name = "IP")]
    pub address: Vec<IpAddr>,
    /// The address of the node that issues it [default: the one in the token]
    #[arg(long, value_name = "HOST:PORT")]
    pub issuer: Option<String>,
    /// Output directory for ca.pem, cert.pem and key.pem
    #[arg(long, default_value = "/etc/hafleet/identity", value_name = "DIR")]
    pub out: PathBuf,
}
