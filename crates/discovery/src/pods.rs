//! Special handling of Kubernetes servers. Some of these rules need to see all servers of a backend, so the
//! [evaluator](crate::evaluator) applies them after it has collected the servers from every discovery source.
//!
//! A terminating pod is usually *drained*: it has weight 0, so it completes its requests but gets no new requests.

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

/// Returns whether `endpoint` is a drained Kubernetes server.
///
/// The [guard](crate::guard) against implausible removals ignores such a server. The server gets no new traffic, and
/// every deployment removes drained servers.
pub(crate) fn is_drained(endpoint: &Endpoint) -> bool {
    endpoint.weight == 0 && is_from_kubernetes(endpoint)
}

/// Restores the weight of terminating servers if no non-backup server of `backend` has a positive weight. kube-proxy
/// has the same fallback (KEP-1669), but considers only one Service. This function also considers other clusters and
/// VMs.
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
    for endpoint in discovered {
        endpoint.weight = restored_weights
            .get(endpoint.name.as_str())
            .copied()
            .unwrap_or(0);
    }
}

/// Finds Kubernetes servers that have the same address and port, which happens if two clusters' pod networks overlap.
/// The backend uses only the first of them. Each later server is returned, together with the name of its source.
pub(crate) fn address_conflicts(discovered: &[Endpoint]) -> Vec<(&str, SkippedItem)> {
    let mut first_name_by_address = BTreeMap::new();
    let servers = discovered
        .iter()
        .filter(|server| is_from_kubernetes(server));
    let mut conflicts = Vec::new();
    for server in servers {
        let address = server.socket_addr();
        let owner = *first_name_by_address.entry(address).or_insert(&server.name);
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
