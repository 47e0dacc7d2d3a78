//! Whatever befalls the leader, its network or Route53: DNS has the nodes in service, and no write of a superseded leader is
//! ever applied.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_tests::aws::Passage;
use hafleet_tests::published::{LEASE, NAME, PATIENCE, Published, Service, ZONE};
use hafleet_tests::{is_long, lasting, wait_for, while_it_lasts};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
#[ignore = "needs root"]
fn a_leader_that_stood_still_in_a_write_wakes_and_does_no_harm() {
    let published = Published::start("");
    let fleet = &published.fleet;
    let (leader, follower) = (fleet.leader(), fleet.follower());
    let (term, _) = published.holder();
    let others = published.others(leader);

    published.set(leader, Passage::BatchesHeld);
    published.drain("drain", follower, &others);
    published.wait_under_way(leader);
    let stopped = Instant::now();
    fleet.stop(leader);
    published.wait_holder(&others, term);
    published.drain("undrain", follower, &others);
    published.wait_published(&fleet.numbers());
    while_it_lasts(stopped, lasting(Duration::ZERO, MINUTE), || {});

    // Its write comes when it wakes, and what it does then follows.
    published.set(leader, Passage::Open);
    fleet.go_on(leader);
    published.wait_refused(leader);
    fleet.wait_formed();
    published.drain("drain", follower, &others);
    let left = fleet.but(&[follower]);
    published.wait_published(&left);
    published.witness().assert_fenced();
}

#[test]
#[ignore = "needs root"]
fn of_two_sides_that_reach_route53_the_majority_publishes() {
    let published = Published::start("");
    let fleet = &published.fleet;
    let leader = fleet.leader();
    let (term, _) = published.holder();
    let others = published.others(leader);

    fleet.cut(leader);
    published.wait_holder(&others, term);
    published.wait_published(&others);
    published.wait_held_back(leader, "in term");

    fleet.heal(leader);
    fleet.wait_formed();
    published.wait_published(&fleet.numbers());
    published.witness().assert_fenced();
}

#[test]
#[ignore = "needs root"]
fn partitioned_leader_does_not_take_dns_back_from_its_successor() {
    let published = Published::start("");
    let fleet = &published.fleet;
    let rounds = if is_long() { 4 } else { 1 };
    for _ in 0..rounds {
        let (leader, follower) = (fleet.leader(), fleet.follower());
        let (term, holder) = published.holder();
        let others = published.others(leader);

        // The old leader must read a newer term while it still counts its peers as live. A real successor wins that race only
        // sometimes, so the test writes the term itself, and then releases a write of the old leader, which is rejected.
        published.set(leader, Passage::BatchesHeld);
        published.drain("drain", follower, &others);
        published.wait_under_way(leader);
        fleet.cut(leader);
        let Service { dns, zone, .. } = &*published.service;
        dns.rewrite_ownership(zone, NAME, |record| {
            let record = record.replace(&format!("term={term},"), &format!("term={},", term + 1));
            record.replace(&format!("leader={holder},"), "leader=n9,")
        });
        let batches_before = published.witness().batches().len();
        published.set(leader, Passage::Open);

        let isolated = fleet.node(leader).address();
        while_it_lasts(Instant::now(), lasting(LEASE / 3, 3 * LEASE), || {
            let batches = published.witness().batches();
            let mut later = batches.iter().skip(batches_before);
            let takeover = later.find(|batch| batch.from == isolated && batch.is_applied);
            assert!(takeover.is_none(), "{takeover:#?}");
        });
        published.wait_holder(&others, term);
        published.drain("undrain", follower, &others);
        published.wait_published(&others);

        fleet.heal(leader);
        fleet.wait_formed();
        published.wait_published(&fleet.numbers());
        published.wait_holder(&[fleet.leader()], term);
    }
}

#[test]
#[ignore = "needs root"]
fn a_minority_that_alone_reaches_route53_publishes_itself_until_the_others_are_back() {
    let published = Published::start("");
    let fleet = &published.fleet;
    let leader = fleet.leader();

    for other in published.others(leader) {
        published.set(other, Passage::Closed);
    }
    fleet.cut(leader);
    published.wait_published(&[leader]);

    fleet.heal(leader);
    for other in published.others(leader) {
        published.set(other, Passage::Open);
    }
    fleet.wait_formed();
    published.wait_published(&fleet.numbers());
    published.witness().assert_fenced();
}

