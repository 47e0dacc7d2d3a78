//! The control loop of one DNS zone. Each *round* reads the zone, decides what to change, and writes the changes.
//!
//! A name's *ownership record* is a TXT record that identifies the leader that last wrote the name. That leader holds a
//! *lease* on the name, and renews the lease by rewriting the ownership record. A *rival* is any other leader, for
//! example on the other side of a partition.
//!
//! Changes are sent to the DNS provider in *batches*. The provider accepts or rejects each batch as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hafleet_kit::Backoff;
use hafleet_model::spec::PublishedName;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use tokio::time::Instant;

use super::PublicationInput;
use super::checks::CheckReconciler;
use super::clients::ZoneClients;
use super::decide::{Action, Decision, DecisionContext, Decisions};
use super::name_state::{Isolation, NameState};
use super::read_back::LastRead;
use super::retry::RetryState;
use crate::lease::{Lease, renewal_interval};
use crate::plan;
use crate::provider::{ChangeId, ChangeStatus, Provider, ProviderError};
use crate::record::RecordSet;

/// The interval between full reads of a zone, chosen so that external changes are detected within a minute.
const FULL_READ_INTERVAL: Duration = Duration::from_secs(55);

/// The minimum delay between two rounds of a zone. A round that leaves changes pending is repeated after this delay.
const MIN_ROUND_DELAY: Duration = Duration::from_millis(500);

/// The maximum number of times that one round decides and writes. A rejected batch needs extra passes: one to retry its
/// removals, and another to retry its other changes.
const MAX_PASSES: usize = 4;

/// The time after which a round leaves all writes but removals to the next round. A round cannot notice that another
/// node has failed, so a long round would delay that node's removal.
const WRITE_TIME_LIMIT: Duration = Duration::from_secs(1);

pub(super) struct ZoneReconciler {
    pub(super) clients: ZoneClients,
    /// The record sets from the last read, with this leader's later writes applied. `None` while the zone's state is
    /// unknown.
    pub(super) records: Option<Vec<RecordSet>>,
    /// The start of the last full read.
    full_read_at: Option<Instant>,
    /// The result of the last read, of either the whole zone or individual names. Unlike `records`, it does not include
    /// this leader's later writes. Status output shows this result.
    pub(super) last_read: Option<LastRead>,
    /// The time since which at least one fleet member has been unreachable, or `None` if all members are reachable.
    pub(super) degraded_since: Option<Instant>,
    /// The longest remaining lease that a rival holds in any zone. Set only if this leader has no quorum. This leader
    /// then takes over no name until that lease has expired.
    pub(super) rival_lease: Option<Duration>,
    pub(super) name_states: BTreeMap<String, NameState>,
    /// The names whose records an operator has deleted. They stay unpublished until an operator adopts them again.
    pub(super) released: BTreeSet<String>,
    pub(super) retry: RetryState,
    pub(super) propagating: PropagatingChanges,
    pub(super) decisions: Decisions,
    /// The provider identities (credentials) whose writes succeeded in this round.
    pub(super) authorized_identities: BTreeSet<String>,
    /// Whether the round left changes pending, because of a concurrent writer, a rejected batch or a time limit.
    pub(super) is_unfinished: bool,
    /// Manages the provider's health checks for this zone.
    pub(super) checks: CheckReconciler,
    rng: StdRng,
}

impl ZoneReconciler {
    pub(super) fn new(provider: Arc<dyn Provider>, rng: StdRng) -> Self {
        Self {
            clients: ZoneClients::new(provider),
            records: None,
            full_read_at: None,
            last_read: None,
            degraded_since: None,
            rival_lease: None,
            name_states: BTreeMap::new(),
            released: BTreeSet::new(),
            retry: RetryState::default(),
            propagating: PropagatingChanges::default(),
            decisions: Decisions::default(),
            authorized_identities: BTreeSet::new(),
            is_unfinished: false,
            checks: CheckReconciler::default(),
            rng,
        }
    }

    /// Runs one round unless the zone is backing off. An error starts a backoff and is stored in `retry`.
    ///
    /// `spec_names` are the names that the spec publishes in this zone. If the fleet owns any other name in the zone,
    /// the round deletes that name.
    ///
    /// `all_zones_resolved` means that the provider's ID is known for every zone in the spec. If it is false,
    /// `spec_names` may be incomplete, so the round deletes no name.
    pub(super) async fn run_round(
        &mut self,
        input: &PublicationInput,
        spec_names: &[PublishedName],
        all_zones_resolved: bool,
    ) {
        if self.retry.is_backing_off(Instant::now()) {
            return;
        }
        match self.reconcile(input, spec_names, all_zones_resolved).await {
            Ok(()) => {
                self.retry.reset();
                let provider = Arc::clone(self.provider());
                self.propagating
                    .poll_due(&*provider, &mut self.name_states)
                    .await;
            }
            Err(error) => self.back_off(&error),
        }
    }

