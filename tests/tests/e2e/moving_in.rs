//! `hafleet adopt` where people have it otherwise than distributions do: each HAProxy is taken over, or it is said beforehand what
//! would happen and what helps. The agent runs under the delivered unit.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use hafleet_tests::existing::{AgentsUnit, Existing, Site, Way};
use hafleet_tests::{wait_for, wait_until};

const PATIENCE: Duration = Duration::from_secs(30);
const CONFIG: &str = "/etc/haproxy/haproxy.cfg";
const UNIT: &str = "/units/haproxy.service";
/// A bind with a file that belongs to it.
const RELATIVE: &str =
    "\tbind :80\n\tacl blocked src -f lists/blocked.lst\n\thttp-request deny if blocked\n";
const MASTER: &str = "/run/haproxy-master.sock";

/// What HAProxy does with the server `site2`, as it says on hafleet's socket.
fn state(machine: &Existing) -> String {
    machine.server_state(&machine.own_socket(CONFIG), "site2")
}

/// Waits until the fleet has seen the node's HAProxy serve.
fn wait_up(machine: &Existing) {
    wait_for("status reports HAProxy as up", PATIENCE, || {
        let status = machine.hafleet(&["status"]);
        match status.code == Some(0) && status.text.contains(" up 2.") {
            true => Ok(()),
            false => Err(status.text),
        }
    });
}

/// Makes one spec of what the fleet has, and changes it: the agent writes HAProxy's file.
fn change(machine: &Existing) {
    machine
        .hafleet(&["adopt", "--merge", "--yes"])
        .expect_code(0);
    let spec = machine.hafleet(&["spec", "get"]).expect_code(0).text;
    let changed = spec.replace("50000", "40000");
    assert_ne!(spec, changed);
    machine.systemd.write("/root/spec.yaml", &changed);
    let applied = machine.hafleet(&["apply", "/root/spec.yaml", "--wait", "20s"]);
    applied.expect_code(0).expect(&["runs on"]);
}

#[test]
#[ignore = "needs root"]
fn a_server_stays_in_maintenance_however_it_can_be_learned() {
    let site = Site::new();
    let with = |global: &str, rest: &str| {
        format!("global\n\tmaxconn 500\n{global}\n{}{rest}", Site::serving())
    };
    let page = "listen stats\n\tbind 127.0.0.1:9000\n\tstats uri /\n\tstats auth ada:pw\n\tstats admin if TRUE\n";
    let tcp = "\tstats socket ipv4@127.0.0.1:9999 level admin\n";
    let on_page = "id=$(curl -sfu ada:pw 'localhost:9000/;csv' | awk -F, '$1 == \"site\" && $2 == \"site2\" {print $28}') && \
                   curl -su ada:pw -o /dev/null -d \"s=site2&action=maint&b=%23$id\" localhost:9000/";
    let on_tcp = "exec 3<>/dev/tcp/127.0.0.1/9999 && echo 'set server site/site2 state maint' >&3 && cat <&3";
    let Some(machine) =
        site.packaged_machine(1, Way::Debian, &[("haproxy/haproxy.cfg", &with("", ""))])
    else {
        return;
    };
    machine.hafleet(&["init", "--fleet", "shop"]).expect_code(0);

    // Its master is asked, by the socket of Debian's unit.
    let told = machine.tell(MASTER, "@1 set server site/site2 state maint");
    assert_eq!(told.trim(), "");
    let stays = "Server site/site2 is in maintenance, and stays so.";
    let as_before = "HAProxy serves as before on port 80; 2 of 2 servers are as they were.";
    let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    adopted.expect(&[stays, as_before]);
    assert_eq!(state(&machine), "MAINT");
    let undone = machine.hafleet(&["adopt", "--undo", "--yes"]);
    undone.expect_code(0);
    let stat = machine.tell(MASTER, "@1 show stat");
    assert!(
        stat.contains("site,site2,") && stat.contains(",MAINT,"),
        "{stat}"
    );

    machine.run("mkdir", &["-p", "/etc/haproxy/conf.d"]);
    machine.systemd.write(UNIT, &Way::RedHat.unit());
    machine.systemd.order(&["daemon-reload"]);
    for (text, out) in [(with(tcp, ""), on_tcp), (with("", page), on_page)] {
        machine.systemd.write(CONFIG, &text);
        machine.systemd.order(&["restart", "haproxy.service"]);
        site.wait_served(&machine);
        machine.run("bash", &["-c", out]).expect_code(0);
        let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
        adopted.expect(&[stays, "HAProxy serves as before"]);
        assert_eq!(state(&machine), "MAINT", "{text}");
        if out == on_tcp {
            machine
                .hafleet(&["adopt", "--undo", "--yes"])
                .expect_code(0);
        }
    }

    // Whoever says through hafleet that it is back has it back, also while the node has a configuration of its own.
    wait_up(&machine);
    let ready = machine.hafleet(&["server", "ready", "site/site2", "--wait"]);
    ready
        .expect_code(0)
        .expect(&["site/site2 is back in service;"]);
    wait_until("the server is up", PATIENCE, || state(&machine) == "UP");
    machine
        .hafleet(&["adopt", "--merge", "--yes"])
        .expect_code(0);
    assert_eq!(state(&machine), "UP");

    // HAProxy's own file leaves no way to say it.
    machine
        .hafleet(&["server", "maint", "site/site2", "--yes", "--wait"])
        .expect_code(0);
    let undone = machine.hafleet(&["adopt", "--undo", "--yes"]);
    undone
        .expect_code(0)
        .expect(&["Out of service now: site/site2."]);

    // Where nobody answers, that is said first.
    let closed = "\tstats socket /run/haproxy/admin.sock level admin\n";
    machine.systemd.write(CONFIG, &with(closed, ""));
    machine.systemd.order(&["restart", "haproxy.service"]);
    site.wait_served(&machine);
    machine.run("rm", &["/run/haproxy/admin.sock"]);
    let looked = machine.hafleet(&["adopt", "--dry-run"]).expect_code(0);
    looked.expect(&["does not say in which state its servers are"]);
}

