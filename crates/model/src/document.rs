//! Documents: what the fleet replicates, whole, each under one revision.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::origin::Origin;
use crate::revision::{Digest, Revision, Stamp};
use crate::texts::Texts;

/// Which of the fleet's documents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DocumentKind {
    /// What people write.
    Spec,
    /// The servers that discovery found for each backend.
    Endpoints,
    /// What operators did by hand: server states and weights, node drains.
    Overrides,
    /// Certificates and keys.
    Secrets,
    /// Clients that every HAProxy refuses.
    Blocks,
}

impl DocumentKind {
    /// All of them, in the order of their names in status.
    pub const ALL: [Self; 5] = [
        Self::Spec,
        Self::Endpoints,
        Self::Overrides,
        Self::Secrets,
        Self::Blocks,
    ];

    /// Those that agents of every version know. Of the others only those are told who ask for them by name.
    pub const FIRST: [Self; 4] = [Self::Spec, Self::Endpoints, Self::Overrides, Self::Secrets];

    /// The name by which the wire, the store and people know it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Spec => "spec",
            Self::Endpoints => "endpoints",
            Self::Overrides => "overrides",
            Self::Secrets => "secrets",
            Self::Blocks => "blocks",
        }
    }

    /// Whether agents find it out and nobody writes it. What is lost of it is found out again, so that it is written
    /// without a majority, too, and a revision that loses against another is nothing for people to look at.
    pub fn is_observed(self) -> bool {
        matches!(self, Self::Endpoints)
    }
}

impl fmt::Display for DocumentKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A text that names no document.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown document {found:?}: use spec, endpoints, overrides, secrets or blocks")]
pub struct UnknownDocument {
    found: String,
}

impl FromStr for DocumentKind {
    type Err = UnknownDocument;

    fn from_str(text: &str) -> Result<Self, UnknownDocument> {
        let known = Self::ALL.into_iter().find(|kind| kind.as_str() == text);
        known.ok_or_else(|| UnknownDocument {
            found: text.chars().take(40).collect(),
        })
    }
}

/// All of a revision but its body: who wrote it, when, why, and what came before it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// Which document.
    pub kind: DocumentKind,
    /// This version of it, and the digest of its body.
    pub stamp: Stamp,
    /// The version that it replaced; none for the first.
    pub parent: Option<Stamp>,
    /// Who asked for it, as their certificate names them.
    pub author: String,
    /// Why, in their words; may be empty.
    pub comment: String,
    /// When the leader accepted it, in milliseconds since 1970 by the leader's clock. For people only: nothing
    /// is ordered by it.
    pub written_at_ms: i64,
    /// The identity of the fleet in which it was written; none of what was written before that had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The texts that it has beside its body. It is whole only with them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<Digest>,
}

/// A body that is not what its header says.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the body of {kind} {revision} has digest {found}, but its header specifies {expected}")]
pub struct DigestMismatch {
    kind: DocumentKind,
    revision: Revision,
    expected: Digest,
    found: Digest,
}

/// One revision of a document. The body is kept as it was written, so that people get back their own comments
/// and order. It is not shown by `Debug`, since it may hold keys.
#[derive(Clone, PartialEq, Eq)]
pub struct Document {
    header: Header,
    body: Arc<str>,
    texts: Texts,
}

impl fmt::Debug for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Document")
            .field("header", &self.header)
            .finish_non_exhaustive()
    }
}

impl Document {
    /// Puts a header and its body together.
    ///
    /// # Errors
    /// When the body's digest is not the header's.
    pub fn new(header: Header, body: impl Into<Arc<str>>) -> Result<Self, DigestMismatch> {
        let body = body.into();
        let found = Digest::of(body.as_bytes());
        if found != header.stamp.digest {
            return Err(DigestMismatch {
                kind: header.kind,
                revision: header.stamp.revision,
                expected: header.stamp.digest,
                found,
            });
        }
        Ok(Self {
            header,
            body,
            texts: Texts::default(),
        })
    }

    /// The one of `body` with the header that `header` makes of the body's digest.
    pub fn of(body: Arc<str>, header: impl FnOnce(Digest) -> Header) -> Self {
        let digest = Digest::of(body.as_bytes());
        let mut header = header(digest);
        header.stamp.digest = digest;
        Self {
            header,
            body,
            texts: Texts::default(),
        }
    }

    /// The same, with those of `texts` that it has beside its body.
    #[must_use]
    pub fn with(mut self, texts: &Texts) -> Self {
        for digest in &self.header.kept {
            self.texts.share(*digest, texts);
        }
        self
    }

    /// The same, known to be of the fleet `origin`.
    #[must_use]
    pub fn of_fleet(mut self, origin: Origin) -> Self {
        self.header.origin = Some(origin);
        self
    }

    /// All but the body.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Which document.
    pub fn kind(&self) -> DocumentKind {
        self.header.kind
    }

