//! Decides what to do with each name in a DNS zone. Performs no I/O and takes the time as an input.
//!
//! - A name's *ownership record* is a TXT record that identifies the last leader to write the name.
//! - That leader holds a *lease* on the name, and renews the lease by rewriting the ownership record.
//! - To *release* a name is to delete its records and its ownership record.
//! - *Drift* is a change to the records that was made outside hafleet.
//! - A *rejection* records that the DNS provider refused a write. The same write is not retried until a backoff ends.
//! - A *health check* is a check that the provider runs against a node, and that is attached to the node's record.
//! - `claimant` identifies this leader: its fleet, its term, and whether it has a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hafleet_model::NodeId;
use hafleet_model::spec::{Drift, PublishedName, Routing};
use tokio::time::Instant;

use super::current::{attached_checks, published_nodes};
use super::messages::{
    describe_delegation, describe_drift, describe_lease_conflict, describe_missing_addresses,
    describe_rejection, describe_repeated_drift, nodes_with_verb,
};
use super::name_state::{NameState, are_same_sets};
use super::{PublicationInput, SpecZone};
use crate::capacity::{self, NameCapacity};
use crate::checks::{CheckKey, DesiredCheck, check_ids_for, desired_checks, uncheckable_nodes};
use crate::desired::{HealthCheckIds, desired_records};
use crate::fence::Ownership;
use crate::lease::{Lease, evaluate_lease, renewal_interval};
use crate::plan::{self, AllowedAddresses, CurrentRecords};
use crate::provider::Change;
use crate::record::{RecordData, RecordSet};
use crate::service::{NodeObservation, NodeSelection, select_nodes};

pub(super) struct DecisionContext<'a> {
    pub(super) input: &'a PublicationInput,
    /// The spec's names in this zone. Each entry has a *main name*, and may have aliases that point to it.
    pub(super) spec_names: &'a [PublishedName],
    /// Whether the ID of every zone in the spec is known. While an ID is unknown, `spec_names` may be incomplete, so no
    /// name is released.
    pub(super) all_zones_resolved: bool,
    pub(super) zone_id: &'a str,
    pub(super) capacity: NameCapacity,
    /// All record sets of the zone.
    pub(super) records: &'a [RecordSet],
    /// The ownership record with the highest term among this fleet's records in the zone.
    pub(super) highest_ownership: Option<&'a Ownership>,
    /// The longest remaining lease that another leader holds in any zone. Set only if this leader has no quorum.
    pub(super) rival_lease: Option<Duration>,
    pub(super) name_states: &'a BTreeMap<String, NameState>,
    /// The names that an operator has released. They are not published, even if they are in the spec.
    pub(super) released: &'a BTreeSet<String>,
    /// The IDs of the existing health checks, or `None` if they are not known.
    pub(super) check_ids: Option<&'a BTreeMap<CheckKey, String>>,
    /// The reason why some health checks are missing.
    pub(super) checks_error: Option<&'a str>,
    pub(super) now: Instant,
}

/// The current and desired state of one name, and the resulting action.
#[derive(Debug, Clone)]
pub(super) struct Decision {
    pub(super) name: String,
    /// The zone as specified in the spec, or `None` if the name is no longer in the spec.
    pub(super) spec_zone: Option<SpecZone>,
    pub(super) current: CurrentRecords,
    pub(super) lease: Lease,
    pub(super) desired: Vec<RecordSet>,
    pub(super) action: Action,
    /// The reasons why the name cannot reach its desired state, for status output.
    pub(super) held_back: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Skip,
    /// Replaces the ownership record and applies `changes`, which may be empty.
    Write {
        changes: Vec<Change>,
        /// Whether the changes only remove addresses.
        is_removal: bool,
        /// Whether the changes revert an external modification.
        is_repair: bool,
    },
    /// Deletes the name's record sets and its ownership record.
    Release,
}

impl Decision {
    pub(super) fn changes(&self) -> &[Change] {
        match &self.action {
            Action::Write { changes, .. } => changes,
            Action::Skip | Action::Release => &[],
        }
    }

