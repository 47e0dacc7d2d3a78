//! Network partitions. An isolated leader that can still reach AWS must not undo its successor's DNS and Elastic IP
//! changes (invariant I21). A minority must not gain a quorum. A *batch* is one Route53 change request.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use hafleet_tests::aws::{MockAws, REGION, Route53Recorder};
use hafleet_tests::dns_fleet::{DNS_NAME, DNS_TIMEOUT, LEASE_TTL, ZONE};
use hafleet_tests::elastic_ip::ElasticIpFleet;
use hafleet_tests::{Fleet, is_long_run, repeat_for, wait_for, wait_until};

use crate::EXIT_REFUSED;

const ELASTIC_IP_COUNT: u32 = 1;

/// How long a short partition lasts after the successor's first DNS write. During this time, the isolated leader still
/// counts its peers as live and rereads the DNS zone.
const SHORT_PARTITION: Duration = Duration::from_secs(8);

const EC2_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How and when the leader is separated from its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Partition {
    /// Drops packets in both directions.
    Symmetric,
    /// Drops only the packets that the leader sends.
    OutgoingOnly,
    /// Drops only the packets that the leader receives.
    IncomingOnly,
    /// A symmetric partition that starts just after a follower has restarted.
    AfterFollowerRestart,
    /// A symmetric partition that starts shortly before the leader renews its DNS lease.
    BeforeRenewal,
}

/// Returns the addresses in the most recent applied batch that changed [`DNS_NAME`].
fn published_addresses(route53: &Route53Recorder) -> Vec<IpAddr> {
    let batches = route53.batches().into_iter().rev();
    let mut applied = batches.filter(|batch| batch.is_applied);
    applied
        .find_map(|batch| batch.addresses(DNS_NAME))
        .unwrap_or_default()
}

fn address(fleet: &Fleet, number: usize) -> IpAddr {
    fleet.node(number).address().into()
}

/// Waits until the leader has written the latest batch and DNS lists all three nodes. Returns the leader.
fn wait_for_publishing_leader(fleet: &Fleet, route53: &Route53Recorder) -> usize {
    fleet.wait_formed();
    wait_for("the leader has published all nodes", DNS_TIMEOUT, || {
        let (leader, last) = (fleet.wait_leader(), route53.last_applied());
        // After the previous round's partition has healed, several nodes may claim new terms. Wait for a batch from the
        // leader's current term, because only that batch stops the other nodes from writing to DNS.
        let term = fleet.status_of(leader)?.leadership.unwrap_or_default().term;
        let is_from_leader = last.as_ref().is_some_and(|batch| {
            let batch_term = batch.term_and_leader().map(|(term, _)| term);
            batch.sender == address(fleet, leader) && batch_term == Some(term)
        });
        (is_from_leader && published_addresses(route53).len() == 3)
            .then_some(leader)
            .ok_or(format!("{last:?}"))
    })
}

/// Partitions the leader from its peers, but not from AWS. Returns the leader.
fn isolate_leader(fleet: &Fleet, route53: &Route53Recorder, partition: Partition) -> usize {
    let mut leader = wait_for_publishing_leader(fleet, route53);
    if partition == Partition::AfterFollowerRestart {
        fleet.restart_agent(fleet.wait_follower());
        leader = wait_for_publishing_leader(fleet, route53);
    }
    if partition == Partition::BeforeRenewal {
        // The leader renews its lease after 2/3 of the TTL. Start the partition 4 s earlier. When the renewal is due,
        // the peers have elected a successor, but the old leader has not yet detected that it is isolated.
        let last_write_at = route53.last_applied().unwrap().responded_at;
        repeat_for(
            last_write_at,
            (LEASE_TTL * 2 / 3).saturating_sub(Duration::from_secs(4)),
            || {},
        );
    }
    let leader_address = fleet.node(leader).address();
    for other in fleet.all_except(&[leader]) {
        let other = fleet.node(other).address();
        if partition != Partition::IncomingOnly {
            fleet.network().partition_one_way(leader_address, other);
        }
        if partition != Partition::OutgoingOnly {
            fleet.network().partition_one_way(other, leader_address);
        }
    }
    leader
}

/// Reverts [`isolate_leader`].
fn heal(fleet: &Fleet, leader: usize, partition: Partition) {
    let leader_address = fleet.node(leader).address();
    for other in fleet.all_except(&[leader]) {
        let other = fleet.node(other).address();
        if partition != Partition::IncomingOnly {
            fleet.network().heal_one_way(leader_address, other);
        }
        if partition != Partition::OutgoingOnly {
            fleet.network().heal_one_way(other, leader_address);
        }
    }
}

