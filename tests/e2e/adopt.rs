//! `hafleet adopt` brings a running HAProxy under the agent's control, and `adopt --undo` reverts that. These tests run
//! both commands under load, on Debian, on Red Hat and in a container.
//!
//! A [`Site`] is a network with two backend servers. Its `boot_*` methods return `None` if the host cannot boot
//! systemd, and the test is then skipped.
//!
//! The site's HAProxy configuration has timeouts of 50000 ms. Tests replace that number to make a harmless change. The
//! load is 300 requests per second.

use std::collections::BTreeMap;
use std::fs;

use hafleet_tests::certificate::TestCertificate;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::scratch::ScratchDir;
use hafleet_tests::site::{AgentUnit, Distribution, Site, SiteMachine};
use hafleet_tests::{host, wait_for, wait_until};

use crate::{EXIT_FAILED, EXIT_INVALID, EXIT_REFUSED};

const CONFIG: &str = "/etc/haproxy/haproxy.cfg";

const DEBIAN_GLOBAL: &str = "global\n\tlog /dev/log\tlocal0\n\tchroot /var/lib/haproxy\n\t\
                      stats socket /run/haproxy/admin.sock mode 660 level admin\n\tstats timeout 30s\n\tuser haproxy\n\t\
                      group haproxy\n\tdaemon\n\n";
const ADMIN_SOCKET: &str = "/run/haproxy/admin.sock";

/// Creates a fleet on `machine`, and checks that the agent stays stopped because HAProxy is not adopted yet.
fn init_fleet(machine: &SiteMachine) {
    let output = machine.hafleet(&["init", "--fleet", "shop"]).expect_code(0);
    output.expect_output(&[
        "node lb1 in fleet shop",
        "haproxy.service is already running here",
        "hafleet adopt",
    ]);
    assert_eq!(
        machine.systemd.property("hafleet.service", "ActiveState"),
        "inactive"
    );
}

