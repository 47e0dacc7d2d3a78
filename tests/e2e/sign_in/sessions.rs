//! Tests of *sessions*, the short-lived certificates that `hafleet login` obtains. A session expires, can be revoked,
//! and is never renewed.
//!
//! The client `job` signs in with a CI job's ID token. The spec configures an OIDC provider named `ci`, which maps that
//! token to the user `deployer`.

use std::process::Command;

use hafleet_api::v1;
use hafleet_identity::SigningRequest;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::oidc::{FakeIssuer, merge};
use hafleet_tests::raw_peer::RawPeer;
use hafleet_tests::traffic_watch::Watcher;
use hafleet_tests::{CliClient, Fleet, wait_for, wait_until};
use prost::Message as _;
use serde_json::{Value, json};

use super::{ci_provider, job_claims, start_fleet};
use crate::{EXIT_INVALID, EXIT_REFUSED};

fn short_lived_provider(issuer: &FakeIssuer) -> Value {
    merge(ci_provider(issuer), json!({"valid_for": "15s"}))
}

/// Repeatedly requests a renewal from node `number` until the session of `job` expires. Every request must fail.
/// Returns the error messages, one per line. Calls the RPC directly, because the CLI never attempts a renewal.
fn assert_not_renewed_until_expiry(fleet: &Fleet, job: &CliClient<'_>, number: usize) -> String {
    let mut errors = Vec::new();
    let caller = RawPeer::in_namespace(fleet.outside(), job.identity.as_ref().unwrap());
    let request = SigningRequest::generate().unwrap().csr().to_vec();
    let message = v1::RenewCertificateRequest { request }.encode_to_vec();
    wait_until("the session expires", FLEET_TIMEOUT, || {
        let method = "/hafleet.v1.Admin/RenewCertificate";
        let response = caller.call(fleet.node(number), method, vec![message.clone()]);
        let error = response.expect_err("the certificate should not be renewed");
        assert_ne!(error.code(), tonic::Code::Unimplemented);
        errors.push(error.message().to_owned());
        job.run(&["nodes"]).stderr.contains("your session expired")
    });
    errors.join("\n")
}

fn wait_revoked(client: &CliClient<'_>) {
    wait_until("the node rejects the certificate", FLEET_TIMEOUT, || {
        client.run(&["nodes"]).stderr.contains("has been revoked")
    });
}

#[test]
#[ignore = "needs root"]
fn session_expires_despite_renewal_requests_and_open_streams() {
    let (fleet, issuer) = start_fleet(1, |issuer| vec![short_lived_provider(issuer)]);
    let job = fleet.client_as("job", &[1]);
    let login = || fleet.login_with_token(&job, "ci", &issuer.token(job_claims()), &[]);
    login().expect_code(0);
    let mut stream = Watcher::start(&job, "tail");
    stream.wait_stderr("1 of 1 node");

    let errors = assert_not_renewed_until_expiry(&fleet, &job, 1);
    assert!(errors.contains("cannot be renewed"), "{errors}");
    assert_ne!(stream.wait_exit(), Some(0));
    stream.wait_stderr("hafleet login");
    let expired = job.run(&["status"]);
    expired.expect_failure(EXIT_INVALID, &["run `hafleet login"]);
    login().expect_code(0);
    job.run(&["status"]).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn dashboard_reports_an_expired_session_and_resumes_after_login() {
    let (fleet, issuer) = start_fleet(1, |issuer| {
        let short = json!({"name": "short", "valid_for": "8s"});
        vec![ci_provider(issuer), merge(ci_provider(issuer), short)]
    });
    let job = fleet.client_as("job", &[1]);
    let login = |provider: &str| {
        let login = fleet.login_with_token(&job, provider, &issuer.token(job_claims()), &[]);
        login.expect_code(0);
    };
    let cookies = fleet.scratch().new_path("cookies");
    // Returns the response body followed by `suffix`, in which curl expands variables such as `%{http_code}`.
    let get = |url: &str, suffix: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-m60", "-w", suffix, url]);
        curl.arg("-b").arg(&cookies).arg("-c").arg(&cookies);
        fleet.outside().output(&mut curl)
    };

    // Start the dashboard with a long session, so that the session cannot expire during startup. Then replace it with a
    // short session. The dashboard uses the short one, because it connects to the fleet only at the first page request.
    login("ci");
    let dashboard = Watcher::start(&job, "dashboard --no-browser");
    dashboard.wait_line("http://");
    let page_url = get(&dashboard.lines()[0], "%{redirect_url}");
    let wait_for_page = |status: &str, text: &str| {
        wait_for(text, FLEET_TIMEOUT, || {
            let page = get(&page_url, "%{http_code}");
            let is_expected = page.ends_with(status) && page.contains(text);
            is_expected.then_some(()).ok_or(page)
        });
    };
    login("short");
    wait_for_page("403", "hafleet login");
    login("ci");
    wait_for_page("200", "n1");
}

