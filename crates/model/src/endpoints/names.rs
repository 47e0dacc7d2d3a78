//! The names of discovered servers. Drains and weight overrides refer to servers by name, so names must be stable.

use std::collections::{BTreeMap, BTreeSet};

use super::Endpoint;

/// When a source gives a server a new address, the old address may have to serve until the new one passes its health
/// check. Meanwhile, the new address has the server's name with this suffix, and shares the server's overrides.
pub const SUCCESSOR_SUFFIX: &str = ":next";

/// Merges the servers of all of a backend's sources. If two servers have the same address and port, the later server is
/// dropped. If two servers have the same name, the later server gets its [qualified name](Endpoint::qualified_name).
pub fn deduplicate(endpoints: impl IntoIterator<Item = Endpoint>) -> Vec<Endpoint> {
    let mut socket_addrs = BTreeSet::new();
    let mut by_name = BTreeMap::new();
    for mut endpoint in endpoints {
        if !socket_addrs.insert(endpoint.socket_addr()) {
            continue;
        }
        if by_name.contains_key(&endpoint.name) {
            endpoint.name = endpoint.qualified_name();
        }
        // If the qualified name is also taken, the server is dropped.
        by_name.entry(endpoint.name.clone()).or_insert(endpoint);
    }
    by_name.into_values().collect()
}

impl Endpoint {
    /// Returns the server's name with its address and port appended, such as `web-192.0.2.1:80`.
    pub fn qualified_name(&self) -> String {
        sanitize_name(&format!("{}-{}", self.name, self.socket_addr()))
    }
}

/// Replaces the characters that HAProxy forbids in names with `-` (Configuration Manual, section 4, "Proxies").
pub fn sanitize_name(text: &str) -> String {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    text.chars()
        .map(|c| if allowed(c) { c } else { '-' })
        .collect()
}
