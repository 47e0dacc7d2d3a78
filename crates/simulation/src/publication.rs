//! The leader's decisions about one DNS name. Calls the pure logic of `hafleet-dns` in the same order as the real
//! agent, but without backoff or rate limits.
//!
//! Besides its address records, the name has an *ownership record*, which identifies the leader that wrote last. That
//! leader holds a *lease* on the name, and renews the lease by rewriting the ownership record.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use hafleet_cluster::View;
use hafleet_dns::desired::{HealthCheckIds, desired_records};
use hafleet_dns::lease::{Claimant, Lease, evaluate_lease, renewal_interval};
use hafleet_dns::plan::{current_records, diff_records, with_fence};
use hafleet_dns::provider::Change;
use hafleet_dns::service::{NodeObservation, ProbeResult, select_nodes};
use hafleet_dns::{Ownership, RecordData, RecordSet};
use hafleet_model::spec::{NodeAddress, PublishedName, Routing, TimeSpan};
use hafleet_model::{FleetName, NodeId, Term};

use crate::plan::Millis;

pub(crate) const NAME: &str = "www.test";
/// The fingerprint of the fleet's root CA in the ownership record.
const ROOT_CA: &str = "a1";
/// How long the ownership record must be unchanged before a leader without a quorum may take over the name.
pub(crate) const LEASE: Duration = Duration::from_secs(15);

/// The leader's next step after reading the zone.
#[derive(Debug)]
pub(crate) enum DnsDecision {
    Write(Vec<Change>),
    NoChange,
    /// A rival leader owns the name, so this leader must claim a term above the given one.
    Superseded(Term),
}

#[derive(Debug)]
pub(crate) struct LeaderContext<'a> {
    pub(crate) fleet: &'a FleetName,
    pub(crate) view: &'a View,
    pub(crate) term: Term,
    pub(crate) has_quorum: bool,
}

/// The state that a leader keeps about the name during one term.
#[derive(Debug, Default)]
pub(crate) struct Publication {
    /// The most recently read ownership record, and the time at which this leader first saw that value.
    last_ownership: Option<(Ownership, Millis)>,
    /// When this leader last sent DNS changes.
    last_write_at: Millis,
    is_held: bool,
}

impl Publication {
    /// Returns whether this leader held the lease when it last read the zone.
    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Remembers the `current` ownership record, and returns how long this leader has seen it unchanged.
    fn observe_ownership(&mut self, current: Option<&Ownership>, now: Millis) -> Duration {
        let Some(ownership) = current else {
            return Duration::ZERO;
        };
        if let Some((previous, since)) = &self.last_ownership
            && previous == ownership
        {
            return Duration::from_millis(now - since);
        }
        self.last_ownership = Some((ownership.clone(), now));
        Duration::ZERO
    }

