//! [`Cluster`], the handle through which the rest of the agent uses this crate, and its errors.
//!
//! The *driver* is the cluster's main loop. A revision consists of a *header* (its metadata) and a *body* (its text).
//! A revision is *committed* once only a write without a quorum could displace it from the history. Usually this means
//! that a quorum has acknowledged the revision.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_identity::{ConnectError, Credentials};
use hafleet_model::report::NodeReport;
use hafleet_model::{
    Digest, Document, DocumentKind, FleetId, FleetName, Header, NodeId, Revision, RevisionId, Term,
};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::PeerServer;
use crate::config::ClusterConfig;
use crate::documents::Documents;
use crate::exchange::client::PeerHandle;
use crate::gossip::{Inbox, MAX_DIGEST_LEN};
use crate::links::Links;
use crate::membership::LocalReport;
use crate::network::{Network, TlsNetwork};
use crate::revocation_check::StartupRevocationCheck;
use crate::startup;
use crate::storage::offload;
use crate::store::{Conflict, Store, StoreError};
use crate::view::View;
use crate::voters::VoterChange;
use crate::write::{
    ConfirmedRevision, Expect, ReplicationStatus, WriteError, WriteReceipt, WriteRequest, Writer,
};

const KEY_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a stopping leader waits for its successor to take over.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(500);
/// The time allowed for the shutdown announcement to reach the peers.
const LEAVE_ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(500);

/// An error that prevents the cluster from starting or continuing, or from reaching a member.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error(
        "the certificate was issued to {found}, but this is node {node} of fleet {fleet}: issue a \
         certificate for this node"
    )]
    IdentityMismatch {
        /// The identity in the certificate.
        found: String,
        node: NodeId,
        fleet: FleetName,
    },
    #[error(
        "the certificate does not include the advertised address {address}: issue a certificate \
         that includes it, or advertise one of {granted}"
    )]
    AddressNotGranted {
        address: std::net::IpAddr,
        /// The addresses in the certificate, separated by commas.
        granted: String,
    },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("gossip stopped: {reason}")]
    Gossip { reason: String },
    /// The driver task exited or panicked.
    #[error("the cluster task stopped: {reason}")]
    Driver { reason: String },
    /// Peers ignore this agent, because they have seen a higher generation (`found`) than its own (`own`).
    #[error(
        "the fleet knows a newer generation of this node ({found}; this run is {own}) and ignores \
         this run: a restart selects a higher generation. If this recurs, two agents share this node \
         ID"
    )]
    NewerGeneration { found: u64, own: u64 },
    /// Another node forged gossip state with this agent's node ID and generation.
    #[error(
        "another node forged gossip about this node, so the fleet ignores this run until the agent \
         restarts. The preceding warnings name the peer that relayed it; find the node that forged \
         it and revoke its certificate"
    )]
    ForgedGossip,
    #[error("unknown member {node}")]
    UnknownMember { node: NodeId },
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("this agent is stopping")]
    Stopping,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EraseSummary {
    /// The number of document bodies that [`Cluster::erase_bodies`] erased.
    pub bodies: usize,
    /// Whether older revisions remain to be fetched from peers. Their bodies may need erasing too.
    pub is_backfill_pending: bool,
}

/// A handle to this node's membership in the fleet.
///
/// Cloning is cheap. Dropping the last clone stops the background tasks without notifying the peers, as in a crash.
#[derive(Clone, Debug)]
pub struct Cluster {
    shared: Arc<Shared>,
}

