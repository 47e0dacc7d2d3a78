//! Tests `hafleet adopt` on unusual setups. The command brings a running HAProxy under the agent's control. It must
//! either succeed, or report the problem and its remedy before it changes anything.

use std::fs;
use std::path::Path;
use std::time::Instant;

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::site::{AgentUnit, Distribution, Site, SiteMachine};
use hafleet_tests::{wait_for, wait_until};

use crate::EXIT_REFUSED;

const CONFIG: &str = "/etc/haproxy/haproxy.cfg";
const HAPROXY_UNIT_FILE: &str = "/units/haproxy.service";
/// A bind followed by an ACL that refers to a file by a relative path.
const BIND_WITH_RELATIVE_PATH: &str =
    "\tbind :80\n\tacl blocked src -f lists/blocked.lst\n\thttp-request deny if blocked\n";
const MASTER_SOCKET: &str = "/run/haproxy-master.sock";

fn site2_state(machine: &SiteMachine) -> String {
    machine.server_state(&machine.hafleet_socket(CONFIG), "site2")
}

/// Waits until `hafleet status` reports the node's HAProxy as up. `up 2.` matches the state and the version, 2.x.
fn wait_haproxy_up(machine: &SiteMachine) {
    wait_for("status reports HAProxy as up", FLEET_TIMEOUT, || {
        let status = machine.hafleet(&["status"]);
        match status.code == Some(0) && status.text.contains(" up 2.") {
            true => Ok(()),
            false => Err(status.text),
        }
    });
}

/// Merges the adopted configuration into a spec and changes its timeouts, so that the agent rewrites haproxy.cfg.
fn merge_and_change_spec(machine: &SiteMachine) {
    machine
        .hafleet(&["adopt", "--merge", "--yes"])
        .expect_code(0);
    let spec = machine.hafleet(&["spec", "get"]).expect_code(0).text;
    let changed = spec.replace("50000", "40000");
    assert_ne!(spec, changed);
    machine.systemd.write("/root/spec.yaml", &changed);
    let applied = machine.hafleet(&["apply", "/root/spec.yaml", "--wait", "60s"]);
    applied.expect_code(0).expect_output(&["is applied on"]);
}

