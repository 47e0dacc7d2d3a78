//! Elastic IPs fail over to nodes in service, and concurrent leaders do not take them from each other.
//!
//! [`ElasticIpFleet::start`] starts three nodes on an EC2 emulator, and allocates the given number of Elastic IPs. The
//! *holder* of an Elastic IP is the node with which it is associated. EC2 maps the Elastic IP to one of the holder's
//! secondary private IPs.

use std::time::{Duration, Instant};

use hafleet_tests::aws::AwsFault;
use hafleet_tests::elastic_ip::ElasticIpFleet;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::spec::TRAFFIC_PORT;
use hafleet_tests::{repeat_for, wait_for, wait_until};

use crate::CHECK_WARNING;

const ELASTIC_IP_COUNT: u32 = 1;
/// The problem ID for an Elastic IP whose failover may not work, for example because a node cannot receive it.
const IMMOVABLE: &str = "elastic-ip-immovable";
/// The problem ID for an Elastic IP that is stuck on a node that should not hold it.
const STRANDED: &str = "elastic-ip-stranded";
/// An instance tag that makes the EC2 emulator reject `AssociateAddress` for the instance. Its value is the error code.
const ASSOCIATION_ERROR: &str = "test:association-error";

fn run_node_command(elastic: &ElasticIpFleet, verb: &str, number: usize) {
    let command = ["node", verb, elastic.fleet.node(number).id()];
    elastic.fleet.client().run(&command).expect_code(0);
}

/// Drains n2 and n3, applies the spec, and waits until all Elastic IPs respond on n1.
fn place_on_first_node(elastic: &ElasticIpFleet) {
    elastic
        .fleet
        .apply_and_wait(1, &elastic.fleet.spec("first"));
    for number in [2, 3] {
        run_node_command(elastic, "drain", number);
    }
    elastic.fleet.apply_and_wait(1, &elastic.spec());
    wait_responding_on(elastic, &vec![1; elastic.allocation_ids.len()]);
}

/// Waits until every Elastic IP responds. `expected` is the sorted list of the holders' node numbers. For example,
/// `[1, 1]` means that n1 holds both Elastic IPs.
#[track_caller]
fn wait_responding_on(elastic: &ElasticIpFleet, expected: &[usize]) {
    wait_for(
        "the Elastic IPs respond on the expected nodes",
        FLEET_TIMEOUT,
        || {
            let responding = elastic
                .allocation_ids
                .iter()
                .filter(|id| elastic.responds(id));
            let mut holders: Vec<_> = responding.filter_map(|id| elastic.holder(id)).collect();
            holders.sort_unstable();
            (holders == expected)
                .then_some(())
                .ok_or(format!("they respond on {holders:?}"))
        },
    );
}

/// Waits until the fleet's status has the problem `id`. Each of `fragments` must be in the problem's subject or cause.
#[track_caller]
fn wait_reported(elastic: &ElasticIpFleet, id: &str, fragments: &[&str]) {
    wait_for("the problem is reported", FLEET_TIMEOUT, || {
        let problems = elastic.fleet.status_of(1)?.problems;
        let is_reported = problems.iter().any(|problem| {
            let text = format!("{}: {}", problem.subject, problem.cause);
            problem.id == id && fragments.iter().all(|fragment| text.contains(fragment))
        });
        is_reported.then_some(()).ok_or(format!("{problems:#?}"))
    });
}

/// Returns the association ID of each Elastic IP. The ID changes with every move, even if the move is reverted.
fn associations(elastic: &ElasticIpFleet) -> Vec<Option<String>> {
    let ids = elastic.allocation_ids.iter();
    ids.map(|id| elastic.association(id)).collect()
}

