//! Browser tests of the dashboard. Each test starts a fleet; the steps and assertions are in `test_dashboard.py`.

use std::path::Path;
use std::process::Command;
use std::thread;

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::{hafleet_binary, python, repository_root};
use hafleet_tests::{Fleet, wait_until};

#[test]
#[ignore = "needs root"]
fn user_can_search_drain_edit_and_roll_back() {
    let Some(python) = python() else { return };
    let fleet = Fleet::builder().start();
    let _server = fleet.start_servers([8101]);
    let server = fleet.outside_address();
    let check = "health_check: {type: tcp, interval: 200ms, rise: 1, fall: 1}";
    let spec = format!(
        "version: 1\n# kept\nfrontends:\n  - name: web\n    binds: [{{address: node, port: 8080}}]\n    default_backend: app\nbackends:\n  \
         - name: app\n    {check}\n    servers:\n      - {{name: good, address: {server}, port: 8101}}\n      - {{name: broken, address: {server}, port: 8102}}\n  \
         - name: other\n    raw: [http-request return status 200 hdr x-from other]\n"
    );
    fleet.apply_and_wait(1, &spec);
    run_browser_test(&fleet, &python, "manage");
}

#[test]
#[ignore = "needs root"]
fn login_requires_the_link_and_viewers_have_no_buttons() {
    let Some(python) = python() else { return };
    let fleet = Fleet::builder().nodes(1).start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    run_browser_test(&fleet, &python, "admit");
}

/// Runs `scenario` from `test_dashboard.py` against `hafleet dashboard`.
fn run_browser_test(fleet: &Fleet, python: &Path, scenario: &str) {
    let mut command = Command::new(python);
    command
        .arg("-B")
        .arg(repository_root().join("tests/python/test_dashboard.py"))
        .arg(scenario)
        .env("HAFLEET", hafleet_binary())
        .env("HAFLEET_ENDPOINT", fleet.node(1).endpoint())
        .env("ADMIN", fleet.ca().issue_user("boss", "admin"))
        .env("VIEWER", fleet.ca().issue_user("vic", "viewer"))
        .env(
            "TRAFFIC",
            format!("http://{}/", fleet.node(1).traffic_address()),
        );
    fleet.client().run_command(command).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn agent_dashboard_survives_leader_failure() {
    let Some(python) = python() else { return };
    let fleet = Fleet::builder();
    let fleet = fleet.settings(|settings| {
        let listen = format!("{}:7443", settings.address);
        settings.extra_sections.push(format!(
            "[http]\nlisten = \"{listen}\"\ntls = true\ndashboard = true\n"
        ));
    });
    let fleet = fleet.start();
    let _server = fleet.start_servers([8101]);
    let server = fleet.outside_address();
    fleet.apply_and_wait(
        1,
        &format!("version: 1\nbackends:\n  - name: app\n    servers: [{{name: good, address: {server}, port: 8101}}]\n"),
    );
    let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
    // A client certificate also grants access. Without one, the page shows how to sign in.
    let url = format!("https://{}:7443/fleet", fleet.node(follower).address());
    let fetch = |args: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-k"]).args(args).arg(&url);
        fleet.outside().output(&mut curl)
    };
    let viewer_identity = fleet.ca().issue_user("vic", "viewer");
    let file = |name: &str| viewer_identity.join(name).display().to_string();
    let page = fetch(&["--cert", &file("cert.pem"), "--key", &file("key.pem")]);
    assert!(
        page.contains("vic (viewer)") && page.contains("nodes live"),
        "{page}"
    );
    assert!(fetch(&[]).contains("hafleet dashboard login"));
    // The browser test creates `ready_marker` once the dashboard is open, and then expects a new leader to appear.
    let ready_marker = fleet.scratch().new_path("watching");
    let mut command = Command::new(python);
    command
        .arg("-B")
        .arg(repository_root().join("tests/python/test_dashboard.py"))
        .arg("team")
        .env("HAFLEET", hafleet_binary())
        .env("HAFLEET_ENDPOINT", fleet.node(follower).endpoint())
        .env(
            "HAFLEET_IDENTITY",
            fleet.ca().issue_user("otto", "operator"),
        )
        .env("ADMIN", fleet.ca().issue_user("boss", "admin"))
        .env("AUTHORITY", fleet.ca().directory())
        .env("LEADER", format!("n{leader}"))
        .env("WATCHING", &ready_marker);
    thread::scope(|scope| {
        let browser = scope.spawn(|| fleet.client().run_command(command));
        wait_until(
            "the browser has opened the dashboard",
            2 * FLEET_TIMEOUT,
            || ready_marker.exists() || browser.is_finished(),
        );
        fleet.kill_agent(leader);
        browser
            .join()
            .expect("the browser test finishes")
            .expect_code(0);
    });
}
