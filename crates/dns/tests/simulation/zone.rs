//! An in-memory zone with Route 53's documented semantics (atomic batches and exact deletes), which checks invariants
//! on every applied batch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use hafleet_dns::checks::{Kept, WantedCheck};
use hafleet_dns::provider::{Change, ChangeId, ChangeStatus, Excerpt};
use hafleet_dns::record::{Policy, RecordKey};
use hafleet_dns::{Ownership, Provider, ProviderError, RecordData, RecordSet, RecordType, Zones};
use hafleet_model::spec::DnsProvider;
use hafleet_model::{FleetName, Term};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};

/// An address that the zone rejects.
pub(crate) const BAD: &str = "203.0.113.66";

/// The maximum number of sets per name and type, and of addresses per set (Amazon Route 53 Developer Guide, "Quotas").
const MOST: (usize, usize) = (100, 400);

/// A zone shared by all simulated leaders.
#[derive(Default)]
pub(crate) struct Zone {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    records: BTreeMap<RecordKey, RecordSet>,
    busy_until: Option<Instant>,
    owners: BTreeSet<String>,
    terms: BTreeMap<String, Term>,
    writes: Vec<String>,
    wrongs: Vec<String>,
    is_lax: bool,
    /// Names for which all writes are denied.
    denied: BTreeSet<String>,
}

impl Zone {
    /// Denies all further writes to `name`.
    pub(crate) fn deny(&self, name: &str) {
        self.state().denied.insert(name.to_owned());
    }

