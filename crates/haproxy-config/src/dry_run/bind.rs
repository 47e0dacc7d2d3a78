//! Rewrites `bind` lines for a *dry run*, a temporary HAProxy that must not listen on the real ports. Each `bind` gets
//! a numbered socket that HAProxy inherits. [`DryRun::socket_for`] selects the socket that a client would connect to.
//!
//! A `bind` is *unsupported* if it has a port range, a variable, a host name, an interface or an `.if` condition. The
//! dry run omits such a `bind`. Wherever the dry run may behave unlike production, it records a *difference*.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;

use super::difference::{DryRunDifference, Scope};
use super::lines::select_options;
use super::proxy::ProxyRewriter;
use super::{DryRun, SOCKET_VAR_PREFIX};
use crate::render::{Listener, MAPS_DIR_VAR, SPEC_FILES_DIR, listeners_by_line};
use crate::text::{Bind, plain_words};

/// The lowest ID for binds that expect the PROXY protocol in production.
///
/// In a dry run, every bind expects that protocol, so a rule that tests for the protocol would always match. Such a
/// rule is therefore rewritten to compare the bind's ID (`so_id`) with this value.
pub(super) const FIRST_PROXIED_ID: usize = 1_000_000;

/// The `bind` options that a dry run keeps, because they determine the protocol or because rules can read them.
/// Each of these options takes a value.
const KEPT_OPTIONS: [&str; 5] = ["alpn", "name", "proto", "ssl-max-ver", "ssl-min-ver"];
/// Like [`KEPT_OPTIONS`], for options that take no value.
const KEPT_FLAGS: [&str; 5] = [
    "force-tlsv12",
    "force-tlsv13",
    "no-alpn",
    "no-tlsv12",
    "no-tlsv13",
];

/// One `bind` line of the original configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DryRunBind {
    pub frontend: String,
    pub listeners: Vec<Listener>,
    pub is_tls: bool,
    /// Whether the bind has `proto h2`, and therefore rejects HTTP/1.1.
    pub is_http2_only: bool,
}

impl DryRunBind {
    /// Returns the bind's address on `port`, if it has exactly one such address and that address is not a wildcard.
    pub fn sole_address(&self, port: u16) -> Option<IpAddr> {
        let mut listeners = self
            .listeners
            .iter()
            .filter(|listener| listener.port == port);
        let address = listeners.next()?.address?;
        (listeners.next().is_none() && !address.is_unspecified()).then_some(address)
    }
}

/// Data collected from the whole configuration before the binds are rewritten.
pub(super) struct BindContext<'t> {
    /// The listeners of each supported `bind`, by 0-based line number.
    listeners: BTreeMap<usize, Vec<Listener>>,
    /// The quoted path of the certificate that all TLS binds serve.
    certificate: &'t str,
    /// Whether `ssl-default-bind-options` enables `strict-sni`.
    has_default_strict_sni: bool,
}

impl<'t> BindContext<'t> {
    pub(super) fn new(text: &str, certificate: &'t str) -> Self {
        let mut default_option_lines = text
            .lines()
            .filter(|line| line.contains("ssl-default-bind-options"));
        Self {
            // Remove the `transparent` option of VIP binds, so that they count as ordinary listeners on every node.
            listeners: listeners_by_line(&text.replace(" transparent", "")),
            certificate,
            has_default_strict_sni: default_option_lines
                .any(|line| plain_words(line).contains(&"strict-sni")),
        }
    }
}

impl ProxyRewriter<'_, '_> {
    /// Rewrites the `bind` on the 0-based line `line_index`, and records how its behaviour differs from production.
    pub(super) fn rewrite_bind(&mut self, line_index: usize, bind: &Bind<'_>) {
        let context = &self.context.binds;
        let Some(listeners) = context.listeners.get(&line_index) else {
            return self.record_omitted_bind(line_index, bind);
        };
        let socket = self.run.binds.len();
        let id = match bind.has_any_option(&["accept-proxy", "accept-netscaler-cip"]) {
            true => FIRST_PROXIED_ID + socket,
            // HAProxy's IDs start at 1.
            false => 1 + socket,
        };
        // Every rewritten bind accepts the PROXY protocol, so that the test client can choose its source address.
        let mut line =
            format!("    bind \"fd@${{{SOCKET_VAR_PREFIX}{socket}}}\" accept-proxy id {id}");
        let is_tls = bind.has_any_option(&["ssl"]);
        let has_default_strict_sni = is_tls && context.has_default_strict_sni;
        if is_tls {
            line.push_str(&format!(" ssl crt {}", context.certificate));
        }
        if has_default_strict_sni {
            line.push_str(" no-strict-sni");
        }
        line.push_str(&select_options(&bind.options, &KEPT_FLAGS, &KEPT_OPTIONS));
        self.lines.copy(line_index, &line);

        // The rewritten bind does not verify client certificates, and serves one certificate for every SNI name. Record
        // a difference if the original bind requires a client certificate, or may treat SNI names differently.
        let values_of = |option| {
            let pairs = bind.options.windows(2);
            pairs
                .filter(move |pair| pair[0] == option)
                .map(|pair| pair[1])
        };
        if values_of("verify").any(|value| value == "required") {
            self.record(
                line_index,
                DryRunDifference::ClientCertificate,
                Scope::Socket(socket),
            );
        }
        let has_strict_sni = has_default_strict_sni || bind.has_any_option(&["strict-sni"]);
        if has_strict_sni || values_of("crt-list").any(is_user_crt_list) {
            self.record(
                line_index,
                DryRunDifference::Certificates,
                Scope::Socket(socket),
            );
        }
        self.run.binds.push(DryRunBind {
            frontend: self.name.to_owned(),
            listeners: listeners.clone(),
            is_tls,
            is_http2_only: values_of("proto").any(|value| value == "h2"),
        });
    }

