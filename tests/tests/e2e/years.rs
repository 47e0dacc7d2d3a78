//! A fleet that was set up as the book says, under the delivered unit, and that nobody touches for years. The wall clock of all machines
//! and of the name server is moved; timers go on.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hafleet_tests::existing::{Existing, LOG, OUTSIDE, Said, Site, UNIT};
use hafleet_tests::knot::{Knot, SECRET};
use hafleet_tests::released::Release;
use hafleet_tests::released::fleet::MADE_BY_INIT;
use hafleet_tests::{clock, is_long, wait_for};
use jiff::Timestamp;

const DAY: i64 = 86_400;
/// How long a fleet may take for what it does by itself.
const PATIENCE: Duration = Duration::from_secs(60);
/// The machines' name for the file with their clock.
const CLOCK: &str = "/srv/clock";
/// The machine that comes each day, and dies.
const NEWCOMER: u8 = 4;

/// Those of a fleet, the day on which it is, and the name server with its names.
struct Years {
    machines: Vec<Existing>,
    knot: Knot,
    site: Site,
    clock: PathBuf,
    /// The name server's, which never goes back: knotd would wait for the time that it had before.
    knot_clock: PathBuf,
    /// The first day, from the machine's time on, in seconds.
    begun: i64,
    day: i64,
}

impl Years {
    /// No machines as yet, on a day that was or will be.
    fn at(site: Site, begun: Timestamp) -> Self {
        let clock = site.shared().join("clock");
        fs::write(site.shared().join("dns.key"), SECRET).expect("a file");
        let begun = begun.as_second() - Timestamp::now().as_second();
        clock::write(&clock, begun);
        let knot_clock = site.shared().join("knot-clock");
        let environment = clock::showing(&knot_clock, begun);
        let knot = site.outside.run(|| Knot::start_at(OUTSIDE, environment));
        Self {
            machines: Vec::new(),
            knot,
            site,
            clock,
            knot_clock,
            begun,
            day: 0,
        }
    }

    /// Three machines, as the book sets them up, of which the first was made at `begun`. None where no systemd can be booted here.
    fn begin(begun: Timestamp) -> Option<Self> {
        let mut years = Self::at(Site::new(), begun);
        let first = years.machine(1)?;
        years
            .run(&first, "hafleet init --fleet shop")
            .expect_code(0);
        // As `hafleet init` asks.
        years
            .run(&first, "mv /etc/hafleet/authority /root/safe")
            .expect_code(0);
        years.machines.push(first);
        for number in [2, 3] {
            years.add(number)?;
        }
        years.apply();
        years.wait_well();
        Some(years)
    }

    /// The fleet that 596981f left: made by `hafleet init` and `node token`, with certificates for 30 days but for the first node's, and
    /// its authority in `/srv/authority`.
    fn released() -> Option<Self> {
        let site = Site::new();
        let shared = site.shared();
        let archive = Release::named("596981f").path(MADE_BY_INIT);
        let unpacked = Command::new("tar")
            .arg("-xzf")
            .arg(archive)
            .arg("-C")
            .arg(&shared)
            .status();
        assert!(unpacked.expect("tar starts").success());
        let made = fs::read_to_string(shared.join("made")).expect("the day on which it was made");
        let mut years = Self::at(site, made.trim().parse().expect("a time"));
        for number in 1..=3 {
            let machine = years.machine(number)?;
            let files = format!("/srv/lb{number}/.");
            // The administrator has an identity on all of them.
            let copied = machine.run("cp", &["-a", "/srv/lb1/root", &files, "/"]);
            copied.expect_code(0);
            machine.systemd.order(&["start", UNIT]);
            years.machines.push(machine);
        }
        Some(years)
    }

    fn machine(&self, number: u8) -> Option<Existing> {
        let mut environment = clock::following(Path::new(CLOCK));
        environment.insert(
            "HAFLEET_AGENT_DNS_KEYS__FLEET__SECRET_FILE".to_owned(),
            "/srv/dns.key".to_owned(),
        );
        self.site.new_machine(number, &environment)
    }

    /// A new machine, which has joined.
    fn add(&mut self, number: u8) -> Option<()> {
        let machine = self.machine(number)?;
        self.join(machine);
        Some(())
    }

    /// Has `machine` join, by a token of the last one that has.
    fn join(&mut self, machine: Existing) {
        let host = self.machines.last().expect("a fleet has a machine");
        let token = self.hafleet(host, &format!("node token {}", machine.name));
        let token = token.expect_code(0).text;
        let token = token.lines().find(|line| line.starts_with("hafleet-join"));
        let join = format!(
            "HAFLEET_JOIN_TOKEN={} hafleet init --join {}",
            token.expect("a token"),
            host.name
        );
        self.run(&machine, &join).expect_code(0);
        self.machines.push(machine);
    }

