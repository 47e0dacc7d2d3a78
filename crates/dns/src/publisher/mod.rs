//! The impure half: one [`Publisher`] keeps all zones of a spec, a round at a time.
//!
//! A round reads where it has to, decides (pure, in `decide`), writes behind the fence, and remembers. Rounds are driven from
//! outside, whenever what is known of the nodes changes and at the latest after [`Round::next`]. A round may be dropped at any
//! point: what it had under way counts as unknown, and is read by the next one.

mod before;
mod checks;
mod clients;
mod decide;
mod keeper;
mod memory;
mod operate;
mod pause;
mod read_back;
mod status;
mod words;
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
use crate::provider::{ProviderError, Zones};
use crate::service::NodeEvidence;
use keeper::ZoneKeeper;
use pause::Pause;

pub use operate::OperateError;
pub use status::{LastChange, NamePlan, NameStatus, Rival, Round};

/// All that a round is given. It has to be of now: a claimant that was looked at before a pause may lead no more.
#[derive(Debug, Clone)]
pub struct PublicationInput {
    /// The leader that publishes.
    pub claimant: Claimant,
    /// All nodes that the fleet knows, also those that are dead. A node that is missing here is not held in DNS.
    pub nodes: BTreeMap<NodeId, NodeEvidence>,
    /// The `dns` section of the spec.
    pub publication: Publication,
    /// The ports at which the nodes' HAProxies speak TLS.
    pub tls_ports: BTreeSet<u16>,
}

/// A zone as a spec names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SpecZone {
    pub(super) provider: DnsProvider,
    pub(super) zone: String,
}

impl SpecZone {
    pub(super) fn of(record: &PublishedName) -> Self {
        Self {
            provider: record.provider.clone(),
            zone: record.zone.clone(),
        }
    }
}

/// Keeps the names of a spec in DNS equal to the nodes in service, while the node that it runs on leads.
///
/// One is made when a node begins to lead, and dropped when it leads no more: what it remembers is of one term.
pub struct Publisher {
    zones: Arc<dyn Zones>,
    budget: Budget,
    spec_zones: Vec<OpenedZone>,
    keepers: BTreeMap<String, ZoneKeeper>,
    rng: StdRng,
}

/// A zone as a spec names it, and what became of finding it.
struct OpenedZone {
    spec_zone: SpecZone,
    /// The provider's name for it; none while it is not found.
    zone: Option<String>,
    pause: Pause,
}

impl Publisher {
    /// One that has looked at nothing yet. `budget` is the one that the providers of `zones` spend; rounds set it to what the
    /// spec says.
    pub fn new(zones: Arc<dyn Zones>, budget: Budget) -> Self {
        Self::seeded(zones, budget, rand::random())
    }

    /// The same with all that is drawn following from `seed`. No two writers may have the same one: what tells their writes
    /// apart is drawn. For simulations.
    pub fn seeded(zones: Arc<dyn Zones>, budget: Budget, seed: u64) -> Self {
        Self {
            zones,
            budget,
            spec_zones: Vec::new(),
            keepers: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Looks at all zones, and changes what has to be changed. Never fails as a whole: what goes wrong is said of the names that
    /// it holds back.
    pub async fn round(&mut self, input: &PublicationInput) -> Round {
        let goals = self.prepare(input).await;
        let is_whole = self.is_whole();
        let nothing = Vec::new();
        let mut rival_lease = None;
        if !input.claimant.has_majority {
            let leases = self.keepers.iter_mut().map(|(zone, keeper)| {
                keeper.longest_lease(input, goals.get(zone).unwrap_or(&nothing), is_whole)
            });
            rival_lease = join_all(leases).await.into_iter().flatten().max();
        }
        let rounds = self.keepers.iter_mut().map(|(zone, keeper)| {
            let goals = goals.get(zone).unwrap_or(&nothing);
            keeper.rival_lease = rival_lease;
            keeper.round(input, goals, is_whole)
        });
        join_all(rounds).await;
        self.report(input, &goals)
    }

    /// Finds the zones of the spec that are not known yet, and sorts its names by them.
    async fn prepare(&mut self, input: &PublicationInput) -> BTreeMap<String, Vec<PublishedName>> {
        let records = &input.publication.records;
        self.budget.set(input.publication.requests_per_second);
        let is_wanted = |spec_zone: &SpecZone| {
            records
                .iter()
                .any(|record| SpecZone::of(record) == *spec_zone)
        };
        self.spec_zones.retain(|known| is_wanted(&known.spec_zone));
        for record in records {
            let spec_zone = SpecZone::of(record);
            if !self
                .spec_zones
                .iter()
                .any(|known| known.spec_zone == spec_zone)
            {
                self.spec_zones.push(OpenedZone {
                    spec_zone,
                    zone: None,
                    pause: Pause::default(),
                });
            }
        }
        for index in 0..self.spec_zones.len() {
            self.open(index).await;
        }
        // A zone that has left the spec is kept only until the fleet's names there are released.
        self.keepers.retain(|zone, keeper| {
            let mut known = self.spec_zones.iter();
            known.any(|known| known.zone.as_ref() == Some(zone))
                || (keeper.has_owned_names(input) && !keeper.is_deleted())
        });
        for keeper in self.keepers.values_mut() {
            keeper.clients.close_unless(is_wanted);
        }
        let mut goals: BTreeMap<String, Vec<PublishedName>> = BTreeMap::new();
        for record in records {
            let spec_zone = SpecZone::of(record);
            let known = self
                .spec_zones
                .iter()
                .find(|known| known.spec_zone == spec_zone);
            if let Some(zone) = known.and_then(|known| known.zone.clone()) {
                goals.entry(zone).or_default().push(record.clone());
            }
        }
        goals
    }

    async fn open(&mut self, index: usize) {
        let Some(known) = self.spec_zones.get_mut(index) else {
            return;
        };
        let now = Instant::now();
        // A hosted zone that was deleted and created again has a new ID, so the name is looked up again before each retry.
        let keeper = known.zone.as_ref().and_then(|zone| self.keepers.get(zone));
        let is_stale = keeper.is_some_and(|keeper| keeper.is_deleted() && !keeper.pause.lasts(now));
        if (known.zone.is_some() && !is_stale) || known.pause.lasts(now) {
            return;
        }
        let opened = self
            .zones
            .open(&known.spec_zone.provider, &known.spec_zone.zone);
        match opened.await {
            Ok(provider) if known.zone.as_deref() == Some(provider.zone()) => {}
            Ok(provider) => {
                let zone = provider.zone().to_owned();
                known.zone = Some(zone.clone());
                known.pause.end();
                let spec_zone = known.spec_zone.clone();
                let seed = self.rng.next_u64();
                let keeper = || ZoneKeeper::new(Arc::clone(&provider), StdRng::seed_from_u64(seed));
                let keeper = self.keepers.entry(zone).or_insert_with(keeper);
                if keeper.clients.open(spec_zone, provider) {
                    // This client may have rights that the others lack.
                    keeper.pause.end();
                }
            }
            Err(error) => self.not_opened(index, &error),
        }
    }

    fn not_opened(&mut self, index: usize, error: &ProviderError) {
        let chance = f64::from(self.rng.next_u32()) / f64::from(u32::MAX);
        if let Some(known) = self.spec_zones.get_mut(index) {
            tracing::warn!(zone = known.spec_zone.zone, %error, "zone lookup failed");
            known.pause.begin(error, chance);
        }
    }

    fn is_whole(&self) -> bool {
        self.spec_zones.iter().all(|known| known.zone.is_some())
    }
}
