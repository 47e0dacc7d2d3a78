use super::*;

const TICK: Duration = Duration::from_millis(250);
const CHECK_INTERVAL_TICKS: u32 = 8;
const RISE: u16 = 2;

/// A server, with HAProxy's counters and health check for it.
#[derive(Clone)]
struct Simulated {
    name: Arc<str>,
    address: &'static str,
    reading: Reading,
    passed_checks: u16,
    /// The result of the next check.
    check: Check,
    /// The percentage of requests that fail.
    errors: u64,
    hangs: bool,
    refuses: bool,
}

struct Backend {
    pool: Pool,
    policy: Policy,
    servers: Vec<Simulated>,
    ticks: u32,
    /// Whether each server gets one request per second, instead of six per tick.
    is_quiet: bool,
    random: u64,
}

impl Backend {
    /// Returns a backend of healthy servers that has had traffic for a while.
    fn new(size: usize) -> Self {
        let server = |index| Simulated {
            name: format!("s{index}").into(),
            address: "192.0.2.1:80",
            reading: Reading {
                tier: Some(0),
                health: Health::Up,
                check: Check::Passed,
                ..Reading::default()
            },
            passed_checks: 0,
            check: Check::Passed,
            errors: 0,
            hangs: false,
            refuses: false,
        };
        let policy = Policy {
            eject_after: Some(3),
            fail_open: true,
            is_sticky: false,
            check: Some(Digest::of(b"check")),
            fall: 3,
        };
        let servers = (0..size).map(server).collect();
        let mut backend = Self {
            pool: Pool::default(),
            policy,
            servers,
            ticks: 0,
            is_quiet: false,
            random: 1,
        };
        backend.run(10);
        backend
    }

    fn all(&mut self, change: impl Fn(&mut Simulated)) -> &mut Self {
        self.servers.iter_mut().for_each(change);
        self
    }

    /// Runs HAProxy alone for one tick.
    fn run_haproxy(&mut self) {
        self.ticks += 1;
        let requests = if self.is_quiet {
            u32::from(self.ticks.is_multiple_of(4))
        } else {
            6
        };
        let up = self
            .servers
            .iter()
            .filter(|server| server.reading.health == Health::Up);
        let tier = up.filter_map(|server| server.reading.tier).min();
        for (index, server) in (0..).zip(&mut self.servers) {
            let reading = &mut server.reading;
            for _ in (0..requests).filter(|_| reading.health == Health::Up && reading.tier == tier)
            {
                self.random = self
                    .random
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1);
                reading.totals.tried += 1;
                match () {
                    () if server.hangs => reading.open += 1,
                    () if server.refuses => reading.totals.refused += 1,
                    () if (self.random >> 33) % 100 < server.errors => reading.totals.failed += 1,
                    () => reading.totals.answered += 1,
                }
            }
            if !(self.ticks + index).is_multiple_of(CHECK_INTERVAL_TICKS) {
                continue;
            }
            reading.check = server.check;
            if matches!(server.check, Check::Passed | Check::Absent) {
                (reading.failed_checks, server.passed_checks) = (0, server.passed_checks + 1);
                if reading.health != Health::Down || server.passed_checks >= RISE {
                    reading.health = Health::Up;
                }
            } else {
                (reading.failed_checks, server.passed_checks) = (reading.failed_checks + 1, 0);
                if reading.health == Health::Down
                    || reading.failed_checks >= self.policy.fall.max(2)
                {
                    (reading.health, reading.failed_checks) = (Health::Down, 0);
                }
            }
        }
    }

    fn decide(&mut self, elapsed: Duration) -> usize {
        let readings = self
            .servers
            .iter()
            .map(|server| (&server.name, server.address, server.reading));
        let actions = self.pool.decide(self.policy, elapsed, readings);
        for (name, health) in &actions {
            let server = self
                .servers
                .iter_mut()
                .find(|server| server.name == *name)
                .unwrap();
            (
                server.reading.health,
                server.reading.failed_checks,
                server.passed_checks,
            ) = (*health, 0, 0);
        }
        actions.len()
    }

    /// Runs HAProxy and the agent. Returns the number of actions.
    fn run(&mut self, seconds: u32) -> usize {
        let tick = |_| {
            self.run_haproxy();
            self.decide(TICK)
        };
        (0..4 * seconds).map(tick).sum()
    }

    fn run_without_agent(&mut self, seconds: u32) {
        (0..4 * seconds).for_each(|_| self.run_haproxy());
    }

    /// Returns a letter for each server: `U`p, `S`topping or `D`own.
    fn states(&self) -> String {
        let letter = |server: &Simulated| format!("{:?}", server.reading.health).remove(0);
        self.servers.iter().map(letter).collect()
    }

    #[track_caller]
    fn assert_after(&mut self, seconds: u32, states: &str) {
        self.run(seconds);
        assert_eq!(self.states(), states);
    }

    /// Asserts the states just before each decision, when HAProxy has had the most time to undo the last one.
    #[track_caller]
    fn assert_during(&mut self, seconds: u32, states: &str) {
        for tick in 0..4 * seconds {
            self.run_haproxy();
            assert_eq!(self.states(), states, "tick {tick}");
            self.decide(TICK);
        }
    }

    fn statuses(&self) -> Vec<&'static str> {
        self.pool.statuses(self.policy).into_values().collect()
    }
}

