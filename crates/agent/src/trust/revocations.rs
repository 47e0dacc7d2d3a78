//! Stores certificate revocation lists (CRLs) across restarts, and fetches newer ones from peers.
//!
//! No leader is involved. CRLs are signed and cumulative, so any node can accept them from any other, even during a
//! network partition.
//!
//! An `authority` is the ID of the CA that signed a CRL. A CA gives each new CRL a higher sequence *number*.
//!
//! A node usually has one CRL per CA. However, two copies of a CA's key can sign CRLs independently. If neither CRL
//! includes the other's revocations, the node keeps both.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hafleet_cluster::{Cluster, LinkState, RevocationQuery, View};
use hafleet_identity::revocation::{self, CaId, RevocationList};
use hafleet_identity::{Credentials, RevocationError, Revocations};
use hafleet_kit::{block_in_place, file};
use hafleet_model::{Digest, DocumentKind, NodeId};
use hafleet_state::{Activation, Outcome, Peer, Reconcile, Schedule};
use parking_lot::Mutex;
use rand::seq::IteratorRandom as _;
use tokio::sync::watch;

/// The schedule of [`RevocationLoop`]. The interval can be long, because every membership change also wakes the loop.
pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(30_000).backoff_ms(1_000, 30_000);

const STARTUP_FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node that publishes a CRL waits for its peers to receive the CRL.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of `RevocationLoop::merged_digests`.
const MAX_MERGED_DIGESTS: usize = 1_000;
const CRL_SUFFIX: &str = ".crl";
/// A CRL's file name includes this many hex digits of its digest, to distinguish several CRLs from one CA.
const DIGEST_PREFIX_LEN: usize = 16;

#[derive(Debug, thiserror::Error)]
pub(crate) enum AddCrlError {
    /// The CRL is malformed or not signed by a trusted CA.
    #[error(transparent)]
    Invalid(#[from] RevocationError),
    /// The CRL could not be written to disk, and therefore was not applied.
    #[error("{path}: {source}")]
    Write {
        path: PathBuf,
        source: std::io::Error,
    },
}

/// This node's CRLs, on disk and in its credentials. Clones share them.
#[derive(Clone)]
pub(crate) struct RevocationStore {
    credentials: Arc<Credentials>,
    directory: PathBuf,
    write_lock: Arc<Mutex<()>>,
}

impl RevocationStore {
    pub(crate) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Opens or creates the store in `directory`, and applies the stored CRLs. Also imports the CRLs in `bundle_path`,
    /// which is a file beside this node's certificate.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or read.
    pub(crate) fn open(
        credentials: Arc<Credentials>,
        directory: PathBuf,
        bundle_path: &Path,
    ) -> std::io::Result<Self> {
        file::create_dir_all(&directory)?;
        for entry in std::fs::read_dir(&directory)? {
            let path = entry?.path();
            if path.extension().is_none_or(|extension| extension != "crl") {
                continue;
            }
            let result = std::fs::read(&path).map(|list| credentials.add_crl(&list));
            match result {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    tracing::warn!(%error, "{}: ignoring an invalid revocation list", path.display());
                }
                Err(error) => {
                    tracing::error!(%error, "{}: cannot read the revocation list", path.display());
                }
            }
        }
        let store = Self {
            credentials,
            directory,
            write_lock: Arc::default(),
        };
        store.import_bundle(bundle_path);
        Ok(store)
    }

    /// Imports the CRLs that were delivered with this node's certificate. Errors do not prevent startup, because the
    /// peers have the same CRLs.
    fn import_bundle(&self, path: &Path) {
        let bundle = match std::fs::read(path) {
            Ok(bundle) => bundle,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
            Err(error) => {
                tracing::warn!(%error, "{}: cannot read the revocation lists", path.display());
                return;
            }
        };
        for list in revocation::split(&bundle) {
            if let Err(error) = self.add(&list) {
                tracing::warn!(%error, "{}: ignoring a revocation list in this file", path.display());
            }
        }
    }

