//! Fencing stops a replaced leader from overwriting the new leader's DNS records. Each DNS name that the fleet
//! publishes has a TXT *ownership record*, which identifies the last writer. Every write replaces that record.
//!
//! A write is an atomic batch of changes. The batch deletes the old ownership record and creates a new one. The
//! deletion fails unless the record still has the value that the writer read. Of two writers that read the same record,
//! only the first succeeds. A random nonce ensures that a new record never equals an earlier record.

use std::fmt;
use std::str::FromStr;

use hafleet_model::{FleetName, NodeId, Term};

use crate::record::{RecordData, RecordSet, RecordType};

const VALUE_PREFIX: &str = "heritage=hafleet";

/// The TTL of ownership records, in seconds. The value is arbitrary, because no client resolves these records.
const TTL: u32 = 60;

const MAX_CHARS_IN_ERROR: usize = 200;

/// The content of an ownership record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ownership {
    pub fleet: FleetName,
    pub term: Term,
    pub leader: NodeId,
    /// A counter that each write increments.
    pub sequence: u64,
    /// A random number that is unique to this write.
    pub nonce: u64,
    /// The fingerprint of the fleet's root CA, which distinguishes fleets with the same name. Older agents omit it.
    pub ca_fingerprint: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{found:?} is not a hafleet ownership record")]
pub struct OwnershipError {
    found: String,
}

impl Ownership {
    /// Returns the DNS name of the ownership record for the published name `name`.
    pub fn record_name(name: &str) -> String {
        // Replace `*`, because it is valid only as the first label, and the first label here is `_hafleet`.
        format!(
            "_hafleet.{}",
            crate::record::normalize_name(name).replace('*', "wildcard")
        )
    }

    /// Returns this ownership as the TXT record set for the published name `name`.
    pub fn record(&self, name: &str) -> RecordSet {
        let value = format!("\"{self}\"");
        RecordSet::simple(&Self::record_name(name), RecordType::Txt, TTL, [value])
    }

    /// Parses the TXT record set that was found at [`Self::record_name`].
    ///
    /// # Errors
    /// Fails if the set is not an ownership record. The owner of the published name is then unknown, so the caller must
    /// not modify that name's records.
    pub fn from_record(record: &RecordSet) -> Result<Self, OwnershipError> {
        let invalid = || OwnershipError {
            found: format!("{:?}", record.data)
                .chars()
                .take(MAX_CHARS_IN_ERROR)
                .collect(),
        };
        let RecordData::Values { values, .. } = &record.data else {
            return Err(invalid());
        };
        match values.iter().collect::<Vec<_>>().as_slice() {
            [value] => value.trim_matches('"').parse(),
            _ => Err(invalid()),
        }
    }

    /// Returns the ownership for the next write, by `leader` in `term`. Each attempt needs a fresh `nonce`.
    pub fn successor(&self, term: Term, leader: &NodeId, nonce: u64) -> Self {
        Self {
            fleet: self.fleet.clone(),
            term,
            leader: leader.clone(),
            sequence: self.sequence.saturating_add(1),
            nonce,
            ca_fingerprint: self.ca_fingerprint.clone(),
        }
    }
}

impl fmt::Display for Ownership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            fleet,
            term,
            leader,
            sequence,
            nonce,
            ca_fingerprint,
        } = self;
        write!(
            f,
            "{VALUE_PREFIX},fleet={fleet},term={},leader={leader},sequence={sequence},nonce={nonce:016x}",
            term.0
        )?;
        // The fingerprint must come last, because older agents tolerate unknown fields only at the end.
        match ca_fingerprint {
            Some(fingerprint) => write!(f, ",authority={fingerprint}"),
            None => Ok(()),
        }
    }
}

impl FromStr for Ownership {
    type Err = OwnershipError;

    fn from_str(text: &str) -> Result<Self, OwnershipError> {
        parse_ownership(text).ok_or_else(|| OwnershipError {
            found: text.chars().take(MAX_CHARS_IN_ERROR).collect(),
        })
    }
}

/// Parses the fields in the order in which `Display` writes them, and ignores any further fields.
fn parse_ownership(text: &str) -> Option<Ownership> {
    let mut fields = text
        .strip_prefix(VALUE_PREFIX)?
        .strip_prefix(',')?
        .split(',');
    let mut next_field = |name: &str| {
        fields
            .next()?
            .strip_prefix(name)?
            .strip_prefix('=')
            .map(str::to_owned)
    };
    Some(Ownership {
        fleet: FleetName::new(next_field("fleet")?).ok()?,
        term: Term(next_field("term")?.parse().ok()?),
        leader: NodeId::new(next_field("leader")?).ok()?,
        sequence: next_field("sequence")?.parse().ok()?,
        nonce: u64::from_str_radix(&next_field("nonce")?, 16).ok()?,
        ca_fingerprint: next_field("authority"),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ownership() -> Ownership {
        Ownership {
            fleet: FleetName::new("shop").unwrap(),
            term: Term(7),
            leader: NodeId::new("lb-1").unwrap(),
            sequence: 3,
            nonce: 0xabc,
            ca_fingerprint: None,
        }
    }

    #[test]
    fn ca_fingerprint_is_optional() {
        let without_fingerprint = ownership().to_string();
        let with_fingerprint = Ownership {
            ca_fingerprint: Some("0a1b".to_owned()),
            ..ownership()
        };
        assert_eq!(
            with_fingerprint.to_string(),
            format!("{without_fingerprint},authority=0a1b")
        );
        assert_eq!(with_fingerprint.to_string().parse(), Ok(with_fingerprint));
        assert_eq!(without_fingerprint.parse(), Ok(ownership()));
    }

    #[test]
    fn ownership_record_round_trips() {
        let record = ownership().record("*.Example.com.");
        assert_eq!(record.key.name, "_hafleet.wildcard.example.com");
        assert_eq!(Ownership::from_record(&record), Ok(ownership()));
    }

    #[test]
    fn successor_differs_from_its_predecessor() {
        let leader = NodeId::new("lb-1").unwrap();
        let next = ownership().successor(Term(7), &leader, 0xdef);
        assert_eq!((next.sequence, next.term), (4, Term(7)));
        assert_ne!(next.record("a.test"), ownership().record("a.test"));
    }

    #[test]
    fn foreign_and_malformed_values_are_rejected() {
        for text in [
            "",
            "v=spf1 -all",
            "heritage=external-dns,external-dns/owner=x",
            "heritage=hafleet,fleet=,term=1,leader=a,sequence=1,nonce=1",
            "heritage=hafleet,fleet=a,term=x,leader=a,sequence=1,nonce=1",
        ] {
            assert!(text.parse::<Ownership>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn parsing_never_panics(text in "heritage=hafleet,.{0,80}") {
            let _ = text.parse::<Ownership>();
        }
    }
}