#[test]
fn outlier_is_ejected_for_longer_each_time() {
    let mut backend = Backend::new(4);
    backend.servers[0].errors = 100;
    backend.assert_after(1, "DUUU");
    assert_eq!(backend.statuses(), [EJECTED]);
    backend.assert_during(28, "DUUU");
    backend.assert_after(3, "DUUU");
    backend.servers[0].errors = 0;
    backend.assert_during(55, "DUUU");
    backend.assert_after(5, "UUUU");
}

#[test]
fn failures_that_all_servers_share_eject_none() {
    for errors in [5, 10, 30, 50, 70, 100] {
        for size in [2, 4, 20] {
            let mut backend = Backend::new(size);
            assert_eq!(
                backend.all(|server| server.errors = errors).run(300),
                0,
                "{errors}% of {size}"
            );
        }
    }
    assert_eq!(Backend::new(4).all(|server| server.hangs = true).run(60), 0);
    assert_eq!(
        Backend::new(4).all(|server| server.refuses = true).run(60),
        0
    );
}

#[test]
fn eject_after_is_the_least_number_of_failures() {
    let mut backend = Backend::new(4);
    backend.policy.eject_after = Some(90);
    backend.servers[0].errors = 100;
    backend.assert_during(3, "UUUU");
    backend.assert_after(2, "DUUU");
}

#[test]
fn cap_and_peers_count_only_the_tier_with_the_traffic() {
    let mut backend = Backend::new(9);
    for server in &mut backend.servers[4..] {
        server.reading.tier = Some(1);
    }
    (backend.servers[0].errors, backend.servers[1].errors) = (100, 100);
    backend.assert_after(10, "DUUUUUUUU");

    // The last active server stays, although backups are up.
    for server in &mut backend.servers[1..4] {
        server.reading.tier = None;
    }
    backend.assert_after(1, "UUUUUUUUU");
    assert_eq!(backend.run(60), 0);
}

#[test]
fn hung_server_is_ejected_until_it_responds() {
    let mut backend = Backend::new(4);
    backend.servers[0].hangs = true;
    backend.assert_after(1, "DUUU");
    backend.servers[0].hangs = false;
    backend.servers[0].reading.totals.answered += 1;
    backend.assert_after(1, "UUUU");
}

#[test]
fn hung_server_of_a_quiet_backend_is_ejected() {
    let mut backend = Backend::new(4);
    (backend.is_quiet, backend.servers[0].hangs) = (true, true);
    backend.assert_after(17, "DUUU");
}

#[test]
fn server_that_has_recovered_is_not_ejected_for_earlier_failures() {
    let mut backend = Backend::new(4);
    (backend.servers[0].errors, backend.servers[1].errors) = (100, 100);
    backend.assert_after(25, "DUUU");
    backend
        .all(|server| server.errors = 0)
        .assert_after(10, "UUUU");
}

#[test]
fn new_server_with_unfinished_long_polls_is_not_ejected() {
    let mut backend = Backend::new(4);
    backend.pool = Pool::default();
    backend.all(|server| server.reading.open = 500).run(10);
    (backend.servers[0].hangs, backend.servers[0].reading.open) = (true, 0);
    assert_eq!(backend.run(15), 0);
}

#[test]
fn refusing_servers_are_marked_down_once_beyond_the_cap() {
    let mut backend = Backend::new(4);
    backend.servers[..3]
        .iter_mut()
        .for_each(|server| server.refuses = true);
    assert_eq!(backend.run(1), 3);
    assert_eq!(backend.states(), "DDDU");
    assert_eq!(backend.all(|server| server.refuses = false).run(5), 0);
    assert_eq!(
        (backend.states().as_str(), backend.statuses().len()),
        ("UUUU", 0)
    );
}

#[test]
fn sessions_stay_on_an_ejected_server_until_it_fails_its_checks() {
    let mut backend = Backend::new(4);
    backend.policy.is_sticky = true;
    backend.servers[0].errors = 100;
    backend.assert_after(10, "SUUU");
    backend.servers[0].check = Check::Failed;
    backend.assert_after(6, "DUUU");
    assert!(backend.statuses().is_empty());
}

#[test]
fn health_of_an_unchecked_server_is_never_set() {
    let mut backend = Backend::new(4);
    backend.servers[0].check = Check::Absent;
    backend.run(2);
    backend.servers[0].errors = 100;
    assert_eq!(backend.run(10), 0);
    // It also counts as up, so the backend does not fail open.
    backend.servers[1..]
        .iter_mut()
        .for_each(|server| server.check = Check::Unwell);
    backend.assert_after(7, "UDDD");
}

