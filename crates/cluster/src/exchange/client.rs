//! The client side of the peer protocol.
//!
//! The protocol's messages keep some older names:
//!
//! - `stamp`: a revision ID
//! - `origin`: a fleet ID
//! - `text`: an attachment, which is a file that the spec refers to
//! - `lacking`: the attachments that the peer is missing

use std::sync::Arc;
use std::time::Duration;

use hafleet_kit::transfer;
use hafleet_model::voters::StoreId;
use hafleet_model::{
    Attachments, Digest, Document, DocumentKind, FleetId, NodeId, RevisionId, Term,
};
use tonic::Code;
use tonic::transport::Channel;

use super::wire::{self, WireError};
use crate::documents::AdoptOutcome;
use crate::limits::MAX_MESSAGE_LEN;
use crate::proto;
use crate::proto::peer_client::PeerClient;
use crate::proto::store_part::Content;

#[derive(Debug, Clone, thiserror::Error)]
pub enum PeerCallError {
    /// The RPC timed out, but the peer may have executed it.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// The peer has seen a later term, or has promised the caller's term to another leader. The caller must claim a
    /// higher term than the one in this error.
    #[error("the peer has already seen term {0}")]
    LaterTerm(Term),
    #[error("not found on the peer")]
    NotFound,
    #[error("the leader is still sending the revision")]
    PushPending,
    /// The peer is temporarily unable to respond, for example during startup or shutdown.
    #[error("{0}")]
    Unavailable(String),
    /// Any other gRPC error. The peer may have executed the request.
    #[error("request failed: {0}")]
    Failed(String),
    #[error("invalid response: {0}")]
    InvalidResponse(String),
}

impl From<WireError> for PeerCallError {
    fn from(error: WireError) -> Self {
        Self::InvalidResponse(error.to_string())
    }
}

impl From<tonic::Status> for PeerCallError {
    fn from(status: tonic::Status) -> Self {
        match (status.code(), wire::later_term_of(&status)) {
            (Code::FailedPrecondition, Some(term)) => Self::LaterTerm(term),
            (Code::NotFound, _) => Self::NotFound,
            (Code::Aborted, _) => Self::PushPending,
            (Code::Unavailable, _) => Self::Unavailable(status.message().to_owned()),
            _ => Self::Failed(status.to_string()),
        }
    }
}

/// A client for one peer, with a timeout per RPC.
#[derive(Debug, Clone)]
pub(crate) struct PeerHandle {
    client: PeerClient<Channel>,
    timeout: Duration,
    expected_store: Option<StoreId>,
}

/// A peer's response to a pushed revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PushOutcome {
    Stored,
    /// The push must be repeated with a longer *ancestry*. The ancestry lists the IDs of the revision's predecessors.
    NeedsAncestry,
    /// The revision did not enter the peer's history. Usually the histories have forked, and the peer keeps the
    /// revision as a conflict.
    Rejected,
}

impl From<AdoptOutcome> for PushOutcome {
    fn from(outcome: AdoptOutcome) -> Self {
        match outcome {
            AdoptOutcome::Adopted { .. } | AdoptOutcome::Known => Self::Stored,
            AdoptOutcome::NeedsAncestry => Self::NeedsAncestry,
            AdoptOutcome::Superseded | AdoptOutcome::Divergent | AdoptOutcome::OtherFleet => {
                Self::Rejected
            }
        }
    }
}

impl PeerHandle {
    pub(crate) fn new(channel: Channel, timeout: Duration) -> Self {
        Self {
            client: peer_client(channel),
            timeout,
            expected_store: None,
        }
    }

    /// Makes the peer reject promises and pushes unless it has this store.
    pub(crate) fn expecting(self, expected_store: Option<StoreId>) -> Self {
        Self {
            expected_store,
            ..self
        }
    }

    /// Returns the ID of each document's newest revision on the peer. The request also makes the peer promise to
    /// accept writes in `term` only from this node.
    pub(crate) async fn heads(
        &mut self,
        term: Term,
    ) -> Result<Vec<(DocumentKind, RevisionId)>, PeerCallError> {
        let kinds = DocumentKind::ALL.map(|kind| kind.as_str().to_owned());
        let request = proto::HeadsRequest {
            term: term.0,
            kinds: kinds.into(),
            store_id: self.expected_store.map(|id| id.0),
        };
        let reply = call_with_timeout(self.timeout, self.client.heads(request)).await?;
        let mut heads = Vec::new();
        for head in reply.heads {
            let revision_id = head
                .stamp
                .as_ref()
                .ok_or(WireError::Missing { field: "stamp" })?;
            heads.push((wire::kind(&head.kind)?, wire::revision_id(revision_id)?));
        }
        Ok(heads)
    }

    /// Returns the leader that the peer can reach, which may be the peer itself.
    pub(crate) async fn reachable_leader(&mut self) -> Result<Option<NodeId>, PeerCallError> {
        let call = self.client.who_leads(proto::WhoLeadsRequest {});
        let leader = call_with_timeout(self.timeout, call).await?.leader;
        if leader.is_empty() {
            return Ok(None);
        }
        let leader = NodeId::new(leader)
            .map_err(|error| PeerCallError::InvalidResponse(error.to_string()))?;
        Ok(Some(leader))
    }

