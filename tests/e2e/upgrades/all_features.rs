//! The upgrade of a fleet that uses teams, sign-in, ACME, a VIP, blocks and a rollout together.

use hafleet_tests::Fleet;
use hafleet_tests::acme::AcmeFleet;
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::oidc::FakeIssuer;
use hafleet_tests::site::is_installed;
use hafleet_tests::teams::Service;
use serde_json::json;

use super::downgrade::{HOSTS, PART_PORT, new_spec, use_new_features};
use super::{
    VIP, assert_blocked, assert_rejected, assert_stored, previous_hafleet, read_stored, run,
    start_load, stop_load, switch_agents, wait_vip_holder,
};

const QUERIES: [(&str, &str); 5] = [
    ("overrides", "/servers"),
    ("overrides", "/nodes"),
    ("file get deny.txt", "/content"),
    ("part list", "/parts"),
    ("rollout", "/rollout/digest"),
];

#[test]
#[ignore = "needs root"]
fn upgrade_loses_no_requests_and_opens_no_access() {
    let Some(previous) = previous_hafleet().filter(|_| is_installed("keepalived")) else {
        return;
    };
    let acme = AcmeFleet::from_builder(Fleet::builder().previous_version());
    let fleet = &acme.fleet;
    acme.point_at_fleet("shop");
    let _supervisors = [1, 2, 3].map(|number| fleet.start_vrrp(number));
    let _servers = fleet.start_servers([PART_PORT, PART_PORT + 1]);
    let blocked_clients = [1, 2].map(|number| fleet.add_external_host(number));
    let oidc_issuer = FakeIssuer::start(fleet.outside(), fleet.outside_address());
    let cart = Service::new("shop", "cart");
    use_new_features(&acme, &oidc_issuer, &cart);
    let served_certificates = || HOSTS.map(|host| acme.wait_served(host, None).pem);
    let (certificates, holder) = (served_certificates(), wait_vip_holder(fleet));
    let stored = read_stored(&previous, fleet, &QUERIES);

    let load = start_load(fleet, &[VIP]);
    switch_agents(fleet, &hafleet_binary(), || {
        assert_stored(&previous, fleet, &QUERIES, &stored);
        assert!(cart.is_served(fleet, PART_PORT));
        for client in &blocked_clients {
            assert_blocked(fleet, client);
        }
        for user in ["eve", "job"] {
            assert_rejected(&previous, fleet, user);
        }
        assert_eq!(served_certificates(), certificates);
        assert_eq!(wait_vip_holder(fleet), holder);
    });

    // The rollout completes, the team changes its part, and a job signs in.
    run(&previous, &fleet.client(), "rollout promote --all").expect_code(0);
    fleet.wait_served("canary");
    let part = cart.part(fleet, PART_PORT + 1);
    fleet.member_of("shop").apply(&part, &[]).expect_code(0);
    cart.wait_served(fleet, PART_PORT + 1);
    let spec = new_spec(&acme, &oidc_issuer, "second").replace("deployer", "releaser");
    let applied = fleet.client().apply(&spec, &["--now", "--wait", "60s"]);
    applied.expect_code(0);
    let token = oidc_issuer.token(json!({"aud": "shop", "project_id": "42", "jti": "next"}));
    let job = fleet.client_as("next-job", &[1]);
    let login = fleet.login_with_token(&job, "ci", &token, &[]);
    login.expect_code(0);
    job.run(&["nodes"]).expect_code(0);
    stop_load(load);
    assert_eq!(acme.ca.state().issued.len(), HOSTS.len());
}
