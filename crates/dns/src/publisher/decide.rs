//! Decisions about each name of a zone. Pure but for the time, which comes in.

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

/// The facts on which the decisions about one zone rest.
pub(super) struct Facts<'a> {
    pub(super) input: &'a PublicationInput,
    /// The names of the spec that are in this zone.
    pub(super) goals: &'a [PublishedName],
    /// Whether names that the spec has not may be given up: not while zones of it are not found.
    pub(super) are_goals_whole: bool,
    /// The provider's name for the zone.
    pub(super) zone: &'a str,
    /// The room that a name has there.
    pub(super) room: Room,
    pub(super) records: &'a [RecordSet],
    /// The fleet's ownership of the highest term in the zone.
    pub(super) highest: Option<&'a Ownership>,
    /// The remaining time of another leader's lease on any name of the fleet.
    pub(super) rival_lease: Option<Duration>,
    pub(super) names: &'a BTreeMap<String, NameMemory>,
    /// Names that were given up by hand.
    pub(super) given_up: &'a BTreeSet<String>,
    /// The health checks that are there; none if that could not be learned.
    pub(super) checks: Option<&'a BTreeMap<CheckKey, String>>,
    /// Why some are missing.
    pub(super) checks_error: Option<&'a str>,
    pub(super) now: Instant,
}

/// The decision about one name.
#[derive(Debug, Clone)]
pub(super) struct Decision {
    pub(super) name: String,
    /// The zone as the record of the spec names it; none for names that the spec has not.
    pub(super) spec_zone: Option<SpecZone>,
    pub(super) present: Present,
    pub(super) lease: Lease,
    pub(super) wanted: Vec<RecordSet>,
    pub(super) action: Action,
    pub(super) held_back: Vec<String>,
}

/// An action at one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Nothing.
    Rest,
    /// These changes, if any, behind a new ownership record.
    Write {
        changes: Vec<Change>,
        /// Whether they take clients away from nodes, and do nothing else.
        is_removal: bool,
        /// Whether they put right what somebody else has changed.
        is_repair: bool,
    },
    /// The name's sets go, and its ownership record.
    Release,
}

impl Decision {
    /// The changes of its sets, without a release.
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

    /// The sets that are there after it; none where those are not as wanted, and nothing is changed.
    pub(super) fn target(&self) -> Option<Vec<RecordSet>> {
        if self.action == Action::Release {
            return Some(Vec::new());
        }
        let after = plan::after(self.present.sets.clone(), self.changes());
        (!self.changes().is_empty() || is_same(&after, &self.wanted)).then_some(after)
    }
}

/// All that is to be done in a zone.
#[derive(Debug, Clone, Default)]
pub(super) struct Decisions {
    pub(super) names: Vec<Decision>,
    /// The health checks of the names that this leader may write.
    pub(super) checks: Vec<WantedCheck>,
}

