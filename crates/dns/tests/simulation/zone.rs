//! An in-memory zone that behaves like Route 53: batches are atomic, and a delete must match the existing record set
//! exactly. `Zone` checks every applied batch for invariant violations. Each leader accesses the zone through its own
//! `FaultyClient`.
//!
//! A *set* is a record set. A DNS name's *ownership record* is a TXT record with the leader and term that last wrote
//! the name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use hafleet_dns::checks::{CheckSyncResult, DesiredCheck};
use hafleet_dns::provider::{Change, ChangeId, ChangeStatus, ZoneExcerpt};
use hafleet_dns::record::{RecordKey, RoutingPolicy};
use hafleet_dns::{
    Ownership, Provider, ProviderError, RecordData, RecordSet, RecordType, ZoneLookup,
};
use hafleet_model::spec::DnsProvider;
use hafleet_model::{FleetName, Term};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};

/// An address that makes the zone reject any batch that contains it.
pub(crate) const REJECTED_ADDRESS: &str = "203.0.113.66";

/// The maximum number of sets per name and type (Amazon Route 53 Developer Guide, "Quotas").
const MAX_SETS: usize = 100;
/// The maximum number of values per set, from the same source.
const MAX_VALUES: usize = 400;

#[derive(Default)]
pub(crate) struct Zone {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    records: BTreeMap<RecordKey, RecordSet>,
    /// The time until which further changes are throttled.
    busy_until: Option<Instant>,
    /// Every value that an ownership record has had.
    seen_ownerships: BTreeSet<String>,
    /// The highest term that has written each name.
    highest_terms: BTreeMap<String, Term>,
    ownership_writes: Vec<String>,
    violations: Vec<String>,
    /// Whether the zone skips [`validate_set`]. If so, it also accepts a delete that does not match the existing set,
    /// and a create of a set that already exists.
    skips_validation: bool,
    denied_names: BTreeSet<String>,
}

impl Zone {
    pub(crate) fn deny_writes_to(&self, name: &str) {
        self.state().denied_names.insert(name.to_owned());
    }

    /// Creates a zone that accepts any delete or create, whatever it contains. This disables the compare-and-swap on
    /// ownership records, so a replaced leader can still write.
    pub(crate) fn without_preconditions() -> Self {
        let state = State {
            skips_validation: true,
            ..State::default()
        };
        Self {
            state: Mutex::new(state),
        }
    }

    pub(crate) fn records(&self) -> Vec<RecordSet> {
        self.state().records.values().cloned().collect()
    }

    /// Returns the values of all sets at `name`, in key order.
    pub(crate) fn values(&self, name: &str) -> Vec<String> {
        let state = self.state();
        let sets = state.records.values().filter(|set| set.key.name == name);
        let values = sets.filter_map(|set| match &set.data {
            RecordData::Values { values, .. } => Some(values.clone()),
            RecordData::Alias { .. } => None,
        });
        values.flatten().collect()
    }

    pub(crate) fn owner(&self, name: &str) -> Option<Ownership> {
        let key = RecordKey::new(&Ownership::record_name(name), RecordType::Txt);
        let state = self.state();
        Ownership::from_record(state.records.get(&key)?).ok()
    }

    /// Writes a set directly, as an external program would.
    pub(crate) fn put(&self, set: RecordSet) {
        self.state().records.insert(set.key.clone(), set);
    }

    pub(crate) fn violations(&self) -> Vec<String> {
        self.state().violations.clone()
    }

