//! Tests `hafleet login` for users: the browser flow and the device flow, their errors, and the role and teams that a
//! token's claims grant. The OpenID provider is either Glewlwyd, which is a real provider, or a mock (`FakeIssuer`).
//!
//! In the *browser flow*, the CLI prints the provider's authorization URL. The provider then redirects the browser to a
//! *callback* URL on localhost, where the CLI receives the authorization code. In the *device flow* (RFC 8628), the
//! user enters a code on the provider's site, while the CLI polls for the token.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use hafleet_tests::host::{python, repository_root};
use hafleet_tests::oidc::{CLIENT_ID, FakeIssuer, Glewlwyd, merge};
use hafleet_tests::teams::Service;
use hafleet_tests::traffic_watch::Watcher;
use hafleet_tests::{CliClient, CommandOutput, Fleet, host};
use serde_json::{Value, json};

use super::start_fleet;
use crate::{EXIT_FAILED, EXIT_REFUSED};

/// Returns the fields of the spec's `sign_in` entry for the provider `company`, except for the provider's URL.
fn company_fields() -> Value {
    json!({"client_id": CLIENT_ID, "device": true, "rules": [
        {"claims": {"groups": "lb-admins"}, "role": "admin"},
        {"claims": {"groups": "shop"}, "teams": ["shop"]},
        {"claims": {"email": "eve@example.com"}, "role": "operator"},
    ]})
}

/// Starts a one-node fleet and Glewlwyd. In Glewlwyd, `grace` is in the group `lb-admins`, and `sam` is in `shop`.
fn start_fleet_with_glewlwyd() -> (Fleet, Glewlwyd) {
    let fleet = Fleet::builder().nodes(1).start();
    let provider = Glewlwyd::start(fleet.outside(), fleet.outside_address());
    let entry = provider.entry("company", company_fields());
    fleet.enable_sign_in(&fleet.spec_with_sign_in(&[entry], provider.ca_pem()));
    (fleet, provider)
}

/// Starts a one-node fleet and a mock provider, which approves every sign-in as the admin `grace` without a prompt.
fn start_fleet_with_fake_issuer() -> (Fleet, FakeIssuer) {
    let (fleet, issuer) = start_fleet(1, |issuer| vec![issuer.entry("company", company_fields())]);
    issuer.state().claims = json!({"preferred_username": "grace", "groups": ["lb-admins"]});
    (fleet, issuer)
}

/// Starts `hafleet login` in the background. `flow_option` is `--no-browser` or `--device`.
fn start_login(fleet: &Fleet, user: &CliClient<'_>, flow_option: &str) -> Watcher {
    Watcher::start(
        user,
        &format!("login --ca {} {flow_option}", fleet.root_ca_path()),
    )
}

/// Runs a step of `test_sign_in.py` in Chromium.
fn run_in_browser(fleet: &Fleet, arguments: &[&str]) {
    let mut command = Command::new(python().expect("Python should be installed"));
    command
        .arg("-B")
        .arg(repository_root().join("tests/python/test_sign_in.py"))
        .args(arguments)
        .env("HAFLEET", host::hafleet_binary());
    fleet.client().run_command(command).expect_code(0);
}

/// Requests `url` with curl, follows redirects, and returns the last response's status.
fn fetch_status(fleet: &Fleet, url: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-skL", "-m60", "-o/dev/null", "-w%{http_code}", url]);
    fleet.outside().output(&mut curl)
}

/// Runs the browser flow with a curl script as `$BROWSER`. The script keeps running afterwards, like a browser that
/// stays open. `hafleet login` must not wait for the script to exit.
fn login_with_curl(fleet: &Fleet, user: &CliClient<'_>, options: &[&str]) -> CommandOutput {
    let script = "#!/bin/sh\ncurl -skL \"$1\"\nexec sleep 300\n";
    let opener = fleet.scratch().file("browser", script);
    fs::set_permissions(&opener, fs::Permissions::from_mode(0o755)).unwrap();
    let ca = fleet.root_ca_path();
    user.run_with(&[&["login", "--ca", &ca], options].concat(), |command| {
        command.env("BROWSER", &opener);
    })
}

#[test]
#[ignore = "needs root"]
fn browser_flow_with_a_real_provider_gives_access_to_the_dashboard() {
    let Some(_) = python() else { return };
    let (fleet, _provider) = start_fleet_with_glewlwyd();
    let grace = fleet.client_as("grace", &[1]);
    let mut login = start_login(&fleet, &grace, "--no-browser");
    let url = login.wait_stderr("code_challenge_method=S256");
    run_in_browser(&fleet, &["browser", "grace", url.trim()]);
    assert_eq!(login.wait_exit(), Some(0));
    login.wait_line("signed in as grace (admin)");

    // `hafleet dashboard` must work without `--endpoint`, because `hafleet login` saved the endpoint with the identity.
    let identity = grace.identity.unwrap().display().to_string();
    run_in_browser(&fleet, &["dashboard", &identity, "grace"]);
}

