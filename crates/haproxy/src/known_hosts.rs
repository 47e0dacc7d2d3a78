//! Stores the last known address of each host name in the running configuration.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use hafleet_model::with_causes;
use serde::{Deserialize, Serialize};

use crate::files;
use crate::lookup::{IPV4_ONLY, IPV6_ONLY, split_prefix};

const FILE_NAME: &str = "host-addresses.json";

/// The keys are names as they are looked up, so they may start with an address family.
pub(crate) type KnownHosts = BTreeMap<String, KnownHost>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownHost {
    pub(crate) address: Option<IpAddr>,
    /// Whether the name did not resolve when HAProxy started, so that `address` is from an earlier lookup.
    pub(crate) is_assumed: bool,
    /// Whether the agent chose the address family, when it added a server through the Runtime API.
    #[serde(default)]
    pub(crate) was_added_at_runtime: bool,
}

/// Returns the last address of `name`. Falls back to a suitable address of the same host under another family prefix,
/// because a spec may change the prefix, and HAProxy omits it when it reports a name.
pub(crate) fn last_address(hosts: &KnownHosts, name: &str) -> Option<IpAddr> {
    let (family, host) = split_prefix(name);
    let prefixes = [family, "", IPV4_ONLY, IPV6_ONLY].into_iter();
    let mut addresses =
        prefixes.filter_map(|prefix| hosts.get(&format!("{prefix}{host}"))?.address);
    addresses.find(|address| family.is_empty() || address.is_ipv4() == (family == IPV4_ONLY))
}

/// Returns no hosts if the file in `dir` is missing or unreadable.
pub(crate) fn load(dir: &Path) -> KnownHosts {
    let text = files::read(&dir.join(FILE_NAME)).ok().flatten();
    serde_json::from_str(&text.unwrap_or_default()).unwrap_or_default()
}

pub(crate) fn save(dir: &Path, hosts: &KnownHosts) {
    if load(dir) != *hosts
        && let Err(error) =
            files::write(&dir.join(FILE_NAME), &serde_json::json!(hosts).to_string())
    {
        tracing::warn!(error = %with_causes(&error), "failed to save the addresses of host names");
    }
}
