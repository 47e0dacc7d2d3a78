//! The endpoints document: the servers that discovery found for each backend, and the services defined in etcd. The
//! leader writes it as versioned JSON, and each node merges it into the spec with [`effective_spec`] before rendering.

mod effective;
mod merge;
mod names;
mod services;
mod sources;
mod stored;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::document::{BodyError, DocumentKind, parse_body, serialize_body};

pub use effective::{add_servers, effective_spec};
pub use merge::VersionVector;
pub use names::{SUCCESSOR_SUFFIX, deduplicate, sanitize_name};
pub use services::{SkippedService, skipped_services};
pub use sources::{SourceId, SourceRecord};

/// The maximum number of discovered servers across all backends.
pub const MAX_ENDPOINTS: usize = 50_000;

/// The `source` of endpoints that are copies of static servers. When a new spec replaces a backend's static servers
/// with discovery sources, these copies keep the old servers in service until all of the sources have responded.
pub const STATIC_SOURCE: &str = "spec";

/// A discovered server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Endpoint {
    /// A valid HAProxy server name that is unique within the backend.
    pub name: String,
    pub address: IpAddr,
    pub port: u16,
    /// The weight, 0 to 256. With 0, existing connections continue but no new ones arrive.
    pub weight: u16,
    /// The availability zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The source that found the server, as shown by `hafleet source list`.
    pub source: String,
}

impl Endpoint {
    pub fn socket_addr(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "stored::StoredEndpoints", try_from = "stored::StoredEndpoints")]
pub struct Endpoints {
    /// The servers of each backend in the leader's spec, sorted by name.
    pub backends: BTreeMap<String, Vec<Endpoint>>,
    /// The services defined in etcd, sorted by name.
    pub services: Vec<Service>,
    /// The sources from which each list in `backends` was computed.
    pub backend_sources: BTreeMap<String, Vec<SourceId>>,
    /// The sources that are in use, or were recently. Empty if an agent before 0.5.0 wrote the document.
    pub sources: BTreeMap<SourceId, SourceRecord>,
    /// All changes to `sources` that this revision includes.
    pub seen: VersionVector,
}

impl Endpoints {
    pub const VERSION: u32 = 1;

    /// Parses a document body.
    ///
    /// # Errors
    /// Fails if the body is malformed, has an unsupported version, or has too many servers.
    pub fn parse(body: &str) -> Result<Self, BodyError> {
        let endpoints: Self = parse_body(DocumentKind::Endpoints, Self::VERSION, body)?;
        let found = endpoints.backends.values().map(Vec::len).sum();
        if found > MAX_ENDPOINTS {
            return Err(BodyError::TooMany {
                kind: DocumentKind::Endpoints,
                found,
                limit: MAX_ENDPOINTS,
            });
        }
        Ok(endpoints)
    }

    /// Serializes the document body deterministically, regardless of discovery order.
    pub fn body(&self) -> String {
        serialize_body(Self::VERSION, self)
    }

    /// Returns whether `other` would make no difference to any node. Versions are ignored, and so are backends without
    /// servers.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let is_same_backend = |name: &String| {
            let servers = self.for_backend(name);
            let has_same_sources =
                self.backend_sources.get(name) == other.backend_sources.get(name);
            servers == other.for_backend(name) && (servers.is_empty() || has_same_sources)
        };
        let mut records = self.sources.values().zip(other.sources.values());
        self.services == other.services
            && self
                .backends
                .keys()
                .chain(other.backends.keys())
                .all(is_same_backend)
            && self.sources.keys().eq(other.sources.keys())
            && !records.any(|(own, other)| own.differs_from(other))
    }

    /// Returns the servers that the leader has computed for `backend`. For a given spec, use [`Self::servers_of`].
    pub fn for_backend(&self, backend: &str) -> &[Endpoint] {
        self.backends.get(backend).map_or(&[], Vec::as_slice)
    }
}

/// A service defined in etcd. It becomes a backend, plus a route or a frontend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Service {
    /// The name of the service and its backend. If `upstreams` is empty, a DNS lookup of this name finds the servers.
    pub name: String,
    /// The servers' TCP port.
    pub port: u16,
    /// The value of HAProxy's `balance` directive, if specified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balance: Option<String>,
    /// Explicit server addresses that replace the DNS lookup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstreams: Vec<SocketAddr>,
    #[serde(flatten)]
    pub kind: ServiceKind,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum ServiceKind {
    /// A route in one of the spec's frontends. At least one of `domain` and `path_prefix` is set. If both are set, a
    /// request must match both.
    Http {
        /// The request host.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        domain: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        path_prefix: Option<String>,
        /// The name of the domain's TLS certificate.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        certificate: Option<String>,
    },
    /// A dedicated TCP frontend.
    Tcp { external_port: u16 },
}

#[cfg(test)]
#[path = "endpoints_tests.rs"]
mod tests;
