//! The rules for Kubernetes servers that depend on the other servers of their backend. The [evaluator](crate::evaluator) applies
//! these rules after it has collected the servers of all the backend's sources.
//!
//! A pod that is shutting down normally has weight 0, which *drains* it: HAProxy completes its requests, but sends it no new ones.

use std::collections::BTreeMap;

use hafleet_model::endpoints::Endpoint;
use hafleet_model::spec::{Backend, Server, Source};

use crate::bindings::SourceBinding;
use crate::kubernetes;
use crate::response::{Readiness, SkippedItem};
use crate::states::{SourceState, SourceStates};

fn is_from_kubernetes(endpoint: &Endpoint) -> bool {
    endpoint.source.starts_with(kubernetes::KIND)
}

/// Returns whether `endpoint` is a drained Kubernetes server. Every deployment removes such servers, and they get no new
/// traffic, so the removal guard does not protect them.
pub(crate) fn is_drained(endpoint: &Endpoint) -> bool {
    endpoint.weight == 0 && is_from_kubernetes(endpoint)
}

/// Restores the weight of terminating servers if `backend` has no other server. kube-proxy does the same within a
/// Service (KEP-1669), but a backend may also have servers in other clusters or on VMs.
pub(crate) fn fall_back_to_terminating(
    discovered: &mut [Endpoint],
    backend: &Backend,
    bindings: &[SourceBinding],
    states: &SourceStates,
) {
    let mut static_servers = backend.servers.iter();
    let has_active_server = discovered.iter().any(|endpoint| endpoint.weight > 0)
        || static_servers.any(|server| server.weight > 0 && !server.backup);
    if has_active_server {
        return;
    }

    // An endpoint does not record why its weight is 0, so find the terminating servers in the sources' responses.
    let mut restored_weights = BTreeMap::new();
    for binding in bindings {
        let response = states
            .by_query
            .get(&binding.query)
            .and_then(SourceState::response);
        if let (Source::Kubernetes(source), Some(response)) = (&binding.source, response) {
            let weight = source.weight.unwrap_or(Server::DEFAULT_WEIGHT);
            let servers = response.servers.iter();
            let terminating = servers.filter(|server| server.readiness == Readiness::Terminating);
            restored_weights.extend(terminating.map(|server| (server.id.as_str(), weight)));
        }
    }
    // All other servers keep their weight of 0.
    for endpoint in discovered {
        endpoint.weight = restored_weights
            .get(endpoint.name.as_str())
            .copied()
            .unwrap_or(0);
    }
}

/// Returns the source name and the reason for each Kubernetes server whose address and port belong to another
/// Kubernetes server. This happens if the pod networks of two clusters overlap. The backend uses only the first server.
pub(crate) fn address_conflicts(discovered: &[Endpoint]) -> Vec<(&str, SkippedItem)> {
    // The name of the first server at each address.
    let mut owners = BTreeMap::new();
    let servers = discovered
        .iter()
        .filter(|server| is_from_kubernetes(server));
    let mut conflicts = Vec::new();
    for server in servers {
        let address = server.socket_addr();
        let owner = *owners.entry(address).or_insert(&server.name);
        if *owner != server.name {
            let reason = format!(
                "{address} is also the address of {owner}: use `via: nodes` if the clusters' pod networks overlap"
            );
            let name = server.name.clone();
            conflicts.push((server.source.as_str(), SkippedItem { name, reason }));
        }
    }
    conflicts
}
