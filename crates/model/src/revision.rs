//! Terms, revisions and digests, which identify and order the versions of a document.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::{Deserialize, Serialize};

use crate::ParseValueError;

crate::serde_as_text!(Revision, Digest);

/// A leadership term. It increases with each election and never decreases (invariant I1).
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Term(pub u64);

impl Term {
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The version of a document, written as `TERM.SEQUENCE`, and ordered by term and then by sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// The term of the leader that wrote the revision.
    pub term: Term,
    /// The previous revision's sequence number plus one. The first revision has 1.
    pub sequence: u64,
}

impl Revision {
    /// The placeholder for a node that runs its own configuration instead of the spec. No document has this revision.
    pub const LOCAL: Self = Self {
        term: Term(0),
        sequence: 0,
    };

    pub fn new(term: Term, sequence: u64) -> Self {
        Self { term, sequence }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}.{}", self.term, self.sequence))
    }
}

impl FromStr for Revision {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        let invalid =
            || ParseValueError::new(text, "is not a revision: use TERM.SEQUENCE, such as 3.17");
        let (term, sequence) = text.split_once('.').ok_or_else(invalid)?;
        let parse_number = |part: &str| {
            let is_digits = !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
            is_digits
                .then(|| part.parse::<u64>().ok())
                .flatten()
                .ok_or_else(invalid)
        };
        Ok(Self {
            term: Term(parse_number(term)?),
            sequence: parse_number(sequence)?,
        })
    }
}

/// A SHA-256 digest, usually of a document body.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest([u8; 32]);

impl Digest {
    pub fn of(bytes: &[u8]) -> Self {
        // AWS-LC is twice as fast as the `sha2` crate on CPUs without SHA extensions.
        let mut output = [0; SHA256_OUTPUT_LEN];
        output.copy_from_slice(digest(&SHA256, bytes).as_ref());
        Self(output)
    }

    /// Returns the first 32 bits, for use as a short hash.
    pub fn prefix_u32(&self) -> u32 {
        let [a, b, c, d, ..] = self.0;
        u32::from_be_bytes([a, b, c, d])
    }

    /// Returns the first eight hexadecimal digits, for display.
    pub fn short(&self) -> String {
        self.to_string().chars().take(8).collect()
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Encoding all bytes at once is faster than formatting each byte. Some stored state has thousands of digests.
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Digest({})", self.short())
    }
}

impl FromStr for Digest {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok();
        let digest = bytes.and_then(|bytes| bytes.try_into().ok()).map(Self);
        digest.ok_or_else(|| {
            ParseValueError::new(text, "is not a digest: expected 64 hexadecimal digits")
        })
    }
}

/// A revision together with the digest of its body. Two documents are the same exactly when their IDs are equal.
///
/// IDs are ordered by revision and then by digest. If two IDs have the same revision but different digests, they
/// conflict, and the greater digest wins (invariant I3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RevisionId {
    pub revision: Revision,
    pub digest: Digest,
}

impl fmt::Display for RevisionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{} ({})", self.revision, self.digest.short()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn term_takes_precedence_over_sequence() {
        let earlier = Revision::new(Term(2), 900);
        let later = Revision::new(Term(3), 7);
        assert!(later > earlier);
    }

    #[test]
    fn revision_round_trips() {
        let revision: Revision = "3.17".parse().unwrap();
        assert_eq!(revision, Revision::new(Term(3), 17));
        assert_eq!(revision.to_string(), "3.17");
        for text in [
            "",
            "3",
            "3.",
            ".3",
            "3.x",
            "-1.2",
            "+1.2",
            "1.2.3",
            "99999999999999999999.1",
        ] {
            assert!(text.parse::<Revision>().is_err(), "{text}");
        }
    }

    #[test]
    fn digest_round_trips() {
        let digest = Digest::of(b"");
        assert_eq!(
            digest.to_string(),
            "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
        );
        assert_eq!(digest.to_string().parse::<Digest>().unwrap(), digest);
        assert!("é".repeat(32).parse::<Digest>().is_err());
    }
}
