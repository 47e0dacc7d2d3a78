//! Scenarios for hosts, clocks and manual overrides.

use hafleet_tests::{clock, disk, is_long};
use rustix::process::Signal;

use super::scene::{Entry, Scene, Undo, entry};

const HOUR: i64 = 3_600;

pub(crate) const BROKEN: &[Entry] = &[
    entry("haproxy-down", |fixture| {
        let haproxy = fixture.fleet.node(2).haproxy();
        haproxy.signal(Signal::STOP);
        Box::new(move || haproxy.signal(Signal::CONT))
    })
    .clients(|fixture| fixture.fail(&[2], 8080)),
    entry("clock-apart", |fixture| {
        set_clock(fixture, 60, " 9");
        Box::new(|| set_clock(fixture, 0, ""))
    })
    .clients(|fixture| fixture.fail(&[3], 8080)),
];

/// Sets the clock of node 3 `seconds` ahead. Agents compare clocks every 30 s and on a weight change, which short runs
/// use to save time.
fn set_clock(fixture: &Scene<'_>, seconds: i64, weight: &str) {
    clock::set(fixture.fleet.node(3).settings(), seconds);
    if !is_long() {
        fixture.run(&format!("server weight app/s0{weight}"));
    }
}

/// These scenarios must run separately, because two full disks cause a different problem than one.
pub(crate) const FULL: &[Entry] = &[
    entry("disk-fails", |fixture| fill(fixture, &[fixture.fleet.follower()])),
    entry("cannot-lead", |fixture| {
        let both = [fixture.fleet.leader(), fixture.fleet.follower()];
        let undo = fill(fixture, &both);
        Box::new(move || {
            undo();
            // Without a restart, the nodes would remain ineligible for ten minutes.
            both.iter().for_each(|number| fixture.fleet.restart(*number));
        })
    }),
];

pub(crate) const ADDRESS: &[Entry] = &[
    // The node is withdrawn from DNS, so clients use only the other nodes.
    entry("address-lost", |fixture| {
        let address = fixture.fleet.node(3).address();
        fixture.on(3, &format!("ip address del {address}/24 dev eth0"));
        fixture.on(3, "ip address add 10.77.0.222/24 dev eth0");
        Box::new(move || {
            fixture.on(3, "ip address del 10.77.0.222/24 dev eth0");
            fixture.on(3, &format!("ip address add {address}/24 dev eth0"));
        })
    })
    .clients(|fixture| fixture.fail(&[1, 2], 8080)),
];

/// Manual overrides, and the problems that they cause after a day.
pub(crate) const DRAINED: &[Entry] = &[
    entry("server-forgotten", |fixture| {
        let server = |name| format!("{{name: {name}, address: 192.0.2.1, port: 80}}");
        let servers = [server("one"), server("two")].join(", ");
        let undo = fixture.add(
            "spare",
            &format!("  - {{name: spare, servers: [{servers}]}}\n"),
        );
        fixture.run("server maint spare/one");
        Box::new(|| {
            fixture.run("server ready spare/one");
            undo();
        })
    }),
    entry("rollout", |fixture| {
        let spec = fixture.fleet.scratch().file("tried.yaml", &fixture.spec);
        fixture.run(&format!("apply {} --nodes n1 --for 60h", spec.display()));
        Box::new(|| fixture.run("rollout abort"))
    }),
    entry("drained", |fixture| {
        fixture.run("node drain n3 --for 30h");
        Box::new(|| fixture.run("node undrain n3"))
    }),
    entry("drain-ends", |fixture| {
        fixture.run("node drain n2 --for 1510m");
        Box::new(|| fixture.run("node undrain n2"))
    }),
    entry("drain-forgotten", |fixture| {
        fixture.run("node drain n1");
        let undo = go_to(fixture, 25 * HOUR);
        Box::new(|| {
            fixture.run("node undrain n1");
            undo();
        })
    }),
    // The previous scenarios have drained every node.
    entry("none-in-service", |_| Box::new(|| {})),
];

pub(crate) const MONTHS: &[Entry] = &[entry("no-issuer", |fixture| go_to(fixture, 280 * 24 * HOUR))];

/// Sets all clocks `seconds` ahead.
pub(crate) fn go_to<'s>(fixture: &'s Scene<'_>, seconds: i64) -> Undo<'s> {
    let set = |seconds| {
        for number in fixture.fleet.numbers() {
            clock::set(fixture.fleet.node(number).settings(), seconds);
        }
    };
    set(seconds);
    Box::new(move || set(0))
}

/// Fills the disks of the nodes `numbers` without causing a write, so that the agents must detect the condition
/// themselves.
fn fill<'s>(fixture: &'s Scene<'_>, numbers: &[usize]) -> Undo<'s> {
    let data = |number: &usize| fixture.fleet.node(*number).settings().data();
    let disks: Vec<_> = numbers.iter().map(data).collect();
    for disk in &disks {
        disk::fill(disk);
    }
    Box::new(move || disks.iter().for_each(|disk| disk::empty(disk)))
}
