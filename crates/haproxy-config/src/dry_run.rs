//! Rewrites a configuration so that HAProxy can report how it routes requests, without using the network.
//!
//! HAProxy itself evaluates all the rules, and only their environment changes: it listens on inherited sockets, servers
//! are unreachable, and counters are removed. Before each rule, an added line stores that rule's line number in a
//! variable. The request log prints the last number stored, which identifies the rule that decided the request.

mod lines;
mod proxy;

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::render::{Listener, RenderedMap, listeners_by_line};
use crate::text::sections;

use lines::Lines;

/// The prefix of the numbered environment variables that hold the inherited sockets.
pub const SOCKET_VAR_PREFIX: &str = "HAFLEET_SOCKET_";

/// The `global` keywords that configure the process, its privileges or its reporting. A dry run drops them.
const PROCESS_KEYWORDS: [&str; 39] = [
    "busy-polling",
    "chroot",
    "cpu-map",
    "cpu-policy",
    "cpu-set",
    "daemon",
    "fd-hard-limit",
    "gid",
    "grace",
    "group",
    "hard-stop-after",
    "httpclient.resolvers.id",
    "localpeer",
    "log",
    "log-send-hostname",
    "log-tag",
    "master-worker",
    "maxconn",
    "maxconnrate",
    "maxsessrate",
    "maxsslconn",
    "maxsslrate",
    "mworker-max-reloads",
    "nbproc",
    "nbthread",
    "pidfile",
    "server-state-base",
    "server-state-file",
    "set-dumpable",
    "setcap",
    "shm-stats-file",
    "stats",
    "strict-limits",
    "thread-group",
    "thread-groups",
    "uid",
    "ulimit-n",
    "user",
    "zero-warning",
];

/// The sections that only communicate with other systems or store certificates. A dry run drops them.
const EXTERNAL_SECTIONS: [&str; 7] = [
    "acme",
    "crt-store",
    "log-forward",
    "log-profile",
    "program",
    "ring",
    "traces",
];

/// A way in which a dry run can decide differently from production.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DryRunDifference {
    /// A route for a percentage of requests never matches.
    Percentage,
    /// Requests and connections are not counted.
    Counter,
    /// No client certificate is requested.
    ClientCertificate,
    /// An external agent or DNS lookup gets no response.
    ExternalLookup,
}

/// A rewritten configuration, with the data that maps its results back to the original.
#[derive(Debug)]
pub struct DryRun {
    pub text: String,
    /// For each line of `text`, the 1-based line in the original, or 0 if it was added.
    pub lines: Vec<usize>,
    /// The binds, indexed by the number of their inherited socket.
    pub binds: Vec<DryRunBind>,
    /// The line of each frontend's `default_backend`.
    default_backend_lines: BTreeMap<String, usize>,
    /// Where the dry run can differ from production: the proxy name, the 1-based line and the kind of difference.
    differences: Vec<(String, usize, DryRunDifference)>,
}

/// One `bind` line of the original configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DryRunBind {
    pub frontend: String,
    /// The addresses and ports on that line.
    pub listeners: Vec<Listener>,
}

