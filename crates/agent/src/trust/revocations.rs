//! Lists of revoked certificates: taken from whoever publishes one, kept across restarts, and fetched from any node that
//! has a newer one.
//!
//! There is no leader in this. A list proves itself by its authority's signature, and lists add up, so every node takes them
//! from every other, whoever is cut off from whom.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hafleet_cluster::{Cluster, Inquiry, LinkState, View};
use hafleet_identity::revocation::{self, AuthorityId, RevocationList};
use hafleet_identity::{Credentials, RevocationError, Revocations};
use hafleet_kit::file;
use hafleet_model::{Digest, DocumentKind, NodeId};
use hafleet_state::{Activation, Outcome, Pace, Peer, Reconcile};
use parking_lot::Mutex;
use tokio::sync::watch;

/// Changes of the view come by themselves.
pub(crate) const PACE: Pace = Pace::every_ms(30_000).backoff_ms(1_000, 30_000);

/// How long a node that has just started waits for each that it asks whom the fleet has thrown out.
const ANSWER_DEADLINE: Duration = Duration::from_secs(2);
/// How long whoever publishes a list waits for the others to have it.
const SPREADING: Duration = Duration::from_secs(5);
/// So many states of others' lists are remembered as merged.
const MAX_MERGED: usize = 1_000;
/// The end of the names of files with lists.
const SUFFIX: &str = ".crl";
/// So many digits of a list's digest tell it from the others of its authority.
const MARK_LEN: usize = 16;

/// Why a list was not taken.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TakeError {
    /// It does not count.
    #[error(transparent)]
    Bad(#[from] RevocationError),
    /// It could not be kept, and so is not in use either.
    #[error("{path}: {source}")]
    Unkept {
        /// Where it was to be kept.
        path: PathBuf,
        source: std::io::Error,
    },
}

/// The lists of this node. Clones are the same.
#[derive(Clone)]
pub(crate) struct RevocationStore {
    credentials: Arc<Credentials>,
    directory: PathBuf,
    turn: Arc<Mutex<()>>,
}