#[test]
#[ignore = "needs root"]
fn adoption_reads_maintenance_from_master_socket_tcp_socket_or_stats_page() {
    let site = Site::new();
    // Returns the standard configuration with the extra `global` lines, followed by the sections `rest`.
    let config_with = |global: &str, rest: &str| {
        format!(
            "global\n\tmaxconn 500\n{global}\n{}{rest}",
            Site::haproxy_config()
        )
    };
    let stats_page = "listen stats\n\tbind 127.0.0.1:9000\n\tstats uri /\n\tstats auth ada:pw\n\tstats admin if TRUE\n";
    let tcp_socket = "\tstats socket ipv4@127.0.0.1:9999 level admin\n";
    // Two shell commands that put `site2` into maintenance. The stats page needs the backend's ID (CSV column 28).
    let maint_via_page = "id=$(curl -sfu ada:pw 'localhost:9000/;csv' | awk -F, '$1 == \"site\" && $2 == \"site2\" {print $28}') && \
                   curl -su ada:pw -o /dev/null -d \"s=site2&action=maint&b=%23$id\" localhost:9000/";
    let maint_via_tcp = "exec 3<>/dev/tcp/127.0.0.1/9999 && echo 'set server site/site2 state maint' >&3 && cat <&3";
    let Some(machine) = site.boot_with_haproxy_and_agent_unit(
        1,
        Distribution::Debian,
        &[("haproxy/haproxy.cfg", &config_with("", ""))],
    ) else {
        return;
    };
    machine.hafleet(&["init", "--fleet", "shop"]).expect_code(0);

    // With Debian's systemd unit, `adopt` reads server states from the master socket. `@1` addresses the first worker.
    let response = machine.runtime_command(MASTER_SOCKET, "@1 set server site/site2 state maint");
    assert_eq!(response.trim(), "");
    let maint_preserved_message = "Server site/site2 is in maintenance; this state is preserved.";
    let states_kept_message =
        "HAProxy is still running on port 80; 2 of 2 servers kept their state.";
    let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    adopted.expect_output(&[maint_preserved_message, states_kept_message]);
    assert_eq!(site2_state(&machine), "MAINT");
    let undone = machine.hafleet(&["adopt", "--undo", "--yes"]);
    undone.expect_code(0);
    let stat = machine.runtime_command(MASTER_SOCKET, "@1 show stat");
    assert!(
        stat.contains("site,site2,") && stat.contains(",MAINT,"),
        "{stat}"
    );

    // Red Hat's unit has no master socket, so the state must come from the TCP socket or the stats page.
    machine.run("mkdir", &["-p", "/etc/haproxy/conf.d"]);
    machine
        .systemd
        .write(HAPROXY_UNIT_FILE, &Distribution::RedHat.unit());
    machine.systemd.systemctl_checked(&["daemon-reload"]);
    let assert_adoption_keeps_maint = |config: &str, maint_command: &str| {
        machine.systemd.write(CONFIG, config);
        machine
            .systemd
            .systemctl_checked(&["restart", "haproxy.service"]);
        site.wait_served(&machine);
        machine.run("bash", &["-c", maint_command]).expect_code(0);
        let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
        adopted.expect_output(&[maint_preserved_message, "HAProxy is still running"]);
        assert_eq!(site2_state(&machine), "MAINT", "{config}");
    };
    assert_adoption_keeps_maint(&config_with(tcp_socket, ""), maint_via_tcp);
    machine
        .hafleet(&["adopt", "--undo", "--yes"])
        .expect_code(0);
    assert_adoption_keeps_maint(&config_with("", stats_page), maint_via_page);

    // `hafleet server ready` returns the server to service, even before the configuration is merged into the spec.
    wait_haproxy_up(&machine);
    let ready = machine.hafleet(&["server", "ready", "site/site2", "--wait"]);
    ready
        .expect_code(0)
        .expect_output(&["site/site2 is back in service; stored by"]);
    wait_until("the server is up", FLEET_TIMEOUT, || {
        site2_state(&machine) == "UP"
    });
    machine
        .hafleet(&["adopt", "--merge", "--yes"])
        .expect_code(0);
    assert_eq!(site2_state(&machine), "UP");

    // `--undo` needs a socket to carry the maintenance state over. The original haproxy.cfg has only a stats page, so
    // the command prints a warning instead.
    machine
        .hafleet(&["server", "maint", "site/site2", "--yes", "--wait"])
        .expect_code(0);
    let undone = machine.hafleet(&["adopt", "--undo", "--yes"]);
    undone
        .expect_code(0)
        .expect_output(&["in maintenance or enabled at runtime: site/site2."]);

    // If no socket responds, the dry run warns that server states are unknown.
    let unix_socket = "\tstats socket /run/haproxy/admin.sock level admin\n";
    machine.systemd.write(CONFIG, &config_with(unix_socket, ""));
    machine
        .systemd
        .systemctl_checked(&["restart", "haproxy.service"]);
    site.wait_served(&machine);
    machine.run("rm", &["/run/haproxy/admin.sock"]);
    let dry_run = machine.hafleet(&["adopt", "--dry-run"]).expect_code(0);
    dry_run.expect_output(&["Server states are unknown"]);
}

#[test]
#[ignore = "needs root"]
fn init_without_systemd_explains_that_the_agent_is_not_running() {
    let site = Site::new();
    let Some(machine) = site.boot_with_services(1, &[]) else {
        return;
    };
    // Simulate a machine without systemd. Programs detect systemd by this directory (sd_booted(3)).
    machine
        .run("rm", &["-r", "/run/systemd/system"])
        .expect_code(0);
    machine.hafleet(&["init"]).expect_code(0).expect_output(&[
        "The agent is not running, because this machine does not run systemd",
        "To add a node once the agent runs",
    ]);
}

