//! One zone: read, decide, write, and what is remembered in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hafleet_kit::Backoff;
use hafleet_model::spec::PublishedName;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use tokio::time::Instant;

use super::PublicationInput;
use super::checks::CheckKeeper;
use super::clients::ZoneClients;
use super::decide::{Action, Decisions, Facts};
use super::memory::NameMemory;
use super::pause::Pause;
use super::read_back::LastRead;
use crate::lease::{Lease, renewal_interval};
use crate::plan;
use crate::provider::{ChangeId, ChangeStatus, Provider, ProviderError};
use crate::record::RecordSet;

/// How old the known state of a zone may become: drift is found within a minute.
const READ_EVERY: Duration = Duration::from_secs(55);

/// How soon a zone is looked at again that a round did not finish.
const SOON: Duration = Duration::from_millis(500);

/// How often one round decides and writes: after a batch that was refused, removals go before the rest.
const PASSES: usize = 4;

/// Keeps one zone.
pub(super) struct ZoneKeeper {
    pub(super) clients: ZoneClients,
    /// The zone's record sets, as last read, with the own writes since. None while that is not known.
    pub(super) records: Option<Vec<RecordSet>>,
    /// When the whole zone was last read.
    read_at: Option<Instant>,
    pub(super) last_read: Option<LastRead>,
    /// Since when a member has been unreachable.
    pub(super) degraded_since: Option<Instant>,
    /// The remaining time of another leader's lease on any of the fleet's names, in any zone, while this leader has no quorum.
    pub(super) rival_lease: Option<Duration>,
    pub(super) names: BTreeMap<String, NameMemory>,
    pub(super) given_up: BTreeSet<String>,
    pub(super) pause: Pause,
    pub(super) progress: Progress,
    pub(super) decisions: Decisions,
    /// The identities by which something was written in this round.
    pub(super) allowed: BTreeSet<String>,
    /// Whether the last writes were not all made: somebody else wrote in between, or a batch was refused.
    pub(super) is_unfinished: bool,
    pub(super) checks: CheckKeeper,
    rng: StdRng,
}

impl ZoneKeeper {
    pub(super) fn new(provider: Arc<dyn Provider>, rng: StdRng) -> Self {
        Self {
            clients: ZoneClients::new(provider),
            records: None,
            read_at: None,
            last_read: None,
            degraded_since: None,
            rival_lease: None,
            names: BTreeMap::new(),
            given_up: BTreeSet::new(),
            pause: Pause::default(),
            progress: Progress::default(),
            decisions: Decisions::default(),
            allowed: BTreeSet::new(),
            is_unfinished: false,
            checks: CheckKeeper::default(),
            rng,
        }
    }

    /// One round. What goes wrong is in the pause that follows.
    pub(super) async fn round(
        &mut self,
        input: &PublicationInput,
        goals: &[PublishedName],
        are_goals_whole: bool,
    ) {
        if self.pause.lasts(Instant::now()) {
            return;
        }
        match self.work(input, goals, are_goals_whole).await {
            Ok(()) => {
                self.pause.end();
                let provider = Arc::clone(self.provider());
                self.progress.ask(&*provider, &mut self.names).await;
            }
            Err(error) => self.pause(&error),
        }
    }

    /// Reads the zone if that is due, and returns the longest remaining lease of another leader. Writes nothing.
    pub(super) async fn longest_lease(
        &mut self,
        input: &PublicationInput,
        goals: &[PublishedName],
        are_goals_whole: bool,
    ) -> Option<Duration> {
        if !self.pause.lasts(Instant::now())
            && self.is_read_due(input)
            && let Err(error) = self.read().await
        {
            self.pause(&error);
        }
        self.rival_lease = None;
        self.decide(input, goals, are_goals_whole);
        let leases = self
            .decisions
            .names
            .iter()
            .filter_map(|decision| match decision.lease {
                Lease::Wait(remaining) => Some(remaining),
                Lease::Tied { .. } | Lease::Superseded { .. } => {
                    Some(input.publication.lease_ttl.duration())
                }
                Lease::Held | Lease::Free | Lease::Take | Lease::Foreign { .. } => None,
            });
        leases.max()
    }

    /// Returns whether the provider last reported that the zone does not exist.
    pub(super) fn is_deleted(&self) -> bool {
        matches!(self.pause.until(), Some((_, ProviderError::Zone { .. })))
    }

    /// Returns whether the fleet owned a name in the zone at the last decision.
    pub(super) fn has_owned_names(&self, input: &PublicationInput) -> bool {
        let mut owners = self
            .decisions
            .names
            .iter()
            .filter_map(|name| name.present.ownership.as_ref());
        owners.any(|ownership| input.claimant.owns(ownership))
    }

