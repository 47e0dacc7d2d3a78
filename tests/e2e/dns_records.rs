//! Tests that DNS records list the nodes in service, even during failures. Also tests that the fleet never modifies
//! records that it does not own.

use std::thread;
use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_api::v1::dns_node::Standing;
use hafleet_tests::aws::ForwardingMode;
use hafleet_tests::certificate::TestCertificate;
use hafleet_tests::dns_fleet::{DNS_NAME, DNS_TIMEOUT, DnsFleet, Route53Fixture, ZONE};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{repeat_for, wait_for};
use rustix::process::Signal;

use crate::{ANSWER_NO, EXIT_REFUSED, EXIT_TIMED_OUT, NO_EXTRA_RECORD_FIELDS};

/// Returns the DNS state of node `id`.
///
/// `Doubtful` means that the node may still be up. For example, its agent is unreachable, but its HAProxy still serves.
/// The leader neither adds a doubtful node to DNS nor removes it.
fn dns_state(list: &v1::ListDnsResponse, id: &str) -> Standing {
    let node = list.nodes.iter().find(|node| node.id == id);
    node.map_or(Standing::Unspecified, v1::DnsNode::standing)
}

/// Returns the leader's reasons for deferring ("holding back") DNS changes, joined into one string.
fn held_back_reasons(list: &v1::ListDnsResponse) -> String {
    let reasons = list.names.iter().flat_map(|name| name.held_back.clone());
    reasons.collect::<Vec<_>>().join("; ")
}

#[test]
#[ignore = "needs root"]
fn records_track_the_nodes_in_service() {
    let dns_fleet = DnsFleet::prepare_with("shop", 3, Route53Fixture::start(), |_, settings| {
        crate::keep_hung_haproxy(settings);
    });
    dns_fleet.publish(NO_EXTRA_RECORD_FIELDS);
    dns_fleet.wait_published(&[1, 2, 3]);
    let fleet = &dns_fleet.fleet;
    let follower = fleet.wait_follower();
    let others = dns_fleet.others(follower);

    // A node whose HAProxy is unresponsive is removed, although its agent is healthy.
    let haproxy = fleet.node(follower).wait_single_haproxy();
    haproxy.signal(Signal::STOP);
    dns_fleet.wait_published(&others);
    haproxy.signal(Signal::CONT);
    dns_fleet.wait_published(&fleet.node_numbers());

    // A drained node is removed, although its HAProxy is healthy.
    dns_fleet.run_node_command("drain", follower, &fleet.node_numbers());
    dns_fleet.wait_published(&others);
    let cause = format!("n{follower} is drained");
    crate::events::wait_event(fleet, "dns-changed", |event| event.cause == cause);
    dns_fleet.run_node_command("undrain", follower, &fleet.node_numbers());
    dns_fleet.wait_published(&fleet.node_numbers());

    let list = dns_fleet.wait_dns_list(follower, |list| {
        let is_in_sync =
            |name: &v1::DnsName| name.in_sync_at.is_some() && name.changed_at.is_some();
        let has_all_nodes = |name: &v1::DnsName| name.nodes.len() == 3;
        let mut names = list.names.iter();
        names.all(|name| is_in_sync(name) && has_all_nodes(name)) && list.nodes.len() == 3
    });
    assert_eq!(list.leader, fleet.node(fleet.wait_leader()).id());
    assert_eq!(held_back_reasons(&list), "");
    assert_eq!(list.names[0].nodes, ["n1", "n2", "n3"]);
    let table = fleet.client().run(&["dns"]).expect_code(0);
    for expected in [DNS_NAME, "up to date", "in sync", "in service"] {
        assert!(
            table.stdout.contains(expected),
            "{expected:?} is not in {table}"
        );
    }
    let plan = fleet.client().run(&["dns", "plan"]).expect_code(0);
    assert!(plan.stdout.contains("no changes"), "{plan}");
}

fn start_with_drain_on_stop() -> DnsFleet {
    let dns_fleet = DnsFleet::prepare_with("shop", 3, Route53Fixture::start(), |_, settings| {
        let name = "HAFLEET_AGENT_DRAIN_ON_STOP".to_owned();
        settings
            .environment
            .insert(name, format!("{}s", FLEET_TIMEOUT.as_secs()));
    });
    dns_fleet.publish(NO_EXTRA_RECORD_FIELDS);
    dns_fleet.wait_published(&dns_fleet.fleet.node_numbers());
    dns_fleet
}

