//! The options of `hafleet dns`.

use clap::{Args, Subcommand};

use crate::prompt::ConfirmArgs;

#[derive(Debug, Args)]
pub(crate) struct DnsArgs {
    /// Defaults to `list`.
    #[command(subcommand)]
    pub command: Option<DnsCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DnsCommand {
    /// List the fleet's DNS records and the nodes that they point to [default]
    List,
    /// Preview pending DNS changes
    Plan,
    /// Take over a DNS name and replace its existing records
    Adopt {
        /// DNS name
        name: String,
        /// The `--yes` option.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
    /// Stop publishing DNS names and delete their records now. The names no longer resolve to the fleet
    Release {
        /// DNS names [default: all of the fleet's names in the spec's zones]
        names: Vec<String>,
        /// Release all names without confirmation
        #[arg(long, conflicts_with = "names")]
        all: bool,
        /// The `--yes` option.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
}
