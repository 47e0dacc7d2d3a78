//! ACME orders from CAs that fail, impose limits, or differ from Let's Encrypt.

use hafleet_api::v1;
use hafleet_tests::acme::{AcmeFleet, Response, TERMS_URL};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::wait_until;
use jiff::SignedDuration;
use serde_json::json;

const WWW: &str = "www.example.com";
// Entries for the spec's `certificates`. `issuers` lists the CAs, and defaults to the first mock CA. `AcmeFleet`
// replaces the placeholders `FIRST` and `SECOND` with the settings of its two mock CAs.
const ONE_CA: &str = "names: [www.example.com]";
const TWO_CAS: &str = "names: [www.example.com], issuers: [{FIRST}, {SECOND}]";
const HOUR: SignedDuration = SignedDuration::from_hours(1);

#[test]
#[ignore = "needs root"]
fn fallback_ca_gets_the_profile_only_if_it_offers_it() {
    let acme = AcmeFleet::start(1);
    let rejection = Response::problem(400, "rejectedIdentifier", "forbidden by policy");
    acme.ca.fail("new-order", rejection);
    acme.point_at_fleet("shop");
    // Both CAs offer only the profile `classic`.
    let shop = TWO_CAS.replace("www", "shop");
    acme.apply(&[
        format!("{shop}, profile: classic"),
        format!("{TWO_CAS}, profile: other"),
    ]);
    for (name, at_first, at_second) in [
        ("shop.example.com", "classic", Some("classic")),
        (WWW, "other", None),
    ] {
        acme.wait_served(name, None);
        for (ca, expected) in [(&acme.ca, Some(at_first)), (&acme.second_ca, at_second)] {
            let state = ca.state();
            let order = state
                .requests
                .iter()
                .find(|request| request.names() == [name]);
            assert_eq!(
                order.unwrap().payload["profile"].as_str(),
                expected,
                "{name}"
            );
        }
    }
}

#[test]
#[ignore = "needs root"]
fn changing_key_type_or_names_triggers_a_new_order() {
    let acme = AcmeFleet::start(1);
    // The CA's clock is ahead, and the CA does not backdate certificates. The fleet must accept them anyway.
    acme.ca.state().clock_offset = SignedDuration::from_mins(3);
    acme.apply(&[ONE_CA]);
    let first = acme.wait_served(WWW, None);
    // Adding a CA causes no order.
    assert!(!acme.plan(&[TWO_CAS]).stdout.contains("would order"));

    // A new key type causes an order.
    let rsa = "names: [www.example.com], key: rsa";
    assert!(
        acme.plan(&[rsa])
            .stdout
            .contains("because the key type has changed")
    );
    acme.apply(&[rsa]);
    acme.wait_served(WWW, Some(&first));
    assert!(
        acme.handshake(WWW)
            .contains("Server public key is 2048 bit")
    );

    // A new name causes an order too.
    acme.point_at_fleet("shop");
    acme.apply(&["names: [shop.example.com]"]);
    acme.wait_served("shop.example.com", None);
    // The ACME field `replaces` marks an order as a renewal. It is set only if the order shares a name with the
    // previous certificate. That is true only of the second order, which changed the key type.
    let state = acme.ca.state();
    let orders = state
        .requests
        .iter()
        .filter(|request| request.resource == "new-order");
    let has_replaces: Vec<_> = orders
        .map(|request| request.payload["replaces"].is_string())
        .collect();
    assert_eq!(has_replaces, [false, true, false]);
}

