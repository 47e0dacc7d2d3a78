//! When a route or a redirect applies: the request's host, and the beginning of its path.
//!
//! Both are compared as plain strings with one lookup each: the host against a normalised copy kept in the
//! transaction, the path with a slash put behind it. Those are also the keys of the maps that routes become
//! ([`super::routes`]), with the same meaning.

use std::net::Ipv6Addr;

use super::lines::{Line, Lines};

/// What a rule asks of a request. All that is given has to hold.
#[derive(Debug, Clone, Copy)]
pub(super) struct Condition<'a> {
    host: Option<&'a str>,
    path_prefix: Option<&'a str>,
    path: Option<&'a str>,
}

impl<'a> Condition<'a> {
    /// Takes the condition of the rule at `path`, and notes what no request could match.
    pub(super) fn new(
        lines: &mut Lines,
        path: &str,
        host: Option<&'a str>,
        path_prefix: Option<&'a str>,
    ) -> Self {
        if let Some(host) = host.filter(|host| !is_host(host)) {
            let message = format!(
                "{host:?} is not a valid host: use a name such as www.example.com or *.example.com"
            );
            lines.fault(&format!("{path}.host"), message);
        }
        if let Some(prefix) = path_prefix.filter(|prefix| !is_path(prefix)) {
            let message =
                format!("{prefix:?} is not a valid path: it must start with / and contain no space, ? or #");
            lines.fault(&format!("{path}.path_prefix"), message);
        }
        Self::known(host, path_prefix)
    }

    /// The same of one that was looked at already.
    pub(super) fn known(host: Option<&'a str>, path_prefix: Option<&'a str>) -> Self {
        Self {
            host,
            path_prefix,
            path: None,
        }
    }

    /// The same for requests of exactly this path alone.
    pub(super) fn at(self, lines: &mut Lines, path: &str, wanted: Option<&'a str>) -> Self {
        if let Some(wanted) = wanted.filter(|wanted| !is_path(wanted)) {
            let message =
                format!("{wanted:?} is not a valid path: it must start with / and contain no space, ? or #");
            lines.fault(&format!("{path}.path"), message);
        }
        Self {
            path: wanted,
            ..self
        }
    }

    /// Whether it holds for every request.
    pub(super) fn is_always(&self) -> bool {
        self.host.is_none() && self.path_prefix.is_none() && self.path.is_none()
    }

    /// Adds it to a line that has its `if` already.
    pub(super) fn append<'l>(&self, line: Line<'l>) -> Line<'l> {
        let line = match self.host.map(normal_host) {
            Some(HostPattern::Exact(name)) => line
                .fixed("{ var(txn.hafleet_host) -m str --")
                .word(name)
                .fixed("}"),
            Some(HostPattern::Below(suffix)) => line
                .fixed("{ var(txn.hafleet_host) -m end --")
                .word(suffix)
                .fixed("}"),
            None => line,
        };
        let line = match self.path {
            Some(path) => line.fixed("{ path -m str --").word(path).fixed("}"),
            None => line,
        };
        match self.path_prefix.map(normal_prefix) {
            Some(prefix) => line
                .fixed("{ path,concat(/) -m beg --")
                .word(prefix)
                .fixed("}"),
            None => line,
        }
    }
}

/// Adds to a line that has its `if` already that the path begins with none of `paths`, in whole segments.
pub(super) fn except_paths<'l>(line: Line<'l>, paths: &[String]) -> Line<'l> {
    if paths.is_empty() {
        return line;
    }
    let line = line.fixed("!{ path,concat(/) -m beg --");
    let prefixes = paths.iter().map(|path| normal_prefix(path));
    prefixes.fold(line, Line::word).fixed("}")
}

/// The same for the host, which is none of `hosts`.
pub(super) fn except_hosts<'l>(line: Line<'l>, hosts: &[String]) -> Line<'l> {
    let (mut exact, mut below) = (Vec::new(), Vec::new());
    for host in hosts {
        match normal_host(host) {
            HostPattern::Exact(name) => exact.push(name),
            HostPattern::Below(suffix) => below.push(suffix),
        }
    }
    let kinds = [
        ("!{ var(txn.hafleet_host) -m str --", exact),
        ("!{ var(txn.hafleet_host) -m end --", below),
    ];
    let there = kinds.into_iter().filter(|(_, names)| !names.is_empty());
    there.fold(line, |line, (begin, names)| {
        let line = line.fixed(begin);
        names.into_iter().fold(line, Line::pattern).fixed("}")
    })
}

/// The request's host: lower case, without port and without the root's dot.
const HOST: &str = "req.hdr(host),lower,regsub(:[0-9]*$,),rtrim(.)";

/// Keeps the request's host in the transaction, for redirects and other rules.
pub(super) fn remember_host(lines: &mut Lines, path: &str) {
    lines
        .line(path, "http-request set-var(txn.hafleet_host)")
        .word(HOST)
        .end();
}

/// Adds a condition that keeps the host as it is when all `http-request` rules have had their say: one may have set another, and
/// one that allows the request ends them. It holds where the request has a host.
pub(super) fn remember_host_for_routes(line: Line<'_>) -> Line<'_> {
    line.fixed("{")
        .word(format!("{HOST},set-var(txn.hafleet_host)"))
        .fixed("-m found }")
}

/// A host as routes compare it: lower case, without the root's dot, and IPv6 addresses in brackets, as requests have them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HostPattern {
    /// This name.
    Exact(String),
    /// All names that end in this, which begins with a dot.
    Below(String),
}

pub(super) fn normal_host(host: &str) -> HostPattern {
    let host = host.to_ascii_lowercase();
    let host = host.trim_end_matches('.');
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    if let Ok(address) = bare.parse::<Ipv6Addr>() {
        return HostPattern::Exact(format!("[{address}]"));
    }
    match host.strip_prefix('*') {
        Some(suffix) => HostPattern::Below(suffix.to_owned()),
        None => HostPattern::Exact(host.to_owned()),
    }
}

/// The prefix with exactly one slash at its end: with one put behind the path too, `/api/` begins `/api/` and `/api/x/`
/// but not `/apix/`.
pub(super) fn normal_prefix(prefix: &str) -> String {
    format!("{}/", prefix.trim_end_matches('/'))
}

fn is_host(host: &str) -> bool {
    let name = host.strip_prefix("*.").unwrap_or(host);
    !name.trim_end_matches('.').is_empty()
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c))
}

fn is_path(prefix: &str) -> bool {
    prefix.starts_with('/')
        && prefix
            .chars()
            .all(|c| c.is_ascii_graphic() && c != '?' && c != '#')
}
