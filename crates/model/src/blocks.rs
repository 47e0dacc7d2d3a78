//! The blocklist document: client CIDRs that every HAProxy rejects until the block expires or is removed.
//!
//! The body is versioned JSON: `{"version":1,"networks":{"203.0.113.7":{"author":"ada (operator)","since_ms":1,…}}}`.
//! Readers ignore expired blocks, and the next write deletes them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::document::{BodyError, DocumentKind, parse_body, serialize_body};
use crate::overrides::Provenance;
use crate::spec::Network;

/// The maximum number of blocks. Longer lists belong in a file that the spec refers to.
pub const MAX_BLOCKS: usize = 10_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocklist {
    /// The blocked CIDRs, each with its author, comment and expiry.
    pub networks: BTreeMap<Network, Provenance>,
    /// Fields from newer versions, preserved verbatim.
    #[serde(flatten)]
    pub others: BTreeMap<String, Value>,
}

impl Blocklist {
    pub const VERSION: u32 = 1;

    /// Parses a document body.
    ///
    /// # Errors
    /// Fails if the body is malformed, has an unsupported version, or has too many blocks.
    pub fn parse(body: &str) -> Result<Self, BodyError> {
        let mut blocks: Self = parse_body(DocumentKind::Blocks, Self::VERSION, body)?;
        // `#[serde(flatten)]` also collects the format version in `others`, where it does not belong.
        blocks.others.remove("version");
        blocks.check_count().map(|()| blocks)
    }

    /// Serializes the document body deterministically.
    pub fn body(&self) -> String {
        serialize_body(Self::VERSION, self)
    }

    /// Checks the number of blocks.
    ///
    /// # Errors
    /// Fails if there are more than [`MAX_BLOCKS`].
    pub fn check_count(&self) -> Result<(), BodyError> {
        match self.networks.len() {
            0..=MAX_BLOCKS => Ok(()),
            found => Err(BodyError::TooMany {
                kind: DocumentKind::Blocks,
                found,
                limit: MAX_BLOCKS,
            }),
        }
    }

    #[must_use]
    pub fn without_expired(mut self, now_ms: i64) -> Self {
        self.networks
            .retain(|_, provenance| provenance.is_active(now_ms));
        self
    }

    /// Converts the times of expiring blocks to a clock that is `offset_ms` ahead, so that the time left is unchanged.
    #[must_use]
    pub fn with_clock_offset(mut self, offset_ms: i64) -> Self {
        for provenance in self.networks.values_mut() {
            if let Some(until_ms) = &mut provenance.until_ms {
                *until_ms = until_ms.saturating_add(offset_ms);
                provenance.since_ms = provenance.since_ms.saturating_add(offset_ms);
            }
        }
        self
    }

    /// Returns the earliest expiry, in Unix milliseconds.
    pub fn next_expiry(&self) -> Option<i64> {
        self.networks
            .values()
            .filter_map(|provenance| provenance.until_ms)
            .min()
    }

    pub fn cidrs(&self) -> BTreeSet<Network> {
        self.networks.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocklist_round_trips_and_expires() {
        let provenance = |until_ms| Provenance {
            author: "ada (operator)".into(),
            comment: String::new(),
            since_ms: 1,
            until_ms,
        };
        let network = |text: &str| text.parse::<Network>().unwrap();
        let blocks = Blocklist {
            networks: [
                (network("203.0.113.7"), provenance(Some(10))),
                (network("2001:db8::/64"), provenance(None)),
            ]
            .into(),
            others: [("future_field".to_owned(), Value::from(1))].into(),
        };
        assert_eq!(Blocklist::parse(&blocks.body()).unwrap(), blocks);
        assert_eq!(blocks.next_expiry(), Some(10));
        let shifted = blocks.clone().with_clock_offset(5);
        assert_eq!(shifted.clone().without_expired(14), shifted);
        let active = blocks.without_expired(10);
        assert_eq!(active.cidrs(), [network("2001:db8::/64")].into());
        assert!(Blocklist::parse(r#"{"version":2,"networks":{}}"#).is_err());
    }
}