#[test]
#[ignore = "needs root"]
fn rejected_rebalancing_is_reverted_and_not_repeated() {
    let elastic = ElasticIpFleet::start(2);
    elastic.set_tag(2, ASSOCIATION_ERROR, "Gateway.NotAttached");
    place_on_first_node(&elastic);
    let original_associations = associations(&elastic);

    // n1 holds both Elastic IPs, so the leader tries to move one to n2. EC2 rejects the move, and the leader
    // reassociates that Elastic IP with n1.
    run_node_command(&elastic, "undrain", 2);
    wait_until("the move is attempted", FLEET_TIMEOUT, || {
        associations(&elastic) != original_associations
    });
    wait_responding_on(&elastic, &[1, 1]);
    let restored_associations = associations(&elastic);
    wait_reported(
        &elastic,
        IMMOVABLE,
        &["n2: cannot take", "Gateway.NotAttached"],
    );
    assert_eq!(associations(&elastic), restored_associations);

    // Rebalancing to another node still works.
    run_node_command(&elastic, "undrain", 3);
    wait_responding_on(&elastic, &[1, 3]);
    // The leader avoids n2 after the rejection, but a drain resets that backoff. Repair n2, then drain and undrain it.
    elastic.set_tag(2, ASSOCIATION_ERROR, "");
    run_node_command(&elastic, "drain", 2);
    elastic.wait_problem(1, IMMOVABLE, None);
    run_node_command(&elastic, "undrain", 2);
    run_node_command(&elastic, "drain", 3);
    wait_responding_on(&elastic, &[1, 2]);
}

#[test]
#[ignore = "needs root"]
fn failover_skips_a_node_that_ec2_rejects() {
    let elastic = ElasticIpFleet::start(ELASTIC_IP_COUNT);
    elastic.set_tag(2, ASSOCIATION_ERROR, "IncorrectInstanceState");
    place_on_first_node(&elastic);
    for number in [2, 3] {
        run_node_command(&elastic, "undrain", number);
    }
    elastic.fleet.isolate(1);
    wait_responding_on(&elastic, &[3]);
}

#[test]
#[ignore = "needs root"]
fn drained_holder_keeps_its_address_until_a_target_is_permitted() {
    let elastic = ElasticIpFleet::start(ELASTIC_IP_COUNT);
    elastic.set_tag(2, ASSOCIATION_ERROR, "UnauthorizedOperation");
    place_on_first_node(&elastic);
    let original_associations = associations(&elastic);
    run_node_command(&elastic, "undrain", 2);
    run_node_command(&elastic, "drain", 1);
    wait_reported(
        &elastic,
        STRANDED,
        &["n2 cannot take it", "ec2:AssociateAddress is missing"],
    );
    assert_eq!(associations(&elastic), original_associations);
    wait_responding_on(&elastic, &[1]);
    // With an empty tag, EC2 accepts n2 as a target.
    elastic.set_tag(2, ASSOCIATION_ERROR, "");
    wait_responding_on(&elastic, &[2]);
}

#[test]
#[ignore = "needs root"]
fn node_without_its_private_address_is_reported_and_avoided() {
    let elastic = ElasticIpFleet::start(ELASTIC_IP_COUNT);
    // EC2 has assigned n2 its secondary private IPs, but n2's operating system does not have them.
    elastic.set_configured(2, false);
    place_on_first_node(&elastic);
    let original_associations = associations(&elastic);
    run_node_command(&elastic, "undrain", 2);
    run_node_command(&elastic, "drain", 1);
    wait_reported(
        &elastic,
        IMMOVABLE,
        &["n2: its operating system lacks the private IP 10.77.0.140"],
    );
    assert_eq!(associations(&elastic), original_associations);
    run_node_command(&elastic, "undrain", 3);
    wait_responding_on(&elastic, &[3]);
}

#[test]
#[ignore = "needs root"]
fn holder_without_its_private_address_is_reported_and_replaced() {
    let elastic = ElasticIpFleet::start(ELASTIC_IP_COUNT);
    place_on_first_node(&elastic);
    // Remove the secondary private IPs from every node's operating system.
    for number in [3, 2, 1] {
        elastic.set_configured(number, false);
    }
    assert!(!elastic.responds(&elastic.allocation_ids[0]));
    wait_reported(
        &elastic,
        STRANDED,
        &["n1 holds it, but its operating system lacks"],
    );
    // A drained node is better than none.
    elastic.set_configured(2, true);
    wait_responding_on(&elastic, &[2]);
    elastic.set_configured(3, true);
    run_node_command(&elastic, "undrain", 3);
    wait_responding_on(&elastic, &[3]);
    elastic.wait_problem(1, STRANDED, None);
}

