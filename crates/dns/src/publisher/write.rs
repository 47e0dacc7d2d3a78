//! Sends fenced batches, and isolates the name that causes a batch to be rejected.
//!
//! Names share batches as long as the provider accepts them. After a rejection, the batch's names are isolated: their
//! removals are sent first in one batch, and then each remaining change separately. Every pass decides again from the
//! current records, so the rejected batch need not be stored.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::PublicationInput;
use super::decide::{Action, Decision};
use super::keeper::ZoneKeeper;
use crate::fence::Ownership;
use crate::lease::Claimant;
use crate::plan::{self, NameChanges};
use crate::provider::{Change, ChangeId, Provider, ProviderError};
use crate::record::RecordData;

/// The delay before rejected records are retried, unless the desired records change.
const REFUSED_FOR: Duration = Duration::from_secs(300);

/// The delay before a rejected removal is retried. It is shorter, because a removal cannot contain an invalid value.
const REMOVAL_REFUSED_FOR: Duration = Duration::from_secs(30);

/// The time limit for sending names one by one. The remaining names wait for fresh input, because another node may have
/// failed meanwhile.
const ALONE_FOR: Duration = Duration::from_secs(1);

/// The fenced changes for one name, with a nonce that is unique to this attempt.
struct Attempt {
    decision: Decision,
    changes: NameChanges,
    /// The ownership after the write, or `None` if the name is released.
    next: Option<Ownership>,
}

impl Borrow<NameChanges> for Attempt {
    fn borrow(&self) -> &NameChanges {
        &self.changes
    }
}

impl ZoneKeeper {
    /// Executes `decisions`, each through the client that the spec configures for its name.
    pub(super) async fn write(
        &mut self,
        input: &PublicationInput,
        decisions: Vec<Decision>,
    ) -> Result<(), ProviderError> {
        self.is_unfinished = false;
        let mut by_client: BTreeMap<String, (Arc<dyn Provider>, Vec<Decision>)> = BTreeMap::new();
        for decision in decisions {
            let spec_zone = decision.spec_zone.as_ref();
            let provider = spec_zone.map_or(self.provider(), |spec_zone| {
                &self.clients.of(spec_zone).provider
            });
            let group = by_client
                .entry(provider.identity().to_owned())
                .or_insert_with(|| (Arc::clone(provider), Vec::new()));
            group.1.push(decision);
        }
        for (identity, (provider, decisions)) in by_client {
            let now = Instant::now();
            let client = self.clients.named(&identity);
            if client.is_some_and(|client| client.pause.lasts(now)) {
                continue;
            }
            let result = self
                .write_through(&*provider, &input.claimant, decisions)
                .await;
            let jitter = self.chance();
            let has_others = !self.clients.is_only_one();
            match (result, self.clients.named(&identity)) {
                (Ok(()), Some(client)) => client.pause.end(),
                (Ok(()), None) => {}
                // A denied key must not block names that use other keys.
                (Err(error @ ProviderError::Refused { .. }), Some(client)) if has_others => {
                    client.pause.begin(&error, jitter);
                }
                (Err(error), _) => return Err(error),
            }
        }
        Ok(())
    }

    async fn write_through(
        &mut self,
        provider: &dyn Provider,
        claimant: &Claimant,
        decisions: Vec<Decision>,
    ) -> Result<(), ProviderError> {
        let deadline = Instant::now() + ALONE_FOR;
        let mut denied = Vec::new();
        for batch in self.batches(provider, claimant, decisions) {
            if batch.len() == 1 && Instant::now() >= deadline {
                self.is_unfinished = true;
                break;
            }
            let can_continue = match (self.send(provider, &batch).await, batch.as_slice()) {
                (Ok(()), _) => {
                    self.allowed.insert(provider.identity().to_owned());
                    true
                }
                (Err(ProviderError::Rejected { why: reason, .. }), _) => self.rejected(&batch, reason).await?,
                // Permissions can be restricted to specific names.
                (Err(error @ ProviderError::Refused { .. }), [attempt]) => {
                    denied.push((attempt.decision.clone(), error));
                    true
                }
                (Err(ProviderError::Refused { .. }), _) => self.doubt(&batch),
                (Err(error), _) => return Err(error),
            };
            if !can_continue {
                self.is_unfinished = true;
                break;
            }
        }
        for (decision, error) in denied {
            if !self.allowed.contains(provider.identity()) {
                return Err(error);
            }
            self.refuse(&decision, error.to_string());
        }
        Ok(())
    }