    /// Returns whether the write only extends this leader's lease.
    pub(super) fn is_renewal(&self) -> bool {
        self.lease == Lease::Held && self.action != Action::Release && self.changes().is_empty()
    }

    pub(super) fn is_removal(&self) -> bool {
        matches!(self.action, Action::Write { is_removal, .. } if is_removal)
    }

    /// Returns the record sets that the name has after the action. Returns `None` if the current sets differ from
    /// `desired` and the action leaves them unchanged.
    pub(super) fn resulting_sets(&self) -> Option<Vec<RecordSet>> {
        if self.action == Action::Release {
            return Some(Vec::new());
        }
        let after = plan::apply_changes(self.current.sets.clone(), self.changes());
        (!self.changes().is_empty() || are_same_sets(&after, &self.desired)).then_some(after)
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Decisions {
    pub(super) names: Vec<Decision>,
    /// The desired health checks of the names that this leader may write.
    pub(super) checks: Vec<DesiredCheck>,
}

impl DecisionContext<'_> {
    pub(super) fn decide(&self) -> Decisions {
        let mut decisions = Decisions::default();
        for spec_name in self.spec_names {
            self.decide_spec_name(spec_name, &mut decisions);
        }

        // Release the names that the fleet owns but no longer publishes.
        let decided_names = decisions.names.iter().map(|decision| decision.name.clone());
        let decided_names: BTreeSet<_> = decided_names.collect();
        if self.all_zones_resolved {
            let owned = plan::owned_names(
                |ownership| self.input.claimant.owns(ownership),
                self.records,
            );
            let obsolete = owned
                .into_iter()
                .filter(|name| !decided_names.contains(name));
            decisions
                .names
                .extend(obsolete.map(|name| self.decide_obsolete_name(name)));
        }
        decisions
    }

    fn decide_spec_name(&self, spec_name: &PublishedName, decisions: &mut Decisions) {
        let PublicationInput {
            claimant, nodes, ..
        } = self.input;
        let fleet = &claimant.fleet;
        let current = plan::current_records(&spec_name.name, self.records);
        let previous_nodes = self.previously_published_nodes(&spec_name.name, &current);
        let mut selection = select_nodes(nodes, &previous_nodes, spec_name.min_published);
        let excluded = capacity::enforce_capacity(
            spec_name,
            nodes,
            &previous_nodes,
            &mut selection,
            self.capacity,
        );
        let checks = self.usable_checks(spec_name, &current);
        let wait_reason = self.primary_check_wait_reason(spec_name, &selection, &checks);
        let main_name = crate::record::normalize_name(&spec_name.name);
        let allowed = allowed_addresses(spec_name, &selection, nodes);

        for (name, mut sets) in desired_records(spec_name, fleet, nodes, &selection, &checks) {
            if self.released.contains(&name) {
                continue;
            }
            // The spec may give the zone's name, but an alias record needs the zone's ID.
            for set in &mut sets {
                if let RecordData::Alias { zone, .. } = &mut set.data {
                    self.zone_id.clone_into(zone);
                }
            }
            let is_main = name == main_name;
            // `wait_reason` is set while a required health check does not exist yet. The main name always waits for
            // that check. An alias waits only while the main name has no records.
            let must_wait = is_main || current.sets.is_empty();
            let wait_reason = if must_wait { wait_reason.clone() } else { None };
            let spec_zone = SpecZone::of(spec_name);
            let mut decision = self.decide_name(name, spec_zone, sets, &allowed, wait_reason);
            if is_main {
                decision.held_back.extend(selection.held_back.clone());
                decision
                    .held_back
                    .extend(self.capacity_message(spec_name, &excluded));
                decision
                    .held_back
                    .extend(describe_missing_addresses(&spec_name.addresses, nodes));
                if decision.lease.may_write() {
                    let required_checks =
                        desired_checks(spec_name, nodes, &selection, &self.input.tls_ports);
                    decisions.checks.extend(required_checks);
                    decision
                        .held_back
                        .extend(self.missing_check_messages(spec_name, &selection));
                }
            }
            decisions.names.push(decision);
        }
    }

    /// Returns the nodes in the `current` records of `name`. If those records contain no node, for example after an
    /// external deletion, returns the nodes that this leader last wrote.
    fn previously_published_nodes(&self, name: &str, current: &CurrentRecords) -> BTreeSet<NodeId> {
        let (fleet, nodes) = (&self.input.claimant.fleet, &self.input.nodes);
        let current_nodes = published_nodes(&current.sets, fleet, nodes);
        if current_nodes.is_empty()
            && let Some(sets) = self.name_state(name).written_sets()
        {
            return published_nodes(sets, fleet, nodes);
        }
        current_nodes
    }

    /// Returns the health checks that the name's records can use. A record keeps its current health check until the
    /// desired health check has been created.
    fn usable_checks(&self, spec_name: &PublishedName, current: &CurrentRecords) -> HealthCheckIds {
        if spec_name.health_check.is_none() {
            return HealthCheckIds::default();
        }
        let PublicationInput {
            claimant, nodes, ..
        } = self.input;
        let mut checks = attached_checks(&current.sets, &claimant.fleet, nodes);
        if let Some(ids) = self.check_ids {
            let existing_checks = check_ids_for(&spec_name.name, ids);
            checks.by_node.extend(existing_checks.by_node);
            checks.primaries = existing_checks.primaries.or(checks.primaries);
        }
        checks
    }

    /// Returns a message if a failover name must wait for the health check of its primary nodes. Route 53 rejects a
    /// primary record set without a health check (Amazon Route 53 API Reference, `ResourceRecordSet`, `Failover`).
    fn primary_check_wait_reason(
        &self,
        spec_name: &PublishedName,
        selection: &NodeSelection,
        checks: &HealthCheckIds,
    ) -> Option<String> {
        let Routing::Failover { primary } = &spec_name.routing else {
            return None;
        };
        let mut primary_nodes = primary.iter();
        let has_primary = primary_nodes.any(|id| selection.published.contains(id));
        (has_primary && checks.primaries.is_none()).then(|| {
            "waiting for the primary nodes' health check, which Route 53 requires".to_owned()
        })
    }

    fn capacity_message(&self, spec_name: &PublishedName, excluded: &[NodeId]) -> Option<String> {
        let limit = match spec_name.routing {
            Routing::Multivalue | Routing::Weighted => format!("{} nodes", self.capacity.max_sets),
            Routing::Simple | Routing::Failover { .. } => {
                format!("{} addresses per record set", self.capacity.max_values)
            }
        };
        (!excluded.is_empty()).then(|| {
            format!(
                "a name supports at most {limit} with this `routing`, so {} not published; use an additional name",
                nodes_with_verb(excluded)
            )
        })
    }

    fn missing_check_messages(
        &self,
        spec_name: &PublishedName,
        selection: &NodeSelection,
    ) -> Vec<String> {
        let private_nodes = uncheckable_nodes(spec_name, &self.input.nodes, selection);
        let private_nodes: Vec<_> = private_nodes.into_iter().cloned().collect();
        let mut messages = Vec::new();
        if !private_nodes.is_empty() {
            messages.push(format!(
                "{} published without a health check, because checks come from the internet and \
                 cannot reach private addresses",
                nodes_with_verb(&private_nodes)
            ));
        }
        if spec_name.health_check.is_some()
            && let Some(error) = self.checks_error
        {
            messages.push(error.to_owned());
        }
        messages
    }

    /// Decides the action for one name or alias in the spec. If `wait_reason` is set, only removals are made.
    fn decide_name(
        &self,
        name: String,
        spec_zone: SpecZone,
        desired: Vec<RecordSet>,
        allowed: &AllowedAddresses,
        wait_reason: Option<String>,
    ) -> Decision {
        let state = self.name_state(&name);
        let current = plan::current_records(&name, self.records);
        let lease = self.lease(&current, state);
        let mut held_back: Vec<_> = describe_lease_conflict(&lease).into_iter().collect();
        held_back.extend(plan::delegation(&name, self.records).map(describe_delegation));
        // If this leader's ownership record has disappeared, a newer leader may have released the name. Recreating the
        // record therefore requires a quorum.
        let is_ownership_deleted = current.ownership_record.is_none() && state.has_written();
        let mut may_write = lease.may_write();
        if may_write && is_ownership_deleted && !self.input.claimant.has_quorum {
            may_write = false;
            held_back.push(
                "the ownership record was deleted, and only a leader with a quorum can recreate it"
                    .to_owned(),
            );
        }

        let fleet = &self.input.claimant.fleet;
        let mut changes = self.required_changes(&name, &current, &desired, &mut held_back);
        if !changes.is_empty() {
            let rejection = state.rejection(&desired, self.now);
            if let Some(reason) = wait_reason.or_else(|| rejection.map(describe_rejection)) {
                held_back.push(reason);
                changes.clear();
            }
        }

        let drift_policy = self.applicable_drift_policy(state, &current, &desired, &changes);
        held_back.extend(drift_policy.map(describe_drift));
        let mut is_removal = false;
        if drift_policy == Some(Drift::Report) {
            changes.clear();
        } else {
            // Addresses may be removed even if the other changes were held back above.
            let removals = plan::removal_changes(&current, allowed, fleet);
            if self.should_send_only_removals(state, &changes, &removals, &current) {
                changes = removals;
                is_removal = true;
            }
        }
        held_back.extend(
            state
                .repeated_repairs(self.now)
                .map(describe_repeated_drift),
        );

        let is_write_due = match lease {
            Lease::Held => !changes.is_empty() || self.is_renewal_due(state),
            // Taking the name over from an earlier leader requires a write, even if no record changes.
            Lease::Acquirable => true,
            _ => !changes.is_empty(),
        };
        // A write without `changes`, such as a lease renewal, updates only the ownership record. If the provider has
        // recently rejected such a write, wait before sending another.
        let is_suspended = changes.is_empty() && state.are_ownership_writes_suspended(self.now);
        let action = match may_write && is_write_due && !is_suspended {
            true => Action::Write {
                changes,
                is_removal,
                is_repair: drift_policy == Some(Drift::Repair),
            },
            false => Action::Skip,
        };
        Decision {
            name,
            spec_zone: Some(spec_zone),
            current,
            lease,
            desired,
            action,
            held_back,
        }
    }

    /// Returns the changes that turn `current` into `desired`. If `desired` is empty or planning fails, returns no
    /// changes and adds the reason to `held_back`.
    fn required_changes(
        &self,
        name: &str,
        current: &CurrentRecords,
        desired: &[RecordSet],
        held_back: &mut Vec<String>,
    ) -> Vec<Change> {
        match plan::diff_records(name, current, desired, &self.input.claimant.fleet) {
            Ok(changes) if !desired.is_empty() => changes,
            Ok(_) => {
                held_back.push(match current.sets.is_empty() {
                    true => "no node in service has an address of the requested kind yet".to_owned(),
                    false => {
                        "no node in service has an address of the requested kind; keeping the current records".to_owned()
                    }
                });
                Vec::new()
            }
            // Continue without changes, so that the lease is still renewed if the fleet owns the name.
            Err(error) => {
                held_back.push(error.to_string());
                Vec::new()
            }
        }
    }

    /// Returns whether to send `removals`, which only remove addresses, instead of the full `changes`.
    ///
    /// Removals are sent alone if there are no other changes, or if a recent rejection suggests that the other changes
    /// would fail the write. They are not sent alone if the provider has recently rejected the removals themselves.
    fn should_send_only_removals(
        &self,
        state: &NameState,
        changes: &[Change],
        removals: &[Change],
        current: &CurrentRecords,
    ) -> bool {
        let are_identical = changes.iter().collect::<BTreeSet<_>>() == removals.iter().collect();
        let after_removals = plan::apply_changes(current.sets.clone(), removals);
        let prefers_removals =
            changes.is_empty() || are_identical || state.needs_separate_removals(self.now);
        let were_removals_rejected = state.rejection(&after_removals, self.now).is_some();
        prefers_removals && !were_removals_rejected && !removals.is_empty()
    }

    /// Decides the action for a name that the fleet still owns but no longer publishes. Either the name was removed
    /// from the spec, or an operator released it.
    fn decide_obsolete_name(&self, name: String) -> Decision {
        let current = plan::current_records(&name, self.records);
        let lease = self.lease(&current, self.name_state(&name));
        let mut held_back: Vec<_> = describe_lease_conflict(&lease).into_iter().collect();
        let fleet = &self.input.claimant.fleet;
        let is_releasable = match plan::release_changes(&name, &current, fleet) {
            Ok(_) => true,
            Err(error) => {
                held_back.push(error.to_string());
                false
            }
        };
        // Check whether the provider has recently rejected the release. A rejection is looked up by the record sets
        // that would exist after the write. After a release, that list is empty.
        let rejection = self.name_state(&name).rejection(&[], self.now);
        held_back.extend(rejection.map(describe_rejection));
        let action = match is_releasable && rejection.is_none() && lease.may_write() {
            true => Action::Release,
            false => Action::Skip,
        };
        Decision {
            name,
            spec_zone: None,
            current,
            lease,
            desired: Vec::new(),
            action,
            held_back,
        }
    }

    /// Returns the spec's drift policy if `changes` would only revert an external modification. With the policy
    /// `report`, the modification remains until the desired records change.
    fn applicable_drift_policy(
        &self,
        state: &NameState,
        current: &CurrentRecords,
        desired: &[RecordSet],
        changes: &[Change],
    ) -> Option<Drift> {
        let is_drift = !changes.is_empty()
            && state.is_last_write(current.ownership.as_ref())
            && state.written_sets().is_some_and(|written| {
                // This leader already wrote the desired sets, but the zone no longer has them.
                are_same_sets(written, desired) && !are_same_sets(written, &current.sets)
            });
        is_drift.then_some(self.input.publication.drift)
    }

    fn is_renewal_due(&self, state: &NameState) -> bool {
        let renewal = renewal_interval(self.input.publication.lease_ttl.duration());
        state
            .last_write_at()
            .is_none_or(|written| self.now.saturating_duration_since(written) >= renewal)
    }

    /// Evaluates the lease on a name. If any of the fleet's ownership records in the zone has a higher term, this
    /// leader must not write to the zone at all. That rule also protects names that the newer leader has released or
    /// has not written yet.
    fn lease(&self, current: &CurrentRecords, state: &NameState) -> Lease {
        let claimant = &self.input.claimant;
        let lease = evaluate_lease(
            claimant,
            current.ownership.as_ref(),
            state.unchanged_for(),
            self.input.publication.lease_ttl.duration(),
        );
        if lease.may_write()
            && let Some(highest) = self.highest_ownership
            && highest.term > claimant.term
        {
            return Lease::Superseded {
                term: highest.term,
                leader: highest.leader.clone(),
            };
        }
        // Without a quorum, this leader must wait until all leases of other leaders have expired (invariant I21).
        if matches!(lease, Lease::Free | Lease::Acquirable)
            && let Some(remaining) = self.rival_lease
        {
            return Lease::Wait(remaining);
        }
        lease
    }

    fn name_state(&self, name: &str) -> &NameState {
        static EMPTY_STATE: NameState = NameState::EMPTY;
        let name = crate::record::normalize_name(name);
        self.name_states.get(&name).unwrap_or(&EMPTY_STATE)
    }
}

/// Returns the addresses that may remain in the records of `spec_name`: its VIPs and the selected nodes' addresses.
fn allowed_addresses(
    spec_name: &PublishedName,
    selection: &NodeSelection,
    nodes: &BTreeMap<NodeId, NodeObservation>,
) -> AllowedAddresses {
    let mut serving = node_addresses(&selection.published, nodes);
    serving.extend(spec_name.vips.iter().map(ToString::to_string));
    AllowedAddresses {
        serving,
        draining: node_addresses(&selection.draining, nodes),
    }
}

fn node_addresses(
    nodes: &BTreeSet<NodeId>,
    observations: &BTreeMap<NodeId, NodeObservation>,
) -> BTreeSet<String> {
    let observations = nodes.iter().filter_map(|id| observations.get(id));
    let addresses = observations.flat_map(|node| node.addresses.values());
    addresses.map(ToString::to_string).collect()
}
