//! Tests that a fleet keeps working when it is left unattended for years.
//!
//! The fleet is set up as the manual describes, and runs under the packaged systemd unit.
//! The tests move the wall clock of all machines and of the name server; monotonic timers are unaffected.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hafleet_tests::knot::{Knot, TSIG_SECRET};
use hafleet_tests::released::Release;
use hafleet_tests::released::fleet::INIT_ARCHIVE;
use hafleet_tests::site::{
    AGENT_LOG, AGENT_UNIT, MachineOutput, OUTSIDE_ADDRESS, Site, SiteMachine,
};
use hafleet_tests::{clock, is_long_run, wait_for};
use jiff::Timestamp;

const SECONDS_PER_DAY: i64 = 86_400;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The path, on the machines, of the file that sets their clock.
const CLOCK_FILE: &str = "/srv/clock";
/// The machine number of `lb4`. Each call of `assert_works` adds this machine to the fleet, and later removes it.
const TEMPORARY_NODE: u8 = 4;

/// A fleet's machines and name server (Knot DNS), with a simulated date. The `Site` provides their network and a shared
/// directory, which all machines see as `/srv`.
struct AgingFleet {
    machines: Vec<SiteMachine>,
    knot: Knot,
    site: Site,
    /// The machines' clock file, which they see as [`CLOCK_FILE`].
    machine_clock: PathBuf,
    /// The name server's clock file. It is separate because one test sets the machines' clock back, and knotd would
    /// stall if its clock were set back too.
    knot_clock: PathBuf,
    /// The offset of day 0 from the real time, in seconds.
    start_offset: i64,
    /// The current simulated day, counted from day 0.
    day: i64,
}

impl AgingFleet {
    /// Creates a site with a name server and no machines, where day 0 is `start`.
    fn without_machines(site: Site, start: Timestamp) -> Self {
        let machine_clock = site.shared_dir().join("clock");
        fs::write(site.shared_dir().join("dns.key"), TSIG_SECRET).expect("a file");
        let start_offset = start.as_second() - Timestamp::now().as_second();
        clock::write_offset(&machine_clock, start_offset);
        let knot_clock = site.shared_dir().join("knot-clock");
        let environment = clock::env_with_offset(&knot_clock, start_offset);
        let knot = site
            .outside
            .run(|| Knot::start_at(OUTSIDE_ADDRESS, environment));
        Self {
            machines: Vec::new(),
            knot,
            site,
            machine_clock,
            knot_clock,
            start_offset,
            day: 0,
        }
    }

    /// Sets up three machines as the manual describes, starting at `start`. Returns `None` if systemd cannot boot here.
    fn start(start: Timestamp) -> Option<Self> {
        let mut fleet = Self::without_machines(Site::new(), start);
        let first = fleet.boot_machine(1)?;
        fleet
            .run(&first, "hafleet init --fleet shop")
            .expect_code(0);
        // Move the root CA away, as `hafleet init` instructs.
        fleet
            .run(&first, "mv /etc/hafleet/authority /root/safe")
            .expect_code(0);
        fleet.machines.push(first);
        for number in [2, 3] {
            fleet.boot_and_join(number)?;
        }
        fleet.apply_daily_spec();
        fleet.wait_healthy();
        Some(fleet)
    }

