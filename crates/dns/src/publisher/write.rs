//! Sends batches of DNS changes, and finds the DNS name that causes a batch to be rejected.
//!
//! Each name has an *ownership record*, a TXT record that identifies the name's last writer. Every change is *fenced*:
//! its batch also does a compare-and-swap on the ownership record, so the batch fails if another leader wrote first.
//!
//! Normally, many names share a batch. One invalid change fails the whole batch, so the names in a rejected batch are
//! *isolated* from each other in two stages:
//!
//! 1. Only their *removals*, the changes that just unpublish nodes, still share a batch. That batch is sent first. All
//!    other changes are sent in one batch per name.
//! 2. If the batch of removals is rejected too, the removals are also sent in one batch per name.
//!
//! A failed batch is not stored for a retry. Instead, the reconciler plans again from the current records.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::PublicationInput;
use super::decide::{Action, Decision};
use super::name_state::Isolation;
use super::reconciler::ZoneReconciler;
use crate::fence::Ownership;
use crate::lease::Claimant;
use crate::plan::{self, NameChanges};
use crate::provider::{Change, ChangeId, Provider, ProviderError};
use crate::record::RecordData;

/// The delay before rejected records are sent again. If the desired records change, they are sent without this delay.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(300);

/// The delay before a rejected removal is retried. It is shorter, because a removal cannot contain an invalid value.
const REJECTED_REMOVAL_RETRY_DELAY: Duration = Duration::from_secs(30);

/// One attempt to write the fenced changes of one name. Each attempt puts a unique nonce in the ownership record.
struct Attempt {
    decision: Decision,
    fenced: NameChanges,
    /// The new ownership record, or `None` if the write *releases* the name by deleting its records.
    next_ownership: Option<Ownership>,
}

impl Borrow<NameChanges> for Attempt {
    fn borrow(&self) -> &NameChanges {
        &self.fenced
    }
}

#[derive(PartialEq, Eq)]
enum NextStep {
    SendNextBatch,
    Replan,
}