#[test]
#[ignore = "needs root"]
fn elastic_ip_maps_only_to_allowed_private_ips_with_a_listener() {
    // The secondary private IPs are .130 and .131 on n1, .140 and .141 on n2, and .150 and .151 on n3.
    let elastic = ElasticIpFleet::start(2);
    let fleet = &elastic.fleet;
    let allocation_id = &elastic.allocation_ids[0];
    // All nodes run the same spec, so each must be able to bind the private IPs of the others.
    for number in fleet.node_numbers() {
        let namespace = fleet.node(number).namespace();
        namespace.run(|| std::fs::write("/proc/sys/net/ipv4/ip_nonlocal_bind", "1").unwrap());
    }
    let bind = |address: &str| format!("{{ address: {address}, port: {TRAFFIC_PORT} }}");
    // The frontend listens on one private IP of n1, none of n2 and both of n3.
    let binds = ["node", "10.77.0.131", "10.77.0.150", "10.77.0.151"].map(bind);
    let spec = fleet
        .spec("first")
        .replace(&bind("node"), &binds.join("\n      - "));
    // Applies the spec with one Elastic IP, whose entry has the extra `fields`.
    let apply_elastic_ip = |fields: &str| {
        let addresses = format!("addresses: [{{elastic_ip: {allocation_id}, {fields}}}]\n");
        fleet.apply_and_wait(1, &(spec.clone() + &addresses));
    };

    // The Elastic IP can be placed on n1 and n3, but not on n2.
    fleet.apply_and_wait(1, &spec);
    run_node_command(&elastic, "drain", 3);
    apply_elastic_ip("");
    wait_responding_on(&elastic, &[1]);
    wait_reported(
        &elastic,
        IMMOVABLE,
        &["n2: no frontend listens on the private IP 10.77.0.140"],
    );
    run_node_command(&elastic, "undrain", 3);
    run_node_command(&elastic, "drain", 1);
    wait_responding_on(&elastic, &[3]);

    // `private_ips` in the spec further restricts which private IP the Elastic IP may map to.
    apply_elastic_ip("private_ips: [10.77.0.151]");
    wait_until("the address moves within n3", FLEET_TIMEOUT, || {
        elastic.private_ip(allocation_id) == Some([10, 77, 0, 151].into())
    });
    wait_responding_on(&elastic, &[3]);
}

#[test]
#[ignore = "needs root"]
fn node_in_another_border_group_is_reported_and_avoided() {
    let elastic = ElasticIpFleet::start(2);
    // The EC2 emulator places an instance with this tag in a Local Zone, which has its own network border group.
    elastic.set_tag(2, "test:local-zone", "yes");
    place_on_first_node(&elastic);
    let original_associations = associations(&elastic);
    run_node_command(&elastic, "undrain", 2);
    wait_reported(
        &elastic,
        IMMOVABLE,
        &["n2: cannot take", "the instance is in eu-west-1-dub-1"],
    );
    assert_eq!(associations(&elastic), original_associations);
    run_node_command(&elastic, "undrain", 3);
    wait_responding_on(&elastic, &[1, 3]);
}

#[test]
#[ignore = "needs root"]
fn denied_border_group_check_is_skipped_and_reported() {
    let elastic = ElasticIpFleet::start(ELASTIC_IP_COUNT);
    elastic.set_tag(2, "test:local-zone", "yes");
    for number in elastic.fleet.node_numbers() {
        elastic.set_fault(number, AwsFault::ZonesDenied);
    }
    place_on_first_node(&elastic);
    wait_reported(
        &elastic,
        IMMOVABLE,
        &[
            "n2: network border group not checked",
            "ec2:DescribeAvailabilityZones",
        ],
    );
    // The leader does not know that n2 is in another border group, and attempts the move. EC2 rejects it, so the
    // Elastic IP returns to n1, which is drained but still serves.
    let original_associations = associations(&elastic);
    run_node_command(&elastic, "undrain", 2);
    run_node_command(&elastic, "drain", 1);
    wait_until("the move is attempted", FLEET_TIMEOUT, || {
        associations(&elastic) != original_associations
    });
    wait_responding_on(&elastic, &[1]);
}

