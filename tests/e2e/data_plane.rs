//! HAProxy outlives its agent, reloads are hitless, and a rejected spec leaves the running configuration intact.
//!
//! A *handover* switches new connections to the new process during a reload. These tests use two handover methods:
//! `pass-fds`, which passes the listening sockets to the new process, and `drop-syn` (see [`use_drop_syn`]).
//!
//! `fleet.spec(marker)` returns a spec that puts `marker` in a response header, so each new marker causes a reload.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_tests::agent::AgentSettings;
use hafleet_tests::fleet::{FLEET_TIMEOUT, expect_committed};
use hafleet_tests::host::other_haproxy;
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::request::KeepAliveConnection;
use hafleet_tests::spec::MARKER_HEADER;
use hafleet_tests::{CliClient, Fleet, wait_for, wait_until};
use rustix::process::Signal;

use crate::EXIT_INVALID;

/// Starts sending `rate` requests per second, spread over all nodes.
fn start_load(fleet: &Fleet, rate: u32) -> Load {
    let targets = fleet
        .node_numbers()
        .into_iter()
        .map(|number| fleet.node(number).traffic_address())
        .collect();
    Load::start(fleet.outside(), LoadPlan { targets, rate })
}

/// Selects the `drop-syn` handover. While HAProxy reloads, a firewall rule drops SYN packets, which clients retransmit.
fn use_drop_syn(settings: &mut AgentSettings) {
    settings
        .haproxy_lines
        .push("handover = \"drop-syn\"".into());
}

fn wait_haproxy_up(fleet: &Fleet, number: usize) -> v1::HaproxyStatus {
    wait_for("the node reports HAProxy as up", FLEET_TIMEOUT, || {
        let status = fleet.status_of(number)?;
        let node_status = status
            .nodes
            .into_iter()
            .find(|node| node.id == fleet.node(number).id());
        let haproxy = node_status
            .and_then(|node| node.haproxy)
            .unwrap_or_default();
        let is_up = haproxy.health() == v1::haproxy_status::Health::Up;
        if is_up {
            Ok(haproxy)
        } else {
            Err(format!("{haproxy:?}"))
        }
    })
}

