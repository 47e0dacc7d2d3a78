//! Rollouts, ACME orders and VIPs that are active under the previous release must continue through an upgrade.
//!
//! `switch_agents` upgrades the agents one at a time, and calls its closure after each upgrade.

use std::time::Duration;

use hafleet_api::v1;
use hafleet_tests::acme::{AcmeFleet, Request};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::site::is_installed;
use hafleet_tests::{Fleet, wait_for, wait_until};

use super::{
    VIP, apply, previous_hafleet, run, start_load, stop_load, switch_agents, wait_vip_holder,
    with_vip,
};

/// The minimum duration of a wave. It must be longer than the upgrade takes.
const WAVE_DURATION: Duration = Duration::from_secs(60);

fn get_rollout(fleet: &Fleet) -> v1::GetRolloutResponse {
    let output = fleet.client().run(&["rollout", "--output", "json"]);
    output.expect_code(0).json()
}

#[test]
#[ignore = "needs root"]
fn rollout_continues_and_completes() {
    let Some(previous) = previous_hafleet() else {
        return;
    };
    let fleet = Fleet::builder().previous_version().start();
    let policy = format!("rollout: {{waves: [[n2], 100%], settle: {WAVE_DURATION:?}}}\n");
    apply(&previous, &fleet, &(fleet.spec("first") + &policy));
    let load = start_load(&fleet, &[]);
    let candidate = fleet.spec("second") + &policy;
    let candidate = fleet.scratch().file("spec.yaml", &candidate);
    let start_rollout = format!("apply {}", candidate.display());
    run(&previous, &fleet.client(), &start_rollout).expect_code(0);
    let started = get_rollout(&fleet).rollout.expect("a rollout has started");

    // Throughout the upgrade, the same candidate stays in wave 1, on node 2 only.
    switch_agents(&fleet, &hafleet_binary(), || {
        let response = get_rollout(&fleet);
        let current = response.rollout.clone().unwrap_or_default();
        let expected = (&started.digest, 1);
        assert_eq!((&current.digest, current.wave), expected, "{response:#?}");
        fleet.wait_served_by(&[2], "second");
        fleet.assert_serves(1, "first");
        fleet.assert_serves(3, "first");
    });
    // The new leader restarts the analysis of the first wave, so both waves may still take their full time.
    let finished = wait_for(
        "the rollout ends",
        2 * WAVE_DURATION + FLEET_TIMEOUT,
        || {
            let response = get_rollout(&fleet);
            match response.rollout {
                None => Ok(response),
                Some(rollout) => Err(format!("{rollout:?}")),
            }
        },
    );
    // `taken_back` is the last rollback.
    assert_eq!(finished.taken_back, None);
    fleet.wait_served("second");
    stop_load(load);
}

#[test]
#[ignore = "needs root"]
fn last_wave_is_still_watched_after_an_upgrade_or_a_downgrade() {
    let Some(previous) = previous_hafleet() else {
        return;
    };
    let fleet = Fleet::builder().nodes(2).previous_version().start();
    let spec = |fields: &str| {
        let server = format!(
            "{{name: s1, address: {}, port: 8101}}",
            fleet.outside_address()
        );
        fleet.spec("first")
            + &format!(
                "  - {{name: extra, servers: [{server}], {fields}}}\nrollout: {{settle: 5m}}\n"
            )
    };
    apply(&previous, &fleet, &spec(""));
    for (binary, interval) in [(hafleet_binary(), "200ms"), (previous, "300ms")] {
        let server = fleet.start_servers([8101]);
        // An outage from before a rollout would not fail it.
        wait_until("no backend is down", FLEET_TIMEOUT, || {
            let problems = fleet.status_of(1).map(|status| status.problems);
            problems.is_ok_and(|problems| problems.iter().all(|problem| problem.subject != "extra"))
        });
        let checked = spec(&format!(
            "health_check: {{type: tcp, interval: {interval}}}"
        ));
        fleet.client().apply(&checked, &[]).expect_code(0);
        fleet
            .client()
            .run(&["rollout", "promote", "--all"])
            .expect_code(0);
        switch_agents(&fleet, &binary, || {
            assert!(get_rollout(&fleet).rollout.is_some());
        });

        drop(server);
        wait_until("the last wave ends", FLEET_TIMEOUT, || {
            get_rollout(&fleet).rollout.is_none()
        });
        assert_eq!(fleet.client().run(&["spec", "get"]).stdout, spec(""));
    }
}