#[test]
#[ignore = "needs root"]
fn an_init_scripts_haproxy_is_taken_over_under_load() {
    const SCRIPT: &str = "/etc/init.d/haproxy";
    if !Path::new(SCRIPT).exists() {
        eprintln!("skipped: {SCRIPT} does not exist");
        return;
    }
    let site = Site::new();
    let text = "global\n\tchroot /var/lib/haproxy\n\tstats socket /run/haproxy/admin.sock level admin\n\tuser haproxy\n\t\
                group haproxy\n\tdaemon\n\n"
        .to_owned()
        + &Site::serving();
    let files = [("haproxy/haproxy.cfg", text.as_str())];
    let Some(machine) = site.bare_machine(1, &[("none.service", "", &files)]) else {
        return;
    };
    // By this programs know that systemd runs a machine (sd_booted(3)).
    machine
        .run("rm", &["-r", "/run/systemd/system"])
        .expect_code(0);
    machine.run(SCRIPT, &["start"]).expect_code(0);
    site.wait_served(&machine);
    machine.hafleet(&["init", "--fleet", "shop"]).expect_code(0);

    let load = site.load(&[&machine], 300);
    let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    adopted.expect(&["HAProxy serves as before on port 80; 2 of 2 servers are as they were."]);
    load.stop_whole();

    // The agent, which somebody has started, finds it as it would leave it.
    let serving = machine.serving_process(&machine.own_socket(CONFIG));
    let start = "setsid hafleet agent >/run/hafleet.log 2>&1 </dev/null & echo $!";
    let agent = machine.run("sh", &["-c", start]).expect_code(0);
    wait_up(&machine);
    assert_eq!(
        machine.serving_process(&machine.own_socket(CONFIG)),
        serving
    );
    change(&machine);
    let refused = machine.hafleet(&["adopt", "--undo", "--yes"]);
    refused
        .expect_code(3)
        .expect(&["agent runs here: stop it first"]);
    let end = format!(
        "kill {0} && while kill -0 {0} 2>/dev/null; do sleep 0.1; done",
        agent.text.trim()
    );
    machine.run("sh", &["-c", &end]).expect_code(0);
    machine
        .hafleet(&["adopt", "--undo", "--yes"])
        .expect_code(0);
    assert_eq!(machine.read(CONFIG), text);
    site.wait_served(&machine);
}

