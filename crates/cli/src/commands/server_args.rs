//! Arguments of `hafleet server` and `hafleet backend`.

use std::time::Duration;

use clap::{Args, Subcommand};
use hafleet_model::overrides::ServerPath;

use super::roll::args::RollArgs;
use crate::commands::args::ServersArgs;
use crate::options::{BasicWriteArgs, EditArgs, Expiry, duration, expiry};
use crate::prompt::ConfirmArgs;

/// The commands of `server`.
#[derive(Debug, Subcommand)]
pub(crate) enum ServerCommand {
    /// List servers with their state and last health check
    List(ServersArgs),
    /// Add a server to the spec
    Add(ServerEditArgs),
    /// Change a server in the spec
    Set(ServerEditArgs),
    /// Remove a server from the spec
    Remove {
        /// BACKEND/SERVER
        server: ServerPath,
        /// Write options.
        #[command(flatten)]
        write: EditArgs,
    },
    /// Drain a server: existing sessions continue, but it receives no new clients
    Drain(ServerStateArgs),
    /// Put a server into maintenance mode, which stops traffic and health checks
    Maint(ServerStateArgs),
    /// Return a server to service after `drain` or `maint`
    #[command(visible_alias = "undrain")]
    Ready {
        /// BACKEND/SERVER
        server: ServerPath,
        /// Write options.
        #[command(flatten)]
        write: BasicWriteArgs,
        /// Wait options.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Override a server's weight, or clear the override
    Weight {
        /// BACKEND/SERVER
        server: ServerPath,
        /// Weight from 0 to 256 [default: clear the override]
        #[arg(value_parser = clap::value_parser!(u16).range(0..=256))]
        weight: Option<u16>,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
        /// Expiry options.
        #[command(flatten)]
        expiry: OverrideExpiryArgs,
        /// Write options.
        #[command(flatten)]
        write: BasicWriteArgs,
        /// Wait options.
        #[command(flatten)]
        wait: WaitArgs,
    },
}

/// Options of `server add` and `server set`.
#[derive(Debug, Args)]
#[command(
    after_help = "The rest of the spec, including comments, is preserved. The command is idempotent."
)]
pub(crate) struct ServerEditArgs {
    /// BACKEND/SERVER
    pub server: ServerPath,
    /// ADDRESS:PORT and spec fields, such as weight=50 or backup=true. `add` needs none if SERVER is ADDRESS:PORT
    #[arg(value_name = "FIELD")]
    pub fields: Vec<String>,
    /// Write options.
    #[command(flatten)]
    pub write: EditArgs,
}

/// The commands of `backend`.
#[derive(Debug, Subcommand)]
pub(crate) enum BackendCommand {
    /// List backends with their state and the number of servers that are up
    List,
    /// Add a backend to the spec. Use `server add` to add its servers
    Add {
        /// Backend name
        backend: String,
        /// Spec fields, such as balance=leastconn or mode=tcp
        #[arg(value_name = "FIELD")]
        fields: Vec<String>,
        /// Write options.
        #[command(flatten)]
        write: EditArgs,
    },
    /// Change a backend in the spec
    Set {
        /// Backend name
        backend: String,
        /// Spec fields, such as balance=leastconn or mode=tcp
        #[arg(required = true, value_name = "FIELD")]
        fields: Vec<String>,
        /// Write options.
        #[command(flatten)]
        write: EditArgs,
    },
    /// Remove a backend and its servers from the spec
    Remove {
        /// Backend name
        backend: String,
        /// Write options.
        #[command(flatten)]
        write: EditArgs,
    },
    /// Run a rolling deployment or restart of a backend's servers
    Roll(RollArgs),
}

/// Options of `server drain` and `server maint`.
#[derive(Debug, Args)]
pub(crate) struct ServerStateArgs {
    /// BACKEND/SERVER
    pub server: ServerPath,
    /// Confirmation options.
    #[command(flatten)]
    pub consent: ConfirmArgs,
    /// Expiry options.
    #[command(flatten)]
    pub expiry: OverrideExpiryArgs,
    /// Write options.
    #[command(flatten)]
    pub write: BasicWriteArgs,
    /// Wait options.
    #[command(flatten)]
    pub wait: WaitArgs,
}

/// The expiry option of an override.
#[derive(Debug, Args)]
pub(crate) struct OverrideExpiryArgs {
    /// Expire the override after this time, such as 2h or 7d; `forever` keeps it indefinitely
    #[arg(long = "for", value_parser = expiry, value_name = "DURATION", default_value = "forever")]
    ttl: Expiry,
}

impl OverrideExpiryArgs {
    /// Returns the time until the override expires, or `None` if it never expires.
    pub(crate) fn expires_in(&self) -> Option<Duration> {
        self.ttl.0
    }
}

/// The `--wait` option of an override.
#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Wait until HAProxy has applied the change on every live node [default: 30s]
    #[arg(long, value_parser = duration, value_name = "DURATION", num_args = 0..=1, default_missing_value = "30s")]
    pub wait: Option<Duration>,
}
