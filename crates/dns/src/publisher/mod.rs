//! The [`Publisher`], which reconciles all zones of a spec in rounds.
//!
//! A round reads each zone if necessary, decides what to change (module `decide`), and writes the changes in
//! compare-and-swap batches (module `fence`). The caller runs a round whenever the state of a node changes, and at the
//! latest after [`RoundReport::next_round_in`]. Rounds are cancel-safe: the next round reads the zone to learn the
//! outcome of an interrupted write.
//!
//! The publisher first looks up each of the spec's zones at the DNS provider, to get the zone's ID. A zone is
//! *resolved* once that lookup has succeeded.

mod checks;
mod clients;
mod current;
mod decide;
mod messages;
mod name_state;
mod operations;
mod read_back;
mod reconciler;
mod retry;
mod status;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use hafleet_model::NodeId;
use hafleet_model::spec::{DnsProvider, Publication, PublishedName};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::Instant;

use crate::budget::Budget;
use crate::lease::Claimant;
use crate::provider::{ProviderError, ZoneLookup};
use crate::service::NodeObservation;
use reconciler::ZoneReconciler;
use retry::RetryState;

pub use operations::OperationError;
pub use status::{LastChange, NamePlan, NameStatus, Rival, RoundReport};

/// The input of one round. Build it just before the round, so that the quorum status in `claimant` is current.
#[derive(Debug, Clone)]
pub struct PublicationInput {
    /// This node's identity and quorum status as the leader.
    pub claimant: Claimant,
    /// All members of the fleet, including dead ones. A node that is missing from this map is removed from DNS.
    pub nodes: BTreeMap<NodeId, NodeObservation>,
    /// The `dns` section of the spec.
    pub publication: Publication,
    /// The ports on which HAProxy terminates TLS.
    pub tls_ports: BTreeSet<u16>,
}

/// The spec's reference to a zone. Two different references can resolve to the same zone, for example if one uses the
/// zone's name and the other its ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SpecZone {
    pub(super) provider: DnsProvider,
    pub(super) zone: String,
}

impl SpecZone {
    pub(super) fn of(published: &PublishedName) -> Self {
        Self {
            provider: published.provider.clone(),
            zone: published.zone.clone(),
        }
    }
}

/// Keeps the spec's DNS records in sync with the nodes in service.
///
/// A publisher is valid for one term. Create it when the node becomes leader, and drop it when leadership is lost.
pub struct Publisher {
    zone_lookup: Arc<dyn ZoneLookup>,
    budget: Budget,
    spec_zones: Vec<ZoneEntry>,
    /// The reconciler of each zone, keyed by the provider's zone ID.
    reconcilers: BTreeMap<String, ZoneReconciler>,
    rng: StdRng,
}

/// A zone in the spec and the state of its lookup.
struct ZoneEntry {
    spec_zone: SpecZone,
    /// The provider's ID of the zone, or `None` until the lookup succeeds.
    zone_id: Option<String>,
    retry: RetryState,
}

impl Publisher {
    /// Creates a publisher. `zones` looks up each zone and returns an API client for it. `budget` limits the rate of
    /// API requests, and those clients must use the same budget. Each round sets the budget's rate from the spec.
    pub fn new(zones: Arc<dyn ZoneLookup>, budget: Budget) -> Self {
        Self::seeded(zones, budget, rand::random())
    }