impl ZoneReconciler {
    /// Executes `decisions`, grouped by the provider client that the spec selects for each DNS name. A client's
    /// *identity* is the label of its credential, such as a TSIG key.
    ///
    /// After `deadline`, a client starts no single-name batch other than its first batch.
    pub(super) async fn write(
        &mut self,
        input: &PublicationInput,
        decisions: Vec<Decision>,
        deadline: Instant,
    ) -> Result<(), ProviderError> {
        self.is_unfinished = false;
        let mut by_client: BTreeMap<String, (Arc<dyn Provider>, Vec<Decision>)> = BTreeMap::new();
        for decision in decisions {
            let spec_zone = decision.spec_zone.as_ref();
            let provider = spec_zone.map_or(self.provider(), |spec_zone| {
                &self.clients.for_zone(spec_zone).provider
            });
            let (_, client_decisions) = by_client
                .entry(provider.identity().to_owned())
                .or_insert_with(|| (Arc::clone(provider), Vec::new()));
            client_decisions.push(decision);
        }

        for (identity, (provider, decisions)) in by_client {
            let now = Instant::now();
            let client = self.clients.by_identity(&identity);
            if client.is_some_and(|client| client.retry.is_backing_off(now)) {
                continue;
            }
            let result = self
                .write_with(&*provider, &input.claimant, decisions, deadline)
                .await;
            let jitter = self.jitter();
            let has_other_clients = !self.clients.has_single_client();
            match (result, self.clients.by_identity(&identity)) {
                (Ok(()), Some(client)) => client.retry.reset(),
                (Ok(()), None) => {}
                // This credential lacks permission. Back off only this client, so that the other clients can continue.
                (Err(error @ ProviderError::Denied { .. }), Some(client)) if has_other_clients => {
                    client.retry.record_failure(&error, jitter);
                }
                (Err(error), _) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sends `decisions` through one client. Sets `is_unfinished` if it stops before sending all of them.
    async fn write_with(
        &mut self,
        provider: &dyn Provider,
        claimant: &Claimant,
        decisions: Vec<Decision>,
        deadline: Instant,
    ) -> Result<(), ProviderError> {
        // The single-name batches that failed for lack of permission, as `(decision, error)`.
        let mut denied = Vec::new();
        let batches = self.build_batches(provider, claimant, decisions);
        for (index, batch) in batches.into_iter().enumerate() {
            let is_single_name = batch.len() == 1;
            if index > 0 && is_single_name && Instant::now() >= deadline {
                self.is_unfinished = true;
                break;
            }
            let result = self.send(provider, &batch).await;
            let next_step = match (result, batch.as_slice()) {
                (Ok(()), _) => {
                    self.authorized_identities
                        .insert(provider.identity().to_owned());
                    NextStep::SendNextBatch
                }
                (Err(ProviderError::Rejected { reason, .. }), _) => {
                    self.handle_rejection(&batch, reason).await?
                }
                // Permissions can be restricted to specific names, so the remaining names may still be writable.
                (Err(error @ ProviderError::Denied { .. }), [attempt]) => {
                    denied.push((attempt.decision.clone(), error));
                    NextStep::SendNextBatch
                }
                // The error does not show which name was denied, so isolate every name in the batch.
                (Err(ProviderError::Denied { .. }), _) => {
                    self.isolate(&batch);
                    NextStep::Replan
                }
                (Err(error), _) => return Err(error),
            };
            if next_step == NextStep::Replan {
                self.is_unfinished = true;
                break;
            }
        }

        for (decision, error) in denied {
            // If none of this client's writes succeeded in this round, assume that it may not write to the zone at all.
            if !self.authorized_identities.contains(provider.identity()) {
                return Err(error);
            }
            self.record_rejection(&decision, error.to_string());
        }
        Ok(())
    }

    /// Rereads the zone to learn why `batch` was rejected: either another writer changed the records, or one of the
    /// batch's names has an invalid change.
    async fn handle_rejection(
        &mut self,
        batch: &[Attempt],
        reason: String,
    ) -> Result<NextStep, ProviderError> {
        self.read().await?;
        let records = self.records.as_deref().unwrap_or_default();
        let is_unchanged = |attempt: &Attempt| {
            plan::current_records(&attempt.decision.name, records) == attempt.decision.current
        };
        if !batch.iter().all(is_unchanged) {
            // Another writer changed the records, so the remaining batches are outdated.
            return Ok(NextStep::Replan);
        }
        let [attempt] = batch else {
            self.isolate(batch);
            return Ok(NextStep::Replan);
        };
        self.record_rejection(&attempt.decision, reason);
        Ok(NextStep::SendNextBatch)
    }

    /// Moves the names in `batch` to the next stricter [`Isolation`]. The remaining batches must then be replanned.
    fn isolate(&mut self, batch: &[Attempt]) {
        for attempt in batch {
            let state = self.name_states.entry(attempt.decision.name.clone());
            state.or_default().isolation.escalate();
        }
    }

    /// Sends one batch. If an error leaves the outcome unknown, reads the zone to learn whether the batch was applied.
    async fn send(
        &mut self,
        provider: &dyn Provider,
        batch: &[Attempt],
    ) -> Result<(), ProviderError> {
        let changes = batch
            .iter()
            .flat_map(|attempt| attempt.fenced.changes.clone());
        let mut changes: Vec<_> = changes.collect();
        // Send deletions first and aliases last. Providers apply changes in order, and an alias needs its target.
        changes.sort_by_key(|change| match (change, &change.record().data) {
            (Change::Delete(_), _) => 0,
            (_, RecordData::Values { .. }) => 1,
            (_, RecordData::Alias { .. }) => 2,
        });
        // Remember each attempt before sending, so that a later read can recognise the write if the response is lost.
        for attempt in batch {
            let state = self
                .name_states
                .entry(attempt.decision.name.clone())
                .or_default();
            if let Some(next) = &attempt.next_ownership {
                state.record_attempt(attempt.decision.current.ownership.clone(), next.clone());
            }
        }

        let sent_at = Instant::now();
        // Empty the record cache while the request is pending. If this future is dropped, the outcome is unknown, and
        // the cache must not be used.
        let cached_records = self.records.take();
        match provider.change(&changes).await {
            Ok(id) => {
                self.records = cached_records.map(|records| plan::apply_changes(records, &changes));
                self.record_accepted_batch(batch, id, sent_at);
                Ok(())
            }
            Err(error) if error.is_indeterminate() => {
                if self.read().await.is_err() {
                    return Err(error);
                }
                let applied_count = self.record_applied_after_read(batch, sent_at);
                match applied_count == batch.len() {
                    true => Ok(()),
                    false => Err(error),
                }
            }
            Err(error) => {
                // The batch was not applied, so the cached records are still valid.
                self.records = cached_records;
                Err(error)
            }
        }
    }

    fn record_accepted_batch(&mut self, batch: &[Attempt], id: ChangeId, sent_at: Instant) {
        if let Some(last_read) = &mut self.last_read {
            let only_renews_leases = batch.iter().all(|attempt| attempt.decision.is_renewal());
            last_read.is_outdated |= !only_renews_leases;
        }
        let mut are_records_changed = false;
        for attempt in batch {
            are_records_changed |= self.record_applied(attempt, Some(&id), sent_at);
        }
        if are_records_changed {
            self.propagating.track(id);
        }
    }

    /// Registers each attempt in `batch` that was applied, according to the latest read. Returns how many were applied.
    fn record_applied_after_read(&mut self, batch: &[Attempt], sent_at: Instant) -> usize {
        // Each attempt has a unique nonce, so the ownership record shows whether the attempt was applied.
        let records = self.records.as_deref().unwrap_or_default();
        let is_applied = |attempt: &&Attempt| {
            plan::current_records(&attempt.decision.name, records).ownership
                == attempt.next_ownership
        };
        let applied: Vec<_> = batch.iter().filter(is_applied).collect();
        for attempt in &applied {
            self.record_applied(attempt, None, sent_at);
        }
        applied.len()
    }

    /// Registers a successful write to one name. Returns whether the write changed more than the ownership record.
    /// `id` is `None` if the provider's response was lost.
    fn record_applied(
        &mut self,
        attempt: &Attempt,
        id: Option<&ChangeId>,
        sent_at: Instant,
    ) -> bool {
        let Attempt {
            decision,
            next_ownership,
            ..
        } = attempt;
        let state = self.name_states.entry(decision.name.clone()).or_default();
        state.record_write(next_ownership.clone(), decision.resulting_sets(), sent_at);
        if let Action::Write {
            is_repair: true, ..
        } = decision.action
        {
            state.record_repair();
        }
        let is_release = next_ownership.is_none();
        let is_change = is_release || !decision.changes().is_empty();
        if is_change {
            state.record_change(id.cloned());
            let zone = self.provider().zone();
            tracing::info!(name = decision.name, zone, "published DNS records");
        }
        is_change
    }

    /// Registers that the provider rejected the change of one name, and delays the retry of that change.
    fn record_rejection(&mut self, decision: &Decision, reason: String) {
        let name = &decision.name;
        tracing::warn!(
            name,
            why = reason,
            "DNS change rejected; continuing with other names"
        );
        let (delay, rejected_sets) = match decision.is_removal() {
            true => (
                REJECTED_REMOVAL_RETRY_DELAY,
                decision.resulting_sets().unwrap_or_default(),
            ),
            false => (REJECTED_RETRY_DELAY, decision.desired.clone()),
        };
        // A record may have been rejected because its health check no longer exists, so sync the health checks again.
        if rejected_sets.iter().any(|set| set.health_check.is_some()) {
            self.checks.invalidate();
        }
        let until = Instant::now() + delay;
        let state = self.name_states.entry(name.clone()).or_default();
        let is_ownership_only = decision.changes().is_empty();
        if is_ownership_only {
            state.suspend_ownership_writes(until);
        }
        // After most rejections, the name can share a batch again, because its writes omit the rejected records until
        // the delay ends. A rejected removal or ownership-only write is different: the name's next write may fail in
        // the same way, so the name needs its own batch.
        state.isolation = if is_ownership_only || decision.is_removal() {
            Isolation::SeparateBatch
        } else {
            Isolation::ShareAll
        };
        state.record_rejection(rejected_sets, reason, until);
    }

    /// Packs `decisions` into as few batches as the provider's limits and the names' isolation allow. Returns the
    /// batches in the order to send them.
    fn build_batches(
        &mut self,
        provider: &dyn Provider,
        claimant: &Claimant,
        decisions: Vec<Decision>,
    ) -> Vec<Vec<Attempt>> {
        let (max_changes, max_characters) = (provider.max_changes(), provider.max_characters());
        let mut attempts = Vec::new();
        for mut decision in decisions {
            // The changes within a removal are independent of each other. Those that do not fit in one batch can be
            // sent later.
            if let Action::Write {
                changes,
                is_removal: true,
                ..
            } = &mut decision.action
            {
                plan::truncate_to_batch(changes, max_changes, max_characters);
            }
            attempts.extend(self.prepare_attempt(decision, claimant));
        }
        // Send aliases last, so that their targets exist even if they are in separate batches.
        attempts.sort_by_key(|attempt| {
            let mut changes = attempt.fenced.changes.iter();
            changes.any(|change| matches!(change.record().data, RecordData::Alias { .. }))
        });

        let (mut removals, mut shared, mut isolated) = (Vec::new(), Vec::new(), Vec::new());
        for attempt in attempts {
            let state = self.name_states.get(&attempt.decision.name);
            match state.map_or(Isolation::ShareAll, |state| state.isolation) {
                Isolation::ShareAll => shared.push(attempt),
                Isolation::ShareRemovalsOnly if attempt.decision.is_removal() => {
                    removals.push(attempt);
                }
                _ => isolated.push(vec![attempt]),
            }
        }

        let mut ordered = Vec::new();
        for group in [removals, shared].into_iter().chain(isolated) {
            let (batches, too_large) = plan::pack_batches(group, max_changes, max_characters);
            ordered.extend(batches);
            for Attempt { decision, .. } in too_large {
                let name = decision.name.clone();
                self.record_rejection(
                    &decision,
                    plan::PlanError::BatchTooLarge { name }.to_string(),
                );
            }
        }
        ordered
    }

    /// Adds the compare-and-swap of the ownership record to a decision's changes.
    ///
    /// Returns `None` for `Action::Skip`, and for the release of a name that has records that the fleet does not own.
    fn prepare_attempt(&mut self, decision: Decision, claimant: &Claimant) -> Option<Attempt> {
        let Decision { name, current, .. } = &decision;
        let (fenced, next) = match &decision.action {
            Action::Skip => return None,
            Action::Release => (
                plan::release_changes(name, current, &claimant.fleet).ok()?,
                None,
            ),
            Action::Write { changes, .. } => {
                let next = self.next_ownership(current.ownership.as_ref(), claimant);
                let fenced = plan::with_fence(name, current, changes.clone(), &next);
                (fenced, Some(next))
            }
        };
        Some(Attempt {
            decision,
            fenced,
            next_ownership: next,
        })
    }

    pub(super) fn next_ownership(
        &mut self,
        current: Option<&Ownership>,
        claimant: &Claimant,
    ) -> Ownership {
        let nonce = self.nonce();
        let ca_fingerprint = claimant.ca_fingerprints.first().cloned();
        match current {
            Some(current) => Ownership {
                ca_fingerprint,
                ..current.successor(claimant.term, &claimant.node, nonce)
            },
            None => Ownership {
                fleet: claimant.fleet.clone(),
                term: claimant.term,
                leader: claimant.node.clone(),
                sequence: 1,
                nonce,
                ca_fingerprint,
            },
        }
    }
}
