//! Conversions between protobuf messages and domain types. This is the only place that parses documents from peers.
//!
//! Functions come in pairs. For example, `document` parses and validates a message, and `document_message` builds it.
//! On the wire, `stamp` is a revision ID, `origin` is a fleet ID, and `kept` lists the digests of the attached files.

use std::net::SocketAddr;

use hafleet_model::{Digest, Document, DocumentKind, FleetId, Header, Revision, RevisionId, Term};

use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use crate::facts::MAX_TERM;
use crate::limits::{MAX_ANCESTRY, MAX_ATTACHMENTS, MAX_BODY_LEN, MAX_COMMENT_LEN};
use crate::proto;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WireError {
    #[error("{field} is missing")]
    Missing { field: &'static str },
    #[error("invalid {field}: {reason}")]
    Invalid { field: &'static str, reason: String },
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn invalid_field(field: &'static str, reason: impl ToString) -> WireError {
    WireError::Invalid {
        field,
        reason: reason.to_string(),
    }
}

impl std::fmt::Debug for proto::Document {
    /// Omits the body, which may contain private keys.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Document")
            .field("header", &self.header)
            .finish_non_exhaustive()
    }
}

/// Builds the first frame of a gossip stream, which carries the sender's advertised address.
pub(crate) fn opening(address: SocketAddr) -> proto::Frame {
    let address = address.to_string();
    proto::Frame {
        content: Some(proto::frame::Content::Opening(proto::Opening { address })),
    }
}

pub(crate) fn kind(text: &str) -> Result<DocumentKind, WireError> {
    text.parse().map_err(|error| invalid_field("kind", error))
}

pub(crate) fn term(number: u64) -> Result<Term, WireError> {
    if number > MAX_TERM.0 {
        Err(invalid_field("term", "out of range"))
    } else {
        Ok(Term(number))
    }
}

/// The gRPC metadata key that carries the term in a [`later_term_status`].
const TERM_KEY: &str = "hafleet-term";

/// Builds the status that rejects a request with a stale term. The status carries `highest`, the highest term that
/// this node has seen, so that the caller can claim a term above it.
pub(crate) fn later_term_status(highest: Term) -> Status {
    let mut metadata = MetadataMap::new();
    metadata.insert(TERM_KEY, MetadataValue::from(highest.0));
    Status::with_metadata(
        Code::FailedPrecondition,
        format!("this node has already seen term {highest}"),
        metadata,
    )
}

/// Extracts the term from a [`later_term_status`]. Returns `None` for any other status.
pub(crate) fn later_term_of(status: &Status) -> Option<Term> {
    let value = status.metadata().get(TERM_KEY)?.to_str().ok()?;
    term(value.parse().ok()?).ok()
}

pub(crate) fn revision_id(message: &proto::Stamp) -> Result<RevisionId, WireError> {
    let revision = Revision::new(term(message.term)?, message.sequence);
    Ok(RevisionId {
        revision,
        digest: digest(&message.digest)?,
    })
}

pub(crate) fn digest(text: &str) -> Result<Digest, WireError> {
    text.parse().map_err(|error| invalid_field("digest", error))
}

/// Parses the digests of a revision's attached files.
pub(crate) fn digests(hex_digests: &[String]) -> Result<Vec<Digest>, WireError> {
    if hex_digests.len() > MAX_ATTACHMENTS {
        return Err(invalid_field(
            "kept",
            format!("more than {MAX_ATTACHMENTS} attached files"),
        ));
    }
    hex_digests.iter().map(|hex| digest(hex)).collect()
}

pub(crate) fn digests_message(digests: &[Digest]) -> Vec<String> {
    digests.iter().map(ToString::to_string).collect()
}

pub(crate) fn revision_id_message(revision_id: RevisionId) -> proto::Stamp {
    proto::Stamp {
        term: revision_id.revision.term.0,
        sequence: revision_id.revision.sequence,
        digest: revision_id.digest.to_string(),
    }
}

/// Parses a fleet ID. An empty string means that there is none.
pub(crate) fn fleet_id(text: &str) -> Result<Option<FleetId>, WireError> {
    let text = Some(text).filter(|text| !text.is_empty());
    let fleet_id = text.map(str::parse).transpose();
    fleet_id.map_err(|error| invalid_field("origin", error))
}

pub(crate) fn fleet_id_message(fleet_id: Option<FleetId>) -> String {
    fleet_id
        .map(|fleet_id| fleet_id.to_string())
        .unwrap_or_default()
}

pub(crate) fn revision_ids(messages: &[proto::Stamp]) -> Result<Vec<RevisionId>, WireError> {
    if messages.len() > MAX_ANCESTRY {
        return Err(invalid_field(
            "ancestry",
            format!("more than {MAX_ANCESTRY} revision IDs"),
        ));
    }
    messages.iter().map(revision_id).collect()
}

/// Encodes the first [`MAX_ANCESTRY`] IDs and drops the rest, because the receiver rejects a longer list.
pub(crate) fn revision_ids_message(revision_ids: &[RevisionId]) -> Vec<proto::Stamp> {
    revision_ids
        .iter()
        .take(MAX_ANCESTRY)
        .map(|revision_id| revision_id_message(*revision_id))
        .collect()
}

pub(crate) fn document(message: Option<proto::Document>) -> Result<Document, WireError> {
    let message = message.ok_or(WireError::Missing { field: "document" })?;
    let header_message = message
        .header
        .ok_or(WireError::Missing { field: "header" })?;
    let header = header(&header_message)?;
    if message.body.len() > MAX_BODY_LEN {
        return Err(invalid_field(
            "body",
            format!(
                "{} bytes exceeds the limit of {MAX_BODY_LEN}",
                message.body.len()
            ),
        ));
    }
    // `Document::new` checks the body against the digest in the header.
    Document::new(header, message.body).map_err(|error| invalid_field("body", error))
}

pub(crate) fn document_message(document: &Document) -> proto::Document {
    proto::Document {
        body: document.body().to_owned(),
        ..bodiless_document_message(document.header())
    }
}

pub(crate) fn bodiless_document_message(header: &Header) -> proto::Document {
    proto::Document {
        header: Some(proto::Header {
            kind: header.kind.as_str().to_owned(),
            stamp: Some(revision_id_message(header.id)),
            parent: header.parent.map(revision_id_message),
            author: header.author.clone(),
            comment: header.comment.clone(),
            written_at_ms: header.written_at_ms,
            origin: fleet_id_message(header.fleet_id),
            kept: digests_message(&header.attachments),
        }),
        body: String::new(),
    }
}

pub(crate) fn header(message: &proto::Header) -> Result<Header, WireError> {
    let bounded_text = |field: &'static str, text: &String| {
        if text.len() > MAX_COMMENT_LEN {
            Err(invalid_field(field, "too long"))
        } else {
            Ok(text.clone())
        }
    };
    Ok(Header {
        kind: kind(&message.kind)?,
        id: revision_id(
            message
                .stamp
                .as_ref()
                .ok_or(WireError::Missing { field: "stamp" })?,
        )?,
        parent: message.parent.as_ref().map(revision_id).transpose()?,
        author: bounded_text("author", &message.author)?,
        comment: bounded_text("comment", &message.comment)?,
        written_at_ms: message.written_at_ms,
        fleet_id: fleet_id(&message.origin)?,
        attachments: digests(&message.kept)?,
    })
}