    /// Decides how to update `records`. `probe` reports whether the leader can reach a node's listeners, and `nonce` is
    /// a random value for the next ownership record.
    pub(crate) fn decide(
        &mut self,
        leader: &LeaderContext<'_>,
        records: &[RecordSet],
        probe: impl Fn(&NodeId) -> bool,
        now: Millis,
        nonce: u64,
    ) -> DnsDecision {
        let LeaderContext {
            fleet,
            view,
            term,
            has_quorum,
        } = *leader;
        let Some(local) = view.local_member() else {
            return DnsDecision::NoChange;
        };
        let local_id = local.report.id.clone();

        let current = current_records(NAME, records);
        let unchanged_for = self.observe_ownership(current.ownership.as_ref(), now);
        let claimant = Claimant {
            fleet: fleet.clone(),
            ca_fingerprints: vec![ROOT_CA.to_owned()],
            node: local_id.clone(),
            term,
            has_quorum,
        };
        let lease = evaluate_lease(&claimant, current.ownership.as_ref(), unchanged_for, LEASE);
        self.is_held = lease == Lease::Held;
        if let Some(rival_term) = superseding_term(&lease, term) {
            return DnsDecision::Superseded(rival_term);
        }
        if !lease.may_write() {
            return DnsDecision::NoChange;
        }

        let nodes = node_observations(view, probe);
        let previously_published = published_nodes(&nodes, &current.sets);
        let name = published_name();
        let in_service = select_nodes(&nodes, &previously_published, name.min_published);
        let desired_by_name = desired_records(
            &name,
            fleet,
            &nodes,
            &in_service,
            &HealthCheckIds::default(),
        );
        // Never publish an empty set of records (I8).
        let Some(desired) = desired_by_name.get(NAME).filter(|sets| !sets.is_empty()) else {
            return DnsDecision::NoChange;
        };
        let Ok(changes) = diff_records(NAME, &current, desired, fleet) else {
            return DnsDecision::NoChange;
        };

        // If the address records are up to date, the lease holder writes only when its lease is due for renewal. The
        // lease's age is the longer of two times: since the ownership record changed, and since this leader last wrote.
        let time_since_renewal = unchanged_for.max(Duration::from_millis(now - self.last_write_at));
        if changes.is_empty() && self.is_held && time_since_renewal < renewal_interval(LEASE) {
            return DnsDecision::NoChange;
        }

        self.last_write_at = now;
        let next_ownership = match &current.ownership {
            Some(ownership) => ownership.successor(term, &local_id, nonce),
            None => Ownership {
                fleet: fleet.clone(),
                term,
                leader: local_id,
                sequence: 1,
                nonce,
                ca_fingerprint: Some(ROOT_CA.to_owned()),
            },
        };
        // `with_fence` adds `next_ownership` to the batch. The batch fails if another leader has replaced the ownership
        // record since this leader read it (I9).
        DnsDecision::Write(with_fence(NAME, &current, changes, &next_ownership).changes)
    }
}

/// Returns the term that this leader must exceed if a rival leader owns the name.
///
/// Normally that is the rival's term. If both leaders have the same term, the rival is treated as having the next term.
/// This leader then claims a new term, which breaks the tie.
fn superseding_term(lease: &Lease, local_term: Term) -> Option<Term> {
    match lease {
        Lease::Superseded { term, .. } => Some(*term),
        Lease::Tied { .. } => Some(local_term.next()),
        _ => None,
    }
}

fn published_name() -> PublishedName {
    PublishedName {
        zone: "test".into(),
        name: NAME.into(),
        provider: Default::default(),
        ttl: TimeSpan::from_secs(30),
        addresses: vec![NodeAddress::Public],
        vips: Default::default(),
        routing: Routing::Simple,
        min_published: 1,
        health_check: None,
        aliases: Vec::new(),
    }
}

fn node_observations(
    view: &View,
    probe: impl Fn(&NodeId) -> bool,
) -> BTreeMap<NodeId, NodeObservation> {
    let members = view.members.iter();
    let observations = members.map(|member| {
        let id = member.report.id.clone();
        let is_live = member.liveness.is_live();
        let run_probe = || match probe(&id) {
            true => ProbeResult::Succeeded,
            false => ProbeResult::Failed,
        };
        // Only nodes that gossip considers dead are probed.
        let probe_result = (!is_live).then(run_probe);
        let observation = NodeObservation {
            addresses: BTreeMap::from([(NodeAddress::Public, member.report.data_address)]),
            weight: 1,
            is_live,
            is_serving: true,
            lacks_servers: false,
            is_behind: false,
            has_spec: true,
            is_drained: false,
            is_leaving: false,
            probe: probe_result,
        };
        (id, observation)
    });
    observations.collect()
}

/// Returns the nodes that have an address in the record `sets`.
fn published_nodes(
    nodes: &BTreeMap<NodeId, NodeObservation>,
    sets: &[RecordSet],
) -> BTreeSet<NodeId> {
    let addresses: BTreeSet<IpAddr> = sets
        .iter()
        .flat_map(|set| match &set.data {
            RecordData::Values { values, .. } => values.iter().cloned().collect::<Vec<_>>(),
            RecordData::Alias { .. } => Vec::new(),
        })
        .filter_map(|value| value.parse().ok())
        .collect();
    let published = nodes.iter().filter(|(_, node)| {
        let mut node_addresses = node.addresses.values();
        node_addresses.any(|address| addresses.contains(address))
    });
    published.map(|(id, _)| id.clone()).collect()
}
