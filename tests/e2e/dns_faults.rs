//! Tests DNS publication while the leader, the network or Route53 fails. DNS must converge on the nodes in service.
//!
//! - A *batch* is one Route53 change request.
//! - The *recorder* is a proxy in front of Route53 that logs each batch. If a node's mode is `HoldBatches`, the
//!   recorder delays that node's batches.
//! - A leader is *fenced* if Route53 rejects all of its writes after a successor's first write (`assert_fenced`).
//! - The *owner* of a DNS name is the leader that wrote it last. A TXT record stores the owner and its term.
//!   `wait_owner(nodes, term)` waits until one of `nodes` owns the name, with a term above `term`.
//! - `wait_held_back` waits until a leader reports why it defers a DNS change. The recorder plays no part in this.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_tests::aws::ForwardingMode;
use hafleet_tests::dns_fleet::{DNS_NAME, DNS_TIMEOUT, DnsFleet, LEASE_TTL, Route53Fixture, ZONE};
use hafleet_tests::{is_long_run, repeat_for, short_or_full, wait_for};

use crate::{CHECK_WARNING, NO_EXTRA_RECORD_FIELDS};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
#[ignore = "needs root"]
fn write_of_a_paused_leader_is_fenced() {
    let dns_fleet = DnsFleet::start(NO_EXTRA_RECORD_FIELDS);
    let fleet = &dns_fleet.fleet;
    let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
    let (old_term, _) = dns_fleet.owner();
    let others = dns_fleet.others(leader);

    // Drain a node, and delay the resulting DNS write. The next leader undrains the node, which makes that write stale.
    dns_fleet.set_mode(leader, ForwardingMode::HoldBatches);
    dns_fleet.run_node_command("drain", follower, &others);
    dns_fleet.wait_batch_held(leader);
    let suspended_at = Instant::now();
    fleet.suspend_agent(leader);
    dns_fleet.wait_owner(&others, old_term);
    dns_fleet.run_node_command("undrain", follower, &others);
    dns_fleet.wait_published(&fleet.node_numbers());
    // Under `make test-long`, the leader stays suspended for a full minute.
    repeat_for(suspended_at, short_or_full(Duration::ZERO, MINUTE), || {});

    // When the old leader resumes, Route53 must reject its delayed write and any stale write that follows.
    dns_fleet.set_mode(leader, ForwardingMode::Forward);
    fleet.resume_agent(leader);
    dns_fleet.wait_batch_rejected(leader);
    fleet.wait_formed();
    dns_fleet.run_node_command("drain", follower, &others);
    let remaining = fleet.all_except(&[follower]);
    dns_fleet.wait_published(&remaining);
    dns_fleet.recorder().assert_fenced();
}

#[test]
#[ignore = "needs root"]
fn majority_publishes_when_both_sides_reach_route53() {
    let dns_fleet = DnsFleet::start(NO_EXTRA_RECORD_FIELDS);
    let fleet = &dns_fleet.fleet;
    let leader = fleet.wait_leader();
    let (term, _) = dns_fleet.owner();
    let others = dns_fleet.others(leader);

    fleet.partition(leader);
    dns_fleet.wait_owner(&others, term);
    dns_fleet.wait_published(&others);
    // The isolated leader reports that a leader in a newer term owns the name.
    dns_fleet.wait_held_back(leader, "in term");

    fleet.heal(leader);
    fleet.wait_formed();
    dns_fleet.wait_published(&fleet.node_numbers());
    dns_fleet.recorder().assert_fenced();
}

