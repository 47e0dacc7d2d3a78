//! Computes the servers of one backend. The rules apply in this order:
//!
//! 1. Each source contributes its [listing](crate::listing), without [forbidden addresses](crate::address_policy).
//! 2. If Kubernetes has no ready server, [unready or terminating ones](crate::pods) are used.
//! 3. The servers of sources that the spec has removed stay until all new sources have responded, and have servers.
//! 4. The [guard](crate::guard) defers a large removal, unless enough new servers pass their health checks.
//! 5. [`keep_healthy`](crate::keep_healthy) keeps removed servers while no other server is up.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use hafleet_model::AddressVerdict;
use hafleet_model::endpoints::{Endpoint, STATIC_SOURCE, SUCCESSOR_SUFFIX, deduplicate};
use hafleet_model::spec::ServerPolicy;

use crate::address_policy::{AddressPolicy, loopback_message};
use crate::bindings::{DiscoveredBackend, Origin};
use crate::checks::{CheckState, is_passing};
use crate::evaluation::{BackendState, BackendStatus, Evaluation, Inputs};
use crate::guard::{DeferralReason, DeferredRemoval, Observation, RemovalGuard};
use crate::keep_healthy::KeptServers;
use crate::listing::{Knowledge, Listing, ListingContext, addresses};
use crate::mapping::keep_names;
use crate::pods::{self, PodFallback};
use crate::response::SkippedItem;

/// The state of one backend that lasts from one evaluation to the next.
#[derive(Debug, Default)]
pub(crate) struct BackendEvaluator {
    guard: RemovalGuard<SocketAddr>,
    kept: KeptServers,
    pods: PodFallback,
    /// Whether an operator has approved the deferred removals since the last evaluation.
    is_approved: bool,
}

impl BackendEvaluator {
    pub(crate) fn approve(&mut self) {
        self.is_approved = true;
    }

    /// Returns the backend's new servers, and adds its status and the records of its sources to `evaluation`.
    pub(crate) fn evaluate(
        &mut self,
        backend: &DiscoveredBackend<'_>,
        inputs: Inputs<'_>,
        evaluation: &mut Evaluation,
    ) -> Vec<Endpoint> {
        let ids = backend.source_ids();
        let records = ids.iter().filter_map(|id| inputs.previous.sources.get(id));
        let recorded_newcomers: BTreeSet<_> = records
            .flat_map(|record| record.newcomers.iter().copied())
            .collect();
        self.guard
            .add_newcomers(recorded_newcomers.iter().copied(), inputs.now);

        let stored = inputs.previous.servers_from(&backend.label, &ids);
        let definition = backend.definition;
        let team =
            definition.and_then(|definition| ServerPolicy::for_backend(backend.spec, definition));
        let current = stored
            .iter()
            .chain(inputs.previous.for_backend(backend.name));
        let policy = AddressPolicy::new(inputs.agents, current, team);
        let context = ListingContext {
            in_use: policy.usable(&stored),
            backend,
            policy,
            inputs,
        };
        let mut listings = Vec::new();
        for binding in &backend.bindings {
            if let Origin::Source(_) = binding.origin {
                evaluation.require_query(&binding.query, &backend.label);
            }
            listings.push(context.list(binding, evaluation));
        }
        let unready_count = self.pods.apply(&context, &mut listings, evaluation);

        // Sources may overlap, so no server is changed or removed before each source's first attempt has finished.
        let is_pending = |listing: &Listing<'_>| listing.knowledge == Knowledge::Pending;
        let (servers, deferred) = if !context.in_use.is_empty() && listings.iter().any(is_pending) {
            (with_additions(&context.in_use, &listings), None)
        } else {
            self.select_servers(&context, &listings, evaluation)
        };
        self.is_approved = false;

        let silent = listings
            .iter()
            .filter(|listing| listing.knowledge != Knowledge::Response);
        let silent: Vec<_> = silent.map(|listing| listing.binding.name.clone()).collect();
        let newcomers = deferred.as_ref().map(|deferred| deferred.newcomers.clone());
        // `Deferred` takes precedence, because a deferred removal may need an operator's approval.
        let state = match deferred {
            Some(deferred) => BackendState::Deferred(with_names(deferred, &servers)),
            None if !silent.is_empty() => BackendState::Waiting(silent),
            None if unready_count > 0 => BackendState::Unready(unready_count),
            None => BackendState::InSync,
        };
        let status = BackendStatus {
            servers: servers.len(),
            state,
        };
        evaluation.backends.insert(backend.label.clone(), status);
        evaluation
            .on_loopback
            .extend(on_loopback(&context, &servers));

        let (in_use, newcomers) = (addresses(&servers), newcomers.unwrap_or_default());
        for listing in listings {
            let id = listing.binding.id.clone();
            // A remembered record defers nothing, so it keeps its newcomers until the source responds.
            let newcomers = if listing.is_remembered() {
                &recorded_newcomers
            } else {
                &newcomers
            };
            if let Some(new) = listing.into_record(&in_use, newcomers) {
                // Several backends may use the same source.
                let record = evaluation.endpoints.sources.entry(id).or_default();
                record.is_remembered = new.is_remembered;
                record.extend(new);
            }
        }
        servers
    }