#[test]
#[ignore = "needs root"]
fn account_registration_sends_contact_and_eab_credentials() {
    let acme = AcmeFleet::start(1);
    // The CA requires a contact and an external account binding (EAB) to register. It accepts each binding only once.
    let mut is_binding_used = false;
    acme.ca.intercept(move |request, _| {
        let is_registration =
            request.resource == "new-account" && request.payload["onlyReturnExisting"] != true;
        if !is_registration {
            return None;
        }
        let is_complete = request.payload["contact"].is_array()
            && request.payload["externalAccountBinding"].is_object();
        if is_complete && !is_binding_used {
            is_binding_used = true;
            return None;
        }
        Some(Response::problem(
            400,
            "malformed",
            "a contact and an unused binding are required",
        ))
    });
    let with_contact = |user: &str| {
        [format!(
            "{ONE_CA}, issuers: [{{FIRST, contact: 'mailto:{user}@example.com'}}]"
        )]
    };
    acme.apply(&with_contact("ops"));
    acme.wait_problem("an unused binding");

    // Uploading the EAB credentials takes effect immediately, without a restart or a backoff.
    let hmac_key = acme.fleet.scratch().file("hmac", "aG1hYyBrZXk");
    let directory = acme.ca.directory_url();
    let put = [
        "certificate",
        "issuer",
        "put",
        &directory,
        "--key-id",
        "1",
        "--hmac-key-file",
        hmac_key.to_str().unwrap(),
    ];
    acme.fleet.client().run(&put).expect_code(0);
    let first = acme.wait_served(WWW, None);

    // A new contact updates the account, and causes no order.
    acme.apply(&with_contact("security"));
    wait_until("the CA receives the new contact", FLEET_TIMEOUT, || {
        let contact = json!(["mailto:security@example.com"]);
        acme.ca
            .state()
            .requests
            .iter()
            .any(|request| request.payload["contact"] == contact)
    });
    assert_eq!(acme.ca.count("new-order"), 1);

    // A restarted leader reuses the account. Registering again would fail, because the binding is used up.
    acme.restart_leader();
    acme.renew();
    acme.wait_served(WWW, Some(&first));
}

#[test]
#[ignore = "needs root"]
fn account_and_terms_of_service_are_listed_before_any_order() {
    let acme = AcmeFleet::start(1);
    // The name does not resolve, so the leader registers an account but places no order.
    acme.apply(&["names: [missing.example.com]"]);
    let order = acme.wait_problem("no A or AAAA record");
    assert!(order.is_waiting && order.used_by == ["web"], "{order:?}");
    wait_until("the account is listed", FLEET_TIMEOUT, || {
        let output =
            acme.fleet
                .client()
                .run(&["certificate", "issuer", "list", "--output", "json"]);
        let issuers = output.json::<v1::ListCertificateIssuersResponse>().issuers;
        issuers.iter().any(|issuer| {
            issuer.account.ends_with("/account/0") && issuer.terms_of_service == TERMS_URL
        })
    });
    assert_eq!(acme.ca.count("new-order"), 0);
}

#[test]
#[ignore = "needs root"]
fn account_rate_limit_pauses_all_orders_even_after_a_restart() {
    let acme = AcmeFleet::start(1);
    let limit = Response::problem(
        429,
        "rateLimited",
        "too many new orders (300) from this account",
    );
    acme.ca
        .fail("new-order", limit.with_header("Retry-After", 3 * 3_600));
    acme.point_at_fleet("*");
    let names: Vec<_> = (0..8)
        .map(|number| format!("shop{number}.example.com"))
        .collect();
    acme.apply(
        &names
            .iter()
            .map(|name| format!("names: [{name}]"))
            .collect::<Vec<_>>(),
    );
    assert!(acme.wait_problem("too many new orders").is_waiting);

    acme.restart_leader();
    acme.wait_problem("too many new orders");
    wait_until("the new leader connects", FLEET_TIMEOUT, || {
        acme.ca.count("new-account") == 2
    });
    // The CA lifts the limit, but the leader still waits until the `Retry-After` time.
    acme.ca.intercept(|_, _| None);
    assert_eq!(acme.ca.count("new-order"), 1);

    acme.advance_clocks(HOUR * 3);
    for name in &names {
        acme.wait_served(name, None);
    }
    assert_eq!(acme.ca.count("new-order"), 1 + names.len());
}

