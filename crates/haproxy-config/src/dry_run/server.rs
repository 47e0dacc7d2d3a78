//! Rewrites `server` lines for a *dry run*, in which HAProxy routes test requests without a network. Each server gets an
//! unreachable address, so that HAProxy selects a server but sends nothing.

use std::collections::BTreeSet;

use super::ServerStates;
use super::difference::{DryRunDifference, Scope};
use super::lines::select_options;
use super::proxy::ProxyRewriter;
use crate::text::{Bind, parse_socket_address};

/// The address of every server. HAProxy considers the server healthy, and fails to connect only after selecting it.
const UNREACHABLE_ADDRESS: &str = "unix@/nowhere";

pub(super) struct ServerContext<'t> {
    states: ServerStates,
    /// The addresses of all binds, as written.
    bind_addresses: BTreeSet<&'t str>,
    /// The ports that are bound on all addresses.
    wildcard_ports: BTreeSet<u16>,
}

impl<'t> ServerContext<'t> {
    pub(super) fn new(text: &'t str, states: ServerStates) -> Self {
        let binds = text
            .lines()
            .filter(|line| line.contains("bind"))
            .filter_map(Bind::parse);
        let bind_addresses: BTreeSet<_> = binds.flat_map(|bind| bind.addresses).collect();
        let sockets = bind_addresses
            .iter()
            .copied()
            .filter_map(parse_socket_address);
        let wildcards = sockets.filter(|(address, _)| address.is_unspecified());
        Self {
            states,
            wildcard_ports: wildcards.map(|(_, port)| port).collect(),
            bind_addresses,
        }
    }

    /// Returns whether the server `address` points at a frontend of the same configuration.
    fn is_frontend(&self, address: &str) -> bool {
        let socket = parse_socket_address(address);
        self.bind_addresses.contains(address)
            || socket
                .is_some_and(|(ip, port)| ip.is_loopback() && self.wildcard_ports.contains(&port))
    }

    /// Returns the `options` that affect server selection, or that make HAProxy redirect instead of forwarding.
    fn kept_options(&self, options: &[&str]) -> String {
        let flags = ["backup", "no-backup"];
        let options_with_value = ["id", "redir"];
        let kept = select_options(options, &flags, &options_with_value);
        match self.states {
            ServerStates::AllInService => kept,
            ServerStates::AsConfigured => {
                kept + &select_options(options, &["disabled", "enabled"], &["weight"])
            }
        }
    }
}

impl ProxyRewriter<'_, '_> {
    pub(super) fn rewrite_server(
        &mut self,
        line_index: usize,
        name: &str,
        address: &str,
        options: &[&str],
    ) {
        let servers = &self.context.servers;
        let kept = servers.kept_options(options);
        self.lines.copy(
            line_index,
            &format!("    server {name} {UNREACHABLE_ADDRESS}{kept}"),
        );
        let has_no_weight = options.windows(2).any(|pair| pair == ["weight", "0"]);
        self.can_forward |= !has_no_weight && !options.contains(&"disabled");

        // The server may point at another frontend. That frontend's rules apply in production, but not in the dry run.
        if servers.is_frontend(address) {
            let scope = Scope::ForwardedToBackend(self.name.to_owned());
            self.record(line_index, DryRunDifference::SecondFrontend, scope);
        }
    }

    /// Expands a `server-template` into at most 1,000 `server` lines. `range` has the form `3` or `2-5`.
    pub(super) fn rewrite_server_template(
        &mut self,
        line_index: usize,
        prefix: &str,
        range: &str,
        options: &[&str],
    ) {
        let (first, last) = range.split_once('-').unwrap_or(("1", range));
        let (first, last): (u32, u32) = (first.parse().unwrap_or(1), last.parse().unwrap_or(1));
        for index in first..=last.min(first.saturating_add(999)) {
            self.rewrite_server(line_index, &format!("{prefix}{index}"), "", options);
        }
    }

    pub(super) fn rewrite_default_server(&mut self, line_index: usize, options: &[&str]) {
        let kept = self.context.servers.kept_options(options);
        if !kept.is_empty() {
            self.lines
                .copy(line_index, &format!("    default-server{kept}"));
        }
    }
}
