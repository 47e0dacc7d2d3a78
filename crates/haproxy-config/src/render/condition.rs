//! Host and path conditions for routes, redirects and other rules.
//!
//! Each host or path is matched with one string comparison. The request's host is first normalised into
//! `txn.hafleet_host`. For prefix matches, a slash is appended to the request's path. The route maps
//! ([`super::routes`]) use keys of the same form.

use std::net::Ipv6Addr;

use super::lines::{Line, Lines};

/// The requests to which a rule applies. A request must match every field that is set.
#[derive(Debug, Clone, Copy)]
pub(super) struct Condition<'a> {
    host: Option<&'a str>,
    path_prefix: Option<&'a str>,
    exact_path: Option<&'a str>,
}

impl<'a> Condition<'a> {
    /// Creates the condition of the rule at `spec_path`. Reports an error if the host or prefix is malformed.
    pub(super) fn new(
        lines: &mut Lines,
        spec_path: &str,
        host: Option<&'a str>,
        path_prefix: Option<&'a str>,
    ) -> Self {
        if let Some(host) = host.filter(|host| !is_host(host)) {
            let message = format!(
                "{host:?} is not a valid host: use a name such as www.example.com or *.example.com"
            );
            lines.report_error(&format!("{spec_path}.host"), message);
        }
        if let Some(prefix) = path_prefix.filter(|prefix| !is_path(prefix)) {
            let message = format!(
                "{prefix:?} is not a valid path: it must start with / and contain no space, ? or #"
            );
            lines.report_error(&format!("{spec_path}.path_prefix"), message);
        }
        Self::unchecked(host, path_prefix)
    }

    /// Creates a condition from values that were already validated.
    pub(super) fn unchecked(host: Option<&'a str>, path_prefix: Option<&'a str>) -> Self {
        Self {
            host,
            path_prefix,
            exact_path: None,
        }
    }

    pub(super) fn with_exact_path(
        self,
        lines: &mut Lines,
        spec_path: &str,
        request_path: Option<&'a str>,
    ) -> Self {
        if let Some(request_path) = request_path.filter(|request_path| !is_path(request_path)) {
            let message = format!(
                "{request_path:?} is not a valid path: it must start with / and contain no space, ? or #"
            );
            lines.report_error(&format!("{spec_path}.path"), message);
        }
        Self {
            exact_path: request_path,
            ..self
        }
    }

    pub(super) fn matches_all(&self) -> bool {
        self.host.is_none() && self.path_prefix.is_none() && self.exact_path.is_none()
    }

    /// Appends the condition to a line that already has its `if`.
    pub(super) fn append<'l>(&self, line: Line<'l>) -> Line<'l> {
        let line = match self.host.map(normalize_host) {
            Some(HostPattern::Exact(name)) => line
                .literal("{ var(txn.hafleet_host) -m str --")
                .word(name)
                .literal("}"),
            Some(HostPattern::Suffix(suffix)) => line
                .literal("{ var(txn.hafleet_host) -m end --")
                .word(suffix)
                .literal("}"),
            None => line,
        };
        let line = match self.exact_path {
            Some(path) => line.literal("{ path -m str --").word(path).literal("}"),
            None => line,
        };
        match self.path_prefix.map(normalize_prefix) {
            Some(prefix) => line
                .literal("{ path,concat(/) -m beg --")
                .word(prefix)
                .literal("}"),
            None => line,
        }
    }
}

/// Appends a condition that excludes requests under any prefix in `paths`. The line must already have its `if`.
pub(super) fn except_paths<'l>(line: Line<'l>, paths: &[String]) -> Line<'l> {
    if paths.is_empty() {
        return line;
    }
    let line = line.literal("!{ path,concat(/) -m beg --");
    let prefixes = paths.iter().map(|path| normalize_prefix(path));
    prefixes.fold(line, Line::word).literal("}")
}

/// Appends a condition that excludes requests for any of `hosts`. The line must already have its `if`.
pub(super) fn except_hosts<'l>(mut line: Line<'l>, hosts: &[String]) -> Line<'l> {
    let (mut exact, mut suffixes) = (Vec::new(), Vec::new());
    for host in hosts {
        match normalize_host(host) {
            HostPattern::Exact(name) => exact.push(name),
            HostPattern::Suffix(suffix) => suffixes.push(suffix),
        }
    }
    if !exact.is_empty() {
        line = line.literal("!{ var(txn.hafleet_host) -m str --");
        line = exact.into_iter().fold(line, Line::pattern).literal("}");
    }
    if !suffixes.is_empty() {
        line = line.literal("!{ var(txn.hafleet_host) -m end --");
        line = suffixes.into_iter().fold(line, Line::pattern).literal("}");
    }
    line
}

/// The sample expression for the request's host, in lower case and without port or trailing dot.
const HOST_SAMPLE: &str = "req.hdr(host),lower,regsub(:[0-9]*$,),rtrim(.)";

/// Writes a rule that stores the request's host in a transaction variable, for redirects and other rules.
pub(super) fn write_host_variable(lines: &mut Lines, spec_path: &str) {
    lines
        .line(spec_path, "http-request set-var(txn.hafleet_host)")
        .word(HOST_SAMPLE)
        .end();
}

/// Writes a rule that rejects a `Host` header with several comma-separated values.
///
/// Routes use the header's first value, and other rules use its last value. Without this check, a request could reach
/// one host's backend under another host's access rules.
pub(super) fn write_single_host_rule(lines: &mut Lines, spec_path: &str) {
    let rule = "http-request deny deny_status 400 if { req.hdr_cnt(host) gt 1 }";
    lines.line(spec_path, rule).end();
}

/// Appends a condition that matches any request with a host. As a side effect, the condition stores the host in
/// `txn.hafleet_host`.
///
/// Routes use this condition because they cannot rely on the `set-var` rule from [`write_host_variable`]. An earlier
/// `allow` can skip the `set-var` rule, and a later rule can rewrite the host.
pub(super) fn append_host_capture(line: Line<'_>) -> Line<'_> {
    line.literal("{")
        .word(format!("{HOST_SAMPLE},set-var(txn.hafleet_host)"))
        .literal("-m found }")
}

/// A normalised host: in lower case, without trailing dot, and with IPv6 addresses in brackets as in requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HostPattern {
    Exact(String),
    /// A wildcard that matches all names with this suffix, which starts with a dot.
    Suffix(String),
}

pub(super) fn normalize_host(host: &str) -> HostPattern {
    let host = host.to_ascii_lowercase();
    let host = host.trim_end_matches('.');
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    if let Ok(address) = bare.parse::<Ipv6Addr>() {
        return HostPattern::Exact(format!("[{address}]"));
    }
    match host.strip_prefix('*') {
        Some(suffix) => HostPattern::Suffix(suffix.to_owned()),
        None => HostPattern::Exact(host.to_owned()),
    }
}

/// Returns `prefix` with exactly one trailing slash. The rendered conditions also append a slash to the request's path,
/// so the prefix `/api/` matches the paths `/api` and `/api/x`, but not `/apix`.
pub(super) fn normalize_prefix(prefix: &str) -> String {
    format!("{}/", prefix.trim_end_matches('/'))
}

fn is_host(host: &str) -> bool {
    let name = host.strip_prefix("*.").unwrap_or(host);
    !name.trim_end_matches('.').is_empty()
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c))
}

fn is_path(path: &str) -> bool {
    path.starts_with('/')
        && path
            .chars()
            .all(|c| c.is_ascii_graphic() && c != '?' && c != '#')
}
