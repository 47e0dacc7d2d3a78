//! The serialized form of the endpoints.
//!
//! Agents before 0.5.0 read only `backends` and `services`. Most servers are also in the record of a source. To avoid
//! doubling the document's size, a record refers to such servers by their position in a backend's list. Each position is
//! relative to the previous one. Otherwise one more server would change all later positions, and inflate the patch.

use std::collections::BTreeMap;
use std::mem::replace;

use serde::{Deserialize, Serialize};

use super::{Endpoint, Endpoints, Service, SourceId, SourceRecord, VersionVector};

#[derive(Serialize, Deserialize)]
pub(super) struct StoredEndpoints {
    backends: BTreeMap<String, Vec<Endpoint>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    services: Vec<Service>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    backend_sources: BTreeMap<String, Vec<SourceId>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    sources: BTreeMap<SourceId, SourceRecord>,
    /// The servers that are omitted from each record: a backend's name, and the steps between their indexes in its list.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    shared_steps: BTreeMap<SourceId, (String, Vec<usize>)>,
    #[serde(default, skip_serializing_if = "VersionVector::is_empty")]
    seen: VersionVector,
}

impl From<Endpoints> for StoredEndpoints {
    fn from(mut endpoints: Endpoints) -> Self {
        endpoints.sort();
        let mut shared_steps = BTreeMap::new();
        for (backend, ids) in &endpoints.backend_sources {
            let list = endpoints
                .backends
                .get(backend)
                .map_or(&[][..], Vec::as_slice);
            for id in ids {
                let record = endpoints.sources.get_mut(id);
                let Some(record) = record.filter(|_| !shared_steps.contains_key(id)) else {
                    continue;
                };
                let (mut steps, mut previous) = (Vec::new(), 0);
                // Both lists are sorted, so the indexes never decrease.
                record.servers.retain(|server| {
                    let index = list.binary_search(server).ok();
                    steps.extend(index.map(|index| index - replace(&mut previous, index)));
                    index.is_none()
                });
                shared_steps.insert(id.clone(), (backend.clone(), steps));
            }
        }
        Self {
            backends: endpoints.backends,
            services: endpoints.services,
            backend_sources: endpoints.backend_sources,
            sources: endpoints.sources,
            shared_steps,
            seen: endpoints.seen,
        }
    }
}

impl TryFrom<StoredEndpoints> for Endpoints {
    type Error = String;

    fn try_from(mut stored: StoredEndpoints) -> Result<Self, String> {
        for (id, (backend, steps)) in stored.shared_steps {
            let list = stored.backends.get(&backend);
            let record = stored.sources.entry(id).or_default();
            let mut index = 0_usize;
            for step in steps {
                index = index.saturating_add(step);
                let server = list.and_then(|list| list.get(index));
                let missing = || format!("backend {backend:?} has no server with index {index}");
                record.servers.push(server.ok_or_else(missing)?.clone());
            }
        }
        let mut endpoints = Self {
            backends: stored.backends,
            services: stored.services,
            backend_sources: stored.backend_sources,
            sources: stored.sources,
            seen: stored.seen,
        };
        endpoints.sort();
        Ok(endpoints)
    }
}

impl Endpoints {
    fn sort(&mut self) {
        let recorded = self.sources.values_mut().map(|record| &mut record.servers);
        for servers in self.backends.values_mut().chain(recorded) {
            servers.sort();
        }
        self.services.sort();
    }
}