#[test]
#[ignore = "needs root"]
fn rejected_renewal_is_retried_without_replaces_field_unless_rate_limited() {
    let acme = AcmeFleet::start(1);
    acme.apply(&[ONE_CA]);
    let first = acme.wait_served(WWW, None);
    // The CA rejects every order that has the `replaces` field, so the leader must retry without that field.
    acme.ca.intercept(|request, _| {
        let is_renewal = request.payload["replaces"].is_string();
        is_renewal.then(|| Response::problem(500, "serverInternal", "cannot find the predecessor"))
    });
    acme.renew();
    acme.wait_served(WWW, Some(&first));

    // If the CA rejects the renewal because of a rate limit, the leader does not retry without `replaces`.
    let orders_before = acme.ca.count("new-order");
    acme.ca.fail(
        "new-order",
        Response::problem(429, "rateLimited", "too many certificates"),
    );
    acme.renew();
    acme.wait_problem("too many certificates");
    assert_eq!(acme.ca.count("new-order"), orders_before + 1);
}

#[test]
#[ignore = "needs root"]
fn order_that_takes_an_hour_survives_a_leader_crash() {
    let acme = AcmeFleet::start(3);
    // After finalization, the order stays in the status `processing` for an hour.
    acme.ca.intercept(|request, ca| {
        if request.resource == "finalize" {
            ca.processing_until = ca.now() + HOUR;
        }
        let is_processing = ca.now() < ca.processing_until;
        is_processing.then(|| ca.respond(request).with_header("Retry-After", 240))
    });
    acme.apply(&[ONE_CA]);
    wait_until("the order is finalized", FLEET_TIMEOUT, || {
        acme.ca.count("finalize") > 0
    });
    acme.fleet.restart_agent(acme.fleet.wait_leader());
    acme.fleet.wait_formed();
    acme.advance_clocks(HOUR);
    acme.wait_served(WWW, None);
    assert_eq!(
        (acme.ca.count("new-order"), acme.ca.state().issued.len()),
        (1, 1)
    );
}

#[test]
#[ignore = "needs root"]
fn rsa_and_ecdsa_orders_for_the_same_names_both_succeed() {
    let acme = AcmeFleet::start(1);
    acme.apply(&[ONE_CA, "names: [www.example.com], key: rsa"]);
    wait_until("both certificates are downloaded", FLEET_TIMEOUT, || {
        acme.ca.count("certificate") == 2
    });
    assert_eq!(
        (acme.ca.count("new-order"), acme.ca.count("finalize")),
        (2, 2)
    );
}

#[test]
#[ignore = "needs root"]
fn staging_failures_do_not_block_production() {
    let acme = AcmeFleet::start(1);
    let staging = &acme.second_ca;
    // The second mock CA acts as the first CA's staging environment. It rejects every order, as if a CAA record
    // permitted only the production account.
    staging.fail(
        "new-order",
        Response::problem(403, "caa", "accounturi does not match"),
    );
    // The first production order fails validation. The fleet then tries staging before it retries production.
    acme.ca.state().invalid_names.insert(WWW.to_owned());
    let spec = acme.spec(&[format!(
        "{ONE_CA}, issuers: [{{FIRST, staging: '{}'}}]",
        staging.directory_url()
    )]);
    // The spec's CA file must verify the TLS certificates of both the production and the staging server.
    let quoted = |pem: &str| format!("{pem:?}");
    let both_pems = [acme.ca.server_pem(), staging.server_pem()].concat();
    acme.fleet.apply_and_wait(
        1,
        &spec.replacen(&quoted(acme.ca.server_pem()), &quoted(&both_pems), 1),
    );
    assert!(!acme.wait_problem("timeout during connect").is_waiting);

    acme.ca.state().invalid_names.clear();
    acme.advance_clocks(SignedDuration::from_mins(1));
    acme.wait_served(WWW, None);
    assert_eq!(staging.count("new-order"), 1);
}

