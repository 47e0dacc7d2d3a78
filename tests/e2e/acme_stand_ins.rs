//! A valid ACME certificate serves until its replacement exists. Each test checks the handshakes that clients get.

use hafleet_tests::acme::{AcmeFleet, Response};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::{wait_for, wait_until};

const WWW: &str = "www.example.com";
const SHOP: &str = "shop.example.com";
const API: &str = "api.example.com";

/// Starts a fleet to which all names of these tests point.
fn start(nodes: u8) -> AcmeFleet {
    let acme = AcmeFleet::start(nodes);
    for owner in ["home", "shop", "api"] {
        acme.point_at_fleet(owner);
    }
    acme
}

/// Returns a spec with the certificate `name` for `names`. Another certificate is the bind's default.
fn spec(acme: &AcmeFleet, name: &str, names: &[&str]) -> String {
    let entries = [
        "names: [home.example.com]".to_owned(),
        format!("names: {names:?}"),
    ];
    let spec = acme
        .spec(&entries)
        .replace("name: c1,", &format!("name: {name},"));
    spec.replace("\"c1\"", name)
}

fn apply(acme: &AcmeFleet, name: &str, names: &[&str]) {
    acme.fleet.apply_and_wait(1, &spec(acme, name, names));
}

fn run(acme: &AcmeFleet, command: &str) -> String {
    let arguments: Vec<_> = command.split(' ').collect();
    acme.fleet
        .client()
        .run(&arguments)
        .expect_code(0)
        .stdout
        .clone()
}

fn reject_orders(acme: &AcmeFleet) {
    acme.ca.fail(
        "new-order",
        Response::problem(400, "rejectedIdentifier", "not now"),
    );
}

fn accept_orders(acme: &AcmeFleet) {
    acme.ca.intercept(|_, _| None);
}

/// Returns the certificate that clients receive for `name`, if it is valid for that name.
fn served(acme: &AcmeFleet, name: &str) -> Option<String> {
    acme.served(name).map(|certificate| certificate.pem)
}

fn wait_reported_lost(acme: &AcmeFleet, name: &str) {
    wait_for(&format!("{name} is reported"), FLEET_TIMEOUT, || {
        let problems = acme.fleet.status_of(1)?.problems;
        let is_reported = problems
            .iter()
            .any(|problem| problem.id == "certificate-missing" && problem.subject == name);
        is_reported.then_some(()).ok_or(format!("{problems:?}"))
    });
}

#[test]
#[ignore = "needs root"]
fn names_keep_their_certificate_until_it_is_replaced_or_revoked() {
    let acme = start(1);
    apply(&acme, "old", &[WWW, SHOP]);
    acme.wait_served("home.example.com", None);
    let both = acme.wait_served(WWW, None);

    // After a rename, the old certificate serves exactly the names that are still listed.
    reject_orders(&acme);
    apply(&acme, "new", &[API, WWW]);
    assert_eq!(served(&acme, WWW).as_ref(), Some(&both.pem));
    assert_eq!(served(&acme, SHOP), None);
    let problems = acme.fleet.status_of(1).unwrap().problems;
    assert!(
        problems
            .iter()
            .all(|problem| problem.id != "certificate-missing"),
        "{problems:?}"
    );
    apply(&acme, "new", &[SHOP, WWW]);
    assert_eq!(served(&acme, SHOP).as_ref(), Some(&both.pem));

    // A superseded certificate returns with its name, also after a key rotation and a restart.
    accept_orders(&acme);
    apply(&acme, "new", &[WWW]);
    let single = acme.wait_served(WWW, Some(&both));
    reject_orders(&acme);
    run(&acme, "certificate rotate-key");
    acme.restart_leader();
    apply(&acme, "new", &[WWW, SHOP, API]);
    assert_eq!(served(&acme, WWW).as_ref(), Some(&single.pem));
    assert_eq!(served(&acme, SHOP).as_ref(), Some(&both.pem));

    // A certificate that is to be revoked serves on, but does not return once it has stopped.
    run(&acme, "certificate renew --all --revoke");
    assert_eq!(served(&acme, SHOP).as_ref(), Some(&both.pem));
    apply(&acme, "new", &[WWW]);
    wait_until("the remembered certificate is gone", FLEET_TIMEOUT, || {
        !run(&acme, "certificate list").contains("new+")
    });
    apply(&acme, "new", &[WWW, SHOP]);
    assert_eq!(served(&acme, SHOP), None);
    wait_reported_lost(&acme, SHOP);
}

