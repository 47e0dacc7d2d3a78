//! Detects two machines that run as the same node.
//!
//! A cloned machine has the original's certificate, data and node ID. An agent exits when it learns of a newer
//! generation of its node, so the two agents would force each other to restart forever. To prevent this, a starting
//! agent first checks whether its node is already running elsewhere.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hafleet_identity::{Credentials, ExpectedPeer, connect};
use hafleet_kit::file;
use parking_lot::Mutex;

use crate::exchange::client::peer_client;
use crate::exchange::wire;

/// The timeout for resolving a seed, and for probing an address.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a duplicate is reported after it was last rejected. A running duplicate retries every few seconds.
const REPORT_TTL: Duration = Duration::from_secs(45);
const MAX_PREVIOUS_ADDRESSES: usize = 4;

/// The address of the last duplicate whose gossip stream this agent rejected, and the time of the rejection.
#[derive(Debug, Default)]
pub(crate) struct DuplicateTracker(Mutex<Option<(SocketAddr, Instant)>>);

impl DuplicateTracker {
    pub(crate) fn record(&self, address: SocketAddr) {
        let mut last = self.0.lock();
        *last = Some((address, Instant::now()));
    }

    pub(crate) fn recent(&self) -> Option<SocketAddr> {
        let last = self.0.lock();
        let (address, rejected_at) = (*last)?;
        (rejected_at.elapsed() < REPORT_TTL).then_some(address)
    }
}

/// Returns the address of another agent that already runs with this node's ID, if any, and notifies that agent.
///
/// Probes the `seeds` (the configured peer addresses) and this node's previous addresses from `address_file`. If there
/// is no duplicate, adds `local_address` to that file.
pub async fn find_duplicate_node(
    credentials: &Arc<Credentials>,
    local_address: SocketAddr,
    seeds: &[String],
    address_file: &Path,
) -> Option<SocketAddr> {
    let contents = std::fs::read_to_string(address_file).unwrap_or_default();
    let previous = contents.lines().filter_map(|line| line.parse().ok());
    let previous: Vec<SocketAddr> = previous
        .filter(|address| *address != local_address)
        .collect();
    let lookups = join_all(seeds.iter().map(|seed| async move {
        let lookup = tokio::time::timeout(PROBE_TIMEOUT, tokio::net::lookup_host(seed)).await;
        lookup.ok()?.ok().map(Vec::from_iter)
    }));
    // Seeds that cannot be resolved in time are skipped.
    let seed_addresses = lookups.await.into_iter().flatten().flatten();
    let candidates: BTreeSet<_> = seed_addresses.chain(previous.iter().copied()).collect();

    let remote_candidates = candidates
        .into_iter()
        .filter(|address| *address != local_address);
    let probes = remote_candidates.map(|address| async move {
        let is_duplicate =
            tokio::time::timeout(PROBE_TIMEOUT, probe(credentials, local_address, address));
        is_duplicate.await.unwrap_or_default().then_some(address)
    });
    let duplicate = join_all(probes).await.into_iter().flatten().next();

    // The file lists one address per line, starting with the most recent.
    let is_recorded = contents.starts_with(&format!("{local_address}\n"));
    if duplicate.is_none() && !is_recorded {
        let lines = previous
            .iter()
            .take(MAX_PREVIOUS_ADDRESSES)
            .map(|address| format!("{address}\n"));
        let text = format!("{local_address}\n{}", lines.collect::<String>());
        if let Err(error) = file::write(address_file, text.as_bytes(), file::PRIVATE) {
            tracing::warn!(%error, "failed to record this node's address");
        }
    }
    duplicate
}

/// Returns whether an agent with this node's identity responds at `address`. If so, sends that agent `local_address`.
async fn probe(
    credentials: &Arc<Credentials>,
    local_address: SocketAddr,
    address: SocketAddr,
) -> bool {
    let connected = connect(credentials, &address.to_string(), ExpectedPeer::AnyNode).await;
    let Ok(connection) = connected else {
        return false;
    };
    if connection.peer != *credentials.identity() {
        return false;
    }
    // The running agent rejects the gossip stream and records the sender as a duplicate, so an error is expected.
    let _ = peer_client(connection.channel)
        .gossip(tokio_stream::iter([wire::opening(local_address)]))
        .await;
    true
}