    /// The client that reads the zone as a whole.
    pub(super) fn provider(&self) -> &Arc<dyn Provider> {
        self.clients.reader()
    }

    pub(super) fn pause(&mut self, error: &ProviderError) {
        tracing::warn!(zone = self.provider().zone(), %error, "DNS updates are paused");
        let chance = self.chance();
        self.pause.begin(error, chance);
    }

    /// From 0 to 1, drawn anew.
    pub(super) fn chance(&mut self) -> f64 {
        self.rng.random_range(0.0..1.0)
    }

    /// Drawn for one try of one write.
    pub(super) fn nonce(&mut self) -> u64 {
        self.rng.next_u64()
    }

    async fn work(
        &mut self,
        input: &PublicationInput,
        goals: &[PublishedName],
        are_goals_whole: bool,
    ) -> Result<(), ProviderError> {
        self.allowed.clear();
        let is_degraded = input.nodes.values().any(|node| !node.is_live);
        self.degraded_since = is_degraded.then(|| self.degraded_since.unwrap_or_else(Instant::now));
        self.is_unfinished = false;
        let is_fresh = self.is_read_due(input);
        if is_fresh {
            self.read().await?;
        }
        self.decide(input, goals, are_goals_whole);
        if !is_fresh && self.rests_on_others() {
            self.read().await?;
            self.decide(input, goals, are_goals_whole);
        }
        if self.checks.look() {
            self.decide(input, goals, are_goals_whole);
        }
        self.checks.note(&self.decisions);
        for _ in 0..PASSES {
            let mut due = self.decisions.names.clone();
            due.retain(|decision| decision.action != Action::Rest);
            if due.is_empty() {
                break;
            }
            self.write(input, due).await?;
            // Statuses speak of what is there now; and what waited for removals can follow them.
            self.decide(input, goals, are_goals_whole);
        }
        // This comes after the writes, which are more urgent.
        if self
            .read_back_due(input)
            .is_some_and(|at| at <= Instant::now())
        {
            self.read_back().await?;
            self.decide(input, goals, are_goals_whole);
            let mut decisions = self.decisions.names.iter();
            self.is_unfinished |= decisions.any(|decision| decision.action != Action::Rest);
        }
        let provider = Arc::clone(self.provider());
        let fleet = &input.claimant.fleet;
        self.checks.go_on(&provider, fleet, &self.decisions);
        Ok(())
    }

    /// Reads the zone anew, and what became of writes whose answers were lost.
    pub(super) async fn read(&mut self) -> Result<(), ProviderError> {
        let started = Instant::now();
        let records = self.clients.records().await;
        let records = records.inspect_err(|_| self.records = None)?;
        self.read_at = Some(started);
        self.record_read(records, started);
        Ok(())
    }

