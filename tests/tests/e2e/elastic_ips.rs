//! Elastic IPs fail over to nodes in service, and concurrent leaders do not take them from each other.

use std::time::{Duration, Instant};

use hafleet_tests::aws::Fault;
use hafleet_tests::elastic::Elastic;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::{is_long, wait_until, while_it_lasts};

#[test]
#[ignore = "needs root"]
fn elastic_ip_fails_over_and_a_resumed_leader_does_not_move_it_back() {
    let elastic = Elastic::start(1);
    let (fleet, id) = (&elastic.fleet, &elastic.addresses[0]);
    let all = fleet.numbers();
    // A missing permission to disassociate the address is reported before a failover needs it.
    all.iter()
        .for_each(|node| elastic.set(*node, Fault::ReleaseDenied));
    fleet.apply_everywhere(1, &elastic.spec());
    let first = elastic.wait_at(id, &all);
    let missing = "the permission ec2:DisassociateAddress is missing";
    elastic.wait_problem(first, "elastic-ip-immovable", Some(missing));
    let health = fleet.client().run(&["check", "health"]).expect_code(1);
    assert!(health.stdout.contains(missing), "{health}");
    all.iter().for_each(|node| elastic.set(*node, Fault::None));
    elastic.wait_problem(first, "elastic-ip-immovable", None);

    // The leader disassociates the address from a drained node, and is suspended before it can associate it with
    // another.
    let leader = fleet.leader();
    let others = fleet.but(&[leader]);
    elastic.set(leader, Fault::AssociationsHeld);
    let before = elastic.calls(leader, "AssociateAddress");
    let drained = fleet.node(first).id().to_owned();
    fleet
        .client()
        .run(&["node", "drain", &drained])
        .expect_code(0);
    wait_until("the leader is between its two calls", PATIENCE, || {
        elastic.holder(id).is_none() && elastic.calls(leader, "AssociateAddress") > before
    });
    fleet.stop(leader);
    let next = fleet.leader_among(&others);
    let second = elastic.wait_at(id, &fleet.but(&[first, leader]));
    fleet.go_on(leader);
    elastic.set(leader, Fault::None);
    let resumed = Instant::now();
    while_it_lasts(resumed, Duration::from_secs(3), || {
        assert_eq!(
            elastic.holder(id),
            Some(second),
            "the leader is {next}, previously {leader}"
        );
    });

    // The holder's machine fails.
    fleet
        .client()
        .run(&["node", "undrain", &drained])
        .expect_code(0);
    fleet.wait_formed();
    fleet.cut_off(second);
    elastic.wait_at(id, &fleet.but(&[second]));
}

/// Takes about two minutes, so only `make test-long` runs it.
#[test]
#[ignore = "needs root"]
fn partitioned_leader_moves_no_elastic_ip_while_its_successor_renews_dns() {
    const LEASE: Duration = Duration::from_secs(20);
    if !is_long() {
        return;
    }
    let elastic = Elastic::start(1);
    let (fleet, id) = (&elastic.fleet, &elastic.addresses[0]);
    elastic.add_zone("example.com");
    let dns = "dns: {lease_ttl: 20s, records: [{zone: example.com, name: www.example.com}]}\n";
    fleet.apply_everywhere(1, &(elastic.spec() + dns));
    let leader = fleet.leader();
    let others = fleet.but(&[leader]);
    for verb in ["drain", "undrain"] {
        let command = ["node", verb, fleet.node(leader).id()];
        fleet.client().run(&command).expect_code(0);
        elastic.wait_at(id, &others);
    }
    // The address has been stable for longer than the lease when the partition begins.
    while_it_lasts(Instant::now(), LEASE, || {});

    fleet.cut(leader);
    while_it_lasts(Instant::now(), 3 * LEASE, || {
        let holder = elastic.holder(id);
        assert!(holder.is_some_and(|holder| holder != leader), "{holder:?}");
    });
}
