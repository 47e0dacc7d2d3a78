//! Temporary firewall rules that drop or queue SYNs during a *handover*, the switch from the old to the new HAProxy.
//!
//! Invariant I7: an agent that dies or hangs at any point never leaves a rule that blocks traffic. A rule matches only
//! while it is *armed*. The agent arms a rule by adding an entry to a kernel list, which the rule checks. The kernel
//! expires that entry after [`ARM_TTL`].
//!
//! Each node keeps its rules in its own iptables chain or nftables table. At startup, the agent removes any such chain
//! or table that an earlier run left behind. Nothing else in the firewall is read or changed.

mod nft;
mod recent;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::Duration;

use hafleet_model::{Digest, NodeId};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::binary::search_paths;

pub(super) use nft::NftTable;
pub(super) use recent::RecentRules;

/// How long the rules stay armed after the last call of [`Firewall::arm`]. The kernel enforces this limit.
pub(crate) const ARM_TTL: Duration = Duration::from_secs(2);

const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_STDERR_CHARS: usize = 500;
/// The start of the range of NFQUEUE numbers that hafleet uses. Other programs rarely use this range.
const QUEUE_RANGE_START: u16 = 0x6000;

/// The program that installs the firewall rules.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FirewallChoice {
    /// `iptables` and `ip6tables`, falling back to `nft` if they are missing or fail.
    #[default]
    Auto,
    /// `iptables` and `ip6tables`, which may be either the legacy or the nft variant.
    Iptables,
    /// `iptables-legacy` and `ip6tables-legacy`.
    IptablesLegacy,
    /// `iptables-nft` and `ip6tables-nft`.
    IptablesNft,
    Nft,
}

impl FirewallChoice {
    /// Returns the name used in the agent configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Iptables => "iptables",
            Self::IptablesLegacy => "iptables-legacy",
            Self::IptablesNft => "iptables-nft",
            Self::Nft => "nft",
        }
    }

    /// Returns the firewalls to try, best first.
    pub(crate) fn candidates(self) -> &'static [Self] {
        match self {
            Self::Auto => &[Self::Iptables, Self::Nft],
            Self::Iptables => &[Self::Iptables],
            Self::IptablesLegacy => &[Self::IptablesLegacy],
            Self::IptablesNft => &[Self::IptablesNft],
            Self::Nft => &[Self::Nft],
        }
    }

    /// Returns the programs for IPv4 and IPv6. They are the same for `nft`.
    fn programs(self) -> [&'static str; 2] {
        match self {
            Self::Auto | Self::Iptables => ["iptables", "ip6tables"],
            Self::IptablesLegacy => ["iptables-legacy", "ip6tables-legacy"],
            Self::IptablesNft => ["iptables-nft", "ip6tables-nft"],
            Self::Nft => ["nft", "nft"],
        }
    }

    /// Returns `None` if all programs of at least one candidate firewall are installed. Otherwise returns a missing
    /// program of the first candidate.
    pub(crate) fn missing_program(self) -> Option<&'static str> {
        let (preferred, fallbacks) = self.candidates().split_first()?;
        let missing = preferred.first_uninstalled_program()?;
        for fallback in fallbacks {
            let is_installed = fallback.first_uninstalled_program().is_none();
            if is_installed {
                return None;
            }
        }
        Some(missing)
    }

    fn first_uninstalled_program(self) -> Option<&'static str> {
        let is_installed = |name: &&str| search_paths(name).iter().any(|path| path.is_file());
        self.programs().into_iter().find(|name| !is_installed(name))
    }
}

/// The action of a rule on matching packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// Drops the packet. The client retransmits it after 1 s.
    Drop,
    /// Holds the packet in the NFQUEUE with this number. If no process is bound to that queue, the packet is accepted.
    Queue(u16),
}

