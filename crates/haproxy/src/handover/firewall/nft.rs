//! The nftables rules that drop or queue SYNs while a new HAProxy replaces the old one. A rule matches only while its
//! port is in the set `armed`. *Arming* adds the ports to that set, and the kernel removes them after a timeout
//! (nft(8), "Sets").

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::{ARM_TTL, FirewallError, Target, run_command};

/// A per-node table in the `inet` family, which covers IPv4 and IPv6.
#[derive(Debug, Clone)]
pub(crate) struct NftTable {
    name: String,
    ports: BTreeSet<u16>,
}

impl NftTable {
    /// Atomically installs a table with unarmed rules for `sockets`. `chain` is the name that the node uses for its
    /// iptables chain. The table gets the same name in lowercase.
    pub(super) async fn install(
        chain: &str,
        target: Target,
        sockets: &[SocketAddr],
    ) -> Result<Self, FirewallError> {
        let name = table_name(chain);
        let rules: BTreeSet<_> = sockets.iter().map(|socket| rule(*socket, target)).collect();
        let rules: Vec<_> = rules.into_iter().collect();
        // The leading `add` and `delete` replace a table left by an earlier run.
        let script = format!(
            "add table inet {name}\ndelete table inet {name}\ntable inet {name} {{\n\
             set armed {{ type inet_service; flags timeout;\n }}\n\
             chain input {{\ntype filter hook input priority -10; policy accept;\n{}\n}}\n}}\n",
            rules.join("\n")
        );
        run_script(&script).await?;
        Ok(Self {
            name,
            ports: sockets.iter().map(SocketAddr::port).collect(),
        })
    }

    /// Makes the rules match for at most [`ARM_TTL`]. Re-arming is atomic, so the rules never stop matching in between.
    pub(super) async fn arm(&self) -> Result<(), FirewallError> {
        let name = &self.name;
        let elements = self.ports.iter();
        let elements: Vec<_> = elements
            .map(|port| format!("{port} timeout {}s", ARM_TTL.as_secs()))
            .collect();
        let add = match elements.as_slice() {
            [] => String::new(),
            elements => format!(
                "add element inet {name} armed {{ {}\n}}\n",
                elements.join(",\n")
            ),
        };
        run_script(&format!("flush set inet {name} armed\n{add}")).await
    }

    pub(super) async fn disarm(&self) -> Result<(), FirewallError> {
        run_script(&format!("flush set inet {} armed\n", self.name)).await
    }

    /// Removes the node's table and returns whether it is gone.
    pub(super) async fn remove(chain: &str) -> bool {
        let name = table_name(chain);
        // `add` first, so that `delete` succeeds if there is no table.
        match run_script(&format!(
            "add table inet {name}\ndelete table inet {name}\n"
        ))
        .await
        {
            Ok(()) => true,
            // If `nft` is not installed, it cannot have left rules.
            Err(FirewallError::Run { source, .. }) => source.kind() == std::io::ErrorKind::NotFound,
            Err(_) => false,
        }
    }
}

fn table_name(chain: &str) -> String {
    chain.to_ascii_lowercase()
}

fn rule(socket: SocketAddr, target: Target) -> String {
    let port = socket.port();
    let destination = match socket {
        // A wildcard IPv6 socket also accepts IPv4, so the rule matches both families.
        _ if socket.ip().is_unspecified() && socket.is_ipv6() => String::new(),
        SocketAddr::V4(_) if socket.ip().is_unspecified() => "meta nfproto ipv4 ".to_owned(),
        SocketAddr::V4(address) => format!("ip daddr {} ", address.ip()),
        SocketAddr::V6(address) => format!("ip6 daddr {} ", address.ip()),
    };
    let verdict = match target {
        Target::Drop => "drop".to_owned(),
        Target::Queue(number) => format!("queue num {number} bypass"),
    };
    format!(
        "{destination}tcp dport {port} tcp dport @armed tcp flags & (fin|syn|rst|ack) == syn {verdict}"
    )
}

async fn run_script(script: &str) -> Result<(), FirewallError> {
    run_command("nft", &["-f", "-"], script).await.map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_matches_address_families_of_socket() {
        let rule_for = |text: &str| rule(text.parse().unwrap(), Target::Drop);
        assert!(rule_for("[::]:80").starts_with("tcp dport 80 tcp dport @armed"));
        assert!(rule_for("0.0.0.0:80").starts_with("meta nfproto ipv4 tcp dport 80"));
        assert!(rule_for("192.0.2.1:80").starts_with("ip daddr 192.0.2.1 "));
        assert!(rule_for("[::1]:80").starts_with("ip6 daddr ::1 "));
        assert!(
            rule("[::1]:80".parse().unwrap(), Target::Queue(3)).ends_with("queue num 3 bypass")
        );
    }
}
