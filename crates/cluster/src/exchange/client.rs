//! Asking peers.

use std::sync::Arc;
use std::time::Duration;

use hafleet_model::{Digest, Document, DocumentKind, NodeId, Origin, Stamp, Term, Texts};
use tonic::Code;
use tonic::transport::Channel;

use super::wire::{self, WireError};
use crate::documents::Outcome;
use crate::limits::MAX_MESSAGE_LEN;
use crate::proto;
use crate::proto::peer_client::PeerClient;
use crate::proto::store_part::Content;

/// Why a peer's answer is of no use.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AskError {
    /// Nothing came in time. What was asked may have been done.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// It has promised another leader not to, and takes nothing before a term above this one.
    #[error("the peer has already seen term {0}")]
    LaterTerm(Term),
    /// It does not hold what was asked for.
    #[error("not found on the peer")]
    NotFound,
    /// It cannot answer now, in its own words: it has just started, or is stopping.
    #[error("{0}")]
    Unavailable(String),
    /// Something else, in its own words. What was asked may have been done.
    #[error("request failed: {0}")]
    Failed(String),
    /// Its answer is no answer.
    #[error("invalid response: {0}")]
    Nonsense(String),
}

impl From<WireError> for AskError {
    fn from(error: WireError) -> Self {
        Self::Nonsense(error.to_string())
    }
}

impl From<tonic::Status> for AskError {
    fn from(status: tonic::Status) -> Self {
        match (status.code(), wire::refused_for(&status)) {
            (Code::FailedPrecondition, Some(term)) => Self::LaterTerm(term),
            (Code::NotFound, _) => Self::NotFound,
            (Code::Unavailable, _) => Self::Unavailable(status.message().to_owned()),
            _ => Self::Failed(status.to_string()),
        }
    }
}

/// How fast a body travels at least, on a path that is slow or between machines that are busy.
const BYTES_PER_SECOND: u32 = 1024 * 1024;

fn travel_time(bytes: usize) -> Duration {
    Duration::from_secs(u64::try_from(bytes).unwrap_or(u64::MAX)) / BYTES_PER_SECOND
}

/// A peer, and how long it may take to answer.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    client: PeerClient<Channel>,
    deadline: Duration,
}

/// A peer's answer to a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PushOutcome {
    /// It has stored it.
    Stored,
    /// What came before has to be sent with it.
    NeedsAncestry,
    /// It holds something else; it keeps what was pushed among its conflicts.
    Refused,
}

impl From<Outcome> for PushOutcome {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Adopted { .. } | Outcome::Known => Self::Stored,
            Outcome::NeedsAncestry => Self::NeedsAncestry,
            Outcome::Superseded | Outcome::Divergent | Outcome::OtherFleet => Self::Refused,
        }
    }
}

impl Peer {
    pub(crate) fn new(channel: Channel, deadline: Duration) -> Self {
        Self {
            client: peer_client(channel),
            deadline,
        }
    }

    /// The newest of each document, and the promise not to store for an earlier term.
    pub(crate) async fn heads(
        &mut self,
        term: Term,
    ) -> Result<Vec<(DocumentKind, Stamp)>, AskError> {
        let kinds = DocumentKind::ALL.map(|kind| kind.as_str().to_owned());
        let request = proto::HeadsRequest {
            term: term.0,
            kinds: kinds.into(),
        };
        let reply = within(self.deadline, self.client.heads(request)).await?;
        let mut heads = Vec::new();
        for head in reply.heads {
            let stamp = head
                .stamp
                .as_ref()
                .ok_or(WireError::Missing { field: "stamp" })?;
            heads.push((wire::kind(&head.kind)?, wire::stamp(stamp)?));
        }
        Ok(heads)
    }

    /// Whom it hears lead, itself included.
    pub(crate) async fn leader_heard(&mut self) -> Result<Option<NodeId>, AskError> {
        let asked = self.client.who_leads(proto::WhoLeadsRequest {});
        let leader = within(self.deadline, asked).await?.leader;
        if leader.is_empty() {
            return Ok(None);
        }
        let leader = NodeId::new(leader).map_err(|error| AskError::Nonsense(error.to_string()))?;
        Ok(Some(leader))
    }

