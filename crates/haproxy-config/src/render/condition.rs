//! Host and path conditions for routes, redirects and other rules.
//!
//! Each is a single string comparison: the host against a normalised copy in a transaction variable, and the path with
//! a slash appended. The route maps ([`super::routes`]) use the same keys with the same meaning.

use std::net::Ipv6Addr;

use super::lines::{Line, Lines};

/// The request properties that a rule matches. All that are set must match.
#[derive(Debug, Clone, Copy)]
pub(super) struct Condition<'a> {
    host: Option<&'a str>,
    path_prefix: Option<&'a str>,
    path: Option<&'a str>,
}

impl<'a> Condition<'a> {
    /// Creates the condition of the rule at `path`, and reports a host or prefix that no request could match.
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

    /// Creates a condition from values that were already validated.
    pub(super) fn known(host: Option<&'a str>, path_prefix: Option<&'a str>) -> Self {
        Self {
            host,
            path_prefix,
            path: None,
        }
    }

    /// Restricts the condition to requests for exactly `exact_path`.
    pub(super) fn at(self, lines: &mut Lines, path: &str, exact_path: Option<&'a str>) -> Self {
        if let Some(exact_path) = exact_path.filter(|exact_path| !is_path(exact_path)) {
            let message =
                format!("{exact_path:?} is not a valid path: it must start with / and contain no space, ? or #");
            lines.fault(&format!("{path}.path"), message);
        }
        Self {
            path: exact_path,
            ..self
        }
    }

    /// Returns whether the condition matches every request.
    pub(super) fn is_always(&self) -> bool {
        self.host.is_none() && self.path_prefix.is_none() && self.path.is_none()
    }

    /// Appends the condition to a line that already has its `if`.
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

/// Appends a condition that the path starts with none of `paths`, matching whole segments. The line must already have
/// its `if`.
pub(super) fn except_paths<'l>(line: Line<'l>, paths: &[String]) -> Line<'l> {
    if paths.is_empty() {
        return line;
    }
    let line = line.fixed("!{ path,concat(/) -m beg --");
    let prefixes = paths.iter().map(|path| normal_prefix(path));
    prefixes.fold(line, Line::word).fixed("}")
}

/// Appends a condition that the host is none of `hosts`. The line must already have its `if`.
pub(super) fn except_hosts<'l>(line: Line<'l>, hosts: &[String]) -> Line<'l> {
    let (mut exact, mut suffixes) = (Vec::new(), Vec::new());
    for host in hosts {
        match normal_host(host) {
            HostPattern::Exact(name) => exact.push(name),
            HostPattern::Below(suffix) => suffixes.push(suffix),
        }
    }
    let matchers = [
        ("!{ var(txn.hafleet_host) -m str --", exact),
        ("!{ var(txn.hafleet_host) -m end --", suffixes),
    ];
    let used = matchers.into_iter().filter(|(_, names)| !names.is_empty());
    used.fold(line, |line, (matcher, names)| {
        let line = line.fixed(matcher);
        names.into_iter().fold(line, Line::pattern).fixed("}")
    })
}

/// The sample expression for the request's host, in lower case and without port or trailing dot.
const HOST: &str = "req.hdr(host),lower,regsub(:[0-9]*$,),rtrim(.)";

/// Writes a rule that stores the request's host in a transaction variable, for redirects and other rules.
pub(super) fn remember_host(lines: &mut Lines, path: &str) {
    lines
        .line(path, "http-request set-var(txn.hafleet_host)")
        .word(HOST)
        .end();
}

/// Appends a condition that stores the host, and matches if the request has one. Routes need the value after all
/// `http-request` rules have run: a rule may rewrite the host, and `allow` skips the remaining rules.
pub(super) fn remember_host_for_routes(line: Line<'_>) -> Line<'_> {
    line.fixed("{")
        .word(format!("{HOST},set-var(txn.hafleet_host)"))
        .fixed("-m found }")
}

/// A normalised host: in lower case, without trailing dot, and with IPv6 addresses in brackets as in requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HostPattern {
    Exact(String),
    /// A wildcard that matches all names with this suffix, which starts with a dot.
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

/// Returns `prefix` with exactly one trailing slash. A slash is appended to the path too, so `/api/` matches `/api` and
/// `/api/x` but not `/apix`.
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