    /// Handles a rejected batch, which is caused by a concurrent writer or by one of its names. Returns whether the
    /// next batch can be sent without replanning.
    async fn rejected(&mut self, batch: &[Attempt], reason: String) -> Result<bool, ProviderError> {
        self.read().await?;
        let records = self.records.as_deref().unwrap_or_default();
        let is_unchanged =
            |attempt: &Attempt| plan::present(&attempt.decision.name, records) == attempt.decision.present;
        if !batch.iter().all(is_unchanged) {
            return Ok(false);
        }
        let [attempt] = batch else {
            return Ok(self.doubt(batch));
        };
        self.refuse(&attempt.decision, reason);
        Ok(true)
    }

    /// Raises the isolation level of the names in `batch`. Always returns `false`, because the remaining batches must
    /// be replanned.
    fn doubt(&mut self, batch: &[Attempt]) -> bool {
        for attempt in batch {
            let state = self.names.entry(attempt.decision.name.clone());
            state.or_default().doubts += 1;
        }
        false
    }

    /// Sends one batch. After an [indeterminate](ProviderError::is_indeterminate) error, reads the zone to learn
    /// whether the batch was applied.
    async fn send(
        &mut self,
        provider: &dyn Provider,
        batch: &[Attempt],
    ) -> Result<(), ProviderError> {
        let changes = batch.iter().flat_map(|attempt| attempt.changes.changes.clone());
        let mut changes: Vec<_> = changes.collect();
        // Providers apply changes in order, and an alias needs its target to exist.
        changes.sort_by_key(|change| match (change, &change.record().data) {
            (Change::Delete(_), _) => 0,
            (_, RecordData::Values { .. }) => 1,
            (_, RecordData::Alias { .. }) => 2,
        });
        for attempt in batch {
            let state = self.names.entry(attempt.decision.name.clone()).or_default();
            if let Some(next) = &attempt.next {
                state.tries(attempt.decision.present.ownership.clone(), next.clone());
            }
        }
        let sent_at = Instant::now();
        // The zone's state is unknown until the response arrives, and must stay unknown if this future is dropped.
        let records = self.records.take();
        match provider.change(&changes).await {
            Ok(id) => {
                self.records = records.map(|records| plan::after(records, &changes));
                if let Some(last_read) = &mut self.last_read {
                    last_read.is_outdated |= !batch.iter().all(|attempt| attempt.decision.is_renewal());
                }
                let mut are_records_changed = false;
                for attempt in batch {
                    are_records_changed |= self.applied(attempt, Some(&id), sent_at);
                }
                if are_records_changed {
                    self.progress.began(id);
                }
                Ok(())
            }
            Err(error) if error.leaves_open() => {
                if self.read().await.is_err() {
                    return Err(error);
                }
                let records = self.records.as_deref().unwrap_or_default();
                let is_applied = |attempt: &&Attempt| {
                    plan::present(&attempt.decision.name, records).ownership == attempt.next
                };
                let applied: Vec<_> = batch.iter().filter(is_applied).collect();
                for attempt in &applied {
                    self.applied(attempt, None, sent_at);
                }
                match applied.len() == batch.len() {
                    true => Ok(()),
                    false => Err(error),
                }
            }
            Err(error) => {
                self.records = records;
                Err(error)
            }
        }
    }

    /// Records a successful write to one name. Returns whether it changed more than the ownership record.
    fn applied(&mut self, attempt: &Attempt, id: Option<&ChangeId>, sent_at: Instant) -> bool {
        let Attempt { decision, next, .. } = attempt;
        let state = self.names.entry(decision.name.clone()).or_default();
        state.wrote(next.clone(), decision.target(), sent_at);
        if let Action::Write {
            is_repair: true, ..
        } = decision.action
        {
            state.repaired();
        }
        let is_change = next.is_none() || !decision.changes().is_empty();
        if is_change {
            state.changed(id.cloned());
            let zone = self.provider().zone();
            tracing::info!(name = decision.name, zone, "published DNS records");
        }
        is_change
    }

