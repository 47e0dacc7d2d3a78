//! DNS lookups that end promptly if DNS stops responding. A node follows no server changes while it validates or starts
//! HAProxy, so waiting for one backend's names would fail the requests of other backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};

use crate::text::{is_host_name, keyword, plain_words};

/// The remaining lookups are abandoned if none finishes for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Each lookup occupies a thread, even after it is abandoned.
const CONCURRENT_LOOKUPS: usize = 16;
/// HAProxy waits for one name after another. For this many, that is faster than a start without DNS and a reload.
const MAX_AWAITED_NAMES: usize = 2;

/// Returns an address of `name`, preferring IPv4 as HAProxy does.
pub(crate) async fn resolve(name: &str) -> Option<IpAddr> {
    let addresses = tokio::net::lookup_host((name, 0)).await.ok()?;
    addresses
        .map(|address| address.ip())
        .min_by_key(IpAddr::is_ipv6)
}

/// Returns the results of [`resolve`], without the names whose lookups were abandoned.
pub(crate) async fn resolve_until_stalled(
    names: BTreeSet<String>,
) -> BTreeMap<String, Option<IpAddr>> {
    let lookups = stream::iter(names).map(|name| async move {
        let address = resolve(&name).await;
        (name, address)
    });
    let mut lookups = lookups.buffer_unordered(CONCURRENT_LOOKUPS);
    let mut results = BTreeMap::new();
    while let Ok(Some((name, address))) = tokio::time::timeout(STALL_TIMEOUT, lookups.next()).await
    {
        results.insert(name, address);
    }
    results
}

/// Returns whether HAProxy would wait long for the host names of the servers in `config`.
pub(crate) async fn would_delay_start(config: &str) -> bool {
    let hosts: Vec<_> = config.lines().filter_map(server_host).collect();
    let results = resolve_until_stalled(hosts.iter().cloned().collect()).await;
    // HAProxy repeats the lookup for each server that has the same name.
    let unanswered = hosts.iter().filter(|host| !results.contains_key(*host));
    unanswered.count() > MAX_AWAITED_NAMES
}

fn server_host(line: &str) -> Option<String> {
    if keyword(line) != "server" {
        return None;
    }
    let host = plain_words(line).get(2)?.split(':').next()?;
    is_non_numeric_hostname(host).then(|| host.to_owned())
}

pub(crate) fn is_non_numeric_hostname(text: &str) -> bool {
    text.contains(|c: char| c.is_ascii_alphabetic()) && is_host_name(text)
}
