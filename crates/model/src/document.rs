//! Documents, the unit of replication. Each revision has a [`Header`] and a text *body*, and is replicated in full.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::attachments::Attachments;
use crate::fleet_id::FleetId;
use crate::revision::{Digest, Revision, RevisionId};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DocumentKind {
    /// The desired configuration, written by users.
    Spec,
    /// The servers that discovery found for each backend.
    Endpoints,
    /// Temporary server states and weights, drained nodes, and the current rollout.
    Overrides,
    /// TLS certificates and private keys.
    Secrets,
    /// The blocklist: client CIDRs that every HAProxy rejects.
    Blocks,
}

impl DocumentKind {
    /// All kinds, in the order in which `hafleet status` lists them.
    pub const ALL: [Self; 5] = [
        Self::Spec,
        Self::Endpoints,
        Self::Overrides,
        Self::Secrets,
        Self::Blocks,
    ];

    /// Returns the name used in the protocol, the store and command output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Spec => "spec",
            Self::Endpoints => "endpoints",
            Self::Overrides => "overrides",
            Self::Secrets => "secrets",
            Self::Blocks => "blocks",
        }
    }

    /// Returns whether the document records what agents observe, rather than what users write. Agents can rediscover
    /// such content if it is lost. Writes therefore need no quorum, and agents merge a fork instead of reporting it.
    pub fn is_observed(self) -> bool {
        matches!(self, Self::Endpoints)
    }
}

impl fmt::Display for DocumentKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown document {found:?}: use spec, endpoints, overrides, secrets or blocks")]
pub struct UnknownDocumentError {
    found: String,
}

impl FromStr for DocumentKind {
    type Err = UnknownDocumentError;