#[test]
fn overload_suspends_ejection_and_fail_open() {
    let mut backend = Backend::new(4);
    backend.servers[0].errors = 100;
    backend.run(1);
    backend
        .all(|server| server.reading.open = 20)
        .assert_after(2, "UUUU");
    backend
        .all(|server| server.check = Check::Unwell)
        .assert_after(7, "DDDD");
}

#[test]
fn fail_open_acts_before_servers_fall() {
    for fall in [1, 2, 3] {
        let mut backend = Backend::new(1);
        backend.policy.fall = fall;
        backend
            .all(|server| server.check = Check::Unwell)
            .assert_during(300, "U");
        assert_eq!(backend.statuses(), [FAILING_OPEN]);
    }
}

#[test]
fn fall_1_holds_while_a_peer_passes() {
    let mut backend = Backend::new(2);
    backend.policy.fall = 1;
    backend.servers[0].check = Check::Unwell;
    backend.assert_after(2, "DU");
}

#[test]
fn single_failed_check_is_not_reported_as_down() {
    let mut backend = Backend::new(1);
    backend.all(|server| server.check = Check::Unwell).run(2);
    assert!(backend.statuses().is_empty());
}

#[test]
fn servers_do_not_fall_when_the_first_of_them_recovers() {
    let mut backend = Backend::new(4);
    backend.all(|server| server.check = Check::Unwell).run(20);
    backend
        .all(|server| server.check = Check::Passed)
        .assert_during(10, "UUUU");
}

#[test]
fn fail_open_skips_servers_that_may_not_be_ours() {
    let mut backend = Backend::new(6);
    // A standby, which has not passed for a minute.
    backend.servers[1].check = Check::Unwell;
    backend.run(70);
    backend.all(|server| server.check = Check::Unwell);
    backend.servers[2].check = Check::Failed;
    backend.servers[3].reading.is_unlisted = true;
    backend.servers[4].reading.tier = None;
    backend.run(1);
    backend.servers[5].address = "192.0.2.2:80";
    backend.servers[5].reading.health = Health::Down;
    backend.servers[5].reading.failed_checks = 0;
    backend.assert_after(10, "UDDDDD");
}

#[test]
fn unclear_result_neither_starts_nor_ends_fail_open() {
    let mut backend = Backend::new(2);
    backend.servers[0].check = Check::Unwell;
    backend.servers[1].check = Check::Failed;
    backend.assert_after(10, "UD");
    backend
        .all(|server| server.check = Check::Unclear)
        .assert_during(30, "UD");
    assert_eq!(backend.statuses(), [FAILING_OPEN]);
}

#[test]
fn fail_open_waits_for_backups() {
    let mut backend = Backend::new(2);
    backend.servers[1].reading.tier = Some(1);
    backend.servers[0].check = Check::Unwell;
    backend.assert_after(10, "DU");
    backend.servers[1].check = Check::Unwell;
    backend.assert_after(10, "UU");
}

#[test]
fn any_failure_qualifies_after_the_check_has_changed() {
    let mut backend = Backend::new(2);
    backend.policy.check = Some(Digest::of(b"wrong path"));
    backend.all(|server| (server.check, server.reading.check) = (Check::Failed, Check::Pending));
    backend.assert_during(300, "UU");

    // Traffic that grows slowly is no overload.
    for open in 1..20 {
        backend
            .all(|server| server.reading.open = open)
            .assert_during(30, "UU");
    }

    // Once a server has passed the new check, its failures mean what they say.
    backend.all(|server| server.check = Check::Passed).run(2);
    backend
        .all(|server| server.check = Check::Failed)
        .assert_after(7, "DD");
}

#[test]
fn outlier_is_ejected_while_the_backend_fails_open() {
    let mut backend = Backend::new(4);
    backend.all(|server| server.check = Check::Unwell).run(10);
    backend.servers[0].errors = 100;
    backend.run(1);
    backend.assert_during(20, "DUUU");
}

#[test]
fn actions_end_without_the_agent_and_fail_open_resumes_with_it() {
    let mut backend = Backend::new(2);
    backend.servers[0].errors = 100;
    backend.assert_after(1, "DU");
    backend.run_without_agent(4);
    assert_eq!(backend.states(), "UU");

    for is_restart in [false, true] {
        let mut backend = Backend::new(2);
        backend.all(|server| server.check = Check::Unwell).run(100);
        backend.run_without_agent(600);
        assert_eq!(backend.states(), "DD");
        if is_restart {
            backend.pool = Pool::new(backend.pool.held());
        }
        backend.decide(Duration::from_mins(10));
        backend.assert_during(100, "UU");
    }
}