    /// Restores a fleet from an archive that an earlier release (commit 596981f) created. The fleet has no intermediate
    /// CA, and its root CA is in `/srv/authority`. The certificates of `lb2` and `lb3` last only 30 days.
    fn from_release() -> Option<Self> {
        let site = Site::new();
        let shared = site.shared_dir();
        let archive = Release::named("596981f").path(INIT_ARCHIVE);
        let unpacked = Command::new("tar")
            .arg("-xzf")
            .arg(archive)
            .arg("-C")
            .arg(&shared)
            .status();
        assert!(unpacked.expect("tar starts").success());
        let created_at =
            fs::read_to_string(shared.join("made")).expect("the fleet's creation time");
        let mut fleet =
            Self::without_machines(site, created_at.trim().parse().expect("a valid timestamp"));
        for number in 1..=3 {
            let machine = fleet.boot_machine(number)?;
            let files = format!("/srv/lb{number}/.");
            // Copy this machine's files from the archive. Also copy `/root` of `lb1`, which holds the admin's identity.
            let copied = machine.run("cp", &["-a", "/srv/lb1/root", &files, "/"]);
            copied.expect_code(0);
            machine.systemd.systemctl_checked(&["start", AGENT_UNIT]);
            fleet.machines.push(machine);
        }
        Some(fleet)
    }

    /// Boots machine `lb{number}` with the simulated clock. Returns `None` if systemd cannot boot here.
    fn boot_machine(&self, number: u8) -> Option<SiteMachine> {
        let mut environment = clock::env_for_file(Path::new(CLOCK_FILE));
        environment.insert(
            "HAFLEET_AGENT_DNS_KEYS__FLEET__SECRET_FILE".to_owned(),
            "/srv/dns.key".to_owned(),
        );
        self.site.boot_with_agent_unit(number, &environment)
    }

    fn boot_and_join(&mut self, number: u8) -> Option<()> {
        let machine = self.boot_machine(number)?;
        self.join(machine);
        Some(())
    }

    /// Adds `machine` to the fleet. The most recently joined machine issues the join token.
    fn join(&mut self, machine: SiteMachine) {
        let sponsor = self.machines.last().expect("the fleet has a machine");
        let created = self.hafleet(sponsor, &format!("node token {}", machine.name));
        let output = created.expect_code(0).text;
        let token = output.lines().find(|line| line.starts_with("hafleet-join"));
        let join = format!(
            "HAFLEET_JOIN_TOKEN={} hafleet init --join {}",
            token.expect("a token"),
            sponsor.name
        );
        self.run(&machine, &join).expect_code(0);
        self.machines.push(machine);
    }

    /// Runs `line` as root on `machine`, with the simulated clock.
    fn run(&self, machine: &SiteMachine, line: &str) -> MachineOutput {
        let clock_env = clock::env_for_file(Path::new(CLOCK_FILE)).into_iter();
        let clock_assignments = clock_env.map(|(name, value)| format!("{name}={value}"));
        let args: Vec<_> = clock_assignments
            .chain(["HOME=/root", "USER=root", "sh", "-c"].map(str::to_owned))
            .chain([format!("cd /root && {line}")])
            .collect();
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        machine.run("env", &args)
    }

    /// Runs `hafleet` as root on `machine`. If the output suggests `hafleet pki issue` to get an admin certificate,
    /// runs that command and retries.
    fn hafleet(&self, machine: &SiteMachine, args: &str) -> MachineOutput {
        let output = self.run(machine, &format!("hafleet {args}"));
        let mut lines = output.text.lines().map(str::trim);
        let Some(suggested) = lines.find(|line| line.starts_with("hafleet pki issue")) else {
            return output;
        };
        self.run(machine, suggested).expect_code(0);
        self.run(machine, &format!("hafleet {args}"))
    }

    /// Sets the clocks to `day`. Also touches a file in each identity directory, which makes the agents check their
    /// certificates immediately instead of within a minute.
    fn advance_to(&mut self, day: i64) {
        self.day = day;
        let seconds = self.start_offset + day * SECONDS_PER_DAY;
        clock::write_offset(&self.machine_clock, seconds);
        clock::write_offset(&self.knot_clock, seconds);
        for machine in &self.machines {
            let touched = machine.run("touch", &["/var/lib/hafleet/identity/looked-at"]);
            touched.expect_code(0);
        }
    }

