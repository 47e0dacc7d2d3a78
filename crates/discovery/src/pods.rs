//! Special handling of Kubernetes servers. These rules need to see all servers of a backend, so they apply after every
//! source has been [listed](crate::listing).
//!
//! A terminating pod is usually *drained*: it has weight 0, so it completes its requests but gets no new requests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use hafleet_model::endpoints::{Endpoint, sanitize_name};
use hafleet_model::spec::{Server, Source, Via};
use tokio::time::Instant;

use crate::checks::is_passing;
use crate::evaluation::Evaluation;
use crate::kubernetes;
use crate::listing::{Listing, ListingContext, addresses};
use crate::query::Query;
use crate::response::{Readiness, SkippedItem};

/// A control plane that loses contact with its Nodes marks them as not ready one by one. If no server is ready in the
/// end, those that became unready within this time are put back into service.
const RECENTLY_IN_SERVICE: Duration = Duration::from_secs(60);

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

/// Finds servers for a backend that has no ready Kubernetes server.
#[derive(Debug, Default)]
pub(crate) struct PodFallback {
    /// The last time at which each server, identified by address and name, was in service.
    in_service: BTreeMap<(SocketAddr, String), Instant>,
}

impl PodFallback {
    /// Applies both fallbacks to `listings`. Returns the number of unready servers that are kept.
    pub(crate) fn apply(
        &mut self,
        context: &ListingContext<'_>,
        listings: &mut [Listing<'_>],
        evaluation: &mut Evaluation,
    ) -> usize {
        let is_kubernetes =
            |listing: &Listing<'_>| matches!(listing.binding.source(), Some(Source::Kubernetes(_)));
        if !listings.iter().any(is_kubernetes) {
            return 0;
        }
        let unready = self.keep_unready(context, listings);
        report_unready(context, listings, &unready, evaluation);
        fall_back_to_terminating(context, listings, &unready, evaluation);
        unready.len()
    }

    /// If no Kubernetes server is ready, lists the unready ones that were in service, and returns their addresses. This
    /// needs an HTTP health check, which then decides in place of the control plane.
    fn keep_unready(
        &mut self,
        context: &ListingContext<'_>,
        listings: &mut [Listing<'_>],
    ) -> BTreeSet<SocketAddr> {
        let now = context.inputs.now;
        let identity = |server: &Endpoint| (server.socket_addr(), server.name.clone());
        let serving = addresses(context.in_use.iter().filter(|server| server.weight > 0));
        let recorded = listings.iter().flat_map(|listing| &listing.recorded);
        let recorded = recorded.filter(|server| serving.contains(&server.socket_addr()));
        self.in_service
            .retain(|_, at| now - *at < RECENTLY_IN_SERVICE);
        self.in_service
            .extend(recorded.map(|server| (identity(server), now)));

        let check = context.backend.health_check();
        let has_http_check = check.is_some_and(|check| check.check_type.is_http_or_grpc());
        // A cluster that is unreachable now says nothing about the readiness of its servers.
        let is_working = |listing: &&Listing<'_>| {
            !context
                .inputs
                .states
                .progress(&listing.binding.query)
                .has_failed
        };
        let mut listed = listings
            .iter()
            .filter(is_working)
            .flat_map(|listing| &listing.servers);
        let has_ready = listed.any(|server| server.weight > 0 && is_from_kubernetes(server));
        let mut kept = BTreeSet::new();
        if has_http_check && !has_ready {
            for listing in listings {
                let mut unready = context.unready(listing.binding);
                unready.retain(|server| self.in_service.contains_key(&identity(server)));
                kept.extend(addresses(&unready));
                listing.servers.extend(unready);
            }
        }
        kept
    }
}

/// Records the unready servers as skipped, except those that are `kept` in service.
fn report_unready(
    context: &ListingContext<'_>,
    listings: &[Listing<'_>],
    kept: &BTreeSet<SocketAddr>,
    evaluation: &mut Evaluation,
) {
    for Listing { binding, .. } in listings {
        let reason = match &binding.query {
            Query::Kubernetes(query) if query.via == Via::Nodes => {
                "the Node is not ready, or forwards to no ready pod"
            }
            _ => "not ready",
        };
        let mut unready = context.unready(binding);
        unready.retain(|server| !kept.contains(&server.socket_addr()));
        let items = unready.into_iter().map(|server| SkippedItem {
            name: server.name,
            reason: reason.to_owned(),
        });
        evaluation.record_skipped(&binding.name, items);
    }
}

/// Restores the weight of terminating servers if no non-backup server of the backend has a positive weight. kube-proxy
/// has the same fallback (KEP-1669), but considers only one Service. This function also considers other clusters and
/// VMs. An `unready` server counts only if it passes its health check.
fn fall_back_to_terminating(
    context: &ListingContext<'_>,
    listings: &mut [Listing<'_>],
    unready: &BTreeSet<SocketAddr>,
    evaluation: &mut Evaluation,
) {
    let ListingContext {
        backend, inputs, ..
    } = context;
    let is_ready =
        |server: &Endpoint| server.weight > 0 && !unready.contains(&server.socket_addr());
    if listings
        .iter()
        .flat_map(|listing| &listing.servers)
        .any(is_ready)
        || backend.has_active_static_server()
    {
        return;
    }
    let checks = inputs.checks.get(&backend.label);
    let is_unready_passing = unready.iter().any(|address| is_passing(checks, *address));

    // An endpoint does not record why its weight is 0, so find the terminating servers in the sources' responses.
    for listing in listings {
        let response = inputs.states.response(&listing.binding.query);
        let (Some(Source::Kubernetes(source)), Some(response)) =
            (listing.binding.source(), response)
        else {
            continue;
        };
        let servers = response.servers.iter();
        let terminating = servers.filter(|server| server.readiness == Readiness::Terminating);
        let terminating: BTreeSet<_> = terminating
            .map(|server| sanitize_name(&server.id))
            .collect();
        if !terminating.is_empty() && !unready.is_empty() {
            evaluation.awaited_checks.insert(backend.label.clone());
        }
        for server in &mut listing.servers {
            if terminating.contains(&server.name) && !is_unready_passing {
                server.weight = source.weight.unwrap_or(Server::DEFAULT_WEIGHT);
            }
        }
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