    /// Hands over a revision, as leader of `term` and of the fleet `origin`, and the texts beside its body that the peer lacks.
    /// What is large may take longer, as it does on the way.
    pub(crate) async fn store(
        &mut self,
        (term, origin): (Term, Option<Origin>),
        document: &Document,
        ancestry: &[Stamp],
    ) -> Result<PushOutcome, AskError> {
        let request = || proto::StoreDocumentRequest {
            term: term.0,
            document: Some(wire::document_message(document)),
            ancestry: wire::ancestry_message(ancestry),
            origin: wire::origin_text(origin),
        };
        let deadline = self.deadline + travel_time(document.body().len());
        let mut reply = within(deadline, self.client.store_document(request())).await?;
        if reply.outcome() == proto::Outcome::NeedsTexts {
            let lacking = wire::digests(&reply.lacking)?.into_iter();
            let texts = lacking.filter_map(|digest| document.texts().get(digest).cloned());
            let texts: Vec<Arc<str>> = texts.collect();
            let bytes = texts.iter().map(|text| text.len()).sum();
            let texts = texts.into_iter();
            // Each is copied when its turn comes.
            let texts = texts.map(|text| Content::Text(text.as_ref().to_owned()));
            let parts = std::iter::once(Content::Document(request())).chain(texts);
            let parts = parts.map(|content| proto::StorePart {
                content: Some(content),
            });
            let stored = self.client.store_whole(tokio_stream::iter(parts));
            reply = within(deadline + travel_time(bytes), stored).await?;
        }
        Ok(match reply.outcome() {
            proto::Outcome::Stored => PushOutcome::Stored,
            proto::Outcome::NeedsAncestry => PushOutcome::NeedsAncestry,
            proto::Outcome::Superseded
            | proto::Outcome::Divergent
            | proto::Outcome::NeedsTexts
            | proto::Outcome::Unspecified => PushOutcome::Refused,
        })
    }

    /// The revisions of `kind` that it keeps as conflicts.
    pub(crate) async fn conflicts(&mut self, kind: DocumentKind) -> Result<Vec<Stamp>, AskError> {
        let request = proto::ConflictsRequest {
            kind: kind.as_str().to_owned(),
        };
        let reply = within(self.deadline, self.client.conflicts(request)).await?;
        Ok(wire::ancestry(&reply.stamps)?)
    }

    /// Reads a revision, or the newest, with all that is known to come before it.
    pub(crate) async fn fetch(
        &mut self,
        kind: DocumentKind,
        stamp: Option<Stamp>,
    ) -> Result<(Document, Vec<Stamp>), AskError> {
        let request = proto::FetchDocumentRequest {
            kind: kind.as_str().to_owned(),
            stamp: stamp.map(wire::stamp_message),
        };
        let reply = within(self.deadline, self.client.fetch_document(request)).await?;
        let document = wire::document(reply.document)?;
        if document.kind() != kind || stamp.is_some_and(|stamp| stamp != document.stamp()) {
            return Err(WireError::Bad {
                field: "document",
                reason: "not the requested revision".into(),
            }
            .into());
        }
        Ok((document, wire::ancestry(&reply.ancestry)?))
    }

    /// Reads texts that revisions have beside their bodies.
    pub(crate) async fn texts(&mut self, digests: &[Digest]) -> Result<Texts, AskError> {
        let mut texts = Texts::default();
        for digest in digests {
            let request = proto::FetchTextRequest {
                digest: digest.to_string(),
            };
            let reply = within(self.deadline, self.client.fetch_text(request)).await?;
            if texts.add(reply.text) != *digest {
                return Err(AskError::Nonsense("file content does not match the requested digest".to_owned()));
            }
        }
        Ok(texts)
    }

    /// The key `id`, sealed to `recipient`.
    pub(crate) async fn share_key(
        &mut self,
        id: &str,
        recipient: &str,
    ) -> Result<String, AskError> {
        let request = proto::ShareKeyRequest {
            key: id.to_owned(),
            recipient: recipient.to_owned(),
        };
        let reply = within(self.deadline, self.client.share_key(request)).await?;
        Ok(reply.sealed_key)
    }
}

/// The generated client with the limits that all agents use.
pub(crate) fn peer_client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_LEN)
        .max_encoding_message_size(MAX_MESSAGE_LEN)
}

async fn within<T>(
    deadline: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, AskError> {
    let answered = tokio::time::timeout(deadline, call).await;
    Ok(answered
        .map_err(|_| AskError::TimedOut(deadline))??
        .into_inner())
}
