//! A fleet as the book has people set it up: by `hafleet init` and `hafleet node token`, under the delivered unit.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use hafleet_tests::existing::{Existing, Site, UNIT};
use jiff::Timestamp;

/// What a machine keeps of it.
const KEPT: &str = "etc/hafleet var/lib/hafleet root/.config/hafleet";

/// Makes one of three nodes and keeps it in `archive`: what is on each machine in a directory of its name, the authority, which was moved
/// away, in `authority`, and in `made` when it was.
pub(crate) fn keep(archive: &Path) {
    let site = Site::new();
    let shared = site.shared();
    let machine = |number: u8| {
        let machine = site.new_machine(number, &BTreeMap::new());
        machine.expect("systemd boots on this machine")
    };
    let first = machine(1);
    run(&first, "hafleet init --fleet shop");
    run(&first, "mv /etc/hafleet/authority /srv/authority");
    let mut machines = vec![first];
    for number in [2, 3] {
        let newcomer = machine(number);
        let token = run(&machines[0], &format!("hafleet node token lb{number}"));
        let token = token.lines().find(|line| line.starts_with("hafleet-join"));
        let token = token.expect("a token");
        run(
            &newcomer,
            &format!("HAFLEET_JOIN_TOKEN={token} hafleet init --join lb1"),
        );
        machines.push(newcomer);
    }
    for machine in &machines {
        machine.systemd.order(&["stop", UNIT]);
        let copy = format!(
            "mkdir /srv/{0} && cd / && tar -c $(ls -d {KEPT} 2> /dev/null) | tar -x -C /srv/{0}",
            machine.name
        );
        run(machine, &copy);
    }
    std::fs::write(shared.join("made"), Timestamp::now().to_string()).expect("the timestamp file is written");
    let packed = Command::new("tar")
        .arg("-czf")
        .arg(archive)
        .arg("-C")
        .arg(shared)
        .args(["--numeric-owner", "."])
        .status();
    assert!(packed.is_ok_and(|status| status.success()));
}

/// What `line` says to root on `machine`, which is to succeed.
fn run(machine: &Existing, line: &str) -> String {
    let line = format!("cd /root && HOME=/root USER=root && export HOME USER && {line}");
    machine.run("sh", &["-c", &line]).expect_code(0).text
}