#[test]
#[ignore = "needs root"]
fn pending_acme_order_completes_and_nothing_is_reissued() {
    let Some(previous) = previous_hafleet() else {
        return;
    };
    let acme = AcmeFleet::from_builder(Fleet::builder().previous_version());
    let fleet = &acme.fleet;
    acme.point_at_fleet("shop");
    let certificates = ["names: [www.example.com]", "names: [shop.example.com]"];
    apply(&previous, fleet, &acme.spec(&certificates[..1]));
    let issued = acme.wait_served("www.example.com", None);

    // Keep the next order pending. When the fleet requests the validation of a challenge, the mock CA skips that step.
    // The CA instead looks up the authorization, and responds with the still-pending challenge from it.
    acme.ca.intercept(|request, ca| {
        let is_challenge = request.resource == "challenge";
        is_challenge.then(|| {
            let mut response = ca.respond(&with_resource(request, "authorization"));
            let authorization: serde_json::Value = response.body.parse().unwrap();
            response.body = authorization["challenges"][1].to_string();
            response
        })
    });
    let earlier_challenges = acme.ca.count("challenge");
    apply(&previous, fleet, &acme.spec(&certificates));
    wait_until("the order is pending", FLEET_TIMEOUT, || {
        acme.ca.count("challenge") > earlier_challenges
    });

    let load = start_load(fleet, &[]);
    switch_agents(fleet, &hafleet_binary(), || {
        acme.wait_served("www.example.com", None);
    });
    assert_eq!(acme.ca.state().issued.len(), 1);
    // Let the order complete. The CA now validates the challenge when the fleet next polls the authorization.
    acme.ca.intercept(|request, ca| {
        if request.resource == "authorization" {
            ca.respond(&with_resource(request, "challenge"));
        }
        None
    });
    acme.wait_served("shop.example.com", None);
    assert_eq!(acme.wait_served("www.example.com", None).pem, issued.pem);
    stop_load(load);
    assert_eq!(acme.ca.state().issued.len(), 2);
}

/// Returns a copy of `request` for another resource type with the same ID. In the mock CA, an authorization and its
/// challenge share an ID.
fn with_resource(request: &Request, resource: &str) -> Request {
    Request {
        resource: resource.to_owned(),
        ..request.clone()
    }
}

/// A package upgrade does not restart `hafleet-vrrp.service`, so the old binary keeps supervising keepalived.
#[test]
#[ignore = "needs root"]
fn vip_stays_on_its_holder_and_still_fails_over() {
    let Some(previous) = previous_hafleet().filter(|_| is_installed("keepalived")) else {
        return;
    };
    let fleet = Fleet::builder().previous_version().start();
    let _supervisors = [1, 2, 3].map(|number| fleet.start_vrrp(number));
    apply(&previous, &fleet, &with_vip(&fleet.spec("first")));
    let holder = wait_vip_holder(&fleet);

    let load = start_load(&fleet, &[VIP]);
    switch_agents(&fleet, &hafleet_binary(), || {
        assert_eq!(wait_vip_holder(&fleet), holder);
    });
    stop_load(load);

    let drain = ["node", "drain", fleet.node(holder).id()];
    fleet.client().run(&drain).expect_code(0);
    wait_until("the VIP fails over", FLEET_TIMEOUT, || {
        wait_vip_holder(&fleet) != holder
    });
}
