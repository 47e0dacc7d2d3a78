//! DNS records with addresses from EC2 instance metadata, and records published by RFC 2136 dynamic updates.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use hafleet_dns::rfc2136::{NameServer, UpdateKey};
use hafleet_dns::{Ownership, Provider as _, RecordData, RecordSet, RecordType};
use hafleet_tests::agent::AgentSettings;
use hafleet_tests::aws::InstanceMetadata;
use hafleet_tests::dns_fleet::{DNS_NAME, DNS_TIMEOUT, DnsFleet, Route53Fixture, ZONE};
use hafleet_tests::host::python;
use hafleet_tests::knot::{Knot, TSIG_SECRET};
use hafleet_tests::{Fleet, elb, is_long_run, wait_for};
use serde_json::Value;

use crate::status_problems::wait_problem;

#[test]
#[ignore = "needs root"]
fn publishes_addresses_from_instance_metadata() {
    let mut dns_fleet = DnsFleet::prepare("shop", 2, Route53Fixture::start());
    let fleet = &mut dns_fleet.fleet;
    let outside = fleet.outside_address().into();
    let listener = fleet.outside().run(|| InstanceMetadata::bind(outside));
    let metadata = InstanceMetadata::serve(listener);
    for number in fleet.node_numbers() {
        let address = fleet.node(number).address();
        metadata.set_value(address, "public-ipv4", &format!("198.51.100.{number}"));
        metadata.set_value(address, "local-ipv4", &format!("10.9.9.{number}"));
        if number == 1 {
            metadata.set_value(address, "ipv6", "2001:db8::1");
        }
        let settings = fleet.node_mut(number).settings_mut();
        let endpoint = (
            "AWS_EC2_METADATA_SERVICE_ENDPOINT".to_owned(),
            metadata.endpoint(),
        );
        settings.environment.extend([endpoint]);
        let addresses = "[addresses]\npublic = \"imds\"\nprivate = \"imds\"\nipv6 = \"imds\"";
        settings.extra_sections.push(addresses.to_owned());
        fleet.restart_agent(number);
    }
    fleet.wait_formed();
    let address_kinds = "addresses: [public, ipv6]";
    let private_name = "inside.example.com";
    dns_fleet.apply_records(&format!(
        "[{{zone: {ZONE}, name: {DNS_NAME}, ttl: 5s, {address_kinds}}}, {{zone: {ZONE}, name: {private_name}, addresses: [private]}}]"
    ));
    wait_record_values(&dns_fleet, "A", &["198.51.100.1", "198.51.100.2"]);
    wait_record_values(&dns_fleet, "AAAA", &["2001:db8::1"]);
    let (route53, zone) = (&dns_fleet.service.route53, &dns_fleet.service.zone_id);
    assert_eq!(
        route53.addresses(zone, private_name),
        ["10.9.9.1", "10.9.9.2"]
    );

    let problem = wait_problem(&dns_fleet.fleet, "dns-not-as-wanted", |_| true);
    assert_eq!(problem.subject, DNS_NAME, "the private name is complete");
    assert_eq!(
        problem.cause,
        "n2 is in service without an address to publish; check `addresses.ipv6` in agent.toml"
    );

    // Check that DNS follows a changed public address. The agent polls the instance metadata only once per minute, so
    // this check runs only in `make test-long`.
    if is_long_run() {
        metadata.set_value(
            dns_fleet.fleet.node(2).address(),
            "public-ipv4",
            "198.51.100.77",
        );
        let started = std::time::Instant::now();
        // Sleep for one poll interval.
        hafleet_tests::repeat_for(started, Duration::from_secs(60), || {});
        wait_record_values(&dns_fleet, "A", &["198.51.100.1", "198.51.100.77"]);
    }
}

#[track_caller]
fn wait_record_values(dns_fleet: &DnsFleet, record_type: &str, expected: &[&str]) {
    wait_for(
        "DNS has the addresses from instance metadata",
        DNS_TIMEOUT,
        || {
            let sets = dns_fleet.record_sets();
            let matching = sets.iter().filter(|set| set.record_type == record_type);
            let mut values: Vec<_> = matching.flat_map(|set| set.values.clone()).collect();
            values.sort();
            match values == expected {
                true => Ok(()),
                false => Err(format!("{sets:#?}")),
            }
        },
    );
}

/// A fleet that publishes to a Knot name server by RFC 2136 dynamic updates.
struct Rfc2136Fleet {
    fleet: Fleet,
    server: SocketAddr,
    /// Keeps the name server running.
    _knot: Knot,
}