#[test]
#[ignore = "needs root"]
fn debian_haproxy_is_adopted_and_restored_under_load() {
    let site = Site::new();
    // Quote the section names, as some configuration management tools do.
    let sections = Site::haproxy_config()
        .replace("frontend web", "frontend \"web\"")
        .replace("backend site", "backend \"site\"");
    let text = DEBIAN_GLOBAL.to_owned() + &sections;
    let Some(machine) =
        site.boot_with_haproxy(1, Distribution::Debian, &[("haproxy/haproxy.cfg", &text)])
    else {
        return;
    };
    // Before `init`, the machine can neither adopt HAProxy nor issue certificates.
    let rejected = machine
        .hafleet(&["adopt", "--yes"])
        .expect_code(EXIT_REFUSED);
    rejected.expect_output(&["not part of a fleet yet", "hafleet init --join"]);
    let issue_certificate = "cd /root && hafleet pki issue --person eve --out eve";
    let without_ca = machine
        .run("sh", &["-c", issue_certificate])
        .expect_code(EXIT_INVALID);
    without_ca.expect_output(&["./pki", "/etc/hafleet/authority", "--authority"]);
    // `init` rejects a binary in a world-writable directory, because the service would run it as root.
    let init_from_tmp = "cp /usr/local/bin/hafleet /tmp && /tmp/hafleet init --fleet shop";
    let rejected = machine
        .run("sh", &["-c", init_from_tmp])
        .expect_code(EXIT_INVALID);
    rejected.expect_output(&["/tmp is writable by other users", "/usr/local/bin/hafleet"]);
    init_fleet(&machine);
    machine.run("sh", &["-c", issue_certificate]).expect_code(0);

    // `adopt` rejects a file with edits that HAProxy has not loaded yet.
    machine
        .systemd
        .write(CONFIG, &text.replace("50000", "40000"));
    let rejected = machine
        .hafleet(&["adopt", "--yes"])
        .expect_code(EXIT_REFUSED);
    rejected.expect_output(&[
        "Nothing was changed",
        "modified after HAProxy last loaded it",
        "systemctl reload haproxy.service",
    ]);
    machine.systemd.write(CONFIG, &text);
    let pid_before_reload = machine.haproxy_pid(ADMIN_SOCKET);
    machine
        .systemd
        .systemctl_checked(&["reload", "haproxy.service"]);
    wait_until("HAProxy has reloaded the file", FLEET_TIMEOUT, || {
        machine.haproxy_pid(ADMIN_SOCKET) != pid_before_reload
    });

    // Put a server into maintenance at runtime. This state must survive the adoption and its reversal.
    assert_eq!(
        machine
            .runtime_command(ADMIN_SOCKET, "set server site/site2 state maint")
            .trim(),
        ""
    );
    // Any user can start a program named `haproxy`. `adopt` must skip a process whose executable is untrusted.
    let start_impostor =
        "cp /bin/sleep /tmp/haproxy && { setsid /tmp/haproxy 600 >/dev/null 2>&1 & echo $!; }";
    let impostor = machine.run("sh", &["-c", start_impostor]).expect_code(0);
    let rejected = machine.hafleet(&["adopt", "--dry-run", "--pid", impostor.text.trim()]);
    rejected
        .expect_code(EXIT_REFUSED)
        .expect_output(&["was skipped", "/tmp is writable by users other than root"]);
    let dry_run = machine.hafleet(&["adopt", "--dry-run"]).expect_code(0);
    dry_run.expect_output(&[
        "was skipped: its executable is /tmp/haproxy",
        "haproxy.service is running on port 80: HAProxy 2.",
        "stats socket /var/lib/haproxy/haproxy-1.sock",
        "option idle-close-on-response",
        "Server site/site2 is in maintenance; this state is preserved.",
        "`hafleet block add` has no effect until",
        "http-request deny if { \"src,map_ip(",
        "Nothing was changed",
    ]);
    assert_eq!(machine.read(CONFIG), text);

    let load = site.start_load(&[&machine], 300);
    let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    eprintln!("{}took {:?}", adopted.text, adopted.elapsed);
    adopted.expect_output(&[
        "HAProxy is still running on port 80; 2 of 2 servers kept their state.",
        "hafleet adopt --undo",
    ]);
    load.stop_expecting_no_errors();
    assert_eq!(machine.server_state(ADMIN_SOCKET, "site2"), "MAINT");
    assert_eq!(machine.read(&format!("{CONFIG}.before-hafleet")), text);
    assert!(machine.read(CONFIG).contains("haproxy-1.sock"));

    // The agent starts without reloading HAProxy. In the status, "up 2." means that HAProxy 2.x is up.
    let adopted_pid = machine.haproxy_pid(ADMIN_SOCKET);
    wait_for("the fleet reports HAProxy as up", FLEET_TIMEOUT, || {
        let status = machine.hafleet(&["status"]);
        match status.code == Some(0) && status.text.contains("up 2.") {
            true => Ok(()),
            false => Err(status.text),
        }
    });
    assert_eq!(machine.haproxy_pid(ADMIN_SOCKET), adopted_pid);
    // The CLI must work without `HOME`, which a service or a cron job may lack.
    let without_home = "env -i PATH=$PATH hafleet certificate list";
    machine.run("sh", &["-c", without_home]).expect_code(0);
    machine
        .hafleet(&["adopt"])
        .expect_code(EXIT_REFUSED)
        .expect_output(&["was already adopted on", "--undo"]);

    // `--merge` makes the adopted configuration the fleet's spec. Commands such as `server ready` work with that spec.
    let merged = machine
        .hafleet(&["adopt", "--merge", "--yes"])
        .expect_code(0);
    merged.expect_output(&["is now the fleet's spec", "No reload was needed"]);
    assert_eq!(machine.haproxy_pid(ADMIN_SOCKET), adopted_pid);
    let ready = machine.hafleet(&["server", "ready", "site/site1"]);
    ready
        .expect_code(0)
        .expect_output(&["is back in service; no change was needed"]);
    // `server add` fails, because the spec is still raw `haproxy.cfg` text. `spec import` would have to convert it.
    let added = machine.hafleet(&["server", "add", "site/site3", "192.0.2.3:80"]);
    added
        .expect_code(EXIT_INVALID)
        .expect_output(&["hafleet spec import"]);

    // `--undo` restores the original configuration and stops the agent.
    let load = site.start_load(&[&machine], 300);
    let undone = machine
        .hafleet(&["adopt", "--undo", "--yes"])
        .expect_code(0);
    assert!(!undone.text.contains("maxconn"), "{}", undone.text);
    undone.expect_output(&[
        "will be restored from the backup",
        "with its original configuration",
        "hafleet node remove lb1",
    ]);
    load.stop_expecting_no_errors();
    assert_eq!(machine.read(CONFIG), text);
    assert_eq!(
        machine.read(&format!("{CONFIG}.before-hafleet")),
        text,
        "the backup is kept"
    );
    assert_eq!(machine.server_state(ADMIN_SOCKET, "site2"), "MAINT");
    assert_eq!(
        machine.systemd.property("hafleet.service", "ActiveState"),
        "inactive"
    );
    // HAProxy can be adopted again.
    machine.hafleet(&["adopt", "--yes"]).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn red_hat_haproxy_with_several_config_files_is_adopted_under_load() {
    let site = Site::new();
    let global = "global\n    log 127.0.0.1 local2\n    chroot /var/lib/haproxy\n    pidfile /run/haproxy.pid\n    user haproxy\n    \
                  group haproxy\n    daemon\n    stats socket /var/lib/haproxy/stats\n\n";
    let config = Site::haproxy_config();
    let (defaults, sections) = config.split_at(
        config
            .find("frontend")
            .expect("config should have a frontend"),
    );
    // The second file uses an environment variable of the service and a certificate file.
    let sections = sections.replace(":8001", ":\"$SITE_PORT\"");
    let tls = "\tbind :80\n\tbind :443 ssl crt /etc/haproxy/shop.pem\n";
    let sections = sections.replace("\tbind :80\n", tls);
    let main_config = format!("{global}{defaults}");
    let scratch = ScratchDir::new();
    let certificate =
        TestCertificate::generate(scratch.directory("tls"), "shop.example", "ec:prime256v1");
    let files = [
        ("haproxy/haproxy.cfg", main_config.as_str()),
        ("haproxy/conf.d/shop.cfg", &sections),
        ("haproxy/shop.pem", &certificate.pem()),
        ("sysconfig/haproxy", "SITE_PORT=8001\n"),
    ];
    let Some(machine) = site.boot_with_haproxy_and_agent_unit(1, Distribution::RedHat, &files)
    else {
        return;
    };
    // Change the owners of two files. The agent then needs Linux capabilities to read the files and to preserve their
    // owners.
    let change_owners = "chown root:haproxy /etc/haproxy/haproxy.cfg && chmod 640 /etc/haproxy/haproxy.cfg && \
                  chown daemon /etc/haproxy/shop.pem && chmod 600 /etc/haproxy/shop.pem";
    machine.run("sh", &["-c", change_owners]).expect_code(0);
    init_fleet(&machine);
    let load = site.start_load(&[&machine], 300);
    let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    eprintln!("{}took {:?}", adopted.text, adopted.elapsed);
    adopted.expect_output(&[
        "haproxy.cfg and /etc/haproxy/conf.d/shop.cfg",
        "2 of 2 servers kept their state.",
    ]);
    load.stop_expecting_no_errors();
    assert!(machine.read(CONFIG).contains("backend site"));
    let shop_config_path = "/etc/haproxy/conf.d/shop.cfg";
    assert!(!machine.systemd.host_path(shop_config_path).exists());
    assert_eq!(
        machine.read(&format!("{shop_config_path}.before-hafleet")),
        sections
    );

    // A spec change reaches the node, and the environment variable of the service still expands.
    machine
        .hafleet(&["adopt", "--merge", "--yes"])
        .expect_code(0);
    let spec = machine.hafleet(&["spec", "get"]).expect_code(0).text;
    machine
        .systemd
        .write("/root/spec.yaml", &spec.replace("50000", "40000"));
    let load = site.start_load(&[&machine], 300);
    let applied = machine.hafleet(&["apply", "/root/spec.yaml", "--wait", "60s"]);
    applied.expect_code(0).expect_output(&["is applied on"]);
    load.stop_expecting_no_errors();
    let owner = machine.run("stat", &["-c", "%U:%G %a", CONFIG]);
    assert_eq!(owner.text.trim(), "root:haproxy 640");
    assert_upgrade_grants_capabilities(&machine, &spec);

    // `--undo` restores both configuration files, and prints the changes that it discards. One of these changes is the
    // timeout of 30000 ms, which `assert_upgrade_grants_capabilities` applied.
    machine
        .hafleet(&["adopt", "--undo", "--yes"])
        .expect_code(0)
        .expect_output(&["timeout client 30000"]);
    assert_eq!(
        (machine.read(CONFIG), machine.read(shop_config_path)),
        (main_config, sections)
    );
    site.wait_served(&machine);
}

/// Checks that a package upgrade gives the agent the Linux capabilities that an old version of `adopt` did not grant.
///
/// This installs the old version's systemd drop-in, and changes the timeouts in `spec` to 30000 ms. Applying that spec
/// must fail before the upgrade, and succeed afterwards.
fn assert_upgrade_grants_capabilities(machine: &SiteMachine, spec: &str) {
    const DROP_IN: &str = "/etc/systemd/system/hafleet.service.d/adopted.conf";
    let old_drop_in = "[Service]\nUser=root\nGroup=root\n\
               CapabilityBoundingSet=CAP_SYS_PTRACE CAP_DAC_OVERRIDE CAP_DAC_READ_SEARCH CAP_CHOWN CAP_FOWNER CAP_KILL\n\
               ReadWritePaths=/etc/haproxy /var/lib/haproxy\n\
               UnsetEnvironment=HAFLEET_AGENT_HAPROXY__RUNTIME_DIR HAFLEET_AGENT_HAPROXY__SECRETS_DIR\n";
    let restart = || {
        machine.systemd.systemctl_checked(&["daemon-reload"]);
        machine
            .systemd
            .systemctl_checked(&["restart", "hafleet.service"]);
        wait_for("the agent has restarted", FLEET_TIMEOUT, || {
            let status = machine.hafleet(&["status"]);
            match status.code == Some(0) && status.text.contains(" up 2.") {
                true => Ok(()),
                false => Err(status.text),
            }
        });
    };
    machine
        .systemd
        .write("/root/spec.yaml", &spec.replace("50000", "30000"));
    let apply = || machine.hafleet(&["apply", "/root/spec.yaml", "--wait", "60s"]);
    machine.systemd.write(DROP_IN, old_drop_in);
    restart();
    assert_ne!(
        apply().code,
        Some(0),
        "the agent should lack the capabilities before the upgrade"
    );

    let packaging = host::repository_root().join("deploy/debian");
    for (file, destination) in [
        ("postinst", "/root/postinst"),
        ("hafleet.sysusers", "/etc/sysusers.d/hafleet.conf"),
    ] {
        let text =
            fs::read_to_string(packaging.join(file)).expect("packaging file should be readable");
        machine.systemd.write(destination, &text);
    }
    // Run the package's install script twice. The second run must not add the capabilities again.
    for _ in 0..2 {
        let args = ["/root/postinst", "configure", "0.2.0"];
        machine.run("sh", &args).expect_code(0);
    }
    assert_eq!(machine.read(DROP_IN).matches("CAP_SETUID").count(), 1);
    restart();
    apply().expect_code(0).expect_output(&["is applied on"]);
}

/// Imitates the official HAProxy image. HAProxy runs as PID 1 and starts as an unprivileged user, with private mounts,
/// a read-only configuration and no runtime socket.
const CONTAINER_SCRIPT: &str = "exec unshare --mount --pid --fork --kill-child --mount-proc sh -c '\
    mount -t tmpfs tmpfs /usr/local/etc && mkdir /usr/local/etc/haproxy && \
    mount --bind /etc/proxy /usr/local/etc/haproxy && mount -o remount,bind,ro /usr/local/etc/haproxy && \
    mount -t tmpfs -o uid=99,gid=99,mode=755 tmpfs /var/lib/haproxy && \
    exec setpriv --reuid 99 --regid 99 --clear-groups haproxy -W -db -f /usr/local/etc/haproxy/haproxy.cfg'\n";

#[test]
#[ignore = "needs root"]
fn containerized_haproxy_is_adopted_under_load() {
    let site = Site::new();
    let text = format!("global\n    maxconn 4000\n\n{}", Site::haproxy_config());
    let unit = "[Service]\nExecStart=/bin/sh /etc/proxy.sh\nRestart=always\n";
    let files = [
        ("proxy/haproxy.cfg", text.as_str()),
        ("proxy.sh", CONTAINER_SCRIPT),
    ];
    let agent_unit = AgentUnit::new(&BTreeMap::new());
    let agent_files = agent_unit.files();
    let services = [
        ("proxy.service", unit, files.as_slice()),
        agent_unit.service(&agent_files),
    ];
    let Some(machine) = site.boot_with_services(1, &services) else {
        return;
    };
    let allow_low_ports = "net.ipv4.ip_unprivileged_port_start=0";
    machine
        .run("sysctl", &["-w", allow_low_ports])
        .expect_code(0);
    machine
        .systemd
        .systemctl_checked(&["start", "proxy.service"]);
    site.wait_served(&machine);
    machine.hafleet(&["init", "--fleet", "shop"]).expect_code(0);

    let load = site.start_load(&[&machine], 300);
    let adopted = machine.hafleet(&["adopt", "--yes"]).expect_code(0);
    eprintln!("{}took {:?}", adopted.text, adopted.elapsed);
    adopted.expect_output(&[
        "A container is running on port 80",
        "/etc/proxy/haproxy.cfg",
        "HAProxy is still running on port 80",
    ]);
    machine
        .hafleet(&["adopt", "--merge", "--yes"])
        .expect_code(0);
    let import = "hafleet spec import /etc/proxy/haproxy.cfg.before-hafleet > /root/spec.yaml";
    machine.run("sh", &["-c", import]).expect_code(0);
    let applied = machine.hafleet(&["apply", "/root/spec.yaml", "--wait", "60s"]);
    applied.expect_code(0).expect_output(&["is applied on"]);
    load.stop_expecting_no_errors();

    // Restart the container. The agent must find the new HAProxy process.
    machine
        .systemd
        .systemctl_checked(&["restart", "proxy.service"]);
    site.wait_served(&machine);
    wait_for("the agent finds the new HAProxy", FLEET_TIMEOUT, || {
        let servers = machine.hafleet(&["servers"]);
        match servers.code == Some(0) && servers.text.contains("site1") {
            true => Ok(()),
            false => Err(servers.text),
        }
    });
    machine
        .hafleet(&["adopt", "--undo", "--yes"])
        .expect_code(0);
    assert_eq!(machine.read("/etc/proxy/haproxy.cfg"), text);
    site.wait_served(&machine);
}

/// A *witness* is a node that runs no HAProxy but counts towards the quorum. It lets a fleet with two load balancers
/// keep its quorum when one of them fails.
#[test]
#[ignore = "needs root"]
fn witness_joins_with_one_command() {
    let site = Site::new();
    let machines = [1, 2].map(|number| site.boot_with_services(number, &[]));
    let [Some(first), Some(witness)] = &machines else {
        return;
    };
    first.hafleet(&["init", "--fleet", "shop"]).expect_code(0);
    let token = first.hafleet(&["node", "token"]).expect_code(0).text;
    let join = format!(
        "HAFLEET_JOIN_TOKEN={} hafleet init --join lb1 --witness",
        token.trim()
    );
    let joined = witness.run("sh", &["-c", &join]).expect_code(0);
    joined.expect_output(&["node lb2 (witness) in fleet shop", "hafleet node list"]);
    let nodes = first.hafleet(&["nodes"]).expect_code(0);
    nodes.expect_output(&["live, witness"]);
    // `pgrep` exits with 1 if no process matches.
    let pgrep = witness.run("pgrep", &["-x", "haproxy"]);
    assert_eq!(pgrep.code, Some(1), "{}", pgrep.text);
}

#[test]
#[ignore = "needs root"]
fn failure_to_stop_the_agent_leaves_no_adoption_record() {
    let site = Site::new();
    let text = DEBIAN_GLOBAL.to_owned() + &Site::haproxy_config();
    let Some(machine) =
        site.boot_with_haproxy(1, Distribution::Debian, &[("haproxy/haproxy.cfg", &text)])
    else {
        return;
    };
    init_fleet(&machine);
    let unstoppable_unit = "[Unit]\nRefuseManualStop=yes\n[Service]\nExecStart=/bin/sleep 600\n";
    let systemd = &machine.systemd;
    systemd.write("/etc/systemd/system/hafleet.service", unstoppable_unit);
    systemd.systemctl_checked(&["daemon-reload"]);
    systemd.systemctl_checked(&["start", "hafleet.service"]);

    machine
        .hafleet(&["adopt", "--yes"])
        .expect_code(EXIT_FAILED)
        .expect_output(&["systemctl stop hafleet.service"]);
    assert_eq!(machine.read(CONFIG), text);
    // The dry run succeeds only if no adoption is recorded.
    machine.hafleet(&["adopt", "--dry-run"]).expect_code(0);
}
