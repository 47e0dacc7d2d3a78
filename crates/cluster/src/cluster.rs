//! The handle by which the rest of the agent uses the cluster, and the ways in which it can fail.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_identity::{ConnectError, Credentials};
use hafleet_model::report::NodeReport;
use hafleet_model::{
    Digest, Document, DocumentKind, FleetName, Header, NodeId, Revision, Stamp, Term,
};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::PeerServer;
use crate::assembly;
use crate::config::ClusterConfig;
use crate::documents::Documents;
use crate::exchange::client::Peer;
use crate::gossip::Inbox;
use crate::links::Links;
use crate::membership::OwnReport;
use crate::network::{Network, SecureNetwork};
use crate::revocation_check::StartupRevocationCheck;
use crate::storage::offload;
use crate::store::{Conflict, Store, StoreError};
use crate::view::View;
use crate::write::{Confirmed, Expect, Holding, WriteError, WriteRequest, Writer, Written};

/// How long a member may take to give a key.
const KEY_DEADLINE: Duration = Duration::from_secs(2);

/// How long another node has to lead in place of one that is about to stop.
const HANDOVER: Duration = Duration::from_millis(500);
/// How long a farewell may take.
const FAREWELL: Duration = Duration::from_millis(500);

/// Why a cluster could not be started, or came to its end.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The certificate is another's.
    #[error(
        "the certificate was issued to {found}, but this is node {node} of fleet {fleet}: issue a \
         certificate for this node"
    )]
    OtherIdentity {
        /// Whom the certificate names.
        found: String,
        /// This node.
        node: NodeId,
        /// This fleet.
        fleet: FleetName,
    },
    /// The certificate does not grant the address that peers are told.
    #[error(
        "the certificate does not include the advertised address {address}: issue a certificate \
         that includes it, or advertise one of {granted}"
    )]
    AddressNotGranted {
        /// The advertised address.
        address: std::net::IpAddr,
        /// Those in the certificate.
        granted: String,
    },
    /// The store cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Gossip could not be started, or has ended.
    #[error("gossip stopped: {reason}")]
    Gossip {
        /// What was seen.
        reason: String,
    },
    /// The task that watches the fleet has ended.
    #[error("the cluster task stopped: {reason}")]
    Driver {
        /// What was seen.
        reason: String,
    },
    /// The fleet listens to another run of this node.
    #[error(
        "the fleet knows a newer generation of this node ({found}; this run is {own}) and ignores \
         this run: a restart selects a higher generation. If this recurs, two agents share this node \
         ID"
    )]
    LaterRun {
        /// The generation of the later run.
        found: u64,
        /// The generation of this one.
        own: u64,
    },
    /// The fleet was told of this run what it never said.
    #[error(
        "another node forged gossip about this node, so the fleet ignores this run until the agent \
         restarts. The preceding warnings name the peer that relayed it; find the node that forged \
         it and revoke its certificate"
    )]
    SpokenFor,
    /// No such member.
    #[error("unknown member {node}")]
    UnknownMember {
        /// Who was asked for.
        node: NodeId,
    },
    /// No connection.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The agent is stopping.
    #[error("this agent is stopping")]
    Stopping,
}

/// What [`Cluster::erase_bodies`] came to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Erased {
    /// How many bodies went.
    pub bodies: usize,
    /// Whether earlier revisions are yet to be fetched from peers, which may bring such bodies again.
    pub more_may_come: bool,
}

/// A node's part in the cluster. Cheap to clone; when the last clone is dropped, the node falls silent without a
/// farewell, as if it had died.
#[derive(Clone, Debug)]
pub struct Cluster {
    shared: Arc<Shared>,
}