    /// Reads the zone if a read is due, and returns the longest remaining lease of a rival in this zone. Writes no
    /// records.
    pub(super) async fn refresh_longest_rival_lease(
        &mut self,
        input: &PublicationInput,
        spec_names: &[PublishedName],
        all_zones_resolved: bool,
    ) -> Option<Duration> {
        let should_read = !self.retry.is_backing_off(Instant::now()) && self.is_read_due(input);
        if should_read && let Err(error) = self.read().await {
            self.back_off(&error);
        }
        // Clear `rival_lease` first. If it were set, `decide` would report `Lease::Wait` even for unleased names.
        self.rival_lease = None;
        self.decide(input, spec_names, all_zones_resolved);
        let leases = self
            .decisions
            .names
            .iter()
            .filter_map(|decision| match decision.lease {
                Lease::Wait(remaining) => Some(remaining),
                // A rival with the same or a higher term wrote the name last. Assume that its full lease remains.
                Lease::Tied { .. } | Lease::Superseded { .. } => {
                    Some(input.publication.lease_ttl.duration())
                }
                Lease::Held | Lease::Free | Lease::Acquirable | Lease::Foreign { .. } => None,
            });
        leases.max()
    }

    /// Returns whether the provider last reported that the zone does not exist.
    pub(super) fn is_deleted(&self) -> bool {
        matches!(
            self.retry.last_failure(),
            Some((_, ProviderError::InvalidZone { .. }))
        )
    }

    /// Returns whether the fleet owned a name in the zone when `decide` last ran.
    pub(super) fn has_owned_names(&self, input: &PublicationInput) -> bool {
        let mut owners = self
            .decisions
            .names
            .iter()
            .filter_map(|decision| decision.current.ownership.as_ref());
        owners.any(|ownership| input.claimant.owns(ownership))
    }

    /// Returns the client that reads the zone. Individual names may be written through other clients.
    pub(super) fn provider(&self) -> &Arc<dyn Provider> {
        self.clients.reader()
    }

    pub(super) fn back_off(&mut self, error: &ProviderError) {
        tracing::warn!(zone = self.provider().zone(), %error, "DNS updates are paused");
        let jitter = self.jitter();
        self.retry.record_failure(error, jitter);
    }

    pub(super) fn jitter(&mut self) -> f64 {
        self.rng.random_range(0.0..1.0)
    }

    pub(super) fn nonce(&mut self) -> u64 {
        self.rng.next_u64()
    }

    async fn reconcile(
        &mut self,
        input: &PublicationInput,
        spec_names: &[PublishedName],
        all_zones_resolved: bool,
    ) -> Result<(), ProviderError> {
        self.authorized_identities.clear();
        let is_degraded = input.nodes.values().any(|node| !node.is_live);
        self.degraded_since = is_degraded.then(|| self.degraded_since.unwrap_or_else(Instant::now));
        self.is_unfinished = false;

        let is_read_due = self.is_read_due(input);
        if is_read_due {
            self.read().await?;
        }
        self.decide(input, spec_names, all_zones_resolved);
        // Before replacing another writer's ownership record, read the zone, because the cached copy may be stale.
        if !is_read_due && self.depends_on_other_writer() {
            self.read().await?;
            self.decide(input, spec_names, all_zones_resolved);
        }
        // A background task creates and updates the health checks. Its result can change the decisions.
        let has_check_task_finished = self.checks.collect_result();
        if has_check_task_finished {
            self.decide(input, spec_names, all_zones_resolved);
        }
        self.checks.detect_inherited_checks(&self.decisions);

        let deadline = Instant::now() + WRITE_TIME_LIMIT;
        for _ in 0..MAX_PASSES {
            let mut pending = self.decisions.names.clone();
            pending.retain(|decision| decision.action != Action::Skip);
            if pending.is_empty() {
                break;
            }
            if Instant::now() >= deadline && !pending.iter().any(Decision::is_removal) {
                self.is_unfinished = true;
                break;
            }
            self.write(input, pending, deadline).await?;
            // Decide again, to update the status and to find the changes for the next pass.
            self.decide(input, spec_names, all_zones_resolved);
        }

        // The *read-back* reads the names again for the status output. It runs last, because writes are more urgent.
        if self
            .next_read_back_at(input)
            .is_some_and(|at| at <= Instant::now())
        {
            self.read_back().await?;
            self.decide(input, spec_names, all_zones_resolved);
            let mut decisions = self.decisions.names.iter();
            self.is_unfinished |= decisions.any(|decision| decision.action != Action::Skip);
        }
        let provider = Arc::clone(self.provider());
        let fleet = &input.claimant.fleet;
        self.checks
            .spawn_if_needed(&provider, fleet, &self.decisions);
        Ok(())
    }