    /// Creates a zone that skips the preconditions of deletes and creates, which breaks the fence.
    pub(crate) fn lax() -> Self {
        let state = State {
            is_lax: true,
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

    /// Returns the parsed ownership record of `name`.
    pub(crate) fn owner(&self, name: &str) -> Option<Ownership> {
        let key = RecordKey::new(&Ownership::record_name(name), RecordType::Txt);
        let state = self.state();
        Ownership::read(state.records.get(&key)?).ok()
    }

    /// Writes a set directly, as an external program would.
    pub(crate) fn put(&self, set: RecordSet) {
        self.state().records.insert(set.key.clone(), set);
    }

    /// Returns the invariant violations so far.
    pub(crate) fn wrongs(&self) -> Vec<String> {
        self.state().wrongs.clone()
    }

    /// Returns the number of ownership records written so far.
    pub(crate) fn writes(&self) -> usize {
        self.state().writes.len()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl State {
    fn take(&mut self, batch: &[Change], busy: Duration) -> Result<(), ProviderError> {
        let now = Instant::now();
        if self.busy_until.is_some_and(|until| now < until) {
            return Err(throttled("PriorRequestNotComplete"));
        }
        let mut names = batch.iter().map(|change| &change.record().key.name);
        if let Some(name) = names.find(|name| self.denied.contains(*name)) {
            return Err(ProviderError::Refused {
                what: "zone".into(),
                why: format!("AccessDenied: {name}"),
            });
        }
        self.apply(batch).map_err(|reason| ProviderError::Rejected {
            what: "zone".into(),
            why: reason,
        })?;
        self.busy_until = Some(now + busy);
        Ok(())
    }

    fn apply(&mut self, batch: &[Change]) -> Result<(), String> {
        let mut updated = self.records.clone();
        for change in batch {
            let set = change.record();
            if matches!(&set.data, RecordData::Values { values, .. } if values.contains(BAD)) {
                return Err(format!("{} has an invalid value", set.key));
            }
            match change {
                Change::Delete(set) if !self.is_lax && updated.get(&set.key) != Some(set) => {
                    return Err(format!("{} does not match", set.key));
                }
                Change::Create(set) if !self.is_lax && updated.contains_key(&set.key) => {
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
        if !self.is_lax {
            batch
                .iter()
                .try_for_each(|change| fits(change.record(), &updated))?;
        }
        let before = std::mem::replace(&mut self.records, updated);
        self.witness(&before, batch);
        Ok(())
    }

    fn witness(&mut self, before: &BTreeMap<RecordKey, RecordSet>, batch: &[Change]) {
        for change in batch {
            let set = change.record();
            let Ok(ownership) = Ownership::read(set) else {
                continue;
            };
            let name = set.key.name.trim_start_matches("_hafleet.").to_owned();
            if matches!(change, Change::Delete(_)) {
                continue;
            }
            if !self.owners.insert(ownership.to_string()) {
                self.wrongs.push(format!("{name}: duplicate ownership {ownership}"));
            }
            let highest = self.terms.entry(name.clone()).or_default();
            if ownership.term < *highest {
                self.wrongs
                    .push(format!("{name}: {ownership} after term {}", highest.0));
            }
            *highest = ownership.term.max(*highest);
            let has_records = |records: &BTreeMap<RecordKey, RecordSet>| {
                let mut keys = records.keys();
                keys.any(|key| key.name == name)
            };
            if has_records(before) && !has_records(&self.records) {
                self.wrongs.push(format!("{name}: emptied by {ownership}"));
            }
            self.writes.push(format!("{name} {ownership}"));
        }
    }
}

/// Validates a changed set against the other records in the zone.
fn fits(changed: &RecordSet, updated: &BTreeMap<RecordKey, RecordSet>) -> Result<(), String> {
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
    if same_type.clone().count() > MOST.0 {
        return Err(format!("{key}: more than {} sets", MOST.0));
    }
    if same_type
        .clone()
        .any(|other| !other.policy.goes_with(&set.policy))
    {
        return Err(format!("{key} conflicts with another routing policy"));
    }
    if key.record_type == RecordType::Cname && same_name.len() > 1 {
        return Err(format!("{key} conflicts with other records"));
    }
    if set.policy == Policy::Primary && set.health_check.is_none() {
        return Err(format!("{key} has no health check"));
    }
    match &set.data {
        RecordData::Values { values, .. } if values.len() > MOST.1 => {
            Err(format!("{key} has more than {} values", MOST.1))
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
    /// Whether the provider is unreachable.
    pub(crate) is_down: bool,
    /// Whether reads fail while changes succeed.
    pub(crate) are_reads_down: bool,
    /// The probability that the response to an applied change is lost.
    pub(crate) lost: u8,
    /// The probability that a change gets no response and is applied later.
    pub(crate) late: u8,
    /// The probability that a call is throttled.
    pub(crate) throttled: u8,
    /// The probability that the leader stalls for up to 90 s between reading and writing.
    pub(crate) stalls: u8,
    /// The maximum latency in each direction.
    pub(crate) delay: Duration,
    /// Whether requests to sync health checks are denied.
    pub(crate) are_checks_refused: bool,
    /// The time after a change during which the zone throttles further changes.
    pub(crate) busy: Duration,
}

/// One leader's client for the zone, which injects faults and logs calls.
pub(crate) struct Access {
    zone: Arc<Zone>,
    faults: Mutex<Faults>,
    rng: Mutex<StdRng>,
    calls: Mutex<Vec<&'static str>>,
}

impl Access {
    pub(crate) fn new(zone: &Arc<Zone>, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            zone: zone.clone(),
            faults: Mutex::default(),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            calls: Mutex::default(),
        })
    }

    pub(crate) fn set(&self, faults: Faults) {
        *self.faults.lock().unwrap() = faults;
    }

    /// Returns and clears the call log.
    pub(crate) fn calls(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }

    fn faults(&self) -> Faults {
        *self.faults.lock().unwrap()
    }

    fn happens(&self, percent: u8) -> bool {
        self.rng.lock().unwrap().random_range(0..100) < percent
    }

    fn up_to(&self, max: Duration) -> Duration {
        max.mul_f64(self.rng.lock().unwrap().random_range(0.0..1.0))
    }

    async fn way(&self) -> Result<(), ProviderError> {
        let max = self.faults().delay;
        if !max.is_zero() {
            sleep(self.up_to(max)).await;
        }
        match self.faults().is_down {
            true => Err(unknown("provider is down")),
            false => Ok(()),
        }
    }
}

fn unknown(reason: &str) -> ProviderError {
    ProviderError::Unknown {
        what: "zone".into(),
        why: reason.into(),
    }
}

fn throttled(reason: &str) -> ProviderError {
    ProviderError::Throttled {
        what: "zone".into(),
        why: reason.into(),
    }
}

#[async_trait]
impl Provider for Access {
    fn zone(&self) -> &str {
        "Z1"
    }

    async fn records(&self) -> Result<Vec<RecordSet>, ProviderError> {
        self.calls.lock().unwrap().push("records");
        self.way().await?;
        if self.happens(self.faults().throttled) {
            return Err(throttled("rate exceeded"));
        }
        if self.faults().are_reads_down {
            return Err(unknown("reads are down"));
        }
        let records = self.zone.records();
        self.way().await?;
        Ok(records)
    }

    async fn records_at(&self, names: &BTreeSet<String>) -> Result<Excerpt, ProviderError> {
        self.calls.lock().unwrap().push("records_at");
        let mut sets = self.zone.records();
        sets.retain(|set| names.contains(&set.key.name));
        Ok(Excerpt {
            sets,
            is_whole: false,
        })
    }

    async fn change(&self, batch: &[Change]) -> Result<ChangeId, ProviderError> {
        self.calls.lock().unwrap().push("change");
        let faults = self.faults();
        if self.happens(faults.stalls) {
            sleep(self.up_to(Duration::from_secs(90))).await;
        }
        self.way().await?;
        if self.happens(faults.throttled) {
            return Err(throttled("rate exceeded"));
        }
        if self.happens(faults.late) {
            let (zone, batch) = (self.zone.clone(), batch.to_vec());
            let late = self.up_to(Duration::from_secs(40));
            tokio::spawn(async move {
                sleep(late).await;
                let _ = zone.state().apply(&batch);
            });
            return Err(unknown("no response; the change is applied later"));
        }
        self.zone.state().take(batch, faults.busy)?;
        if self.happens(faults.lost) {
            return Err(unknown("no response"));
        }
        self.way().await?;
        Ok(ChangeId(format!("C{}", self.zone.writes())))
    }

    async fn status(&self, _: &ChangeId) -> Result<ChangeStatus, ProviderError> {
        self.calls.lock().unwrap().push("status");
        self.way().await?;
        Ok(ChangeStatus::InSync)
    }

    async fn keep_checks(
        &self,
        _: &FleetName,
        desired: &[WantedCheck],
    ) -> Result<Kept, ProviderError> {
        self.calls.lock().unwrap().push("keep_checks");
        if self.faults().are_checks_refused {
            return Err(ProviderError::Refused {
                what: "checks".into(),
                why: "AccessDenied".into(),
            });
        }
        let id = |check: &WantedCheck| (check.key.clone(), format!("id of {}", check.key));
        Ok(Kept {
            ids: desired.iter().map(id).collect(),
            ..Kept::default()
        })
    }

    async fn drop_checks(&self, _: &FleetName, _: &BTreeSet<String>) -> Result<(), ProviderError> {
        self.calls.lock().unwrap().push("drop_checks");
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
pub(crate) struct OneZone(pub(crate) Arc<Access>);

#[async_trait]
impl Zones for OneZone {
    async fn open(&self, _: &DnsProvider, _: &str) -> Result<Arc<dyn Provider>, ProviderError> {
        Ok(self.0.clone())
    }
}
