//! The external resources that the spec requires the leader to access.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_aws::InstanceQuery;
use hafleet_discovery::Query;
use hafleet_haproxy::elb;
use hafleet_model::spec::{LoadedSpec, PublishedName};
use hafleet_model::{Digest, DocumentKind, FleetName, Stamp};

use crate::node::documents::Documents;

/// The number of hexadecimal digits that identify a resource in gossip.
const KEY_LEN: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ResourceKind {
    /// An EC2 discovery source, named by its query.
    Source,
    /// A DNS zone, named as in the spec.
    Zone,
    /// All Elastic IPs of the spec. The name is empty.
    ElasticIps,
}

/// Something outside the fleet to which nodes may have different access.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Resource {
    pub(super) kind: ResourceKind,
    pub(super) name: String,
}

impl Resource {
    /// Returns the key of this resource in `NodeReport::access`.
    pub(super) fn key(&self) -> String {
        let kind = match self.kind {
            ResourceKind::Source => "source",
            ResourceKind::Zone => "zone",
            ResourceKind::ElasticIps => "elastic-ips",
        };
        let digest = Digest::of(format!("{kind} {}", self.name).as_bytes());
        digest.to_string().chars().take(KEY_LEN).collect()
    }
}

/// The request that tests whether this node can access a resource.
#[derive(Debug, Clone)]
pub(super) enum Probe {
    Source(InstanceQuery),
    Zone(PublishedName),
    ElasticIps(Vec<String>),
}

/// The revisions of the spec and of the overrides, which hold the canary spec.
pub(super) type Revisions = [Option<Stamp>; 2];

pub(super) fn revisions(documents: &Documents) -> Revisions {
    let cluster = documents.overrides.cluster();
    [DocumentKind::Spec, DocumentKind::Overrides].map(|kind| {
        let newest = cluster.document(kind);
        let newest = newest.borrow();
        newest.as_ref().map(|document| document.stamp())
    })
}

/// Returns the fleet's spec and the canary spec, if they exist.
pub(super) fn active_specs(documents: &Documents) -> impl Iterator<Item = Arc<LoadedSpec>> {
    let canary = documents.rollout();
    let canary = canary.and_then(|(_, text)| documents.specs.read_text(&text).ok());
    documents.specs.newest().into_iter().chain(canary)
}

/// The resources of the active specs, computed again only when the documents change.
#[derive(Clone)]
pub(crate) struct RequiredResources {
    fleet: FleetName,
    documents: Documents,
    revisions: Revisions,
    probes: BTreeMap<Resource, Probe>,
}

impl RequiredResources {
    pub(crate) fn new(fleet: FleetName, documents: Documents) -> Self {
        Self {
            fleet,
            documents,
            revisions: Revisions::default(),
            probes: BTreeMap::new(),
        }
    }

    pub(super) fn current(&mut self) -> &BTreeMap<Resource, Probe> {
        let revisions = revisions(&self.documents);
        if self.revisions != revisions {
            self.revisions = revisions;
            let specs = active_specs(&self.documents);
            self.probes = specs.flat_map(|spec| probes(&spec, &self.fleet)).collect();
        }
        &self.probes
    }
}

fn probes(loaded: &LoadedSpec, fleet: &FleetName) -> Vec<(Resource, Probe)> {
    let spec = elb::expanded(&loaded.spec);
    let mut probes = Vec::new();
    let mut add = |kind, name, probe| probes.push((Resource { kind, name }, probe));
    for backend in &spec.backends {
        for source in &backend.sources {
            let query = Query::of(source, &backend.name, &spec, fleet.as_str());
            let name = query.to_string();
            if let Query::Ec2(query) = query {
                add(ResourceKind::Source, name, Probe::Source(query));
            }
        }
    }
    for record in &spec.dns.records {
        add(
            ResourceKind::Zone,
            record.zone.clone(),
            Probe::Zone(record.clone()),
        );
    }
    let addresses: Vec<_> = spec.elastic_ips().map(str::to_owned).collect();
    if !addresses.is_empty() {
        add(
            ResourceKind::ElasticIps,
            String::new(),
            Probe::ElasticIps(addresses),
        );
    }
    probes
}