    /// Returns the number of ownership records written so far.
    pub(crate) fn write_count(&self) -> usize {
        self.state().ownership_writes.len()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl State {
    /// Applies `batch` unless it is throttled or denied. A successful batch throttles later batches for `busy_period`.
    fn submit(&mut self, batch: &[Change], busy_period: Duration) -> Result<(), ProviderError> {
        let now = Instant::now();
        if self.busy_until.is_some_and(|until| now < until) {
            return Err(throttled_error("PriorRequestNotComplete"));
        }
        let mut names = batch.iter().map(|change| &change.record().key.name);
        if let Some(name) = names.find(|name| self.denied_names.contains(*name)) {
            return Err(ProviderError::Denied {
                what: "zone".into(),
                reason: format!("AccessDenied: {name}"),
            });
        }
        self.apply(batch)
            .map_err(|reason| ProviderError::Rejected {
                what: "zone".into(),
                reason,
            })?;
        self.busy_until = Some(now + busy_period);
        Ok(())
    }

    /// Applies `batch` atomically, or returns the reason for rejecting it.
    fn apply(&mut self, batch: &[Change]) -> Result<(), String> {
        let mut updated = self.records.clone();
        for change in batch {
            let set = change.record();
            if matches!(&set.data, RecordData::Values { values, .. } if values.contains(REJECTED_ADDRESS))
            {
                return Err(format!("{} has an invalid value", set.key));
            }
            match change {
                Change::Delete(set)
                    if !self.skips_validation && updated.get(&set.key) != Some(set) =>
                {
                    return Err(format!("{} does not match", set.key));
                }
                Change::Create(set) if !self.skips_validation && updated.contains_key(&set.key) => {
                    return Err(format!("{} already exists", set.key));
                }
                Change::Delete(set) => {
                    updated.remove(&set.key);
                }
                Change::Create(set) | Change::Upsert(set) => {
                    updated.insert(set.key.clone(), set.clone());
                }
            }
        }
        if !self.skips_validation {
            batch
                .iter()
                .try_for_each(|change| validate_set(change.record(), &updated))?;
        }
        let before = std::mem::replace(&mut self.records, updated);
        self.check_invariants(&before, batch);
        Ok(())
    }

    /// Records a violation if `batch` does any of the following:
    ///
    /// - Writes an ownership record whose value has been used before.
    /// - Writes a name in a lower term than an earlier writer did.
    /// - Deletes all records of a name, but writes a new ownership record. A release is therefore no violation.
    ///
    /// `before` is the content of the zone before the batch.
    fn check_invariants(&mut self, before: &BTreeMap<RecordKey, RecordSet>, batch: &[Change]) {
        for change in batch {
            let set = change.record();
            let Ok(ownership) = Ownership::from_record(set) else {
                continue;
            };
            if matches!(change, Change::Delete(_)) {
                continue;
            }
            // The ownership record of a name is at `_hafleet.<name>`.
            let name = set.key.name.trim_start_matches("_hafleet.").to_owned();
            if !self.seen_ownerships.insert(ownership.to_string()) {
                self.violations
                    .push(format!("{name}: duplicate ownership {ownership}"));
            }
            let highest = self.highest_terms.entry(name.clone()).or_default();
            if ownership.term < *highest {
                self.violations
                    .push(format!("{name}: {ownership} after term {}", highest.0));
            }
            *highest = ownership.term.max(*highest);
            let has_records = |records: &BTreeMap<RecordKey, RecordSet>| {
                let mut keys = records.keys();
                keys.any(|key| key.name == name)
            };
            if has_records(before) && !has_records(&self.records) {
                self.violations
                    .push(format!("{name}: emptied by {ownership}"));
            }
            self.ownership_writes.push(format!("{name} {ownership}"));
        }
    }
}

/// Validates a changed set against `updated`, the zone after the whole batch. A deleted set always passes.
fn validate_set(
    changed: &RecordSet,
    updated: &BTreeMap<RecordKey, RecordSet>,
) -> Result<(), String> {
    let key = &changed.key;
    let Some(set) = updated.get(key) else {
        return Ok(());
    };
    let same_name: Vec<_> = updated
        .values()
        .filter(|other| other.key.name == key.name)
        .collect();
    let same_type = same_name
        .iter()
        .filter(|other| other.key.record_type == key.record_type);
    if same_type.clone().count() > MAX_SETS {
        return Err(format!("{key}: more than {MAX_SETS} sets"));
    }
    if same_type
        .clone()
        .any(|other| !other.policy.is_compatible_with(&set.policy))
    {
        return Err(format!("{key} conflicts with another routing policy"));
    }
    if key.record_type == RecordType::Cname && same_name.len() > 1 {
        return Err(format!("{key} conflicts with other records"));
    }
    if set.policy == RoutingPolicy::Primary && set.health_check.is_none() {
        return Err(format!("{key} has no health check"));
    }
    match &set.data {
        RecordData::Values { values, .. } if values.len() > MAX_VALUES => {
            Err(format!("{key} has more than {MAX_VALUES} values"))
        }
        RecordData::Alias { target, .. } if !updated.keys().any(|key| key.name == *target) => {
            Err(format!("{key} has no alias target"))
        }
        _ => Ok(()),
    }
}

/// The faults injected into one leader's calls. Probabilities are percentages.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Faults {
    pub(crate) is_down: bool,
    /// Whether reads fail while changes succeed.
    pub(crate) are_reads_down: bool,
    /// The probability that a change is applied, but its response is lost.
    pub(crate) lost_percent: u8,
    /// The probability that a change gets no response, but is still applied up to 40 s later.
    pub(crate) late_percent: u8,
    pub(crate) throttled_percent: u8,
    /// The probability that the leader stalls for up to 90 s between reading and writing.
    pub(crate) stall_percent: u8,
    /// The maximum latency of each request and each response.
    pub(crate) delay: Duration,
    /// Whether requests to manage Route 53 health checks are denied.
    pub(crate) are_checks_denied: bool,
    /// The time after a change during which the zone throttles further changes.
    pub(crate) busy_period: Duration,
}

/// One leader's client for the zone, which injects faults and logs calls.
pub(crate) struct FaultyClient {
    zone: Arc<Zone>,
    faults: Mutex<Faults>,
    rng: Mutex<StdRng>,
    calls: Mutex<Vec<&'static str>>,
}

impl FaultyClient {
    pub(crate) fn new(zone: &Arc<Zone>, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            zone: zone.clone(),
            faults: Mutex::default(),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            calls: Mutex::default(),
        })
    }

    pub(crate) fn set_faults(&self, faults: Faults) {
        *self.faults.lock().unwrap() = faults;
    }

    /// Returns the names of the [`Provider`] methods that were called since the last `take_calls`.
    pub(crate) fn take_calls(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }

    fn faults(&self) -> Faults {
        *self.faults.lock().unwrap()
    }

    fn occurs_with_probability(&self, percent: u8) -> bool {
        self.rng.lock().unwrap().random_range(0..100) < percent
    }

    fn random_duration(&self, max: Duration) -> Duration {
        max.mul_f64(self.rng.lock().unwrap().random_range(0.0..1.0))
    }

    /// Simulates sending a request or a response: waits for the latency, then fails if the provider is down.
    async fn simulate_network(&self) -> Result<(), ProviderError> {
        let max = self.faults().delay;
        if !max.is_zero() {
            sleep(self.random_duration(max)).await;
        }
        match self.faults().is_down {
            true => Err(unreachable_error("provider is down")),
            false => Ok(()),
        }
    }
}

