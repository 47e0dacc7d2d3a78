//! Hitless reloads: moves traffic from the old HAProxy process to the new one without losing connections.
//!
//! The new process starts while the old one still runs. The agent verifies that the new process serves traffic, and
//! then soft-stops the old one (SIGUSR1, Management Guide, section 4). The [`Strategy`] determines what happens to
//! connections that arrive in between. `docs/src/how-it-works.md` lists each strategy's requirements and cost.
//!
//! The submodule `choose` selects the strategy. `capability` and `migrate` detect what the machine supports. `window`
//! briefly blocks SYNs, using `firewall` and `queue`. `soft_stop` stops the old process.
//!
//! | strategy | effect on a connection that arrives during the reload |
//! |---|---|
//! | `pass-fds` | none: both processes share the same sockets |
//! | `migrate` | the kernel moves it from the closing socket to the new process's socket |
//! | `hold-syn` | its SYN is queued in the kernel for some milliseconds |
//! | `drop-syn` | its SYN is dropped during a short window, and the client retransmits it after 1 s |
//! | `none` | it may be reset if it was in the old process's accept queue |

mod capability;
mod choose;
mod firewall;
mod migrate;
mod queue;
mod soft_stop;
mod window;

use std::fmt;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::files::FileError;

pub(crate) use capability::firewall_obstacle;
pub(crate) use choose::{HandoverObstacles, choose};
pub(crate) use firewall::{ARM_TTL, Firewall, chain_name};
pub use firewall::{FirewallChoice, FirewallError};
pub(crate) use migrate::{enable as enable_migration, obstacle as migration_obstacle};
pub(crate) use soft_stop::{close_sockets, settle_time};
pub(crate) use window::{SynAction, Window};

/// The longest wait for incomplete TCP handshakes to finish before the old sockets close. Firewall rules expire after
/// [`ARM_TTL`], so this wait must be shorter to leave time for the rest of the handover.
pub(crate) const MAX_SETTLE: Duration = Duration::from_millis(1_500);

/// The method by which the old process hands its listeners over to the new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Strategy {
    /// The new process receives the listening sockets from the old one over its runtime socket (`-x`).
    PassFds,
    /// The kernel moves pending connections from the closing sockets to the new process (`net.ipv4.tcp_migrate_req`).
    Migrate,
    /// SYNs are queued in the kernel (NFQUEUE) while the old process closes its sockets.
    HoldSyn,
    /// SYNs are dropped while the old process closes its sockets.
    DropSyn,
    /// The old process closes its sockets, and their pending connections are lost.
    None,
}

impl Strategy {
    /// Returns the name used in the agent configuration and in status output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::PassFds => "pass-fds",
            Self::Migrate => "migrate",
            Self::HoldSyn => "hold-syn",
            Self::DropSyn => "drop-syn",
            Self::None => "none",
        }
    }

    /// Returns what the strategy does with SYNs, or `None` if it does not use the firewall.
    pub(crate) fn syn_action(self) -> Option<SynAction> {
        match self {
            Self::HoldSyn => Some(SynAction::Hold),
            Self::DropSyn => Some(SynAction::Drop),
            Self::PassFds | Self::Migrate | Self::None => None,
        }
    }
}

impl fmt::Display for Strategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The `handover` setting. Every variant except `Auto` forces the [`Strategy`] of the same name, with no fallback.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HandoverChoice {
    /// Selects, at each reload, the best strategy that the machine and the running process support.
    #[default]
    Auto,
    PassFds,
    Migrate,
    HoldSyn,
    DropSyn,
    /// [`Strategy::None`], even if a better strategy is available.
    None,
}

impl HandoverChoice {
    pub(crate) fn strategy(self) -> Option<Strategy> {
        match self {
            Self::Auto => None,
            Self::PassFds => Some(Strategy::PassFds),
            Self::Migrate => Some(Strategy::Migrate),
            Self::HoldSyn => Some(Strategy::HoldSyn),
            Self::DropSyn => Some(Strategy::DropSyn),
            Self::None => Some(Strategy::None),
        }
    }
}

/// The strategy selected for one reload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelectedHandover {
    pub strategy: Strategy,
    /// The reason for the selection, as shown in status output.
    pub reason: String,
    /// Whether the old process must close its sockets before the new one can bind.
    pub stops_old_first: bool,
    /// Whether the kernel should migrate pending connections from closing sockets.
    pub migrates: bool,
}

impl fmt::Display for SelectedHandover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.strategy, self.reason)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    /// Nothing was changed. A retry will fail too, unless the machine or the configuration changes.
    #[error("handover = {requested} is configured but unavailable: {reason}")]
    Unavailable { requested: Strategy, reason: String },
    /// The firewall rejected the rules. A retry may succeed, because another program may have held the firewall's lock.
    #[error("the firewall could not be prepared")]
    Firewall(#[from] FirewallError),
    /// The marker file tells the next agent run to clean up any leftover firewall rules.
    #[error("the firewall was not changed because its marker file could not be written")]
    MarkerFile(#[source] FileError),
    #[error("net.ipv4.tcp_migrate_req could not be set")]
    Migrate(#[source] io::Error),
    /// The old process could not be signalled, so both processes are listening.
    #[error("failed to send the soft-stop signal to process {pid}")]
    Signal { pid: u32, source: io::Error },
}