impl RevocationStore {
    /// Whose lists they are.
    pub(crate) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// With the lists that were kept in `directory`, which is made if it is not there, and those in the file `beside` this
    /// node's certificate.
    ///
    /// # Errors
    /// When the directory cannot be made or read.
    pub(crate) fn open(
        credentials: Arc<Credentials>,
        directory: PathBuf,
        beside: &Path,
    ) -> std::io::Result<Self> {
        file::make_directory(&directory)?;
        for entry in std::fs::read_dir(&directory)? {
            let path = entry?.path();
            if path.extension().is_none_or(|extension| extension != "crl") {
                continue;
            }
            let taken = std::fs::read(&path).map(|list| credentials.revoke(&list));
            match taken {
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
            turn: Arc::default(),
        };
        store.take_beside(beside);
        Ok(store)
    }

    /// Takes the lists that came with this node's certificate. One that does not count is no reason not to start: the others
    /// have them too.
    fn take_beside(&self, path: &Path) {
        let file = match std::fs::read(path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
            Err(error) => {
                tracing::warn!(%error, "{}: cannot read the revocation lists", path.display());
                return;
            }
        };
        for list in revocation::split(&file) {
            if let Err(error) = self.take(&list) {
                tracing::warn!(%error, "{}: ignoring a revocation list in this file", path.display());
            }
        }
    }

    /// Keeps and uses `list` if it is newer than those of its authority that are in use, or says what they do not. The list,
    /// and whether it did.
    ///
    /// # Errors
    /// When it does not count or cannot be kept.
    pub(crate) fn take(&self, list: &[u8]) -> Result<(RevocationList, bool), TakeError> {
        let _turn = self.turn.lock();
        let list = self.credentials.examine(list)?;
        let Some(more) = self.credentials.revocations().with(list.clone()) else {
            return Ok((list, false));
        };
        self.keep(list.authority(), more.of(list.authority().as_str()))?;
        let is_newer = self.credentials.revoke(list.der())?;
        tracing::info!(
            authority = %list.authority(),
            number = list.number(),
            revoked = list.revoked().len(),
            holders = list.holders().len(),
            "applied a new revocation list"
        );
        Ok((list, is_newer))
    }

    /// Has files with the lists of `authority` and no others. The newest is where the released versions look for it, and is
    /// written last: what it replaces is in a file of its own by then, or says nothing that the others do not.
    fn keep(
        &self,
        authority: &AuthorityId,
        lists: &[Arc<RevocationList>],
    ) -> Result<(), TakeError> {
        let path = |name: String| self.directory.join(name);
        let mut kept = Vec::new();
        for (index, list) in lists.iter().enumerate().rev() {
            let mark = Digest::of(list.der()).to_string();
            let mark = mark.get(..MARK_LEN).unwrap_or_default();
            let path = path(match index {
                0 => format!("{authority}{SUFFIX}"),
                _ => format!("{authority}-{mark}{SUFFIX}"),
            });
            let written = file::write(&path, list.der(), file::PRIVATE);
            written.map_err(|source| TakeError::Unkept {
                path: path.clone(),
                source,
            })?;
            kept.push(path);
        }
        let own = format!("{authority}-");
        let files = std::fs::read_dir(&self.directory);
        for entry in files.into_iter().flatten().flatten() {
            let is_own = entry.file_name().to_string_lossy().starts_with(&own);
            if is_own && !kept.contains(&entry.path()) {
                // One that stays says nothing new, and is gone with the next list.
                let _ = file::remove(&entry.path());
            }
        }
        Ok(())
    }

    /// Has the others know which lists this node has.
    pub(crate) fn tell(&self, cluster: &Cluster) {
        let revocations = self.credentials.revocations();
        let (numbers, digests) = (revocations.numbers(), revocations.digests());
        cluster.report(|report| {
            if report.revocation_digests != digests {
                report.revocations = numbers;
                report.revocation_digests = digests;
            }
        });
    }

    /// Waits until all whom this node is connected to have its lists, so that whoever is on one is let in nowhere; or until
    /// [`SPREADING`] is over. Those that lack them then fetch them later.
    pub(crate) async fn wait_for_others(&self, cluster: &Cluster) {
        let mut view = cluster.view();
        let have_all = view.wait_for(|view| self.lacking(view).next().is_none());
        let in_time = tokio::time::timeout(SPREADING, have_all).await.is_ok();
        if !in_time {
            let view = Arc::clone(&cluster.view().borrow());
            let nodes: Vec<_> = self.lacking(&view).map(NodeId::as_str).collect();
            tracing::warn!(
                nodes = nodes.join(", "),
                "these nodes do not have the latest revocation list yet"
            );
        }
    }

    /// Those whom this node is connected to and who have not said that they have its lists.
    fn lacking<'a>(&self, view: &'a View) -> impl Iterator<Item = &'a NodeId> {
        let revocations = self.credentials.revocations();
        let (numbers, digests) = (revocations.numbers(), revocations.digests());
        let connected = view
            .live_peers()
            .filter(|peer| peer.link == Some(LinkState::Connected));
        let lacking = connected.filter(move |peer| match &peer.report.revocation_digests {
            // Agents of earlier versions say only the numbers.
            theirs if theirs.is_empty() => peer.report.revocations != numbers,
            theirs => *theirs != digests,
        });
        lacking.map(|peer| &peer.report.id)
    }

    /// The number of each authority's newest list.
    pub(crate) fn numbers(&self) -> BTreeMap<String, u64> {
        self.credentials.revocations().numbers()
    }

    /// The lists of `authority`, in DER, the newest first.
    pub(crate) fn lists(&self, authority: &str) -> Vec<Vec<u8>> {
        let revocations = self.credentials.revocations();
        let lists = revocations.of(authority).iter();
        lists.map(|list| list.der().to_vec()).collect()
    }
}

/// Fetches lists from others, and tells others which this node has. When a node starts, it asks everybody first, so that no
/// document is taken from somebody whom the fleet has thrown out.
pub(crate) struct RevocationLoop {
    store: RevocationStore,
    cluster: Cluster,
    view: watch::Receiver<Arc<View>>,
    inquiry: Inquiry,
    /// What others had of which nothing is missing here any more, by its digest.
    merged: BTreeSet<Digest>,
}

impl RevocationLoop {
    pub(crate) fn new(store: RevocationStore, cluster: Cluster) -> Self {
        let is_new = DocumentKind::ALL.map(|kind| cluster.document(kind).borrow().is_none());
        let can_do_without = !store.numbers().is_empty() || is_new.contains(&false);
        Self {
            store,
            view: cluster.view(),
            cluster,
            inquiry: Inquiry::new(can_do_without, Instant::now()),
            merged: BTreeSet::new(),
        }
    }