#[test]
#[ignore = "needs root"]
fn rollout_orders_the_candidates_certificates_without_waiting() {
    let acme = start(2);
    // The CA sends the challenge for the new name to the node that is no canary.
    acme.knot
        .set_records("api", &[&format!("A {}", acme.fleet.node(2).address())]);
    let start_canary = |name, names| {
        let canary = ["--nodes", acme.fleet.node(1).id()];
        acme.fleet
            .client()
            .apply(&spec(&acme, name, names), &canary)
            .expect_code(0);
    };
    apply(&acme, "web", &[WWW, SHOP]);
    acme.wait_served("home.example.com", None);
    let old = acme.wait_served(WWW, None);

    reject_orders(&acme);
    start_canary("renamed", &[API, SHOP]);
    assert_eq!(served(&acme, SHOP).as_ref(), Some(&old.pem));
    run(&acme, "rollout abort");

    // The candidate's certificate does not replace the current one, which has the same name.
    accept_orders(&acme);
    start_canary("web", &[WWW, API]);
    let new = acme.wait_served(API, None);
    assert_eq!(served(&acme, WWW).as_ref(), Some(&old.pem));
    reject_orders(&acme);
    run(&acme, "rollout promote --wait 30s");
    assert_eq!(acme.wait_served(WWW, Some(&old)).pem, new.pem);

    // Revoking the entry's certificate also covers its predecessor, so a rollback does not bring that one back.
    run(&acme, "certificate renew web --revoke");
    apply(&acme, "web", &[WWW, SHOP]);
    assert_eq!(served(&acme, WWW), Some(new.pem));
    assert_eq!(served(&acme, SHOP), None);
}

#[test]
#[ignore = "needs root"]
fn team_certificate_serves_only_its_team_and_never_after_removal() {
    let acme = start(1);
    let grant = |shop: &[&str], pay: &[&str]| {
        let issuers = format!(
            "[{{name: first, directory: '{}', ca: first.pem}}]",
            acme.ca.directory_url()
        );
        let team = |name, hosts| {
            format!("{{name: {name}, frontend: web, hosts: {hosts:?}, issuers: {issuers}}}")
        };
        let spec = acme.spec(&["names: [home.example.com]"]);
        acme.fleet.apply_and_wait(
            1,
            &format!(
                "{spec}teams: [{}, {}]\n",
                team("shop", shop),
                team("pay", pay)
            ),
        );
    };
    let apply_part = |team: &str, names: &[&str]| {
        let part = format!("version: 1\npart: {team}/web\ncertificates: [{{names: {names:?}}}]\n");
        acme.fleet
            .client()
            .apply(&part, &["--wait", "30s"])
            .expect_code(0);
    };
    grant(&[WWW, SHOP, API], &["pay.example.com"]);
    apply_part("shop", &[SHOP, WWW]);
    acme.wait_served("home.example.com", None);
    let first = acme.wait_served(SHOP, None);
    reject_orders(&acme);

    // The host `www` moves to another team.
    apply_part("shop", &[SHOP]);
    grant(&[SHOP, API], &[WWW]);
    apply_part("pay", &[WWW]);
    assert_eq!(served(&acme, SHOP).as_ref(), Some(&first.pem));
    assert_eq!(served(&acme, WWW), None);
    wait_reported_lost(&acme, WWW);

    // A new first name renames the team's certificate.
    apply_part("shop", &[API, SHOP]);
    assert_eq!(served(&acme, SHOP).as_ref(), Some(&first.pem));
    assert_eq!(served(&acme, WWW), None);

    run(&acme, "certificate remove shop@shop.example.com --force");
    wait_reported_lost(&acme, SHOP);
    apply_part("shop", &[SHOP]);
    assert_eq!(served(&acme, SHOP), None);
}