    /// Persists and applies the CRL `list` if it adds a revocation or is newer than the stored CRLs of its CA. Returns
    /// the parsed CRL and whether it was applied.
    ///
    /// # Errors
    /// Fails if the CRL is invalid or cannot be written.
    pub(crate) fn add(&self, list: &[u8]) -> Result<(RevocationList, bool), AddCrlError> {
        // Another caller may hold the lock while its write waits for a hung disk.
        let _guard = block_in_place(|| self.write_lock.lock());
        let list = self.credentials.verify_crl(list)?;
        // `with_list` returns `None` if the CRL adds nothing to the current ones.
        let Some(updated) = self.credentials.revocations().with_list(list.clone()) else {
            return Ok((list, false));
        };
        self.persist(list.signer(), updated.lists_from(list.signer().as_str()))?;
        let was_applied = self.credentials.add_crl(list.der())?;
        // `revoked` counts individually revoked certificates. A CRL can also revoke all certificates that a user or
        // node received before a cutoff time. `holders` counts those users and nodes.
        tracing::info!(
            authority = %list.signer(),
            number = list.number(),
            revoked = list.revoked().len(),
            holders = list.holders().len(),
            "applied a new revocation list"
        );
        Ok((list, was_applied))
    }

    /// Replaces the CRL files of `authority` with `lists`, which are ordered newest first.
    ///
    /// The newest CRL goes to `AUTHORITY.crl`, the only file that older agents read. Every other CRL goes to
    /// `AUTHORITY-DIGEST.crl`.
    ///
    /// `AUTHORITY.crl` is written last, because its old content may be a CRL that is still needed. That CRL is then
    /// already saved under its new name, so a crash cannot lose it.
    fn persist(&self, authority: &CaId, lists: &[Arc<RevocationList>]) -> Result<(), AddCrlError> {
        let path_of = |name: String| self.directory.join(name);
        let mut current_paths = Vec::new();
        for (index, list) in lists.iter().enumerate().rev() {
            let full_digest = Digest::of(list.der()).to_string();
            let digest = full_digest.get(..DIGEST_PREFIX_LEN).unwrap_or_default();
            let path = path_of(match index {
                0 => format!("{authority}{CRL_SUFFIX}"),
                _ => format!("{authority}-{digest}{CRL_SUFFIX}"),
            });
            let written = file::write(&path, list.der(), file::PRIVATE);
            written.map_err(|source| AddCrlError::Write {
                path: path.clone(),
                source,
            })?;
            current_paths.push(path);
        }
        self.remove_obsolete_files(authority, &current_paths);
        Ok(())
    }

    fn remove_obsolete_files(&self, authority: &CaId, current_paths: &[PathBuf]) {
        let prefix = format!("{authority}-");
        let Ok(entries) = std::fs::read_dir(&self.directory) else {
            return;
        };
        for entry in entries.flatten() {
            let has_prefix = entry.file_name().to_string_lossy().starts_with(&prefix);
            if has_prefix && !current_paths.contains(&entry.path()) {
                // Ignore a failure: the obsolete file is harmless, and this CA's next CRL retries the removal.
                let _ = file::remove(&entry.path());
            }
        }
    }

    async fn fetch(&self, cluster: &Cluster, node: &NodeId, authority: &str) -> Result<(), String> {
        let peer = Peer::new(cluster, node).map_err(|error| error.to_string())?;
        for list in peer.revocations(authority).await? {
            self.add(&list).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Gossips two values per CA: the sequence number of the newest CRL, and a digest of all stored CRLs.
    pub(crate) fn announce(&self, cluster: &Cluster) {
        let revocations = self.credentials.revocations();
        let (numbers, digests) = (revocations.numbers(), revocations.digests());
        cluster.update_report(|report| {
            if report.revocation_digests != digests {
                report.revocations = numbers;
                report.revocation_digests = digests;
            }
        });
    }

    /// Waits until all connected peers have this node's CRLs, so that none of them accepts a revoked certificate. Gives
    /// up after [`PROPAGATION_TIMEOUT`]; the remaining peers fetch the CRLs later.
    pub(crate) async fn wait_for_propagation(&self, cluster: &Cluster) {
        let mut view = cluster.view();
        let propagated = view.wait_for(|view| self.out_of_sync_peers(view).next().is_none());
        let in_time = tokio::time::timeout(PROPAGATION_TIMEOUT, propagated)
            .await
            .is_ok();
        if !in_time {
            let view = Arc::clone(&cluster.view().borrow());
            let nodes: Vec<_> = self.out_of_sync_peers(&view).map(NodeId::as_str).collect();
            tracing::warn!(
                nodes = nodes.join(", "),
                "these nodes do not have the latest revocation list yet"
            );
        }
    }

    fn out_of_sync_peers<'a>(&self, view: &'a View) -> impl Iterator<Item = &'a NodeId> {
        let digests = self.credentials.revocations().digests();
        let connected = view
            .live_peers()
            .filter(|peer| peer.link == Some(LinkState::Connected));
        let out_of_sync = connected.filter(move |peer| peer.report.revocation_digests != digests);
        out_of_sync.map(|peer| &peer.report.id)
    }