#[test]
#[ignore = "needs root"]
fn haproxy_outlives_its_agent_and_is_adopted_by_the_next_agent() {
    let (fleet, _) = Fleet::start_serving();
    let process = fleet.node(2).wait_single_haproxy();
    let load = start_load(&fleet, 150);
    let mut connection =
        KeepAliveConnection::open(fleet.outside(), fleet.node(2).traffic_address())
            .expect("node should accept the connection");
    connection.get("/").expect("node should respond");

    fleet.kill_agent(2);
    connection
        .get("/")
        .expect("HAProxy should respond without an agent");
    fleet.restart_agent(2);
    fleet.wait_formed();
    assert_eq!(
        wait_haproxy_up(&fleet, 2).pid,
        process.pid,
        "HAProxy must be adopted, not replaced"
    );
    assert_eq!(fleet.node(2).wait_single_haproxy(), process);
    connection
        .get("/")
        .expect("HAProxy should respond after the agent restarts");

    fleet.apply_and_wait(1, &fleet.spec("second"));
    assert_eq!(
        fleet
            .http_get(2)
            .expect("node should respond")
            .header(MARKER_HEADER),
        Some("second"),
        "the adopted HAProxy can be reloaded"
    );
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn reloads_under_load_are_hitless() {
    let (fleet, _) = Fleet::start_serving();
    let load = start_load(&fleet, 300);
    for round in 0..5 {
        let old_pids: Vec<_> = fleet
            .node_numbers()
            .iter()
            .map(|number| wait_haproxy_up(&fleet, *number).pid)
            .collect();
        let marker = format!("round-{round}");
        fleet.apply_and_wait(1, &fleet.spec(&marker));
        fleet.wait_served(&marker);
        for (number, old_pid) in fleet.node_numbers().into_iter().zip(old_pids) {
            wait_until("the reload starts a new process", FLEET_TIMEOUT, || {
                wait_haproxy_up(&fleet, number).pid != old_pid
            });
        }
    }
    load.stop_expecting_no_errors();
    assert!(
        wait_haproxy_up(&fleet, 1).handover.contains("pass-fds"),
        "{:?}",
        wait_haproxy_up(&fleet, 1)
    );
    for number in fleet.node_numbers() {
        fleet.node(number).wait_single_haproxy();
    }
}

#[test]
#[ignore = "needs root"]
fn idle_connections_survive_automatic_and_manual_reloads() {
    let (fleet, _) = Fleet::start_serving();
    for round in 0..3 {
        let mut connection =
            KeepAliveConnection::open(fleet.outside(), fleet.node(1).traffic_address())
                .expect("node should accept the connection");
        connection.get("/").expect("node should respond");
        let marker = format!("round-{round}");
        fleet.apply_and_wait(1, &fleet.spec(&marker));
        fleet.wait_served(&marker);
        connection.get("/").expect("old process should respond");
    }

    // An idle connection also survives a manual `hafleet node reload` of all nodes.
    let old_pids: Vec<_> = fleet
        .node_numbers()
        .into_iter()
        .map(|number| wait_haproxy_up(&fleet, number).pid)
        .collect();
    let mut connection =
        KeepAliveConnection::open(fleet.outside(), fleet.node(2).traffic_address())
            .expect("node should accept the connection");
    connection.get("/").expect("node should respond");
    // Also check that the agent survives SIGHUP. A closing terminal sends that signal, and an operator may send it to
    // request a reload.
    fleet.node(1).agent_process().signal(Signal::HUP);
    let ids: Vec<_> = fleet
        .node_numbers()
        .into_iter()
        .map(|number| fleet.node(number).id())
        .collect();
    let args = [
        vec!["node", "reload", "-o", "json"],
        ids.iter().map(AsRef::as_ref).collect(),
    ]
    .concat();
    let reloaded: Vec<v1::ReloadNodeResponse> =
        fleet.client_for(1).run(&args).expect_code(0).json();
    for ((response, old_pid), id) in reloaded.iter().zip(old_pids).zip(&ids) {
        let reload = response.reload.clone().unwrap_or_default();
        assert!(
            response.node_id == *id && reload.pid != 0 && reload.pid != old_pid,
            "{response:?}"
        );
        assert_eq!(reload.reason, "reload requested");
    }
    assert_eq!(reloaded.len(), ids.len());
    connection.get("/").expect("old process should respond");
}

#[test]
#[ignore = "needs root"]
fn killing_the_agent_during_a_reload_loses_no_requests() {
    let (fleet, _) = Fleet::start_serving();
    let follower = fleet.wait_follower();
    let leader = fleet.wait_leader();
    let load = start_load(&fleet, 150);
    for round in 0_u32..12 {
        let marker = format!("round-{round}");
        fleet.apply(leader, &fleet.spec(&marker));
        // Each round kills the agent at a later point of the reload.
        let started = Instant::now();
        let delay = Duration::from_millis(25) * round;
        wait_until("the delay into the reload elapses", FLEET_TIMEOUT, || {
            started.elapsed() >= delay
        });
        fleet.kill_agent(follower);
        assert!(fleet.http_get(follower).is_ok(), "round {round}");
        fleet.restart_agent(follower);
        fleet.wait_served(&marker);
    }
    fleet.node(follower).wait_single_haproxy();
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn killing_the_agent_during_drop_syn_does_not_block_traffic() {
    let fleet = Fleet::builder().nodes(1).settings(use_drop_syn).start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    for round in 0_u32..12 {
        let marker = format!("round-{round}");
        fleet.apply(1, &fleet.spec(&marker));
        // Each round kills the agent at a later point of the handover.
        let started = Instant::now();
        let delay = Duration::from_millis(35) * round;
        wait_until("the delay into the handover elapses", FLEET_TIMEOUT, || {
            started.elapsed() >= delay
        });
        fleet.kill_agent(1);
        // If the killed agent left its firewall rule behind, the rule must expire automatically.
        wait_for("traffic flows", Duration::from_secs(10), || {
            fleet.http_get(1)
        });
        fleet.restart_agent(1);
        fleet.wait_formed();
        fleet.wait_served(&marker);
    }
}

#[test]
#[ignore = "needs root"]
fn dead_haproxy_is_restarted() {
    let (fleet, _) = Fleet::start_serving();
    fleet.node(3).wait_single_haproxy().kill();
    fleet.wait_served_by(&[3], "first");
    fleet.wait_apply_status(3, |apply| apply.state() == v1::apply_status::State::Applied);
}

#[test]
#[ignore = "needs root"]
fn apply_rejects_a_port_in_use_on_any_node() {
    let (fleet, first_revision) = Fleet::start_serving();
    let address = fleet.node(2).address();
    let listener = fleet
        .node(2)
        .namespace()
        .run(|| TcpListener::bind((address, 9090)));
    let listener = listener.expect("the port is free for another program");
    let load = start_load(&fleet, 150);

    let second_spec = fleet.spec_on_ports("second", &[8080, 9090]);
    let client = fleet.client_for(1);
    let rejected = client
        .apply(&second_spec, &["--wait", "60s"])
        .expect_code(EXIT_INVALID);
    rejected.expect_stderr(&["n2", "9090", "free this one"]);
    assert_eq!(fleet.spec_revision(1), first_revision);

    drop(listener);
    client
        .apply(&second_spec, &["--wait", "60s"])
        .expect_code(0);
    fleet.wait_served("second");
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn spec_must_be_valid_for_every_haproxy_version_in_the_fleet() {
    // HAProxy added the `pause` action in 3.1. Either node 3 or the other two nodes run a version older than that.
    let Some(other_binary) = other_haproxy([3, 1]) else {
        return;
    };
    let fleet = Fleet::builder().settings(move |settings| {
        if settings.id == "n3" {
            settings
                .haproxy_lines
                .push(format!("binary = {other_binary:?}"));
        }
    });
    let fleet = fleet.start();
    let first_revision = fleet.apply_and_wait(1, &fleet.spec("first"));
    let spec_with = |line: &str| {
        let lines = format!("    raw:\n      - {line}\n");
        fleet.spec("second").replacen("    raw:\n", &lines, 1)
    };
    let file = fleet
        .scratch()
        .file("new.yaml", &spec_with("http-request pause 1ms"));
    let check = ["spec", "check", file.to_str().expect("a UTF-8 path")];
    // `spec check` fails on node 1 and on node 3, but with different messages. The node with the older HAProxy rejects
    // `pause` locally. Only the node with the newer HAProxy reports that a peer "rejects the spec".
    let rejections = [1, 3].map(|number| {
        fleet
            .client_for(number)
            .run(&check)
            .expect_code(EXIT_INVALID)
    });
    let rejected_by_peer = rejections.iter().filter(|rejection| {
        let message = rejection
            .stderr
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        message.contains("rejects the spec: ") && message.contains("pause")
    });
    assert_eq!(
        rejected_by_peer.count(),
        1,
        "only one version should accept it: {rejections:?}"
    );
    let rejected = fleet
        .client()
        .apply(&spec_with("http-request pause 1ms"), &[]);
    rejected.expect_failure(EXIT_INVALID, &["pause"]);
    assert_eq!(fleet.spec_revision(1), first_revision);

    // If node 3 does not respond, no node can validate with its HAProxy version. The spec is applied with a warning.
    fleet.suspend_agent(3);
    let applied = fleet.client_for(1).apply(&fleet.spec("second"), &[]);
    expect_committed(&applied);
    applied.expect_stderr(&["n3", "did not validate the spec"]);
    fleet.resume_agent(3);
    fleet.wait_served("second");
}

/// Returns the stderr of `agent --check` and of starting the agent, with `binary` as the HAProxy binary.
fn startup_errors(binary: &str) -> [String; 2] {
    let line = format!("binary = {binary:?}");
    let fleet = Fleet::builder()
        .nodes(1)
        .settings(move |settings| settings.haproxy_lines.push(line.clone()))
        .prepare();
    let settings: &AgentSettings = fleet.node(1).settings();
    settings.write_config();
    let mut check = settings.command();
    check.arg("--check");
    let client = CliClient {
        namespace: Some(fleet.node(1).namespace()),
        ..fleet.client()
    };
    let checked = client.run_command(check);
    assert!(matches!(checked.code, Some(1 | 2)), "{checked}");
    let started = client.run_command(settings.command());
    assert!(matches!(started.code, Some(1 | 2)), "{started}");
    [checked.stderr, started.stderr]
}

/// Without `CAP_SYS_PTRACE`, the agent can read the namespace links of neither process.
#[test]
#[ignore = "needs root"]
fn agent_stops_its_own_stray_but_not_the_haproxy_of_a_container() {
    let fleet = Fleet::builder().nodes(1).settings(|settings| {
        let launcher = ["setpriv", "--bounding-set", "-sys_ptrace"];
        settings.launcher = launcher.map(str::to_owned).into();
    });
    let fleet = fleet.start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    let arguments = fleet.node(1).wait_single_haproxy().arguments();
    // Both processes have the command line of the agent's HAProxy, but their own files.
    let script = "mount -t tmpfs tmpfs \"$0\" && mkdir -p \"${4%/*}\" \"${6%/*}\" && \
        printf 'frontend f\\n timeout client 1s\\n bind :8099\\n' > \"$4\" && \"$@\" && exec sleep 600";
    let start = |flags: &[&str]| {
        let before = fleet.outside().processes();
        let mut command = std::process::Command::new("unshare");
        command.args(flags).args(["--mount", "sh", "-c", script]);
        command
            .arg(&fleet.node(1).settings().home)
            .args(&arguments[..6]);
        let child = fleet.outside().spawn(&mut command);
        let haproxy = wait_for("HAProxy starts", FLEET_TIMEOUT, || {
            let mut new = fleet.outside().processes();
            new.retain(|process| !before.contains(process));
            let has_started = new.iter().any(|process| process.program == "sleep");
            new.retain(|process| has_started && process.program == "haproxy");
            match new.as_slice() {
                [haproxy] => Ok(haproxy.clone()),
                other => Err(format!("{other:?}")),
            }
        });
        (child, haproxy)
    };
    fleet.kill_agent(1);
    let (container, in_container) = start(&["--pid", "--fork", "--kill-child"]);
    let (shell, stray) = start(&[]);

    fleet.restart_agent(1);
    wait_until("the stray exits", FLEET_TIMEOUT, || !stray.is_running());
    fleet.wait_formed();
    fleet.apply_and_wait(1, &fleet.spec("second"));
    fleet.node(1).wait_single_haproxy();
    assert!(in_container.is_running());
    for mut child in [container, shell] {
        child.kill().expect("the child should be killed");
        child.wait().expect("the child should exit");
    }
}

#[test]
#[ignore = "needs root"]
fn missing_haproxy_is_reported() {
    for stderr in startup_errors("/nowhere/haproxy") {
        assert!(stderr.contains("/nowhere/haproxy"), "{stderr}");
    }
}

#[test]
#[ignore = "needs root"]
fn unsupported_haproxy_version_is_reported() {
    let scratch = hafleet_tests::scratch::ScratchDir::new();
    let old_haproxy_stub = scratch.file(
        "haproxy",
        "#!/bin/sh\necho 'HAProxy version 2.2.9-2+deb11u6 2023/12/30'\n",
    );
    fs::set_permissions(&old_haproxy_stub, fs::Permissions::from_mode(0o755))
        .expect("script should be made executable");
    for stderr in startup_errors(&old_haproxy_stub.display().to_string()) {
        assert!(
            stderr.contains("2.2.9") && stderr.contains("2.4"),
            "{stderr}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn drop_syn_handover_is_hitless_and_leaves_no_rule() {
    let fleet = Fleet::builder().nodes(1).settings(use_drop_syn).start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    fleet.wait_served("first");
    assert!(
        wait_haproxy_up(&fleet, 1).handover.contains("drop-syn"),
        "{:?}",
        wait_haproxy_up(&fleet, 1)
    );
    let load = start_load(&fleet, 150);
    for marker in ["second", "third"] {
        fleet.apply_and_wait(1, &fleet.spec(marker));
        fleet.wait_served(marker);
    }
    let outcome = load.stop_expecting_no_errors();
    let rules = fleet
        .node(1)
        .namespace()
        .output(std::process::Command::new("iptables-save").arg("-c"));
    assert!(!rules.contains("DROP"), "{rules}");
    // A client retransmits a dropped SYN after about a second. Most requests must not suffer that delay.
    assert!(
        outcome.percentile(50.0) < Duration::from_millis(500),
        "{outcome}"
    );
}

/// HAProxy 3.4 renames a backend at runtime. With many servers, that takes long enough for the health monitor to poll.
#[test]
#[ignore = "needs root"]
fn renaming_a_backend_reports_no_outage() {
    let fleet = Fleet::builder().nodes(1).start();
    let server = |port| format!("{{name: s{port}, address: 192.0.2.1, port: {port}}}");
    let servers = Vec::from_iter((1..=500).map(server)).join(", ");
    for generation in 0..6 {
        let spec = format!(
            "version: 1
frontends: [{{name: web, binds: [{{port: 8080}}], routes: [{{host: a.test, backend: app{generation}}}], default_response: {{}}}}]
backends: [{{name: app{generation}, servers: [{servers}]}}]"
        );
        fleet.apply(1, &spec);
        hafleet_tests::deadline::repeat_for(Instant::now(), Duration::from_secs(2), || {
            let problems = fleet.status_of(1).expect("the agent responds").problems;
            let mut ids = problems.iter().map(|problem| &problem.id);
            assert!(
                !ids.any(|id| id.starts_with("backend-down")),
                "{problems:?}"
            );
        });
    }
}
