//! Sign-in without a quorum, during a provider outage or key rotation, and under a flood of invalid tokens.
//!
//! To verify ID tokens, each node fetches the provider's signing keys and caches them.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use hafleet_api::join::{sign_in_client, v1::SignInRequest};
use hafleet_identity::{SignInTrust, SigningRequest, sign_in_channel};
use hafleet_tests::agent::JOIN_PORT;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::oidc::{FakeIssuer, SigningKey};
use hafleet_tests::request::runtime;
use hafleet_tests::{CommandOutput, Fleet, short_or_full, wait_until};
use tonic::Code;

use super::{ci_provider, job_claims, start_fleet};
use crate::{EXIT_REFUSED, EXIT_TIMED_OUT};

/// A node fetches the provider's keys at most once per interval.
const FETCH_INTERVAL: Duration = Duration::from_secs(60);
const FLOOD_CONNECTIONS: usize = 8;

/// Signs in with a new, valid token, trying the nodes `numbers` in order.
fn login(fleet: &Fleet, issuer: &FakeIssuer, numbers: &[usize]) -> CommandOutput {
    let job = fleet.client_as("job", numbers);
    let hosts = numbers
        .iter()
        .map(|number| fleet.node(*number).address().to_string());
    let hosts = hosts.collect::<Vec<_>>().join(",");
    fleet.login_with_token(&job, "ci", &issuer.token(job_claims()), &[&hosts])
}

/// Asserts that the fleet's only node has fetched the keys at most once per minute since `start`.
fn assert_fetches_are_rate_limited(issuer: &FakeIssuer, start: Instant) {
    let fetches = issuer
        .count("/.well-known/openid-configuration")
        .max(issuer.count("/keys"));
    let limit = 1 + start.elapsed().as_secs() / FETCH_INTERVAL.as_secs();
    assert!((1..=limit).contains(&(fetches as u64)), "{fetches} fetches");
}

#[test]
#[ignore = "needs root"]
fn sign_in_survives_a_provider_outage_and_quorum_loss() {
    let (fleet, issuer) = start_fleet(3, |issuer| vec![ci_provider(issuer)]);
    login(&fleet, &issuer, &[2]).expect_code(0);

    // Only node 2 has cached the keys.
    issuer.state().is_down = true;
    login(&fleet, &issuer, &[1]).expect_failure(EXIT_TIMED_OUT, &["cannot fetch the keys"]);
    login(&fleet, &issuer, &[1, 2]).expect_code(0);
    issuer.state().is_down = false;

    // Node 3 restarts while its peers stay down, so it has no quorum and must rely on its own store.
    fleet
        .node_numbers()
        .into_iter()
        .for_each(|number| fleet.kill_agent(number));
    fleet.node(3).start_agent();
    fleet.wait_sign_in_port(3);
    // Retry, because the port can open before the node has loaded the intermediate CA that signs the certificate.
    wait_until("node 3 accepts the sign-in", FLEET_TIMEOUT, || {
        login(&fleet, &issuer, &[1, 2, 3]).code == Some(0)
    });
    let status = fleet.client_as("job", &[3]).status();
    assert!(status.is_ok(), "{status:?}");
}

#[test]
#[ignore = "needs root"]
fn rotated_key_is_accepted_within_a_minute_and_the_old_one_is_not() {
    let (fleet, issuer) = start_fleet(1, |issuer| vec![ci_provider(issuer)]);
    let start = Instant::now();
    login(&fleet, &issuer, &[1]).expect_code(0);
    let old_token = issuer.token(job_claims());
    issuer.state().key = SigningKey::generate("second");
    wait_until("the new key is accepted", 2 * FETCH_INTERVAL, || {
        login(&fleet, &issuer, &[1]).code == Some(0)
    });
    assert_fetches_are_rate_limited(&issuer, start);
    let replayed = fleet.login_with_token(&fleet.client_as("job", &[1]), "ci", &old_token, &[]);
    replayed.expect_failure(EXIT_REFUSED, &["unknown key"]);
}

/// Repeatedly sends `token` to node 1 until `deadline`, each time on a new connection. Counts the rejections.
async fn send_until(fleet: &Fleet, token: &str, deadline: Instant, rejections: &AtomicUsize) {
    let ca_pem = fs::read_to_string(fleet.root_ca_path()).unwrap();
    let trust = SignInTrust::new(ca_pem.as_bytes(), &[]).unwrap();
    let target = format!("{}:{JOIN_PORT}", fleet.node(1).address());
    let request = SignInRequest {
        provider: "ci".to_owned(),
        token: token.to_owned(),
        csr: SigningRequest::generate().unwrap().csr().to_vec(),
        explain: false,
    };
    while Instant::now() < deadline {
        let Ok(channel) = sign_in_channel(&trust, &target).await else {
            continue;
        };
        let response = sign_in_client(channel).sign_in(request.clone()).await;
        if response.expect_err("the token is invalid").code() == Code::Unauthenticated {
            rejections.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn invalid_token_flood_neither_overloads_the_provider_nor_blocks_other_calls() {
    let (fleet, issuer) = start_fleet(1, |issuer| vec![ci_provider(issuer)]);
    // Each token is signed with an unknown key. Without the node's rate limit, each request would cause a key fetch.
    let claims = issuer.state().complete(job_claims());
    let tokens = (0..FLOOD_CONNECTIONS)
        .map(|number| SigningKey::generate(&format!("unknown-{number}")).sign(&claims));
    let tokens: Vec<_> = tokens.collect();
    let start = Instant::now();
    let rejections = AtomicUsize::new(0);
    let deadline = start + short_or_full(Duration::from_secs(5), Duration::from_secs(130));
    let mut latencies = Vec::new();
    thread::scope(|scope| {
        for token in &tokens {
            let flood = || runtime().block_on(send_until(&fleet, token, deadline, &rejections));
            let outside = fleet.outside();
            scope.spawn(move || outside.run(flood));
        }
        wait_until("tokens are rejected", FLEET_TIMEOUT, || {
            rejections.load(Ordering::Relaxed) > 0
        });

        // During the flood, a valid sign-in succeeds and `hafleet status` stays responsive.
        login(&fleet, &issuer, &[1]).expect_code(0);
        loop {
            latencies.push(fleet.client().run(&["status"]).expect_code(0).elapsed);
            if Instant::now() > deadline {
                break;
            }
        }
    });
    latencies.sort();
    let median = latencies[latencies.len() / 2];
    eprintln!("{rejections:?} rejections; median latency of `hafleet status`: {median:?}");
    // An ordinary run allows 10 s, because it takes few samples and shares the machine. `make test-long` allows 2 s.
    let limit = short_or_full(Duration::from_secs(10), Duration::from_secs(2));
    assert!(median < limit, "{latencies:?}");
    assert_fetches_are_rate_limited(&issuer, start);
}