    /// Its revision and digest.
    pub fn stamp(&self) -> Stamp {
        self.header.stamp
    }

    /// Its revision.
    pub fn revision(&self) -> Revision {
        self.header.stamp.revision
    }

    /// The text as written.
    pub fn body(&self) -> &str {
        &self.body
    }

    /// The texts that it has beside its body, as far as they are here.
    pub fn texts(&self) -> &Texts {
        &self.texts
    }

    /// Those that are not here.
    pub fn lacking(&self) -> Vec<Digest> {
        let kept = self.header.kept.iter().copied();
        kept.filter(|digest| self.texts.get(*digest).is_none())
            .collect()
    }

    /// The text as written, shared.
    pub fn shared_body(&self) -> Arc<str> {
        Arc::clone(&self.body)
    }
}

/// A body that is no document of its kind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "messages say what their fields are")]
pub enum BodyError {
    /// Not the JSON that is expected.
    #[error("the {kind} document is malformed: {why}")]
    Malformed { kind: DocumentKind, why: String },
    /// Of another version.
    #[error(
        "the {kind} document has format version {found}, but this hafleet supports version {known}: upgrade hafleet"
    )]
    OtherVersion {
        kind: DocumentKind,
        found: u32,
        known: u32,
    },
    /// Too large.
    #[error("too many {kind}: {found} exceeds the limit of {most}; remove some")]
    TooMany {
        kind: DocumentKind,
        found: usize,
        most: usize,
    },
}

/// Reads the body of a document of `kind`, whose form has the version `known`.
pub(crate) fn read_body<T: DeserializeOwned>(
    kind: DocumentKind,
    known: u32,
    body: &str,
) -> Result<T, BodyError> {
    let malformed = |error: serde_json::Error| BodyError::Malformed {
        kind,
        why: error.to_string(),
    };
    match version_of(body).map_err(malformed)? {
        found if found == known => serde_json::from_str(body).map_err(malformed),
        found => Err(BodyError::OtherVersion { kind, found, known }),
    }
}

/// The body that [`read_body`] reads.
pub(crate) fn write_body(version: u32, content: &impl Serialize) -> String {
    #[derive(Serialize)]
    struct Body<'c, C> {
        version: u32,
        #[serde(flatten)]
        content: &'c C,
    }
    // Texts and numbers under text keys: there is nothing in it that JSON could not hold.
    serde_json::to_string(&Body { version, content }).unwrap_or_default()
}

/// The version of a stored form, which is read before the rest of it.
///
/// # Errors
/// When `text` is not JSON with a version.
pub fn version_of(text: &str) -> Result<u32, serde_json::Error> {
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
    fn a_body_that_is_not_the_headers_is_refused() {
        let stamp = Stamp {
            revision: Revision::new(Term(1), 1),
            digest: Digest::of(b"version: 1"),
        };
        let header = Header {
            kind: DocumentKind::Spec,
            stamp,
            parent: None,
            author: "ada".into(),
            comment: String::new(),
            written_at_ms: 0,
            origin: None,
            kept: Vec::new(),
        };
        assert!(Document::new(header.clone(), "version: 1").is_ok());
        assert!(Document::new(header, "version: 2").is_err());
    }

    #[test]
    fn a_document_takes_the_texts_that_it_names() {
        let mut texts = Texts::default();
        let (map, other) = (texts.add("a b\n"), texts.add("c d\n"));
        let header = Header {
            kind: DocumentKind::Spec,
            stamp: Stamp {
                revision: Revision::new(Term(1), 1),
                digest: Digest::of(b""),
            },
            parent: None,
            author: "ada".into(),
            comment: String::new(),
            written_at_ms: 0,
            origin: None,
            kept: vec![map],
        };
        let document = Document::new(header, "").unwrap();
        assert_eq!(document.lacking(), [map]);
        let document = document.with(&texts);
        assert_eq!(document.lacking(), []);
        assert!(Arc::ptr_eq(
            document.texts().get(map).unwrap(),
            texts.get(map).unwrap()
        ));
        assert_eq!(document.texts().get(other), None);
    }

    #[test]
    fn kinds_read_back_as_written() {
        for kind in DocumentKind::ALL {
            assert_eq!(kind.as_str().parse::<DocumentKind>().unwrap(), kind);
        }
        assert!("Spec".parse::<DocumentKind>().is_err());
    }

    #[test]
    fn headers_of_earlier_versions_are_of_no_known_fleet() {
        let stored = format!(
            r#"{{"kind":"spec","stamp":{{"revision":"1.1","digest":"{}"}},"parent":null,"author":"ada","comment":"","written_at_ms":5}}"#,
            Digest::of(b"x")
        );
        let header: Header = serde_json::from_str(&stored).unwrap();
        assert_eq!(header.origin, None);
        assert_eq!(serde_json::to_string(&header).unwrap(), stored);
    }
}
