//! A leader that cannot write to DNS steps down. Every leader respects the *ownership record*, a TXT record that names
//! the fleet, leader and term of the last write.
//!
//! - `wait_owner(nodes, term)` waits until that record names one of `nodes`, with a term above `term`.
//! - `wait_held_back` waits until a leader reports why it cannot publish.
//! - `assert_fenced` asserts that Route53 applied no write of a replaced leader.

use hafleet_tests::aws::ForwardingMode;
use hafleet_tests::dns_fleet::{DNS_NAME, DnsFleet, Route53Fixture, ZONE};

use crate::NO_EXTRA_RECORD_FIELDS;

fn records_yaml() -> String {
    format!("[{{zone: {ZONE}, name: {DNS_NAME}, ttl: 5s}}]")
}

#[test]
#[ignore = "needs root"]
fn leader_without_credentials_steps_down_unless_it_is_the_last_node() {
    // The first node of a new fleet becomes its leader.
    let dns_fleet =
        DnsFleet::prepare_with("shop", 3, Route53Fixture::start(), |number, settings| {
            if number == 1 {
                settings.environment.remove("AWS_ACCESS_KEY_ID");
                settings.environment.remove("AWS_SECRET_ACCESS_KEY");
            }
        });
    let fleet = &dns_fleet.fleet;
    assert_eq!(fleet.wait_leader(), 1);
    dns_fleet.apply_records(&records_yaml());
    dns_fleet.wait_published(&[1, 2, 3]);
    let new_leader = fleet.wait_leader();
    assert_ne!(new_leader, 1);
    let term_before_any_write = 0;
    dns_fleet.wait_owner(&[new_leader], term_before_any_write);
    dns_fleet.wait_unfit(1, "denied access");
    let table = fleet.client().run(&["nodes"]).expect_code(0);
    assert!(table.stdout.contains("unfit to lead"), "{table}");

    // Node 1 leads again as soon as no better candidate is left.
    fleet.kill_agent(2);
    fleet.kill_agent(3);
    assert_eq!(fleet.wait_leader_among(&[1]), 1);
    dns_fleet.wait_held_back(1, "denied access");
    dns_fleet.recorder().assert_fenced();
}

#[test]
#[ignore = "needs root"]
fn term_is_learned_from_the_ownership_record() {
    let dns_fleet = DnsFleet::start(NO_EXTRA_RECORD_FIELDS);
    let fleet = &dns_fleet.fleet;
    let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
    let (route53, zone) = (&dns_fleet.service.route53, &dns_fleet.service.zone_id);

    // Pretend that an unknown leader wrote last, in a much higher term, as if the fleet's stores had been lost.
    let (term, owner_id) = dns_fleet.owner();
    route53.rewrite_ownership(zone, DNS_NAME, |record| {
        let record = record.replace(&format!("term={term},"), &format!("term={},", term + 40));
        record.replace(&format!("leader={owner_id},"), "leader=n9,")
    });
    // The drain makes the leader write to DNS, and thereby notice the changed record.
    dns_fleet.run_node_command("drain", follower, &[leader]);
    dns_fleet.wait_owner(&fleet.node_numbers(), term + 40);
    dns_fleet.wait_published(&dns_fleet.others(follower));

    // Pretend that an unknown leader wrote in the current term. The real leader then has to start a higher term.
    let (term, owner_id) = dns_fleet.owner();
    route53.rewrite_ownership(zone, DNS_NAME, |record| {
        record.replace(&format!("leader={owner_id},"), "leader=n9,")
    });
    dns_fleet.run_node_command("undrain", follower, &fleet.node_numbers());
    dns_fleet.wait_owner(&fleet.node_numbers(), term);
    dns_fleet.wait_published(&fleet.node_numbers());
    assert!(dns_fleet.fleet.status_of(leader).is_ok_and(|status| {
        let leadership = status.leadership.unwrap_or_default();
        leadership.term > term
    }));

    // Pretend that another fleet with the same name wrote last. It differs only in `authority`, the fingerprint of its
    // root CA. The leader must not overwrite its records, so the drained node stays published.
    route53.rewrite_ownership(zone, DNS_NAME, |record| {
        let (rest, _) = record.split_once(",authority=").unwrap_or_default();
        format!("{rest},authority=0123456789abcdef\"")
    });
    dns_fleet.run_node_command("drain", follower, &fleet.node_numbers());
    dns_fleet.wait_held_back(leader, "belongs to another fleet");
    dns_fleet.wait_published(&fleet.node_numbers());
}

#[test]
#[ignore = "needs root"]
fn leader_that_cannot_reach_route53_steps_down() {
    // A leader tolerates an unreachable Route53 for a fixed 30 s before it steps down, so only `make test-long` runs
    // this test. Unit tests also cover the decision to step down.
    let dns_fleet = DnsFleet::start(NO_EXTRA_RECORD_FIELDS);
    let fleet = &dns_fleet.fleet;
    let leader = fleet.wait_leader();
    let (term, _) = dns_fleet.owner();
    let others = dns_fleet.others(leader);
    dns_fleet.set_mode(leader, ForwardingMode::Disconnect);
    dns_fleet.run_node_command("drain", others[0], &others);
    dns_fleet.wait_owner(&others, term);
    dns_fleet.wait_unfit(leader, "is unreachable");
    let remaining = fleet.all_except(&[others[0]]);
    dns_fleet.wait_published(&remaining);
    dns_fleet.recorder().assert_fenced();
}