    /// Waits until every machine's `status` has `summary` in its first line, and DNS lists all machines.
    #[track_caller]
    fn wait_status(&self, summary: &str) {
        let mut addresses: Vec<_> = self
            .machines
            .iter()
            .map(|machine| machine.address.to_string())
            .collect();
        addresses.sort();
        for machine in &self.machines {
            wait_for("status and DNS are as expected", RECOVERY_TIMEOUT, || {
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

    fn wait_healthy(&self) {
        self.wait_status(": healthy");
    }

    /// Applies a spec whose server weight depends on the day, so that each day writes a new revision.
    fn apply_daily_spec(&self) {
        let server = self.knot.address();
        let spec = format!(
            "version: 1\nfrontends: [{{name: web, binds: [{{port: 80}}], default_backend: app}}]\n\
             backends: [{{name: app, servers: [{{name: s1, address: {OUTSIDE_ADDRESS}, port: 8001, weight: {}}}]}}]\n\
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
        self.wait_healthy();
        // An expired certificate does not affect open connections, so restart an agent to force new TLS handshakes.
        let restarted = self.machines.last().expect("the fleet has a machine");
        restarted
            .systemd
            .systemctl_checked(&["restart", AGENT_UNIT]);
        self.wait_healthy();
        self.apply_daily_spec();
        let (first, user) = (&self.machines[0], format!("p{}", self.day));
        let issue = format!("pki issue --person {user} --out {user}");
        self.hafleet(first, &issue).expect_code(0);
        let list_nodes = format!(
            "hafleet --identity {user} --endpoint {} nodes",
            restarted.name
        );
        self.run(first, &list_nodes).expect_code(0);

        self.boot_and_join(TEMPORARY_NODE)
            .expect("systemd boots again");
        self.wait_healthy();
        // Dropping a machine destroys it.
        drop(self.machines.pop());
        wait_for("a dead node can be removed", RECOVERY_TIMEOUT, || {
            let removed = self.hafleet(
                &self.machines[0],
                &format!("node remove lb{TEMPORARY_NODE}"),
            );
            (removed.code == Some(0)).then_some(()).ok_or(removed.text)
        });
        self.wait_healthy();
    }

    fn assert_works_on_days(&mut self, days: &[i64]) {
        for day in days {
            self.advance_to(*day);
            self.assert_works();
            eprintln!("day {day}: healthy");
        }
    }
}

impl Drop for AgingFleet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for machine in &self.machines {
                let log = machine.read(AGENT_LOG);
                let lines: Vec<_> = log.lines().rev().take(40).collect();
                let lines: Vec<_> = lines.into_iter().rev().collect();
                eprintln!(
                    "--- end of the log of {}:\n{}",
                    machine.name,
                    lines.join("\n")
                );
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn unattended_fleet_keeps_working() {
    let Some(mut fleet) = AgingFleet::start(Timestamp::now()) else {
        return;
    };
    // Only `make test-long` goes beyond day 45. In ordinary runs, the next test covers a longer period, of 500 days.
    fleet.assert_works_on_days(&[0, 21, 45]);
    if is_long_run() {
        fleet.assert_works_on_days(&[67, 91, 120, 364, 366, 730, 3_650]);
    }
}

/// The test first removes `lb1`, on which the fleet was created. This shows that a node can rejoin without `lb1`.
#[test]
#[ignore = "needs root"]
fn node_rejoins_automatically_after_a_year_offline() {
    let Some(mut fleet) = AgingFleet::start(Timestamp::now()) else {
        return;
    };
    fleet.advance_to(5);
    // Dropping a machine destroys it.
    drop(fleet.machines.remove(0));
    fleet
        .hafleet(&fleet.machines[0], "node remove lb1")
        .expect_code(0);
    fleet.boot_and_join(5).expect("systemd boots again");
    fleet.wait_healthy();

    fleet.advance_to(10);
    let offline = fleet.machines.remove(1);
    offline.systemd.systemctl_checked(&["stop", AGENT_UNIT]);
    // HAProxy keeps running after its agent has stopped, so stop it too.
    offline.run("pkill", &["-x", "haproxy"]).expect_code(0);
    for day in [30, 91, 366, 500] {
        fleet.advance_to(day);
        fleet.wait_status(": 1 warning");
    }
    // Start the agent with a clock that is years behind. Many machines boot that way, until a time server responds.
    clock::write_offset(&fleet.machine_clock, -2_500 * SECONDS_PER_DAY);
    offline.systemd.systemctl_checked(&["start", AGENT_UNIT]);
    wait_for(
        "the agent waits for a valid clock",
        RECOVERY_TIMEOUT,
        || {
            let status_text = offline.systemd.property(AGENT_UNIT, "StatusText");
            let is_waiting = status_text.contains("is not valid before");
            is_waiting.then_some(()).ok_or(status_text)
        },
    );
    // Correct the clock. The node must then rejoin automatically.
    fleet.machines.push(offline);
    fleet.advance_to(500);
    fleet.assert_works();
}

#[test]
#[ignore = "needs root"]
fn removed_node_needs_a_token_to_rejoin_after_a_month() {
    let Some(mut fleet) = AgingFleet::start(Timestamp::now()) else {
        return;
    };
    for (days_offline, rejoins_without_token) in [(20, true), (40, false)] {
        let removed = fleet.machines.pop().expect("the fleet has a machine");
        removed.systemd.systemctl_checked(&["stop", AGENT_UNIT]);
        let remove = format!("node remove {}", removed.name);
        fleet.hafleet(&fleet.machines[0], &remove).expect_code(0);
        fleet.advance_to(fleet.day + days_offline);
        fleet.wait_healthy();
        removed.systemd.systemctl_checked(&["start", AGENT_UNIT]);
        if rejoins_without_token {
            fleet.machines.push(removed);
        } else {
            wait_for("status explains how to rejoin", RECOVERY_TIMEOUT, || {
                let output = fleet.hafleet(&removed, "status").text;
                let has_hint = output.contains("hafleet init --join");
                has_hint.then_some(()).ok_or(output)
            });
            fleet.join(removed);
        }
        fleet.wait_healthy();
    }
}

#[test]
#[ignore = "needs root"]
fn survives_the_year_2038() {
    let start = "2037-12-01T00:00:00Z".parse().expect("a valid timestamp");
    let Some(mut fleet) = AgingFleet::start(start) else {
        return;
    };
    fleet.assert_works_on_days(&[0, 21, 45, 67]);
}

#[test]
#[ignore = "needs root"]
fn fleet_of_an_earlier_release_gets_an_intermediate_ca() {
    let Some(mut fleet) = AgingFleet::from_release() else {
        return;
    };
    let create_intermediate = "hafleet pki issuer --authority /srv/authority";
    fleet.apply_daily_spec();
    fleet.wait_healthy();
    let output = fleet.hafleet(&fleet.machines[0], "status");
    output.expect_output(&["No intermediate CA to renew node certificates"]);
    fleet
        .run(&fleet.machines[0], create_intermediate)
        .expect_code(0);
    fleet.advance_to(25);
    fleet.assert_works();
}

/// By day 100, the certificates of all nodes but the first have expired, so the fleet has lost its quorum.
#[test]
#[ignore = "needs root"]
fn intermediate_ca_recovers_a_fleet_with_expired_certificates() {
    let Some(mut fleet) = AgingFleet::from_release() else {
        return;
    };
    fleet.apply_daily_spec();
    fleet.wait_healthy();
    fleet.advance_to(100);
    for machine in &fleet.machines {
        machine.systemd.systemctl_checked(&["restart", AGENT_UNIT]);
    }
    for machine in &fleet.machines {
        fleet
            .run(machine, "hafleet pki issuer --authority /srv/authority")
            .expect_code(0);
    }
    fleet.assert_works();
}