impl Facts<'_> {
    pub(super) fn decide(&self) -> Decisions {
        let mut all = Decisions::default();
        for published in self.goals {
            self.goal(published, &mut all);
        }
        let known = all.names.iter().map(|decision| decision.name.clone());
        let known: BTreeSet<_> = known.collect();
        if self.are_goals_whole {
            let owned = plan::owned(|found| self.input.claimant.owns(found), self.records);
            let gone = owned.into_iter().filter(|name| !known.contains(name));
            all.names.extend(gone.map(|name| self.gone(name)));
        }
        all
    }

    fn goal(&self, published: &PublishedName, all: &mut Decisions) {
        let PublicationInput {
            claimant, nodes, ..
        } = self.input;
        let fleet = &claimant.fleet;
        let main = plan::present(&published.name, self.records);
        let mut before = published_now(&main.sets, fleet, nodes);
        if before.is_empty()
            && let Some(sets) = self.memory(&published.name).sets()
        {
            before = published_now(sets, fleet, nodes);
        }
        let mut service = service(nodes, &before, published.min_published);
        let left_out = room::fit(published, nodes, &before, &mut service, self.room);
        let checks = self.checks(published, &main);
        let waits = self.waits_for_check(published, &service, &checks);
        let main_name = crate::record::normal(&published.name);
        let mut serving = addresses(&service.published, nodes);
        serving.extend(published.moving.iter().map(ToString::to_string));
        let staying = Staying {
            serving,
            draining: addresses(&service.draining, nodes),
        };
        for (name, mut sets) in wanted(published, fleet, nodes, &service, &checks) {
            if self.given_up.contains(&name) {
                continue;
            }
            for set in &mut sets {
                if let RecordData::Alias { zone, .. } = &mut set.data {
                    self.zone.clone_into(zone);
                }
            }
            let is_main = name == main_name;
            // An alias has to have something to stand for.
            let waits = waits.clone().filter(|_| is_main || main.sets.is_empty());
            let spec_zone = SpecZone::of(published);
            let mut decision = self.name(name, spec_zone, sets, &staying, waits);
            if is_main {
                decision.held_back.extend(service.held_back.clone());
                decision
                    .held_back
                    .extend(self.no_room(published, &left_out));
                if decision.lease.may_write() {
                    let checks = wanted_checks(published, nodes, &service, &self.input.tls_ports);
                    all.checks.extend(checks);
                    decision
                        .held_back
                        .extend(self.unchecked(published, &service));
                }
            }
            all.names.push(decision);
        }
    }

    /// The health checks on which the name's records can depend: until a new one is there, the one that they have.
    fn checks(&self, published: &PublishedName, main: &Present) -> HealthChecks {
        if published.health_check.is_none() {
            return HealthChecks::default();
        }
        let PublicationInput {
            claimant, nodes, ..
        } = self.input;
        let mut checks = checks_now(&main.sets, &claimant.fleet, nodes);
        if let Some(ids) = self.checks {
            let found = checks_of(&published.name, ids);
            checks.of_nodes.extend(found.of_nodes);
            checks.of_primaries = found.of_primaries.or(checks.of_primaries);
        }
        checks
    }

    /// Why a name with primary nodes cannot be published yet: Route53 takes no primary set without a health check (Amazon Route 53
    /// API Reference, `ResourceRecordSet`, `Failover`).
    fn waits_for_check(
        &self,
        published: &PublishedName,
        service: &Service,
        checks: &HealthChecks,
    ) -> Option<String> {
        let Routing::Failover { primary } = &published.routing else {
            return None;
        };
        let mut primary = primary.iter();
        let has_primary = primary.any(|id| service.published.contains(id));
        (has_primary && checks.of_primaries.is_none()).then(|| {
            "waiting for the primary nodes' health check, which Route 53 requires"
                .to_owned()
        })
    }

    fn no_room(&self, published: &PublishedName, left_out: &[NodeId]) -> Option<String> {
        let most = match published.routing {
            Routing::Multivalue | Routing::Weighted => format!("{} nodes", self.room.sets),
            Routing::Simple | Routing::Failover { .. } => {
                format!("{} addresses per record set", self.room.values)
            }
        };
        (!left_out.is_empty()).then(|| {
            format!(
                "a name supports at most {most} with this `routing`, so {} not published; use an additional name",
                are(left_out)
            )
        })
    }

    /// The health checks that are missing, with the reason.
    fn unchecked(&self, published: &PublishedName, service: &Service) -> Vec<String> {
        let inside = uncheckable(published, &self.input.nodes, service);
        let inside: Vec<_> = inside.into_iter().cloned().collect();
        let inside = (!inside.is_empty()).then(|| {
            format!(
                "{} published without a health check, because checks come from the internet and \
                 cannot reach private addresses",
                are(&inside)
            )
        });
        let error = self
            .checks_error
            .filter(|_| published.health_check.is_some());
        inside.into_iter().chain(error.map(str::to_owned)).collect()
    }

    /// A name that the spec has. `waits` says why nothing may come there yet.
    fn name(
        &self,
        name: String,
        spec_zone: SpecZone,
        wanted: Vec<RecordSet>,
        staying: &Staying,
        waits: Option<String>,
    ) -> Decision {
        let memory = self.memory(&name);
        let present = plan::present(&name, self.records);
        let lease = self.lease(&present, memory);
        let mut held_back: Vec<_> = why_not(&lease).into_iter().collect();
        held_back.extend(plan::delegation(&name, self.records).map(delegated));
        let has_vanished = present.ownership_record.is_none() && memory.was_ours();
        let may_write = lease.may_write() && (self.input.claimant.has_majority || !has_vanished);
        if lease.may_write() && !may_write {
            held_back.push(
                "the ownership record was deleted, and only a leader with a quorum can recreate it"
                    .to_owned(),
            );
        }
        let fleet = &self.input.claimant.fleet;
        let difference = plan::difference(&name, &present, &wanted, fleet);
        let changes = match difference {
            Ok(changes) if !wanted.is_empty() => changes,
            Ok(_) => {
                held_back.push(match present.sets.is_empty() {
                    true => "no node in service has an address of the requested kind yet".to_owned(),
                    false => {
                        "no node in service has an address of the requested kind; keeping the current records".to_owned()
                    }
                });
                Vec::new()
            }
            // The lease of what is ours is kept all the same.
            Err(refusal) => {
                held_back.push(refusal.to_string());
                Vec::new()
            }
        };
        let changes = match waits {
            Some(why) if !changes.is_empty() => {
                held_back.push(why);
                Vec::new()
            }
            _ => changes,
        };
        let changes = self.unless_refused(memory, &wanted, changes, &mut held_back);
        let drift = self.drift(memory, &present, &wanted, &changes);
        held_back.extend(drift.map(drifted));
        let (changes, is_removal) = match drift {
            Some(Drift::Report) => (Vec::new(), false),
            _ => self.first(
                memory,
                changes,
                plan::retreat(&present, staying, fleet),
                &present,
            ),
        };
        held_back.extend(memory.contested(self.now).map(contested));
        let is_due = match lease {
            Lease::Held => !changes.is_empty() || self.is_renewal_due(memory),
            Lease::Take => true,
            _ => !changes.is_empty(),
        };
        // Refused changes are remembered by their records; this is about the ownership record alone.
        let is_barred = changes.is_empty() && memory.is_barred(self.now);
        let action = match may_write && is_due && !is_barred {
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
            present,
            lease,
            wanted,
            action,
            held_back,
        }
    }

    /// The changes to make now, and whether these are `removals` alone: they go first where the rest cannot be made, or where
    /// something was not taken of late.
    fn first(
        &self,
        memory: &NameMemory,
        changes: Vec<Change>,
        removals: Vec<Change>,
        present: &Present,
    ) -> (Vec<Change>, bool) {
        let is_all = changes.iter().collect::<BTreeSet<_>>() == removals.iter().collect();
        let target = plan::after(present.sets.clone(), &removals);
        let go_first = (changes.is_empty() || is_all || memory.is_wary(self.now))
            && memory.refusal(&target, self.now).is_none();
        match go_first && !removals.is_empty() {
            true => (removals, true),
            false => (changes, false),
        }
    }

    /// A name that is ours, and that the spec has no more or that was given up.
    fn gone(&self, name: String) -> Decision {
        let present = plan::present(&name, self.records);
        let lease = self.lease(&present, self.memory(&name));
        let mut held_back: Vec<_> = why_not(&lease).into_iter().collect();
        let fleet = &self.input.claimant.fleet;
        let is_clean = match plan::released(&name, &present, fleet) {
            Ok(_) => true,
            Err(refusal) => {
                held_back.push(refusal.to_string());
                false
            }
        };
        let refusal = self.memory(&name).refusal(&[], self.now);
        held_back.extend(refusal.map(not_taken));
        let action = match is_clean && refusal.is_none() && lease.may_write() {
            true => Action::Release,
            false => Action::Rest,
        };
        Decision {
            name,
            spec_zone: None,
            present,
            lease,
            wanted: Vec::new(),
            action,
            held_back,
        }
    }

    fn unless_refused(
        &self,
        memory: &NameMemory,
        wanted: &[RecordSet],
        changes: Vec<Change>,
        held_back: &mut Vec<String>,
    ) -> Vec<Change> {
        match memory.refusal(wanted, self.now) {
            Some(why) if !changes.is_empty() => {
                held_back.push(not_taken(why));
                Vec::new()
            }
            _ => changes,
        }
    }

    /// Whether `changes` only undo what somebody else did, and what the spec wants of those then: drift that is shown only is
    /// left until something else is wanted.
    fn drift(
        &self,
        memory: &NameMemory,
        present: &Present,
        wanted: &[RecordSet],
        changes: &[Change],
    ) -> Option<Drift> {
        let is_drift = !changes.is_empty()
            && memory.is_ours(present.ownership.as_ref())
            && memory
                .sets()
                .is_some_and(|sets| is_same(sets, wanted) && !is_same(sets, &present.sets));
        is_drift.then_some(self.input.publication.drift)
    }

    fn is_renewal_due(&self, memory: &NameMemory) -> bool {
        let renewal = renewal_interval(self.input.publication.lease_ttl.duration());
        memory
            .written()
            .is_none_or(|written| self.now.saturating_duration_since(written) >= renewal)
    }

    /// A leader that was superseded at one name of a zone is so at all of them: also at those that its successor has not come to
    /// yet, or has given up.
    fn lease(&self, present: &Present, memory: &NameMemory) -> Lease {
        let claimant = &self.input.claimant;
        let lease = lease(
            claimant,
            present.ownership.as_ref(),
            memory.unchanged(),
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

/// The addresses of `nodes`, as records have them.
fn addresses(nodes: &BTreeSet<NodeId>, known: &BTreeMap<NodeId, NodeEvidence>) -> BTreeSet<String> {
    let known = nodes.iter().filter_map(|id| known.get(id));
    let addresses = known.flat_map(|node| node.addresses.values());
    addresses.map(ToString::to_string).collect()
}