    /// Returns the listed servers plus those that rules 3 to 5 keep, and the deferred removal, if any.
    fn select_servers(
        &mut self,
        context: &ListingContext<'_>,
        listings: &[Listing<'_>],
        evaluation: &mut Evaluation,
    ) -> (Vec<Endpoint>, Option<DeferredRemoval<SocketAddr>>) {
        let in_use = &context.in_use;
        let mut listed: Vec<_> = listings
            .iter()
            .flat_map(|listing| listing.servers.clone())
            .collect();
        for (source, conflict) in pods::address_conflicts(&listed) {
            evaluation.record_skipped(source, [conflict]);
        }
        keep_names(&mut listed, in_use);
        let mut listed = deduplicate(listed);
        let listed_addresses = addresses(&listed);

        let mut origins = BTreeMap::new();
        for listing in listings {
            for server in &listing.recorded {
                origins.entry(server.socket_addr()).or_insert(listing);
            }
        }
        // A drained Kubernetes pod receives no new traffic, so it is never kept.
        let serving = in_use.iter().filter(|server| !pods::is_drained(server));
        let (recorded, mut orphans): (Vec<_>, Vec<_>) =
            serving.partition(|server| origins.contains_key(&server.socket_addr()));
        orphans.retain(|server| !listed_addresses.contains(&server.socket_addr()));
        let mut guarded = addresses(recorded);
        guarded.retain(|address| {
            origins
                .get(address)
                .is_some_and(|listing| !listing.unguarded.contains(address))
        });
        let mut deferred = self.defer_removals(context, &origins, &guarded, &listed, evaluation);

        // An *orphan* is a server whose source the spec has removed (rule 3).
        let mut staying = BTreeSet::new();
        if !listings.iter().all(Listing::has_responded) {
            let is_answered = |server: &Endpoint| {
                let mut responded = listings.iter().filter(|listing| listing.has_responded());
                responded.any(|listing| listing.binding.has_discovered(server))
            };
            staying = addresses(orphans.into_iter().filter(|server| !is_answered(server)));
        } else if !orphans.is_empty()
            && !self.is_approved
            && !has_replacement(context, listings, &listed, evaluation)
        {
            deferred = also_keep(deferred, addresses(orphans), DeferralReason::NoReplacement);
        }
        staying.extend(deferred.iter().flat_map(|deferred| &deferred.items));
        let staying = in_use
            .iter()
            .filter(|server| staying.contains(&server.socket_addr()));
        let staying: Vec<_> = staying.cloned().collect();

        // Reusing a name would redirect that server's requests to an address that has not been checked yet.
        let names: BTreeSet<_> = staying.iter().map(|server| server.name.as_str()).collect();
        for server in listed
            .iter_mut()
            .filter(|server| names.contains(server.name.as_str()))
        {
            server.name.push_str(SUCCESSOR_SUFFIX);
        }
        (deduplicate(staying.into_iter().chain(listed)), deferred)
    }

    /// Decides which of the `guarded` servers stay although they are not `listed` (rules 4 and 5). `origins` has the
    /// source of each recorded server.
    fn defer_removals(
        &mut self,
        context: &ListingContext<'_>,
        origins: &BTreeMap<SocketAddr, &Listing<'_>>,
        guarded: &BTreeSet<SocketAddr>,
        listed: &[Endpoint],
        evaluation: &mut Evaluation,
    ) -> Option<DeferredRemoval<SocketAddr>> {
        let ListingContext {
            backend, inputs, ..
        } = context;
        let checks = inputs.checks.get(&backend.label);
        let has_check = backend.health_check().is_some();
        let passing = listed.iter().filter(|server| {
            server.weight > 0 && (!has_check || is_passing(checks, server.socket_addr()))
        });
        let failing = checks
            .into_iter()
            .flatten()
            .filter(|(_, state)| **state == CheckState::Failing);
        // Only its own source can confirm a server's removal. A leader without a quorum may be cut off with a wrong
        // view of that source, and its endpoints may win later, so it leaves the decision to the health checks.
        let progress = |address: &SocketAddr| {
            let listing = origins.get(address);
            let progress = listing.map(|listing| inputs.states.progress(&listing.binding.query));
            let mut progress = progress.unwrap_or_default();
            progress.has_failed |= has_check && !inputs.has_quorum;
            progress
        };
        let desired = addresses(listed);
        // The guard has already released the servers that `keep_healthy` keeps.
        let is_released =
            |address: &SocketAddr| self.kept.contains(address) && !desired.contains(address);
        let current = guarded
            .iter()
            .copied()
            .filter(|address| !is_released(address));
        let observation = Observation {
            current: &current.collect(),
            desired: &desired,
            passing: &addresses(passing),
            failing: &failing.map(|(address, _)| *address).collect(),
            progress: &progress,
            limits: inputs.guard_limits(),
            now: inputs.now,
        };
        if self.is_approved {
            self.guard.approve();
        }
        let deferred = self.guard.check(&observation);
        let names = listed
            .iter()
            .map(|server| (server.socket_addr(), server.name.clone()));
        self.guard.record_names(names.collect());
        if has_check
            && deferred
                .as_ref()
                .is_some_and(|deferred| !deferred.newcomers.is_empty())
        {
            evaluation.awaited_checks.insert(backend.label.clone());
        }

        let mut staying = desired;
        staying.extend(deferred.iter().flat_map(|deferred| &deferred.items));
        let is_removed =
            |address: &SocketAddr| guarded.contains(address) && !staying.contains(address);
        let removed = context
            .in_use
            .iter()
            .filter(|server| is_removed(&server.socket_addr()));
        let removed = removed
            .filter(|_| !self.is_approved)
            .filter_map(|server| Some((server, origins.get(&server.socket_addr())?.binding)));
        let kept = self
            .kept
            .update(context, removed.collect(), &staying, evaluation);
        also_keep(deferred, kept, DeferralReason::NoOtherServer)
    }
}

/// Returns the servers that are `in_use`, and the listed servers whose names and addresses are free.
fn with_additions(in_use: &[Endpoint], listings: &[Listing<'_>]) -> Vec<Endpoint> {
    let names: BTreeSet<_> = in_use.iter().map(|server| &server.name).collect();
    let listed = listings.iter().flat_map(|listing| &listing.servers);
    let added = listed.filter(|server| !names.contains(&server.name));
    deduplicate(in_use.iter().chain(added).cloned())
}

/// Returns whether the backend has servers that can take over from those of the sources that the spec has removed.
fn has_replacement(
    context: &ListingContext<'_>,
    listings: &[Listing<'_>],
    listed: &[Endpoint],
    evaluation: &mut Evaluation,
) -> bool {
    let ListingContext {
        backend, inputs, ..
    } = context;
    if backend.has_active_static_server() {
        return true;
    }
    // Remembered servers may have been replaced long ago.
    if backend.health_check().is_some() && listings.iter().any(Listing::is_remembered) {
        evaluation.awaited_checks.insert(backend.label.clone());
        let checks = inputs.checks.get(&backend.label);
        return listed
            .iter()
            .any(|server| is_passing(checks, server.socket_addr()));
    }
    !listed.is_empty()
}

/// Adds `kept` to the servers whose removal is `deferred`. No poll confirms the removal of these servers.
fn also_keep(
    deferred: Option<DeferredRemoval<SocketAddr>>,
    kept: BTreeSet<SocketAddr>,
    reason: DeferralReason,
) -> Option<DeferredRemoval<SocketAddr>> {
    let mut deferred = deferred.unwrap_or(DeferredRemoval {
        reason,
        items: BTreeSet::new(),
        newcomers: BTreeSet::new(),
        polls: 0,
        required_polls: 0,
    });
    deferred.items.extend(kept);
    (!deferred.items.is_empty()).then_some(deferred)
}

/// Replaces the addresses in `deferred` with the names of the `servers` at those addresses.
fn with_names(
    deferred: DeferredRemoval<SocketAddr>,
    servers: &[Endpoint],
) -> DeferredRemoval<String> {
    let names = |addresses: BTreeSet<SocketAddr>| {
        let servers = servers.iter();
        let servers = servers.filter(|server| addresses.contains(&server.socket_addr()));
        servers.map(|server| server.name.clone()).collect()
    };
    DeferredRemoval {
        reason: deferred.reason,
        items: names(deferred.items),
        newcomers: names(deferred.newcomers),
        polls: deferred.polls,
        required_polls: deferred.required_polls,
    }
}

/// Returns the `servers` that have a loopback address although their source lacks `loopback: true`. Older releases
/// accepted such servers, so the endpoints may still contain some.
fn on_loopback(context: &ListingContext<'_>, servers: &[Endpoint]) -> Vec<SkippedItem> {
    let is_allowed = |server: &Endpoint| {
        let mut bindings = context.backend.bindings.iter();
        server.source == STATIC_SOURCE
            || bindings.any(|binding| binding.allows_loopback && binding.has_discovered(server))
    };
    let agents = context.inputs.agents;
    let unapproved = servers.iter().filter(|server| {
        agents.check(server.socket_addr()) == AddressVerdict::Loopback && !is_allowed(server)
    });
    let items = unapproved.map(|server| SkippedItem {
        name: server.name.clone(),
        reason: loopback_message(server.socket_addr()),
    });
    items.collect()
}