#[test]
#[ignore = "needs root"]
fn adopts_haproxy_started_by_an_init_script_under_load() {
    const SCRIPT: &str = "/etc/init.d/haproxy";
    if !Path::new(SCRIPT).exists() {
        eprintln!("skipped: {SCRIPT} does not exist");
        return;
    }
    let site = Site::new();
    let config = "global\n\tchroot /var/lib/haproxy\n\tstats socket /run/haproxy/admin.sock level admin\n\tuser haproxy\n\t\
                group haproxy\n\tdaemon\n\n"
        .to_owned()
        + &Site::haproxy_config();
    let files = [("haproxy/haproxy.cfg", config.as_str())];
    // `boot_with_services` installs files only together with a unit, so pass an empty unit.
    let Some(machine) = site.boot_with_services(1, &[("none.service", "", &files)]) else {
        return;
    };
    // Simulate a machine without systemd. Programs detect systemd by this directory (sd_booted(3)).
    machine
        .run("rm", &["-r", "/run/systemd/system"])
        .expect_code(0);
    machine.run(SCRIPT, &["start"]).expect_code(0);
    site.wait_served(&machine);
    machine.hafleet(&["init", "--fleet", "shop"]).expect_code(0);

    let load = site.start_load(&[&machine], 300);
    let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    adopted
        .expect_output(&["HAProxy is still running on port 80; 2 of 2 servers kept their state."]);
    load.stop_expecting_no_errors();

    // A manually started agent finds HAProxy in the desired state, and does not reload it.
    let serving_process = machine.haproxy_pid(&machine.hafleet_socket(CONFIG));
    let start = "setsid hafleet agent >/run/hafleet.log 2>&1 </dev/null & echo $!";
    let agent_pid = machine.run("sh", &["-c", start]).expect_code(0);
    wait_haproxy_up(&machine);
    assert_eq!(
        machine.haproxy_pid(&machine.hafleet_socket(CONFIG)),
        serving_process
    );
    merge_and_change_spec(&machine);
    // Without systemd, `--undo` cannot stop the agent, so the user must stop it first.
    let rejected = machine.hafleet(&["adopt", "--undo", "--yes"]);
    rejected
        .expect_code(EXIT_REFUSED)
        .expect_output(&["agent is running; stop and disable it first"]);
    let stop_agent = format!(
        "kill {0} && while kill -0 {0} 2>/dev/null; do sleep 0.1; done",
        agent_pid.text.trim()
    );
    machine.run("sh", &["-c", &stop_agent]).expect_code(0);
    machine
        .hafleet(&["adopt", "--undo", "--yes"])
        .expect_code(0);
    assert_eq!(machine.read(CONFIG), config);
    site.wait_served(&machine);
}

#[test]
#[ignore = "needs root"]
fn symlinked_config_survives_adoption_external_overwrite_and_undo() {
    const LINK_TARGET: &str = "/home/ada/lb/haproxy.cfg";
    let site = Site::new();
    let standard_config = Site::haproxy_config();
    let Some(machine) = site.boot_with_haproxy_and_agent_unit(
        1,
        Distribution::Debian,
        &[("haproxy/haproxy.cfg", &standard_config)],
    ) else {
        return;
    };
    let sections = standard_config.replace("\tbind :80\n", BIND_WITH_RELATIVE_PATH);
    // The second comment line is in Latin-1, to test a file that is not valid UTF-8.
    let head =
        b"# This file is managed by Puppet.\n# Gr\xf6\xdfe\nglobal\n\tdefault-path config\n\n";
    let original = [head.as_slice(), sections.as_bytes()].concat();
    machine
        .systemd
        .write("/etc/haproxy/lists/blocked.lst", "192.0.2.66\n");
    let target = machine.systemd.host_path(LINK_TARGET);
    fs::create_dir_all(target.parent().expect("path should have a parent"))
        .expect("directory should be created");
    fs::write(&target, &original).expect("config should be writable");
    machine
        .run("ln", &["-sf", LINK_TARGET, CONFIG])
        .expect_code(0);
    machine
        .systemd
        .systemctl_checked(&["restart", "haproxy.service"]);
    site.wait_served(&machine);
    let is_link = || {
        let link = machine.run("readlink", &[CONFIG]);
        link.text.trim() == LINK_TARGET
    };

    machine.hafleet(&["init", "--fleet", "shop"]).expect_code(0);
    let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    adopted.expect_output(&[
        "/etc/haproxy/haproxy.cfg is a symlink and will be preserved",
        "Puppet manages /home/ada/lb/haproxy.cfg, according to its header",
        "HAProxy is still running",
    ]);
    assert!(is_link());
    wait_haproxy_up(&machine);
    merge_and_change_spec(&machine);
    assert!(
        machine
            .read(LINK_TARGET)
            .starts_with("# Generated by hafleet")
    );

    // Simulate Puppet overwriting the file and reloading HAProxy. The agent must restore the generated file.
    fs::write(&target, &original).expect("config should be writable");
    machine
        .systemd
        .systemctl_checked(&["reload", "haproxy.service"]);
    let started = Instant::now();
    wait_for("the generated file is restored", FLEET_TIMEOUT, || {
        let status = machine.hafleet(&["status"]).text;
        // HAProxy must be reported as up throughout.
        assert!(
            status.contains(" up 2."),
            "after {:?}: {status}",
            started.elapsed()
        );
        match machine
            .read(LINK_TARGET)
            .starts_with("# Generated by hafleet")
        {
            true => Ok(()),
            false => Err(status),
        }
    });

    machine
        .hafleet(&["adopt", "--undo", "--yes"])
        .expect_code(0);
    assert!(is_link());
    assert_eq!(
        fs::read(&target).expect("config should be readable"),
        original
    );
    site.wait_served(&machine);
}

