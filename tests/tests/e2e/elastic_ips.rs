//! Elastic IPs fail over to nodes in service, and concurrent leaders do not take them from each other.

use std::time::{Duration, Instant};

use hafleet_tests::aws::AwsFault;
use hafleet_tests::elastic_ip::ElasticIpFleet;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::{is_long_run, repeat_for, wait_until};

use crate::CHECK_WARNING;

const ELASTIC_IP_COUNT: u32 = 1;

#[test]
#[ignore = "needs root"]
fn elastic_ip_fails_over_and_a_resumed_leader_does_not_move_it_back() {
    let elastic = ElasticIpFleet::start(ELASTIC_IP_COUNT);
    let (fleet, allocation_id) = (&elastic.fleet, &elastic.allocation_ids[0]);
    let all_nodes = fleet.node_numbers();
    // A missing permission to disassociate the address is reported before a failover needs it.
    all_nodes
        .iter()
        .for_each(|node| elastic.set_fault(*node, AwsFault::DisassociateDenied));
    fleet.apply_and_wait(1, &elastic.spec());
    let first_holder = elastic.wait_held_by(allocation_id, &all_nodes);
    let missing_permission = "the permission ec2:DisassociateAddress is missing";
    elastic.wait_problem(
        first_holder,
        "elastic-ip-immovable",
        Some(missing_permission),
    );
    let health = fleet
        .client()
        .run(&["check", "health"])
        .expect_code(CHECK_WARNING);
    assert!(health.stdout.contains(missing_permission), "{health}");
    all_nodes
        .iter()
        .for_each(|node| elastic.set_fault(*node, AwsFault::None));
    elastic.wait_problem(first_holder, "elastic-ip-immovable", None);

    // A drain moves the address in two calls. The leader is suspended between disassociating and associating it.
    let leader = fleet.wait_leader();
    let others = fleet.all_except(&[leader]);
    elastic.set_fault(leader, AwsFault::AssociationsHeld);
    let calls_before = elastic.call_count(leader, "AssociateAddress");
    let drained_id = fleet.node(first_holder).id().to_owned();
    fleet
        .client()
        .run(&["node", "drain", &drained_id])
        .expect_code(0);
    wait_until("the leader is between its two calls", FLEET_TIMEOUT, || {
        elastic.holder(allocation_id).is_none()
            && elastic.call_count(leader, "AssociateAddress") > calls_before
    });
    fleet.suspend_agent(leader);
    let next_leader = fleet.wait_leader_among(&others);
    let second_holder =
        elastic.wait_held_by(allocation_id, &fleet.all_except(&[first_holder, leader]));
    fleet.resume_agent(leader);
    elastic.set_fault(leader, AwsFault::None);
    let resumed_at = Instant::now();
    repeat_for(resumed_at, Duration::from_secs(3), || {
        assert_eq!(
            elastic.holder(allocation_id),
            Some(second_holder),
            "the leader is {next_leader}, previously {leader}"
        );
    });

    // When the holder's machine drops off the network, the address fails over again.
    fleet
        .client()
        .run(&["node", "undrain", &drained_id])
        .expect_code(0);
    fleet.wait_formed();
    fleet.isolate(second_holder);
    elastic.wait_held_by(allocation_id, &fleet.all_except(&[second_holder]));
}

/// Takes about two minutes, so only `make test-long` runs it.
#[test]
#[ignore = "needs root"]
fn partitioned_leader_moves_no_elastic_ip_while_its_successor_renews_dns() {
    const LEASE: Duration = Duration::from_secs(20);
    if !is_long_run() {
        return;
    }
    let elastic = ElasticIpFleet::start(ELASTIC_IP_COUNT);
    let (fleet, allocation_id) = (&elastic.fleet, &elastic.allocation_ids[0]);
    elastic.add_zone("example.com");
    let dns = "dns: {lease_ttl: 20s, records: [{zone: example.com, name: www.example.com}]}\n";
    fleet.apply_and_wait(1, &(elastic.spec() + dns));
    let leader = fleet.wait_leader();
    let others = fleet.all_except(&[leader]);
    // Drain and undrain the leader, so that another node holds the address.
    for verb in ["drain", "undrain"] {
        let command = ["node", verb, fleet.node(leader).id()];
        fleet.client().run(&command).expect_code(0);
        elastic.wait_held_by(allocation_id, &others);
    }
    // Let the address stay unchanged for a whole lease before the partition begins.
    repeat_for(Instant::now(), LEASE, || {});

    fleet.partition(leader);
    repeat_for(Instant::now(), 3 * LEASE, || {
        let holder = elastic.holder(allocation_id);
        assert!(holder.is_some_and(|holder| holder != leader), "{holder:?}");
    });
}
