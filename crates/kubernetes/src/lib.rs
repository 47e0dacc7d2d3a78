//! Kubernetes service discovery, implemented with the `kube` crate. All access is read-only.
//!
//! - `connection` builds a cluster's client, and `error` explains failed requests.
//! - `kubeconfig` reads the client's settings as kubectl does, `proxy` selects its proxy, and `plugin` runs its
//!   credential plugin.
//! - `reflector` lists and watches one kind of resource, and caches the fields that `resources` selects.
//! - `cluster` shares the reflectors among discovery sources.
//! - `source` is the discovery source for one Service. It watches the reflectors' caches.
//! - `servers` computes the Service's servers from those caches, without I/O, and `skipped` explains the omissions.

mod cluster;
mod connection;
mod error;
mod kubeconfig;
mod plugin;
mod proxy;
mod reflector;
mod resources;
mod servers;
mod skipped;
mod source;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use hafleet_discovery::kubernetes::{ClusterSettings, KubernetesApi, KubernetesQuery};
use hafleet_discovery::{Source, SourceError, SourceSettings};
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::source::ServiceSource;

/// Creates the client for `clusters`. A cluster is contacted only when a source or an access check needs it.
pub fn connect(clusters: BTreeMap<String, ClusterSettings>) -> Arc<dyn KubernetesApi> {
    let clusters = clusters.into_iter().map(|(name, settings)| {
        let cluster = Cluster::new(name.clone(), settings);
        (name, Arc::new(cluster))
    });
    Arc::new(Clusters {
        by_name: clusters.collect(),
        created_at: Instant::now(),
    })
}

struct Clusters {
    by_name: BTreeMap<String, Arc<Cluster>>,
    created_at: Instant,
}

impl Clusters {
    fn get(&self, name: &str) -> Result<Arc<Cluster>, SourceError> {
        let cluster = self.by_name.get(name).cloned();
        cluster.ok_or_else(|| {
            let reason = format!(
                "this node has no credentials: add [kubernetes.{name}] to agent.toml and restart the agent"
            );
            error::denied(name, reason)
        })
    }
}

#[async_trait]
impl KubernetesApi for Clusters {
    fn source(&self, query: KubernetesQuery, settings: SourceSettings) -> Box<dyn Source> {
        Box::new(ServiceSource {
            cluster: self.get(&query.cluster),
            query,
            interval: settings.interval,
            timer_origin: self.created_at,
        })
    }

    async fn check_access(&self, query: &KubernetesQuery) -> Result<(), SourceError> {
        self.get(&query.cluster)?.check_access(query).await
    }
}