    /// Reads the entire zone. If the response to a write was lost, this read shows whether the write was applied.
    pub(super) async fn read(&mut self) -> Result<(), ProviderError> {
        let started = Instant::now();
        let records = self.clients.records().await;
        if records.is_err() {
            self.records = None;
        }
        let records = records?;
        self.full_read_at = Some(started);
        self.record_read(records, started);
        Ok(())
    }

    /// Caches the result of a read that began at `started`. Also confirms writes whose response was lost, if `records`
    /// show that they were applied.
    pub(super) fn record_read(&mut self, records: Vec<RecordSet>, started: Instant) {
        for (name, state) in &mut self.name_states {
            let current = plan::current_records(name, &records);
            let is_write_confirmed =
                state.observe_and_confirm_write(current.ownership.as_ref(), started);
            if is_write_confirmed {
                // Polling a change's propagation needs the change ID, which was in the lost response.
                state.record_change(None);
            }
        }
        self.last_read = Some(LastRead {
            records: records.clone(),
            at: started,
            wall_time: SystemTime::now(),
            is_outdated: false,
        });
        self.records = Some(records);
    }

    /// Recomputes `decisions` from the cached records and updates `name_states` to match. Does nothing without cached
    /// records.
    pub(super) fn decide(
        &mut self,
        input: &PublicationInput,
        spec_names: &[PublishedName],
        all_zones_resolved: bool,
    ) {
        let Some(records) = &self.records else {
            return;
        };
        let highest_term_ownership =
            plan::highest_ownership(|ownership| input.claimant.owns(ownership), records);
        let mut decisions = DecisionContext {
            input,
            spec_names,
            all_zones_resolved,
            zone_id: self.provider().zone(),
            capacity: self.provider().capacity(),
            records,
            highest_ownership: highest_term_ownership.as_ref(),
            rival_lease: self.rival_lease,
            name_states: &self.name_states,
            released: &self.released,
            check_ids: self.checks.ids(),
            checks_error: self.checks.error(),
            now: Instant::now(),
        }
        .decide();

        self.update_name_states(&decisions);
        for decision in &mut decisions.names {
            if let Some(spec_zone) = &decision.spec_zone {
                let client = self.clients.for_zone(spec_zone);
                decision.held_back.extend(client.denial(Instant::now()));
            }
        }
        self.decisions = decisions;
    }

    /// Keeps exactly one `NameState` for each name in `decisions`.
    fn update_name_states(&mut self, decisions: &Decisions) {
        let read_at = self.full_read_at.unwrap_or_else(Instant::now);
        let decided_names: BTreeSet<_> = decisions
            .names
            .iter()
            .map(|decision| decision.name.clone())
            .collect();
        self.name_states
            .retain(|name, _| decided_names.contains(name));
        for decision in &decisions.names {
            let is_new = !self.name_states.contains_key(&decision.name);
            let state = self.name_states.entry(decision.name.clone()).or_default();
            if is_new {
                // Start timing the lease of the name's last writer. The result is ignored, because a new `NameState`
                // has no write to confirm.
                state.observe_and_confirm_write(decision.current.ownership.as_ref(), read_at);
            }
            // A rejection may have isolated the name. Let the name share batches again once it has nothing left to
            // write or retry.
            if decision.action == Action::Skip && !state.has_rejection(Instant::now()) {
                state.isolation = Isolation::ShareAll;
            }
        }
    }

    fn is_read_due(&self, input: &PublicationInput) -> bool {
        self.records.is_none()
            || self
                .next_read_at(input)
                .is_none_or(|at| Instant::now() >= at)
    }