#[test]
#[ignore = "needs root"]
fn drain_on_stop_waits_for_a_write_that_adds_the_node() {
    let dns_fleet = start_with_drain_on_stop();
    let fleet = &dns_fleet.fleet;
    let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
    let node = fleet.node(follower);
    node.terminate_agent();
    dns_fleet.wait_dns_list(leader, |list| {
        dns_state(list, node.id()) == Standing::Doubtful
    });

    dns_fleet.set_mode(leader, ForwardingMode::HoldBatches);
    fleet.restart_agent(follower);
    dns_fleet.wait_batch_held(leader);
    thread::scope(|scope| {
        let stop = scope.spawn(|| node.terminate_agent());
        repeat_for(Instant::now(), Duration::from_secs(1), || {
            assert!(!stop.is_finished(), "the agent exited during the write");
        });
        dns_fleet.set_mode(leader, ForwardingMode::Forward);
    });
    dns_fleet.wait_published(&dns_fleet.others(follower));
}

#[test]
#[ignore = "needs root"]
fn drain_on_stop_unpublishes_the_node_while_haproxy_still_serves() {
    let dns_fleet = start_with_drain_on_stop();
    let fleet = &dns_fleet.fleet;
    for number in [fleet.wait_follower(), fleet.wait_leader()] {
        let others = dns_fleet.others(number);
        fleet.node(number).terminate_agent();
        let addresses = dns_fleet.addresses();
        assert_eq!(
            addresses.len(),
            2,
            "node {number} exited while DNS had {addresses:?}"
        );
        dns_fleet.wait_published(&others);
        // The leader probes the node and finds that HAProxy still serves. The node must stay out of DNS anyway.
        let (leader, id) = (fleet.wait_leader_among(&others), fleet.node(number).id());
        dns_fleet.wait_dns_list(leader, |list| dns_state(list, id) == Standing::Doubtful);
        assert_eq!(dns_fleet.addresses().len(), 2);
        fleet.http_get(number).expect("HAProxy still serves");

        fleet.restart_agent(number);
        dns_fleet.wait_published(&fleet.node_numbers());
    }
}

#[test]
#[ignore = "needs root"]
fn node_stays_in_dns_until_its_haproxy_dies_too() {
    let dns_fleet = DnsFleet::start(NO_EXTRA_RECORD_FIELDS);
    let fleet = &dns_fleet.fleet;
    let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
    let id = fleet.node(follower).id().to_owned();

    // When only the agent dies, the leader's probe finds that HAProxy still serves, so the node stays in DNS.
    fleet.kill_agent(follower);
    let list = dns_fleet.wait_dns_list(leader, |list| dns_state(list, &id) == Standing::Doubtful);
    assert!(list.names[0].nodes.contains(&id), "{list:#?}");
    assert_eq!(dns_fleet.addresses().len(), 3);

    // When HAProxy dies too, the node is removed.
    dns_fleet.kill_node(follower);
    dns_fleet.wait_published(&dns_fleet.others(follower));
    let list = dns_fleet.wait_dns_list(leader, |list| dns_state(list, &id) == Standing::Out);
    assert_eq!(held_back_reasons(&list), "");
    fleet.restart_agent(follower);
    dns_fleet.wait_published(&fleet.node_numbers());

    // The probe also works over TLS, and with a frontend that routes only the published host name.
    let directory = fleet.scratch().directory("www");
    let certificate = TestCertificate::generate(directory, DNS_NAME, "ec:prime256v1");
    let files = ["key.pem", "chain.pem", "cert.pem"].map(|name| certificate.path(name));
    let [key, chain, leaf] = files.each_ref().map(String::as_str);
    let put = ["certificate", "put", "www.pem", key, chain, leaf];
    fleet.client().run(&put).expect_code(0);
    let tls_bind =
        "    binds:\n      - { address: node, port: 8443, tls: { certificates: [www.pem] } }\n";
    let route = format!("    routes: [{{ host: {DNS_NAME}, backend: app }}]\n");
    let spec = fleet.spec("first").replacen("    binds:\n", tls_bind, 1);
    let spec = spec.replacen("    default_backend: app\n", &route, 1);
    let record_fields = ", routing: multivalue, health_check: {port: 8443, path: /}";
    let revision = dns_fleet.publish_with(&spec, record_fields);
    fleet.wait_converged(&revision);
    wait_for("each node has its own record set", DNS_TIMEOUT, || {
        let sets = dns_fleet.record_sets();
        let per_node = sets.iter().filter(|set| !set.identifier.is_empty());
        (per_node.count() == 3)
            .then_some(())
            .ok_or(format!("{sets:?}"))
    });
    fleet.kill_agent(follower);
    dns_fleet.wait_dns_list(leader, |list| dns_state(list, &id) == Standing::Doubtful);
    assert_eq!(dns_fleet.addresses().len(), 3);
}

