//! Discovers servers and services by watching etcd.
//!
//! A source ([`prefix_source`]) reads all keys under its prefix at one etcd revision and reports the result. It then
//! watches for later revisions. [`servers`] and [`crate::services`] parse the keys. Sources that read from the same
//! etcd cluster share one connection and fail over together ([`cluster`]).
//!
//! When a watch closes, the source rereads all keys instead of resuming at its old revision. That revision may have
//! been compacted, and a cluster that was restored from a backup reuses revision numbers.
//!
//! If a prefix has no keys in etcd's v3 store, the source falls back to the legacy v2 store ([`version2`]).

mod cluster;
mod keys;
mod prefix_source;
mod read;
pub(crate) mod servers;
mod settings;
mod version2;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::query::EtcdQuery;
use crate::services::{self, CertificateStore};
use crate::source::{Source, SourceSettings};
use cluster::Cluster;
use prefix_source::PrefixSource;

pub use keys::Keys;
pub use settings::EtcdSettings;

/// A factory for etcd sources. It holds the agent's credentials and the shared cluster connections.
#[derive(Debug)]
pub struct Etcd {
    settings: EtcdSettings,
    clusters: Mutex<BTreeMap<BTreeSet<String>, Weak<Cluster>>>,
}

impl Etcd {
    /// Creates a factory without reading files or connecting. The credential files that `settings` names are read for
    /// each new connection, so a new password or certificate needs no restart.
    pub fn new(settings: EtcdSettings) -> Self {
        Self {
            settings,
            clusters: Mutex::default(),
        }
    }

    /// Creates a source for the keys `<prefix>/<server>`, whose values are `address:port` or JSON.
    pub fn servers(&self, query: &EtcdQuery, settings: SourceSettings) -> Box<dyn Source> {
        self.source(query, settings, servers::parse_keys)
    }

    /// Creates a source for the services under a prefix. [`crate::services`] describes the key layout.
    pub fn services(
        &self,
        query: &EtcdQuery,
        settings: SourceSettings,
        certificates: Arc<dyn CertificateStore>,
    ) -> Box<dyn Source> {
        self.source(query, settings, move |prefix, keys| {
            services::parse_keys(prefix, keys, certificates.as_ref())
        })
    }

    fn source(
        &self,
        query: &EtcdQuery,
        settings: SourceSettings,
        parser: impl Fn(&str, &Keys) -> crate::SourceResponse + Send + Sync + 'static,
    ) -> Box<dyn Source> {
        let prefix = format!("{}/", query.prefix.trim_end_matches('/'));
        let cluster = self.cluster(&query.endpoints);
        Box::new(PrefixSource::new(
            cluster,
            prefix,
            settings,
            Box::new(parser),
        ))
    }

    fn cluster(&self, endpoints: &BTreeSet<String>) -> Arc<Cluster> {
        let mut clusters = self.clusters.lock();
        clusters.retain(|_, cluster| cluster.strong_count() > 0);
        if let Some(cluster) = clusters.get(endpoints).and_then(Weak::upgrade) {
            return cluster;
        }
        let cluster = Arc::new(Cluster::new(endpoints, self.settings.clone()));
        clusters.insert(endpoints.clone(), Arc::downgrade(&cluster));
        cluster
    }
}
