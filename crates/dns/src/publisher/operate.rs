//! The operator commands `hafleet dns plan`, `dns adopt` and `dns release`.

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

/// A failure to adopt or release a name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperateError {
    /// The name is not in the spec, or its zone was not found.
    #[error("{name} is not a DNS name in the spec, or its zone was not found")]
    NoSuchName {
        name: String,
    },
    /// The name has records that hafleet must not modify.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Another leader or fleet holds the name.
    #[error("{name}: {why}")]
    NotOurs {
        name: String,
        /// A message that identifies the holder.
        why: String,
    },
    /// The request to the provider failed. If the response was lost, the change may still have been applied.
    #[error(transparent)]
    Provider(#[from] ProviderError),
}

impl Publisher {
    /// Returns the changes that a round would make now. Reads all zones and writes nothing.
    ///
    /// # Errors
    /// Fails if a zone cannot be read.
    pub async fn plan(&mut self, input: &PublicationInput) -> Result<Vec<NamePlan>, ProviderError> {
        let spec_names = self.prepare(input).await;
        let all_zones_open = self.is_whole();
        let no_names = Vec::new();
        let mut plans = Vec::new();
        for (zone, reconciler) in &mut self.keepers {
            reconciler.read().await?;
            reconciler.decide(input, spec_names.get(zone).unwrap_or(&no_names), all_zones_open);
            for decision in &reconciler.decisions.names {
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

    /// Takes over a name with existing records by creating its ownership record, in every zone where the spec has the
    /// name. The next round replaces the records.
    ///
    /// # Errors
    /// Fails if the name is not in the spec, belongs to another fleet, or has records that hafleet never modifies.
    pub async fn adopt(
        &mut self,
        input: &PublicationInput,
        name: &str,
    ) -> Result<(), OperateError> {
        let name = normal(name);
        let spec_names = self.prepare(input).await;
        let mut is_found = false;
        for (zone, reconciler) in &mut self.keepers {
            let spec_names = spec_names.get(zone).map(Vec::as_slice).unwrap_or_default();
            if spec_names.iter().any(|spec_name| has_name(spec_name, &name)) {
                is_found = true;
                reconciler.adopt(input, spec_names, &name).await?;
            }
        }
        match is_found {
            true => Ok(()),
            false => Err(OperateError::NoSuchName { name }),
        }
    }

    /// Deletes the records and ownership records of `names`, or of all the fleet's names in the spec's zones if `names`
    /// is empty.
    ///
    /// This publisher does not publish the names again until they are adopted. A later leader does, unless they are
    /// removed from the spec.
    ///
    /// # Errors
    /// Stops at the first name that cannot be released. Earlier names remain released.
    pub async fn release(
        &mut self,
        input: &PublicationInput,
        names: &[String],
    ) -> Result<Vec<String>, OperateError> {
        self.prepare(input).await;
        let requested: BTreeSet<_> = names.iter().map(|name| normal(name)).collect();
        let mut released = BTreeSet::new();
        for reconciler in self.keepers.values_mut() {
            released.extend(reconciler.release(input, &requested).await?);
        }
        match requested.difference(&released).next() {
            Some(name) => Err(OperateError::NoSuchName { name: name.clone() }),
            None => Ok(released.into_iter().collect()),
        }
    }
}

/// Returns whether `name` is the main name or an alias of `spec_name`.
fn has_name(spec_name: &PublishedName, name: &str) -> bool {
    let mut aliases = spec_name.aliases.iter();
    normal(&spec_name.name) == name || aliases.any(|alias| normal(&alias.name) == name)
}

impl ZoneKeeper {
    /// Returns the spec zone from the last decision for `name`, which selects the client to use.
    fn spec_zone_of(&self, name: &str) -> Option<SpecZone> {
        let mut decisions = self.decisions.names.iter();
        decisions
            .find(|decision| decision.name == name)?
            .spec_zone
            .clone()
    }

    async fn adopt(
        &mut self,
        input: &PublicationInput,
        spec_names: &[PublishedName],
        name: &str,
    ) -> Result<(), OperateError> {
        self.given_up.remove(name);
        self.read().await?;
        let records = self.records.as_deref().unwrap_or_default();
        let current = plan::present(name, records);
        if let Some(ownership) = &current.ownership {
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
        let adopted = Present {
            ownership: Some(next.clone()),
            ..current.clone()
        };
        if current.ownership_record.is_some() {
            plan::difference(name, &current, &[], &input.claimant.fleet)?;
        }
        plan::difference(name, &adopted, &[], &input.claimant.fleet)?;
        self.records = None;
        let batch = plan::fenced(name, &current, Vec::new(), &next).changes;
        let spec_names = spec_names.iter().filter(|spec_name| has_name(spec_name, name));
        let spec_zone = spec_names.map(SpecZone::of).next();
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
        requested: &BTreeSet<String>,
    ) -> Result<Vec<String>, OperateError> {
        let fleet = &input.claimant.fleet;
        self.read().await?;
        let records = self.records.clone().unwrap_or_default();
        let owned = plan::owned(|ownership| input.claimant.owns(ownership), &records);
        let mut released = Vec::new();
        for name in owned
            .into_iter()
            .filter(|name| requested.is_empty() || requested.contains(name))
        {
            let current = plan::present(&name, &records);
            let holder = current.ownership.as_ref();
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
            let batch = plan::released(&name, &current, fleet)?.changes;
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