/// The state behind a [`Cluster`]. Dropping this state cancels the background tasks. The tasks hold no reference to it,
/// so it is dropped together with the last `Cluster`.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) documents: Arc<Documents>,
    pub(crate) writer: Writer,
    pub(crate) local_report: Arc<LocalReport>,
    /// The connections to peers.
    pub(crate) links: Arc<Links>,
    /// The queue of received gossip.
    pub(crate) inbox: Inbox,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    pub(crate) failure: watch::Receiver<Option<Arc<ClusterError>>>,
    /// The task that supervises the driver. [`Cluster::shutdown`] takes and awaits it.
    pub(crate) supervisor_task: Mutex<Option<JoinHandle<()>>>,
    pub(crate) stop: CancellationToken,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Cluster {
    /// Joins the cluster. Must be called within a tokio runtime.
    ///
    /// The caller must serve the returned service on `config.address`, over [`hafleet_identity::Incoming`].
    ///
    /// # Errors
    /// Fails if the certificate belongs to another node or lacks the address, if the store is unusable, or if gossip
    /// cannot start.
    pub async fn start(
        config: ClusterConfig,
        store: Arc<Store>,
        credentials: Arc<Credentials>,
    ) -> Result<(Self, PeerServer), ClusterError> {
        Self::start_on(config, store, TlsNetwork::new(credentials)).await
    }

    /// Joins the cluster over a custom `network` instead of TCP and TLS. The caller must serve the returned service on
    /// that network, at `config.address`.
    ///
    /// # Errors
    /// See [`Cluster::start`].
    pub async fn start_on(
        config: ClusterConfig,
        store: Arc<Store>,
        network: Arc<dyn Network>,
    ) -> Result<(Self, PeerServer), ClusterError> {
        let (shared, server) = startup::start(config, store, network).await?;
        Ok((
            Self {
                shared: Arc::new(shared),
            },
            server,
        ))
    }

    /// Subscribes to this node's view of the members and the leader.
    pub fn view(&self) -> watch::Receiver<Arc<View>> {
        self.shared.view.clone()
    }

    /// Returns the startup check, in which this node fetches certificate revocation lists from its peers. The node
    /// accepts no documents until this check has finished.
    pub fn revocation_check(&self) -> &StartupRevocationCheck {
        self.shared.documents.revocation_check()
    }

    /// Subscribes to the newest revision of a document. While this node's disk fails, a revision of the endpoints,
    /// overrides or blocklist may be only in memory.
    pub fn document(&self, kind: DocumentKind) -> watch::Receiver<Option<Arc<Document>>> {
        self.shared.documents.watch(kind)
    }

    /// Updates this node's report and publishes it immediately.
    ///
    /// Changes to the fields that the cluster manages, such as the ID, address, revisions and claim, are ignored.
    pub fn update_report(&self, change: impl FnOnce(&mut NodeReport)) {
        self.shared.local_report.update(|facts| {
            let before = Arc::clone(&facts.report);
            let report = Arc::make_mut(&mut facts.report);
            change(report);
            report.id = before.id.clone();
            report.generation = before.generation;
            report.address = before.address;
            report.claim = before.claim;
            report.stored_revisions = before.stored_revisions.clone();
            report.is_witness = before.is_witness;
            report.is_settling = before.is_settling;
            report.store_id = before.store_id;
            report.is_new = before.is_new;
            report.fleet_id = before.fleet_id;
            report.fleet_rank = before.fleet_rank;
            report.capabilities.clone_from(&before.capabilities);
        });
    }

    /// With `Some(reason)`, makes this node ineligible to lead, typically before it leaves the fleet. With `None`,
    /// makes the node eligible again.
    pub fn resign(&self, reason: Option<&str>) {
        self.shared.local_report.resign(reason.map(str::to_owned));
    }

    /// Returns the error of the last attempt to persist a document, if that attempt failed recently.
    pub fn storage_error(&self) -> Option<String> {
        self.shared.documents.storage_error()
    }

    /// Returns the address of another machine that recently tried to run with this node's ID and was rejected.
    pub fn duplicate_node(&self) -> Option<SocketAddr> {
        self.shared.links.duplicates.recent()
    }

    /// Records a term that was found outside the cluster, such as in a DNS ownership record.
    ///
    /// If this node is the leader of a lower term, it claims a new term above `term`. An implausibly high `term` is
    /// ignored.
    ///
    /// # Errors
    /// Fails if the term cannot be persisted, in which case it has no effect.
    pub async fn observe_term(&self, term: Term) -> Result<(), StoreError> {
        let documents = Arc::clone(&self.shared.documents);
        // `offload` returns `None` if the agent is stopping, and then the term no longer matters.
        if let Some(result) = offload(move || documents.learn_term(term)).await {
            result?;
        }
        self.shared.local_report.wake_driver();
        Ok(())
    }

    /// Polls the peers, and returns whether a quorum confirms that this node is the leader of `term` (invariant I21).
    ///
    /// Call this before changing an external system. [`View::has_quorum`] is not sufficient, because it keeps counting
    /// unreachable peers for several seconds after a partition. A peer does not confirm the term if it has promised a
    /// later term to another node, or if it may know other voters.
    pub async fn confirm_term(&self, term: Term) -> bool {
        self.shared.writer.confirm_term(term).await
    }

    /// Like [`Cluster::confirm_term`], but accepts an earlier confirmation of `term` by the same voters.
    pub async fn confirm_term_once(&self, term: Term) -> bool {
        self.shared.writer.confirm_term_once(term).await
    }

    /// Fetches the committed revisions that this node missed before it became the leader. The leader should call this
    /// before it reads documents to handle a request. Does nothing on a follower or without a quorum.
    ///
    /// Makes one attempt per term, limited to [`Timing::push_timeout`](crate::Timing::push_timeout). A failure is only
    /// logged. This is safe, because [`Cluster::write`] does its own check for newer revisions.
    pub async fn catch_up(&self) {
        self.shared.writer.catch_up().await;
    }

    /// Ensures that this leader has every committed revision of `kinds`. A write checks only its own document, so call
    /// this first if its safety depends on another document. Contacts the peers at most once per document and term.
    ///
    /// # Errors
    /// See [`Cluster::write`].
    pub async fn require_newest(&self, kinds: &[DocumentKind]) -> Result<(), WriteError> {
        self.shared.writer.require_newest(kinds).await
    }

    /// Polls a quorum, and returns whether no other leader has replaced `read`, the revision that this leader has read.
    /// Call this before reporting that a request changes nothing.
    pub async fn confirm_newest(&self, kind: DocumentKind, read: Option<RevisionId>) -> bool {
        self.shared.writer.confirm_newest(kind, read).await
    }

    /// Returns the change of the voters that is due, if this node is the leader. The caller writes it to the overrides,
    /// and calls this method again after that, and whenever the view changes.
    ///
    /// # Errors
    /// Fails if the documents cannot be read from a quorum. The caller should retry.
    pub async fn next_voter_change(&self) -> Result<Option<VoterChange>, WriteError> {
        self.shared.writer.next_voter_change().await
    }

    /// Writes a new revision of a document.
    ///
    /// # Errors
    /// Fails without writing if this node is not the leader, there is no quorum, the precondition does not hold, or the
    /// store fails. [`WriteError::NotLeader`] names the leader if it is known.
    pub async fn write(&self, request: WriteRequest) -> Result<WriteReceipt, WriteError> {
        self.shared.writer.write(request).await
    }

    /// Returns the nodes that have stored a revision, according to their acknowledgements and gossip.
    ///
    /// Gossip may lag, so this waits up to `max_wait` for the revision to appear committed.
    pub async fn replication_status(
        &self,
        kind: DocumentKind,
        revision_id: RevisionId,
        max_wait: Duration,
    ) -> ReplicationStatus {
        let deadline = tokio::time::Instant::now() + max_wait;
        let mut view = self.view();
        loop {
            view.mark_unchanged();
            let status = self.shared.writer.replication_status(kind, revision_id);
            if status.is_committed {
                return status;
            }
            let changed = tokio::time::timeout_at(deadline, view.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                // The deadline has passed, or the cluster has stopped.
                return status;
            }
        }
    }

    /// Tries to commit `newest`. Returns the resulting revision, and a status that says whether it is committed.
    ///
    /// If `newest` is not known to be committed, this method writes the same body again as a new revision by `author`.
    /// Committing the new revision also commits `newest`. Copying `newest` itself to a quorum would not be enough: an
    /// uncommitted revision from an earlier term would have to reach all members.
    pub async fn ensure_committed(
        &self,
        newest: &Document,
        author: &str,
        max_wait: Duration,
    ) -> ConfirmedRevision {
        let (kind, revision) = (newest.kind(), newest.revision());
        let original = ConfirmedRevision {
            header: newest.header().clone(),
            replication: self
                .replication_status(kind, newest.revision_id(), max_wait)
                .await,
        };
        if original.replication.is_committed {
            return original;
        }
        let rewrite = WriteRequest {
            kind,
            body: newest.shared_body(),
            attachments: newest.attachments().clone(),
            expect: Expect::Exactly(newest.revision_id()),
            author: author.to_owned(),
            comment: format!("{revision} rewritten to commit it"),
            force: false,
        };
        match self.write(rewrite).await {
            Ok(receipt) => ConfirmedRevision {
                replication: ReplicationStatus {
                    nodes: receipt.stored_by,
                    known_members: receipt.known_members,
                    is_committed: receipt.committed,
                },
                header: receipt.header,
            },
            Err(error) => {
                tracing::info!(%kind, %error, "failed to commit the newest revision");
                original
            }
        }
    }

    /// Gives the fleet its random fleet ID (invariant I14). If the newest spec has no ID, writes that spec again as
    /// `author`, which generates the ID. If the spec already has an ID, persists that ID once the spec is committed.
    ///
    /// Does nothing unless a spec exists, this node is the leader, and [`View::can_generate_fleet_id`] returns `true`.
    ///
    /// # Errors
    /// See [`Cluster::write`]. The caller should retry.
    pub async fn ensure_fleet_id(&self, author: &str) -> Result<(), WriteError> {
        let view = Arc::clone(&self.shared.view.borrow());
        let spec = self.shared.documents.newest(DocumentKind::Spec);
        if !view.leadership.is_leader() || !view.can_generate_fleet_id() {
            return Ok(());
        }
        let Some(spec) = spec else {
            return Ok(());
        };
        if let Some(fleet_id) = spec.header().fleet_id {
            return self.record_fleet_id_if_committed(&spec, fleet_id).await;
        }
        // The writer generates a fleet ID and adds it to the new revision.
        let rewrite = WriteRequest {
            kind: DocumentKind::Spec,
            body: spec.shared_body(),
            attachments: spec.attachments().clone(),
            expect: Expect::Exactly(spec.revision_id()),
            author: author.to_owned(),
            comment: format!("{} rewritten to assign the fleet identity", spec.revision()),
            force: false,
        };
        self.write(rewrite).await.map(drop)
    }

    /// Persists the `fleet_id` from `spec` once `spec` is committed. Never replaces an existing fleet ID.
    async fn record_fleet_id_if_committed(
        &self,
        spec: &Document,
        fleet_id: FleetId,
    ) -> Result<(), WriteError> {
        let status = self
            .shared
            .writer
            .replication_status(spec.kind(), spec.revision_id());
        let documents = Arc::clone(&self.shared.documents);
        if status.is_committed && documents.fleet_id().is_none() {
            let persist = offload(move || documents.set_fleet_id(Some(fleet_id)));
            persist.await.ok_or(WriteError::Stopping)??;
        }
        Ok(())
    }

    /// Returns the ID of this node's fleet, once a quorum is known to have stored it.
    pub fn fleet_id(&self) -> Option<FleetId> {
        self.shared.documents.fleet_id()
    }

    /// Drops the fleet ID, so that this node can found a fleet. Does nothing if the node has documents.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn forget_fleet_id(&self) -> Result<(), StoreError> {
        let documents = Arc::clone(&self.shared.documents);
        let forget = offload(move || documents.follow_fleet_record(None));
        forget.await.unwrap_or(Ok(()))
    }

    /// Returns the locally stored headers of a document's history, newest first.
    pub fn history(&self, kind: DocumentKind) -> Result<Vec<Header>, StoreError> {
        self.shared.documents.history(kind)
    }

    /// Returns a revision from a document's history, if this node stores it.
    pub fn revision(
        &self,
        kind: DocumentKind,
        revision: Revision,
    ) -> Result<Option<Document>, StoreError> {
        self.shared.documents.revision(kind, revision)
    }

    /// Returns a document's conflicts, lowest revision first. Conflicts are replicated, so they can come from any node.
    pub fn conflicts(&self, kind: DocumentKind) -> Arc<[Conflict]> {
        self.shared.documents.conflicts(kind)
    }

    /// Returns the revision with this exact ID, from either the history or the conflicts.
    pub fn revision_by_id(
        &self,
        kind: DocumentKind,
        revision_id: RevisionId,
    ) -> Result<Option<Document>, StoreError> {
        self.shared.documents.revision_by_id(kind, revision_id)
    }

    /// Returns the content of a spec's attached file, by its digest.
    pub fn text(&self, digest: Digest) -> Result<Option<Arc<str>>, StoreError> {
        self.shared.documents.attachment(digest)
    }

    /// Requests the encryption key `key_id` from each live peer in turn, starting with the leader. The peer seals
    /// (encrypts) the key to the public key `recipient`.
    ///
    /// Returns `true` as soon as `accept` accepts a response.
    pub async fn request_key(
        &self,
        key_id: &str,
        recipient: &str,
        mut accept: impl FnMut(&str) -> bool,
    ) -> bool {
        let view = Arc::clone(&self.shared.view.borrow());
        let leader = view.leadership.leader.as_ref();
        let mut peers: Vec<_> = view.live_peers().map(|member| &member.report.id).collect();
        // `false` sorts first, which puts the leader at the front.
        peers.sort_by_key(|peer| leader != Some(*peer));
        for peer in peers {
            let Some(channel) = self.shared.links.channel(peer) else {
                continue;
            };
            match PeerHandle::new(channel, KEY_REQUEST_TIMEOUT)
                .share_key(key_id, recipient)
                .await
            {
                Ok(sealed) if accept(&sealed) => return true,
                Ok(_) => {
                    tracing::warn!(node = %peer, key = key_id, "peer returned a key other than the requested key");
                }
                Err(error) => {
                    tracing::debug!(node = %peer, key = key_id, %error, "key request failed");
                }
            }
        }
        false
    }

    /// Erases the bodies of `kind` that match `should_erase`, and removes all traces of them from the store file. The
    /// newest revision is never erased. All headers remain in the history and the conflicts.
    ///
    /// # Errors
    /// Fails if the store cannot be read or written. Bodies that were already erased stay erased.
    pub async fn erase_bodies(
        &self,
        kind: DocumentKind,
        should_erase: fn(&str) -> bool,
    ) -> Result<EraseSummary, StoreError> {
        let documents = Arc::clone(&self.shared.documents);
        let erase = move || {
            // Check for bodies that are not fetched yet before erasing. If such a body arrives between the two steps or
            // later, `is_backfill_pending` is then true, and the caller knows that it must erase again.
            let is_backfill_pending = !documents.missing(kind)?.is_empty();
            let bodies = documents.erase_bodies(kind, should_erase)?;
            Ok(EraseSummary {
                bodies,
                is_backfill_pending,
            })
        };
        // `offload` returns `None` if the agent is stopping. Report that nothing was erased.
        offload(erase).await.unwrap_or(Ok(EraseSummary::default()))
    }

    /// Returns a channel to a member's gRPC port. Reuses the existing connection, or else connects lazily.
    ///
    /// # Errors
    /// Fails if `node` is not a member.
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

    pub fn gossip_received_bytes(&self) -> u64 {
        self.shared.inbox.received_bytes()
    }

    /// Returns how full the gossip digest is, in percent. The digest lists each node,
    /// and for five minutes each earlier run of a restarted node. When it is full, no further node can start.
    pub fn gossip_digest_percent(&self) -> usize {
        self.shared.inbox.rules().known_digest_len() * 100 / MAX_DIGEST_LEN
    }

    /// Returns the number of received gossip messages that failed validation.
    pub fn rejected_frames(&self) -> u64 {
        self.shared.inbox.rejected_frames()
    }

    /// Names a successor and waits for it to take over. After [`HANDOVER_TIMEOUT`], resigns instead. Concurrent writes
    /// block until this node has stepped down.
    async fn hand_over(&self) {
        let _write_guards = self.shared.writer.block_writes().await;
        self.shared.local_report.hand_over();
        let mut view = self.view();
        let has_stepped_down = |view: &Arc<View>| !view.leadership.is_leader();
        // `wait_for` also returns if the cluster has stopped. No handover is needed in that case.
        if timeout(HANDOVER_TIMEOUT, view.wait_for(has_stepped_down))
            .await
            .is_ok()
        {
            return;
        }
        tracing::info!(
            "no successor has taken over yet; the other nodes will elect a leader after this node stops"
        );
        // Step down anyway, so that this node accepts no more writes. They might never reach the next leader.
        self.resign(Some("its agent is stopping"));
        let _ = view.wait_for(has_stepped_down).await;
    }

    /// Hands over leadership, announces the shutdown to the peers, and stops all tasks and services.
    pub async fn shutdown(&self) {
        let is_leader = self.shared.view.borrow().leadership.is_leader();
        if is_leader {
            // `hand_over` waits for running writes and for view updates. A hung disk blocks both, so use a timeout.
            let _ = timeout(2 * HANDOVER_TIMEOUT, self.hand_over()).await;
        }
        self.shared.local_report.update(|facts| {
            facts.has_left = true;
            Arc::make_mut(&mut facts.report).claim = None;
        });
        // The announcement is one gossip push that peers do not acknowledge, so wait a fixed time for it to arrive.
        tokio::time::sleep(LEAVE_ANNOUNCEMENT_DELAY).await;
        self.shared.stop.cancel();
        if let Some(supervisor_task) = self.shared.supervisor_task.lock().await.take() {
            // The only possible error is a panic, which has already been reported.
            let _ = supervisor_task.await;
        }
    }

    /// Resolves when an essential task has failed. The agent should then exit and be restarted.
    pub async fn failed(&self) -> Arc<ClusterError> {
        let mut failure = self.shared.failure.clone();
        let failed = failure
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|failure| failure.clone());
        match failed {
            Some(error) => error,
            // The cluster stopped without a failure, so this future never resolves.
            None => std::future::pending().await,
        }
    }
}
