//! Operators' requests: a plan, names taken over, names given up.

use std::collections::BTreeSet;

use hafleet_model::spec::PublishedName;

use super::decide::Action;
use super::memory::NameMemory;
use super::status::NamePlan;
use super::{PublicationInput, Publisher, SpecZone, ZoneKeeper};
use crate::lease::lease;
use crate::plan::{self, Present, Refusal};
use crate::provider::{Change, ProviderError};
use crate::record::normal;

/// Why an operator's wish was not done.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperateError {
    /// The spec has no such name, or its zone was not found.
    #[error("{name} is not a DNS name in the spec, or its zone was not found")]
    NoSuchName {
        /// The name.
        name: String,
    },
    /// Its records are such that nobody but their owner may change them.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Another leader or another fleet has it, or it has been there already.
    #[error("{name}: {why}")]
    NotOurs {
        /// The name.
        name: String,
        /// The leader or fleet that has it.
        why: String,
    },
    /// The provider did not do it. After an answer that was lost it may have.
    #[error(transparent)]
    Provider(#[from] ProviderError),
}

impl Publisher {
    /// The changes that a round would make now. All zones are read; nothing is written.
    ///
    /// # Errors
    /// When a zone cannot be read.
    pub async fn plan(&mut self, input: &PublicationInput) -> Result<Vec<NamePlan>, ProviderError> {
        let goals = self.prepare(input).await;
        let is_whole = self.is_whole();
        let nothing = Vec::new();
        let mut plans = Vec::new();
        for (zone, keeper) in &mut self.keepers {
            keeper.read().await?;
            keeper.decide(input, goals.get(zone).unwrap_or(&nothing), is_whole);
            for decision in &keeper.decisions.names {
                let changes = match &decision.action {
                    Action::Rest => Vec::new(),
                    Action::Write { changes, .. } => changes.clone(),
                    Action::Release => {
                        let sets = decision.present.sets.iter();
                        sets.cloned().map(Change::Delete).collect()
                    }
                };
                plans.push(NamePlan {
                    zone: zone.clone(),
                    name: decision.name.clone(),
                    changes,
                    held_back: decision.held_back.clone(),
                });
            }
        }
        Ok(plans)
    }

    /// Takes over a name whose records somebody else made: they get an ownership record, and the next round makes them be as
    /// wanted. Done in each zone in which the spec has the name.
    ///
    /// # Errors
    /// When the name is not in the spec, belongs to another fleet, or has records that are never touched.
    pub async fn adopt(
        &mut self,
        input: &PublicationInput,
        name: &str,
    ) -> Result<(), OperateError> {
        let name = normal(name);
        let goals = self.prepare(input).await;
        let mut is_found = false;
        for (zone, keeper) in &mut self.keepers {
            let goals = goals.get(zone).map(Vec::as_slice).unwrap_or_default();
            if goals.iter().any(|goal| has_name(goal, &name)) {
                is_found = true;
                keeper.adopt(input, goals, &name).await?;
            }
        }
        match is_found {
            true => Ok(()),
            false => Err(OperateError::NoSuchName { name }),
        }
    }

    /// Gives names up: their records go, and those of ownership. None named: all that the fleet has in the spec's zones. This
    /// publisher does not publish them again until they are adopted; a later leader does, unless the spec has them no more.
    ///
    /// # Errors
    /// At the first name that could not be given up; those before it are.
    pub async fn release(
        &mut self,
        input: &PublicationInput,
        names: &[String],
    ) -> Result<Vec<String>, OperateError> {
        self.prepare(input).await;
        let asked: BTreeSet<_> = names.iter().map(|name| normal(name)).collect();
        let mut released = BTreeSet::new();
        for keeper in self.keepers.values_mut() {
            released.extend(keeper.release(input, &asked).await?);
        }
        match asked.difference(&released).next() {
            Some(name) => Err(OperateError::NoSuchName { name: name.clone() }),
            None => Ok(released.into_iter().collect()),
        }
    }
}

/// Whether a record of the spec is about `name`.
fn has_name(goal: &PublishedName, name: &str) -> bool {
    let mut aliases = goal.aliases.iter();
    normal(&goal.name) == name || aliases.any(|alias| normal(&alias.name) == name)
}

impl ZoneKeeper {
    /// Through which record of the spec the name was written last.
    fn spec_zone_of(&self, name: &str) -> Option<SpecZone> {
        let mut decisions = self.decisions.names.iter();
        decisions
            .find(|found| found.name == name)?
            .spec_zone
            .clone()
    }

    async fn adopt(
        &mut self,
        input: &PublicationInput,
        goals: &[PublishedName],
        name: &str,
    ) -> Result<(), OperateError> {
        self.given_up.remove(name);
        self.read().await?;
        let records = self.records.as_deref().unwrap_or_default();
        let present = plan::present(name, records);
        if let Some(ownership) = &present.ownership {
            if input.claimant.owns(ownership) {
                return Ok(());
            }
            return Err(OperateError::NotOurs {
                name: name.to_owned(),
                why: format!(
                    "the name belongs to another fleet ({}); run `hafleet dns release` in that fleet, or delete {}",
                    ownership.fleet,
                    crate::Ownership::record_name(name)
                ),
            });
        }
        if self.rival_lease.is_some() {
            return Err(OperateError::NotOurs {
                name: name.to_owned(),
                why: "this leader has no quorum, and another leader holds the fleet's records"
                    .to_owned(),
            });
        }
        let next = self.successor(None, &input.claimant);
        let as_ours = Present {
            ownership: Some(next.clone()),
            ..present.clone()
        };
        if present.ownership_record.is_some() {
            plan::difference(name, &present, &[], &input.claimant.fleet)?;
        }
        plan::difference(name, &as_ours, &[], &input.claimant.fleet)?;
        self.records = None;
        let batch = plan::fenced(name, &present, Vec::new(), &next).changes;
        let goals = goals.iter().filter(|goal| has_name(goal, name));
        let spec_zone = goals.map(SpecZone::of).next();
        let provider = match &spec_zone {
            Some(spec_zone) => &self.clients.of(spec_zone).provider,
            None => self.provider(),
        };
        provider.change(&batch).await?;
        Ok(())
    }

    async fn release(
        &mut self,
        input: &PublicationInput,
        asked: &BTreeSet<String>,
    ) -> Result<Vec<String>, OperateError> {
        let fleet = &input.claimant.fleet;
        self.read().await?;
        let records = self.records.clone().unwrap_or_default();
        let owned = plan::owned(|found| input.claimant.owns(found), &records);
        let mut released = Vec::new();
        for name in owned
            .into_iter()
            .filter(|name| asked.is_empty() || asked.contains(name))
        {
            let present = plan::present(&name, &records);
            let holder = present.ownership.as_ref();
            let unchanged = self
                .names
                .get(&name)
                .map(NameMemory::unchanged)
                .unwrap_or_default();
            let lease = lease(
                &input.claimant,
                holder,
                unchanged,
                input.publication.lease_ttl.duration(),
            );
            if let Some(holder) = holder.filter(|_| !lease.may_write()) {
                return Err(OperateError::NotOurs {
                    name,
                    why: format!("{} holds the lease in term {}", holder.leader, holder.term.0),
                });
            }
            let batch = plan::released(&name, &present, fleet)?.changes;
            self.records = None;
            self.given_up.insert(name.clone());
            let spec_zone = self.spec_zone_of(&name);
            let provider = match &spec_zone {
                Some(spec_zone) => &self.clients.of(spec_zone).provider,
                None => self.provider(),
            };
            provider.change(&batch).await?;
            released.push(name);
        }
        Ok(released)
    }
}
