//! Measures the time to plan DNS changes for a large fleet. Only the pure functions run, without agents or Route 53.
//!
//! Each published name has an *ownership record*: a TXT record with the fleet, leader and term of the last write.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Instant;

use hafleet_dns::RecordSet;
use hafleet_dns::desired::{HealthCheckIds, desired_records};
use hafleet_dns::fence::Ownership;
use hafleet_dns::plan::{self, NameChanges};
use hafleet_dns::service::{NodeObservation, ProbeResult, select_nodes};
use hafleet_model::spec::{self, NodeAddress, PublishedName};
use hafleet_model::{FleetName, NodeId, Term};

use crate::measurement::{Measurement, percentile_ms};

const NODES: u8 = 50;
const NAMES: usize = 20;
// The limits of one batch (Amazon Route 53 Developer Guide, "Quotas").
const MAX_BATCH_CHANGES: usize = 1000;
const MAX_BATCH_VALUE_CHARACTERS: usize = 32_000;

/// Plans the DNS changes after one of 50 nodes has failed. Each of 20 DNS names has one record set per node.
pub(super) fn measure(rounds: u32) -> Vec<Measurement> {
    let names = names();
    let owner = ownership();
    let zone: Vec<_> = names
        .iter()
        .flat_map(|name| initial_records(name, &owner))
        .collect();
    let dead_node = Some(NODES);
    let nodes_after_failure = observations(dead_node);

    let run_round = || {
        let started = Instant::now();
        let batches = plan_batches(&names, &owner, &nodes_after_failure, &zone);
        let elapsed = started.elapsed();
        let changes: usize = batches
            .iter()
            .flatten()
            .map(|name| name.changes.len())
            .sum();
        assert_eq!(
            changes,
            NAMES * 3,
            "each name deletes one record set, and deletes and recreates its ownership record"
        );
        elapsed
    };

    let durations: Vec<_> = (0..rounds).map(|_| run_round()).collect();
    let note = format!(
        "{rounds} rounds, max {:.2} ms",
        percentile_ms(&durations, 100)
    );
    let name = format!("plan for {NODES} nodes in {NAMES} names, p99");
    vec![
        Measurement::must_be_below(&name, percentile_ms(&durations, 99), "ms", 25.0)
            .with_note(note),
    ]
}

/// Computes the change batches that make `zone` match `nodes`. The batches also replace each ownership record (I9).
fn plan_batches(
    names: &[PublishedName],
    owner: &Ownership,
    nodes: &BTreeMap<NodeId, NodeObservation>,
    zone: &[RecordSet],
) -> Vec<Vec<NameChanges>> {
    let highest_ownership = plan::highest_ownership(|record| record.fleet == owner.fleet, zone)
        .expect("the fleet owns names");
    let published = nodes.keys().cloned().collect();
    let mut changes = Vec::new();
    for name in names {
        let in_service = select_nodes(nodes, &published, name.min_published);
        let checks = HealthCheckIds::default();
        for (name, sets) in desired_records(name, &owner.fleet, nodes, &in_service, &checks) {
            let current = plan::current_records(&name, zone);
            let difference = plan::diff_records(&name, &current, &sets, &owner.fleet);
            let difference = difference.expect("the name has no foreign records");
            let nonce = 1;
            let next_ownership = highest_ownership.successor(owner.term, &owner.leader, nonce);
            changes.push(plan::with_fence(
                &name,
                &current,
                difference,
                &next_ownership,
            ));
        }
    }

    assert_eq!(
        plan::owned_names(|record| record.fleet == owner.fleet, zone).len(),
        names.len()
    );
    let (batches, rejected) =
        plan::pack_batches(changes, MAX_BATCH_CHANGES, MAX_BATCH_VALUE_CHARACTERS);
    assert_eq!(rejected, []);
    batches
}

fn names() -> Vec<PublishedName> {
    let mut text = "version: 1\ndns:\n  records:\n".to_owned();
    for number in 0..NAMES {
        let record = "zone: example.com, routing: multivalue, addresses: [private]";
        writeln!(text, "    - {{name: n{number}.example.com, {record}}}")
            .expect("writing to a String cannot fail");
    }
    let loaded = spec::load(&text).expect("the spec is valid");
    loaded.spec.dns.records
}

fn ownership() -> Ownership {
    Ownership {
        fleet: FleetName::new("shop").expect("a valid fleet name"),
        term: Term(7),
        leader: node_id(1),
        sequence: 3,
        nonce: 0,
        ca_fingerprint: None,
    }
}

/// Returns the record sets of `name` when all nodes are in service.
fn initial_records(name: &PublishedName, owner: &Ownership) -> Vec<RecordSet> {
    let nodes = observations(None);
    let min_published = 1;
    let in_service = select_nodes(&nodes, &nodes.keys().cloned().collect(), min_published);
    let sets = desired_records(
        name,
        &owner.fleet,
        &nodes,
        &in_service,
        &HealthCheckIds::default(),
    );
    let sets = sets.into_values().flatten();
    sets.chain([owner.record(&name.name)]).collect()
}

/// Returns the leader's view of the nodes. Every node except `dead_node` is healthy.
fn observations(dead_node: Option<u8>) -> BTreeMap<NodeId, NodeObservation> {
    let node = |number: u8| {
        let is_up = dead_node != Some(number);
        let observation = NodeObservation {
            addresses: [(NodeAddress::Private, [10, 0, 0, number].into())].into(),
            weight: 1,
            is_live: is_up,
            is_serving: is_up,
            lacks_servers: false,
            is_behind: false,
            has_spec: true,
            is_drained: false,
            is_leaving: false,
            probe: (!is_up).then_some(ProbeResult::Failed),
        };
        (node_id(number), observation)
    };
    (1..=NODES).map(node).collect()
}

fn node_id(number: u8) -> NodeId {
    NodeId::new(format!("n{number}")).expect("a valid node ID")
}