    /// Returns the sequence number of each CA's newest CRL.
    pub(crate) fn numbers(&self) -> BTreeMap<String, u64> {
        self.credentials.revocations().numbers()
    }

    /// Returns the CRLs of `authority` in DER, newest first.
    pub(crate) fn lists(&self, authority: &str) -> Vec<Vec<u8>> {
        let revocations = self.credentials.revocations();
        let lists = revocations.lists_from(authority).iter();
        lists.map(|list| list.der().to_vec()).collect()
    }
}

/// The control loop that fetches CRLs from peers and announces this node's CRLs.
///
/// The loop begins with a *startup check*, which requests the CRLs of all peers. This node accepts no documents until
/// that check finishes, so that it accepts none from a revoked node (I11).
pub(crate) struct RevocationLoop {
    store: RevocationStore,
    cluster: Cluster,
    view: watch::Receiver<Arc<View>>,
    /// Tracks which peers have responded to the startup check, and how long to wait for the others.
    startup_query: RevocationQuery,
    /// Each peer gossips a digest of its CRLs. These are the digests whose CRLs this node has already fetched.
    merged_digests: BTreeSet<Digest>,
}

impl RevocationLoop {
    pub(crate) fn new(store: RevocationStore, cluster: Cluster) -> Self {
        let has_documents = DocumentKind::ALL
            .iter()
            .any(|kind| cluster.document(*kind).borrow().is_some());
        // A node with neither CRLs nor documents must wait for a peer's response, however long that takes (I11).
        let may_time_out = !store.numbers().is_empty() || has_documents;
        Self {
            store,
            view: cluster.view(),
            cluster,
            startup_query: RevocationQuery::new(may_time_out, Instant::now()),
            merged_digests: BTreeSet::new(),
        }
    }

    /// Fetches the CRLs of all trusted CAs from `node`. Returns whether that succeeded in time.
    async fn fetch_all(&self, node: &NodeId) -> bool {
        let fetches = async {
            for authority in self.store.credentials.ca_ids() {
                self.store
                    .fetch(&self.cluster, node, authority.as_str())
                    .await?;
            }
            Ok::<_, String>(())
        };
        let result = tokio::time::timeout(STARTUP_FETCH_TIMEOUT, fetches).await;
        matches!(result, Ok(Ok(())))
    }

    /// Advances the startup check by fetching CRLs from the connected peers.
    ///
    /// Returns the remaining time to wait for other peers, if a timeout is running.
    async fn run_startup_check(&mut self) -> Option<Duration> {
        let view = Arc::clone(&self.view.borrow_and_update());
        let nodes = self.startup_query.pending_peers(&view);
        let responses = join_all(nodes.iter().map(|node| self.fetch_all(node))).await;
        let now = Instant::now();
        for (node, has_responded) in nodes.into_iter().zip(responses) {
            if has_responded {
                self.startup_query.record_response(node, now);
            }
        }
        // Start the timeout if this node has a spec. It may be the fleet's only node, and must not wait forever for a
        // peer. A revoked peer cannot trigger this, because no documents are accepted during the check. The node either
        // stored the spec in an earlier run, or has just written it.
        if self.cluster.document(DocumentKind::Spec).borrow().is_some() {
            self.startup_query.start_timeout(now);
        }
        let remaining = self.startup_query.remaining(&view, now)?;
        if !remaining.is_zero() {
            return Some(remaining);
        }
        tracing::info!("revocation check finished; accepting documents from peers");
        self.cluster.revocation_check().finish();
        None
    }
}

