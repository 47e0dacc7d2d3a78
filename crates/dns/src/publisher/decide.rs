//! Decides what to do with each name in a zone. Performs no I/O and takes the time as an input.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hafleet_model::NodeId;
use hafleet_model::spec::{Drift, PublishedName, Routing};
use tokio::time::Instant;

use super::before::{checks_now, published_now};
use super::memory::{NameMemory, is_same};
use super::words::{are, contested, delegated, drifted, not_taken, why_not};
use super::{PublicationInput, SpecZone};
use crate::checks::{CheckKey, WantedCheck, checks_of, uncheckable, wanted_checks};
use crate::fence::Ownership;
use crate::lease::{Lease, lease, renewal_interval};
use crate::plan::{self, Present, Staying};
use crate::provider::Change;
use crate::record::{RecordData, RecordSet};
use crate::room::{self, Room};
use crate::service::{NodeEvidence, Service, service};
use crate::wanted::{HealthChecks, wanted};

/// The inputs to the decisions for one zone.
pub(super) struct Facts<'a> {
    pub(super) input: &'a PublicationInput,
    /// The spec's names in this zone.
    pub(super) goals: &'a [PublishedName],
    /// Whether every zone in the spec has been looked up. Until then no name is released, because `spec_names` may be
    /// incomplete.
    pub(super) are_goals_whole: bool,
    /// The provider's ID of the zone.
    pub(super) zone: &'a str,
    pub(super) room: Room,
    pub(super) records: &'a [RecordSet],
    /// The fleet's ownership record with the highest term in the zone.
    pub(super) highest: Option<&'a Ownership>,
    /// The remaining time of another leader's lease on any name of the fleet.
    pub(super) rival_lease: Option<Duration>,
    pub(super) names: &'a BTreeMap<String, NameMemory>,
    /// Names that an operator released.
    pub(super) given_up: &'a BTreeSet<String>,
    /// The IDs of the existing health checks, or `None` if they are not known.
    pub(super) checks: Option<&'a BTreeMap<CheckKey, String>>,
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
    pub(super) present: Present,
    pub(super) lease: Lease,
    pub(super) wanted: Vec<RecordSet>,
    pub(super) action: Action,
    /// The reasons why the name cannot reach its desired state, for status output.
    pub(super) held_back: Vec<String>,
}

/// The action to take for one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Rest,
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
    /// Returns the record changes of a write. Other actions have none.
    pub(super) fn changes(&self) -> &[Change] {
        match &self.action {
            Action::Write { changes, .. } => changes,
            Action::Rest | Action::Release => &[],
        }
    }

    /// Returns whether the write only extends this leader's lease.
    pub(super) fn is_renewal(&self) -> bool {
        self.lease == Lease::Held && self.action != Action::Release && self.changes().is_empty()
    }

    pub(super) fn is_removal(&self) -> bool {
        matches!(self.action, Action::Write { is_removal, .. } if is_removal)
    }

    /// Returns the name's record sets after the action, or `None` if the action leaves undesired sets unchanged.
    pub(super) fn target(&self) -> Option<Vec<RecordSet>> {
        if self.action == Action::Release {
            return Some(Vec::new());
        }
        let after = plan::after(self.present.sets.clone(), self.changes());
        (!self.changes().is_empty() || is_same(&after, &self.wanted)).then_some(after)
    }
}

/// The decisions for all names in a zone.
#[derive(Debug, Clone, Default)]
pub(super) struct Decisions {
    pub(super) names: Vec<Decision>,
    /// The desired health checks of the names that this leader may write.
    pub(super) checks: Vec<WantedCheck>,
}

