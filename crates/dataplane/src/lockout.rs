//! The guard against blocks and deny lists that would lock out all clients, the fleet's nodes or a trusted proxy.
//!
//! A *block* is a network that a user adds with `hafleet block add`. A *deny list* is a file of networks that the spec
//! refers to. An *objection* is a message that explains why a network must not be denied.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hafleet_cluster::View;
use hafleet_model::spec::{Network, NetworkList};
use hafleet_model::{NodeId, Spec};

#[derive(Clone, Copy)]
struct MinPrefixLen {
    v4: u8,
    v6: u8,
}

/// The shortest IPv4 and IPv6 prefixes that `hafleet block add` accepts. A wider network is probably a typo.
const WIDEST_BLOCK: MinPrefixLen = MinPrefixLen { v4: 8, v6: 32 };
/// The shortest IPv4 and IPv6 prefixes that a deny list may contain. These limits are looser than [`WIDEST_BLOCK`],
/// because public lists legitimately contain very large networks, such as the allocations of a whole country.
const WIDEST_LIST_ENTRY: MinPrefixLen = MinPrefixLen { v4: 4, v6: 12 };
/// The objection to a deny list whose entries are harmless individually, but not together.
const DENIES_HALF_OF_IPV4: &str = "the entries together deny at least half of all IPv4 addresses";

/// The addresses that must not be denied by accident.
#[derive(Debug, Default)]
pub struct LockoutGuard {
    nodes: Vec<(NodeId, IpAddr)>,
    /// The trusted proxies' networks from each frontend's `forwarded.trusted`, paired with that frontend's name.
    trusted: Vec<(String, Network)>,
}

impl LockoutGuard {
    pub(crate) fn new(view: &View, spec: Option<&Spec>) -> Self {
        let nodes = view.members.iter().flat_map(|member| {
            let report = &member.report;
            let mut addresses = BTreeSet::from([report.address.ip(), report.data_address]);
            // `machine_addresses` excludes loopback and link-local addresses.
            addresses.extend(report.addresses.values().chain(&report.machine_addresses));
            addresses
                .into_iter()
                .map(|address| (report.id.clone(), address))
        });
        let frontends = spec.iter().flat_map(|spec| &spec.frontends);
        let trusted = frontends.flat_map(|frontend| {
            let trusted = frontend.forwarded.iter().flat_map(|item| &item.trusted);
            trusted.map(|network| (frontend.name.clone(), *network))
        });
        Self {
            nodes: nodes.collect(),
            trusted: trusted.collect(),
        }
    }

    /// Returns the reason not to block `network`, if any. `callers` are the addresses of the requesting user.
    pub fn objection_to_block(&self, network: Network, callers: &[IpAddr]) -> Option<String> {
        let caller = callers
            .iter()
            .find(|caller| network.contains(caller.to_canonical()));
        too_wide(network, WIDEST_BLOCK)
            .or_else(|| caller.map(|caller| format!("you are connecting from {caller}")))
            .or_else(|| self.lockout_reason(network))
    }

    /// Parses the deny list `text`, and skips entries that could cause a lockout. As an exception, an entry is kept if
    /// the `previous` version of the list already had it. If the list grows to half of all IPv4 addresses, all new
    /// IPv4 entries are skipped.
    pub fn parse_deny_list(&self, text: &str, previous: &str) -> NetworkList {
        // Parse `previous` only if an entry has an objection. `previous` is already normalized to one network at the
        // start of each line, which is the format that `leading_networks` needs.
        let previous: LazyCell<BTreeSet<_>, _> =
            LazyCell::new(|| NetworkList::leading_networks(previous).collect());
        let parse = |skips_new_ipv4: bool| {
            NetworkList::parse_guarded(text, |network| {
                let objection = match skips_new_ipv4 && network.address().is_ipv4() {
                    true => DENIES_HALF_OF_IPV4.to_owned(),
                    false => self.objection_to_entry(network)?,
                };
                (!previous.contains(&network)).then_some(objection)
            })
        };
        let list = parse(false);
        let is_newly_too_wide = covers_half_of_ipv4(NetworkList::leading_networks(&list.text))
            && !covers_half_of_ipv4(previous.iter().copied());
        if is_newly_too_wide { parse(true) } else { list }
    }

    /// Returns a warning if the deny list `text` could cause a lockout, through one entry or all entries together.
    ///
    /// `text` must have one address or CIDR at the start of each line, as the output of [`NetworkList::parse`] does.
    /// Other notations, such as address ranges, are not checked.
    pub(crate) fn warning(&self, text: &str) -> Option<String> {
        let networks: Vec<_> = NetworkList::leading_networks(text).collect();
        let entry_warning = networks.iter().find_map(|network| {
            let objection = self.objection_to_entry(*network)?;
            Some(format!("{network} is denied, although {objection}"))
        });
        entry_warning.or_else(|| {
            covers_half_of_ipv4(networks.into_iter()).then(|| DENIES_HALF_OF_IPV4.to_owned())
        })
    }

    fn objection_to_entry(&self, network: Network) -> Option<String> {
        too_wide(network, WIDEST_LIST_ENTRY).or_else(|| self.lockout_reason(network))
    }

