//! The options of `node leave`, `node remove` and `spec conflicts`.

use std::time::Duration;

use clap::{Args, Subcommand};
use hafleet_model::{DocumentKind, NodeId, Revision};

use crate::options::duration;
use crate::prompt::ConfirmArgs;

/// Options of `node leave`.
#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    /// Node name [default: the node you connect to]
    pub node: Option<NodeId>,
    /// Do not wait for the node to be removed from DNS
    #[arg(long)]
    pub now: bool,
    /// Time to wait for the node's removal from DNS and, with --stop-haproxy, for clients to disconnect
    #[arg(long, value_parser = duration, value_name = "DURATION", default_value = "5m", num_args = 0..=1, default_missing_value = "5m", conflicts_with = "now")]
    pub wait: Duration,
    /// Also stop the node's HAProxy, and kill it if it is still running after 30 s
    #[arg(long)]
    pub stop_haproxy: bool,
    /// The `--yes` option.
    #[command(flatten)]
    pub consent: ConfirmArgs,
    #[command(flatten)]
    pub write: MemberArgs,
}

/// Options of `node remove`.
#[derive(Debug, Args)]
pub(crate) struct RemoveNodeArgs {
    /// Node name
    pub node: NodeId,
    #[command(flatten)]
    pub write: MemberArgs,
}

/// Options shared by all membership changes.
#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    /// Comment to record in the history
    #[arg(
        long,
        short = 'm',
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    pub comment: String,
    /// Proceed without a quorum. Dangerous during a network partition: the fleet may split in two, and one side loses its
    /// changes when they reconnect
    #[arg(long)]
    pub force_without_majority: bool,
}

/// Options of `spec conflicts`.
#[derive(Debug, Args)]
pub(crate) struct ConflictsArgs {
    /// Defaults to `list`.
    #[command(subcommand)]
    pub command: Option<ConflictsCommand>,
}

/// The commands of `spec conflicts`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConflictsCommand {
    /// List revisions lost in write conflicts [default]
    List,
    /// Dismiss a conflict, so that `status` no longer reports it
    Dismiss {
        /// Revision, as listed by `spec conflicts`, `overrides list`, `certificate list` or `block list`
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        revision: Option<Revision>,
        /// Dismiss all conflicts of the document
        #[arg(long)]
        all: bool,
        /// Document with the conflict: spec, overrides, secrets or blocks
        #[arg(long, default_value = "spec", value_name = "DOCUMENT")]
        document: DocumentKind,
        #[command(flatten)]
        write: crate::options::BasicWriteArgs,
    },
}