impl Facts<'_> {
    pub(super) fn decide(&self) -> Decisions {
        let mut decisions = Decisions::default();
        for published in self.goals {
            self.goal(published, &mut decisions);
        }
        let decided_names = decisions.names.iter().map(|decision| decision.name.clone());
        let decided_names: BTreeSet<_> = decided_names.collect();
        if self.are_goals_whole {
            let owned = plan::owned(|ownership| self.input.claimant.owns(ownership), self.records);
            let obsolete = owned.into_iter().filter(|name| !decided_names.contains(name));
            decisions.names.extend(obsolete.map(|name| self.gone(name)));
        }
        decisions
    }

    fn goal(&self, published: &PublishedName, decisions: &mut Decisions) {
        let PublicationInput {
            claimant, nodes, ..
        } = self.input;
        let fleet = &claimant.fleet;
        let current = plan::present(&published.name, self.records);
        let mut previous = published_now(&current.sets, fleet, nodes);
        if previous.is_empty()
            && let Some(sets) = self.memory(&published.name).sets()
        {
            previous = published_now(sets, fleet, nodes);
        }
        let mut selection = service(nodes, &previous, published.min_published);
        let excluded = room::fit(published, nodes, &previous, &mut selection, self.room);
        let checks = self.checks(published, &current);
        let wait_reason = self.waits_for_check(published, &selection, &checks);
        let main_name = crate::record::normal(&published.name);
        let mut serving = addresses(&selection.published, nodes);
        serving.extend(published.moving.iter().map(ToString::to_string));
        let allowed = Staying {
            serving,
            draining: addresses(&selection.draining, nodes),
        };
        for (name, mut sets) in wanted(published, fleet, nodes, &selection, &checks) {
            if self.given_up.contains(&name) {
                continue;
            }
            for set in &mut sets {
                if let RecordData::Alias { zone, .. } = &mut set.data {
                    self.zone.clone_into(zone);
                }
            }
            let is_main = name == main_name;
            // An alias has to wait only while its target does not exist.
            let wait_reason = wait_reason.clone().filter(|_| is_main || current.sets.is_empty());
            let spec_zone = SpecZone::of(published);
            let mut decision = self.name(name, spec_zone, sets, &allowed, wait_reason);
            if is_main {
                decision.held_back.extend(selection.held_back.clone());
                decision
                    .held_back
                    .extend(self.no_room(published, &excluded));
                if decision.lease.may_write() {
                    let checks = wanted_checks(published, nodes, &selection, &self.input.tls_ports);
                    decisions.checks.extend(checks);
                    decision
                        .held_back
                        .extend(self.unchecked(published, &selection));
                }
            }
            decisions.names.push(decision);
        }
    }

    /// Returns the health checks that the name's records can use. A record keeps its current check until the
    /// replacement exists.
    fn checks(&self, published: &PublishedName, current: &Present) -> HealthChecks {
        if published.health_check.is_none() {
            return HealthChecks::default();
        }
        let PublicationInput {
            claimant, nodes, ..
        } = self.input;
        let mut checks = checks_now(&current.sets, &claimant.fleet, nodes);
        if let Some(ids) = self.checks {
            let synced = checks_of(&published.name, ids);
            checks.of_nodes.extend(synced.of_nodes);
            checks.of_primaries = synced.of_primaries.or(checks.of_primaries);
        }
        checks
    }

    /// Returns a message if a failover name has to wait, because Route 53 rejects a primary set without a health check
    /// (Amazon Route 53 API Reference, `ResourceRecordSet`, `Failover`).
    fn waits_for_check(
        &self,
        published: &PublishedName,
        selection: &Service,
        checks: &HealthChecks,
    ) -> Option<String> {
        let Routing::Failover { primary } = &published.routing else {
            return None;
        };
        let mut primary = primary.iter();
        let has_primary = primary.any(|id| selection.published.contains(id));
        (has_primary && checks.of_primaries.is_none()).then(|| {
            "waiting for the primary nodes' health check, which Route 53 requires"
                .to_owned()
        })
    }

    fn no_room(&self, published: &PublishedName, excluded: &[NodeId]) -> Option<String> {
        let limit = match published.routing {
            Routing::Multivalue | Routing::Weighted => format!("{} nodes", self.room.sets),
            Routing::Simple | Routing::Failover { .. } => {
                format!("{} addresses per record set", self.room.values)
            }
        };
        (!excluded.is_empty()).then(|| {
            format!(
                "a name supports at most {limit} with this `routing`, so {} not published; use an additional name",
                are(excluded)
            )
        })
    }

    /// Returns messages that explain missing health checks.
    fn unchecked(&self, published: &PublishedName, selection: &Service) -> Vec<String> {
        let private_nodes = uncheckable(published, &self.input.nodes, selection);
        let private_nodes: Vec<_> = private_nodes.into_iter().cloned().collect();
        let message = (!private_nodes.is_empty()).then(|| {
            format!(
                "{} published without a health check, because checks come from the internet and \
                 cannot reach private addresses",
                are(&private_nodes)
            )
        });
        let error = self
            .checks_error
            .filter(|_| published.health_check.is_some());
        message.into_iter().chain(error.map(str::to_owned)).collect()
    }

    /// Decides the action for one name or alias in the spec. If `wait_reason` is set, only removals are made.
    fn name(
        &self,
        name: String,
        spec_zone: SpecZone,
        desired: Vec<RecordSet>,
        allowed: &Staying,
        wait_reason: Option<String>,
    ) -> Decision {
        let state = self.memory(&name);
        let current = plan::present(&name, self.records);
        let lease = self.lease(&current, state);
        let mut held_back: Vec<_> = why_not(&lease).into_iter().collect();
        held_back.extend(plan::delegation(&name, self.records).map(delegated));
        let has_vanished = current.ownership_record.is_none() && state.was_ours();
        let may_write = lease.may_write() && (self.input.claimant.has_majority || !has_vanished);
        if lease.may_write() && !may_write {
            held_back.push(
                "the ownership record was deleted, and only a leader with a quorum can recreate it"
                    .to_owned(),
            );
        }
        let fleet = &self.input.claimant.fleet;
        let diff = plan::difference(&name, &current, &desired, fleet);
        let changes = match diff {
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
            // The lease on a name that the fleet owns is still renewed.
            Err(error) => {
                held_back.push(error.to_string());
                Vec::new()
            }
        };
        let changes = match wait_reason {
            Some(reason) if !changes.is_empty() => {
                held_back.push(reason);
                Vec::new()
            }
            _ => changes,
        };
        let changes = self.unless_refused(state, &desired, changes, &mut held_back);
        let drift = self.drift(state, &current, &desired, &changes);
        held_back.extend(drift.map(drifted));
        let (changes, is_removal) = match drift {
            Some(Drift::Report) => (Vec::new(), false),
            _ => self.first(
                state,
                changes,
                plan::retreat(&current, allowed, fleet),
                &current,
            ),
        };
        held_back.extend(state.contested(self.now).map(contested));
        let is_due = match lease {
            Lease::Held => !changes.is_empty() || self.is_renewal_due(state),
            Lease::Take => true,
            _ => !changes.is_empty(),
        };
        // Rejected record changes were filtered out above, so this only suspends writes of the ownership record alone.
        let is_suspended = changes.is_empty() && state.is_barred(self.now);
        let action = match may_write && is_due && !is_suspended {
            true => Action::Write {
                changes,
                is_removal,
                is_repair: drift == Some(Drift::Repair),
            },
            false => Action::Rest,
        };
        Decision {
            name,
            spec_zone: Some(spec_zone),
            present: current,
            lease,
            wanted: desired,
            action,
            held_back,
        }
    }

    /// Returns the changes to make now, and whether they are only `removals`. Removals are sent on their own if no
    /// other change is possible, or if the provider recently rejected a change to the name.
    fn first(
        &self,
        state: &NameMemory,
        changes: Vec<Change>,
        removals: Vec<Change>,
        current: &Present,
    ) -> (Vec<Change>, bool) {
        let only_removals = changes.iter().collect::<BTreeSet<_>>() == removals.iter().collect();
        let target = plan::after(current.sets.clone(), &removals);
        let removals_first = (changes.is_empty() || only_removals || state.is_wary(self.now))
            && state.refusal(&target, self.now).is_none();
        match removals_first && !removals.is_empty() {
            true => (removals, true),
            false => (changes, false),
        }
    }

    /// Decides the action for a name that the fleet owns, but that was removed from the spec or released.
    fn gone(&self, name: String) -> Decision {
        let current = plan::present(&name, self.records);
        let lease = self.lease(&current, self.memory(&name));
        let mut held_back: Vec<_> = why_not(&lease).into_iter().collect();
        let fleet = &self.input.claimant.fleet;
        let is_releasable = match plan::released(&name, &current, fleet) {
            Ok(_) => true,
            Err(error) => {
                held_back.push(error.to_string());
                false
            }
        };
        let rejection = self.memory(&name).refusal(&[], self.now);
        held_back.extend(rejection.map(not_taken));
        let action = match is_releasable && rejection.is_none() && lease.may_write() {
            true => Action::Release,
            false => Action::Rest,
        };
        Decision {
            name,
            spec_zone: None,
            present: current,
            lease,
            wanted: Vec::new(),
            action,
            held_back,
        }
    }

    fn unless_refused(
        &self,
        state: &NameMemory,
        desired: &[RecordSet],
        changes: Vec<Change>,
        held_back: &mut Vec<String>,
    ) -> Vec<Change> {
        match state.refusal(desired, self.now) {
            Some(reason) if !changes.is_empty() => {
                held_back.push(not_taken(reason));
                Vec::new()
            }
            _ => changes,
        }
    }

    /// Returns the spec's drift policy if `changes` would only revert an external modification. With `report`, the
    /// drift remains until the desired records change.
    fn drift(
        &self,
        state: &NameMemory,
        current: &Present,
        desired: &[RecordSet],
        changes: &[Change],
    ) -> Option<Drift> {
        let is_drift = !changes.is_empty()
            && state.is_ours(current.ownership.as_ref())
            && state
                .sets()
                .is_some_and(|sets| is_same(sets, desired) && !is_same(sets, &current.sets));
        is_drift.then_some(self.input.publication.drift)
    }

    fn is_renewal_due(&self, state: &NameMemory) -> bool {
        let renewal = renewal_interval(self.input.publication.lease_ttl.duration());
        state
            .written()
            .is_none_or(|written| self.now.saturating_duration_since(written) >= renewal)
    }

    /// Evaluates the lease on a name. A leader that is superseded at one name is superseded in the entire zone,
    /// including names that its successor has released or not yet written.
    fn lease(&self, current: &Present, state: &NameMemory) -> Lease {
        let claimant = &self.input.claimant;
        let lease = lease(
            claimant,
            current.ownership.as_ref(),
            state.unchanged(),
            self.input.publication.lease_ttl.duration(),
        );
        match self.highest {
            Some(highest) if lease.may_write() && highest.term > claimant.term => {
                Lease::Superseded {
                    term: highest.term,
                    leader: highest.leader.clone(),
                }
            }
            // A leader without a quorum acquires no name while another leader is active at any name (invariant I21).
            _ if matches!(lease, Lease::Free | Lease::Take) => {
                self.rival_lease.map_or(lease, Lease::Wait)
            }
            _ => lease,
        }
    }

    fn memory(&self, name: &str) -> &NameMemory {
        static NOTHING: NameMemory = NameMemory::NOTHING;
        let name = crate::record::normal(name);
        self.names.get(&name).unwrap_or(&NOTHING)
    }
}

/// Returns the addresses of `nodes`, formatted as record values.
fn addresses(nodes: &BTreeSet<NodeId>, observations: &BTreeMap<NodeId, NodeEvidence>) -> BTreeSet<String> {
    let observations = nodes.iter().filter_map(|id| observations.get(id));
    let addresses = observations.flat_map(|node| node.addresses.values());
    addresses.map(ToString::to_string).collect()
}
