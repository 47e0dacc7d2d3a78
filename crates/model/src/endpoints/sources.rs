//! The last known servers of each discovery source.
//!
//! Servers are recorded by source, not by backend name. A node can therefore find the servers of any spec that it runs,
//! even if the leader computed the endpoints from an older or a newer spec.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{Endpoint, Endpoints, Service, VersionVector, deduplicate};
use crate::spec::{Backend, Source, Spec};
use crate::{Digest, NodeId};

/// How long the servers of a source are remembered after the last spec has stopped using it.
const REMEMBER_MS: i64 = 3_600_000;
/// The approximate size limit of all remembered sources. It fits about 15,000 servers.
const MAX_REMEMBERED_BYTES: usize = 2 * 1024 * 1024;

/// Identifies a source together with all settings that affect its servers. It does not depend on the backend's name,
/// unless a setting defaults to that name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SourceId(String);

impl SourceId {
    /// Returns the IDs of the sources of `backend`, in order.
    pub fn of_backend(spec: &Spec, backend: &Backend) -> Vec<Self> {
        let etcd_prefix = spec.discovery.etcd.as_ref().map(|etcd| &etcd.prefix);
        let ids = backend.sources.iter().map(|source| match source {
            Source::Etcd(etcd) if etcd.prefix.is_none() => {
                Self::of(&(source, etcd_prefix, &backend.name))
            }
            Source::Docker(docker) if docker.label.is_none() => Self::of(&(source, &backend.name)),
            _ => Self::of(source),
        });
        ids.collect()
    }

    /// Returns the IDs of the sources of all backends in `spec`.
    pub fn of_backends(spec: &Spec) -> impl Iterator<Item = Self> {
        let backends = spec.backends.iter();
        backends.flat_map(|backend| Self::of_backend(spec, backend))
    }

    /// Returns the ID of the list of services in etcd, or `None` if `spec` does not use services.
    pub fn of_services(spec: &Spec) -> Option<Self> {
        Some(Self::of(&spec.discovery.services.as_ref()?.prefix))
    }

    /// Returns the ID of the servers of the etcd service `name`, whether they come from etcd or from DNS.
    pub fn of_service(spec: &Spec, name: &str) -> Self {
        let services = spec.discovery.services.as_ref();
        let settings = services.map(|services| (&services.prefix, services.loopback));
        Self::of(&(settings, name))
    }

    fn of(settings: &impl Serialize) -> Self {
        // Settings have no maps with non-string keys, so serialization cannot fail.
        let json = serde_json::to_vec(settings).unwrap_or_default();
        let mut hex = Digest::of(&json).to_string();
        // 128 bits, so that a team cannot construct a source with the ID of another.
        hex.truncate(32);
        Self(hex)
    }
}

/// What the fleet knows about one source. A source that has never responded has no record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceRecord {
    /// The servers in the last response.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<Endpoint>,
    /// Servers that the source no longer lists, but whose removal a backend has deferred.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deferred: Vec<Endpoint>,
    /// The `servers` that may replace the `deferred` ones. A new leader must not mistake them for established servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub newcomers: Vec<SocketAddr>,
    /// The services, if this is the record of [`SourceId::of_services`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<Service>,
    /// Whether the source has been unused since its last response. The next response replaces such a record outright.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_remembered: bool,
    /// The Unix time since which no spec has used the source, or `None` if it is in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unused_since_ms: Option<i64>,
    /// The change that produced this record. A merge of concurrent changes lists all of them.
    pub version: VersionVector,
}

impl SourceRecord {
    /// Adds the contents of `other`. Of two servers with the same address, the one with the higher weight is kept.
    pub fn extend(&mut self, other: Self) {
        self.servers.extend(other.servers);
        self.deferred.extend(other.deferred);
        for servers in [&mut self.servers, &mut self.deferred] {
            servers.sort_by_key(|server| (server.socket_addr(), Reverse(server.weight)));
            servers.dedup_by_key(|server| server.socket_addr());
        }
        let listed = &self.servers;
        self.deferred.retain(|server| {
            let position =
                listed.binary_search_by_key(&server.socket_addr(), Endpoint::socket_addr);
            position.is_err()
        });
        self.servers.sort();
        self.deferred.sort();

        self.newcomers.extend(other.newcomers);
        self.newcomers.sort();
        self.newcomers.dedup();
        self.services.extend(other.services);
        self.services.sort_by(|a, b| a.name.cmp(&b.name));
        self.services.dedup_by(|a, b| a.name == b.name);
    }

    /// Returns whether the records differ in anything but their version.
    pub(super) fn differs_from(&self, other: &Self) -> bool {
        self.servers != other.servers
            || self.deferred != other.deferred
            || self.newcomers != other.newcomers
            || self.services != other.services
            || self.is_remembered != other.is_remembered
            || self.unused_since_ms != other.unused_since_ms
    }

