//! The operator commands that act on DNS names:
//!
//! - `hafleet dns plan` previews the changes.
//! - `hafleet dns adopt` claims a name that has records but no owner.
//! - `hafleet dns release` deletes a name's records and gives up its ownership.
//! - `hafleet restore --take-over` transfers the names from the original fleet to a fleet restored from its backup.
//!
//! Each managed name has an *ownership record*: a TXT record that identifies the owning fleet and its leader. That
//! record also acts as the leader's *lease* on the name ([`crate::lease`]). A *round* is one pass of the publisher's
//! control loop.

use std::collections::BTreeSet;

use hafleet_model::spec::PublishedName;

use super::decide::Action;
use super::name_state::NameState;
use super::status::NamePlan;
use super::{PublicationInput, Publisher, SpecZone, ZoneReconciler};
use crate::fence::Ownership;
use crate::lease::evaluate_lease;
use crate::plan::{self, CurrentRecords, PlanError};
use crate::provider::{Change, ProviderError};
use crate::record::normalize_name;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperationError {
    #[error("{name} is not a DNS name in the spec, or its zone was not found")]
    NoSuchName { name: String },
    #[error("cannot look up the zone {zone}; see `hafleet dns list`, then repeat the command")]
    ZoneUnavailable { zone: String },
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
    /// Fails if a zone cannot be found or read.
    pub async fn plan(&mut self, input: &PublicationInput) -> Result<Vec<NamePlan>, ProviderError> {
        let mut names_by_zone = self.sync_zones_with_spec(input).await;
        let mut result = self.read_zones().await;
        if matches!(result, Err(ProviderError::InvalidZone { .. })) {
            // The zone may have been recreated with a new ID, so repeat the lookup without a backoff.
            for entry in &mut self.spec_zones {
                entry.retry.reset();
            }
            names_by_zone = self.sync_zones_with_spec(input).await;
            result = self.read_zones().await;
        }
        result?;
        let mut unresolved = self
            .spec_zones
            .iter()
            .filter(|entry| entry.zone_id.is_none());
        if let Some((_, error)) = unresolved.find_map(|entry| entry.retry.last_failure()) {
            return Err(error.clone());
        }
        let all_zones_resolved = self.are_all_zones_resolved();
        let no_names = Vec::new();
        let mut plans = Vec::new();
        for (zone_id, reconciler) in &mut self.reconcilers {
            reconciler.decide(
                input,
                names_by_zone.get(zone_id).unwrap_or(&no_names),
                all_zones_resolved,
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
                    zone: zone_id.clone(),
                    name: decision.name.clone(),
                    changes,
                    held_back: decision.held_back.clone(),
                });
            }
        }
        Ok(plans)
    }

    /// Reads all zones. Marks every deleted zone as due for a new lookup before it returns that error.
    async fn read_zones(&mut self) -> Result<(), ProviderError> {
        let mut result = Ok(());
        for reconciler in self.reconcilers.values_mut() {
            match reconciler.read().await {
                Ok(()) => {}
                Err(error @ ProviderError::InvalidZone { .. }) => {
                    reconciler.retry.record_failure_without_delay(&error);
                    result = Err(error);
                }
                Err(error) => return Err(error),
            }
        }
        result
    }

    /// Adopts a DNS name that has records but no owner, by creating its ownership record. Applies to every zone in
    /// which the spec publishes the name. The next round replaces the existing records.
    ///
    /// # Errors
    /// Fails if the name is not in the spec, belongs to another fleet, or has records that hafleet never modifies.
    pub async fn adopt(
        &mut self,
        input: &PublicationInput,
        name: &str,
    ) -> Result<(), OperationError> {
        let name = normalize_name(name);
        let names_by_zone = self.sync_zones_with_spec(input).await;
        let mut is_found = false;
        for (zone_id, reconciler) in &mut self.reconcilers {
            let spec_names = names_by_zone
                .get(zone_id)
                .map(Vec::as_slice)
                .unwrap_or_default();
            if spec_names
                .iter()
                .any(|spec_name| is_name_or_alias(spec_name, &name))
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

    /// Takes over the spec's DNS names from a *predecessor*: a fleet with the same fleet name but a different root CA.
    /// Returns the DNS names that were taken over. The predecessor can no longer write their records, and the next
    /// round replaces those records.
    ///
    /// # Errors
    /// Fails if a zone is inaccessible. The names in the other zones are still taken over.
    pub async fn take_over(
        &mut self,
        input: &PublicationInput,
    ) -> Result<Vec<String>, OperationError> {
        let names_by_zone = self.sync_zones_with_spec(input).await;
        let mut taken = Vec::new();
        let mut first_error = None;
        for (zone_id, reconciler) in &mut self.reconcilers {
            let spec_names = names_by_zone
                .get(zone_id)
                .map(Vec::as_slice)
                .unwrap_or_default();
            if let Err(error) = reconciler.take_over(input, spec_names, &mut taken).await {
                first_error.get_or_insert(error);
            }
        }
        if let Some(error) = first_error {
            return Err(OperationError::Provider(error));
        }
        match self.spec_zones.iter().find(|entry| entry.zone_id.is_none()) {
            Some(entry) => Err(OperationError::ZoneUnavailable {
                zone: entry.spec_zone.zone.clone(),
            }),
            None => Ok(taken),
        }
    }

    /// Deletes the records and ownership records of `names`, and returns the released names. If `names` is empty,
    /// releases every name that the fleet owns in the spec's zones.
    ///
    /// Later rounds skip a released name until a user adopts it again. Only this leader remembers the release, so the
    /// next leader publishes the name again if it is still in the spec.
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

fn is_name_or_alias(spec_name: &PublishedName, name: &str) -> bool {
    let mut aliases = spec_name.aliases.iter();
    normalize_name(&spec_name.name) == name
        || aliases.any(|alias| normalize_name(&alias.name) == name)
}

/// Checks that the fleet could manage the `current` records of `name` after writing `new_ownership`.
fn check_adoptable(
    name: &str,
    current: &CurrentRecords,
    new_ownership: &Ownership,
) -> Result<(), PlanError> {
    let adopted = CurrentRecords {
        ownership: Some(new_ownership.clone()),
        ..current.clone()
    };
    // `diff_records` is called only for its errors. The first call fails if an existing ownership record is invalid.
    // The second call fails if the name has records that hafleet never modifies.
    if current.ownership_record.is_some() {
        plan::diff_records(name, current, &[], &new_ownership.fleet)?;
    }
    plan::diff_records(name, &adopted, &[], &new_ownership.fleet)?;
    Ok(())
}

impl ZoneReconciler {
    /// Returns the zone and provider that the spec configures for `name`, as of the last round or plan. Callers use the
    /// result to select the provider's client.
    fn spec_zone_of(&self, name: &str) -> Option<SpecZone> {
        let mut decisions = self.decisions.names.iter();
        decisions
            .find(|decision| decision.name == name)?
            .spec_zone
            .clone()
    }

    /// Creates the ownership record of `name` in this zone, unless the fleet already owns the name.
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
                    Ownership::record_name(name)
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
        check_adoptable(name, &current, &new_ownership)?;
        // Invalidate the cached records, so that the next round reads the zone.
        self.records = None;
        // `with_fence` adds the write of the ownership record, which is the only change here.
        let batch = plan::with_fence(name, &current, Vec::new(), &new_ownership).changes;
        let spec_name = spec_names
            .iter()
            .find(|spec_name| is_name_or_alias(spec_name, name));
        let spec_zone = spec_name.map(SpecZone::of);
        let provider = match &spec_zone {
            Some(spec_zone) => &self.clients.for_zone(spec_zone).provider,
            None => self.provider(),
        };
        provider.change(&batch).await?;
        Ok(())
    }

    /// Replaces a predecessor's ownership records of `spec_names`, and adds these names to `taken`.
    async fn take_over(
        &mut self,
        input: &PublicationInput,
        spec_names: &[PublishedName],
        taken: &mut Vec<String>,
    ) -> Result<(), ProviderError> {
        let claimant = &input.claimant;
        self.read().await?;
        // `take` also invalidates the cached records, so that the next round reads the zone.
        let records = self.records.take().unwrap_or_default();
        let is_predecessor =
            |ownership: &Ownership| ownership.fleet == claimant.fleet && !claimant.owns(ownership);
        for name in plan::owned_names(is_predecessor, &records) {
            let Some(spec_name) = spec_names
                .iter()
                .find(|spec_name| is_name_or_alias(spec_name, &name))
            else {
                continue;
            };
            let current = plan::current_records(&name, &records);
            // Pass `None` as the previous ownership record, so that the new record's sequence number restarts at 1.
            let ownership = self.next_ownership(None, claimant);
            let batch = plan::with_fence(&name, &current, Vec::new(), &ownership).changes;
            let client = self.clients.for_zone(&SpecZone::of(spec_name));
            client.provider.change(&batch).await?;
            taken.push(name);
        }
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
                .name_states
                .get(&name)
                .map(NameState::unchanged_for)
                .unwrap_or_default();
            let lease = evaluate_lease(
                &input.claimant,
                holder,
                unchanged_for,
                input.publication.lease_ttl.duration(),
            );
            if let Some(holder) = holder
                && !lease.may_write()
            {
                return Err(OperationError::NotOwner {
                    name,
                    reason: format!(
                        "{} holds the lease in term {}",
                        holder.leader, holder.term.0
                    ),
                });
            }
            let batch = plan::release_changes(&name, &current, fleet)?.changes;
            // Invalidate the cached records, so that the next round reads the zone.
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