    /// Takes all lists of `authority` that `node` has.
    async fn fetch(&self, node: &NodeId, authority: &str) -> Result<(), String> {
        let forward = Peer::to(&self.cluster, node).map_err(|error| error.to_string())?;
        for list in forward.revocations(authority).await? {
            self.store.take(&list).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Takes what `node` has of our authorities. Whether it has answered.
    async fn ask(&self, node: &NodeId) -> bool {
        let fetch_all = async {
            for authority in self.store.credentials.authorities() {
                self.fetch(node, authority.as_str()).await?;
            }
            Ok::<_, String>(())
        };
        let answered = tokio::time::timeout(ANSWER_DEADLINE, fetch_all).await;
        matches!(answered, Ok(Ok(())))
    }

    /// Asks those who are there whom the fleet has thrown out: this node takes no documents before it knows. For how long others
    /// are waited for, if they are.
    async fn ask_first(&mut self) -> Option<Duration> {
        let view = Arc::clone(&self.view.borrow_and_update());
        let nodes = self.inquiry.to_ask(&view);
        let answers = join_all(nodes.iter().map(|node| self.ask(node))).await;
        let now = Instant::now();
        for (node, has_answered) in nodes.into_iter().zip(answers) {
            if has_answered {
                self.inquiry.answered(node, now);
            }
        }
        let left = self.inquiry.left(&view, now)?;
        if !left.is_zero() {
            return Some(left);
        }
        tracing::info!(
            "revocation check finished; accepting documents from peers"
        );
        self.cluster.revocation_check().finish();
        None
    }

    /// Fetches what others have and this node has not. Those that say so and cannot be asked are no harm: the others are asked
    /// too.
    async fn catch_up(&mut self) -> Result<(), String> {
        let view = Arc::clone(&self.view.borrow_and_update());
        let mut failure = Ok(());
        for lead in leads(&view, &self.store.credentials.revocations(), &self.merged) {
            match self.fetch(&lead.node, &lead.authority).await {
                Ok(()) => {
                    if self.merged.len() >= MAX_MERGED {
                        self.merged.clear();
                    }
                    self.merged.extend(lead.digest);
                }
                Err(error) => failure = Err(format!("cannot fetch the revocation list from {}: {error}", lead.node)),
            }
        }
        failure
    }
}

/// A node that may have lists which this one has not.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Lead {
    pub(crate) node: NodeId,
    pub(crate) authority: String,
    /// Of its newest list.
    pub(crate) number: u64,
    /// Over its lists; none of an agent that does not say.
    digest: Option<Digest>,
}

/// Who has a newer list than `own`, or as new a one and others that are not `merged`. None means that this node lacks nothing
/// that it could have.
pub(crate) fn leads(view: &View, own: &Revocations, merged: &BTreeSet<Digest>) -> Vec<Lead> {
    let (numbers, digests) = (own.numbers(), own.digests());
    let mut leads = Vec::new();
    for peer in view.live_peers() {
        for (authority, number) in &peer.report.revocations {
            let known = numbers.get(authority).copied().unwrap_or_default();
            let digest = peer.report.revocation_digests.get(authority).copied();
            let is_other = digest.is_some_and(|digest| {
                digests.get(authority) != Some(&digest) && !merged.contains(&digest)
            });
            if *number > known || (*number == known && is_other) {
                leads.push(Lead {
                    node: peer.report.id.clone(),
                    authority: authority.clone(),
                    number: *number,
                    digest,
                });
            }
        }
    }
    leads
}

impl Reconcile for RevocationLoop {
    const NAME: &'static str = "revocations";

    async fn changed(&mut self) {
        if self.view.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let left = match self.cluster.revocation_check().is_over() {
            true => None,
            false => self.ask_first().await,
        };
        let caught_up = self.catch_up().await;
        self.store.tell(&self.cluster);
        match (caught_up, left) {
            (Err(failure), _) => Outcome::Failed(failure),
            (Ok(()), Some(left)) => Outcome::later(
                left,
                "waiting for revocation lists from the seeds",
            ),
            (Ok(()), None) => Outcome::Done,
        }
    }
}

#[cfg(test)]
#[path = "revocations_tests.rs"]
mod tests;