#[test]
#[ignore = "needs root"]
fn device_flow_with_a_real_provider_grants_a_team() {
    let Some(_) = python() else { return };
    let (fleet, _provider) = start_fleet_with_glewlwyd();
    let sam = fleet.client_as("sam", &[1]);
    let mut login = start_login(&fleet, &sam, "--device");
    let prompt = login.wait_stderr("enter the code");
    let url = prompt.split(' ').find(|word| word.starts_with("https://"));
    let code = prompt.split(' ').next_back();
    run_in_browser(&fleet, &["device", "sam", url.unwrap(), code.unwrap()]);
    assert_eq!(login.wait_exit(), Some(0));
    login.wait_line("signed in as sam (viewer, teams: shop)");

    // The team member can apply a part, but not the spec.
    let _servers = fleet.start_servers([8101]);
    let cart = Service::new("shop", "cart");
    sam.apply(&cart.part(&fleet, 8101), &[]).expect_code(0);
    cart.wait_served(&fleet, 8101);
    sam.apply(&fleet.spec("second"), &[])
        .expect_code(EXIT_REFUSED);
}

#[test]
#[ignore = "needs root"]
fn callback_ignores_stray_requests_and_reports_a_denial() {
    let (fleet, _issuer) = start_fleet_with_fake_issuer();
    // Returns the running `hafleet login`, and the authorization URL that it printed.
    let start_browser_flow = |name: &str| {
        let login = start_login(&fleet, &fleet.client_as(name, &[1]), "--no-browser");
        let url = url::Url::parse(login.wait_stderr("/authorize?").trim()).unwrap();
        (login, url)
    };
    let query_parameter = |url: &url::Url, name: &str| {
        let found = url.query_pairs().find(|(key, _)| key == name);
        found.unwrap().1.into_owned()
    };
    // Two users of one machine sign in concurrently.
    let (mut approved_login, approved_url) = start_browser_flow("first");
    let (mut denied_login, denied_url) = start_browser_flow("second");

    // The first login's callback gets an idle connection, like those that browsers open in advance. It also gets two
    // stray requests: one for the favicon, and one with the wrong `state`. The login must still succeed.
    let callback = url::Url::parse(&query_parameter(&approved_url, "redirect_uri")).unwrap();
    let address = ("127.0.0.1", callback.port().unwrap());
    let _idle_connection = fleet.outside().run(|| TcpStream::connect(address)).unwrap();
    for stray in ["/favicon.ico", "?code=other&state=other"] {
        let status = fetch_status(&fleet, callback.join(stray).unwrap().as_str());
        assert!(status.starts_with('4'), "{stray}: {status}");
    }
    assert_eq!(fetch_status(&fleet, approved_url.as_str()), "200");
    assert_eq!(approved_login.wait_exit(), Some(0));

    // For the second login, imitate the redirect with which a provider reports that access was denied.
    let [callback, state] =
        ["redirect_uri", "state"].map(|name| query_parameter(&denied_url, name));
    fetch_status(
        &fleet,
        &format!("{callback}?error=access_denied&state={state}"),
    );
    assert_eq!(denied_login.wait_exit(), Some(EXIT_FAILED));
    denied_login.wait_stderr("access_denied");
}

#[test]
#[ignore = "needs root"]
fn login_fails_if_the_callback_port_is_in_use() {
    let fixed_port = json!({"redirect_uri": "http://localhost:8400/callback"});
    let fields = merge(company_fields(), fixed_port);
    let (fleet, _issuer) = start_fleet(1, |issuer| vec![issuer.entry("company", fields.clone())]);
    // Browsers resolve `localhost` to 127.0.0.1 and ::1. The login must fail if another program listens on either
    // address, because that program could receive the authorization code.
    for ip in ["127.0.0.1", "::1"] {
        let Ok(_other_program) = fleet.outside().run(|| TcpListener::bind((ip, 8400))) else {
            eprintln!("skipped {ip}: this host does not support it");
            continue;
        };
        let mut login = start_login(&fleet, &fleet.client_as("grace", &[1]), "--no-browser");
        assert_eq!(login.wait_exit(), Some(EXIT_FAILED), "{ip}");
        login.wait_stderr("cannot listen on");
    }
}

