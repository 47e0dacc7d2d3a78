//! A configuration that says which way requests take, without a network.
//!
//! HAProxy itself decides, by all rules of the configuration. What is changed is what stands around them: it listens on sockets that
//! it inherits, servers are out of reach, and what is counted is left out. Each rule notes its line before it is looked at, and a line
//! of HAProxy's log tells the last one.

mod lines;
mod proxy;

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::render::{Listener, RenderedMap, listeners_by_line};
use crate::text::sections;

use lines::Lines;

/// The beginning of the variables in which HAProxy finds the sockets that it inherits; a number follows.
pub const SOCKET: &str = "HAFLEET_SOCKET_";

/// Lines of `global` that are about the process, its rights, or what it tells others.
const OF_PROCESS: [&str; 39] = [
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

/// Sections that only speak with others, or hold certificates.
const SPEAKING: [&str; 7] = [
    "acme",
    "crt-store",
    "log-forward",
    "log-profile",
    "program",
    "ring",
    "traces",
];

/// What decides in another way than in production.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// A share of requests, which is drawn: it is taken by none.
    Share,
    /// Requests or connections are counted: none is.
    Count,
    /// A certificate of the client, which is not asked for.
    ClientCertificate,
    /// Another program is asked, or a name is looked up: there is no answer.
    Question,
}

/// A configuration to ask.
#[derive(Debug)]
pub struct DryRun {
    /// What HAProxy is to read.
    pub text: String,
    /// The line of the original behind each line of it, both counted from 1; 0 for those that are added.
    pub lines: Vec<usize>,
    /// Where clients connect, by the number of the inherited socket.
    pub entrances: Vec<Entrance>,
    /// The lines that say which backend gets what no rule leads elsewhere, by frontend.
    defaults: BTreeMap<String, usize>,
    /// What is different, by the proxy in whose section it stands, with its line.
    differences: Vec<(String, usize, Difference)>,
}

/// Where clients connect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entrance {
    /// The frontend.
    pub frontend: String,
    /// All its addresses with their ports: those of one line.
    pub listeners: Vec<Listener>,
}

impl DryRun {
    /// The whole configuration `text`, whose TLS clients are shown the certificate in the file that `certificate` names as a word.
    pub fn of(text: &str, certificate: &str) -> Self {
        // A client comes to an address that moves wherever it is.
        let listeners = listeners_by_line(&text.replace(" transparent", ""));
        let all: Vec<_> = text.lines().collect();
        let mut lines = Lines::default();
        lines.add("global");
        lines.add("    nbthread 1");
        lines.add("    maxconn 1000");
        lines.add("    no strict-limits");
        let mut run = Self {
            text: String::new(),
            lines: Vec::new(),
            entrances: Vec::new(),
            defaults: BTreeMap::new(),
            differences: Vec::new(),
        };
        for section in sections(text) {
            let header = all.get(section.line).copied().unwrap_or_default();
            match section.kind() {
                "defaults" | "frontend" | "listen" | "backend" => {
                    lines.take(section.line, header);
                    run.proxy(&mut lines, &section, &listeners, certificate);
                }
                kind if SPEAKING.contains(&kind) => lines.conditions(&section),
                "peers" => {
                    lines.take(section.line, header);
                    lines.add("    disabled");
                    lines.some(&section, |words| words.first() == Some(&"table"));
                }
                "global" => {
                    lines.take(section.line, header);
                    lines.some(&section, |words| {
                        let word = words.iter().find(|word| **word != "no");
                        !word.is_some_and(|word| OF_PROCESS.contains(word))
                    });
                }
                "" => lines.some(&section, |_| true),
                _ => {
                    lines.take(section.line, header);
                    lines.some(&section, |_| true);
                }
            }
        }
        (run.text, run.lines) = lines.finish();
        run
    }

    /// The number of the socket at which a client arrives that connects to `port`, and to the address `to` if it says one.
    ///
    /// # Errors
    /// When nobody listens there, or several frontends do.
    pub fn entrance(&self, port: u16, to: Option<IpAddr>) -> Result<usize, String> {
        let at_port = |entrance: &&(usize, &Entrance)| {
            let mut listeners = entrance.1.listeners.iter();
            listeners.any(|listener| listener.port == port)
        };
        let all: Vec<_> = self.entrances.iter().enumerate().collect();
        let all: Vec<_> = all.iter().filter(at_port).collect();
        let with = |address: Option<IpAddr>| {
            let is_it = |listener: &Listener| (listener.port, listener.address) == (port, address);
            let found = all
                .iter()
                .find(|(_, entrance)| entrance.listeners.iter().any(is_it));
            found.map(|(index, _)| *index)
        };
        let named = to.and_then(|to| with(Some(to)));
        if let Some(found) = named.or_else(|| with(None)) {
            return Ok(found);
        }
        let mut frontends: Vec<_> = all
            .iter()
            .map(|(_, entrance)| &*entrance.frontend)
            .collect();
        frontends.dedup();
        match (frontends.as_slice(), to) {
            ([], _) => Err(format!(
                "no frontend listens on port {port}; to use another port, add it after the host in the URL"
            )),
            (_, Some(to)) => Err(format!("no frontend listens on {to} port {port}")),
            ([_], None) => Ok(all.first().map(|(index, _)| *index).unwrap_or_default()),
            (several, None) => Err(format!(
                "{} listen on port {port} on different addresses: select one with `to`",
                several.join(" and ")
            )),
        }
    }

    /// The line that says to which backend `frontend` leads what no rule does, counted from 1.
    pub fn default_of(&self, frontend: &str) -> Option<usize> {
        self.defaults.get(frontend).copied()
    }

    /// What decides otherwise than in production in the sections of `proxies`, with its line, counted from 1.
    pub fn differences<'a>(
        &'a self,
        proxies: [&'a str; 2],
    ) -> impl Iterator<Item = (usize, Difference)> + 'a {
        let all = self.differences.iter();
        let there = all.filter(move |(proxy, ..)| proxies.contains(&&**proxy));
        there.map(|(_, line, difference)| (*line, *difference))
    }
}

/// `map` as a dry run has it: nobody is in a share.
pub fn without_shares(map: &RenderedMap) -> RenderedMap {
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