impl DryRun {
    /// Rewrites the complete configuration `text`. `certificate` is the quoted path of the certificate that all TLS
    /// binds serve.
    pub fn new(text: &str, certificate: &str) -> Self {
        // Remove `transparent`, which marks VIP binds, so that they count as ordinary listeners on every node.
        let listeners = listeners_by_line(&text.replace(" transparent", ""));
        let source_lines: Vec<_> = text.lines().collect();
        let mut lines = Lines::default();
        lines.add("global");
        lines.add("    nbthread 1");
        lines.add("    maxconn 1000");
        lines.add("    no strict-limits");
        let mut run = Self {
            text: String::new(),
            lines: Vec::new(),
            binds: Vec::new(),
            default_backend_lines: BTreeMap::new(),
            differences: Vec::new(),
        };
        for section in sections(text) {
            let header = source_lines.get(section.line).copied().unwrap_or_default();
            match section.kind() {
                "defaults" | "frontend" | "listen" | "backend" => {
                    lines.copy(section.line, header);
                    run.rewrite_proxy(&mut lines, &section, &listeners, certificate);
                }
                kind if EXTERNAL_SECTIONS.contains(&kind) => lines.copy_conditionals(&section),
                "peers" => {
                    lines.copy(section.line, header);
                    lines.add("    disabled");
                    lines.copy_matching(&section, |words| words.first() == Some(&"table"));
                }
                "global" => {
                    lines.copy(section.line, header);
                    lines.copy_matching(&section, |words| {
                        let keyword = words.iter().find(|word| **word != "no");
                        !keyword.is_some_and(|keyword| PROCESS_KEYWORDS.contains(keyword))
                    });
                }
                // The lines before the first section, which have no header.
                "" => lines.copy_matching(&section, |_| true),
                _ => {
                    lines.copy(section.line, header);
                    lines.copy_matching(&section, |_| true);
                }
            }
        }
        (run.text, run.lines) = lines.finish();
        run
    }

    /// Returns the number of the socket that receives a connection to `port` and, if given, the address `to`. As in the
    /// kernel, an exact address wins over the wildcard. Without `to` or a wildcard, the port's first bind is used.
    ///
    /// # Errors
    /// Fails if no frontend listens there, or if several do and neither `to` nor a wildcard selects one.
    pub fn socket_for(&self, port: u16, to: Option<IpAddr>) -> Result<usize, String> {
        let candidates: Vec<_> = self
            .binds
            .iter()
            .enumerate()
            .filter(|(_, bind)| bind.listeners.iter().any(|listener| listener.port == port))
            .collect();
        let find_by_address = |address: Option<IpAddr>| {
            let is_match =
                |listener: &Listener| (listener.port, listener.address) == (port, address);
            let matching = candidates
                .iter()
                .find(|(_, bind)| bind.listeners.iter().any(is_match));
            matching.map(|(index, _)| *index)
        };
        let exact = to.and_then(|to| find_by_address(Some(to)));
        if let Some(index) = exact.or_else(|| find_by_address(None)) {
            return Ok(index);
        }
        let mut frontends: Vec<_> = candidates.iter().map(|(_, bind)| &*bind.frontend).collect();
        frontends.dedup();
        match (frontends.as_slice(), to) {
            ([], _) => Err(format!(
                "no frontend listens on port {port}; to use another port, add it after the host in the URL"
            )),
            (_, Some(to)) => Err(format!("no frontend listens on {to} port {port}")),
            ([_], None) => Ok(candidates
                .first()
                .map(|(index, _)| *index)
                .unwrap_or_default()),
            (several, None) => Err(format!(
                "{} listen on port {port} on different addresses: select one with `to`",
                several.join(" and ")
            )),
        }
    }

    /// Returns the 1-based line of the `default_backend` of `frontend`.
    pub fn default_backend_line(&self, frontend: &str) -> Option<usize> {
        self.default_backend_lines.get(frontend).copied()
    }

    /// Returns the 1-based line and kind of each difference from production in `proxies`, a frontend and its backend.
    pub fn differences<'a>(
        &'a self,
        proxies: [&'a str; 2],
    ) -> impl Iterator<Item = (usize, DryRunDifference)> + 'a {
        let all = self.differences.iter();
        let relevant = all.filter(move |(proxy, ..)| proxies.contains(&&**proxy));
        relevant.map(|(_, line, difference)| (*line, *difference))
    }
}

/// Returns a copy of `map` in which each route's percentage of requests (key `share:INDEX`) is 0, for a dry run.
pub fn without_percentages(map: &RenderedMap) -> RenderedMap {
    let entries = map.entries.iter().map(|(key, value)| {
        let value = match key.starts_with("share:") {
            true => "0",
            false => value,
        };
        (key.clone(), value.to_owned())
    });
    RenderedMap {
        entries: entries.collect(),
        ..map.clone()
    }
}

#[cfg(test)]
mod tests;
