//! The server side of the peer protocol, with which agents gossip and replicate documents.
//!
//! Some names in the protocol's messages differ from the terms in the code:
//!
//! - `stamp` is a revision ID.
//! - `origin` is a fleet ID.
//! - `text` is an *attachment*: a file that the spec refers to.
//! - `lacking` lists the attachments that this node is missing.
//!
//! Even an authenticated peer may be faulty. Every message is validated before use, and no message
//! may cause a panic (invariant I6).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_identity::Caller;
use hafleet_model::voters::StoreId;
use hafleet_model::{Attachments, Digest, DocumentKind, Header, NodeId, RevisionId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::handlers::{self, HandlerError, Leader};
use super::{patch, wire};
use crate::config::KeyProvider;
use crate::documents::{AdoptOutcome, Documents};
use crate::gossip::{FrameReceiver, GossipStreamError, Inbox};
use crate::links::Links;
use crate::membership::Membership;
use crate::proto;
use crate::proto::peer_server::Peer;
use crate::proto::store_part::Content;
use crate::storage::offload;
use crate::view::{Member, View};
use crate::write::PushQueue;

/// The maximum length of the key ID and of the public key in a `share_key` request, in bytes.
const MAX_KEY_FIELD_LEN: usize = 256;

/// How long `who_leads` waits for the lock on `PeerService::membership`.
const MEMBERSHIP_LOCK_TIMEOUT: Duration = Duration::from_millis(500);

enum StoreResult {
    Handled(AdoptOutcome),
    /// The leader must resend the revision with these attachments.
    NeedsAttachments(Vec<Digest>),
}

#[derive(Debug)]
pub struct PeerService {
    pub(crate) documents: Arc<Documents>,
    /// The queue of received gossip.
    pub(crate) inbox: Inbox,
    pub(crate) links: Arc<Links>,
    pub(crate) pushes: Arc<PushQueue>,
    pub(crate) key_provider: Option<Arc<dyn KeyProvider>>,
    pub(crate) membership: Arc<Mutex<Membership>>,
    pub(crate) view: watch::Receiver<Arc<View>>,
}

#[tonic::async_trait]
impl Peer for PeerService {
    /// Receives a peer's gossip without sending any back.
    async fn gossip(
        &self,
        request: Request<Streaming<proto::Frame>>,
    ) -> Result<Response<proto::GossipEnd>, Status> {
        let (mut frames, mut receiver, _) = self.accept_gossip(request).await?;
        receiver
            .run(&mut frames)
            .await
            .map_err(stream_error_status)?;
        Ok(Response::new(proto::GossipEnd {}))
    }

    type GossipBothWaysStream = ReceiverStream<Result<proto::Frame, Status>>;

    /// Receives a peer's gossip, and sends gossip back on the response stream.
    async fn gossip_both_ways(
        &self,
        request: Request<Streaming<proto::Frame>>,
    ) -> Result<Response<Self::GossipBothWaysStream>, Status> {
        let (mut frames, mut receiver, address) = self.accept_gossip(request).await?;
        let (sender, stream) = self.links.open_reverse_stream(address);
        let links = Arc::clone(&self.links);
        tokio::spawn(async move {
            let result = receiver.run(&mut frames).await;
            links.close_reverse_stream(address, &sender);
            if let Err(error) = result {
                // Sending fails if the peer has disconnected. The peer then no longer needs the error.
                let _ = sender.try_send(Err(stream_error_status(error)));
            }
        });
        Ok(Response::new(stream))
    }

    /// Promises to reject leaders whose term is earlier than the caller's. Returns the *head* (newest revision ID) of
    /// each document, except for document kinds that the caller does not know.
    async fn heads(
        &self,
        request: Request<proto::HeadsRequest>,
    ) -> Result<Response<proto::HeadsReply>, Status> {
        let leader = self.require_supported_leader(&request)?;
        let term = wire::term(request.get_ref().term).map_err(invalid_message)?;
        let proto::HeadsRequest {
            kinds: caller_kinds,
            store_id,
            ..
        } = request.into_inner();
        let heads = self
            .run_handler(move |documents| {
                handlers::check_store(documents, store_id.map(StoreId))?;
                handlers::heads(documents, &leader, term)
            })
            .await?;
        let head = |(kind, revision_id): (DocumentKind, RevisionId)| proto::Head {
            kind: kind.as_str().to_owned(),
            stamp: Some(wire::revision_id_message(revision_id)),
        };
        Ok(Response::new(proto::HeadsReply {
            heads: heads
                .into_iter()
                .filter(|(kind, _)| caller_kinds.iter().any(|known| known == kind.as_str()))
                .map(head)
                .collect(),
        }))
    }

    /// Returns the leader that this node can reach, or an empty string if there is none.
    async fn who_leads(
        &self,
        request: Request<proto::WhoLeadsRequest>,
    ) -> Result<Response<proto::WhoLeadsReply>, Status> {
        require_node_caller(&request)?;
        let membership = Arc::clone(&self.membership);
        let lookup = self.run_handler(move |_| {
            // This lock is held while the membership is being updated. A timeout means that the update is stuck, for
            // example on a hung disk.
            let membership = membership
                .try_lock_for(MEMBERSHIP_LOCK_TIMEOUT)
                .ok_or(HandlerError::Stalled)?;
            membership.reachable_leader()
        });
        let leader = lookup
            .await?
            .map_or_else(String::new, |leader| leader.to_string());
        Ok(Response::new(proto::WhoLeadsReply { leader }))
    }

    /// Stores a pushed revision, or responds with the digests of the attachments that this node is missing.
    async fn store_document(
        &self,
        request: Request<proto::StoreDocumentRequest>,
    ) -> Result<Response<proto::StoreDocumentReply>, Status> {
        let leader = self.require_supported_leader(&request)?;
        let no_attachments = Vec::new();
        self.store(leader, request.into_inner(), no_attachments)
            .await
    }

    /// Like `store_document`, but the request is a stream: first the revision, then the attachments that were missing.
    async fn store_whole(
        &self,
        request: Request<Streaming<proto::StorePart>>,
    ) -> Result<Response<proto::StoreDocumentReply>, Status> {
        let leader = self.require_supported_leader(&request)?;
        let mut parts = request.into_inner();
        let first = parts.message().await?.and_then(|part| part.content);
        let Some(Content::Document(document)) = first else {
            return Err(Status::invalid_argument(
                "the first part must be the document",
            ));
        };
        let (mut attachments, mut total_bytes) = (Vec::new(), 0);
        while let Some(part) = parts.message().await? {
            let Some(Content::Text(text)) = part.content else {
                return Err(Status::invalid_argument(
                    "every part after the first must be a file",
                ));
            };
            total_bytes += text.len();
            if total_bytes > Attachments::MAX_BYTES {
                let message = format!("the attached files exceed {} bytes", Attachments::MAX_BYTES);
                return Err(Status::invalid_argument(message));
            }
            attachments.push(text);
        }
        self.store(leader, document, attachments).await
    }

    /// Returns a revision of a document and the IDs of its ancestors. The revision defaults to the newest.
    async fn fetch_document(
        &self,
        request: Request<proto::FetchDocumentRequest>,
    ) -> Result<Response<proto::FetchDocumentReply>, Status> {
        let (caller, _) = require_node_caller(&request)?;
        let kind = wire::kind(&request.get_ref().kind).map_err(invalid_message)?;
        let revision_id = request
            .get_ref()
            .stamp
            .as_ref()
            .map(wire::revision_id)
            .transpose()
            .map_err(invalid_message)?;
        if revision_id.is_some_and(|id| self.pushes.is_pending(&caller, kind, id)) {
            return Err(Status::aborted("this node is still pushing the revision"));
        }
        let (document, ancestry) = self
            .run_handler(move |documents| handlers::fetch(documents, kind, revision_id))
            .await?;
        Ok(Response::new(proto::FetchDocumentReply {
            document: Some(wire::document_message(&document)),
            ancestry: wire::revision_ids_message(&ancestry),
        }))
    }

    async fn fetch_text(
        &self,
        request: Request<proto::FetchTextRequest>,
    ) -> Result<Response<proto::FetchTextReply>, Status> {
        require_node_caller(&request)?;
        let digest = wire::digest(&request.get_ref().digest).map_err(invalid_message)?;
        let text = self.run_handler(move |documents| handlers::attachment(documents, digest));
        let text = text.await?.as_ref().to_owned();
        Ok(Response::new(proto::FetchTextReply { text }))
    }

    async fn conflicts(
        &self,
        request: Request<proto::ConflictsRequest>,
    ) -> Result<Response<proto::ConflictsReply>, Status> {
        require_node_caller(&request)?;
        let kind = wire::kind(&request.get_ref().kind).map_err(invalid_message)?;
        let revision_ids = handlers::conflicts(&self.documents, kind);
        Ok(Response::new(proto::ConflictsReply {
            stamps: wire::revision_ids_message(&revision_ids),
        }))
    }

    /// Sends the caller one of the keys that encrypt the secrets document. The request's `key` field is the ID of the
    /// desired key. The response is *sealed*, which means encrypted to the public key in the `recipient` field.
    async fn share_key(
        &self,
        request: Request<proto::ShareKeyRequest>,
    ) -> Result<Response<proto::ShareKeyReply>, Status> {
        let (caller, _) = require_node_caller(&request)?;
        let proto::ShareKeyRequest { key, recipient } = request.into_inner();
        if key.len() > MAX_KEY_FIELD_LEN || recipient.len() > MAX_KEY_FIELD_LEN {
            return Err(Status::invalid_argument(
                "the key ID or recipient is too long",
            ));
        }
        let provider = self.key_provider.as_ref();
        let sealed = provider.and_then(|provider| provider.share(&key, &recipient));
        let sealed_key = sealed.ok_or_else(|| Status::not_found("this node has no such key"))?;
        tracing::info!(node = %caller, key, "sent a sealed key to the requesting node");
        Ok(Response::new(proto::ShareKeyReply { sealed_key }))
    }
}

/// Returns the body of the revision with `header`, if this node's newest revision is that one or its parent.
fn patched_body(documents: &Documents, header: &Header, patch: &[u8]) -> Option<String> {
    let newest = documents.newest(header.kind)?;
    if header.id == newest.revision_id() {
        return Some(newest.body().to_owned());
    }
    if header.parent != Some(newest.revision_id()) {
        return None;
    }
    patch::apply(newest.body(), patch).ok()
}

/// Converts an outcome to its wire form. `OtherFleet` becomes `Superseded`, because the protocol has no value for it.
fn outcome_message(outcome: AdoptOutcome) -> proto::Outcome {
    match outcome {
        AdoptOutcome::Adopted { .. } | AdoptOutcome::Known => proto::Outcome::Stored,
        AdoptOutcome::NeedsAncestry => proto::Outcome::NeedsAncestry,
        AdoptOutcome::Superseded | AdoptOutcome::OtherFleet => proto::Outcome::Superseded,
        AdoptOutcome::Divergent => proto::Outcome::Divergent,
    }
}

fn stream_error_status(stream_error: GossipStreamError) -> Status {
    match stream_error {
        GossipStreamError::Frame(error) => Status::invalid_argument(error.to_string()),
        GossipStreamError::Stopping => stopping_status(),
        GossipStreamError::Broken(status) => *status,
    }
}

impl PeerService {
    /// Returns the node that calls as the leader. Rejects an agent that is too old, because its writes would drop fields
    /// that it does not know. Such an agent can still gossip and fetch documents, so its HAProxy keeps serving.
    fn require_supported_leader<T>(&self, request: &Request<T>) -> Result<NodeId, Status> {
        let (id, _) = require_node_caller(request)?;
        match self.view.borrow().member(&id) {
            Some(Member { report, .. }) if report.is_too_old() => {
                Err(Status::permission_denied(format!(
                    "{id} runs hafleet {}, which is too old for this fleet: upgrade it to 0.5.0 first",
                    report.version
                )))
            }
            _ => Ok(id),
        }
    }

    async fn store(
        &self,
        leader_id: NodeId,
        mut request: proto::StoreDocumentRequest,
        attachments: Vec<String>,
    ) -> Result<Response<proto::StoreDocumentReply>, Status> {
        let term = wire::term(request.term).map_err(invalid_message)?;
        if let Some(document) = &mut request.document
            && let Some(header) = &document.header
            && !request.patch.is_empty()
        {
            let header = wire::header(header).map_err(invalid_message)?;
            let patched = self
                .run_handler(move |documents| Ok(patched_body(documents, &header, &request.patch)));
            let Some(body) = patched.await? else {
                return Ok(Response::new(proto::StoreDocumentReply {
                    outcome: proto::Outcome::NeedsBody.into(),
                    lacking: Vec::new(),
                }));
            };
            document.body = body;
        }
        let document = wire::document(request.document).map_err(invalid_message)?;
        let ancestry = wire::revision_ids(&request.ancestry).map_err(invalid_message)?;
        let fleet_id = wire::fleet_id(&request.origin).map_err(invalid_message)?;
        let view = Arc::clone(&self.view.borrow());
        let store_id = request.store_id.map(StoreId);
        let stored = self.run_handler(move |documents| {
            handlers::check_store(documents, store_id)?;
            handlers::check_leader(documents, &view, &leader_id)?;
            let mut received = Attachments::default();
            for text in attachments {
                received.add(text);
            }
            // Use the received attachments, and look up the remaining attachments in this node's store.
            let document = documents.add_attachments(document.with_attachments(&received))?;
            let missing = document.missing_attachments();
            if !missing.is_empty() {
                return Ok(StoreResult::NeedsAttachments(missing));
            }
            let leader = Leader {
                id: &leader_id,
                term,
                fleet_id,
            };
            handlers::store(documents, leader, document, &ancestry).map(StoreResult::Handled)
        });
        let (outcome, missing) = match stored.await? {
            StoreResult::NeedsAttachments(missing) => (proto::Outcome::NeedsTexts, missing),
            StoreResult::Handled(outcome) => (outcome_message(outcome), Vec::new()),
        };
        Ok(Response::new(proto::StoreDocumentReply {
            outcome: outcome.into(),
            lacking: wire::digests_message(&missing),
        }))
    }

    /// Validates the first frame of a gossip stream, in which the caller advertises its address. Returns the remaining
    /// frames, the `FrameReceiver` that will process them, and the caller's address.
    async fn accept_gossip(
        &self,
        request: Request<Streaming<proto::Frame>>,
    ) -> Result<(Streaming<proto::Frame>, FrameReceiver, SocketAddr), Status> {
        let (caller, permitted_ips) = require_node_caller(&request)?;
        let mut frames = request.into_inner();
        let Some(proto::Frame {
            content: Some(proto::frame::Content::Opening(opening)),
        }) = frames.message().await?
        else {
            return Err(Status::invalid_argument(
                "the first frame must be the opening frame",
            ));
        };
        let address: SocketAddr = opening.address.parse().map_err(|_| {
            Status::invalid_argument("the address in the opening frame is not IP:PORT")
        })?;
        // A certificate that lists no addresses permits any address.
        if !permitted_ips.is_empty() && !permitted_ips.contains(&address.ip()) {
            return Err(Status::permission_denied(
                "the address in the opening frame is not in the certificate",
            ));
        }
        if self.links.is_self(&caller) {
            // Another agent uses this node's ID. Record its address so that the duplicate can be reported.
            self.links.duplicates.record(address);
            return Err(Status::already_exists(format!(
                "node {caller} is already running here"
            )));
        }
        let receiver = self
            .inbox
            .open(caller, address)
            .ok_or_else(stopping_status)?;
        Ok((frames, receiver, address))
    }

    /// Runs `handler` on the blocking thread pool and converts its error to a gRPC status.
    async fn run_handler<T: Send + 'static>(
        &self,
        handler: impl FnOnce(&Documents) -> Result<T, HandlerError> + Send + 'static,
    ) -> Result<T, Status> {
        let documents = Arc::clone(&self.documents);
        let result = offload(move || handler(&documents)).await;
        result
            .ok_or_else(stopping_status)?
            .map_err(|handler_error| match handler_error {
                HandlerError::LaterTerm(term) => wire::later_term_status(term),
                HandlerError::NotFound => Status::not_found(handler_error.to_string()),
                HandlerError::RevocationCheckPending
                | HandlerError::Stalled
                | HandlerError::OtherStore
                | HandlerError::ForeignLeader => Status::unavailable(handler_error.to_string()),
                HandlerError::Invalid(reason) => {
                    tracing::warn!(reason, "peer sent an invalid message");
                    Status::invalid_argument(reason)
                }
                HandlerError::Store(error) => {
                    tracing::error!(%error, "store operation failed");
                    Status::internal(error.to_string())
                }
            })
    }
}

/// Returns the calling node's ID and the addresses in its certificate. Rejects callers that are not nodes.
fn require_node_caller<T>(request: &Request<T>) -> Result<(NodeId, Vec<std::net::IpAddr>), Status> {
    let caller = request.extensions().get::<Caller>();
    let caller =
        caller.ok_or_else(|| Status::unauthenticated("the caller is not authenticated"))?;
    let id = caller.identity.node_id().cloned();
    let id = id.ok_or_else(|| Status::permission_denied("only nodes may use the peer protocol"))?;
    Ok((id, caller.addresses.clone()))
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn invalid_message(error: wire::WireError) -> Status {
    tracing::warn!(%error, "peer sent an invalid message");
    Status::invalid_argument(error.to_string())
}

fn stopping_status() -> Status {
    Status::unavailable("this agent is stopping")
}