#[test]
#[ignore = "needs root"]
fn a_link_to_a_managed_file_with_relative_names_stays_one() {
    const THERE: &str = "/home/ada/lb/haproxy.cfg";
    let site = Site::new();
    let serving = Site::serving();
    let Some(machine) = site.packaged_machine(1, Way::Debian, &[("haproxy/haproxy.cfg", &serving)])
    else {
        return;
    };
    let own = serving.replace("\tbind :80\n", RELATIVE);
    let head =
        b"# This file is managed by Puppet.\n# Gr\xf6\xdfe\nglobal\n\tdefault-path config\n\n";
    let own = [head.as_slice(), own.as_bytes()].concat();
    machine
        .systemd
        .write("/etc/haproxy/lists/blocked.lst", "192.0.2.66\n");
    let there = machine.systemd.file(THERE);
    fs::create_dir_all(there.parent().expect("a directory")).expect("a directory");
    fs::write(&there, &own).expect("a file");
    machine.run("ln", &["-sf", THERE, CONFIG]).expect_code(0);
    machine.systemd.order(&["restart", "haproxy.service"]);
    site.wait_served(&machine);
    let is_link = || {
        let leads = machine.run("readlink", &[CONFIG]);
        leads.text.trim() == THERE
    };

    machine.hafleet(&["init", "--fleet", "shop"]).expect_code(0);
    let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    adopted.expect(&[
        "/etc/haproxy/haproxy.cfg is a link, and stays one",
        "Puppet writes /home/ada/lb/haproxy.cfg, as its first lines say",
        "HAProxy serves as before",
    ]);
    assert!(is_link());
    wait_up(&machine);
    change(&machine);
    assert!(machine.read(THERE).starts_with("# Generated by hafleet"));

    // Puppet comes by. HAProxy serves what it wrote, until hafleet's own is there again.
    fs::write(&there, &own).expect("a file");
    machine.systemd.order(&["reload", "haproxy.service"]);
    let begun = Instant::now();
    wait_for("the generated file is restored", PATIENCE, || {
        let status = machine.hafleet(&["status"]).text;
        assert!(
            status.contains(" up 2."),
            "after {:?}: {status}",
            begun.elapsed()
        );
        match machine.read(THERE).starts_with("# Generated by hafleet") {
            true => Ok(()),
            false => Err(status),
        }
    });

    machine
        .hafleet(&["adopt", "--undo", "--yes"])
        .expect_code(0);
    assert!(is_link());
    assert_eq!(fs::read(&there).expect("a file"), own);
    site.wait_served(&machine);
}

#[test]
#[ignore = "needs root"]
fn a_directory_of_files_and_a_unit_with_a_user_are_taken_over() {
    let site = Site::new();
    let unit = "[Unit]\nDefaultDependencies=no\n[Service]\nType=notify\nUser=haproxy\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n\
                WorkingDirectory=/etc/haproxy\nExecStart=/usr/sbin/haproxy -Ws -f conf.d\nExecReload=/bin/kill -USR2 $MAINPID\nKillMode=mixed\n\
                SuccessExitStatus=143\n";
    let serving = Site::serving();
    let (defaults, sections) = serving.split_at(serving.find("frontend").expect("a frontend"));
    // A name that begins where HAProxy is started.
    let sections = sections.replace("\tbind :80\n", RELATIVE);
    let files = [
        ("haproxy/conf.d/10-defaults.cfg", defaults),
        ("haproxy/conf.d/20-site.cfg", &sections),
        ("haproxy/lists/blocked.lst", "192.0.2.66\n"),
    ];
    let agents = AgentsUnit::new(&std::collections::BTreeMap::new());
    let (own, haproxys) = (agents.files(), ("haproxy.service", unit, files.as_slice()));
    let Some(machine) = site.bare_machine(1, &[haproxys, agents.service(&own)]) else {
        return;
    };
    machine.systemd.order(&["start", "haproxy.service"]);
    site.wait_served(&machine);
    machine.hafleet(&["init", "--fleet", "shop"]).expect_code(0);

    let remedy = "chown haproxy /var/lib/haproxy";
    let refused = machine.hafleet(&["adopt", "--yes"]).expect_code(3);
    refused.expect(&[
        "it runs as haproxy, and /var/lib/haproxy belongs to root",
        remedy,
    ]);
    machine.run("sh", &["-c", remedy]).expect_code(0);
    let load = site.load(&[&machine], 300);
    let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    adopted.expect(&[
        "HAProxy reads each *.cfg in /etc/haproxy/conf.d",
        "HAProxy serves as before on port 80",
    ]);
    wait_up(&machine);
    change(&machine);

    // What the agent puts beside the configuration, HAProxy can read.
    let import = "cat /etc/haproxy/conf.d/*.before-hafleet > /root/own.cfg && hafleet spec import /root/own.cfg > /root/spec.yaml";
    machine.run("sh", &["-c", import]).expect_code(0);
    let applied = machine.hafleet(&["apply", "/root/spec.yaml", "--wait", "20s"]);
    applied.expect_code(0).expect(&["runs on"]);
    machine
        .hafleet(&["adopt", "--undo", "--yes"])
        .expect_code(0);
    load.stop_whole();
    for (path, text) in files {
        assert_eq!(machine.read(&format!("/etc/{path}")), text);
    }
}
