//! Leadership and DNS: a leader that cannot write to DNS steps down, and terms in the ownership record are respected.

use std::time::Duration;

use hafleet_tests::aws::Passage;
use hafleet_tests::lasting;
use hafleet_tests::published::{NAME, Published, Service, ZONE};

const MINUTE: Duration = Duration::from_secs(60);

/// The record that the tests publish.
fn records() -> String {
    format!("[{{zone: {ZONE}, name: {NAME}, ttl: 5s}}]")
}

#[test]
#[ignore = "needs root"]
fn leader_without_credentials_yields_unless_it_is_the_last_node() {
    // The first node of a new fleet becomes its leader.
    let published = Published::prepare_with("shop", 3, Service::start(), |number, settings| {
        if number == 1 {
            settings.environment.remove("AWS_ACCESS_KEY_ID");
            settings.environment.remove("AWS_SECRET_ACCESS_KEY");
        }
    });
    let fleet = &published.fleet;
    assert_eq!(fleet.leader(), 1);
    published.apply(&records());
    published.wait_published(&[1, 2, 3]);
    let new_leader = fleet.leader();
    assert_ne!(new_leader, 1);
    published.wait_holder(&[new_leader], 0);
    published.wait_unfit(1, "refuses");
    let table = fleet.client().run(&["nodes"]).expect_code(0);
    assert!(table.stdout.contains("unfit to lead"), "{table}");

    // Node 1 leads again as soon as no better candidate is left.
    fleet.kill_agent(2);
    fleet.kill_agent(3);
    assert_eq!(fleet.leader_among(&[1]), 1);
    published.wait_held_back(1, "refuses");
    published.witness().assert_fenced();
}

#[test]
#[ignore = "needs root"]
fn term_is_learned_from_the_ownership_record() {
    let published = Published::start("");
    let fleet = &published.fleet;
    let (leader, follower) = (fleet.leader(), fleet.follower());
    let (dns, zone) = (&published.service.dns, &published.service.zone);

    // An unknown leader wrote last, as if the fleet's stores had been lost.
    let (term, holder) = published.holder();
    dns.rewrite_ownership(zone, NAME, |record| {
        let record = record.replace(&format!("term={term},"), &format!("term={},", term + 40));
        record.replace(&format!("leader={holder},"), "leader=n9,")
    });
    published.drain("drain", follower, &[leader]);
    published.wait_holder(&fleet.numbers(), term + 40);
    published.wait_published(&published.others(follower));

    // An unknown node claims the current term, so the leader has to start a higher one.
    let (term, holder) = published.holder();
    dns.rewrite_ownership(zone, NAME, |record| {
        record.replace(&format!("leader={holder},"), "leader=n9,")
    });
    published.drain("undrain", follower, &fleet.numbers());
    published.wait_holder(&fleet.numbers(), term);
    published.wait_published(&fleet.numbers());
    assert!(published.fleet.status_of(leader).is_ok_and(|status| {
        let leadership = status.leadership.unwrap_or_default();
        leadership.term > term
    }));

    // A fleet with the same name but another root CA is a different fleet.
    dns.rewrite_ownership(zone, NAME, |record| {
        let (rest, _) = record.split_once(",authority=").unwrap_or_default();
        format!("{rest},authority=0123456789abcdef\"")
    });
    published.drain("drain", follower, &fleet.numbers());
    published.wait_held_back(leader, "which is another one");
    published.wait_published(&fleet.numbers());
}

#[test]
#[ignore = "needs root"]
fn leader_yields_if_only_it_cannot_reach_route53() {
    // The leader's 30-second grace period cannot be shortened, so this runs only in `make test-long`. The agent's unit
    // tests cover the rule itself.
    if lasting(Duration::ZERO, MINUTE).is_zero() {
        return;
    }
    let published = Published::start("");
    let fleet = &published.fleet;
    let leader = fleet.leader();
    let (term, _) = published.holder();
    let others = published.others(leader);
    published.set(leader, Passage::Closed);
    published.drain("drain", others[0], &others);
    published.wait_holder(&others, term);
    published.wait_unfit(leader, "does not answer");
    let remaining = fleet.but(&[others[0]]);
    published.wait_published(&remaining);
    published.witness().assert_fenced();
}
