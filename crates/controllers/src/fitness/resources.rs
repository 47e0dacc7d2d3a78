//! The external resources that the leader must access for the current spec. A leader that cannot access a resource may
//! transfer leadership to a peer.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_aws::InstanceQuery;
use hafleet_cluster::View;
use hafleet_discovery::Query;
use hafleet_discovery::kubernetes::KubernetesQuery;
use hafleet_haproxy::elb;
use hafleet_model::spec::{LoadedSpec, PublishedName};
use hafleet_model::{Digest, DocumentKind, FleetName, RevisionId};
use hafleet_state::Fleet;

/// The number of hexadecimal digits that identify a resource in gossip.
const KEY_LEN: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ResourceKind {
    /// An EC2 or Kubernetes discovery source, named by its query.
    Source,
    /// A DNS zone, named as in the spec.
    Zone,
    /// All Elastic IPs of the spec. The name is empty.
    ElasticIps,
}

/// An external resource to which nodes may have different access.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Resource {
    pub(crate) kind: ResourceKind,
    pub(crate) name: String,
}

impl Resource {
    /// Returns the key of this resource in `NodeReport::resource_access`.
    pub(crate) fn key(&self) -> String {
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
pub(crate) enum Probe {
    Source(InstanceQuery),
    Kubernetes(KubernetesQuery),
    Zone(PublishedName),
    ElasticIps(Vec<String>),
}

/// The revision IDs of the spec and of the overrides, in that order. The overrides hold a rollout's candidate spec.
pub(crate) type Revisions = [Option<RevisionId>; 2];

pub(crate) fn revisions(fleet: &Fleet) -> Revisions {
    let cluster = &fleet.cluster;
    [DocumentKind::Spec, DocumentKind::Overrides].map(|kind| {
        let newest = cluster.document(kind);
        let newest = newest.borrow();
        newest.as_ref().map(|document| document.revision_id())
    })
}

/// Returns the *active* specs: the fleet's spec and the rollout's candidate, if they exist.
pub(crate) fn active_specs(fleet: &Fleet) -> impl Iterator<Item = Arc<LoadedSpec>> {
    let candidate = fleet.rollout();
    let candidate = candidate.and_then(|(_, text)| fleet.specs.read_text(&text).ok());
    fleet.specs.newest().into_iter().chain(candidate)
}

/// The resources that the active specs use, cached until the documents change.
#[derive(Clone)]
pub struct RequiredResources {
    fleet: Fleet,
    revisions: Revisions,
    probes: BTreeMap<Resource, Probe>,
}

impl RequiredResources {
    pub fn new(fleet: Fleet) -> Self {
        Self {
            fleet,
            revisions: Revisions::default(),
            probes: BTreeMap::new(),
        }
    }

    pub(crate) fn current(&mut self) -> &BTreeMap<Resource, Probe> {
        let revisions = revisions(&self.fleet);
        if self.revisions != revisions {
            self.revisions = revisions;
            let specs = active_specs(&self.fleet);
            self.probes = specs
                .flat_map(|spec| probes(&spec, &self.fleet.name))
                .collect();
        }
        &self.probes
    }
}

fn probes(loaded: &LoadedSpec, fleet_name: &FleetName) -> Vec<(Resource, Probe)> {
    // Include the backends that the spec's emulated ELB load balancers generate.
    let spec = elb::expanded(&loaded.spec);
    let mut probes = Vec::new();
    let mut add = |kind, name, probe| probes.push((Resource { kind, name }, probe));
    for backend in &spec.backends {
        for source in &backend.sources {
            let query = Query::from_source(source, &backend.name, &spec, fleet_name.as_str());
            let name = query.to_string();
            match query {
                Query::Ec2(query) => add(ResourceKind::Source, name, Probe::Source(query)),
                Query::Kubernetes(query) => {
                    add(ResourceKind::Source, name, Probe::Kubernetes(query));
                }
                _ => {}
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

/// Returns whether any peer can access `resource`. Only peers that are directly reachable and fit to lead count. An
/// agent that has not reported `resource_access` yet is assumed to have access.
pub(crate) fn is_accessible_to_peer(view: &View, resource: &Resource) -> bool {
    let key = resource.key();
    super::fit_peers(view).any(|peer| {
        let access = peer.report.resource_access.as_ref();
        access.is_none_or(|access| access.get(&key) == Some(&true))
    })
}
