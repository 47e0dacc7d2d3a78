//! The iptables rules that drop or queue SYNs during a reload.
//!
//! The iptables module `recent` keeps *lists* of timestamped addresses (iptables-extensions(8)). Each rule refers to a
//! list, and matches only while that list has a fresh entry. To *arm* the rules is to write that entry through
//! `/proc/net/xt_recent`, which takes only microseconds.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use hafleet_kit::file;

use super::{ARM_TTL, FirewallError, Target, run_command};

/// How long iptables waits for the xtables lock if another program holds it.
const LOCK_WAIT_SECS: &str = "3";

#[derive(Debug, Clone)]
pub(crate) struct RecentRules {
    chain: String,
    /// The address families that have rules.
    families: Vec<Family>,
}

/// The iptables program and list settings of one address family, IPv4 or IPv6.
#[derive(Debug, Clone, Copy)]
struct Family {
    program: &'static str,
    /// Distinguishes the IPv4 and IPv6 lists, which share a directory.
    suffix: &'static str,
    /// The all-zero address, which is the list's only entry. The rules also use it as a mask, which turns every
    /// packet's address into zero. The entry therefore matches every packet.
    zero_address: &'static str,
}

fn both_families(programs: [&'static str; 2]) -> [Family; 2] {
    let [ipv4, ipv6] = programs;
    [
        Family {
            program: ipv4,
            suffix: "-4",
            zero_address: "0.0.0.0",
        },
        Family {
            program: ipv6,
            suffix: "-6",
            zero_address: "::",
        },
    ]
}

impl RecentRules {
    /// Replaces any leftover `chain` with unarmed rules for `sockets`. `programs` are the commands for IPv4 and IPv6.
    pub(super) async fn install(
        programs: [&'static str; 2],
        chain: &str,
        target: Target,
        sockets: &[SocketAddr],
    ) -> Result<Self, FirewallError> {
        if !Self::remove(programs, chain).await {
            // `remove` does not report why it failed. Try to create the chain, which should fail for the same reason
            // and return the error message from iptables.
            let [ipv4, _] = both_families(programs);
            ipv4.run(&["-N", chain]).await?;
        }
        let mut families = Vec::new();
        for family in both_families(programs) {
            let destinations: BTreeSet<_> = sockets
                .iter()
                .filter_map(|socket| family.destination(*socket))
                .collect();
            if destinations.is_empty() {
                continue;
            }
            families.push(family);
            family.run(&["-N", chain]).await?;
            for (address, port) in destinations {
                let arguments = family.rule(chain, address, port, target);
                let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
                family.run(&arguments).await?;
            }
            family
                .run(&["-I", "INPUT", "-p", "tcp", "--syn", "-j", chain])
                .await?;
        }
        let rules = Self {
            chain: chain.to_owned(),
            families,
        };
        // The list files belong to root. Permission to change the firewall does not imply permission to write them.
        if let Err(error) = rules.check_lists_writable() {
            Self::remove(programs, chain).await;
            return Err(error);
        }
        Ok(rules)
    }

    fn check_lists_writable(&self) -> Result<(), FirewallError> {
        self.families.iter().try_for_each(|family| {
            let path = family.list_file(&self.chain);
            let opened = file::open(&path);
            opened
                .map(drop)
                .map_err(|source| FirewallError::Arm { path, source })
        })
    }

    /// Makes the rules match for at most [`ARM_TTL`].
    pub(super) fn arm(&self) -> Result<(), FirewallError> {
        self.write_lists(|family| format!("+{}\n", family.zero_address))
    }

    pub(super) fn disarm(&self) -> Result<(), FirewallError> {
        // Writing `/` empties a list, whereas `+ADDRESS` adds an entry.
        self.write_lists(|_| "/\n".to_owned())
    }

    fn write_lists(&self, command_for: impl Fn(&Family) -> String) -> Result<(), FirewallError> {
        for family in &self.families {
            let path = family.list_file(&self.chain);
            let opened = file::open(&path);
            let result = opened.and_then(|mut list| list.write_all(command_for(family).as_bytes()));
            result.map_err(|source| FirewallError::Arm { path, source })?;
        }
        Ok(())
    }

    /// Removes `chain` and the rules that jump to it. Returns `true` if nothing remains in either family.
    pub(super) async fn remove(programs: [&'static str; 2], chain: &str) -> bool {
        for family in both_families(programs) {
            if !family.remove(chain).await {
                return false;
            }
        }
        true
    }
}

impl Family {
    fn list_name(self, chain: &str) -> String {
        format!("{chain}{}", self.suffix)
    }

    fn list_file(self, chain: &str) -> PathBuf {
        PathBuf::from("/proc/net/xt_recent").join(self.list_name(chain))
    }

    /// Returns the address and port that this family's rule for `socket` must match, or `None` if the socket belongs to
    /// the other family. The address is omitted for a wildcard socket.
    ///
    /// A wildcard IPv6 socket accepts IPv4 by default, so it gets a rule in both families. If the socket is IPv6-only,
    /// the IPv4 rule is harmless.
    fn destination(self, socket: SocketAddr) -> Option<(Option<IpAddr>, u16)> {
        let address = socket.ip();
        let is_wildcard = address.is_unspecified();
        let is_ipv4 = self.suffix == "-4";
        let is_in_family = match address {
            IpAddr::V4(_) => is_ipv4,
            IpAddr::V6(_) => is_wildcard || !is_ipv4,
        };
        if !is_in_family {
            return None;
        }
        let address_to_match = if is_wildcard { None } else { Some(address) };
        Some((address_to_match, socket.port()))
    }

    /// Returns the iptables arguments that append the rule for one destination to `chain`.
    fn rule(self, chain: &str, address: Option<IpAddr>, port: u16, target: Target) -> Vec<String> {
        let list = self.list_name(chain);
        let seconds = ARM_TTL.as_secs();
        let mut rule = format!("-A {chain} -p tcp --syn --dport {port}");
        if let Some(address) = address {
            rule.push_str(&format!(" -d {address}"));
        }
        let mask = self.zero_address;
        rule.push_str(&format!(
            " -m recent --name {list} --rcheck --seconds {seconds} --rdest --mask {mask}"
        ));
        rule.push_str(&match target {
            Target::Drop => " -j DROP".to_owned(),
            Target::Queue(number) => format!(" -j NFQUEUE --queue-num {number} --queue-bypass"),
        });
        rule.split(' ').map(str::to_owned).collect()
    }

    /// Removes `chain` and the rules that jump to it. Returns `true` if nothing remains in this family.
    async fn remove(self, chain: &str) -> bool {
        let jump = ["-D", "INPUT", "-p", "tcp", "--syn", "-j", chain];
        // Each `-D` deletes one jump rule, so repeat until none is left.
        loop {
            match self.run(&jump).await {
                Ok(()) => {}
                Err(error) if is_not_found(&error) => break,
                Err(_) => return false,
            }
        }
        for arguments in [["-F", chain], ["-X", chain]] {
            match self.run(&arguments).await {
                Err(error) if !is_not_found(&error) => return false,
                _ => {}
            }
        }
        true
    }

    async fn run(self, arguments: &[&str]) -> Result<(), FirewallError> {
        // iptables-legacy waits for its lock; iptables-nft has none and ignores `-w`.
        let all_arguments: Vec<_> = ["-w", LOCK_WAIT_SECS]
            .iter()
            .chain(arguments)
            .copied()
            .collect();
        let stdin = "";
        run_command(self.program, &all_arguments, stdin)
            .await
            .map(|_| ())
    }
}

/// Returns whether `error` shows that the rule or chain does not exist.
///
/// iptables exits with status 1 or 2 in that case. A higher status means that iptables could not check. If iptables is
/// not installed, the result is also `true`, because no rule can have been added.
fn is_not_found(error: &FirewallError) -> bool {
    match error {
        FirewallError::Failed { status, .. } => matches!(status, Some(1 | 2)),
        FirewallError::Run { source, .. } => source.kind() == std::io::ErrorKind::NotFound,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_gets_a_rule_in_each_address_family_it_accepts() {
        let [ipv4, ipv6] = both_families(["iptables", "ip6tables"]);
        let wildcard_v6: SocketAddr = "[::]:80".parse().unwrap();
        let specific_v4: SocketAddr = "192.0.2.1:81".parse().unwrap();
        assert_eq!(ipv4.destination(wildcard_v6), Some((None, 80)));
        assert_eq!(ipv6.destination(wildcard_v6), Some((None, 80)));
        assert_eq!(
            ipv4.destination(specific_v4),
            Some((Some(specific_v4.ip()), 81))
        );
        assert_eq!(ipv6.destination(specific_v4), None);
    }

    #[test]
    fn every_rule_expires_automatically() {
        for target in [Target::Drop, Target::Queue(7)] {
            for family in both_families(["iptables", "ip6tables"]) {
                let rule = family.rule("C", None, 80, target).join(" ");
                assert!(rule.contains("--rcheck --seconds 2"), "{rule}");
                // Packets must also pass if no agent is bound to the queue.
                assert!(!rule.contains("NFQUEUE") || rule.contains("--queue-bypass"));
            }
        }
    }
}