#[test]
#[ignore = "needs root"]
fn adopts_a_config_directory_and_a_non_root_unit() {
    let site = Site::new();
    let unit = "[Unit]\nDefaultDependencies=no\n[Service]\nType=notify\nUser=haproxy\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n\
                WorkingDirectory=/etc/haproxy\nExecStart=/usr/sbin/haproxy -Ws -f conf.d\nExecReload=/bin/kill -USR2 $MAINPID\nKillMode=mixed\n\
                SuccessExitStatus=143\n";
    let standard_config = Site::haproxy_config();
    let (defaults, sections) = standard_config.split_at(
        standard_config
            .find("frontend")
            .expect("config should have a frontend"),
    );
    // The ACL file's path is relative to the unit's `WorkingDirectory`.
    let sections = sections.replace("\tbind :80\n", BIND_WITH_RELATIVE_PATH);
    let files = [
        ("haproxy/conf.d/10-defaults.cfg", defaults),
        ("haproxy/conf.d/20-site.cfg", &sections),
        ("haproxy/lists/blocked.lst", "192.0.2.66\n"),
    ];
    let agent_unit = AgentUnit::new(&std::collections::BTreeMap::new());
    let (agent_files, haproxy_service) = (
        agent_unit.files(),
        ("haproxy.service", unit, files.as_slice()),
    );
    let Some(machine) =
        site.boot_with_services(1, &[haproxy_service, agent_unit.service(&agent_files)])
    else {
        return;
    };
    machine
        .systemd
        .systemctl_checked(&["start", "haproxy.service"]);
    site.wait_served(&machine);
    machine.hafleet(&["init", "--fleet", "shop"]).expect_code(0);

    // HAProxy's user cannot write to `/var/lib/haproxy`, so `adopt` fails. Run the remedy that it prints, and retry.
    let remedy = "chown haproxy /var/lib/haproxy";
    let rejected = machine
        .hafleet(&["adopt", "--yes"])
        .expect_code(EXIT_REFUSED);
    rejected.expect_output(&[
        "HAProxy runs as haproxy, but /var/lib/haproxy belongs to root",
        remedy,
    ]);
    machine.run("sh", &["-c", remedy]).expect_code(0);
    let load = site.start_load(&[&machine], 300);
    let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    adopted.expect_output(&[
        "HAProxy loads every *.cfg in /etc/haproxy/conf.d",
        "HAProxy is still running on port 80",
    ]);
    wait_haproxy_up(&machine);
    merge_and_change_spec(&machine);

    // Apply an imported spec, to check that HAProxy's non-root user can read the files that the agent then writes.
    let import = "cat /etc/haproxy/conf.d/*.before-hafleet > /root/own.cfg && hafleet spec import /root/own.cfg > /root/spec.yaml";
    machine.run("sh", &["-c", import]).expect_code(0);
    let applied = machine.hafleet(&["apply", "/root/spec.yaml", "--wait", "60s"]);
    applied.expect_code(0).expect_output(&["is applied on"]);
    machine
        .hafleet(&["adopt", "--undo", "--yes"])
        .expect_code(0);
    load.stop_expecting_no_errors();
    for (path, text) in files {
        assert_eq!(machine.read(&format!("/etc/{path}")), text);
    }
}
