//! People manage a fleet in a browser.

use std::path::Path;
use std::process::Command;
use std::thread;

use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::machine::{hafleet, python, repository};
use hafleet_tests::{Fleet, wait_until};

#[test]
#[ignore = "needs root"]
fn people_find_drain_change_and_roll_back_in_a_browser() {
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
    fleet.apply_everywhere(1, &spec);
    drive(&fleet, &python, "manage");
}

#[test]
#[ignore = "needs root"]
fn nobody_comes_in_but_by_the_link_and_viewers_have_no_buttons() {
    let Some(python) = python() else { return };
    let fleet = Fleet::builder().nodes(1).start();
    fleet.apply_everywhere(1, &fleet.spec("first"));
    drive(&fleet, &python, "admit");
}

/// Has `steps` of `test_dashboard.py` use the pages of `hafleet dashboard`.
fn drive(fleet: &Fleet, python: &Path, steps: &str) {
    let mut drive = Command::new(python);
    drive
        .arg("-B")
        .arg(repository().join("tests/python/test_dashboard.py"))
        .arg(steps)
        .env("HAFLEET", hafleet())
        .env("HAFLEET_ENDPOINT", fleet.node(1).endpoint())
        .env("ADMIN", fleet.authority().person("boss", "admin"))
        .env("VIEWER", fleet.authority().person("vic", "viewer"))
        .env("TRAFFIC", format!("http://{}/", fleet.node(1).traffic()));
    fleet.client().finish(drive).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn a_team_has_the_pages_of_agents_while_the_leader_dies() {
    let Some(python) = python() else { return };
    let fleet = Fleet::builder();
    let fleet = fleet.settings(|settings| {
        let listen = format!("{}:7443", settings.address);
        settings.parts.push(format!(
            "[http]\nlisten = \"{listen}\"\ntls = true\ndashboard = true\n"
        ));
    });
    let fleet = fleet.start();
    let _server = fleet.start_servers([8101]);
    let server = fleet.outside_address();
    fleet.apply_everywhere(
        1,
        &format!("version: 1\nbackends:\n  - name: app\n    servers: [{{name: good, address: {server}, port: 8101}}]\n"),
    );
    let (leader, asked) = (fleet.leader(), fleet.follower());
    // A certificate opens the pages, too, and none does not.
    let pages = format!("https://{}:7443/fleet", fleet.node(asked).address());
    let open = |words: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-k"]).args(words).arg(&pages);
        fleet.outside().output(&mut curl)
    };
    let vic = fleet.authority().person("vic", "viewer");
    let file = |name: &str| vic.join(name).display().to_string();
    let shown = open(&["--cert", &file("cert.pem"), "--key", &file("key.pem")]);
    assert!(
        shown.contains("vic (viewer)") && shown.contains("nodes live"),
        "{shown}"
    );
    assert!(open(&[]).contains("hafleet dashboard login"));
    let watching = fleet.scratch().new_path("watching");
    let mut drive = Command::new(python);
    drive
        .arg("-B")
        .arg(repository().join("tests/python/test_dashboard.py"))
        .arg("team")
        .env("HAFLEET", hafleet())
        .env("HAFLEET_ENDPOINT", fleet.node(asked).endpoint())
        .env(
            "HAFLEET_IDENTITY",
            fleet.authority().person("otto", "operator"),
        )
        .env("ADMIN", fleet.authority().person("boss", "admin"))
        .env("AUTHORITY", fleet.authority().directory())
        .env("LEADER", format!("n{leader}"))
        .env("WATCHING", &watching);
    thread::scope(|scope| {
        let driven = scope.spawn(|| fleet.client().finish(drive));
        wait_until("the browser has opened the dashboard", 2 * PATIENCE, || {
            watching.exists() || driven.is_finished()
        });
        fleet.kill_agent(leader);
        driven.join().expect("the browser test finishes").expect_code(0);
    });
}