    /// Runs `line` as root on `machine`, by its clock.
    fn run(&self, machine: &Existing, line: &str) -> Said {
        let clock = clock::following(Path::new(CLOCK)).into_iter();
        let clock = clock.map(|(name, value)| format!("{name}={value}"));
        let words: Vec<_> = clock
            .chain(["HOME=/root", "USER=root", "sh", "-c"].map(str::to_owned))
            .chain([format!("cd /root && {line}")])
            .collect();
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        machine.run("env", &words)
    }

    /// What `hafleet` says to root on `machine`, who makes himself an administrator first where he is none, as he is told.
    fn hafleet(&self, machine: &Existing, words: &str) -> Said {
        let said = self.run(machine, &format!("hafleet {words}"));
        let mut lines = said.text.lines().map(str::trim);
        let Some(told) = lines.find(|line| line.starts_with("hafleet pki issue")) else {
            return said;
        };
        self.run(machine, told).expect_code(0);
        self.run(machine, &format!("hafleet {words}"))
    }

    /// Moves the clock, and has agents look at their certificates, as they do each minute.
    fn go_to(&mut self, day: i64) {
        self.day = day;
        let seconds = self.begun + day * DAY;
        clock::write(&self.clock, seconds);
        clock::write(&self.knot_clock, seconds);
        for machine in &self.machines {
            let look = machine.run("touch", &["/var/lib/hafleet/identity/looked-at"]);
            look.expect_code(0);
        }
    }

    /// Waits until the first line of `status` has `words` on every machine, and the fleet's name leads to all of them.
    #[track_caller]
    fn wait(&self, words: &str) {
        let mut addresses: Vec<_> = self
            .machines
            .iter()
            .map(|one| one.address.to_string())
            .collect();
        addresses.sort();
        for machine in &self.machines {
            wait_for("status and DNS are as expected", PATIENCE, || {
                let said = self.hafleet(machine, "status");
                let published = self.knot.addresses("www.example.com.");
                let is_so = said
                    .text
                    .lines()
                    .next()
                    .is_some_and(|line| line.contains(words));
                match is_so && published == addresses {
                    true => Ok(()),
                    false => Err(format!("day {}: {published:?}\n{}", self.day, said.text)),
                }
            });
        }
    }

    fn wait_well(&self) {
        self.wait("all is well");
    }

    fn apply(&self) {
        let server = self.knot.address();
        let spec = format!(
            "version: 1\nfrontends: [{{name: web, binds: [{{port: 80}}], default_backend: app}}]\n\
             backends: [{{name: app, servers: [{{name: s1, address: {OUTSIDE}, port: 8001, weight: {}}}]}}]\n\
             dns: {{records: [{{zone: example.com, name: www.example.com, ttl: 5s, \
             provider: {{rfc2136: {{server: \"{server}\", key: fleet}}}}}}]}}\n",
            self.day % 200 + 1
        );
        let last = self.machines.last().expect("a fleet has a machine");
        last.systemd.write("/root/spec.yaml", &spec);
        self.hafleet(last, "apply spec.yaml --wait 30s")
            .expect_code(0);
    }

    /// All that a fleet has to do on any day: it takes a spec, a person, and a new node, which dies and leaves.
    fn assert_works(&mut self) {
        self.wait_well();
        // Open connections say nothing: an agent that starts again has none.
        let restarted = self.machines.last().expect("a fleet has a machine");
        restarted.systemd.order(&["restart", UNIT]);
        self.wait_well();
        self.apply();
        let (first, person) = (&self.machines[0], format!("p{}", self.day));
        let issue = format!("pki issue --person {person} --out {person}");
        self.hafleet(first, &issue).expect_code(0);
        let ask = format!(
            "hafleet --identity {person} --endpoint {} nodes",
            restarted.name
        );
        self.run(first, &ask).expect_code(0);

        self.add(NEWCOMER).expect("systemd boots again");
        self.wait_well();
        drop(self.machines.pop());
        wait_for("a dead node can be removed", PATIENCE, || {
            let removed = self.hafleet(&self.machines[0], &format!("node remove lb{NEWCOMER}"));
            (removed.code == Some(0)).then_some(()).ok_or(removed.text)
        });
        self.wait_well();
    }