#[test]
#[ignore = "needs root"]
fn preexisting_records_are_untouched_until_adopted() {
    let dns_fleet = DnsFleet::prepare("shop", 3, Route53Fixture::start());
    let fleet = &dns_fleet.fleet;
    let (route53, zone) = (&dns_fleet.service.route53, &dns_fleet.service.zone_id);
    let unrelated_name = "mail.example.com";
    route53.add_a_record(zone, DNS_NAME, "192.0.2.1");
    route53.add_a_record(zone, unrelated_name, "192.0.2.2");
    dns_fleet.publish(NO_EXTRA_RECORD_FIELDS);
    let list = dns_fleet.wait_held_back(2, "dns adopt");
    assert_eq!(list.names[0].name, DNS_NAME);
    assert_eq!(dns_fleet.addresses(), ["192.0.2.1"]);
    let (owner_term, _) = dns_fleet.owner();
    assert_eq!(owner_term, 0, "there is no ownership record");

    // Adopting the name requires the admin role and a confirmation. Any agent forwards the request to the leader.
    fleet.ca().issue_user("eve", "operator");
    let denied = fleet
        .client_as("eve", &[1])
        .run(&["dns", "adopt", DNS_NAME]);
    assert_ne!(denied.code, Some(0), "{denied}");
    let adopt = ["dns", "adopt", DNS_NAME];
    let exit_code = Terminal::run_with_confirmation(
        &fleet.client_for(2),
        &adopt,
        "permanently replaced: 192.0.2.1",
        ANSWER_NO,
    );
    assert_eq!(exit_code, Some(EXIT_REFUSED));
    assert_eq!(dns_fleet.addresses(), ["192.0.2.1"]);
    // The first call adopts the name. The command is idempotent, so the calls through the other nodes succeed too.
    for number in fleet.node_numbers() {
        let adopted = fleet.client_for(number).run(&adopt);
        adopted.expect_code(0);
    }
    dns_fleet.wait_published(&fleet.node_numbers());

    // On a terminal, `dns release` first describes the impact on clients and asks for confirmation.
    let warning = format!("these names will no longer resolve to the fleet: {DNS_NAME} (10.");
    let exit_code = Terminal::run_with_confirmation(
        &fleet.client_for(3),
        &["dns", "release"],
        &warning,
        ANSWER_NO,
    );
    assert_eq!(exit_code, Some(EXIT_REFUSED));
    dns_fleet.wait_published(&fleet.node_numbers());
    let released = fleet.client_for(3).run(&["dns", "release"]).expect_code(0);
    assert!(released.stdout.contains(DNS_NAME), "{released}");
    released.expect_stderr(&["warning", DNS_NAME, "--yes"]);
    dns_fleet.wait_published(&[]);
    let remaining: Vec<_> = route53
        .record_sets(zone)
        .into_iter()
        .map(|set| set.name)
        .collect();
    assert_eq!(
        remaining,
        [format!("{unrelated_name}.")],
        "only the unrelated record remains"
    );
}

#[test]
#[ignore = "needs root"]
fn min_published_keeps_drained_and_dead_nodes_in_dns() {
    let dns_fleet = DnsFleet::start(", min_published: 3");
    let fleet = &dns_fleet.fleet;
    let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());

    // `min_published` keeps the drained node in DNS. `node drain --wait` waits for the node to leave DNS, so it times
    // out.
    let id = fleet.node(follower).id().to_owned();
    let args = ["node", "drain", &id, "--wait", "5s"];
    let timed_out = fleet.client().run(&args).expect_code(EXIT_TIMED_OUT);
    timed_out.expect_stderr(&["is in DNS", DNS_NAME, "min_published"]);
    dns_fleet.wait_published(&fleet.node_numbers());
    dns_fleet.run_node_command("undrain", follower, &fleet.node_numbers());

    // Dead nodes stay in DNS too, if removing them would leave fewer than `min_published` nodes.
    dns_fleet.publish(", min_published: 2");
    for lost in dns_fleet.others(leader) {
        dns_fleet.kill_node(lost);
    }
    let list = dns_fleet.wait_dns_list(leader, |list| {
        !list.has_majority && held_back_reasons(list).contains("min_published")
    });
    // The leader may have removed the first dead node from DNS before the second node died.
    let remaining = list.names[0].nodes.len();
    assert!(remaining >= 2, "{list:#?}");
    assert_eq!(dns_fleet.addresses().len(), remaining);

    // When one node returns, two nodes are in service. That satisfies `min_published`, so DNS drops the third node.
    fleet.restart_agent(follower);
    let mut in_service = vec![leader, follower];
    in_service.sort_unstable();
    dns_fleet.wait_published(&in_service);
}

