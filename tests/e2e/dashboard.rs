//! Browser tests of the dashboard. Each test starts a fleet; the steps and assertions are in `test_dashboard.py`.

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use hafleet_tests::agent::AgentSettings;
use hafleet_tests::backend::BackendServer;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::{hafleet_binary, python, repository_root};
use hafleet_tests::{Fleet, wait_until};

use crate::writes::slow_down_gossip;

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
fn access_requires_a_login_link_and_viewers_have_no_buttons() {
    let Some(python) = python() else { return };
    let fleet = Fleet::builder().nodes(1).start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    run_browser_test(&fleet, &python, "admit");
}

#[test]
#[ignore = "needs root"]
fn user_can_inspect_failing_requests_and_block_a_client() {
    let Some(python) = python() else { return };
    let fleet = Fleet::builder().nodes(1).start();
    let outside = fleet.outside_address();
    let _healthy = fleet.start_servers([8101]);
    let error = "HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n".to_owned();
    let _failing = BackendServer::start_with_response(
        fleet.outside(),
        (outside, 8102).into(),
        error,
        Duration::ZERO,
    );
    let spec = format!(
        "version: 1\nfrontends:\n  - name: web\n    binds: [{{address: node, port: 8080}}]\n    forwarded: {{trusted: [{outside}]}}\n    \
         routes: [{{path_prefix: /api, backend: orders}}, {{path: /gone, cookies: {{beta: 'on'}}, respond: {{status: 410}}}},\n      \
         {{path_prefix: /v2, replace_prefix: /new, split: {{app: 3, orders: 1}}}}]\n    default_backend: app\nbackends:\n  \
         - {{name: app, servers: [{{name: good, address: {outside}, port: 8101}}]}}\n  \
         - {{name: orders, servers: [{{name: broken, address: {outside}, port: 8102}}]}}\n"
    );
    fleet.apply_and_wait(1, &spec);
    run_browser_test(&fleet, &python, "traffic");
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

/// Configures an agent to serve the dashboard on port 7443.
fn serve_dashboard(settings: &mut AgentSettings) {
    let listen = format!("{}:7443", settings.address);
    settings.extra_sections.push(format!(
        "[http]\nlisten = \"{listen}\"\ntls = true\ndashboard = true\n"
    ));
}

fn start_fleet_with_dashboards(nodes: u8) -> Fleet {
    Fleet::builder()
        .nodes(nodes)
        .settings(serve_dashboard)
        .start()
}

/// Requests `page` from the dashboard of node `number`, as the user whose certificate is in `identity`.
fn fetch_page(fleet: &Fleet, number: usize, identity: &Path, page: &str, args: &[&str]) -> String {
    let origin = format!("https://{}:7443", fleet.node(number).address());
    let mut curl = Command::new("curl");
    curl.args(["-sk", "-H", &format!("Origin: {origin}")]);
    curl.arg("--cert").arg(identity.join("cert.pem"));
    curl.arg("--key").arg(identity.join("key.pem"));
    curl.args(args).arg(format!("{origin}/{page}"));
    fleet.outside().output(&mut curl)
}

#[test]
#[ignore = "needs root"]
fn change_without_a_quorum_is_not_shown_as_a_success() {
    let fleet = Fleet::builder().settings(|settings| {
        serve_dashboard(settings);
        slow_down_gossip(settings);
    });
    let fleet = fleet.start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    let admin = fleet.ca().issue_user("boss", "admin");
    let leader = fleet.wait_leader();
    fleet.partition(leader);
    let page = fetch_page(
        &fleet,
        leader,
        &admin,
        "do/drain-node",
        &["-L", "--data", "node=n2"],
    );
    assert!(
        page.contains("no quorum") && !page.contains("it is removed from DNS"),
        "{page}"
    );
}

#[test]
#[ignore = "needs root"]
fn spec_page_shows_plan_warnings_and_a_paused_rollout() {
    let fleet = start_fleet_with_dashboards(2);
    let sticky = fleet.spec("first");
    let sticky = sticky.replace("name: app\n", "name: app\n    cookie: {name: SERVER}\n");
    let sticky = format!("{sticky}rollout: {{settle: 5m}}\n");
    fleet.apply_and_wait(1, &sticky);
    let admin = fleet.ca().issue_user("boss", "admin");
    let fetch_spec_page = |args: &[&str]| fetch_page(&fleet, 1, &admin, "spec", args);
    // A server's name is its cookie value, so renaming the server breaks sticky sessions and causes a warning.
    let renamed = sticky.replace("name: s0", "name: renamed");
    let form = format!("spec={renamed}");
    let page = fetch_spec_page(&["-d", "do=check", "--data-urlencode", &form]);
    assert!(page.contains("changes session persistence"), "{page}");

    fleet.client().apply(&renamed, &[]).expect_code(0);
    let pause = ["rollout", "pause", "-m", "lunch"];
    fleet.client().run(&pause).expect_code(0);
    wait_until("the page shows the paused rollout", FLEET_TIMEOUT, || {
        let page = fetch_spec_page(&[]);
        page.contains("paused it: lunch") && page.contains("Resume")
    });
}

#[test]
#[ignore = "needs root"]
fn agent_dashboard_survives_leader_failure() {
    let Some(python) = python() else { return };
    let fleet = start_fleet_with_dashboards(3);
    let _server = fleet.start_servers([8101]);
    let server = fleet.outside_address();
    fleet.apply_and_wait(
        1,
        &format!("version: 1\nbackends:\n  - name: app\n    servers: [{{name: good, address: {server}, port: 8101}}]\n"),
    );
    let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
    // A client certificate grants access without a login link. Without a certificate, the page shows how to sign in.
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
    // The Python scenario named `team` creates the file `ready_marker` once the dashboard is open. This test then kills
    // the leader, and the scenario expects the dashboard to show a new leader.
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