#[test]
#[ignore = "needs root"]
fn claims_determine_access_and_the_explain_flag_shows_why() {
    let (fleet, issuer) = start_fleet_with_fake_issuer();
    let user = fleet.client_as("user", &[1]);
    let login = |claims: Value, options: &[&str]| {
        issuer.state().claims = claims;
        login_with_curl(&fleet, &user, options)
    };

    // `--explain` prints the token's claims and the matching rules, and obtains no certificate.
    let both_groups = json!({"preferred_username": "grace", "groups": ["shop", "lb-admins"]});
    let explained = login(both_groups, &["--explain"]).expect_code(0);
    let explained = explained.expect_stderr(&["/authorize?"]);
    for fragment in ["lb-admins", "sign_in[0].rules[0]", "sign_in[0].rules[1]"] {
        assert!(explained.stdout.contains(fragment), "{explained}");
    }
    let unmatched = login(json!({"groups": ["visitors"]}), &["--explain"]);
    let unmatched = unmatched.expect_code(EXIT_REFUSED);
    assert!(unmatched.stdout.contains("visitors"), "{unmatched}");
    assert!(!user.identity.as_ref().unwrap().join("cert.pem").exists());

    let email = |verified: Value| json!({"email": "eve@example.com", "email_verified": verified});
    for (claims, reason) in [
        (email(json!(false)), "email_verified"),
        (email(json!(false)), "the token lacks \"groups\""),
        // If a user has many groups, some providers omit the list. They send `_claim_names`, which only refers to it.
        (
            json!({"_claim_names": {"groups": "src1"}}),
            "too many groups",
        ),
        (
            json!({"groups": "shop", "nonce": "other"}),
            "nonce does not match",
        ),
    ] {
        login(claims, &[]).expect_failure(EXIT_REFUSED, &[reason]);
    }
    // Missing claims are not fetched with the access token.
    assert_eq!(issuer.count("/userinfo"), 0);

    // `email_verified` may be a string. `groups` may be a single string or a long list, here 200 UUID-sized names.
    let many_groups = (0..200).map(|number| format!("{number:036}"));
    let many_groups: Vec<_> = many_groups.chain(["lb-admins".to_owned()]).collect();
    for (claims, expected) in [
        (email(json!(true)), "eve_example.com (operator)"),
        (email(json!("true")), "eve_example.com (operator)"),
        (json!({"groups": many_groups}), "(admin)"),
        (json!({"groups": "shop"}), "(viewer, teams: shop)"),
    ] {
        let output = login(claims, &[]).expect_code(0);
        assert!(output.stdout.contains(expected), "{output}");
    }

    // The spec lists `shop-ci` as a member of the team `shop`. Signing in under that name must not grant the team's
    // access, because many providers let users choose their own name.
    let namesake = json!({"preferred_username": "shop-ci", "email": "eve@example.com", "email_verified": true});
    login(namesake, &[]).expect_code(0);
    let part = Service::new("shop", "cart").part(&fleet, 8101);
    user.apply(&part, &[]).expect_code(EXIT_REFUSED);
}

#[test]
#[ignore = "needs root"]
fn authorization_parameters_are_sent_but_only_rules_enforce_them() {
    let acr_values = "mfa a&response_type=token#";
    let rules = json!([{"claims": {"groups": "ops"}}, {"claims": {"groups": "ops", "amr": "otp"}, "role": "admin"}]);
    let fields = json!({"prompt": "login consent", "acr_values": acr_values, "max_age": "0s", "rules": rules});
    let fields = merge(company_fields(), fields);
    let (fleet, issuer) = start_fleet(1, |issuer| vec![issuer.entry("company", fields.clone())]);
    let user = fleet.client_as("user", &[1]);
    for (options, methods, role) in [
        (&[][..], json!(["pwd"]), "(viewer)"),
        (&["--device"], json!(["pwd", "otp"]), "(admin)"),
    ] {
        issuer.state().claims = json!({"groups": ["ops"], "amr": methods});
        let output = login_with_curl(&fleet, &user, options).expect_code(0);
        assert!(output.stdout.contains(role), "{output}");
        let received = issuer.state().authorization.clone();
        let values = ["prompt", "acr_values", "max_age"].map(|name| received[name].as_str());
        assert_eq!(values, ["login consent", acr_values, "0"]);
    }
}

#[test]
#[ignore = "needs root"]
fn device_flow_retries_transient_errors_and_reports_permanent_errors() {
    let (fleet, issuer) = start_fleet_with_fake_issuer();
    let user = fleet.client_as("grace", &[1]);
    let ca = fleet.root_ca_path();
    // The provider responds to the first polls with `errors`. Each entry is an HTTP status and an OAuth error code.
    let login = |errors: &[(u16, &'static str)]| {
        issuer.state().token_errors = errors.iter().copied().collect();
        user.run(&["login", "--ca", &ca, "--device"])
    };

    // The CLI stops polling if access is denied or the device code expires.
    login(&[(400, "access_denied")]).expect_failure(EXIT_FAILED, &["access_denied"]);
    let expired = login(&[(400, "expired_token")]).expect_stderr(&["expired"]);
    assert_ne!(expired.code, Some(0));

    // The CLI keeps polling after transient errors. `ABCD-EFGH` is the code that the user is asked to enter.
    login(&[(429, "temporarily_unavailable"), (400, "slow_down")])
        .expect_code(0)
        .expect_stderr(&["ABCD-EFGH"]);

    // Another login needs neither the fleet's address nor its CA, because the successful login above saved both.
    let without_endpoints = fleet.client_as("grace", &[]);
    without_endpoints.run(&["login", "--device"]).expect_code(0);
    without_endpoints.run(&["status"]).expect_code(0);
}
