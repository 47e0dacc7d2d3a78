//! Parsing of `bind` lines (Configuration Manual, section 4.2, `bind`).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use crate::{keyword, plain_words, sections};

/// Options that restrict a socket to one interface or network namespace. Such a socket may share its address with
/// another socket without a conflict.
const SCOPING_OPTIONS: [&str; 2] = ["interface", "namespace"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bind<'t> {
    /// The listening addresses, as written.
    pub addresses: Vec<&'t str>,
    /// The remaining words: each option, followed by its value if it has one.
    pub options: Vec<&'t str>,
}

impl<'t> Bind<'t> {
    pub fn parse(line: &'t str) -> Option<Self> {
        match plain_words(line).as_slice() {
            ["bind", addresses, options @ ..] => Some(Self {
                addresses: addresses.split(',').collect(),
                options: options.to_vec(),
            }),
            _ => None,
        }
    }

    pub fn has_any_option(&self, options: &[&str]) -> bool {
        self.options.iter().any(|option| options.contains(option))
    }
}

/// One address from a `bind` line in raw HAProxy text. Addresses without a numeric port or port range are left out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawBind<'t> {
    /// The name of the enclosing `frontend` or `listen` section. `None` if the text is a fragment without a header.
    pub section: Option<&'t str>,
    pub line: &'t str,
    pub ports: RangeInclusive<u16>,
    /// The IP address to which the line binds a TCP socket on every node. `None` if the text alone does not establish
    /// this: for example, if the line has a host name, is inside an `.if` block, or belongs to a disabled proxy.
    address: Option<IpAddr>,
}

impl RawBind<'_> {
    /// Returns whether this bind definitely conflicts with a bind on `address` and `port`. Pass `None` for the wildcard
    /// address.
    ///
    /// A bind on a specific address does not conflict with a wildcard bind. Both can exist, and the kernel gives each
    /// connection to the more specific socket.
    pub fn overlaps(&self, address: Option<IpAddr>, port: u16) -> bool {
        let is_same_address = match address {
            None => self.address.is_some_and(|bound| bound.is_unspecified()),
            Some(_) => self.address == address,
        };
        is_same_address && self.ports.contains(&port)
    }
}

/// Returns the binds in `text`, which contains either whole sections or a section body without its header.
pub fn raw_binds(text: &str) -> Vec<RawBind<'_>> {
    let (mut binds, mut if_depth) = (Vec::<RawBind<'_>>::new(), 0_usize);
    for section in sections(text) {
        let is_frontend = ["frontend", "listen"].contains(&section.kind());
        let name = section.name().filter(|_| is_frontend);
        let section_start = binds.len();
        let mut is_disabled = false;
        for (_, line) in section.lines {
            match keyword(line) {
                ".if" => if_depth += 1,
                ".endif" => if_depth = if_depth.saturating_sub(1),
                "disabled" => is_disabled = true,
                "enabled" if if_depth == 0 => is_disabled = false,
                _ => {}
            }
            let Some(bind) = Bind::parse(line) else {
                continue;
            };
            let is_unconditional = if_depth == 0 && !bind.has_any_option(&SCOPING_OPTIONS);
            binds.extend(bind.addresses.iter().filter_map(|text| {
                let (host, port) = text.rsplit_once(':')?;
                let (first, last) = port.split_once('-').unwrap_or((port, port));
                Some(RawBind {
                    section: name,
                    line: line.trim(),
                    ports: first.parse().ok()?..=last.parse().ok()?,
                    address: parse_ip_address(host).filter(|_| is_unconditional),
                })
            }));
        }
        // A disabled proxy does not listen on any of its addresses.
        if is_disabled {
            for bind in &mut binds[section_start..] {
                bind.address = None;
            }
        }
    }
    binds
}

/// Parses a TCP address and port, such as `ipv4@192.0.2.1:80`. A wildcard yields the unspecified address.
pub fn parse_socket_address(text: &str) -> Option<(IpAddr, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let port = port.parse().ok().filter(|port| *port > 0)?;
    Some((parse_ip_address(host)?, port))
}

/// Parses the host part of an address as HAProxy does. Returns `None` for a host name.
pub fn parse_ip_address(host: &str) -> Option<IpAddr> {
    let prefixes = ["ipv4@", "ipv6@", "tcp@", "tcp4@", "tcp6@"];
    let stripped = prefixes.iter().find_map(|prefix| host.strip_prefix(prefix));
    match stripped.unwrap_or(host) {
        // A wildcard is IPv6 if it has the prefix `ipv6@` or `tcp6@`. Here, only those prefixes can contain a `6`.
        "" | "*" if host.contains('6') => Some(Ipv6Addr::UNSPECIFIED.into()),
        "" | "*" => Some(Ipv4Addr::UNSPECIFIED.into()),
        host => host.trim_matches(['[', ']']).parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_overlap(text: &str, address: &str, port: u16) -> bool {
        let address = (address != "*").then(|| address.parse().unwrap());
        let binds = raw_binds(text);
        binds.iter().any(|bind| bind.overlaps(address, port))
    }

    #[test]
    fn only_definite_overlaps_are_reported() {
        for line in [
            "bind :80",
            "  bind *:80 name http",
            "bind 0.0.0.0:79-81",
            "bind 192.0.2.1:8080,:80",
            "bind :::80 v4v6",
            "bind [::]:80",
            "bind ipv4@:80",
        ] {
            assert!(has_overlap(line, "*", 80), "{line}");
            assert!(!has_overlap(line, "*", 82), "{line}");
            assert!(!has_overlap(line, "192.0.2.1", 80), "{line}");
        }
        for line in [
            "# bind :80",
            "bind 192.0.2.1:80",
            "bind :\"$PORT\"",
            "bind :80 interface eth1",
            "bind quic4@:80",
            "bind /run/x.sock",
            ".if feature(X)\nbind :80\n.endif",
            "frontend old\nbind :80\ndisabled",
        ] {
            assert!(!has_overlap(line, "*", 80), "{line}");
        }
        assert!(has_overlap("bind 192.0.2.1:80", "192.0.2.1", 80));
        assert!(has_overlap(
            "frontend old\nbind :80\nfrontend off\ndisabled",
            "*",
            80
        ));
    }

    #[test]
    fn disabled_keyword_also_covers_later_binds_in_its_section() {
        for (text, is_listening) in [
            ("frontend old\ndisabled\nbind :80", false),
            ("frontend old\ndisabled\nbind :80\nenabled", true),
            ("frontend off\ndisabled\nfrontend old\nbind :80", true),
        ] {
            assert_eq!(has_overlap(text, "*", 80), is_listening, "{text}");
        }
    }

    #[test]
    fn port_ranges_are_parsed_for_specific_addresses() {
        let binds = raw_binds("frontend a\n bind 192.0.2.1:80-81,:x\nbackend b\n");
        let ports: Vec<_> = binds.iter().flat_map(|bind| bind.ports.clone()).collect();
        assert_eq!((ports, binds[0].section), (vec![80, 81], Some("a")));
    }
}
