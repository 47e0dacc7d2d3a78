//! The report of a *round* (one run of the DNS publisher): the status of each name, zone errors and competing leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use hafleet_model::spec::PublishedName;
use hafleet_model::{NodeId, Term};
use tokio::time::Instant;

use super::current::published_nodes;
use super::decide::Decision;
use super::name_state::{NameState, are_same_sets};
use super::reconciler::ZoneReconciler;
use super::{PublicationInput, Publisher, SpecZone};
use crate::fence::Ownership;
use crate::lease::Lease;
use crate::plan::current_records;
use crate::provider::{Change, ProviderError};
use crate::record::{RecordSet, normalize_name};

#[derive(Debug, Clone, Default)]
pub struct RoundReport {
    /// The status of each DNS name and alias in the spec. Also includes the names that are being deleted from a zone.
    pub names: Vec<NameStatus>,
    /// The competing leader with the highest term. If there is one, this node must step down or claim a higher term.
    pub rival: Option<Rival>,
    /// Errors that affect an entire zone, keyed by the zone's name in the spec. If every zone reports
    /// [`ProviderError::Denied`], this leader cannot publish, but another node might.
    pub zone_errors: BTreeMap<String, ProviderError>,
    /// The delay until the next round. A change of the [`PublicationInput`] starts a round earlier.
    pub next_round_in: Duration,
}

/// Another leader that has written one of the fleet's names, and thereby blocks this leader's writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rival {
    /// The rival's term, which may equal this leader's.
    pub term: Term,
    pub leader: NodeId,
}

/// The desired and observed state of one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameStatus {
    /// The provider's ID of the zone. Until that ID has been looked up, this is the zone's name from the spec.
    pub zone: String,
    pub name: String,
    pub desired: Vec<RecordSet>,
    /// The record sets that were last read from the provider.
    pub published: Vec<RecordSet>,
    /// The time at which `published` was read, or `None` if the zone has not been read yet.
    pub read_at: Option<SystemTime>,
    /// The nodes that are published with a non-zero weight. Empty for aliases.
    pub nodes: BTreeSet<NodeId>,
    /// This leader's last change to the records.
    pub last_change: Option<LastChange>,
    /// The name's *ownership record*: a TXT record with the ID and term of the last leader to write the name.
    pub holder: Option<Ownership>,
    /// The reasons why changes are blocked, and warnings such as drift. If empty, the records are up to date or the
    /// next write will update them.
    pub held_back: Vec<String>,
}

impl NameStatus {
    pub fn is_in_sync(&self) -> bool {
        are_same_sets(&self.desired, &self.published)
    }
}

/// The wall-clock times of an accepted change, for display only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastChange {
    /// The time at which the provider accepted the change.
    pub at: SystemTime,
    /// The time at which a poll showed that the change had reached all name servers.
    pub in_sync_at: Option<SystemTime>,
}

/// The changes that a round would make to one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamePlan {
    /// The provider's ID of the zone.
    pub zone: String,
    pub name: String,
    /// The record changes, excluding the ownership record.
    pub changes: Vec<Change>,
    /// The reasons why further changes are blocked.
    pub held_back: Vec<String>,
}