#[test]
#[ignore = "needs root"]
fn elastic_ip_fails_over_and_a_resumed_leader_does_not_move_it_back() {
    let elastic = ElasticIpFleet::start(ELASTIC_IP_COUNT);
    let fleet = &elastic.fleet;
    let allocation_id = &elastic.allocation_ids[0];
    let all_nodes = fleet.node_numbers();
    // A missing permission to disassociate the Elastic IP is reported before a failover needs that permission.
    all_nodes
        .iter()
        .for_each(|node| elastic.set_fault(*node, AwsFault::DisassociateDenied));
    fleet.apply_and_wait(1, &elastic.spec());
    let first_holder = elastic.wait_held_by(allocation_id, &all_nodes);
    let missing_permission = "the permission ec2:DisassociateAddress is missing";
    // The `check health` command below may connect to any node, so wait until all nodes report the problem.
    for number in &all_nodes {
        elastic.wait_problem(*number, IMMOVABLE, Some(missing_permission));
    }
    let health = fleet
        .client()
        .run(&["check", "health"])
        .expect_code(CHECK_WARNING);
    assert!(health.stdout.contains(missing_permission), "{health}");
    all_nodes
        .iter()
        .for_each(|node| elastic.set_fault(*node, AwsFault::None));
    elastic.wait_problem(first_holder, IMMOVABLE, None);

    // A move takes two EC2 calls: disassociate, then associate. `AssociationsHeld` delays the leader's second call.
    // Start a move, and suspend the leader while that call is delayed.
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
    // The old leader's delayed call must not take the Elastic IP from its new holder.
    let resumed_at = Instant::now();
    repeat_for(resumed_at, Duration::from_secs(3), || {
        assert_eq!(
            elastic.holder(allocation_id),
            Some(second_holder),
            "the leader is {next_leader}, previously {leader}"
        );
    });

    // When the holder's machine drops off the network, the Elastic IP fails over again.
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
fn partitioned_leader_respects_its_successors_dns_lease() {
    const LEASE: Duration = Duration::from_secs(20);
    let elastic = ElasticIpFleet::start(ELASTIC_IP_COUNT);
    let fleet = &elastic.fleet;
    let allocation_id = &elastic.allocation_ids[0];
    elastic.add_zone("example.com");
    let dns = "dns: {lease_ttl: 20s, records: [{zone: example.com, name: www.example.com}]}\n";
    fleet.apply_and_wait(1, &(elastic.spec() + dns));
    let leader = fleet.wait_leader();
    let others = fleet.all_except(&[leader]);
    // Drain and undrain the leader, so that another node holds the Elastic IP.
    for verb in ["drain", "undrain"] {
        let command = ["node", verb, fleet.node(leader).id()];
        fleet.client().run(&command).expect_code(0);
        elastic.wait_held_by(allocation_id, &others);
    }
    // A leader without a quorum never moves an Elastic IP that has moved within the last lease TTL. Wait for one TTL,
    // so that this rule cannot be the reason why the check below passes.
    repeat_for(Instant::now(), LEASE, || {});

    // The other nodes elect a successor. The successor keeps rewriting a TXT record in DNS, which renews its *lease*.
    // The partitioned leader sees those renewals, so it must not move the Elastic IP to itself (invariant I21).
    fleet.partition(leader);
    repeat_for(Instant::now(), 3 * LEASE, || {
        let holder = elastic.holder(allocation_id);
        assert!(holder.is_some_and(|holder| holder != leader), "{holder:?}");
    });
}