    /// Records the result of a read that began at `started`.
    pub(super) fn record_read(&mut self, records: Vec<RecordSet>, started: Instant) {
        for (name, memory) in &mut self.names {
            let present = plan::present(name, &records);
            if memory.saw(present.ownership.as_ref(), started) {
                memory.changed(None);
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

    pub(super) fn decide(
        &mut self,
        input: &PublicationInput,
        goals: &[PublishedName],
        are_goals_whole: bool,
    ) {
        let Some(records) = &self.records else {
            return;
        };
        let highest = plan::highest(|found| input.claimant.owns(found), records);
        let mut decisions = Facts {
            input,
            goals,
            are_goals_whole,
            zone: self.provider().zone(),
            room: self.provider().room(),
            records,
            highest: highest.as_ref(),
            rival_lease: self.rival_lease,
            names: &self.names,
            given_up: &self.given_up,
            checks: self.checks.ids(),
            checks_error: self.checks.error(),
            now: Instant::now(),
        }
        .decide();
        let read_at = self.read_at.unwrap_or_else(Instant::now);
        let known: BTreeSet<_> = decisions
            .names
            .iter()
            .map(|decision| decision.name.clone())
            .collect();
        self.names.retain(|name, _| known.contains(name));
        for decision in &mut decisions.names {
            let is_new = !self.names.contains_key(&decision.name);
            let memory = self.names.entry(decision.name.clone()).or_default();
            if is_new {
                memory.saw(decision.present.ownership.as_ref(), read_at);
            }
            let now = Instant::now();
            if decision.action == Action::Rest && !memory.has_refusal(now) {
                memory.doubts = 0;
            }
            let client = decision
                .spec_zone
                .as_ref()
                .map(|spec_zone| self.clients.of(spec_zone));
            let refused = client.and_then(|client| client.refusal(now));
            decision.held_back.extend(refused);
        }
        self.decisions = decisions;
    }

    /// Whether the known state is too old, or a lease may have run out.
    fn is_read_due(&self, input: &PublicationInput) -> bool {
        self.records.is_none() || self.read_due(input).is_none_or(|at| Instant::now() >= at)
    }

    fn read_due(&self, input: &PublicationInput) -> Option<Instant> {
        let lease_ttl = input.publication.lease_ttl.duration();
        let waiting = self
            .decisions
            .names
            .iter()
            .filter(|decision| matches!(decision.lease, Lease::Wait(_)));
        let expiries = waiting.filter_map(|decision| {
            let memory = self.names.get(&decision.name)?;
            memory.expires(lease_ttl)
        });
        let read_at = self.read_at?;
        let mut expiries = expiries.peekable();
        // A leader that waits has to see early when the other one wrote last.
        let every = match expiries.peek() {
            Some(_) => READ_EVERY.min(lease_ttl / 4),
            None => READ_EVERY,
        };
        // An expiry that a read did not confirm was not the end of the lease.
        let expiries = expiries.filter(|at| *at > read_at);
        expiries.chain([read_at + every]).min()
    }

    /// Whether a write would replace an ownership record that is not known to be the own last one.
    fn rests_on_others(&self) -> bool {
        self.decisions.names.iter().any(|decision| {
            let memory = self.names.get(&decision.name);
            let is_ours =
                memory.is_some_and(|memory| memory.is_ours(decision.present.ownership.as_ref()));
            decision.action != Action::Rest && !is_ours
        })
    }

    /// When the next round is due for this zone.
    pub(super) fn due(&self, input: &PublicationInput) -> Instant {
        let now = Instant::now();
        if let Some((at, _)) = self.pause.until().filter(|(at, _)| *at > now) {
            return at;
        }
        if self.is_unfinished {
            return now + SOON;
        }
        let renewal = renewal_interval(input.publication.lease_ttl.duration());
        let held = self
            .decisions
            .names
            .iter()
            .filter(|decision| decision.lease == Lease::Held)
            .filter_map(|decision| self.names.get(&decision.name));
        let written = held
            .filter(|memory| !memory.is_barred(now))
            .filter_map(NameMemory::written);
        let renewals = written.map(|written| written + renewal);
        let all = renewals
            .chain(self.checks.due(now))
            .chain(self.read_due(input))
            .chain(self.read_back_due(input))
            .chain(self.progress.due());
        all.min().map_or(now + SOON, |at| at.max(now + SOON))
    }
}

/// The first time to ask; Route53 usually needs up to a minute (Amazon Route 53 API Reference, `ChangeResourceRecordSets`).
const FIRST: Duration = Duration::from_secs(2);

/// The longest time between two questions.
const LONGEST: Duration = Duration::from_secs(16);

/// After so many questions nobody asks any more.
const MOST: u32 = 40;

/// The changes of one zone that are under way.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pending: Vec<Pending>,
}

#[derive(Debug)]
struct Pending {
    id: ChangeId,
    asked: u32,
    next: Instant,
}

impl Progress {
    /// A change was accepted.
    pub(super) fn began(&mut self, id: ChangeId) {
        self.pending.push(Pending {
            id,
            asked: 0,
            next: Instant::now() + FIRST,
        });
    }

    /// Asks for those that are due. What cannot be asked is asked again later.
    pub(super) async fn ask(
        &mut self,
        provider: &dyn Provider,
        names: &mut BTreeMap<String, NameMemory>,
    ) {
        // A later change of the same names tells as much.
        self.pending
            .retain(|pending| names.values().any(|memory| memory.awaits(&pending.id)));
        let now = Instant::now();
        for pending in self
            .pending
            .iter_mut()
            .filter(|pending| pending.next <= now)
        {
            let answer = provider.status(&pending.id).await;
            pending.asked += 1;
            pending.next = Instant::now() + Backoff::new(FIRST, LONGEST).delay(pending.asked);
            if let Ok(status) = answer {
                for memory in names.values_mut() {
                    memory.learned(&pending.id, status);
                }
                if status == ChangeStatus::InSync {
                    pending.asked = MOST;
                }
            }
        }
        self.pending.retain(|pending| pending.asked < MOST);
    }

    /// When to ask next.
    pub(super) fn due(&self) -> Option<Instant> {
        self.pending.iter().map(|pending| pending.next).min()
    }
}