impl Publisher {
    /// Builds the report of a round. `names_by_zone` has the spec's DNS names, keyed by the provider's zone ID.
    pub(super) fn report(
        &self,
        input: &PublicationInput,
        names_by_zone: &BTreeMap<String, Vec<PublishedName>>,
    ) -> RoundReport {
        let now = Instant::now();
        let mut report = RoundReport::default();
        let mut deadlines = Vec::new();
        for (zone_id, reconciler) in &self.reconcilers {
            let zone_failure = reconciler.retry.last_failure().map(|(_, error)| error);
            // A zone has one API client per credential, such as a TSIG key. Each client fails and backs off separately.
            let client_failure = || reconciler.clients.backoff_error(now);
            if let Some(error) = zone_failure.cloned().or_else(client_failure) {
                // The spec may refer to this zone by several names. Report the error under each of them.
                let entries = self.spec_zones.iter();
                for entry in entries.filter(|entry| entry.zone_id.as_ref() == Some(zone_id)) {
                    let zone_name = entry.spec_zone.zone.clone();
                    report.zone_errors.insert(zone_name, error.clone());
                }
            }
            let mut statuses = reconciler.name_statuses(input, zone_id);
            // Add a placeholder for each DNS name in the spec that has no status yet.
            let spec_names = names_by_zone.get(zone_id).into_iter().flatten();
            let placeholders: Vec<_> = spec_names
                .filter(|spec_name| {
                    let name = normalize_name(&spec_name.name);
                    !statuses.iter().any(|status| status.name == name)
                })
                .map(|spec_name| unread_status(zone_id, spec_name))
                .collect();
            statuses.extend(placeholders);
            for mut status in statuses {
                // A zone failure blocks every name. A client failure is not listed here, because other names in the
                // zone may use a different client.
                status
                    .held_back
                    .extend(zone_failure.map(ToString::to_string));
                report.names.push(status);
            }
            report.rival = report
                .rival
                .into_iter()
                .chain(reconciler.rival())
                .max_by_key(|rival| rival.term);
            deadlines.push(reconciler.next_round_at(input));
        }
        deadlines.extend(self.report_unresolved_zones(input, &mut report));
        let max_delay = input.publication.lease_ttl.duration();
        report.next_round_in = deadlines
            .into_iter()
            .map(|deadline| deadline.saturating_duration_since(now))
            .min()
            .map_or(max_delay, |next| next.min(max_delay));
        report
    }

    /// Adds the zones whose ID is still unknown to `report`. Returns when each failed lookup will be retried.
    fn report_unresolved_zones(
        &self,
        input: &PublicationInput,
        report: &mut RoundReport,
    ) -> Vec<Instant> {
        let mut deadlines = Vec::new();
        for entry in self
            .spec_zones
            .iter()
            .filter(|entry| entry.zone_id.is_none())
        {
            let zone_error = entry.retry.last_failure().map(|(_, error)| error.clone());
            let reason = zone_error.as_ref().map(ToString::to_string);
            let zone_name = &entry.spec_zone.zone;
            report
                .zone_errors
                .extend(zone_error.map(|error| (zone_name.clone(), error)));
            let spec_names = input.publication.records.iter();
            for spec_name in
                spec_names.filter(|spec_name| SpecZone::of(spec_name) == entry.spec_zone)
            {
                let mut status = unread_status(&spec_name.zone, spec_name);
                status.held_back.extend(reason.clone());
                report.names.push(status);
            }
            deadlines.extend(entry.retry.last_failure().map(|(retry_at, _)| retry_at));
        }
        deadlines
    }
}

fn unread_status(zone: &str, spec_name: &PublishedName) -> NameStatus {
    NameStatus {
        zone: zone.to_owned(),
        name: normalize_name(&spec_name.name),
        desired: Vec::new(),
        published: Vec::new(),
        read_at: None,
        nodes: Default::default(),
        last_change: None,
        holder: None,
        held_back: Vec::new(),
    }
}

impl ZoneReconciler {
    /// Returns the status of each DNS name that the reconciler last evaluated, based on its last read of the zone.
    fn name_statuses(&self, input: &PublicationInput, zone: &str) -> Vec<NameStatus> {
        let to_status = |decision: &Decision| {
            let last_read = self.last_read.as_ref();
            let current = last_read.map(|read| current_records(&decision.name, &read.records));
            let current = current.unwrap_or_default();
            let state = self.name_states.get(&decision.name);
            NameStatus {
                zone: zone.to_owned(),
                name: decision.name.clone(),
                desired: decision.desired.clone(),
                nodes: published_nodes(&current.sets, &input.claimant.fleet, &input.nodes),
                published: current.sets,
                read_at: last_read.map(|read| read.wall_time),
                last_change: state.and_then(NameState::last_change),
                holder: current.ownership,
                held_back: decision.held_back.clone(),
            }
        };
        self.decisions.names.iter().map(to_status).collect()
    }

    /// Returns the rival with the highest term in this zone.
    fn rival(&self) -> Option<Rival> {
        let rivals = self.decisions.names.iter().filter_map(|decision| {
            let (term, leader) = match (&decision.lease, &decision.current.ownership) {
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
