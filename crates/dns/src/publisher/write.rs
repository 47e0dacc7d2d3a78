//! Writing behind the fence, in batches, and the search for the name at fault when a batch is not taken.
//!
//! Names go together as long as all is taken. The names of a batch that was refused go by themselves from then on: first the
//! removals among them, in one batch, then each other change alone. What is decided between two passes follows from what is
//! there by then, so that nothing has to be kept of the batch.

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

/// For how long a name whose records are not taken is left alone while it wants the same ones.
const REFUSED_FOR: Duration = Duration::from_secs(300);

/// The same of a removal, which has nothing in it that could be wrong.
const REMOVAL_REFUSED_FOR: Duration = Duration::from_secs(30);

/// For how long names are sent alone, one after the other. Those that are left wait for a look at the nodes: another may have
/// died.
const ALONE_FOR: Duration = Duration::from_secs(1);

/// One name of a batch, with the successor that was drawn for this batch alone.
struct Attempt {
    decision: Decision,
    changes: NameChanges,
    /// The ownership afterwards; none: the name is given up.
    next: Option<Ownership>,
}

impl Borrow<NameChanges> for Attempt {
    fn borrow(&self) -> &NameChanges {
        &self.changes
    }
}

impl ZoneKeeper {
    /// Sends what was decided, by the client that each name has.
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
            let all = by_client
                .entry(provider.identity().to_owned())
                .or_insert_with(|| (Arc::clone(provider), Vec::new()));
            all.1.push(decision);
        }
        for (identity, (provider, decisions)) in by_client {
            let now = Instant::now();
            let client = self.clients.named(&identity);
            if client.is_some_and(|client| client.pause.lasts(now)) {
                continue;
            }
            let written = self
                .write_through(&*provider, &input.claimant, decisions)
                .await;
            let chance = self.chance();
            let has_others = !self.clients.is_only_one();
            match (written, self.clients.named(&identity)) {
                (Ok(()), Some(client)) => client.pause.end(),
                (Ok(()), None) => {}
                // A key that may not do something keeps no other from it.
                (Err(error @ ProviderError::Refused { .. }), Some(client)) if has_others => {
                    client.pause.begin(&error, chance);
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
        let until = Instant::now() + ALONE_FOR;
        let mut denied = Vec::new();
        for batch in self.batches(provider, claimant, decisions) {
            if batch.len() == 1 && Instant::now() >= until {
                self.is_unfinished = true;
                break;
            }
            let goes_on = match (self.send(provider, &batch).await, batch.as_slice()) {
                (Ok(()), _) => {
                    self.allowed.insert(provider.identity().to_owned());
                    true
                }
                (Err(ProviderError::Rejected { why, .. }), _) => self.rejected(&batch, why).await?,
                // Permissions can be for some names alone.
                (Err(error @ ProviderError::Refused { .. }), [one]) => {
                    denied.push((one.decision.clone(), error));
                    true
                }
                (Err(ProviderError::Refused { .. }), _) => self.doubt(&batch),
                (Err(error), _) => return Err(error),
            };
            if !goes_on {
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

    /// A batch was not taken. Another writer may have come first; else one of its names is at fault. Says whether the next batch
    /// can follow before all is decided anew.
    async fn rejected(&mut self, batch: &[Attempt], why: String) -> Result<bool, ProviderError> {
        self.read().await?;
        let records = self.records.as_deref().unwrap_or_default();
        let is_as_before =
            |one: &Attempt| plan::present(&one.decision.name, records) == one.decision.present;
        if !batch.iter().all(is_as_before) {
            return Ok(false);
        }
        let [one] = batch else {
            return Ok(self.doubt(batch));
        };
        self.refuse(&one.decision, why);
        Ok(true)
    }

    /// Has the names of a batch go by themselves from now on.
    fn doubt(&mut self, batch: &[Attempt]) -> bool {
        for one in batch {
            let memory = self.names.entry(one.decision.name.clone());
            memory.or_default().doubts += 1;
        }
        false
    }

    /// Sends one batch. Only an error that [leaves it open](ProviderError::leaves_open) can mean that something of it was done.
    async fn send(
        &mut self,
        provider: &dyn Provider,
        batch: &[Attempt],
    ) -> Result<(), ProviderError> {
        let changes = batch.iter().flat_map(|one| one.changes.changes.clone());
        let mut changes: Vec<_> = changes.collect();
        // Changes are looked at in their order: an alias needs what it stands for.
        changes.sort_by_key(|change| match (change, &change.record().data) {
            (Change::Delete(_), _) => 0,
            (_, RecordData::Values { .. }) => 1,
            (_, RecordData::Alias { .. }) => 2,
        });
        for one in batch {
            let memory = self.names.entry(one.decision.name.clone()).or_default();
            if let Some(next) = &one.next {
                memory.tries(one.decision.present.ownership.clone(), next.clone());
            }
        }
        let sent = Instant::now();
        // Until the answer is here nobody knows what is there, also when nobody waits for it any more.
        let records = self.records.take();
        match provider.change(&changes).await {
            Ok(id) => {
                self.records = records.map(|records| plan::after(records, &changes));
                if let Some(last_read) = &mut self.last_read {
                    last_read.is_outdated |= !batch.iter().all(|one| one.decision.is_renewal());
                }
                let mut are_records_changed = false;
                for one in batch {
                    are_records_changed |= self.applied(one, Some(&id), sent);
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
                let is_applied = |one: &&Attempt| {
                    plan::present(&one.decision.name, records).ownership == one.next
                };
                let applied: Vec<_> = batch.iter().filter(is_applied).collect();
                for one in &applied {
                    self.applied(one, None, sent);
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

    /// Notes what was done at one name. Says whether more than ownership changed.
    fn applied(&mut self, one: &Attempt, id: Option<&ChangeId>, sent: Instant) -> bool {
        let Attempt { decision, next, .. } = one;
        let memory = self.names.entry(decision.name.clone()).or_default();
        memory.wrote(next.clone(), decision.target(), sent);
        if let Action::Write {
            is_repair: true, ..
        } = decision.action
        {
            memory.repaired();
        }
        let is_change = next.is_none() || !decision.changes().is_empty();
        if is_change {
            memory.changed(id.cloned());
            let zone = self.provider().zone();
            tracing::info!(name = decision.name, zone, "published DNS records");
        }
        is_change
    }

    fn refuse(&mut self, decision: &Decision, why: String) {
        let name = &decision.name;
        tracing::warn!(name, why, "DNS change rejected; continuing with other names");
        let (time, target) = match decision.is_removal() {
            true => (REMOVAL_REFUSED_FOR, decision.target().unwrap_or_default()),
            false => (REFUSED_FOR, decision.wanted.clone()),
        };
        if target.iter().any(|set| set.health_check.is_some()) {
            self.checks.doubt();
        }
        let until = Instant::now() + time;
        let memory = self.names.entry(name.clone()).or_default();
        let is_empty = decision.changes().is_empty();
        if is_empty {
            memory.bar(until);
        }
        // A removal and a renewal are the same the next time. They must not hold others up then.
        memory.doubts = if is_empty || decision.is_removal() {
            2
        } else {
            0
        };
        memory.refuse(target, why, until);
    }

    /// As few batches as the provider allows, in their order. Names in doubt go by themselves.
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
        // An alias that is alone in a batch needs what it stands for too.
        attempts.sort_by_key(|one| {
            let mut changes = one.changes.changes.iter();
            changes.any(|change| matches!(change.record().data, RecordData::Alias { .. }))
        });
        let (mut removals, mut together, mut alone) = (Vec::new(), Vec::new(), Vec::new());
        for one in attempts {
            let memory = self.names.get(&one.decision.name);
            match memory.map_or(0, |memory| memory.doubts) {
                0 => together.push(one),
                1 if one.decision.is_removal() => removals.push(one),
                _ => alone.push(vec![one]),
            }
        }
        let mut all = Vec::new();
        for group in [removals, together].into_iter().chain(alone) {
            let (batches, too_large) = plan::batches(group, limits.0, limits.1);
            all.extend(batches);
            for Attempt { decision, .. } in too_large {
                let name = decision.name.clone();
                self.refuse(&decision, plan::Refusal::TooMany { name }.to_string());
            }
        }
        all
    }

    /// None where records of others came in between.
    fn attempt(&mut self, decision: Decision, claimant: &Claimant) -> Option<Attempt> {
        let Decision { name, present, .. } = &decision;
        let (changes, next) = match &decision.action {
            Action::Rest => return None,
            Action::Release => (plan::released(name, present, &claimant.fleet).ok()?, None),
            Action::Write { changes, .. } => {
                let next = self.successor(present.ownership.as_ref(), claimant);
                let changes = plan::fenced(name, present, changes.clone(), &next);
                (changes, Some(next))
            }
        };
        Some(Attempt {
            decision,
            changes,
            next,
        })
    }

    /// The successor of `present`, drawn anew at each call.
    pub(super) fn successor(
        &mut self,
        present: Option<&Ownership>,
        claimant: &Claimant,
    ) -> Ownership {
        let nonce = self.nonce();
        let authority = claimant.authorities.first().cloned();
        match present {
            Some(present) => Ownership {
                authority,
                ..present.successor(claimant.term, &claimant.node, nonce)
            },
            None => Ownership {
                fleet: claimant.fleet.clone(),
                term: claimant.term,
                leader: claimant.node.clone(),
                sequence: 1,
                nonce,
                authority,
            },
        }
    }
}
