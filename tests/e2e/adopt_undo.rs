//! Tests `hafleet adopt --undo` with faults. The command must lose neither files nor server states.

use std::thread;
use std::time::Duration;

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::site::{Distribution, Site, SiteMachine};
use hafleet_tests::wait_until;

use crate::{EXIT_INVALID, EXIT_REFUSED};

const CONFIG: &str = "/etc/haproxy/haproxy.cfg";
const SECOND_FILE: &str = "/etc/haproxy/conf.d/sockets.cfg";
const SOCKET: &str = "/run/admin.sock";
const SOCKETS: &str = "global\n\tmaxconn 500\n\tstats socket /run/operator.sock\n\tstats socket /run/admin.sock level admin\n";
const UNDO: &[&str] = &["adopt", "--undo", "--yes"];

fn config() -> String {
    Site::haproxy_config()
        + "\tserver standby 10.77.0.1:8001 disabled\n\tserver dead 127.0.0.1:1 check inter 100\n\
           \t# load-server-state-from-file global\n"
}

fn adopted_machine(site: &Site) -> Option<SiteMachine> {
    let files = [
        ("haproxy/haproxy.cfg", &*config()),
        ("haproxy/conf.d/sockets.cfg", SOCKETS),
    ];
    let machine = site.boot_with_haproxy_and_agent_unit(1, Distribution::RedHat, &files)?;
    machine.hafleet(&["init", "--fleet", "shop"]).expect_code(0);
    machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    Some(machine)
}

fn extend_unit(machine: &SiteMachine, lines: &str) {
    machine.systemd.write(
        "/units/haproxy.service",
        &(Distribution::RedHat.unit() + lines),
    );
    machine.systemd.systemctl_checked(&["daemon-reload"]);
}

#[test]
#[ignore = "needs root"]
fn server_states_survive_a_late_socket_and_a_signal() {
    let site = Site::new();
    let Some(machine) = adopted_machine(&site) else {
        return;
    };
    machine.systemd.systemctl_checked(&["stop", "hafleet"]);
    let state = |server| machine.server_state(SOCKET, server);
    for command in [
        "add server site/extra 10.77.0.1:8001",
        "set server site/dead state drain",
        "set server site/site1 state drain",
        "set server site/site2 state maint",
        "set server site/standby state ready",
    ] {
        machine.runtime_command(SOCKET, command);
    }
    assert_eq!(state("extra"), "MAINT");
    wait_until("the drained server is down", FLEET_TIMEOUT, || {
        state("dead") == "DOWN"
    });
    let old_process = format!("/proc/{}", machine.haproxy_pid(SOCKET));

    // The reload returns only after the test has hidden the socket.
    extend_unit(
        &machine,
        "ExecReload=/bin/sh -c 'until [ -e /run/hidden ]; do sleep 0.05; done; touch /run/reloaded'\n",
    );
    let exists = |path: &str| machine.systemd.host_path(path).exists();
    let undo = "echo $$ >/run/undo.pid; exec hafleet adopt --undo --yes";
    let initial_states = thread::scope(|scope| {
        scope.spawn(|| machine.run("sh", &["-c", undo]).expect_code(0));
        wait_until("the old process exits", FLEET_TIMEOUT, || {
            !exists(&old_process)
        });
        let initial_states = ["site2", "standby"].map(state);
        machine
            .run("kill", &[machine.read("/run/undo.pid").trim()])
            .expect_code(0);
        machine.run("mv", &[SOCKET, "/run/hidden"]).expect_code(0);
        wait_until("the reload returns", FLEET_TIMEOUT, || {
            exists("/run/reloaded")
        });
        #[expect(clippy::disallowed_methods, reason = "the duration of the fault")]
        thread::sleep(Duration::from_millis(500));
        machine.run("mv", &["/run/hidden", SOCKET]).expect_code(0);
        initial_states
    });
    assert!(state("site1").starts_with("DRAIN"));
    assert_eq!(initial_states, ["MAINT", "no check"]);
    assert_eq!(["site2", "standby"].map(state), initial_states);
    assert_eq!(machine.read(CONFIG), config());
    site.wait_served(&machine);

    machine.runtime_command(SOCKET, "set server site/dead addr 10.77.0.1 port 8001");
    machine.runtime_command(SOCKET, "set server site/site2 state ready");
    wait_until("both servers pass their checks", FLEET_TIMEOUT, || {
        ["site2", "dead"].map(state) == ["UP", "DRAIN"]
    });
}

#[test]
#[ignore = "needs root"]
fn failures_are_reported_and_lose_no_file() {
    let site = Site::new();
    let Some(machine) = adopted_machine(&site) else {
        return;
    };
    let ready = machine.hafleet(&["server", "ready", "site/standby"]);
    ready
        .expect_code(EXIT_INVALID)
        .expect_output(&["stays in maintenance"]);

    // A backup is missing, or binds the port that the agent uses.
    let backup = format!("{SECOND_FILE}.before-hafleet");
    machine.run("rm", &[&backup]).expect_code(0);
    machine
        .hafleet(UNDO)
        .expect_code(1)
        .expect_output(&[&backup]);
    machine.systemd.write(&backup, "listen old\n\tbind :7440\n");
    machine
        .hafleet(UNDO)
        .expect_code(EXIT_REFUSED)
        .expect_output(&["binds port 7440"]);
    machine.systemd.write(&backup, SOCKETS);

    // One attempt was killed before its reload, and the reload of the next one fails.
    machine.systemd.systemctl_checked(&["stop", "hafleet"]);
    machine.systemd.write(CONFIG, &config());
    machine.systemd.write(SECOND_FILE, SOCKETS);
    extend_unit(&machine, "ExecReload=\nExecReload=/bin/false\n");
    machine.hafleet(UNDO).expect_code(1);
    assert_eq!(machine.read(SECOND_FILE), SOCKETS);
    site.wait_served(&machine);

    machine.systemd.systemctl_checked(&["stop", "haproxy"]);
    machine
        .hafleet(UNDO)
        .expect_code(0)
        .expect_output(&["HAProxy is not running"]);
}