/// Drains `follower`, and asserts that the command returns only after cached DNS records of the node have expired.
#[track_caller]
fn assert_drain_waits_for_ttl(dns_fleet: &DnsFleet, follower: usize) {
    let fleet = &dns_fleet.fleet;
    let id = fleet.node(follower).id().to_owned();
    let args = ["node", "drain", &id, "--wait", "80s"];
    let drained = fleet.client().run(&args).expect_code(0);
    // The command waits one TTL (5 s) after all name servers have dropped the node.
    assert!(drained.elapsed >= Duration::from_secs(5), "{drained}");
    for expected in ["may cache it for", "is out of DNS; no connections are left"] {
        assert!(
            drained.stderr.contains(expected),
            "{expected:?} is not in {drained}"
        );
    }
    let list = dns_fleet.wait_dns_list(follower, |_| true);
    assert!(!list.names[0].nodes.contains(&id), "{list:#?}");
    assert!(list.names[0].in_sync_at.is_some(), "{list:#?}");
}

#[test]
#[ignore = "needs root"]
fn drain_waits_for_the_ttl_with_simple_and_weighted_routing() {
    let dns_fleet = DnsFleet::start(NO_EXTRA_RECORD_FIELDS);
    let (fleet, route53) = (&dns_fleet.fleet, &dns_fleet.service.route53);
    let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
    // The second drain finds the node already out of DNS, but also waits for the TTL. Each command measures the TTL
    // from the moment that it first sees the node out of DNS.
    for _ in 0..2 {
        assert_drain_waits_for_ttl(&dns_fleet, follower);
    }
    dns_fleet.run_node_command("undrain", follower, &fleet.node_numbers());
    dns_fleet.wait_published(&fleet.node_numbers());

    dns_fleet.publish(", routing: weighted");
    let wait_weight = |predicate: fn(u8) -> bool| {
        let id = fleet.node(follower).id();
        wait_for("the record has the expected weight", DNS_TIMEOUT, || {
            let sets = dns_fleet.record_sets();
            let set = sets.iter().find(|set| set.identifier.ends_with(id));
            let weight = set.and_then(|set| set.weight);
            let is_expected = weight.is_some_and(predicate);
            is_expected.then_some(()).ok_or(format!("{sets:#?}"))
        });
    };
    wait_weight(|weight| weight > 0);
    // A change during a Route53 outage is published after the outage.
    route53.start_outage();
    dns_fleet.run_node_command("drain", follower, &fleet.node_numbers());
    dns_fleet.wait_held_back(leader, "is unreachable");
    route53.clear_fault();
    // With weighted routing, a drained node keeps its record with weight 0.
    wait_weight(|weight| weight == 0);
    assert_eq!(dns_fleet.addresses().len(), 3);
    assert_drain_waits_for_ttl(&dns_fleet, follower);
}

#[test]
#[ignore = "needs root"]
fn status_commands_and_concurrent_plans_minimize_route53_requests() {
    let dns_fleet = DnsFleet::prepare("shop", 1, Route53Fixture::start());
    let fleet = &dns_fleet.fleet;
    let record = format!("{{zone: {ZONE}, name: {DNS_NAME}}}");
    let dns = format!("dns: {{requests_per_second: 1, records: [{record}]}}\n");
    fleet.apply(1, &(fleet.spec("first") + &dns));
    dns_fleet.wait_dns_list(1, |list| {
        list.names
            .iter()
            .any(|name| name.in_sync_at.is_some() && name.read_at.is_some())
    });

    // `check dns` and `dns` report the records that the leader last read, without calling Route53.
    let calls_before = dns_fleet.recorder().call_count();
    let check = fleet.client().run(&["check", "dns"]).expect_code(0);
    for expected in ["1 of 1 names had the desired records", "read_age="] {
        assert!(check.stdout.contains(expected), "{check}");
    }
    fleet.client().run(&["dns"]).expect_code(0);
    assert_eq!(dns_fleet.recorder().call_count(), calls_before);

    // `dns plan` needs the current records, but concurrent plans share their Route53 requests.
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| fleet.client().run(&["dns", "plan"]).expect_code(0));
        }
    });
    let reads = dns_fleet.recorder().call_count() - calls_before;
    assert!(reads <= 8, "16 plans took {reads} requests");
}
