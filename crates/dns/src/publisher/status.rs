//! The state of names in DNS, as a round leaves it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use hafleet_model::spec::PublishedName;
use hafleet_model::{NodeId, Term};
use tokio::time::Instant;

use super::before::published_now;
use super::decide::Decision;
use super::keeper::ZoneKeeper;
use super::memory::{NameMemory, is_same};
use super::{PublicationInput, Publisher, SpecZone};
use crate::fence::Ownership;
use crate::lease::Lease;
use crate::plan::present;
use crate::provider::{Change, ProviderError};
use crate::record::{RecordSet, normal};

/// The result of a round.
#[derive(Debug, Clone, Default)]
pub struct Round {
    /// Every name that the spec has, its aliases, and names that are being given up.
    pub names: Vec<NameStatus>,
    /// The leader of the highest term that holds a name, where that is not this one. Whoever sees it leads no more, or has to
    /// claim above its term.
    pub rival: Option<Rival>,
    /// Errors that keep whole zones from being read or written, by the zone's name in the spec. A leader that is refused everywhere
    /// ([`ProviderError::Refused`]) cannot publish, and another may be able to.
    pub troubles: BTreeMap<String, ProviderError>,
    /// When the next round is due if nothing changes until then.
    pub next: Duration,
}

/// A leader that another one was stopped by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rival {
    /// Its term. It may equal the own one.
    pub term: Term,
    /// Its id.
    pub leader: NodeId,
}

/// How a name stands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameStatus {
    /// The zone, as the provider calls it; as the spec does while it was not found.
    pub zone: String,
    /// The name.
    pub name: String,
    /// The sets that should be there.
    pub wanted: Vec<RecordSet>,
    /// The record sets that were last read from the provider.
    pub published: Vec<RecordSet>,
    /// The time of that read.
    pub read_at: Option<SystemTime>,
    /// The nodes that are published there with a weight above 0; for aliases none.
    pub nodes: BTreeSet<NodeId>,
    /// The write that changed it last, by this leader.
    pub last_change: Option<LastChange>,
    /// The holder of the lease, with its term.
    pub holder: Option<Ownership>,
    /// What is held back, and why. Empty: it is as it should be, or becomes so with the next write.
    pub held_back: Vec<String>,
}

impl NameStatus {
    /// Returns whether the records that were last read are the desired ones.
    pub fn is_in_sync(&self) -> bool {
        is_same(&self.wanted, &self.published)
    }
}

/// A write that was accepted. The times are for people to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastChange {
    /// When it was accepted.
    pub at: SystemTime,
    /// When all name servers had it; none if that is not known yet.
    pub in_sync_at: Option<SystemTime>,
}

/// The changes that a round would make at a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamePlan {
    /// The zone, as the provider calls it.
    pub zone: String,
    /// The name.
    pub name: String,
    /// Changes of its records, without those of ownership.
    pub changes: Vec<Change>,
    /// Reasons for which something is held back.
    pub held_back: Vec<String>,
}

impl Publisher {
    pub(super) fn report(
        &self,
        input: &PublicationInput,
        goals: &BTreeMap<String, Vec<PublishedName>>,
    ) -> Round {
        let now = Instant::now();
        let mut round = Round::default();
        let mut due = Vec::new();
        for (zone, keeper) in &self.keepers {
            let trouble = keeper.pause.until().map(|(_, error)| error.clone());
            let paused = trouble.as_ref().map(ToString::to_string);
            let trouble = trouble.or_else(|| keeper.clients.trouble(now));
            for known in self
                .spec_zones
                .iter()
                .filter(|known| known.zone.as_ref() == Some(zone))
            {
                let name = &known.spec_zone.zone;
                round
                    .troubles
                    .extend(trouble.clone().map(|error| (name.clone(), error)));
            }
            let names = keeper.names_of(input, zone);
            let unread = goals.get(zone).into_iter().flatten();
            let unread = unread
                .filter(|record| !names.iter().any(|name| name.name == normal(&record.name)))
                .map(|record| unknown(zone, record));
            let all = names.iter().cloned().chain(unread).collect::<Vec<_>>();
            for mut name in all {
                name.held_back.extend(paused.clone());
                round.names.push(name);
            }
            round.rival = round
                .rival
                .into_iter()
                .chain(keeper.rival())
                .max_by_key(|rival| rival.term);
            due.push(keeper.due(input));
        }
        for known in self.spec_zones.iter().filter(|known| known.zone.is_none()) {
            let trouble = known.pause.until().map(|(_, error)| error.clone());
            let why = trouble.as_ref().map(ToString::to_string);
            let zone = &known.spec_zone.zone;
            round
                .troubles
                .extend(trouble.map(|error| (zone.clone(), error)));
            let records = input.publication.records.iter();
            for record in records.filter(|record| SpecZone::of(record) == known.spec_zone) {
                let mut name = unknown(&record.zone, record);
                name.held_back.extend(why.clone());
                round.names.push(name);
            }
            due.extend(known.pause.until().map(|(at, _)| at));
        }
        let idle = input.publication.lease_ttl.duration();
        round.next = due
            .into_iter()
            .map(|at| at.saturating_duration_since(now))
            .min()
            .map_or(idle, |next| next.min(idle));
        round
    }
}

/// Of a name that was not looked at yet.
fn unknown(zone: &str, record: &PublishedName) -> NameStatus {
    NameStatus {
        zone: zone.to_owned(),
        name: normal(&record.name),
        wanted: Vec::new(),
        published: Vec::new(),
        read_at: None,
        nodes: Default::default(),
        last_change: None,
        holder: None,
        held_back: Vec::new(),
    }
}

impl ZoneKeeper {
    fn names_of(&self, input: &PublicationInput, zone: &str) -> Vec<NameStatus> {
        let status = |decision: &Decision| {
            let last_read = self.last_read.as_ref();
            let present = last_read.map(|read| present(&decision.name, &read.records));
            let present = present.unwrap_or_default();
            let memory = self.names.get(&decision.name);
            NameStatus {
                zone: zone.to_owned(),
                name: decision.name.clone(),
                wanted: decision.wanted.clone(),
                nodes: published_now(&present.sets, &input.claimant.fleet, &input.nodes),
                published: present.sets,
                read_at: last_read.map(|read| read.wall_time),
                last_change: memory.and_then(NameMemory::last_change),
                holder: present.ownership,
                held_back: decision.held_back.clone(),
            }
        };
        self.decisions.names.iter().map(status).collect()
    }

    /// The leader of the highest term that stops this one.
    fn rival(&self) -> Option<Rival> {
        let rivals = self.decisions.names.iter().filter_map(|decision| {
            let (term, leader) = match (&decision.lease, &decision.present.ownership) {
                (Lease::Superseded { term, leader }, _) => (*term, leader),
                (Lease::Tied { leader }, Some(ownership)) => (ownership.term, leader),
                _ => return None,
            };
            Some(Rival {
                term,
                leader: leader.clone(),
            })
        });
        rivals.max_by_key(|rival| rival.term)
    }
}