/// Partitions the leader and asserts that it undoes none of its successor's changes. A normal run has one round.
/// `make test-long` runs ten rounds, and every fifth partition lasts three lease TTLs.
fn partition_repeatedly(partition: Partition) {
    let (elastic, route53) = ElasticIpFleet::start_with_route53(ELASTIC_IP_COUNT, ZONE);
    let (fleet, elastic_ip) = (&elastic.fleet, &elastic.allocation_ids[0]);
    let lease = LEASE_TTL.as_secs();
    let dns =
        format!("dns: {{lease_ttl: {lease}s, records: [{{zone: {ZONE}, name: {DNS_NAME}}}]}}\n");
    fleet.apply_and_wait(1, &(elastic.spec() + &dns));
    elastic.wait_held_by(elastic_ip, &fleet.node_numbers());

    let rounds = if is_long_run() { 10 } else { 1 };
    for round in 1..=rounds {
        let leader = isolate_leader(fleet, &route53, partition);
        let isolated_address = address(fleet, leader);
        let first_write_at = wait_for("the successor writes", DNS_TIMEOUT, || {
            let last = route53
                .last_applied()
                .filter(|batch| batch.sender != isolated_address);
            last.map(|batch| batch.responded_at).ok_or("no write yet")
        });

        let duration = if round % 5 == 0 {
            LEASE_TTL * 3
        } else {
            SHORT_PARTITION
        };
        // Once the Elastic IP has left the isolated leader, it must never return there.
        let mut holders = Vec::new();
        repeat_for(first_write_at, duration, || {
            holders.extend(elastic.holder(elastic_ip));
            // Sleep between polls.
            repeat_for(Instant::now(), EC2_POLL_INTERVAL, || {});
        });
        let mut holders_after_move = holders.iter().skip_while(|holder| **holder == leader);
        assert!(
            holders_after_move.all(|holder| *holder != leader),
            "round {round}: n{leader} in {holders:?}"
        );
        // After the successor's first write, the old leader writes nothing, and DNS keeps listing the other two nodes.
        let batches = route53.batches().into_iter();
        for batch in
            batches.filter(|batch| batch.is_applied && batch.responded_at >= first_write_at)
        {
            assert_ne!(batch.sender, isolated_address, "round {round}: {batch:#?}");
            for other in fleet.all_except(&[leader]) {
                let is_kept = |published: Vec<IpAddr>| published.contains(&address(fleet, other));
                assert!(
                    batch.addresses(DNS_NAME).is_none_or(is_kept),
                    "round {round}: {batch:#?}"
                );
            }
        }
        heal(fleet, leader, partition);
    }
    route53.assert_fenced();
}

#[test]
#[ignore = "needs root"]
fn symmetric_partition_keeps_the_majority_in_service() {
    partition_repeatedly(Partition::Symmetric);
}

#[test]
#[ignore = "needs root"]
fn leader_that_cannot_send_does_not_undo_its_successors_changes() {
    partition_repeatedly(Partition::OutgoingOnly);
}

#[test]
#[ignore = "needs root"]
fn leader_that_cannot_receive_does_not_undo_its_successors_changes() {
    partition_repeatedly(Partition::IncomingOnly);
}

#[test]
#[ignore = "needs root"]
fn partition_after_a_follower_restart_keeps_the_majority_in_service() {
    partition_repeatedly(Partition::AfterFollowerRestart);
}

#[test]
#[ignore = "needs root"]
fn partition_before_a_lease_renewal_keeps_the_majority_in_service() {
    partition_repeatedly(Partition::BeforeRenewal);
}

