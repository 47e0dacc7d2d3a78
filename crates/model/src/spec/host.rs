//! Host matching, shared by the renderer and by the checks that predict its rules.

use std::net::Ipv6Addr;

/// A normalised host: in lower case, without trailing dot, and with IPv6 addresses in brackets as in requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostPattern {
    Exact(String),
    /// A wildcard that matches all names with this suffix, which starts with a dot.
    Suffix(String),
}

/// Converts the value of a `host` field to the form in which HAProxy compares it.
pub fn normalize_host(host: &str) -> HostPattern {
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

/// Returns whether `outer` matches every request host that `inner` matches. Either argument may be a wildcard.
pub fn host_covers(outer: &str, inner: &str) -> bool {
    use HostPattern::{Exact, Suffix};
    match (normalize_host(outer), normalize_host(inner)) {
        (Suffix(suffix), Exact(name) | Suffix(name)) => name.ends_with(&suffix),
        (outer, inner) => outer == inner,
    }
}
