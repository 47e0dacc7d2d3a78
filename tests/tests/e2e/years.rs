//! A fleet that is set up as the manual describes, runs under the packaged unit, and is then left unattended for years.
//! The tests move the wall clock of all machines and of the name server; monotonic timers are unaffected.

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
/// The time that a fleet may take to recover automatically.
const PATIENCE: Duration = Duration::from_secs(60);
/// The path, on the machines, of the file that sets their clock.
const CLOCK: &str = "/srv/clock";
/// The machine that joins and dies on each simulated day.
const NEWCOMER: u8 = 4;

/// A fleet's machines and name server, with a simulated date.
struct Years {
    machines: Vec<Existing>,
    knot: Knot,
    site: Site,
    clock: PathBuf,
    /// The name server's clock file. This clock never moves backwards, because knotd would wait until it had caught up.
    knot_clock: PathBuf,
    /// The offset of day 0 from the real time, in seconds.
    begun: i64,
    day: i64,
}

impl Years {
    /// Creates a site with a name server and no machines, where day 0 is `start`.
    fn at(site: Site, start: Timestamp) -> Self {
        let clock = site.shared().join("clock");
        fs::write(site.shared().join("dns.key"), SECRET).expect("a file");
        let start_offset = start.as_second() - Timestamp::now().as_second();
        clock::write(&clock, start_offset);
        let knot_clock = site.shared().join("knot-clock");
        let environment = clock::showing(&knot_clock, start_offset);
        let knot = site.outside.run(|| Knot::start_at(OUTSIDE, environment));
        Self {
            machines: Vec::new(),
            knot,
            site,
            clock,
            knot_clock,
            begun: start_offset,
            day: 0,
        }
    }

    /// Sets up three machines as the manual describes, starting at `start`. Returns `None` if systemd cannot boot here.
    fn begin(start: Timestamp) -> Option<Self> {
        let mut fleet = Self::at(Site::new(), start);
        let first = fleet.machine(1)?;
        fleet
            .run(&first, "hafleet init --fleet shop")
            .expect_code(0);
        // Move the root CA away, as `hafleet init` instructs.
        fleet
            .run(&first, "mv /etc/hafleet/authority /root/safe")
            .expect_code(0);
        fleet.machines.push(first);
        for number in [2, 3] {
            fleet.add(number)?;
        }
        fleet.apply();
        fleet.wait_well();
        Some(fleet)
    }