#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    #[error("{program} could not be run")]
    Run {
        program: &'static str,
        source: io::Error,
    },
    #[error("{program} timed out after {} s", COMMAND_TIMEOUT.as_secs())]
    TimedOut { program: &'static str },
    #[error("{program} {arguments} failed: {stderr}")]
    Failed {
        program: &'static str,
        arguments: String,
        /// The start of the program's standard error.
        stderr: String,
        /// The exit code, or `None` if a signal killed the program.
        status: Option<i32>,
    },
    /// The iptables rules could not be armed or disarmed.
    #[error("{} could not be written", path.display())]
    Arm {
        /// The file in `/proc/net/xt_recent` through which the agent arms the rules.
        path: PathBuf,
        source: io::Error,
    },
    #[error("failed to bind an NFQUEUE for holding SYNs")]
    Queue(#[source] io::Error),
}

/// Returns the node's chain name. It fits iptables' limit of 28 characters and differs between nodes on one machine.
pub(crate) fn chain_name(node: &NodeId) -> String {
    format!("HAFLEET-{}", &node_id_hash(node)[..12])
}

/// Returns the first NFQUEUE number to try. It is derived from the hash in the chain name (see [`chain_name`]).
pub(crate) fn first_queue(chain: &str) -> u16 {
    // Three hex digits select one of 4096 numbers.
    let digits = chain.rsplit('-').next().and_then(|text| text.get(..3));
    let number = digits.and_then(|text| u16::from_str_radix(text, 16).ok());
    QUEUE_RANGE_START + number.unwrap_or(0)
}

fn node_id_hash(node: &NodeId) -> String {
    Digest::of(node.as_str().as_bytes()).to_string()
}

/// The rules of one handover. They exist from [`Firewall::install`] to [`Firewall::remove`] and have no effect unless
/// armed.
#[derive(Debug, Clone)]
pub(crate) enum Firewall {
    /// Rules for iptables, armed through the iptables module `recent`.
    Recent(RecentRules),
    Nft(NftTable),
}

impl Firewall {
    /// Installs unarmed rules for `sockets`. `kind` must be one of [`FirewallChoice::candidates`].
    pub(crate) async fn install(
        kind: FirewallChoice,
        chain: &str,
        target: Target,
        sockets: &[SocketAddr],
    ) -> Result<Self, FirewallError> {
        if kind == FirewallChoice::Nft {
            let table = NftTable::install(chain, target, sockets).await?;
            return Ok(Self::Nft(table));
        }
        let rules = RecentRules::install(kind.programs(), chain, target, sockets).await?;
        Ok(Self::Recent(rules))
    }

    /// Makes the rules match for at most [`ARM_TTL`]. Arming them again restarts that timer.
    pub(crate) async fn arm(&self) -> Result<(), FirewallError> {
        match self {
            Self::Recent(rules) => rules.arm(),
            Self::Nft(table) => table.arm().await,
        }
    }

    pub(crate) async fn disarm(&self) -> Result<(), FirewallError> {
        match self {
            Self::Recent(rules) => rules.disarm(),
            Self::Nft(table) => table.disarm().await,
        }
    }

    /// Removes the node's rules from the firewall `kind`, including rules that an earlier agent run left behind.
    /// Returns `true` if no rules remain.
    ///
    /// Removal can fail, for example while another program holds the xtables lock. That is harmless, because the
    /// remaining rules are unarmed and block nothing.
    pub(crate) async fn remove(kind: FirewallChoice, chain: &str) -> bool {
        match kind {
            FirewallChoice::Nft => NftTable::remove(chain).await,
            other => RecentRules::remove(other.programs(), chain).await,
        }
    }
}

async fn run_command(
    program: &'static str,
    arguments: &[&str],
    input: &str,
) -> Result<Output, FirewallError> {
    let run_error = |source| FirewallError::Run { program, source };
    let execution = async {
        let mut child = Command::new(program)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(run_error)?;
        if let Some(mut stdin) = child.stdin.take() {
            // Ignore write errors. If the program exits without reading its input, its standard error explains why.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
        child.wait_with_output().await.map_err(run_error)
    };
    let output = tokio::time::timeout(COMMAND_TIMEOUT, execution)
        .await
        .map_err(|_| FirewallError::TimedOut { program })??;
    if output.status.success() {
        return Ok(output);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(FirewallError::Failed {
        program,
        arguments: arguments.join(" "),
        stderr: stderr.trim().chars().take(MAX_STDERR_CHARS).collect(),
        status: output.status.code(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_name_is_valid_and_unique_per_node() {
        let long = NodeId::new("x".repeat(63)).unwrap();
        let other = NodeId::new("y").unwrap();
        assert!(chain_name(&long).len() <= 28);
        assert_ne!(chain_name(&long), chain_name(&other));
        assert!((0x6000..0x7000).contains(&first_queue(&chain_name(&long))));
    }
}
