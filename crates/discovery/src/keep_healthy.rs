//! Implements `discovery.keep_healthy`: while no other server is up, removed servers that pass their health checks keep
//! serving for a limited time.
//!
//! The address of a deleted pod, a stopped container or a terminated instance may be reused at once, by an application
//! that passes the same check. A server from such a source is therefore kept only while it is known to exist.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use hafleet_aws::InstanceQuery;
use hafleet_model::endpoints::{Endpoint, sanitize_name};
use hafleet_model::spec::{Source, TimeSpan};
use tokio::time::Instant;

use crate::bindings::{DiscoveredBackend, SourceBinding};
use crate::checks::CheckState;
use crate::evaluation::Evaluation;
use crate::listing::ListingContext;
use crate::query::Query;
use crate::response::DiscoveredServer;
use crate::states::SourceState;

/// The removed servers that a backend keeps, each with the time of its removal.
#[derive(Debug, Default)]
pub(crate) struct KeptServers(BTreeMap<SocketAddr, Instant>);

impl KeptServers {
    pub(crate) fn contains(&self, address: &SocketAddr) -> bool {
        self.0.contains_key(address)
    }

    /// Returns the addresses of the servers to keep. `removed` holds the servers that would otherwise leave the backend
    /// now, each with its source. `staying` holds the addresses of its other discovered servers.
    pub(crate) fn update(
        &mut self,
        context: &ListingContext<'_>,
        mut removed: Vec<(&Endpoint, &SourceBinding<'_>)>,
        staying: &BTreeSet<SocketAddr>,
        evaluation: &mut Evaluation,
    ) -> BTreeSet<SocketAddr> {
        let ListingContext {
            backend, inputs, ..
        } = context;
        let limit = inputs.specs.committed.discovery.keep_healthy;
        let limit = limit.filter(|_| backend.health_check().is_some() && backend.owns_name());
        let limit = limit.map(TimeSpan::duration).unwrap_or_default();
        let removed_at = |server: &Endpoint| {
            let known = self.0.get(&server.socket_addr());
            known.copied().unwrap_or(inputs.now)
        };
        removed.retain(|(server, _)| server.weight > 0 && inputs.now - removed_at(server) < limit);

        // Without check results, the servers stay until the caller has fetched some.
        let checks = inputs.checks.get(&backend.label);
        if let Some(checks) = checks {
            // A slow node may still report a server that has already left, so count only those that stay.
            let is_other_up = checks.iter().any(|(address, state)| {
                *state == CheckState::Passing
                    && (staying.contains(address) || is_static(backend, *address))
            });
            removed.retain(|(server, _)| {
                !is_other_up && checks.get(&server.socket_addr()) > Some(&CheckState::Failing)
            });
        }
        removed.retain(|(server, binding)| may_exist(context, server, binding));

        if !removed.is_empty() {
            evaluation.awaited_checks.insert(backend.label.clone());
        }
        if checks.is_some() {
            for query in removed
                .iter()
                .filter_map(|(_, binding)| all_instances(binding))
            {
                evaluation.require_query(&query, &backend.label);
            }
        }
        let kept = removed
            .iter()
            .map(|(server, _)| (server.socket_addr(), removed_at(server)));
        self.0 = kept.collect();
        self.0.keys().copied().collect()
    }
}

/// Returns whether `address` belongs to an active static server. For a host name, only the port is compared.
fn is_static(backend: &DiscoveredBackend<'_>, address: SocketAddr) -> bool {
    backend.active_static_servers().any(|server| {
        let ip = server.address.parse::<IpAddr>().ok();
        server.port == address.port() && ip.is_none_or(|ip| ip == address.ip())
    })
}

/// Returns whether `server`, which `binding` no longer lists, may still own its address.
fn may_exist(context: &ListingContext<'_>, server: &Endpoint, binding: &SourceBinding<'_>) -> bool {
    let states = context.inputs.states;
    let has_name = |name: &str| {
        let unqualified = Endpoint {
            name: sanitize_name(name),
            ..server.clone()
        };
        server.name == unqualified.name || server.name == unqualified.qualified_name()
    };
    let has_address = |other: &DiscoveredServer| {
        other
            .addresses
            .iter()
            .any(|address| address.ip == server.address)
    };
    match binding.source() {
        Some(Source::Kubernetes(_)) => {
            let response = states.response(&binding.query);
            let mut unready = response.iter().flat_map(|response| &response.unready);
            unready.any(|other| has_address(other) && has_name(&other.id))
        }
        // A running container is skipped if, for example, its Docker health check fails.
        Some(Source::Docker(_)) => {
            let responses = states.containers.values().filter_map(SourceState::response);
            let mut skipped = responses.flat_map(|response| &response.skipped);
            skipped.any(|container| has_name(&container.name))
        }
        Some(Source::Ec2(ec2)) => {
            let is_same = |instance: &DiscoveredServer| {
                let tag = ec2
                    .name_tag
                    .as_ref()
                    .and_then(|tag| instance.labels.get(tag));
                let is_named =
                    has_name(&instance.id) || tag.is_some_and(|tag| has_name(tag.trim()));
                has_address(instance) && is_named
            };
            // The query starts only when it is needed, so the server stays until its first result.
            let state = all_instances(binding).and_then(|query| states.by_query.get(&query));
            state.is_none_or(|state| {
                let response = state.response();
                response.is_some_and(|response| response.servers.iter().any(is_same))
            })
        }
        Some(Source::Dns(_) | Source::Etcd(_) | Source::File(_)) | None => true,
    }
}

/// For an EC2 source, returns the query that tells a terminated instance from one that has only lost a tag or a group.
fn all_instances(binding: &SourceBinding<'_>) -> Option<Query> {
    let Query::Ec2(query) = &binding.query else {
        return None;
    };
    Some(Query::Ec2(InstanceQuery {
        vpc: query.vpc.clone(),
        regions: query.regions.clone(),
        roles: query.roles.clone(),
        ..InstanceQuery::default()
    }))
}