    /// Pushes a revision as the leader of `term` in the fleet `fleet_id`. The first push carries no attachments, and
    /// `patch`, if any, instead of the body. If the peer lacks attachments, a second push includes them. The timeout
    /// grows with the amount of data. Fails with `NotFound` if the peer cannot apply the patch.
    pub(crate) async fn store(
        &mut self,
        (term, fleet_id): (Term, Option<FleetId>),
        document: &Document,
        patch: Option<&[u8]>,
        ancestry: &[RevisionId],
    ) -> Result<PushOutcome, PeerCallError> {
        let store_id = self.expected_store.map(|id| id.0);
        let request = || proto::StoreDocumentRequest {
            store_id,
            term: term.0,
            document: Some(match patch {
                Some(_) => wire::bodiless_document_message(document.header()),
                None => wire::document_message(document),
            }),
            patch: patch.unwrap_or_default().to_vec(),
            ancestry: wire::revision_ids_message(ancestry),
            origin: wire::fleet_id_message(fleet_id),
        };
        let timeout =
            self.timeout + transfer::slowest_time(patch.map_or(document.body().len(), <[u8]>::len));
        let mut reply = call_with_timeout(timeout, self.client.store_document(request())).await?;
        if reply.outcome() == proto::Outcome::NeedsTexts {
            let missing = wire::digests(&reply.lacking)?.into_iter();
            let attachments =
                missing.filter_map(|digest| document.attachments().get(digest).cloned());
            let attachments: Vec<Arc<str>> = attachments.collect();
            reply = self
                .store_with_attachments(request(), attachments, timeout)
                .await?;
        }
        Ok(match reply.outcome() {
            proto::Outcome::Stored => PushOutcome::Stored,
            proto::Outcome::NeedsAncestry => PushOutcome::NeedsAncestry,
            proto::Outcome::NeedsBody => return Err(PeerCallError::NotFound),
            // `NeedsTexts` here means that the peer still lacks attachments after the second push.
            proto::Outcome::Superseded
            | proto::Outcome::Divergent
            | proto::Outcome::NeedsTexts
            | proto::Outcome::Unspecified => PushOutcome::Rejected,
        })
    }

    /// Streams `request` and then `attachments`. The timeout is `document_timeout` plus their transfer time.
    async fn store_with_attachments(
        &mut self,
        request: proto::StoreDocumentRequest,
        attachments: Vec<Arc<str>>,
        document_timeout: Duration,
    ) -> Result<proto::StoreDocumentReply, PeerCallError> {
        let bytes = attachments.iter().map(|text| text.len()).sum();
        // The iterator is lazy, so each file is copied only when it is sent.
        let files = attachments
            .into_iter()
            .map(|text| Content::Text(text.as_ref().to_owned()));
        let contents = std::iter::once(Content::Document(request)).chain(files);
        let messages = contents.map(|content| proto::StorePart {
            content: Some(content),
        });
        let call = self.client.store_whole(tokio_stream::iter(messages));
        call_with_timeout(document_timeout + transfer::slowest_time(bytes), call).await
    }

    pub(crate) async fn conflicts(
        &mut self,
        kind: DocumentKind,
    ) -> Result<Vec<RevisionId>, PeerCallError> {
        let request = proto::ConflictsRequest {
            kind: kind.as_str().to_owned(),
        };
        let reply = call_with_timeout(self.timeout, self.client.conflicts(request)).await?;
        Ok(wire::revision_ids(&reply.stamps)?)
    }

    /// Fetches a revision and the IDs of its known ancestors. A `revision_id` of `None` selects the newest revision.
    pub(crate) async fn fetch(
        &mut self,
        kind: DocumentKind,
        revision_id: Option<RevisionId>,
    ) -> Result<(Document, Vec<RevisionId>), PeerCallError> {
        let request = proto::FetchDocumentRequest {
            kind: kind.as_str().to_owned(),
            stamp: revision_id.map(wire::revision_id_message),
        };
        let reply = call_with_timeout(self.timeout, self.client.fetch_document(request)).await?;
        let document = wire::document(reply.document)?;
        let is_other_revision =
            revision_id.is_some_and(|requested| requested != document.revision_id());
        if document.kind() != kind || is_other_revision {
            return Err(WireError::Invalid {
                field: "document",
                reason: "not the requested revision".into(),
            }
            .into());
        }
        Ok((document, wire::revision_ids(&reply.ancestry)?))
    }

    pub(crate) async fn fetch_attachments(
        &mut self,
        digests: &[Digest],
    ) -> Result<Attachments, PeerCallError> {
        let mut attachments = Attachments::default();
        for digest in digests {
            let request = proto::FetchTextRequest {
                digest: digest.to_string(),
            };
            let reply = call_with_timeout(self.timeout, self.client.fetch_text(request)).await?;
            let actual_digest = attachments.add(reply.text);
            if actual_digest != *digest {
                return Err(PeerCallError::InvalidResponse(
                    "file content does not match the requested digest".to_owned(),
                ));
            }
        }
        Ok(attachments)
    }

    /// Requests the document encryption key `key_id`, *sealed* (encrypted) to the public key `recipient`.
    pub(crate) async fn share_key(
        &mut self,
        key_id: &str,
        recipient: &str,
    ) -> Result<String, PeerCallError> {
        let request = proto::ShareKeyRequest {
            key: key_id.to_owned(),
            recipient: recipient.to_owned(),
        };
        let reply = call_with_timeout(self.timeout, self.client.share_key(request)).await?;
        Ok(reply.sealed_key)
    }
}

/// Returns the generated client, configured with the message size limit that all agents use.
pub(crate) fn peer_client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_LEN)
        .max_encoding_message_size(MAX_MESSAGE_LEN)
}

async fn call_with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, PeerCallError> {
    let response = tokio::time::timeout(timeout, call).await;
    Ok(response
        .map_err(|_| PeerCallError::TimedOut(timeout))??
        .into_inner())
}
