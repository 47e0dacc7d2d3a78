//! A provider-independent model of DNS record sets.

use std::collections::BTreeSet;
use std::fmt;

/// The records that share a name, a type and an optional set identifier (Amazon Route 53 API Reference,
/// `ResourceRecordSet`). RFC 2136 has no set identifiers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordSet {
    pub key: RecordKey,
    pub data: RecordData,
    /// The routing policy that selects among the sets with the same name and type.
    pub policy: RoutingPolicy,
    pub health_check: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordKey {
    /// The name in lower case, without a trailing dot.
    pub name: String,
    pub record_type: RecordType,
    /// Distinguishes sets with the same name and type. `None` for simple routing.
    pub identifier: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RecordType {
    A,
    Aaaa,
    Cname,
    Txt,
    /// Any other type. Such records are never modified.
    Other(String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordData {
    /// Values in zone file notation.
    Values {
        /// The TTL in seconds.
        ttl: u32,
        /// IP addresses, a domain name, or quoted strings.
        values: BTreeSet<String>,
    },
    /// A Route 53 alias to another record set in the same zone.
    Alias { zone: String, target: String },
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoutingPolicy {
    /// The only set with its name and type.
    #[default]
    Simple,
    /// Multivalue answer routing: each response contains up to eight of the name's sets.
    Multivalue,
    /// Route 53 responds with this set in proportion to its weight, from 0 to 255.
    Weighted(u8),
    /// Failover routing: Route 53 responds with this set while it is healthy.
    Primary,
    /// Failover routing: Route 53 responds with this set while the primary set is unhealthy.
    Secondary,
    /// A policy that hafleet does not use. Such sets are never modified.
    Other,
}

impl RoutingPolicy {
    /// Returns whether sets with these two policies can have the same name and type. Such sets must all use the same
    /// kind of routing (Amazon Route 53 Developer Guide, "Choosing a routing policy").
    pub fn is_compatible_with(&self, other: &Self) -> bool {
        use RoutingPolicy::{Multivalue, Primary, Secondary, Simple, Weighted};
        matches!(
            (self, other),
            (Simple, Simple)
                | (Multivalue, Multivalue)
                | (Weighted(_), Weighted(_))
                | (Primary | Secondary, Primary | Secondary)
        )
    }
}

impl RecordKey {
    pub fn new(name: &str, record_type: RecordType) -> Self {
        Self {
            name: normalize_name(name),
            record_type,
            identifier: None,
        }
    }

    pub fn with_identifier(self, identifier: impl Into<String>) -> Self {
        Self {
            identifier: Some(identifier.into()),
            ..self
        }
    }
}

impl RecordSet {
    pub fn simple(
        name: &str,
        record_type: RecordType,
        ttl: u32,
        values: impl IntoIterator<Item = String>,
    ) -> Self {
        Self {
            key: RecordKey::new(name, record_type),
            data: RecordData::Values {
                ttl,
                values: values.into_iter().collect(),
            },
            policy: RoutingPolicy::Simple,
            health_check: None,
        }
    }
}

impl RecordType {
    pub fn as_str(&self) -> &str {
        match self {
            Self::A => "A",
            Self::Aaaa => "AAAA",
            Self::Cname => "CNAME",
            Self::Txt => "TXT",
            Self::Other(name) => name,
        }
    }

    pub fn from_mnemonic(name: &str) -> Self {
        match name {
            "A" => Self::A,
            "AAAA" => Self::Aaaa,
            "CNAME" => Self::Cname,
            "TXT" => Self::Txt,
            _ => Self::Other(name.to_owned()),
        }
    }
}

impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name, self.record_type.as_str())?;
        match &self.identifier {
            Some(identifier) => write!(f, " {identifier}"),
            None => Ok(()),
        }
    }
}

/// Returns `name` in lower case, without the trailing dot, and with Route 53's escape `\052` replaced by `*`.
pub fn normalize_name(name: &str) -> String {
    name.trim_end_matches('.')
        .replace("\\052", "*")
        .to_ascii_lowercase()
}
