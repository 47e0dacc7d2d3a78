//! Derives the TCP listeners of a configuration from its text.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::text::{Bind, Inheritance, keyword, parse_socket_address, plain_words, sections};

/// Bind options that put the socket in another network namespace, on one interface, or on a possibly non-local address
/// (Configuration Manual, section 5.1). Such a bind is skipped, because a [`Listener`] cannot describe its socket.
const NON_LOCAL_OPTIONS: [&str; 3] = ["namespace", "interface", "transparent"];

/// An address and TCP port that clients can connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Listener {
    /// The IP address. `None` means all addresses of the machine, and `::` means only its IPv6 addresses.
    pub address: Option<IpAddr>,
    pub port: u16,
    pub tls: bool,
    /// Whether the listener's section is known to have `mode http`. In that mode, HAProxy does not contact a server
    /// until the client sends a request.
    #[serde(default)]
    pub http: bool,
}

impl Listener {
    pub fn has_same_address(&self, other: &Self) -> bool {
        (self.address, self.port) == (other.address, other.port)
    }

    pub fn is_bound_to(&self, address: SocketAddr) -> bool {
        let matches_ip = match self.address {
            Some(ip) => ip == address.ip(),
            None => address.ip().is_unspecified(),
        };
        matches_ip && self.port == address.port()
    }

    /// Returns whether a socket bound to `other` would receive connections that are meant for this listener.
    ///
    /// If `other` is `::`, its socket is assumed to be IPv6-only. This method therefore misses an overlap between a
    /// dual-stack socket and an IPv4 listener. The kernel still rejects the second bind in that case.
    pub fn overlaps(&self, other: SocketAddr) -> bool {
        let is_same_address = match self.address {
            None => true,
            Some(address) => {
                let is_same_family = address.is_ipv4() == other.is_ipv4();
                let has_wildcard = address.is_unspecified() || other.ip().is_unspecified();
                address == other.ip() || (is_same_family && has_wildcard)
            }
        };
        is_same_address && self.port == other.port()
    }
}

/// Returns the listeners of the `bind` lines in `text`.
///
/// Binds that are not plain TCP addresses are skipped: UNIX and abstract sockets, QUIC, inherited descriptors, host
/// names, port ranges, variables and other network namespaces. Binds in a disabled proxy or a conditional block are
/// also skipped, because they may be inactive. Only HAProxy can validate the skipped binds.
pub(super) fn in_text(text: &str) -> Vec<Listener> {
    let mut listeners: Vec<_> = listeners_with_line_numbers(text)
        .into_iter()
        .map(|(_, listener)| listener)
        .collect();
    listeners.sort_unstable();
    listeners.dedup();
    listeners
}

/// Returns the listeners of `text` by 0-based line number.
pub fn by_line(text: &str) -> BTreeMap<usize, Vec<Listener>> {
    let mut lines: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (line, listener) in listeners_with_line_numbers(text) {
        lines.entry(line).or_default().push(listener);
    }
    lines
}

/// The settings of a section that apply to all its binds, regardless of line order.
#[derive(Debug, Clone, Copy, Default)]
struct SectionSettings {
    is_http: bool,
    is_disabled: bool,
}

fn listeners_with_line_numbers(text: &str) -> Vec<(usize, Listener)> {
    let mut listeners = Vec::new();
    let mut inheritance = Inheritance::<SectionSettings>::default();
    for section in sections(text) {
        let mut settings = inheritance.inherited_by(&section);
        let mut binds = Vec::new();
        let mut if_depth = 0_usize;
        for (index, line) in &section.lines {
            match keyword(line) {
                ".if" => if_depth += 1,
                ".endif" => if_depth = if_depth.saturating_sub(1),
                // The condition is not evaluated, so the mode is unknown.
                "mode" if if_depth > 0 => settings.is_http = false,
                "mode" => settings.is_http = plain_words(line).get(1) == Some(&"http"),
                "disabled" => settings.is_disabled = true,
                "enabled" if if_depth == 0 => settings.is_disabled = false,
                "bind" if if_depth == 0 => {
                    binds.extend(in_line(line).into_iter().map(|bind| (*index, bind)));
                }
                _ => {}
            }
        }
        inheritance.record(&section, &settings);
        if ["frontend", "listen"].contains(&section.kind()) && !settings.is_disabled {
            let http = settings.is_http;
            let binds = binds.into_iter();
            listeners.extend(binds.map(|(line, bind)| (line, Listener { http, ..bind })));
        }
    }
    listeners
}

/// Returns the listeners of one `bind` line. Their `http` field is always false, because the line has no mode.
pub fn in_line(line: &str) -> Vec<Listener> {
    let Some(bind) = Bind::parse(line).filter(|bind| !bind.has_any_option(&NON_LOCAL_OPTIONS))
    else {
        return Vec::new();
    };
    let tls = bind.has_any_option(&["ssl"]);
    let is_v6_only = bind.has_any_option(&["v6only"]);
    let endpoints = bind.addresses.into_iter().filter_map(parse_socket_address);
    let listeners = endpoints.map(|(address, port)| {
        // A wildcard becomes `None` (all addresses), except that `::` with `v6only` covers only IPv6.
        let is_specific = !address.is_unspecified() || (is_v6_only && address.is_ipv6());
        Listener {
            address: is_specific.then_some(address),
            port,
            tls,
            http: false,
        }
    });
    listeners.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_plain_tcp_addresses() {
        let text = "frontend a\n bind [::]:80 v4v6\n bind 192.0.2.1:443,:8443 ssl crt x\n bind [2001:db8::1]:81\n\
                    bind unix@/x:1\n bind quic4@:443 ssl\n bind *:1-5\n bind $X:80\n bind abns@a\n\
                    \n bind :9 namespace n\n bind :8 interface eth0\n bind 192.0.2.9:80 transparent\n binding :7\n # bind :6\n";
        let listeners = in_text(text);
        let summary: Vec<_> = listeners
            .iter()
            .map(|listener| format!("{:?} {} {}", listener.address, listener.port, listener.tls))
            .collect();
        assert_eq!(
            summary,
            [
                "None 80 false",
                "None 8443 true",
                "Some(192.0.2.1) 443 true",
                "Some(2001:db8::1) 81 false"
            ]
        );
    }

    #[test]
    fn skips_inactive_binds_and_detects_mode() {
        let text = "defaults\n mode http\ndefaults plain\n mode tcp\n\
                    frontend a\n bind :1\n.if feature(X)\n bind :2\n.endif\n\
                    frontend b\n bind :3\n mode http\n\
                    listen c from plain\n bind :4\n disabled\n\
                    defaults off\n mode http\n disabled\nlisten d\n bind :5\n\
                    listen e\n bind :6\n enabled\n\
                    peers p\n bind :7\n server me\n";
        let listeners = in_text(text);
        let summary: Vec<_> = listeners
            .iter()
            .map(|listener| (listener.port, listener.http))
            .collect();

        // Port 2 is conditional, 4 is disabled, 5 inherits `disabled`, and 7 belongs to a `peers` section.
        assert_eq!(summary, [(1, false), (3, true), (6, true)]);
        assert_eq!(by_line(text).len(), 3);
    }
}