#[test]
#[ignore = "needs root"]
fn apply_with_wait_fails_when_the_session_expires() {
    let admin_provider = |issuer: &FakeIssuer| {
        let rule = json!({"claims": {"project_id": 42}, "role": "admin"});
        merge(short_lived_provider(issuer), json!({"rules": [rule]}))
    };
    let (fleet, issuer) = start_fleet(2, |issuer| vec![admin_provider(issuer)]);
    let job = fleet.client_as("job", &[1]);
    let login = fleet.login_with_token(&job, "ci", &issuer.token(job_claims()), &[]);
    login.expect_code(0);
    // The session expires long before the canary analysis finishes.
    let apply = job.apply(&fleet.spec("second"), &["--canary", "--wait", "2m"]);
    assert_ne!(apply.code, Some(0), "{apply}");
    apply.expect_stderr(&["expired"]);
}

#[test]
#[ignore = "needs root"]
fn revoking_a_user_invalidates_sessions_and_earlier_tokens_on_every_node() {
    let (fleet, issuer) = start_fleet(2, |issuer| vec![ci_provider(issuer)]);
    let job = fleet.client_as("job", &[1]);
    let token = issuer.token(job_claims());
    fleet
        .login_with_token(&job, "ci", &token, &[])
        .expect_code(0);
    job.run(&["nodes"]).expect_code(0);

    // The revocation goes through node 2, which did not handle the sign-in.
    let revoke = ["pki", "revoke", "--person", "deployer"];
    let revoked = fleet.client_for(2).run(&revoke).expect_code(0);
    assert!(revoked.stdout.ends_with("ended 1 session\n"), "{revoked}");
    assert!(!revoked.stderr.contains("no record"), "{revoked}");
    for number in fleet.node_numbers() {
        wait_revoked(&fleet.client_as("job", &[number]));
    }
    let replayed = fleet.login_with_token(&job, "ci", &token, &[]);
    replayed.expect_failure(EXIT_REFUSED, &["was revoked"]);

    // A token issued after the revocation is accepted, because the OIDC provider decides who can sign in again.
    wait_until("a newer token is accepted", FLEET_TIMEOUT, || {
        let login = fleet.login_with_token(&job, "ci", &issuer.token(job_claims()), &[]);
        login.code == Some(0)
    });
    job.run(&["nodes"]).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn revocation_by_serial_does_not_affect_another_user_with_the_same_name() {
    let (fleet, issuer) = start_fleet(1, |issuer| vec![ci_provider(issuer)]);
    let job = fleet.client_as("job", &[1]);
    let token = issuer.token(job_claims());
    let login = fleet.login_with_token(&job, "ci", &token, &["--output", "json"]);
    let session: Value = login.expect_code(0).json();
    let root_ca = fleet.ca().directory().display().to_string();
    let revoke = |option: &str, value: &str| {
        let command = ["pki", "revoke", "--publish", "--authority", &root_ca];
        fleet
            .client()
            .run(&[&command[..], &[option, value]].concat())
    };
    // Create a second user called `deployer`, with a certificate from the root CA.
    fleet.ca().issue_user("deployer", "viewer");
    let namesake = fleet.client_as("deployer", &[1]);
    let mistyped = revoke("--serial", "0a1b").expect_code(0);
    mistyped.expect_stderr(&["no certificate with serial number 0a1b"]);
    let revoked = revoke("--serial", session["serial"].as_str().unwrap()).expect_code(0);
    assert!(!revoked.stderr.contains("mistyped"), "{revoked}");
    assert!(revoked.stdout.contains("ended 1 session"), "{revoked}");
    wait_revoked(&job);
    namesake.run(&["nodes"]).expect_code(0);
    revoke("--person", "deployer").expect_code(0);
    wait_revoked(&namesake);
}