#[test]
#[ignore = "needs root"]
fn what_changed_while_route53_was_away_is_published_by_who_leads_then() {
    let published = Published::start("");
    let fleet = &published.fleet;
    let leader = fleet.leader();
    let (term, _) = published.holder();
    let others = published.others(leader);

    published.service.dns.break_down();
    published.lose(leader);
    let next = fleet.leader_among(&others);
    published.wait_held_back(next, "does not answer");
    assert_eq!(published.holder().0, term, "nothing could be written");

    published.service.dns.mend();
    published.wait_holder(&others, term);
    published.wait_published(&others);
    fleet.restart(leader);
    published.wait_published(&fleet.numbers());
    published.witness().assert_fenced();
}

#[test]
#[ignore = "needs root"]
fn of_two_fleets_of_several_nodes_neither_writes_the_others_name_whoever_leads() {
    let service = Service::start();
    let shop = Published::prepare("shop", 2, Arc::clone(&service));
    let mall = Published::prepare("mall", 3, service);
    let records = format!("[{{zone: {ZONE}, name: {NAME}, ttl: 5s}}]");
    // Both begin at once; which of them is first, the server says.
    std::thread::scope(|scope| {
        scope.spawn(|| shop.apply(&records));
        scope.spawn(|| mall.apply(&records));
    });
    let (first, second) = wait_for("one of the fleets owns the name", LEASE, || {
        let owner = shop.service.dns.ownership(&shop.service.zone, NAME);
        match owner.get("fleet").map(String::as_str) {
            Some("shop") => Ok((&shop, &mall)),
            Some("mall") => Ok((&mall, &shop)),
            _ => Err(format!("{owner:?}")),
        }
    });
    first.wait_published(&first.fleet.numbers());
    let words = "belongs to the fleet";
    second.wait_held_back(second.fleet.leader(), words);

    // The next leader of the other fleet has a higher term than the owner, and is told the same.
    let leader = second.fleet.leader();
    second.fleet.kill_agent(leader);
    let next = second.fleet.leader_among(&second.others(leader));
    second.wait_held_back(next, words);
    first.wait_published(&first.fleet.numbers());
    first.witness().assert_fenced();
}

/// How long a machine that is gone may be in DNS (`docs/contributing/benchmarks.md`).
const GONE: Duration = Duration::from_secs(4);

#[test]
#[ignore = "needs root"]
fn a_dead_node_leaves_40_names_while_nothing_can_be_added() {
    // No set with a weight is taken; and nobody outside could check machines with private addresses.
    let service = Service::start_with(&[("STRICT_R53_REFUSE", "Weight")]);
    let published = Published::prepare("shop", 3, service);
    let fleet = &published.fleet;
    let apply = |more: [&str; 2]| {
        let record = |number: usize| {
            let more = more[number % 2];
            format!("{{zone: {ZONE}, name: w{number}.{ZONE}, ttl: 5s, routing: {more}}}")
        };
        let records: Vec<_> = (0..40).map(record).collect();
        published.apply(&format!("[{}]", records.join(", ")));
    };
    let wait_sets = |address: &str, expected: usize, limit| {
        wait_for("the expected number of sets contain the node", limit, || {
            let sets = published.service.dns.sets(&published.service.zone);
            let found = sets.iter().flat_map(|set| &set.values);
            match found.filter(|value| *value == address).count() {
                count if count == expected => Ok(()),
                count => Err(format!("{count} sets have {address}, not {expected}")),
            }
        });
    };
    let follower = fleet.follower();
    let address = fleet.node(follower).address().to_string();
    apply(["multivalue"; 2]);
    wait_sets(&address, 40, PATIENCE);
    apply(["weighted", "multivalue, health_check: {port: 80}"]);
    for words in ["does not take it", "without a health check"] {
        published.wait_held_back(fleet.leader(), words);
    }
    let dead = Instant::now();
    published.lose(follower);
    wait_sets(&address, 0, GONE);
    println!("removed from 40 names after {:?}", dead.elapsed());
    wait_for("`check dns` warns", PATIENCE, || {
        let checked = fleet.client_of(fleet.leader()).run(&["check", "dns"]);
        match checked.code {
            Some(1) => Ok(()),
            _ => Err(checked),
        }
    });
    published.witness().assert_fenced();
}