    fn from_str(text: &str) -> Result<Self, UnknownDocumentError> {
        let kind = Self::ALL.into_iter().find(|kind| kind.as_str() == text);
        kind.ok_or_else(|| UnknownDocumentError {
            found: text.chars().take(40).collect(),
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub kind: DocumentKind,
    /// The term and sequence number, together with the digest of the body.
    #[serde(rename = "stamp")]
    pub id: RevisionId,
    /// The revision that this one replaced; `None` for the first revision.
    pub parent: Option<RevisionId>,
    /// The caller who made the change, as named in their certificate.
    pub author: String,
    /// The author's description of the change. May be empty.
    pub comment: String,
    /// When the leader accepted the write, in Unix milliseconds by the leader's clock. Never used to order revisions.
    pub written_at_ms: i64,
    /// The ID of the fleet in which the revision was written; `None` if the fleet had no ID yet.
    #[serde(rename = "origin", default, skip_serializing_if = "Option::is_none")]
    pub fleet_id: Option<FleetId>,
    /// The digests of the *attachments*: texts that are replicated separately from the body, such as a spec's files.
    /// The revision is incomplete without them.
    #[serde(rename = "kept", default, skip_serializing_if = "Vec::is_empty")]
    pub attachments: Vec<Digest>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the body of {kind} {revision} has digest {found}, but its header specifies {expected}")]
pub struct DigestMismatchError {
    kind: DocumentKind,
    revision: Revision,
    expected: Digest,
    found: Digest,
}

/// One revision of a document.
///
/// The body is stored verbatim, which preserves the user's comments and ordering. `Debug` omits the body, which may
/// contain private keys.
#[derive(Clone, PartialEq, Eq)]
pub struct Document {
    header: Header,
    body: Arc<str>,
    attachments: Attachments,
}

impl fmt::Debug for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Document")
            .field("header", &self.header)
            .finish_non_exhaustive()
    }
}

impl Document {
    /// Creates a document without attachments.
    ///
    /// # Errors
    /// Fails if `body` does not match the digest in `header`.
    pub fn new(header: Header, body: impl Into<Arc<str>>) -> Result<Self, DigestMismatchError> {
        let body = body.into();
        let found = Digest::of(body.as_bytes());
        if found != header.id.digest {
            return Err(DigestMismatchError {
                kind: header.kind,
                revision: header.id.revision,
                expected: header.id.digest,
                found,
            });
        }
        Ok(Self {
            header,
            body,
            attachments: Attachments::default(),
        })
    }

    pub fn from_body(body: Arc<str>, build_header: impl FnOnce(Digest) -> Header) -> Self {
        let digest = Digest::of(body.as_bytes());
        let mut header = build_header(digest);
        // Keep the digest correct even if `build_header` ignored it.
        header.id.digest = digest;
        Self {
            header,
            body,
            attachments: Attachments::default(),
        }
    }

    /// Adds the entries of `available` that the header lists as attachments.
    #[must_use]
    pub fn with_attachments(mut self, available: &Attachments) -> Self {
        for digest in &self.header.attachments {
            self.attachments.share_from(*digest, available);
        }
        self
    }

    #[must_use]
    pub fn with_fleet_id(mut self, fleet_id: FleetId) -> Self {
        self.header.fleet_id = Some(fleet_id);
        self
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    pub fn kind(&self) -> DocumentKind {
        self.header.kind
    }

    pub fn revision_id(&self) -> RevisionId {
        self.header.id
    }

    pub fn revision(&self) -> Revision {
        self.header.id.revision
    }

    pub fn body(&self) -> &str {
        &self.body
    }

    /// Returns the attachments that are available locally.
    pub fn attachments(&self) -> &Attachments {
        &self.attachments
    }

    pub fn missing_attachments(&self) -> Vec<Digest> {
        let digests = self.header.attachments.iter().copied();
        digests
            .filter(|digest| self.attachments.get(*digest).is_none())
            .collect()
    }

    pub fn shared_body(&self) -> Arc<str> {
        Arc::clone(&self.body)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    #[error("the {kind} document is malformed: {reason}")]
    Malformed { kind: DocumentKind, reason: String },
    #[error(
        "the {kind} document has format version {found}, but this hafleet supports version {supported}: upgrade hafleet"
    )]
    UnsupportedVersion {
        kind: DocumentKind,
        found: u32,
        supported: u32,
    },
    #[error("too many {kind}: {found} exceeds the limit of {limit}; remove some")]
    TooMany {
        kind: DocumentKind,
        found: usize,
        limit: usize,
    },
}

/// Parses a JSON document body after checking its format version.
pub(crate) fn parse_body<T: DeserializeOwned>(
    kind: DocumentKind,
    supported: u32,
    body: &str,
) -> Result<T, BodyError> {
    let malformed = |error: serde_json::Error| BodyError::Malformed {
        kind,
        reason: error.to_string(),
    };
    match format_version(body).map_err(malformed)? {
        found if found == supported => serde_json::from_str(body).map_err(malformed),
        found => Err(BodyError::UnsupportedVersion {
            kind,
            found,
            supported,
        }),
    }
}

/// Serializes `content` together with its format version, for [`parse_body`].
pub(crate) fn serialize_body(version: u32, content: &impl Serialize) -> String {
    #[derive(Serialize)]
    struct Body<'c, C> {
        version: u32,
        #[serde(flatten)]
        content: &'c C,
    }
    // Serialization cannot fail: the content has only strings and numbers, under string keys.
    serde_json::to_string(&Body { version, content }).unwrap_or_default()
}

/// Extracts the format version from stored JSON, so that it can be checked before the rest is parsed.
///
/// # Errors
/// Fails if `text` is not a JSON object with a `version`.
pub fn format_version(text: &str) -> Result<u32, serde_json::Error> {
    #[derive(Deserialize)]
    struct VersionOnly {
        version: u32,
    }
    serde_json::from_str(text).map(|VersionOnly { version }| version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revision::Term;

    #[test]
    fn digest_mismatch_is_rejected() {
        let id = RevisionId {
            revision: Revision::new(Term(1), 1),
            digest: Digest::of(b"version: 1"),
        };
        let header = Header {
            kind: DocumentKind::Spec,
            id,
            parent: None,
            author: "ada".into(),
            comment: String::new(),
            written_at_ms: 0,
            fleet_id: None,
            attachments: Vec::new(),
        };
        assert!(Document::new(header.clone(), "version: 1").is_ok());
        assert!(Document::new(header, "version: 2").is_err());
    }

    #[test]
    fn only_listed_attachments_are_added() {
        let mut attachments = Attachments::default();
        let (listed, unlisted) = (attachments.add("a b\n"), attachments.add("c d\n"));
        let header = Header {
            kind: DocumentKind::Spec,
            id: RevisionId {
                revision: Revision::new(Term(1), 1),
                digest: Digest::of(b""),
            },
            parent: None,
            author: "ada".into(),
            comment: String::new(),
            written_at_ms: 0,
            fleet_id: None,
            attachments: vec![listed],
        };
        let document = Document::new(header, "").unwrap();
        assert_eq!(document.missing_attachments(), [listed]);
        let document = document.with_attachments(&attachments);
        assert_eq!(document.missing_attachments(), []);
        assert!(Arc::ptr_eq(
            document.attachments().get(listed).unwrap(),
            attachments.get(listed).unwrap()
        ));
        assert_eq!(document.attachments().get(unlisted), None);
    }

    #[test]
    fn kind_round_trips() {
        for kind in DocumentKind::ALL {
            assert_eq!(kind.as_str().parse::<DocumentKind>().unwrap(), kind);
        }
        assert!("Spec".parse::<DocumentKind>().is_err());
    }

    #[test]
    fn legacy_header_has_no_fleet_id() {
        let stored = format!(
            r#"{{"kind":"spec","stamp":{{"revision":"1.1","digest":"{}"}},"parent":null,"author":"ada","comment":"","written_at_ms":5}}"#,
            Digest::of(b"x")
        );
        let header: Header = serde_json::from_str(&stored).unwrap();
        assert_eq!(header.fleet_id, None);
        assert_eq!(serde_json::to_string(&header).unwrap(), stored);
    }
}