#[test]
#[ignore = "needs root"]
fn isolated_leader_does_not_unpublish_just_the_disconnected_peer() {
    let (elastic, route53) = ElasticIpFleet::start_with_route53(ELASTIC_IP_COUNT, ZONE);
    let fleet = &elastic.fleet;
    let dns = format!("dns: {{records: [{{zone: {ZONE}, name: {DNS_NAME}}}]}}\n");
    fleet.apply_and_wait(1, &(elastic.spec() + &dns));
    let leader = wait_for_publishing_leader(fleet, &route53);
    let [disconnected_peer, silent_peer] = fleet.all_except(&[leader])[..] else {
        panic!("the fleet has three nodes");
    };

    // Isolate the leader so that it notices the loss of its two peers at different times. `disconnected_peer` restarts,
    // which closes its connection, so the leader notices immediately. The packets of `silent_peer` are only dropped,
    // so the leader notices after a timeout.
    fleet.network().partition(
        fleet.node(leader).address(),
        fleet.node(silent_peer).address(),
    );
    let partitioned_at = Instant::now();
    fleet.kill_agent(disconnected_peer);
    fleet.network().partition(
        fleet.node(leader).address(),
        fleet.node(disconnected_peer).address(),
    );
    fleet.node(disconnected_peer).start_agent();

    let isolated_address = address(fleet, leader);
    wait_until("the successor writes", DNS_TIMEOUT, || {
        route53
            .last_applied()
            .is_some_and(|batch| batch.sender != isolated_address)
    });
    let batches = route53.batches().into_iter();
    for batch in batches
        .filter(|batch| batch.sender == isolated_address && batch.responded_at >= partitioned_at)
    {
        // The leader must not remove only `disconnected_peer`. It may remove both peers once it considers both dead.
        let published = batch.addresses(DNS_NAME).unwrap_or_default();
        let is_kept = |number| published.contains(&address(fleet, number));
        assert!(
            is_kept(disconnected_peer) || !is_kept(silent_peer),
            "{batch:#?}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn minority_with_new_nodes_has_no_quorum_until_the_majority_is_terminated() {
    let mut fleet = Fleet::builder().nodes(5).prepare();
    let outside = fleet.outside_address();
    let (cloud, instances) = fleet.outside().run(|| {
        let cloud = MockAws::start_at(outside.into());
        let group = cloud.add_security_group("lb");
        let instances: Vec<_> = (0..5).map(|_| cloud.launch_instance(&group, &[])).collect();
        (cloud, instances)
    });
    for (number, instance) in fleet.node_numbers().into_iter().zip(&instances) {
        let settings = fleet.node_mut(number).settings_mut();
        // The new nodes 4 and 5 get a single seed, as they would from `hafleet init --join`.
        settings.seeds.truncate(if number > 3 { 1 } else { 3 });
        settings.environment.extend(cloud.environment());
        settings.environment.insert(
            "HAFLEET_AGENT_INSTANCE".to_owned(),
            format!("{REGION}/{instance}"),
        );
    }
    let wait_status = |description, condition: &dyn Fn(&hafleet_api::v1::FleetStatus) -> bool| {
        wait_until(description, DNS_TIMEOUT, || {
            fleet.status_of(1).is_ok_and(|status| condition(&status))
        });
    };
    let lacks_quorum = |status: &hafleet_api::v1::FleetStatus| {
        status
            .problems
            .iter()
            .any(|problem| problem.id == "no-majority")
    };
    (1..=3).for_each(|number| fleet.node(number).start_agent());
    fleet.wait_leader_among(&[1, 2, 3]);
    wait_status("three nodes form the fleet", &|status| {
        status.nodes.len() == 3 && status.nodes.iter().all(|node| !node.new)
    });
    let revision = fleet.apply(1, &fleet.spec("first"));
    fleet.wait_applied(&[1, 2, 3], &revision);

    // Separate nodes 1, 4 and 5 from nodes 2 and 3. The side with three nodes is the minority, because it has only one
    // of the three original members. The new nodes 4 and 5 must not give that side a quorum.
    for minority in [1, 4, 5] {
        for majority in [2, 3] {
            fleet.network().partition(
                fleet.node(minority).address(),
                fleet.node(majority).address(),
            );
        }
    }
    // The new nodes join before node 1 has detected the partition.
    (4..=5).for_each(|number| fleet.node(number).start_agent());
    wait_status("n1 knows the new nodes and has no quorum", &|status| {
        status.nodes.len() == 5 && lacks_quorum(status)
    });
    fleet.wait_leader_among(&[1, 4, 5]);
    let rejected = fleet.client_for(1).apply(&fleet.spec("minority"), &[]);
    rejected
        .expect_code(EXIT_REFUSED)
        .expect_stderr(&["1 of 3"]);
    if !is_long_run() {
        return;
    }
    repeat_for(Instant::now(), LEASE_TTL, || {
        assert!(lacks_quorum(&fleet.status_of(1).unwrap()));
    });

    // Once EC2 reports nodes 2 and 3 as terminated, they are removed and the others have a quorum.
    (2..=3).for_each(|number| fleet.kill_agent(number));
    fleet
        .outside()
        .run(|| cloud.terminate_instances(&[&instances[1], &instances[2]]));
    wait_status("the terminated nodes are removed", &|status| {
        status.nodes.len() == 3
    });
    let revision = fleet.apply(1, &fleet.spec("recovered"));
    fleet.wait_applied(&[1, 4, 5], &revision);
}