    fn refuse(&mut self, decision: &Decision, reason: String) {
        let name = &decision.name;
        tracing::warn!(name, why = reason, "DNS change rejected; continuing with other names");
        let (delay, target) = match decision.is_removal() {
            true => (REMOVAL_REFUSED_FOR, decision.target().unwrap_or_default()),
            false => (REFUSED_FOR, decision.wanted.clone()),
        };
        if target.iter().any(|set| set.health_check.is_some()) {
            self.checks.doubt();
        }
        let until = Instant::now() + delay;
        let state = self.names.entry(name.clone()).or_default();
        let is_ownership_only = decision.changes().is_empty();
        if is_ownership_only {
            state.bar(until);
        }
        // A removal or renewal will be retried unchanged, so keep it isolated from other names.
        state.doubts = if is_ownership_only || decision.is_removal() {
            2
        } else {
            0
        };
        state.refuse(target, reason, until);
    }

    /// Returns the batches to send, in order, using as few as the provider's limits and the names' isolation levels
    /// allow.
    fn batches(
        &mut self,
        provider: &dyn Provider,
        claimant: &Claimant,
        decisions: Vec<Decision>,
    ) -> Vec<Vec<Attempt>> {
        let limits = (provider.max_changes(), provider.max_characters());
        let mut attempts = Vec::new();
        for mut decision in decisions {
            if let Action::Write {
                changes,
                is_removal: true,
                ..
            } = &mut decision.action
            {
                plan::fit(changes, limits.0, limits.1);
            }
            attempts.extend(self.attempt(decision, claimant));
        }
        // Send aliases last, so that their targets exist even if they are in separate batches.
        attempts.sort_by_key(|attempt| {
            let mut changes = attempt.changes.changes.iter();
            changes.any(|change| matches!(change.record().data, RecordData::Alias { .. }))
        });
        let (mut removals, mut shared, mut isolated) = (Vec::new(), Vec::new(), Vec::new());
        for attempt in attempts {
            let state = self.names.get(&attempt.decision.name);
            match state.map_or(0, |state| state.doubts) {
                0 => shared.push(attempt),
                1 if attempt.decision.is_removal() => removals.push(attempt),
                _ => isolated.push(vec![attempt]),
            }
        }
        let mut ordered = Vec::new();
        for group in [removals, shared].into_iter().chain(isolated) {
            let (batches, too_large) = plan::batches(group, limits.0, limits.1);
            ordered.extend(batches);
            for Attempt { decision, .. } in too_large {
                let name = decision.name.clone();
                self.refuse(&decision, plan::Refusal::TooMany { name }.to_string());
            }
        }
        ordered
    }

    /// Adds the fence to a decision. Returns `None` if there is nothing to do, or if foreign records prevent a release.
    fn attempt(&mut self, decision: Decision, claimant: &Claimant) -> Option<Attempt> {
        let Decision { name, present: current, .. } = &decision;
        let (changes, next) = match &decision.action {
            Action::Rest => return None,
            Action::Release => (plan::released(name, current, &claimant.fleet).ok()?, None),
            Action::Write { changes, .. } => {
                let next = self.successor(current.ownership.as_ref(), claimant);
                let changes = plan::fenced(name, current, changes.clone(), &next);
                (changes, Some(next))
            }
        };
        Some(Attempt {
            decision,
            changes,
            next,
        })
    }

    /// Returns the ownership that replaces `current`, with a fresh nonce.
    pub(super) fn successor(
        &mut self,
        current: Option<&Ownership>,
        claimant: &Claimant,
    ) -> Ownership {
        let nonce = self.nonce();
        let ca_fingerprint = claimant.authorities.first().cloned();
        match current {
            Some(current) => Ownership {
                authority: ca_fingerprint,
                ..current.successor(claimant.term, &claimant.node, nonce)
            },
            None => Ownership {
                fleet: claimant.fleet.clone(),
                term: claimant.term,
                leader: claimant.node.clone(),
                sequence: 1,
                nonce,
                authority: ca_fingerprint,
            },
        }
    }
}