#[test]
#[ignore = "needs root"]
fn fleet_uses_next_ca_or_new_account_after_account_is_deactivated() {
    let acme = AcmeFleet::start(1);
    // The CA treats the first account as deactivated, but accepts accounts with other keys.
    acme.ca.intercept(|request, ca| {
        let mut requests = ca.requests.iter();
        let first_registration = requests.find(|request| request.resource == "new-account")?;
        let account_url = request.protected["kid"].as_str().unwrap_or_default();
        let uses_first_account = account_url.ends_with("/0");
        let registers_first_key_again = request.protected["jwk"]
            == first_registration.protected["jwk"]
            && ca.count("new-account") > 1;
        (uses_first_account || registers_first_key_again)
            .then(|| Response::problem(401, "unauthorized", "this account is deactivated"))
    });
    acme.apply(&[TWO_CAS]);
    let from_second = acme.wait_served(WWW, None);
    assert_eq!(acme.second_ca.state().issued.len(), 1);

    // Remove the second CA. The first CA now requires a new account, and therefore a new account key. At first, the
    // fleet only suggests rotating the key manually. After 61 days, less than a third of the certificate's lifetime is
    // left, and the fleet rotates the key automatically.
    acme.apply(&[ONE_CA]);
    acme.wait_problem("hafleet certificate rotate-key");
    acme.advance_clocks(HOUR * 24 * 61);
    acme.wait_served(WWW, Some(&from_second));
    assert_eq!(acme.ca.state().issued.len(), 1);
}

#[test]
#[ignore = "needs root"]
fn transient_errors_cause_no_duplicate_certificate() {
    let acme = AcmeFleet::start(1);
    // The first request for each resource fails.
    acme.ca.intercept(|request, ca| {
        match (request.resource.as_str(), ca.count(&request.resource)) {
            // HashiCorp Vault's ACME server rejects a nonce without supplying a new one.
            ("new-order", 1) => Some(Response {
                headers: Vec::new(),
                ..Response::problem(400, "badNonce", "invalid nonce")
            }),
            // A proxy limits the requests per second.
            ("challenge", 1) => Some(Response::new(429, "<h1>Too Many Requests</h1>")),
            // A lagging replica of the CA's database does not know yet that validation has succeeded.
            ("finalize", 1) => Some(Response::problem(
                403,
                "orderNotReady",
                "the order is pending",
            )),
            ("certificate", 1) => Some(Response::new(502, "<h1>Bad Gateway</h1>")),
            _ => None,
        }
    });
    acme.apply(&[ONE_CA]);
    acme.wait_problem("502");
    acme.advance_clocks(SignedDuration::from_mins(1));
    acme.wait_served(WWW, None);
    assert_eq!(acme.ca.state().issued.len(), 1);
}

#[test]
#[ignore = "needs root"]
fn revocation_notice_causes_one_renewal_and_shows_its_explanation() {
    let acme = AcmeFleet::start(1);
    let explanation = "https://ca.test/incident";
    // A CA announces a revocation by suggesting a renewal window in the past (ACME Renewal Information). `fail` sets a
    // fixed response, so this CA suggests that window for every certificate, including the replacement.
    let window = json!({"start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z"});
    acme.ca.fail(
        "renewal-info",
        Response::new(
            200,
            json!({"suggestedWindow": window, "explanationURL": explanation}),
        ),
    );
    let wait_for_renewal_info = |count: usize| {
        wait_until("the leader has the CA's advice", FLEET_TIMEOUT, || {
            let orders = acme.orders().unwrap_or_default();
            acme.ca.count("renewal-info") == count
                && orders
                    .iter()
                    .any(|order| order.explanation_url == explanation)
        });
    };
    acme.apply(&[ONE_CA]);
    let first = acme.wait_served(WWW, None);
    wait_for_renewal_info(1);
    acme.advance_clocks(SignedDuration::from_mins(2));
    // Change the spec only to wake the leader, so that the test need not wait for the leader's timer.
    acme.apply(&[TWO_CAS]);
    acme.wait_served(WWW, Some(&first));
    wait_for_renewal_info(2);
    // The replacement is not renewed yet, because CA-requested renewals of 90-day certificates are 36 hours apart.
    let due = acme.orders().unwrap()[0].due.unwrap().seconds;
    assert!(due > (acme.ca.state().now() + HOUR * 34).as_second());
}