    /// Records a difference for an unsupported `bind`, which the dry run omits. The difference covers the bind's ports.
    fn record_omitted_bind(&mut self, line_index: usize, bind: &Bind<'_>) {
        // A disabled frontend does not listen in production either.
        let mut lines = self.section.lines.iter();
        if lines.any(|(_, line)| plain_words(line) == ["disabled"]) {
            return;
        }
        for address in &bind.addresses {
            let kind = match address.contains("quic4@") || address.contains("quic6@") {
                true => DryRunDifference::Http3,
                false => DryRunDifference::UnsupportedBind,
            };
            if let Some(ports) = possible_ports(address) {
                self.record(line_index, kind, Scope::Ports(ports));
            }
        }
    }
}

/// Returns whether the `crt-list` at `path` was written by a user, rather than generated by hafleet. Only a user's list
/// can have per-certificate options.
fn is_user_crt_list(path: &str) -> bool {
    let is_outside_maps_dir = !path.contains(MAPS_DIR_VAR);
    let is_spec_file = path.contains(&format!("/{SPEC_FILES_DIR}/"));
    is_outside_maps_dir || is_spec_file
}

/// Returns the ports that a bind `address` may listen on, or `None` for a local socket. If the port cannot be
/// parsed, for example because it is a variable, any port is possible.
fn possible_ports(address: &str) -> Option<RangeInclusive<u16>> {
    let address = address.trim_matches(['"', '\'']);
    let is_local = ["/", "unix@", "abns", "sockpair@"]
        .iter()
        .any(|prefix| address.starts_with(prefix));
    if is_local {
        return None;
    }
    let ports = address.rsplit_once(':').and_then(|(_, ports)| {
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        Some(first.parse().ok()?..=last.parse().ok()?)
    });
    Some(ports.unwrap_or(1..=u16::MAX))
}

impl DryRun {
    /// Returns the number of the socket that would accept a connection to `port`. `to` is the destination IP, if known.
    ///
    /// As in the kernel, a bind on exactly `to` wins over a wildcard bind. A bind on `::` matches only if the client
    /// uses IPv6 (`is_ipv6`). If `to` is `None` and no wildcard bind matches, the first bind on `port` is used.
    ///
    /// # Errors
    /// Fails if no frontend listens there, or if several frontends could receive the connection.
    pub fn socket_for(
        &self,
        port: u16,
        to: Option<IpAddr>,
        is_ipv6: bool,
    ) -> Result<usize, String> {
        if to.is_some()
            && let Some(socket) = self.socket_bound_to(port, to)
        {
            return Ok(socket);
        }
        let ipv6_wildcard = Some(IpAddr::V6(Ipv6Addr::UNSPECIFIED));
        if is_ipv6 && let Some(socket) = self.socket_bound_to(port, ipv6_wildcard) {
            return Ok(socket);
        }
        let all_families_wildcard = None;
        if let Some(socket) = self.socket_bound_to(port, all_families_wildcard) {
            return Ok(socket);
        }
        self.socket_by_port_alone(port, to)
    }

    fn socket_bound_to(&self, port: u16, address: Option<IpAddr>) -> Option<usize> {
        let is_match = |listener: &Listener| listener.port == port && listener.address == address;
        self.binds
            .iter()
            .position(|bind| bind.listeners.iter().any(is_match))
    }

    /// Selects a socket when no bind matches by address. Succeeds only if `to` is `None` and exactly one frontend
    /// listens on `port`.
    fn socket_by_port_alone(&self, port: u16, to: Option<IpAddr>) -> Result<usize, String> {
        let binds = self.binds.iter().enumerate();
        let mut frontend_sockets: Vec<_> = binds
            .filter(|(_, bind)| bind.listeners.iter().any(|listener| listener.port == port))
            .map(|(socket, bind)| (socket, bind.frontend.as_str()))
            .collect();
        frontend_sockets.dedup_by_key(|(_, frontend)| *frontend);
        match (frontend_sockets.as_slice(), to) {
            ([(socket, _)], None) => Ok(*socket),
            ([], _) | (_, Some(_)) if self.differences.has_unsupported_bind(port) => Err(format!(
                "cannot trace requests to port {port}: binds with a port range, variable, host name, interface or \
                 `.if` condition are not supported"
            )),
            ([], _) => Err(format!(
                "no frontend listens on port {port}; to use another port, add it after the host in the URL"
            )),
            (_, Some(to)) => Err(format!("no frontend listens on {to} port {port}")),
            (several, None) => {
                let frontends: Vec<_> = several.iter().map(|(_, frontend)| *frontend).collect();
                Err(format!(
                    "{} listen on port {port} on different addresses: select one with `to`",
                    frontends.join(" and ")
                ))
            }
        }
    }
}