    /// Returns the record of a source that is no longer used, or `None` if there is nothing left to remember.
    fn remembered(&self, now_ms: i64) -> Option<Self> {
        let since_ms = self.unused_since_ms.unwrap_or(now_ms).min(now_ms);
        let mut record = Self {
            servers: [&self.servers[..], &self.deferred].concat(),
            newcomers: self.newcomers.clone(),
            services: self.services.clone(),
            is_remembered: true,
            unused_since_ms: Some(since_ms),
            version: self.version.clone(),
            ..Self::default()
        };
        record.servers.sort();
        let is_empty = record.servers.is_empty() && record.services.is_empty();
        (!is_empty && now_ms.saturating_sub(since_ms) < REMEMBER_MS).then_some(record)
    }

    /// Estimates the size of the serialized record.
    fn size(&self) -> usize {
        const SERVER_OVERHEAD: usize = 90;
        const SERVICE_SIZE: usize = 200;
        const RECORD_OVERHEAD: usize = 120;
        let servers = self.servers.iter();
        let servers =
            servers.map(|server| SERVER_OVERHEAD + server.name.len() + server.source.len());
        RECORD_OVERHEAD + servers.sum::<usize>() + self.services.len() * SERVICE_SIZE
    }
}

impl Endpoints {
    /// Returns the discovered servers of `backend`, which must be defined in `spec`.
    pub fn servers_of(&self, spec: &Spec, backend: &Backend) -> Cow<'_, [Endpoint]> {
        match backend.sources.is_empty() {
            true => Cow::Borrowed(&[]),
            false => self.servers_from(&backend.name, &SourceId::of_backend(spec, backend)),
        }
    }

    /// Returns the servers of the backend `name`, if that backend uses `sources`.
    ///
    /// Normally the leader has computed that list. Otherwise it is composed from the sources' records. The backend then
    /// keeps its previous servers until all of `sources` have responded, and at least one of them has a server.
    pub fn servers_from(&self, name: &str, sources: &[SourceId]) -> Cow<'_, [Endpoint]> {
        let previous = self.for_backend(name);
        if self
            .backend_sources
            .get(name)
            .is_some_and(|ids| ids == sources)
        {
            return Cow::Borrowed(previous);
        }
        let records: Vec<_> = sources
            .iter()
            .filter_map(|id| self.sources.get(id))
            .collect();
        let listed = records.iter().flat_map(|record| &record.servers);
        let deferred = records.iter().flat_map(|record| &record.deferred);
        let mut recorded = listed.chain(deferred).peekable();
        if recorded.peek().is_none() {
            return Cow::Borrowed(previous);
        }

        // Servers that the backend already has keep their names, so they must come first.
        let names: BTreeMap<_, _> = previous
            .iter()
            .map(|server| (server.socket_addr(), &server.name))
            .collect();
        let answered = records.iter().filter(|record| !record.is_remembered);
        let mut servers = match answered.count() < sources.len() {
            true => previous.to_vec(),
            false => Vec::new(),
        };
        let mut added = Vec::new();
        for server in recorded.cloned() {
            match names.get(&server.socket_addr()) {
                Some(&name) => servers.push(Endpoint {
                    name: name.clone(),
                    ..server
                }),
                None => added.push(server),
            }
        }
        Cow::Owned(deduplicate(servers.into_iter().chain(added)))
    }

    /// Returns the etcd services for `spec`. Until a new prefix has been read, these are the previous services.
    pub fn services_of(&self, spec: &Spec) -> &[Service] {
        let record = SourceId::of_services(spec).and_then(|id| self.sources.get(&id));
        record.map_or(&self.services, |record| &record.services)
    }

    /// Completes endpoints whose `sources` are the records of the sources in use. Assigns a new version by `writer` to
    /// each record that has changed since `previous`, and remembers the sources that only `previous` has.
    pub fn succeed(&mut self, previous: &Self, writer: &NodeId, now_ms: i64) {
        self.seen = previous.seen.clone();
        let new_version = previous.seen.next_change(writer);
        for (id, record) in &mut self.sources {
            let unchanged = previous
                .sources
                .get(id)
                .filter(|old| !old.differs_from(record));
            record.version = unchanged.map_or(&new_version, |old| &old.version).clone();
            self.seen.merge(&record.version);
        }

        let unused = previous.sources.iter();
        let unused = unused.filter(|(id, _)| !self.sources.contains_key(id));
        let mut remembered: Vec<_> = unused
            .filter_map(|(id, record)| Some((id.clone(), record.remembered(now_ms)?)))
            .collect();
        remembered.sort_by_key(|(_, record)| Reverse(record.unused_since_ms));
        let mut free_bytes = MAX_REMEMBERED_BYTES;
        for (id, record) in remembered {
            if let Some(rest) = free_bytes.checked_sub(record.size()) {
                free_bytes = rest;
                self.sources.insert(id, record);
            }
        }
    }
}

#[cfg(test)]
#[path = "sources_tests.rs"]
mod tests;