    /// Creates a deterministic publisher for simulations. Each publisher needs a different `seed`, because the seed
    /// determines the nonces by which a publisher recognises its own writes.
    pub fn seeded(zones: Arc<dyn ZoneLookup>, budget: Budget, seed: u64) -> Self {
        Self {
            zone_lookup: zones,
            budget,
            spec_zones: Vec::new(),
            reconcilers: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Reconciles all zones once. The returned report includes the errors of each name and zone.
    pub async fn run_round(&mut self, input: &PublicationInput) -> RoundReport {
        let names_by_zone = self.sync_zones_with_spec(input).await;
        let all_zones_resolved = self.are_all_zones_resolved();
        let no_names = Vec::new();
        let mut rival_lease = None;
        // The leader that last wrote a DNS name holds a lease on that name. Without a quorum, this leader may take over
        // a name only after the leases of all other leaders (*rivals*) have expired, in every zone (invariant I21).
        // Find the rival lease that lasts longest.
        if !input.claimant.has_quorum {
            let leases = self.reconcilers.iter_mut().map(|(zone_id, reconciler)| {
                reconciler.refresh_longest_rival_lease(
                    input,
                    names_by_zone.get(zone_id).unwrap_or(&no_names),
                    all_zones_resolved,
                )
            });
            rival_lease = join_all(leases).await.into_iter().flatten().max();
        }
        let reconciliations = self.reconcilers.iter_mut().map(|(zone_id, reconciler)| {
            let spec_names = names_by_zone.get(zone_id).unwrap_or(&no_names);
            reconciler.rival_lease = rival_lease;
            reconciler.run_round(input, spec_names, all_zones_resolved)
        });
        join_all(reconciliations).await;
        self.report(input, &names_by_zone)
    }

    /// Looks up the spec's new zones and drops unused zones. Returns the spec's DNS names, grouped by zone ID.
    async fn sync_zones_with_spec(
        &mut self,
        input: &PublicationInput,
    ) -> BTreeMap<String, Vec<PublishedName>> {
        let spec_names = &input.publication.records;
        self.budget.set_rate(input.publication.requests_per_second);
        let is_in_spec = |spec_zone: &SpecZone| {
            spec_names
                .iter()
                .any(|published| SpecZone::of(published) == *spec_zone)
        };
        self.spec_zones.retain(|entry| is_in_spec(&entry.spec_zone));
        for spec_zone in spec_names.iter().map(SpecZone::of) {
            if self.zone_entry(&spec_zone).is_none() {
                self.spec_zones.push(ZoneEntry {
                    spec_zone,
                    zone_id: None,
                    retry: RetryState::default(),
                });
            }
        }
        for index in 0..self.spec_zones.len() {
            self.resolve_zone(index).await;
        }
        // Keep a zone that was removed from the spec until the fleet's records in that zone have been deleted.
        self.reconcilers.retain(|zone_id, reconciler| {
            let mut entries = self.spec_zones.iter();
            let is_used = entries.any(|entry| entry.zone_id.as_ref() == Some(zone_id));
            is_used || (reconciler.has_owned_names(input) && !reconciler.is_deleted())
        });
        for reconciler in self.reconcilers.values_mut() {
            reconciler.clients.retain_used(is_in_spec);
        }
        self.group_by_zone_id(spec_names)
    }

    /// Groups `spec_names` by the ID of their zone. Names in unresolved zones are omitted.
    fn group_by_zone_id(
        &self,
        spec_names: &[PublishedName],
    ) -> BTreeMap<String, Vec<PublishedName>> {
        let mut names_by_zone: BTreeMap<String, Vec<PublishedName>> = BTreeMap::new();
        for published in spec_names {
            let entry = self.zone_entry(&SpecZone::of(published));
            if let Some(zone_id) = entry.and_then(|entry| entry.zone_id.clone()) {
                names_by_zone
                    .entry(zone_id)
                    .or_default()
                    .push(published.clone());
            }
        }
        names_by_zone
    }

    fn zone_entry(&self, spec_zone: &SpecZone) -> Option<&ZoneEntry> {
        let mut entries = self.spec_zones.iter();
        entries.find(|entry| entry.spec_zone == *spec_zone)
    }

    /// Looks up the zone at `index` in `spec_zones` and creates its reconciler. A resolved zone is looked up again only
    /// if it has been deleted at the provider.
    async fn resolve_zone(&mut self, index: usize) {
        let Some(entry) = self.spec_zones.get_mut(index) else {
            return;
        };
        let now = Instant::now();
        // A deleted zone may have been recreated with a new ID. Repeat the lookup whenever the zone's reconciler is due
        // to retry.
        let reconciler = entry
            .zone_id
            .as_ref()
            .and_then(|zone_id| self.reconcilers.get(zone_id));
        let may_have_new_id = reconciler.is_some_and(|reconciler| {
            reconciler.is_deleted() && !reconciler.retry.is_backing_off(now)
        });
        let needs_lookup = entry.zone_id.is_none() || may_have_new_id;
        if !needs_lookup || entry.retry.is_backing_off(now) {
            return;
        }
        let lookup = self
            .zone_lookup
            .open(&entry.spec_zone.provider, &entry.spec_zone.zone);
        match lookup.await {
            // The ID is unchanged, so the existing reconciler still applies.
            Ok(provider) if entry.zone_id.as_deref() == Some(provider.zone()) => {}
            Ok(provider) => {
                let zone_id = provider.zone().to_owned();
                entry.zone_id = Some(zone_id.clone());
                entry.retry.reset();
                let spec_zone = entry.spec_zone.clone();
                let seed = self.rng.next_u64();
                let new_reconciler =
                    || ZoneReconciler::new(Arc::clone(&provider), StdRng::seed_from_u64(seed));
                let reconciler = self
                    .reconcilers
                    .entry(zone_id)
                    .or_insert_with(new_reconciler);
                let is_new_client = reconciler.clients.register(spec_zone, provider);
                if is_new_client {
                    // The reconciler has one API client per set of credentials. The new client may have permissions
                    // that the existing clients lack, so cancel the reconciler's backoff.
                    reconciler.retry.reset();
                }
            }
            Err(error) => self.record_lookup_failure(index, &error),
        }
    }

    fn record_lookup_failure(&mut self, index: usize, error: &ProviderError) {
        let jitter = f64::from(self.rng.next_u32()) / f64::from(u32::MAX);
        if let Some(entry) = self.spec_zones.get_mut(index) {
            tracing::warn!(zone = entry.spec_zone.zone, %error, "zone lookup failed");
            entry.retry.record_failure(error, jitter);
        }
    }

    fn are_all_zones_resolved(&self) -> bool {
        self.spec_zones.iter().all(|entry| entry.zone_id.is_some())
    }
}