/// What the handle reaches. The tasks hold their own parts of it, and end when it is dropped.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) documents: Arc<Documents>,
    pub(crate) writer: Writer,
    pub(crate) own: Arc<OwnReport>,
    pub(crate) links: Arc<Links>,
    pub(crate) inbox: Inbox,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    pub(crate) failure: watch::Receiver<Option<Arc<ClusterError>>>,
    pub(crate) driver: Mutex<Option<JoinHandle<()>>>,
    pub(crate) stop: CancellationToken,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Cluster {
    /// Joins the cluster. The returned service has to be served on `config.address` by the caller, over
    /// [`hafleet_identity::Incoming`]. Needs a tokio runtime.
    ///
    /// # Errors
    /// When the certificate is another node's or does not grant the address, the store cannot be used, or gossip
    /// cannot be started.
    pub async fn start(
        config: ClusterConfig,
        store: Arc<Store>,
        credentials: Arc<Credentials>,
    ) -> Result<(Self, PeerServer), ClusterError> {
        Self::start_on(config, store, SecureNetwork::new(credentials)).await
    }

    /// Joins the cluster by a `network` of another kind than TCP and TLS. The returned service has to be served there,
    /// at `config.address`.
    ///
    /// # Errors
    /// As for [`Cluster::start`].
    pub async fn start_on(
        config: ClusterConfig,
        store: Arc<Store>,
        network: Arc<dyn Network>,
    ) -> Result<(Self, PeerServer), ClusterError> {
        let (parts, server) = assembly::start(config, store, network).await?;
        Ok((
            Self {
                shared: Arc::new(parts),
            },
            server,
        ))
    }

    /// The fleet as this node sees it, and how that changes.
    pub fn view(&self) -> watch::Receiver<Arc<View>> {
        self.shared.view.clone()
    }

    /// Whether this node takes documents from others, or has just started and has to learn first whom the fleet has thrown out.
    pub fn revocation_check(&self) -> &StartupRevocationCheck {
        self.shared.documents.revocation_check()
    }

    /// The newest revision of a document, and its successors.
    pub fn document(&self, kind: DocumentKind) -> watch::Receiver<Option<Arc<Document>>> {
        self.shared.documents.watch(kind)
    }

    /// Changes what this node says of itself, and publishes it at once. Who and where it is, what it holds and
    /// whether it claims to lead are the cluster's own to say; changes to those are ignored.
    pub fn report(&self, change: impl FnOnce(&mut NodeReport)) {
        self.shared.own.change(|facts| {
            let before = Arc::clone(&facts.report);
            let report = Arc::make_mut(&mut facts.report);
            change(report);
            report.id = before.id.clone();
            report.generation = before.generation;
            report.address = before.address;
            report.claim = before.claim;
            report.held = before.held.clone();
            report.is_witness = before.is_witness;
            report.is_settling = before.is_settling;
            report.is_new = before.is_new;
            report.origin = before.origin;
            report.knows_origins = before.knows_origins;
            report.knows_issuers = before.knows_issuers;
            report.knows_files = before.knows_files;
            report.knows_rollouts = before.knows_rollouts;
            report.capabilities.clone_from(&before.capabilities);
        });
    }

    /// Has this node lead no more, for `reason`, until that is taken back with none: it is about to go.
    pub fn resign(&self, reason: Option<&str>) {
        self.shared.own.resign(reason.map(str::to_owned));
    }

    /// Why documents could not be written down when that was last tried; none if they were, or if it is long ago.
    pub fn storage_trouble(&self) -> Option<String> {
        self.shared.documents.trouble()
    }

    /// Where another machine is that wanted to run as this node lately, and was refused.
    pub fn twin(&self) -> Option<SocketAddr> {
        self.shared.links.twin.lately()
    }

    /// Takes note of a term that was met outside the cluster, where a leader leaves its mark. It counts as seen from then
    /// on: a leader of a lower one claims anew above it. A term that no leader can have come to is let pass.
    ///
    /// # Errors
    /// When it could not be written down; it does not count then.
    pub async fn note_term(&self, term: Term) -> Result<(), StoreError> {
        let documents = Arc::clone(&self.shared.documents);
        if let Some(raised) = offload(move || documents.learn_term(term)).await {
            raised?;
        }
        // The driver looks at once.
        self.shared.own.change(|_| {});
        Ok(())
    }

    /// Returns whether a quorum confirms, now, that this node leads `term` (invariant I21).
    ///
    /// [`View::has_majority`] keeps counting unreachable peers for several seconds after a partition, so it cannot authorise an action
    /// outside the fleet. A peer that has promised a later term to another node does not confirm.
    pub async fn confirm_term(&self, term: Term) -> bool {
        self.shared.writer.confirm_term(term).await
    }

    /// Writes a document. Only the leader can; the error names it.
    ///
    /// # Errors
    /// When this node does not lead, too few nodes are live, something else is there than was expected, or the store
    /// fails. Nothing is written then.
    pub async fn write(&self, request: WriteRequest) -> Result<Written, WriteError> {
        self.shared.writer.write(request).await
    }

    /// Which nodes have stored the revision `stamp`, as its leader or gossip knows. Waits for up to `patience` until it is
    /// certain to stay, since gossip may lag behind.
    pub async fn holding(&self, kind: DocumentKind, stamp: Stamp, patience: Duration) -> Holding {
        let deadline = tokio::time::Instant::now() + patience;
        let mut view = self.view();
        loop {
            view.mark_unchanged();
            let holding = self.shared.writer.holding(kind, stamp);
            if holding.is_committed {
                return holding;
            }
            let changed = tokio::time::timeout_at(deadline, view.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                return holding;
            }
        }
    }

    /// As [`Cluster::holding`], of the newest revision. When that is not certain to stay, the leader writes the same again,
    /// as `author`: what comes after it in its own term makes it so. A revision of an earlier leader has no other way to
    /// become certain while a node is missing.
    pub async fn confirm(&self, newest: &Document, author: &str, patience: Duration) -> Confirmed {
        let (kind, revision) = (newest.kind(), newest.revision());
        let found = Confirmed {
            header: newest.header().clone(),
            holding: self.holding(kind, newest.stamp(), patience).await,
        };
        if found.holding.is_committed {
            return found;
        }
        let again = WriteRequest {
            kind,
            body: newest.shared_body(),
            texts: newest.texts().clone(),
            expect: Expect::Revision(revision),
            author: author.to_owned(),
            comment: format!("{revision} rewritten to commit it"),
            force: false,
        };
        match self.write(again).await {
            Ok(written) => Confirmed {
                holding: Holding {
                    nodes: written.stored_by,
                    known: written.known_members,
                    is_committed: written.committed,
                },
                header: written.header,
            },
            Err(error) => {
                tracing::info!(%kind, %error, "failed to commit the newest revision");
                found
            }
        }
    }

    /// Gives a fleet an identity that has specs and none yet, by writing the newest spec again, as `author`. Does nothing where
    /// this node does not lead, or where it is too early: see [`View::may_draw_origin`].
    ///
    /// # Errors
    /// As for [`Cluster::write`]. It is to be tried again.
    pub async fn draw_origin(&self, author: &str) -> Result<(), WriteError> {
        let view = Arc::clone(&self.shared.view.borrow());
        let spec = self.shared.documents.newest(DocumentKind::Spec);
        let Some(spec) = spec.filter(|_| view.leadership.is_leader() && view.may_draw_origin())
        else {
            return Ok(());
        };
        if let Some(origin) = spec.header().origin {
            // It names one, and is as good as the next write would be if it is certain to stay.
            let holding = self.shared.writer.holding(spec.kind(), spec.stamp());
            let documents = Arc::clone(&self.shared.documents);
            if holding.is_committed && documents.origin().is_none() {
                let settled = offload(move || documents.set_origin(Some(origin)));
                settled.await.ok_or(WriteError::Stopping)??;
            }
            return Ok(());
        }
        let again = WriteRequest {
            kind: DocumentKind::Spec,
            body: spec.shared_body(),
            texts: spec.texts().clone(),
            expect: Expect::Revision(spec.revision()),
            author: author.to_owned(),
            comment: format!("{} rewritten to assign the fleet identity", spec.revision()),
            force: false,
        };
        self.write(again).await.map(drop)
    }

    /// The headers of a document's history that this node holds, newest first.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn history(&self, kind: DocumentKind) -> Result<Vec<Header>, StoreError> {
        self.shared.documents.history(kind)
    }

    /// A revision of a document's history, if this node holds it.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn revision(
        &self,
        kind: DocumentKind,
        revision: Revision,
    ) -> Result<Option<Document>, StoreError> {
        self.shared.documents.revision(kind, revision)
    }

    /// The revisions that were stored anywhere in the fleet and lost against others, lowest first. Every node gathers
    /// them from its peers.
    pub fn conflicts(&self, kind: DocumentKind) -> Arc<[Conflict]> {
        self.shared.documents.conflicts(kind)
    }

    /// Exactly the revision `stamp`, be it in the history or in conflict.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn stamped(
        &self,
        kind: DocumentKind,
        stamp: Stamp,
    ) -> Result<Option<Document>, StoreError> {
        self.shared.documents.stamped(kind, stamp)
    }

    /// A text that revisions of specs have beside their bodies, by its digest.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn text(&self, digest: Digest) -> Result<Option<Arc<str>>, StoreError> {
        self.shared.documents.text(digest)
    }

    /// Asks live members for the key `id`, sealed to `recipient`, one after the other and the leader first, until
    /// `accept` takes an answer; whether it did.
    pub async fn ask_for_key(
        &self,
        id: &str,
        recipient: &str,
        mut accept: impl FnMut(&str) -> bool,
    ) -> bool {
        let view = Arc::clone(&self.shared.view.borrow());
        let leader = view.leadership.leader.as_ref();
        let mut peers: Vec<_> = view.live_peers().map(|member| &member.report.id).collect();
        peers.sort_by_key(|id| leader != Some(*id));
        for peer in peers {
            let Some(channel) = self.shared.links.channel(peer) else {
                continue;
            };
            match Peer::new(channel, KEY_DEADLINE)
                .share_key(id, recipient)
                .await
            {
                Ok(sealed) if accept(&sealed) => return true,
                Ok(_) => {
                    tracing::warn!(node = %peer, key = id, "peer returned a key other than the requested key");
                }
                Err(error) => {
                    tracing::debug!(node = %peer, key = id, %error, "key request failed");
                }
            }
        }
        false
    }

    /// Erases the bodies of revisions of `kind` that are not the newest and for which `is_to_go` holds, and leaves
    /// nothing of them in the file. The revisions stay in history and conflicts.
    ///
    /// # Errors
    /// When the store cannot be read or written; what went is gone all the same.
    pub async fn erase_bodies(
        &self,
        kind: DocumentKind,
        is_to_go: fn(&str) -> bool,
    ) -> Result<Erased, StoreError> {
        let documents = Arc::clone(&self.shared.documents);
        let erase = move || {
            // Before: what comes in between may be found or not.
            let more_may_come = !documents.missing(kind)?.is_empty();
            let bodies = documents.erase_bodies(kind, is_to_go)?;
            Ok(Erased {
                bodies,
                more_may_come,
            })
        };
        offload(erase).await.unwrap_or(Ok(Erased::default()))
    }

    /// A channel to a member's gRPC port: the connection that is there, or one that is made when it is used.
    ///
    /// # Errors
    /// When there is no such member.
    pub fn channel(&self, node: &NodeId) -> Result<Channel, ClusterError> {
        if let Some(channel) = self.shared.links.channel(node) {
            return Ok(channel);
        }
        let view = Arc::clone(&self.shared.view.borrow());
        let member = view
            .member(node)
            .ok_or_else(|| ClusterError::UnknownMember { node: node.clone() })?;
        let address = member.report.address;
        Ok(self.shared.network.connect_lazy(address, node)?)
    }

    /// How many bytes of gossip came from peers.
    pub fn gossip_received_bytes(&self) -> u64 {
        self.shared.inbox.received_bytes()
    }

    /// How many gossip frames of peers were refused, for metrics.
    pub fn refused_frames(&self) -> u64 {
        self.shared.inbox.refused()
    }

    /// Has another node lead, where this one does, and waits for that. Writes that come meanwhile wait too, and find the next leader.
    async fn hand_over(&self) {
        let _held = self.shared.writer.hold().await;
        self.shared.own.hand_over();
        let mut view = self.view();
        let follows = |view: &Arc<View>| !view.leadership.is_leader();
        // An end of the view is the end of all.
        if timeout(HANDOVER, view.wait_for(follows)).await.is_ok() {
            return;
        }
        tracing::info!("no successor has taken over yet; the other nodes will elect a leader after this node stops");
        // The successor may just be late. A write that went on in this term would be stored here alone.
        self.resign(Some("its agent is stopping"));
        let _ = view.wait_for(follows).await;
    }

    /// Leaves leading to another node, says goodbye and leaves: peers see at once that this node is gone. The service answers no
    /// more.
    pub async fn shutdown(&self) {
        let is_leader = self.shared.view.borrow().leadership.is_leader();
        if is_leader {
            // A disk that hangs keeps writes and looks from ending.
            let _ = timeout(2 * HANDOVER, self.hand_over()).await;
        }
        self.shared.own.change(|facts| {
            facts.has_left = true;
            Arc::make_mut(&mut facts.report).claim = None;
        });
        // The farewell is one push of gossip. There is no answer to it, so it gets a fixed time and no more.
        tokio::time::sleep(FAREWELL).await;
        self.shared.stop.cancel();
        if let Some(driver) = self.shared.driver.lock().await.take() {
            // It ends by the stop, and a panic was reported by then.
            let _ = driver.await;
        }
    }

    /// Resolves when something that the cluster cannot do without has died; never otherwise. The agent should end
    /// then, and be started anew.
    pub async fn failed(&self) -> Arc<ClusterError> {
        let mut failure = self.shared.failure.clone();
        let failed = failure
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|failure| failure.clone());
        match failed {
            Some(error) => error,
            None => std::future::pending().await,
        }
    }
}