/// Fetches the CRLs that peers advertise and `store` lacks, each from a random peer. If a peer fails, tries another.
async fn catch_up<F: Future<Output = Result<(), String>>>(
    store: &RevocationStore,
    view: &View,
    merged: &mut BTreeSet<Digest>,
    mut fetch: impl FnMut(NodeId, String) -> F,
) -> Result<(), String> {
    let (mut result, mut tried) = (Ok(()), BTreeSet::new());
    loop {
        // List the sources again after each fetch, because most of them have the same CRLs.
        let mut sources = crl_sources(view, &store.credentials.revocations(), merged);
        sources.retain(|source| !tried.contains(&(source.node.clone(), source.authority.clone())));
        let Some(CrlSource {
            node,
            authority,
            digest,
            ..
        }) = sources.into_iter().choose(&mut rand::rng())
        else {
            return result;
        };
        match fetch(node.clone(), authority.clone()).await {
            Ok(()) => {
                if merged.len() >= MAX_MERGED_DIGESTS {
                    // Forgetting a digest only costs one redundant fetch.
                    merged.clear();
                }
                merged.extend(digest);
            }
            Err(error) => {
                result = Err(format!(
                    "cannot fetch the revocation list from {node}: {error}"
                ));
            }
        }
        tried.insert((node, authority));
    }
}

/// A peer that may have CRLs that this node lacks.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CrlSource {
    pub(crate) node: NodeId,
    pub(crate) authority: String,
    /// The number of the peer's newest CRL from this CA.
    pub(crate) number: u64,
    /// The digest of the peer's CRLs from this CA.
    digest: Option<Digest>,
}

/// Returns the peers to fetch CRLs from. An empty result means that this node is up to date.
///
/// `local` has this node's CRLs. For each CA, a peer qualifies in either of these cases:
///
/// - Its CRL number is higher than the local one.
/// - The numbers are equal, but the peer's digest differs from the local one. Digests in `merged` do not count, because
///   their CRLs were already fetched.
pub(crate) fn crl_sources(
    view: &View,
    local: &Revocations,
    merged: &BTreeSet<Digest>,
) -> Vec<CrlSource> {
    let (numbers, digests) = (local.numbers(), local.digests());
    let mut sources = Vec::new();
    for peer in view.live_peers() {
        for (authority, number) in &peer.report.revocations {
            let local_number = numbers.get(authority).copied().unwrap_or_default();
            let digest = peer.report.revocation_digests.get(authority).copied();
            let has_unmerged_digest = digest.is_some_and(|digest| {
                digests.get(authority) != Some(&digest) && !merged.contains(&digest)
            });
            if *number > local_number || (*number == local_number && has_unmerged_digest) {
                sources.push(CrlSource {
                    node: peer.report.id.clone(),
                    authority: authority.clone(),
                    number: *number,
                    digest,
                });
            }
        }
    }
    sources
}

impl Reconcile for RevocationLoop {
    const NAME: &'static str = "revocations";

    async fn changed(&mut self) {
        if self.view.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let remaining_wait = match self.cluster.revocation_check().is_finished() {
            true => None,
            false => self.run_startup_check().await,
        };
        let view = Arc::clone(&self.view.borrow_and_update());
        let (store, cluster) = (&self.store, &self.cluster);
        let fetch = move |node: NodeId, authority: String| async move {
            store.fetch(cluster, &node, &authority).await
        };
        let result = catch_up(store, &view, &mut self.merged_digests, fetch).await;
        self.store.announce(&self.cluster);
        match (result, remaining_wait) {
            (Err(failure), _) => Outcome::Failed(failure),
            (Ok(()), Some(remaining)) => {
                Outcome::defer(remaining, "waiting for revocation lists from the seeds")
            }
            (Ok(()), None) => Outcome::Done,
        }
    }
}

#[cfg(test)]
#[path = "revocations_tests.rs"]
mod tests;