impl Rfc2136Fleet {
    /// Starts a fleet that publishes the DNS name `name`. `adjust` modifies each agent's settings.
    fn start(name: &str, adjust: impl Fn(&mut AgentSettings)) -> Self {
        let mut fleet = Fleet::builder().prepare();
        let outside = fleet.outside_address();
        let knot = fleet.outside().run(|| Knot::start_at(outside, [].into()));
        for number in fleet.node_numbers() {
            let secret = fleet.scratch().file("key", TSIG_SECRET);
            let settings = fleet.node_mut(number).settings_mut();
            let key = format!("[dns_keys.fleet]\nsecret_file = {secret:?}");
            settings.extra_sections.push(key);
            adjust(settings);
            fleet.node(number).start_agent();
        }
        fleet.wait_formed();
        let server = knot.address();
        let provider = format!("provider: {{rfc2136: {{server: \"{server}\", key: fleet}}}}");
        let spec = fleet.spec("first")
            + &format!(
                "dns: {{records: [{{zone: {ZONE}, name: {name:?}, ttl: 5s, {provider}}}]}}\n"
            );
        fleet.apply(1, &spec);
        Self {
            fleet,
            server,
            _knot: knot,
        }
    }

    /// Returns all record sets of the zone, by zone transfer.
    fn records(&self) -> Vec<RecordSet> {
        let server = self.server;
        self.fleet.outside().run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.expect("a runtime").block_on(async {
                let key = UpdateKey::new("fleet", "hmac-sha256", TSIG_SECRET).expect("a key");
                let server = NameServer::new(server, ZONE, Some(key)).expect("a server");
                server.records().await.unwrap_or_default()
            })
        })
    }

    /// Waits until `name` resolves to the nodes with these `numbers`. Returns the name's *ownership record*: a TXT
    /// record with the leader, term and sequence number of the last write.
    #[track_caller]
    fn wait_published(&self, name: &str, numbers: &[usize]) -> Ownership {
        let address = |number: &usize| self.fleet.node(*number).address().to_string();
        let expected: Vec<_> = numbers.iter().map(address).collect();
        wait_for(
            "the name server has the nodes in service",
            DNS_TIMEOUT,
            || {
                let records = self.records();
                let values_of = |name: &str, record_type| {
                    let mut records = records.iter();
                    let set = records
                        .find(|set| set.key.name == name && set.key.record_type == record_type);
                    match set.map(|set| &set.data) {
                        Some(RecordData::Values { values, .. }) => values.iter().cloned().collect(),
                        _ => Vec::new(),
                    }
                };
                let owner_texts = values_of(&Ownership::record_name(name), RecordType::Txt);
                let owner = owner_texts
                    .first()
                    .map(|text| text.trim_matches('"').parse());
                match (values_of(name, RecordType::A) == expected, owner) {
                    (true, Some(Ok(owner))) => Ok(owner),
                    _ => Err(format!("not {expected:?}: {records:#?}")),
                }
            },
        )
    }
}

#[test]
#[ignore = "needs root"]
fn dynamic_updates_track_the_nodes_in_service() {
    let fixture = Rfc2136Fleet::start(DNS_NAME, |_| {});
    let fleet = &fixture.fleet;
    let initial_ownership = fixture.wait_published(DNS_NAME, &[1, 2, 3]);
    let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
    assert_eq!(initial_ownership.leader.as_str(), fleet.node(leader).id());

    let id = fleet.node(follower).id().to_owned();
    fleet.client().run(&["node", "drain", &id]).expect_code(0);
    let mut in_service = fleet.all_except(&[follower]);
    let ownership_after_drain = fixture.wait_published(DNS_NAME, &in_service);
    assert!(
        ownership_after_drain.sequence > initial_ownership.sequence,
        "{ownership_after_drain} after {initial_ownership}"
    );

    // When the leader dies, its successor takes over the name and removes the dead node.
    fleet.kill_agent(leader);
    for process in fleet.node(leader).haproxy_processes() {
        process.signal(rustix::process::Signal::KILL);
    }
    in_service.retain(|number| *number != leader);
    let ownership_after_failover = fixture.wait_published(DNS_NAME, &in_service);
    assert!(
        ownership_after_failover.term > ownership_after_drain.term,
        "{ownership_after_failover} after {ownership_after_drain}"
    );
    assert_ne!(
        ownership_after_failover.leader,
        ownership_after_drain.leader
    );
    let table = fleet.client_for(follower).run(&["dns"]).expect_code(0);
    assert!(table.stdout.contains("up to date"), "{table}");
}

#[test]
#[ignore = "needs root"]
fn elb_dns_name_is_under_the_published_wildcard() {
    const WILDCARD: &str = "*.lb.example.com";
    let fixture = Rfc2136Fleet::start(WILDCARD, elb::enable_listener);
    let fleet = &fixture.fleet;
    fixture.wait_published(WILDCARD, &[1, 2, 3]);
    let Some(python) = python() else { return };
    let mut create_command = Command::new(python.with_file_name("aws"));
    create_command.args([
        "elb",
        "create-load-balancer",
        "--load-balancer-name",
        "Shop",
    ]);
    create_command.args(["--availability-zones", "eu-west-1a", "--listeners"]);
    create_command.arg("Protocol=HTTP,LoadBalancerPort=8085,InstancePort=8101");
    let key = elb::create_key(fleet, "deploy", "admin");
    let created: Value = elb::run_client(fleet, 1, &key, create_command)
        .expect_code(0)
        .json();
    assert_eq!(created["DNSName"], "shop.lb.example.com");
}
