//! Two machines that run as one node: a clone has its original's certificate, data and name. Each start would end the run of the
//! other, again and again. So whoever starts looks first whether the node runs elsewhere, and leaves it be.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hafleet_identity::{Credentials, Expected, connect};
use hafleet_kit::file;
use parking_lot::Mutex;

use crate::exchange::client::peer_client;
use crate::exchange::wire;

/// How long anybody may take to say who they are.
const PATIENCE: Duration = Duration::from_millis(1_500);
/// For how long a clone is named after it was last refused. It tries again after some seconds, for as long as it is there.
const NAMED_FOR: Duration = Duration::from_secs(45);
/// How many earlier addresses of a node are remembered.
const REMEMBERED: usize = 4;

/// The clone that was last refused here.
#[derive(Debug, Default)]
pub(crate) struct Twin(Mutex<Option<(SocketAddr, Instant)>>);

impl Twin {
    pub(crate) fn note(&self, address: SocketAddr) {
        let mut last = self.0.lock();
        *last = Some((address, Instant::now()));
    }

    pub(crate) fn lately(&self) -> Option<SocketAddr> {
        let last = self.0.lock();
        let (address, at) = (*last)?;
        (at.elapsed() < NAMED_FOR).then_some(address)
    }
}

/// Where else the node of `credentials` runs, which is about to start at `own`: it is looked for at `seeds`, and where it ran
/// before, as `file` has it. The one that is found is told.
pub async fn find_twin(
    credentials: &Arc<Credentials>,
    own: SocketAddr,
    seeds: &[String],
    file: &Path,
) -> Option<SocketAddr> {
    let read = std::fs::read_to_string(file).unwrap_or_default();
    let earlier = read.lines().filter_map(|line| line.parse().ok());
    let earlier: Vec<SocketAddr> = earlier.filter(|address| *address != own).collect();
    let resolved = join_all(seeds.iter().map(|seed| async move {
        let found = tokio::time::timeout(PATIENCE, tokio::net::lookup_host(seed)).await;
        found.ok()?.ok().map(Vec::from_iter)
    }));
    let resolved = resolved.await.into_iter().flatten().flatten();
    let places: BTreeSet<_> = resolved.chain(earlier.iter().copied()).collect();
    let asked = places.into_iter().filter(|place| *place != own);
    let asked = asked.map(|place| async move {
        let met = tokio::time::timeout(PATIENCE, meet(credentials, own, place));
        met.await.unwrap_or_default().then_some(place)
    });
    let twin = join_all(asked).await.into_iter().flatten().next();
    if twin.is_none() && !read.starts_with(&format!("{own}\n")) {
        let known = earlier
            .iter()
            .take(REMEMBERED)
            .map(|known| format!("{known}\n"));
        let text = format!("{own}\n{}", known.collect::<String>());
        if let Err(error) = file::write(file, text.as_bytes(), file::PRIVATE) {
            tracing::warn!(%error, "failed to record this node's address");
        }
    }
    twin
}

/// Whether this very node answers at `place`. If so, it hears from where it was asked.
async fn meet(credentials: &Arc<Credentials>, own: SocketAddr, place: SocketAddr) -> bool {
    let connected = connect(credentials, &place.to_string(), Expected::AnyNode).await;
    let Ok(connection) = connected else {
        return false;
    };
    if connection.peer != *credentials.identity() {
        return false;
    }
    // It refuses that, and notes who it was.
    let _ = peer_client(connection.channel)
        .gossip(tokio_stream::iter([wire::opening(own)]))
        .await;
    true
}
