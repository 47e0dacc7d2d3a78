//! Browser tests of the dashboard's layout, accessibility, search, forms and sign-in. Each test prepares a fleet, and
//! then runs a *scenario*: a function in `tests/python/test_pages.py` that has the steps and assertions.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::thread;

use hafleet_tests::certificate::TestCertificate;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::{hafleet_binary, python, repository_root};
use hafleet_tests::{Fleet, wait_until};

/// Runs `scenario` against the dashboard. The scenario receives `file` in the environment variable `FILE`.
pub(crate) fn run_browser_scenario(fleet: &Fleet, scenario: &str, file: Option<&Path>) {
    let Some(python) = python() else { return };
    let user = |name: &str, role: &str| fleet.ca().issue_user(name, role);
    let mut command = Command::new(python);
    command
        .arg("-B")
        .arg(repository_root().join("tests/python/test_pages.py"))
        .arg(scenario)
        .env("HAFLEET", hafleet_binary())
        .env("HAFLEET_ENDPOINT", fleet.node(1).endpoint())
        .env("ADMIN", user("boss", "admin"))
        .env("OPERATOR", user("otto", "operator"))
        .env("FILE", file.unwrap_or_else(|| Path::new("")));
    fleet.client().run_command(command).expect_code(0);
}

fn apply(fleet: &Fleet, spec: &str) {
    fleet.apply_and_wait(1, spec);
}

#[test]
#[ignore = "needs root"]
fn pages_fit_phone_and_desktop_screens() {
    run_browser_scenario(&fleet_with_long_names(), "fit", None);
}

#[test]
#[ignore = "needs root"]
fn pages_are_accessible_and_hide_forbidden_actions() {
    run_browser_scenario(&fleet_with_long_names(), "read", None);
}

/// Starts a fleet whose names and comments are wider than a screen.
fn fleet_with_long_names() -> Fleet {
    let fleet = Fleet::builder().nodes(1).start();
    let server = fleet.outside_address();
    let long_text = "word-".repeat(60);
    let spec = |ports: &str| {
        format!(
            "version: 1\n# {long_text}\nfrontends:\n  - name: web\n    binds: [{ports}]\n    default_backend: {name}\nbackends:\n  - name: {name}\n    \
             health_check: {{type: tcp, interval: 200ms, fall: 1}}\n    servers:\n      - {{name: {name}, address: {server}, port: 8199}}\n",
            name = &long_text[..100],
        )
    };
    apply(&fleet, &spec("{address: node, port: 8080}"));
    apply(
        &fleet,
        &spec("{address: node, port: 8080}, {address: node, port: 8081}"),
    );
    let block = ["block", "2001:db8:1234:5678::/64", "-m", &long_text];
    fleet.client().run(&block).expect_code(0);
    fleet
}

#[test]
#[ignore = "needs root"]
fn forms_act_only_on_the_state_that_the_page_showed() {
    let fleet = Fleet::builder().nodes(1).start();
    let _servers = fleet.start_servers([8101, 8102]);
    let server = fleet.outside_address();
    let backend = |name: &str| {
        format!(
            "  - name: {name}\n    servers:\n      - {{name: one, address: {server}, port: 8101}}\n      - {{name: two, address: {server}, port: 8102}}\n"
        )
    };
    let spec = |ports: &str| {
        format!(
            "version: 1\nfrontends:\n  - name: web\n    binds: [{ports}]\n    default_backend: shop\nbackends:\n{}{}",
            backend("api"),
            backend("shop")
        )
    };
    apply(&fleet, &spec("{address: node, port: 8080}"));
    let newest = spec("{address: node, port: 8080}, {address: node, port: 8081}");
    apply(&fleet, &newest);
    let later_spec_file = fleet
        .scratch()
        .file("later.yaml", &format!("# later\n{newest}"));
    run_browser_scenario(&fleet, "act", Some(&later_spec_file));
}

#[test]
#[ignore = "needs root"]
fn routes_show_their_protection_and_phones_show_errors_and_clients() {
    let fleet = Fleet::builder().nodes(1).start();
    for name in ["shop.test", "wiki.test"] {
        let directory = fleet.scratch().directory(name);
        let certificate = TestCertificate::generate(directory, name, "ec:prime256v1");
        let [pem, key] = ["cert.pem", "key.pem"].map(|file| certificate.path(file));
        let put = [
            "certificate",
            "put",
            &name.replace("test", "pem"),
            &pem,
            &key,
        ];
        fleet.client().run(&put).expect_code(0);
    }
    let spec = "version: 1
frontends:
  - name: web
    binds: [{port: 8080}, {port: 8443, tls: {certificates: [shop.pem, wiki.pem]}}]
    forwarded: {trusted: [10.0.0.0/8]}
    access:
      - {host: shop.test, path_prefix: /admin, allow: [192.0.2.0/24]}
      - {host: wiki.test, path: /setup, deny: all}
    host_policies: [{hosts: [wiki.test], rate_limits: [{requests: 300, per: 1m, scope: fleet}]}]
    routes:
      - {host: shop.test, path_prefix: /api, backend: site, rate_limits: [{requests: 20, per: 1s, by: header, header: X-Key}]}
      - {host: shop.test, backend: shop}
      - {host: wiki.test, backend: site}
      - {host: new.test, backend: site}
    default_backend: site
backends:
  - {name: shop, rate_limits: [{path: /login, requests: 5, per: 1m}]}
  - {name: site}
";
    apply(&fleet, spec);
    run_browser_scenario(&fleet, "protection", None);
}

#[test]
#[ignore = "needs root"]
fn search_finds_one_of_300_backends() {
    let fleet = Fleet::builder().nodes(1).start();
    let server = fleet.outside_address();
    let mut spec = "version: 1\nbackends:\n".to_owned();
    for number in 0..300 {
        writeln!(
            spec,
            "  - {{name: app{number:03}, servers: [{{name: one, address: {server}, port: 8101}}]}}"
        )
        .expect("writing to a String cannot fail");
    }
    apply(&fleet, &spec);
    run_browser_scenario(&fleet, "find", None);
}

#[test]
#[ignore = "needs root"]
fn user_is_prompted_to_sign_in_after_an_agent_restart() {
    let fleet = Fleet::builder().nodes(1).settings(|settings| {
        let listen = format!("{}:7443", settings.address);
        settings.extra_sections.push(format!(
            "[http]\nlisten = \"{listen}\"\ntls = true\ndashboard = true\n"
        ));
    });
    let fleet = fleet.start();
    apply(&fleet, "version: 1\n");
    let signed_in_marker = fleet.scratch().new_path("signed-in");
    thread::scope(|scope| {
        let browser =
            scope.spawn(|| run_browser_scenario(&fleet, "come_back", Some(&signed_in_marker)));
        wait_until("the browser has signed in", 2 * FLEET_TIMEOUT, || {
            signed_in_marker.exists() || browser.is_finished()
        });
        fleet.restart_agent(1);
        browser.join().expect("the browser scenario passes");
    });
}