    fn live_through(&mut self, days: &[i64]) {
        for day in days {
            self.go_to(*day);
            self.assert_works();
            eprintln!("day {day}: healthy");
        }
    }
}

impl Drop for Years {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for machine in &self.machines {
                let log = machine.read(LOG);
                let lines: Vec<_> = log.lines().rev().take(40).collect();
                let lines: Vec<_> = lines.into_iter().rev().collect();
                eprintln!("--- end of the log of {}:\n{}", machine.name, lines.join("\n"));
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_fleet_that_nobody_touches_goes_on() {
    let Some(mut years) = Years::begin(Timestamp::now()) else {
        return;
    };
    // The fleet of the next test goes on to day 500.
    years.live_through(&[0, 21, 45]);
    if is_long() {
        years.live_through(&[67, 91, 120, 364, 366, 730, 3_650]);
    }
}

/// Also without the machine on which the fleet was made.
#[test]
#[ignore = "needs root"]
fn a_machine_that_was_off_for_a_year_comes_back_by_itself() {
    let Some(mut years) = Years::begin(Timestamp::now()) else {
        return;
    };
    years.go_to(5);
    drop(years.machines.remove(0));
    years
        .hafleet(&years.machines[0], "node remove lb1")
        .expect_code(0);
    years.add(5).expect("systemd boots again");
    years.wait_well();

    years.go_to(10);
    let off = years.machines.remove(1);
    off.systemd.order(&["stop", UNIT]);
    // What an agent has started serves on without it.
    off.run("pkill", &["-x", "haproxy"]).expect_code(0);
    for day in [30, 91, 366, 500] {
        years.go_to(day);
        years.wait("1 problem");
    }
    // Many machines begin in the past, until a time server has answered.
    clock::write(&years.clock, -2_500 * DAY);
    off.systemd.order(&["start", UNIT]);
    wait_for("the agent waits for a valid clock", PATIENCE, || {
        let said = off.systemd.property(UNIT, "StatusText");
        let waits = said.contains("is not valid before");
        waits.then_some(()).ok_or(said)
    });
    years.machines.push(off);
    years.go_to(500);
    years.assert_works();
}

#[test]
#[ignore = "needs root"]
fn who_was_removed_comes_back_for_a_month_and_then_by_a_token() {
    let Some(mut years) = Years::begin(Timestamp::now()) else {
        return;
    };
    for (days, comes_back) in [(20, true), (40, false)] {
        let removed = years.machines.pop().expect("a fleet has a machine");
        removed.systemd.order(&["stop", UNIT]);
        let remove = format!("node remove {}", removed.name);
        years.hafleet(&years.machines[0], &remove).expect_code(0);
        years.go_to(years.day + days);
        years.wait_well();
        removed.systemd.order(&["start", UNIT]);
        if comes_back {
            years.machines.push(removed);
        } else {
            wait_for("status explains how to rejoin", PATIENCE, || {
                let said = years.hafleet(&removed, "status").text;
                let is_told = said.contains("hafleet init --join");
                is_told.then_some(()).ok_or(said)
            });
            years.join(removed);
        }
        years.wait_well();
    }
}

#[test]
#[ignore = "needs root"]
fn clocks_of_thirty_two_bits_may_end() {
    if !is_long() {
        eprintln!("skipped: only `make test-long` runs past the year 2037");
        return;
    }
    let begun = "2037-12-01T00:00:00Z".parse().expect("a time");
    let Some(mut years) = Years::begin(begun) else {
        return;
    };
    years.live_through(&[0, 21, 45, 67]);
}

#[test]
#[ignore = "needs root"]
fn a_fleet_of_an_earlier_release_gets_an_issuer() {
    let Some(mut years) = Years::released() else {
        return;
    };
    let issuer = "hafleet pki issuer --authority /srv/authority";
    years.apply();
    years.wait("all is well");
    let said = years.hafleet(&years.machines[0], "status");
    said.expect(&["Nodes do not renew their certificates"]);
    years.run(&years.machines[0], issuer).expect_code(0);
    years.go_to(25);
    years.assert_works();
}

/// When all but the first node are out, and that has no majority any more.
#[test]
#[ignore = "needs root"]
fn an_issuer_that_comes_too_late_brings_the_fleet_back() {
    let Some(mut years) = Years::released() else {
        return;
    };
    years.apply();
    years.wait_well();
    years.go_to(100);
    for machine in &years.machines {
        machine.systemd.order(&["restart", UNIT]);
    }
    for machine in &years.machines {
        years
            .run(machine, "hafleet pki issuer --authority /srv/authority")
            .expect_code(0);
    }
    years.assert_works();
}
