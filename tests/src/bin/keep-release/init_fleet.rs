//! Sets up a fleet as the manual describes, and archives its files. The setup uses `hafleet init`, `hafleet node token`
//! and the packaged systemd unit.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use hafleet_tests::site::{AGENT_UNIT, Site, SiteMachine};
use jiff::Timestamp;

const ARCHIVED_DIRECTORIES: &str = "etc/hafleet var/lib/hafleet root/.config/hafleet";

/// Creates a three-node fleet and writes it to `archive`.
///
/// The archive has one directory per machine. In addition, the directory `authority` holds the root CA, and the file
/// `made` holds the creation time.
pub(crate) fn record(archive: &Path) {
    let site = Site::new();
    let shared = site.shared_dir();
    let boot_machine = |number: u8| {
        let machine = site.boot_with_agent_unit(number, &BTreeMap::new());
        machine.expect("systemd boots on this machine")
    };
    let first = boot_machine(1);
    run(&first, "hafleet init --fleet shop");
    run(&first, "mv /etc/hafleet/authority /srv/authority");
    let mut machines = vec![first];
    for number in [2, 3] {
        let joining_node = boot_machine(number);
        let token = run(&machines[0], &format!("hafleet node token lb{number}"));
        let token = token.lines().find(|line| line.starts_with("hafleet-join"));
        let token = token.expect("the command prints a join token");
        run(
            &joining_node,
            &format!("HAFLEET_JOIN_TOKEN={token} hafleet init --join lb1"),
        );
        machines.push(joining_node);
    }
    // Copy each machine's files into `/srv`, which is the directory `shared` on the host.
    for machine in &machines {
        machine.systemd.systemctl_checked(&["stop", AGENT_UNIT]);
        let copy_command = format!(
            "mkdir /srv/{0} && cd / && tar -c $(ls -d {ARCHIVED_DIRECTORIES} 2> /dev/null) | tar -x -C /srv/{0}",
            machine.name
        );
        run(machine, &copy_command);
    }
    std::fs::write(shared.join("made"), Timestamp::now().to_string())
        .expect("the timestamp file is written");
    let tar_status = Command::new("tar")
        .arg("-czf")
        .arg(archive)
        .arg("-C")
        .arg(shared)
        .args(["--numeric-owner", "."])
        .status();
    assert!(tar_status.is_ok_and(|status| status.success()));
}

/// Runs the shell command `line` as root on `machine`, asserts that it succeeds, and returns its output.
fn run(machine: &SiteMachine, line: &str) -> String {
    let line = format!("cd /root && HOME=/root USER=root && export HOME USER && {line}");
    machine.run("sh", &["-c", &line]).expect_code(0).text
}
