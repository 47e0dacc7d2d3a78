//! One Kubernetes cluster, and the reflectors that its discovery sources share.
//!
//! A *reflector* is a task that watches one kind of resource (Services, EndpointSlices or Nodes) and caches the
//! objects. All sources in a namespace share its reflectors, so discovering another Service there adds no watch.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use hafleet_discovery::SourceError;
use hafleet_discovery::kubernetes::{ClusterSettings, KubernetesQuery};
use hafleet_model::spec::Via;
use parking_lot::Mutex;

use crate::connection::Connection;
use crate::reflector::{Collection, Reflector};
use crate::resources::{Node, Projection, Service, Slice};

/// The running reflectors for one kind of resource, by namespace. The key is `None` for Nodes, which have no namespace.
///
/// The sources hold the strong references, so a reflector stops when its last source stops.
type Reflectors<P> = Mutex<BTreeMap<Option<String>, Weak<Reflector<P>>>>;

pub(crate) struct Cluster {
    connection: Arc<Connection>,
    services: Reflectors<Service>,
    slices: Reflectors<Slice>,
    nodes: Reflectors<Node>,
}

impl Cluster {
    pub(crate) fn new(name: String, settings: ClusterSettings) -> Self {
        Self {
            connection: Arc::new(Connection::new(name, settings)),
            services: Mutex::default(),
            slices: Mutex::default(),
            nodes: Mutex::default(),
        }
    }

    pub(crate) fn services(&self, namespace: &str) -> Arc<Reflector<Service>> {
        self.get_or_start(&self.services, Some(namespace))
    }

    pub(crate) fn slices(&self, namespace: &str) -> Arc<Reflector<Slice>> {
        self.get_or_start(&self.slices, Some(namespace))
    }

    pub(crate) fn nodes(&self) -> Arc<Reflector<Node>> {
        self.get_or_start(&self.nodes, None)
    }

    /// Checks the permissions to list and watch each kind of resource that `query` needs.
    pub(crate) async fn check_access(&self, query: &KubernetesQuery) -> Result<(), SourceError> {
        let namespace = Some(query.namespace.as_str());
        self.collection::<Service>(namespace).check_access().await?;
        self.collection::<Slice>(namespace).check_access().await?;
        match query.via {
            Via::Nodes => self.collection::<Node>(None).check_access().await,
            Via::Pods => Ok(()),
        }
    }

    fn collection<P: Projection>(&self, namespace: Option<&str>) -> Collection<P> {
        Collection::new(Arc::clone(&self.connection), namespace)
    }

    fn get_or_start<P: Projection>(
        &self,
        running: &Reflectors<P>,
        namespace: Option<&str>,
    ) -> Arc<Reflector<P>> {
        let mut running = running.lock();
        running.retain(|_, reflector| reflector.strong_count() > 0);
        let entry = running.entry(namespace.map(str::to_owned)).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let reflector = Arc::new(Reflector::start(self.collection(namespace)));
            *entry = Arc::downgrade(&reflector);
            reflector
        })
    }
}