    fn lockout_reason(&self, network: Network) -> Option<String> {
        if network.contains_all_of_ipv4() {
            return Some("it contains all IPv4 clients".to_owned());
        }
        if let Some((node, address)) = self
            .nodes
            .iter()
            .find(|(_, node_address)| network.contains(*node_address))
        {
            return Some(format!("{address} is the load balancer {node}"));
        }
        if network.address().is_loopback()
            || network.contains(Ipv4Addr::LOCALHOST.into())
            || network.contains(Ipv6Addr::LOCALHOST.into())
        {
            return Some(
                "programs on the load balancers themselves connect from this address".to_owned(),
            );
        }
        let (frontend, proxy) = self
            .trusted
            .iter()
            .find(|(_, proxy)| proxy.overlaps(&network))?;
        Some(format!(
            "frontend {frontend} receives clients through proxies in {proxy} (`forwarded.trusted`)"
        ))
    }
}

fn too_wide(network: Network, MinPrefixLen { v4, v6 }: MinPrefixLen) -> Option<String> {
    let limit = if network.address().is_ipv4() { v4 } else { v6 };
    network
        .is_wider_than(v4, v6)
        .then(|| format!("it is wider than /{limit}"))
}

/// Returns whether `networks`, which may overlap, contain at least half of all IPv4 addresses.
fn covers_half_of_ipv4(networks: impl Iterator<Item = Network>) -> bool {
    let ipv4 = networks.filter(|network| network.address().is_ipv4());
    let mut ranges: Vec<_> = ipv4.map(|network| network.bounds()).collect();
    ranges.sort_unstable();
    let (mut covered, mut counted_until) = (0_u128, 0_u128);
    for (first, last) in ranges {
        covered += (last + 1).saturating_sub(first.max(counted_until));
        counted_until = counted_until.max(last + 1);
    }
    covered > u128::from(u32::MAX / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guard() -> LockoutGuard {
        LockoutGuard {
            nodes: vec![(NodeId::new("lb1").unwrap(), "192.0.2.11".parse().unwrap())],
            trusted: vec![("web".to_owned(), "10.0.0.0/16".parse().unwrap())],
        }
    }

    #[test]
    fn block_is_rejected_if_it_covers_the_caller_a_node_or_a_trusted_proxy() {
        let callers = ["198.51.100.9".parse().unwrap()];
        let objection = |text: &str| guard().objection_to_block(text.parse().unwrap(), &callers);
        for (network, reason) in [
            ("198.51.100.0/24", "you are connecting from 198.51.100.9"),
            ("192.0.2.11", "load balancer lb1"),
            ("::ffff:192.0.2.11", "load balancer lb1"),
            ("127.0.0.0/8", "load balancers themselves"),
            ("127.0.0.5", "load balancers themselves"),
            ("::1", "load balancers themselves"),
            ("::/64", "all IPv4 clients"),
            ("::8000:0:0/81", "all IPv4 clients"),
            ("10.0.3.0/24", "frontend web"),
            ("10.0.0.0/8", "frontend web"),
            ("0.0.0.0/0", "wider"),
            ("2000::/3", "wider"),
        ] {
            assert!(objection(network).unwrap().contains(reason), "{network}");
        }
        assert_eq!(objection("203.0.113.0/24"), None);
        assert_eq!(objection("2001:db8::/64"), None);
    }

    #[test]
    fn deny_list_cannot_grow_to_half_of_ipv4() {
        let lines: Vec<_> = (11..=126)
            .chain(128..=191)
            .map(|octet| format!("{octet}.0.0.0/8\n"))
            .collect();
        let (feed, previous) = (lines.concat(), "11.0.0.0/8\n");
        let list = guard().parse_deny_list(&feed, previous);
        assert_eq!(list.text, previous);
        assert!(list.problems().unwrap().contains(DENIES_HALF_OF_IPV4));
        assert_eq!(guard().warning(&feed).unwrap(), DENIES_HALF_OF_IPV4);

        // A list that was forced once may keep growing.
        let grown = format!("{feed}193.0.0.0/8\n");
        assert_eq!(guard().parse_deny_list(&grown, &feed).text, grown);
        // Overlapping entries count once.
        assert_eq!(guard().warning(&previous.repeat(200)), None);
    }

    #[test]
    fn deny_list_skips_dangerous_entries_unless_previously_listed() {
        // Line 1 is too wide and line 4 covers lb1, so both are skipped. Line 2 covers a trusted proxy, but it is kept
        // because the previous list has it.
        let feed = "128.0.0.0/1\n10.0.0.0/8\n2a0e:1000::/29\n192.0.2.0-192.0.2.99\n6.0.0.0/7\n";
        let list = guard().parse_deny_list(feed, "10.0.0.0/8\n");
        assert_eq!(list.text, "10.0.0.0/8\n2a0e:1000::/29\n6.0.0.0/7\n");
        let problems = list.problems().unwrap();
        assert!(
            problems.contains("line 1 ") && problems.contains("line 4 "),
            "{problems}"
        );
    }
}