    /// Returns when the next full read is due: after the regular interval, or earlier if a rival's lease may expire.
    /// Returns `None` if the zone has never been read.
    fn next_read_at(&self, input: &PublicationInput) -> Option<Instant> {
        let lease_ttl = input.publication.lease_ttl.duration();
        let waiting = self
            .decisions
            .names
            .iter()
            .filter(|decision| matches!(decision.lease, Lease::Wait(_)));
        let expiries = waiting.filter_map(|decision| {
            let state = self.name_states.get(&decision.name)?;
            state.lease_expiry(lease_ttl)
        });
        let read_at = self.full_read_at?;
        let mut expiries = expiries.peekable();
        // Read more often while waiting for a rival's lease to expire. This leader times the lease from the read that
        // first shows the rival's last write, so infrequent reads would prolong the wait.
        let is_waiting_for_lease = expiries.peek().is_some();
        let interval = match is_waiting_for_lease {
            true => FULL_READ_INTERVAL.min(lease_ttl / 4),
            false => FULL_READ_INTERVAL,
        };
        // An expiry before the last read needs no further read, because the last read has already checked that lease.
        let expiries = expiries.filter(|at| *at > read_at);
        expiries.chain([read_at + interval]).min()
    }

    /// Returns whether this leader is about to write a name that it was not the last to write.
    fn depends_on_other_writer(&self) -> bool {
        self.decisions.names.iter().any(|decision| {
            let state = self.name_states.get(&decision.name);
            let is_ours =
                state.is_some_and(|state| state.is_last_write(decision.current.ownership.as_ref()));
            decision.action != Action::Skip && !is_ours
        })
    }

    pub(super) fn next_round_at(&self, input: &PublicationInput) -> Instant {
        let now = Instant::now();
        if let Some((retry_at, _)) = self.retry.last_failure().filter(|(at, _)| *at > now) {
            return retry_at;
        }
        if self.is_unfinished {
            return now + MIN_ROUND_DELAY;
        }

        let renew_after = renewal_interval(input.publication.lease_ttl.duration());
        let held_names = self
            .decisions
            .names
            .iter()
            .filter(|decision| decision.lease == Lease::Held)
            .filter_map(|decision| self.name_states.get(&decision.name));
        let write_times = held_names
            .filter(|state| !state.are_ownership_writes_suspended(now))
            .filter_map(NameState::last_write_at);
        let renewals = write_times.map(|written_at| written_at + renew_after);
        let deadlines = renewals
            .chain(self.checks.next_poll_at(now))
            .chain(self.next_read_at(input))
            .chain(self.next_read_back_at(input))
            .chain(self.propagating.next_poll_at());
        deadlines
            .min()
            .map_or(now + MIN_ROUND_DELAY, |at| at.max(now + MIN_ROUND_DELAY))
    }
}

/// The delay before a change's propagation status is first polled. Route 53 usually propagates a change within a minute
/// (Amazon Route 53 API Reference, `ChangeResourceRecordSets`).
const INITIAL_POLL_DELAY: Duration = Duration::from_secs(2);

const MAX_POLL_DELAY: Duration = Duration::from_secs(16);

/// The number of polls after which a change is no longer tracked.
const MAX_POLLS: u32 = 40;

/// The accepted changes of a zone that have not yet propagated to all name servers.
#[derive(Debug, Default)]
pub(super) struct PropagatingChanges {
    changes: Vec<PropagatingChange>,
}

#[derive(Debug)]
struct PropagatingChange {
    id: ChangeId,
    polls: u32,
    is_in_sync: bool,
    next_poll_at: Instant,
}

impl PropagatingChanges {
    pub(super) fn track(&mut self, id: ChangeId) {
        self.changes.push(PropagatingChange {
            id,
            polls: 0,
            is_in_sync: false,
            next_poll_at: Instant::now() + INITIAL_POLL_DELAY,
        });
    }

    /// Polls the status of the changes that are due. Failed polls are retried later.
    pub(super) async fn poll_due(
        &mut self,
        provider: &dyn Provider,
        name_states: &mut BTreeMap<String, NameState>,
    ) {
        // Stop tracking changes that later changes to the same names have superseded.
        self.changes.retain(|change| {
            name_states
                .values()
                .any(|state| state.is_polling_change(&change.id))
        });
        let now = Instant::now();
        for change in self
            .changes
            .iter_mut()
            .filter(|change| change.next_poll_at <= now)
        {
            let result = provider.status(&change.id).await;
            change.polls += 1;
            change.next_poll_at = Instant::now()
                + Backoff::new(INITIAL_POLL_DELAY, MAX_POLL_DELAY).delay(change.polls);
            if let Ok(status) = result {
                for state in name_states.values_mut() {
                    state.record_status(&change.id, status);
                }
                change.is_in_sync = status == ChangeStatus::InSync;
            }
        }
        self.changes
            .retain(|change| !change.is_in_sync && change.polls < MAX_POLLS);
    }

    pub(super) fn next_poll_at(&self) -> Option<Instant> {
        self.changes.iter().map(|change| change.next_poll_at).min()
    }
}