#[test]
#[ignore = "needs root"]
fn partitioned_leader_does_not_reclaim_dns_from_its_successor() {
    let dns_fleet = DnsFleet::start(NO_EXTRA_RECORD_FIELDS);
    let fleet = &dns_fleet.fleet;
    let rounds = if is_long_run() { 4 } else { 1 };
    for _ in 0..rounds {
        let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
        let (term, owner_id) = dns_fleet.owner();
        let others = dns_fleet.others(leader);

        // The old leader must find a newer term in DNS before it notices the partition. A real successor may write too
        // late for that, so the test edits the TXT record itself. It raises the term and names a fictitious leader,
        // `n9`. The test then forwards a delayed write of the old leader, which Route53 rejects.
        dns_fleet.set_mode(leader, ForwardingMode::HoldBatches);
        dns_fleet.run_node_command("drain", follower, &others);
        dns_fleet.wait_batch_held(leader);
        fleet.partition(leader);
        let Route53Fixture {
            route53, zone_id, ..
        } = &*dns_fleet.service;
        route53.rewrite_ownership(zone_id, DNS_NAME, |record| {
            let record = record.replace(&format!("term={term},"), &format!("term={},", term + 1));
            record.replace(&format!("leader={owner_id},"), "leader=n9,")
        });
        let batches_before = dns_fleet.recorder().batches().len();
        dns_fleet.set_mode(leader, ForwardingMode::Forward);

        // From now on, Route53 must apply no batch of the old leader.
        let old_leader_address = fleet.node(leader).address();
        repeat_for(
            Instant::now(),
            short_or_full(LEASE_TTL / 3, 3 * LEASE_TTL),
            || {
                let batches = dns_fleet.recorder().batches();
                let mut later_batches = batches.iter().skip(batches_before);
                let takeover = later_batches
                    .find(|batch| batch.sender == old_leader_address && batch.is_applied);
                assert!(takeover.is_none(), "{takeover:#?}");
            },
        );
        dns_fleet.wait_owner(&others, term);
        dns_fleet.run_node_command("undrain", follower, &others);
        dns_fleet.wait_published(&others);

        fleet.heal(leader);
        fleet.wait_formed();
        dns_fleet.wait_published(&fleet.node_numbers());
        dns_fleet.wait_owner(&[fleet.wait_leader()], term);
    }
}

#[test]
#[ignore = "needs root"]
fn minority_publishes_if_the_majority_cannot_reach_route53() {
    let dns_fleet = DnsFleet::start(NO_EXTRA_RECORD_FIELDS);
    let fleet = &dns_fleet.fleet;
    let leader = fleet.wait_leader();

    for other in dns_fleet.others(leader) {
        dns_fleet.set_mode(other, ForwardingMode::Disconnect);
    }
    fleet.partition(leader);
    dns_fleet.wait_published(&[leader]);

    fleet.heal(leader);
    for other in dns_fleet.others(leader) {
        dns_fleet.set_mode(other, ForwardingMode::Forward);
    }
    fleet.wait_formed();
    dns_fleet.wait_published(&fleet.node_numbers());
    dns_fleet.recorder().assert_fenced();
}

#[test]
#[ignore = "needs root"]
fn new_leader_publishes_changes_after_a_route53_outage() {
    let dns_fleet = DnsFleet::start(NO_EXTRA_RECORD_FIELDS);
    let fleet = &dns_fleet.fleet;
    let leader = fleet.wait_leader();
    let (term, _) = dns_fleet.owner();
    let others = dns_fleet.others(leader);

    dns_fleet.service.route53.start_outage();
    dns_fleet.kill_node(leader);
    let new_leader = fleet.wait_leader_among(&others);
    dns_fleet.wait_held_back(new_leader, "is unreachable");
    let (term_during_outage, _) = dns_fleet.owner();
    assert_eq!(term_during_outage, term, "nothing could be written");

    dns_fleet.service.route53.clear_fault();
    dns_fleet.wait_owner(&others, term);
    dns_fleet.wait_published(&others);
    fleet.restart_agent(leader);
    dns_fleet.wait_published(&fleet.node_numbers());
    dns_fleet.recorder().assert_fenced();
}