    /// Restores the fleet that release 596981f created with `hafleet init` and `node token`. All certificates but the
    /// first node's are valid for 30 days, and the root CA is in `/srv/authority`.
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
        let created_at = fs::read_to_string(shared.join("made")).expect("the fleet's creation time");
        let mut fleet = Self::at(site, created_at.trim().parse().expect("a valid timestamp"));
        for number in 1..=3 {
            let machine = fleet.machine(number)?;
            let files = format!("/srv/lb{number}/.");
            // Give the admin an identity on every machine.
            let copied = machine.run("cp", &["-a", "/srv/lb1/root", &files, "/"]);
            copied.expect_code(0);
            machine.systemd.order(&["start", UNIT]);
            fleet.machines.push(machine);
        }
        Some(fleet)
    }

    fn machine(&self, number: u8) -> Option<Existing> {
        let mut environment = clock::following(Path::new(CLOCK));
        environment.insert(
            "HAFLEET_AGENT_DNS_KEYS__FLEET__SECRET_FILE".to_owned(),
            "/srv/dns.key".to_owned(),
        );
        self.site.new_machine(number, &environment)
    }

    /// Boots a new machine and joins it to the fleet.
    fn add(&mut self, number: u8) -> Option<()> {
        let machine = self.machine(number)?;
        self.join(machine);
        Some(())
    }

    /// Joins `machine` with a token from the machine that joined last.
    fn join(&mut self, machine: Existing) {
        let host = self.machines.last().expect("the fleet has a machine");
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

    /// Runs `line` as root on `machine`, with the simulated clock.
    fn run(&self, machine: &Existing, line: &str) -> Said {
        let clock = clock::following(Path::new(CLOCK)).into_iter();
        let clock = clock.map(|(name, value)| format!("{name}={value}"));
        let args: Vec<_> = clock
            .chain(["HOME=/root", "USER=root", "sh", "-c"].map(str::to_owned))
            .chain([format!("cd /root && {line}")])
            .collect();
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        machine.run("env", &args)
    }

    /// Runs `hafleet` as root on `machine`. If the output suggests issuing an admin certificate first, does so and
    /// retries.
    fn hafleet(&self, machine: &Existing, args: &str) -> Said {
        let output = self.run(machine, &format!("hafleet {args}"));
        let mut lines = output.text.lines().map(str::trim);
        let Some(suggested) = lines.find(|line| line.starts_with("hafleet pki issue")) else {
            return output;
        };
        self.run(machine, suggested).expect_code(0);
        self.run(machine, &format!("hafleet {args}"))
    }

    /// Sets the clock to `day`, and triggers the certificate check that agents otherwise run every minute.
    fn go_to(&mut self, day: i64) {
        self.day = day;
        let seconds = self.begun + day * DAY;
        clock::write(&self.clock, seconds);
        clock::write(&self.knot_clock, seconds);
        for machine in &self.machines {
            let touched = machine.run("touch", &["/var/lib/hafleet/identity/looked-at"]);
            touched.expect_code(0);
        }
    }

    /// Waits until the first line of `status` contains `summary` on every machine, and the fleet's DNS name resolves to
    /// all of them.
    #[track_caller]
    fn wait(&self, summary: &str) {
        let mut addresses: Vec<_> = self
            .machines
            .iter()
            .map(|machine| machine.address.to_string())
            .collect();
        addresses.sort();
        for machine in &self.machines {
            wait_for("status and DNS are as expected", PATIENCE, || {
                let output = self.hafleet(machine, "status");
                let published = self.knot.addresses("www.example.com.");
                let has_summary = output
                    .text
                    .lines()
                    .next()
                    .is_some_and(|line| line.contains(summary));
                match has_summary && published == addresses {
                    true => Ok(()),
                    false => Err(format!("day {}: {published:?}\n{}", self.day, output.text)),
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
        let last = self.machines.last().expect("the fleet has a machine");
        last.systemd.write("/root/spec.yaml", &spec);
        self.hafleet(last, "apply spec.yaml --wait 30s")
            .expect_code(0);
    }

    /// Asserts that the fleet accepts a spec, a new user and a new node, and can remove that node after it dies.
    fn assert_works(&mut self) {
        self.wait_well();
        // Open connections would hide expired certificates, so a restart forces new handshakes.
        let restarted = self.machines.last().expect("the fleet has a machine");
        restarted.systemd.order(&["restart", UNIT]);
        self.wait_well();
        self.apply();
        let (first, user) = (&self.machines[0], format!("p{}", self.day));
        let issue = format!("pki issue --person {user} --out {user}");
        self.hafleet(first, &issue).expect_code(0);
        let list_nodes = format!(
            "hafleet --identity {user} --endpoint {} nodes",
            restarted.name
        );
        self.run(first, &list_nodes).expect_code(0);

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
fn unattended_fleet_keeps_working() {
    let Some(mut fleet) = Years::begin(Timestamp::now()) else {
        return;
    };
    // The next test covers the time up to day 500.
    fleet.live_through(&[0, 21, 45]);
    if is_long() {
        fleet.live_through(&[67, 91, 120, 364, 366, 730, 3_650]);
    }
}

/// This also works without the machine on which the fleet was created.
#[test]
#[ignore = "needs root"]
fn node_rejoins_automatically_after_a_year_offline() {
    let Some(mut fleet) = Years::begin(Timestamp::now()) else {
        return;
    };
    fleet.go_to(5);
    drop(fleet.machines.remove(0));
    fleet
        .hafleet(&fleet.machines[0], "node remove lb1")
        .expect_code(0);
    fleet.add(5).expect("systemd boots again");
    fleet.wait_well();

    fleet.go_to(10);
    let offline = fleet.machines.remove(1);
    offline.systemd.order(&["stop", UNIT]);
    // HAProxy keeps running after its agent has stopped.
    offline.run("pkill", &["-x", "haproxy"]).expect_code(0);
    for day in [30, 91, 366, 500] {
        fleet.go_to(day);
        fleet.wait("1 problem");
    }
    // Many machines boot with a clock in the past, until a time server responds.
    clock::write(&fleet.clock, -2_500 * DAY);
    offline.systemd.order(&["start", UNIT]);
    wait_for("the agent waits for a valid clock", PATIENCE, || {
        let status_text = offline.systemd.property(UNIT, "StatusText");
        let is_waiting = status_text.contains("is not valid before");
        is_waiting.then_some(()).ok_or(status_text)
    });
    fleet.machines.push(offline);
    fleet.go_to(500);
    fleet.assert_works();
}

#[test]
#[ignore = "needs root"]
fn removed_node_needs_a_token_to_rejoin_after_a_month() {
    let Some(mut fleet) = Years::begin(Timestamp::now()) else {
        return;
    };
    for (days, rejoins) in [(20, true), (40, false)] {
        let removed = fleet.machines.pop().expect("the fleet has a machine");
        removed.systemd.order(&["stop", UNIT]);
        let remove = format!("node remove {}", removed.name);
        fleet.hafleet(&fleet.machines[0], &remove).expect_code(0);
        fleet.go_to(fleet.day + days);
        fleet.wait_well();
        removed.systemd.order(&["start", UNIT]);
        if rejoins {
            fleet.machines.push(removed);
        } else {
            wait_for("status explains how to rejoin", PATIENCE, || {
                let output = fleet.hafleet(&removed, "status").text;
                let has_hint = output.contains("hafleet init --join");
                has_hint.then_some(()).ok_or(output)
            });
            fleet.join(removed);
        }
        fleet.wait_well();
    }
}

#[test]
#[ignore = "needs root"]
fn survives_the_year_2038() {
    if !is_long() {
        eprintln!("skipped: only `make test-long` runs past the year 2037");
        return;
    }
    let start = "2037-12-01T00:00:00Z".parse().expect("a valid timestamp");
    let Some(mut fleet) = Years::begin(start) else {
        return;
    };
    fleet.live_through(&[0, 21, 45, 67]);
}

#[test]
#[ignore = "needs root"]
fn fleet_of_an_earlier_release_gets_an_intermediate_ca() {
    let Some(mut fleet) = Years::released() else {
        return;
    };
    let create_intermediate = "hafleet pki issuer --authority /srv/authority";
    fleet.apply();
    fleet.wait("all is well");
    let output = fleet.hafleet(&fleet.machines[0], "status");
    output.expect(&["Nodes do not renew their certificates"]);
    fleet.run(&fleet.machines[0], create_intermediate).expect_code(0);
    fleet.go_to(25);
    fleet.assert_works();
}

/// The certificates of all nodes but the first have expired, so the fleet has lost its quorum.
#[test]
#[ignore = "needs root"]
fn intermediate_ca_recovers_a_fleet_with_expired_certificates() {
    let Some(mut fleet) = Years::released() else {
        return;
    };
    fleet.apply();
    fleet.wait_well();
    fleet.go_to(100);
    for machine in &fleet.machines {
        machine.systemd.order(&["restart", UNIT]);
    }
    for machine in &fleet.machines {
        fleet
            .run(machine, "hafleet pki issuer --authority /srv/authority")
            .expect_code(0);
    }
    fleet.assert_works();
}