fn unreachable_error(reason: &str) -> ProviderError {
    ProviderError::Unreachable {
        what: "zone".into(),
        reason: reason.into(),
    }
}

fn throttled_error(reason: &str) -> ProviderError {
    ProviderError::Throttled {
        what: "zone".into(),
        reason: reason.into(),
    }
}

#[async_trait]
impl Provider for FaultyClient {
    fn zone(&self) -> &str {
        "Z1"
    }

    async fn records(&self) -> Result<Vec<RecordSet>, ProviderError> {
        self.calls.lock().unwrap().push("records");
        self.simulate_network().await?;
        if self.occurs_with_probability(self.faults().throttled_percent) {
            return Err(throttled_error("rate exceeded"));
        }
        if self.faults().are_reads_down {
            return Err(unreachable_error("reads are down"));
        }
        let records = self.zone.records();
        self.simulate_network().await?;
        Ok(records)
    }

    async fn records_at(&self, names: &BTreeSet<String>) -> Result<ZoneExcerpt, ProviderError> {
        self.calls.lock().unwrap().push("records_at");
        let mut sets = self.zone.records();
        sets.retain(|set| names.contains(&set.key.name));
        Ok(ZoneExcerpt {
            sets,
            is_complete: false,
        })
    }

    async fn change(&self, batch: &[Change]) -> Result<ChangeId, ProviderError> {
        self.calls.lock().unwrap().push("change");
        let faults = self.faults();
        if self.occurs_with_probability(faults.stall_percent) {
            sleep(self.random_duration(Duration::from_secs(90))).await;
        }
        self.simulate_network().await?;
        if self.occurs_with_probability(faults.throttled_percent) {
            return Err(throttled_error("rate exceeded"));
        }
        if self.occurs_with_probability(faults.late_percent) {
            let (zone, batch) = (self.zone.clone(), batch.to_vec());
            let apply_delay = self.random_duration(Duration::from_secs(40));
            tokio::spawn(async move {
                sleep(apply_delay).await;
                // The caller has already received an error, so there is nobody to tell if the zone rejects the batch.
                let _ = zone.state().apply(&batch);
            });
            return Err(unreachable_error(
                "no response; the change is applied later",
            ));
        }
        self.zone.state().submit(batch, faults.busy_period)?;
        if self.occurs_with_probability(faults.lost_percent) {
            return Err(unreachable_error("no response"));
        }
        self.simulate_network().await?;
        Ok(ChangeId(format!("C{}", self.zone.write_count())))
    }

    async fn status(&self, _: &ChangeId) -> Result<ChangeStatus, ProviderError> {
        self.calls.lock().unwrap().push("status");
        self.simulate_network().await?;
        Ok(ChangeStatus::InSync)
    }

    async fn sync_checks(
        &self,
        _: &FleetName,
        desired: &[DesiredCheck],
    ) -> Result<CheckSyncResult, ProviderError> {
        self.calls.lock().unwrap().push("sync_checks");
        if self.faults().are_checks_denied {
            return Err(ProviderError::Denied {
                what: "checks".into(),
                reason: "AccessDenied".into(),
            });
        }
        let key_and_id = |check: &DesiredCheck| (check.key.clone(), format!("id of {}", check.key));
        Ok(CheckSyncResult {
            ids: desired.iter().map(key_and_id).collect(),
            ..CheckSyncResult::default()
        })
    }

    async fn prune_checks(&self, _: &FleetName, _: &BTreeSet<String>) -> Result<(), ProviderError> {
        self.calls.lock().unwrap().push("prune_checks");
        Ok(())
    }

    fn max_changes(&self) -> usize {
        1000
    }

    fn max_characters(&self) -> usize {
        32_000
    }
}

/// Resolves every zone name to the same client.
pub(crate) struct SingleZone(pub(crate) Arc<FaultyClient>);

#[async_trait]
impl ZoneLookup for SingleZone {
    async fn open(&self, _: &DnsProvider, _: &str) -> Result<Arc<dyn Provider>, ProviderError> {
        Ok(self.0.clone())
    }
}