#[test]
#[ignore = "needs root"]
fn fleet_never_writes_a_name_that_another_fleet_owns() {
    let service = Route53Fixture::start();
    let shop = DnsFleet::prepare("shop", 2, Arc::clone(&service));
    let mall = DnsFleet::prepare("mall", 3, service);
    let records = format!("[{{zone: {ZONE}, name: {DNS_NAME}, ttl: 5s}}]");
    // Both fleets claim the name concurrently, and Route53 decides which one wins.
    std::thread::scope(|scope| {
        scope.spawn(|| shop.apply_records(&records));
        scope.spawn(|| mall.apply_records(&records));
    });
    let (winner, loser) = wait_for("one of the fleets owns the name", LEASE_TTL, || {
        let owner = shop
            .service
            .route53
            .ownership(&shop.service.zone_id, DNS_NAME);
        match owner.get("fleet").map(String::as_str) {
            Some("shop") => Ok((&shop, &mall)),
            Some("mall") => Ok((&mall, &shop)),
            _ => Err(format!("{owner:?}")),
        }
    });
    winner.wait_published(&winner.fleet.node_numbers());
    let reason = "belongs to another fleet";
    loser.wait_held_back(loser.fleet.wait_leader(), reason);

    // The losing fleet's next leader has a higher term than the owner of the name, but still may not write.
    let leader = loser.fleet.wait_leader();
    loser.fleet.kill_agent(leader);
    let new_leader = loser.fleet.wait_leader_among(&loser.others(leader));
    loser.wait_held_back(new_leader, reason);
    winner.wait_published(&winner.fleet.node_numbers());
    winner.recorder().assert_fenced();
}

/// Allows 2.5 s to detect the failure, 2 s for the round in progress, and 1.5 s for the writes. At five requests per
/// second, one batch for each name would take longer.
const MAX_REMOVAL_TIME: Duration = Duration::from_secs(6);

#[test]
#[ignore = "needs root"]
fn dead_node_is_removed_from_40_names_while_additions_fail() {
    // The test makes two kinds of additions fail. Half of the names switch to weighted routing, which this Route53
    // emulator is configured to reject. The other half get health checks, which cannot be used because Route53 cannot
    // reach the nodes' private addresses.
    let service = Route53Fixture::start_with(&[("STRICT_R53_REFUSE", "Weight")]);
    let dns_fleet = DnsFleet::prepare("shop", 3, service);
    let fleet = &dns_fleet.fleet;
    let apply_alternating_routing = |routing: [&str; 2]| {
        let record = |number: usize| {
            let routing = routing[number % 2];
            format!("{{zone: {ZONE}, name: w{number}.{ZONE}, ttl: 5s, routing: {routing}}}")
        };
        let records: Vec<_> = (0..40).map(record).collect();
        dns_fleet.apply_records(&format!("[{}]", records.join(", ")));
    };
    let wait_sets_containing = |address: &str, expected: usize, timeout| {
        wait_for(
            "the expected number of sets contain the node",
            timeout,
            || {
                let sets = dns_fleet
                    .service
                    .route53
                    .record_sets(&dns_fleet.service.zone_id);
                let values = sets.iter().flat_map(|set| &set.values);
                match values.filter(|value| *value == address).count() {
                    count if count == expected => Ok(()),
                    count => Err(format!("{count} sets have {address}, not {expected}")),
                }
            },
        );
    };
    let follower = fleet.wait_follower();
    let address = fleet.node(follower).address().to_string();
    apply_alternating_routing(["multivalue"; 2]);
    wait_sets_containing(&address, 40, DNS_TIMEOUT);
    apply_alternating_routing(["weighted", "multivalue, health_check: {port: 80}"]);
    for expected in ["the provider rejected the change", "without a health check"] {
        dns_fleet.wait_held_back(fleet.wait_leader(), expected);
    }
    let died_at = Instant::now();
    dns_fleet.kill_node(follower);
    wait_sets_containing(&address, 0, MAX_REMOVAL_TIME);
    println!("removed from 40 names after {:?}", died_at.elapsed());
    wait_for("`check dns` warns", DNS_TIMEOUT, || {
        let check = fleet.client_for(fleet.wait_leader()).run(&["check", "dns"]);
        match check.code {
            Some(CHECK_WARNING) => Ok(()),
            _ => Err(check),
        }
    });
    dns_fleet.recorder().assert_fenced();
}
