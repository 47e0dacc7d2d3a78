//! A node that rejects the newest spec still follows the other documents, with the spec that it runs.

use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hafleet_api::v1::apply_status::State;
use hafleet_tests::certificate::{TestCertificate, served_common_name};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::request::{RESPONSE_TIMEOUT, RequestError, http_get_from};
use hafleet_tests::server_list::ServerListFile;
use hafleet_tests::{Fleet, repeat_for, short_or_full, wait_until};

fn generate_certificate(fleet: &Fleet, name: &str) -> TestCertificate {
    TestCertificate::generate(fleet.scratch().directory(name), name, "ec:prime256v1")
}

/// Uploads a certificate for `name` as the fleet's `www.pem`.
fn upload_certificate(fleet: &Fleet, name: &str) {
    let certificate = generate_certificate(fleet, name);
    let [key, chain, leaf] =
        ["key.pem", "chain.pem", "cert.pem"].map(|file| certificate.path(file));
    let args = ["certificate", "put", "www.pem", &key, &chain, &leaf];
    fleet.client().run(&args).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn node_that_rejects_specs_follows_discovery_drains_blocks_and_certificates() {
    let fleet = Fleet::builder().start();
    let number = fleet.wait_follower();
    let (node, client) = (fleet.node(number), fleet.client());
    let _servers = fleet.start_servers(9001..=9004);
    let list = ServerListFile::new(fleet.scratch());
    let discover = |ports: &[u16]| {
        list.write(
            ports
                .iter()
                .map(|port| SocketAddr::from((fleet.outside_address(), *port))),
        );
    };
    let spec_with = |certificates: &str, server_timeout: &str| {
        let bind =
            format!("{{ address: node, port: 8443, tls: {{ certificates: [{certificates}] }} }}");
        let spec = list
            .spec(&["shrink_confirm: 1"])
            .replace("binds: [", &format!("binds: [{bind}, "));
        format!("{spec}    timeouts: {{ server: {server_timeout} }}\n")
    };
    discover(&[9001]);
    upload_certificate(&fleet, "first");
    let running = fleet.apply_and_wait(1, &spec_with("www.pem", "10s"));
    fleet.wait_routes_to_names(&[number], &["s9001"]);

    // Only `node` lacks the file `local.pem`, and therefore rejects each spec that uses it.
    let local = generate_certificate(&fleet, "local").pem();
    let provide_file = |number| {
        let path = fleet
            .node(number)
            .settings()
            .home
            .join("certificates/local.pem");
        fs::write(path, &local).expect("certificate should be writable");
    };
    fleet
        .all_except(&[number])
        .into_iter()
        .for_each(provide_file);

    let wait_rejected = |revision: &str| {
        fleet.wait_apply_status(number, |apply| {
            apply.state() == State::Failed
                && apply.revision == revision
                && apply.running_revision == running
        });
    };
    wait_rejected(&fleet.apply(1, &spec_with("www.pem, local.pem", "12s")));
    // The next spec uses neither the source nor the certificate of the spec that `node` runs.
    let rejected = fleet.apply(
        1,
        &spec_with("local.pem", "13s").replace("servers.json", "other.json"),
    );
    wait_rejected(&rejected);
    wait_until("the leader knows of the rejection", FLEET_TIMEOUT, || {
        fleet
            .sources(number)
            .is_ok_and(|list| list.sources.len() == 2)
    });
    let removal = client.run(&["certificate", "remove", "www.pem", "--yes"]);
    assert_ne!(removal.code, Some(0), "{removal}");
    discover(&[9002]);
    fleet.wait_routes_to_names(&[number], &["s9002"]);

    fleet.kill_agent(number);
    fleet.restart_agent(number);
    wait_rejected(&rejected);
    let count_attempts = || {
        node.log_tail(usize::MAX)
            .matches("failed to apply the spec;")
            .count()
    };
    let (attempts, started_at) = (count_attempts(), std::time::Instant::now());
    discover(&[9003, 9004]);
    fleet.wait_routes_to_names(&[number], &["s9003", "s9004"]);
    // A restarted source would reset the removal guard.
    let leader = fleet.wait_leader();
    let log = fleet.node(leader).log_tail(usize::MAX);
    let starts = log
        .lines()
        .filter(|line| line.contains("starting discovery source") && line.contains("servers.json"));
    assert_eq!(starts.count(), 1, "{log}");
    client.run(&["server", "drain", "app/s9003"]).expect_code(0);
    fleet.wait_routes_to_names(&[number], &["s9004"]);
    let attacker = fleet.add_external_host(1);
    client.run(&[
        "block",
        &Fleet::external_address(1).to_string(),
        "--for",
        "1h",
    ]);
    wait_until("the client is blocked", FLEET_TIMEOUT, || {
        let response = http_get_from(&attacker, node.traffic_address(), RESPONSE_TIMEOUT);
        response.err() == Some(RequestError::Status(403))
    });
    // These changes retry the rejected spec at most every 15 s.
    let retries = u64::try_from(count_attempts() - attempts).expect("a small count");
    assert!(
        retries <= 1 + started_at.elapsed().as_secs() / 15,
        "{retries}"
    );

    upload_certificate(&fleet, "renewed");
    let tls_address = SocketAddr::from((node.address(), 8443));
    wait_until("the renewed certificate is served", FLEET_TIMEOUT, || {
        served_common_name(&client, fleet.outside(), tls_address).as_deref() == Some("renewed")
    });
    wait_rejected(&rejected);

    // The leader does not protect the certificates of a node whose agent is down, so the node keeps its copy.
    fleet.kill_agent(number);
    wait_until("the certificate can be removed", FLEET_TIMEOUT, || {
        let leader = fleet.client_for(leader);
        leader
            .run(&["certificate", "remove", "www.pem", "--yes"])
            .code
            == Some(0)
    });
    fleet.restart_agent(number);
    wait_rejected(&rejected);
    discover(&[9001]);
    fleet.wait_routes_to_names(&[number], &["s9001"]);
    node.wait_single_haproxy().kill();
    discover(&[9002]);
    fleet.wait_routes_to_names(&[number], &["s9002"]);
    let served = served_common_name(&client, fleet.outside(), tls_address);
    assert_eq!(served.as_deref(), Some("renewed"));

    // The node accepts a candidate, and cannot return to the fleet's spec when the rollout is aborted.
    let candidate_list = ServerListFile::new(fleet.scratch());
    let follow_candidate = |port: u16| {
        candidate_list.write([SocketAddr::from((fleet.outside_address(), port))]);
        fleet.wait_routes_to_names(&[number], &[&format!("s{port}")]);
    };
    candidate_list.write([SocketAddr::from((fleet.outside_address(), 9002))]);
    let candidate = candidate_list.spec(&["shrink_confirm: 1"]);
    client
        .apply(&candidate, &["--nodes", node.id()])
        .expect_code(0);
    follow_candidate(9001);
    fleet.kill_agent(number);
    fleet
        .client_for(leader)
        .run(&["rollout", "abort"])
        .expect_code(0);
    fleet.restart_agent(number);
    follow_candidate(9004);

    provide_file(number);
    fleet
        .client_for(number)
        .run(&["node", "reload", node.id()])
        .expect_code(0);
    fleet.wait_applied(&[number], &rejected);
}

#[test]
#[ignore = "needs root"]
fn node_that_cannot_reload_for_a_certificate_follows_discovery() {
    let fleet = Fleet::builder().nodes(1).start();
    let _servers = fleet.start_servers(9001..=9003);
    let list = ServerListFile::new(fleet.scratch());
    let discover = |port| list.write([SocketAddr::from((fleet.outside_address(), port))]);
    let directory = fleet.node(1).settings().home.join("certificates");
    for name in ["www.pem", "local.pem"] {
        fs::write(
            directory.join(name),
            generate_certificate(&fleet, name).pem(),
        )
        .unwrap();
    }
    discover(9001);
    let bind = "binds: [{address: node, port: 8443, tls: {certificates: [www.pem, local.pem]}}, ";
    let deny_list = fleet.scratch().file("deny.lst", "192.0.2.1\n");
    let fields = format!(
        "access: [{{deny_file: {}}}]\n    {bind}",
        deny_list.display()
    );
    fleet.apply_and_wait(
        1,
        &list
            .spec(&["shrink_confirm: 1"])
            .replace("binds: [", &fields),
    );
    fleet.wait_routes_to_names(&[1], &["s9001"]);

    // The upload replaces a local file, which needs a reload.
    fs::remove_file(directory.join("local.pem")).unwrap();
    let certificate = generate_certificate(&fleet, "uploaded");
    let [key, leaf] = ["key.pem", "cert.pem"].map(|file| certificate.path(file));
    let chain = certificate.path("chain.pem");
    fleet
        .client()
        .run(&["certificate", "put", "www.pem", &key, &chain, &leaf]);
    fleet.wait_apply_status(1, |apply| apply.state() == State::Failed);
    discover(9002);
    fleet.wait_routes_to_names(&[1], &["s9002"]);

    // A restarted agent, like an upgraded one, cannot render the configuration that HAProxy runs.
    fleet.kill_agent(1);
    fleet.node(1).start_agent();
    let denied = fleet.add_external_host(1);
    for port in [9003, 9001] {
        discover(port);
        fleet.wait_routes_to_names(&[1], &[&format!("s{port}")]);
    }
    for (action, error) in [("start", Some(RequestError::Status(503))), ("end", None)] {
        let command = ["maintenance", action, "--backend", "app"];
        fleet.client().run(&command).expect_code(0);
        wait_until("the node follows maintenance", FLEET_TIMEOUT, || {
            fleet.http_get(1).err() == error
        });
    }
    // After 50 s, the next retry of the reload is almost a minute away.
    let backoff = short_or_full(Duration::ZERO, Duration::from_secs(50));
    repeat_for(Instant::now(), backoff, || {});
    fs::write(&deny_list, "192.0.2.1\n10.77.0.201\n").unwrap();
    wait_until(
        "the listed client is denied",
        Duration::from_secs(30),
        || {
            let response =
                http_get_from(&denied, fleet.node(1).traffic_address(), RESPONSE_TIMEOUT);
            response.err() == Some(RequestError::Status(403))
        },
    );
    fleet.wait_apply_status(1, |apply| apply.state() == State::Failed);

    fs::write(directory.join("local.pem"), certificate.pem()).unwrap();
    discover(9003);
    fleet.wait_apply_status(1, |apply| apply.state() == State::Applied);
    fleet.wait_routes_to_names(&[1], &["s9003"]);
}
