//! The operator commands `hafleet dns plan` (preview the changes), `dns adopt` (take over a name that already has
//! records) and `dns release` (delete a name's records and give up its ownership). The fleet owns a name if the name's
//! TXT *ownership record* says so. A *round* is one pass of the publisher's control loop.

use std::collections::BTreeSet;

use hafleet_model::spec::PublishedName;

use super::decide::Action;
use super::name_state::NameState;
use super::status::NamePlan;
use super::{PublicationInput, Publisher, SpecZone, ZoneReconciler};
use crate::lease::evaluate_lease;
use crate::plan::{self, CurrentRecords, PlanError};
use crate::provider::{Change, ProviderError};
use crate::record::normalize_name;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperationError {
    #[error("{name} is not a DNS name in the spec, or its zone was not found")]
    NoSuchName { name: String },
    #[error(transparent)]
    Conflict(#[from] PlanError),
    /// Another leader or fleet holds the name.
    #[error("{name}: {reason}")]
    NotOwner { name: String, reason: String },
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
        let spec_names = self.sync_zones_with_spec(input).await;
        let are_all_zone_ids_known = self.are_all_zones_open();
        let no_names = Vec::new();
        let mut plans = Vec::new();
        for (zone, reconciler) in &mut self.reconcilers {
            reconciler.read().await?;
            reconciler.decide(
                input,
                spec_names.get(zone).unwrap_or(&no_names),
                are_all_zone_ids_known,
            );
            for decision in &reconciler.decisions.names {
                let changes = match &decision.action {
                    Action::Skip => Vec::new(),
                    Action::Write { changes, .. } => changes.clone(),
                    Action::Release => {
                        let sets = decision.current.sets.iter();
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
    ) -> Result<(), OperationError> {
        let name = normalize_name(name);
        let spec_names = self.sync_zones_with_spec(input).await;
        let mut is_found = false;
        for (zone, reconciler) in &mut self.reconcilers {
            let spec_names = spec_names.get(zone).map(Vec::as_slice).unwrap_or_default();
            if spec_names
                .iter()
                .any(|spec_name| has_name(spec_name, &name))
            {
                is_found = true;
                reconciler.adopt(input, spec_names, &name).await?;
            }
        }
        match is_found {
            true => Ok(()),
            false => Err(OperationError::NoSuchName { name }),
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
    ) -> Result<Vec<String>, OperationError> {
        self.sync_zones_with_spec(input).await;
        let requested: BTreeSet<_> = names.iter().map(|name| normalize_name(name)).collect();
        let mut released = BTreeSet::new();
        for reconciler in self.reconcilers.values_mut() {
            released.extend(reconciler.release(input, &requested).await?);
        }
        match requested.difference(&released).next() {
            Some(name) => Err(OperationError::NoSuchName { name: name.clone() }),
            None => Ok(released.into_iter().collect()),
        }
    }
}

/// Returns whether `name` is the main name or an alias of `spec_name`.
fn has_name(spec_name: &PublishedName, name: &str) -> bool {
    let mut aliases = spec_name.aliases.iter();
    normalize_name(&spec_name.name) == name
        || aliases.any(|alias| normalize_name(&alias.name) == name)
}

impl ZoneReconciler {
    /// Returns the zone as the spec specified it in the last decision for `name`. It selects the provider client.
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
    ) -> Result<(), OperationError> {
        self.released.remove(name);
        self.read().await?;
        let records = self.records.as_deref().unwrap_or_default();
        let current = plan::current_records(name, records);
        if let Some(ownership) = &current.ownership {
            if input.claimant.owns(ownership) {
                return Ok(());
            }
            return Err(OperationError::NotOwner {
                name: name.to_owned(),
                reason: format!(
                    "the name belongs to another fleet ({}); run `hafleet dns release` in that fleet, or delete {}",
                    ownership.fleet,
                    crate::Ownership::record_name(name)
                ),
            });
        }
        if self.rival_lease.is_some() {
            return Err(OperationError::NotOwner {
                name: name.to_owned(),
                reason: "this leader has no quorum, and another leader holds the fleet's records"
                    .to_owned(),
            });
        }
        let new_ownership = self.next_ownership(None, &input.claimant);
        let adopted = CurrentRecords {
            ownership: Some(new_ownership.clone()),
            ..current.clone()
        };
        // Compute the diffs only for their errors. The first fails if the ownership record is invalid, and the second
        // if the name has records that hafleet never modifies.
        if current.ownership_record.is_some() {
            plan::diff_records(name, &current, &[], &input.claimant.fleet)?;
        }
        plan::diff_records(name, &adopted, &[], &input.claimant.fleet)?;
        // Invalidate the cached records, so that the next round reads the zone.
        self.records = None;
        let batch = plan::with_fence(name, &current, Vec::new(), &new_ownership).changes;
        let spec_names = spec_names
            .iter()
            .filter(|spec_name| has_name(spec_name, name));
        let spec_zone = spec_names.map(SpecZone::from_record).next();
        let provider = match &spec_zone {
            Some(spec_zone) => &self.clients.for_zone(spec_zone).provider,
            None => self.provider(),
        };
        provider.change(&batch).await?;
        Ok(())
    }

    async fn release(
        &mut self,
        input: &PublicationInput,
        requested: &BTreeSet<String>,
    ) -> Result<Vec<String>, OperationError> {
        let fleet = &input.claimant.fleet;
        self.read().await?;
        let records = self.records.clone().unwrap_or_default();
        let owned = plan::owned_names(|ownership| input.claimant.owns(ownership), &records);
        let mut released = Vec::new();
        for name in owned
            .into_iter()
            .filter(|name| requested.is_empty() || requested.contains(name))
        {
            let current = plan::current_records(&name, &records);
            let holder = current.ownership.as_ref();
            let unchanged_for = self
                .names
                .get(&name)
                .map(NameState::unchanged_for)
                .unwrap_or_default();
            let lease = evaluate_lease(
                &input.claimant,
                holder,
                unchanged_for,
                input.publication.lease_ttl.duration(),
            );
            if let Some(holder) = holder.filter(|_| !lease.may_write()) {
                return Err(OperationError::NotOwner {
                    name,
                    reason: format!(
                        "{} holds the lease in term {}",
                        holder.leader, holder.term.0
                    ),
                });
            }
            let batch = plan::release_changes(&name, &current, fleet)?.changes;
            self.records = None;
            self.released.insert(name.clone());
            let spec_zone = self.spec_zone_of(&name);
            let provider = match &spec_zone {
                Some(spec_zone) => &self.clients.for_zone(spec_zone).provider,
                None => self.provider(),
            };
            provider.change(&batch).await?;
            released.push(name);
        }
        Ok(released)
    }
}
