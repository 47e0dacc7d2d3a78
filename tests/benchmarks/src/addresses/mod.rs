//! Measures VIP failover with real keepalived processes: failover time, lost requests, duplicate holders and spurious
//! moves.
//!
//! The *holder* is the node that currently has the VIP. The [`elastic`] module measures the failover of Elastic IPs,
//! and [`serving`] measures failover from nodes that run but cannot serve.

mod clients;
mod elastic;
mod holder_monitor;
pub(crate) mod serving;

use std::net::IpAddr;
use std::process::Child;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hafleet_tests::cpu::CpuHog;
use hafleet_tests::request::http_get_from;
use hafleet_tests::spec::TRAFFIC_PORT;
use hafleet_tests::vip::FREE_ADDRESSES;
use hafleet_tests::{Fleet, repeat_for, wait_for};

use crate::measurement::{Measurement, log_results, percentile_ms, progress};
use clients::Clients;
use holder_monitor::HolderMonitor;

/// The VIP that is measured. It is the first of the fixture's two VIPs.
const VIP: IpAddr = IpAddr::V4(FREE_ADDRESSES[0]);
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of one request to the VIP. It is short for precise timing, but a live machine responds within it.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// The duration of the CPU stress test, which counts spurious VIP moves.
const STRESS_SECS: u32 = 600;

/// The state of the agents during a failover. keepalived must move the VIP even if the agents are dead.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Agents {
    Running,
    Killed,
}

/// How VRRP advertisements are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Multicast,
    Unicast,
}

impl Transport {
    fn name(self) -> &'static str {
        match self {
            Self::Multicast => "multicast",
            Self::Unicast => "unicast",
        }
    }
}

/// Runs the benchmark sections whose names contain `section_filter`. The sections are `keepalived multicast`,
/// `keepalived unicast` and `elastic`.
///
/// `scale` converts a count or duration of a full run into the value for this run, which `--divide` may reduce.
pub(crate) fn measure(scale: impl Fn(u32) -> u32, section_filter: &str) -> Vec<Measurement> {
    let mut results = Vec::new();
    for transport in [Transport::Multicast, Transport::Unicast] {
        if format!("keepalived {}", transport.name()).contains(section_filter) {
            results.extend(measure_vips(&scale, transport));
        }
    }
    if "elastic".contains(section_filter) {
        results.extend(log_results(elastic::measure(scale(20))));
    }
    results
}

fn measure_vips(scale: impl Fn(u32) -> u32, transport: Transport) -> Vec<Measurement> {
    let mut results = Vec::new();
    let mut record = |mut measurements: Vec<Measurement>| {
        if transport == Transport::Unicast {
            for measurement in &mut measurements {
                measurement.name.insert_str(0, "unicast: ");
            }
        }
        results.extend(log_results(measurements));
    };
    let fixture = Arc::new(Fixture::start(transport));
    record(fixture.machine_loss(scale(50), Agents::Running));
    record(fixture.drain_losses(scale(10)));
    record(fixture.duplicate_holders(scale(50)));
    record(fixture.vrrp_outage(scale(20)));
    record(fixture.spurious_moves(scale(STRESS_SECS)));
    // This measurement comes last, because it leaves the agents dead.
    record(fixture.machine_loss(scale(50), Agents::Killed));
    results
}

/// A three-node fleet with two VIPs.
struct Fixture {
    fleet: Fleet,
    /// Each node's `hafleet agent vrrp` process, which supervises keepalived.
    vrrp_processes: Mutex<Vec<Child>>,
}

impl Fixture {
    fn start(transport: Transport) -> Self {
        let fleet = Fleet::builder().start();
        // A wildcard bind accepts connections to the VIPs.
        let spec = fleet.spec("first").replace("address: node", "address: '*'");
        let options = match transport {
            Transport::Multicast => "",
            Transport::Unicast => ", unicast: true",
        };
        let spec = format!(
            "{spec}addresses: [{{ip: {}{options}}}, {{ip: {}{options}}}]\n",
            FREE_ADDRESSES[0], FREE_ADDRESSES[1]
        );
        fleet.apply_and_wait(1, &spec);
        let vrrp_processes = fleet
            .node_numbers()
            .into_iter()
            .map(|number| fleet.start_vrrp(number));
        let vrrp_processes = vrrp_processes.collect();
        let fixture = Self {
            fleet,
            vrrp_processes: Mutex::new(vrrp_processes),
        };
        fixture.wait_stable_holders();
        fixture
    }

    /// Waits until exactly one node holds the first VIP, and returns that node.
    fn wait_single_holder(&self) -> usize {
        wait_for(
            "exactly one node holds the VIP",
            FAILOVER_TIMEOUT,
            || match self.fleet.holders_of(VIP).as_slice() {
                [holder] => Ok(*holder),
                other => Err(format!("the holders are {other:?}")),
            },
        )
    }

    /// Waits until [`VIP`] responds to a client. `condition` describes the wait in the timeout message.
    fn wait_response(&self, condition: &str) {
        wait_for(condition, FAILOVER_TIMEOUT, || {
            http_get_from(
                self.fleet.outside(),
                (VIP, TRAFFIC_PORT).into(),
                PROBE_TIMEOUT,
            )
            .map_err(|error| error.to_string())
        });
    }

    /// Waits until each VIP has had the same single holder for 3 s.
    fn wait_stable_holders(&self) {
        let (mut last_holders, mut unchanged_since) = (Vec::new(), Instant::now());
        wait_for("the VIPs settle", FAILOVER_TIMEOUT, || {
            let holders_by_vip = FREE_ADDRESSES[..2]
                .iter()
                .map(|address| self.fleet.holders_of((*address).into()));
            let holders_by_vip: Vec<_> = holders_by_vip.collect();
            if last_holders != holders_by_vip {
                last_holders.clone_from(&holders_by_vip);
                unchanged_since = Instant::now();
            }
            let has_single_holders = holders_by_vip.iter().all(|holders| holders.len() == 1);
            (has_single_holders && unchanged_since.elapsed() > Duration::from_secs(3))
                .then_some(())
                .ok_or_else(|| format!("{holders_by_vip:?}"))
        });
    }

    /// Measures the time from losing the holder's machine until the VIP responds on another node.
    fn machine_loss(&self, rounds: u32, agents: Agents) -> Vec<Measurement> {
        if agents == Agents::Killed {
            self.fleet
                .node_numbers()
                .into_iter()
                .for_each(|number| self.fleet.kill_agent(number));
        }
        let label = match agents {
            Agents::Running => "time from a machine's loss until its VIP responds elsewhere, max",
            Agents::Killed => "the same without agents, max",
        };
        let mut times = Vec::new();
        for round in 1..=rounds {
            let holder = self.wait_single_holder();
            self.fleet.unplug(holder);
            let started = Instant::now();
            self.wait_response("the VIP responds on another node");
            times.push(started.elapsed());
            progress(label, round, rounds, &format!("{:.2?}", started.elapsed()));
            self.fleet.plug(holder);
            self.wait_stable_holders();
        }
        let slowest_s = percentile_ms(&times, 100) / 1e3;
        let median = percentile_ms(&times, 50) / 1e3;
        vec![
            Measurement::must_be_below(label, slowest_s, "s", 1.5)
                .with_note(format!("{rounds} rounds, median {median:.2} s")),
        ]
    }

    /// Blocks VRRP for 2 s, so that several nodes take the VIP. Measures the time from unblocking VRRP until the VIP
    /// has a single holder and responds.
    fn vrrp_outage(&self, rounds: u32) -> Vec<Measurement> {
        let label = "time from the end of a 2 s VRRP outage until the VIP responds, max";
        let mut times = Vec::new();
        for round in 1..=rounds {
            self.fleet.network().set_vrrp_allowed(false);
            // Lengthen each round's outage by a different amount, up to 300 ms. Different nodes then send the first
            // advertisement after the outage.
            let extra_ms = round * 70 % 300;
            pause(Duration::from_millis((2_000 + extra_ms).into()));
            self.fleet.network().set_vrrp_allowed(true);
            let started = Instant::now();
            self.wait_single_holder();
            self.wait_response("the VIP responds");
            times.push(started.elapsed());
            progress(label, round, rounds, &format!("{:.2?}", started.elapsed()));
            self.wait_stable_holders();
        }
        let slowest_s = percentile_ms(&times, 100) / 1e3;
        vec![
            Measurement::must_be_below(label, slowest_s, "s", 1.5)
                .with_note(format!("{rounds} rounds")),
        ]
    }

    /// Drains the holder while clients send 1,000 requests per second, and counts the lost requests.
    fn drain_losses(&self, rounds: u32) -> Vec<Measurement> {
        let (mut lost_after_move, mut lost_in_flight, mut sent) = (0, 0, 0);
        for round in 1..=rounds {
            let holder = self.wait_single_holder();
            let id = self.fleet.node(holder).id();
            let clients = Clients::start(self.fleet.outside(), (VIP, TRAFFIC_PORT).into(), 1_000);
            pause(Duration::from_secs(1));
            self.fleet
                .client()
                .run(&["node", "drain", id])
                .expect_code(0);
            wait_for("the VIP moves", FAILOVER_TIMEOUT, || {
                match self.wait_single_holder() {
                    same if same == holder => Err("the holder is unchanged"),
                    _ => Ok(()),
                }
            });
            pause(Duration::from_secs(1));
            let counts = clients.stop();
            lost_after_move += counts.lost_after_move;
            lost_in_flight += counts.lost_in_flight;
            sent += counts.sent;
            progress("drains under load", round, rounds, &format!("{counts:?}"));
            self.fleet
                .client()
                .run(&["node", "undrain", id])
                .expect_code(0);
            self.wait_stable_holders();
        }
        let name = "drain at 1,000 requests/s: lost requests that started after the new holder's announcement";
        vec![
            Measurement::must_equal(name, f64::from(lost_after_move), "requests", 0.0)
                .with_note(format!("{rounds} drains, {sent} requests")),
            Measurement::without_limit(
                "drain at 1,000 requests/s: lost in-flight requests",
                f64::from(lost_in_flight),
                "requests",
            ),
        ]
    }

    /// Measures the longest *overlap*: a period in which two nodes that can reach each other hold the same VIP.
    ///
    /// Each round injects three faults: it kills keepalived, restarts `hafleet agent vrrp`, and partitions a node.
    /// A fault always targets the node that currently holds the VIP.
    fn duplicate_holders(self: &Arc<Self>, rounds: u32) -> Vec<Measurement> {
        let monitor = HolderMonitor::start(Arc::clone(self));
        for round in 1..=rounds {
            let holder = self.wait_single_holder();
            for process in self.fleet.node(holder).namespace().processes() {
                if process.program == "keepalived" {
                    process.kill();
                }
            }
            self.wait_stable_holders();

            let holder = self.wait_single_holder();
            self.restart_vrrp(holder);
            self.wait_stable_holders();

            let holder = self.wait_single_holder();
            // The partitioned node may keep the VIP, which does not count as an overlap.
            monitor.set_partitioned(Some(holder));
            self.fleet.unplug(holder);
            wait_for("another node takes over the VIP", FAILOVER_TIMEOUT, || {
                let others = self
                    .fleet
                    .holders_of(VIP)
                    .into_iter()
                    .filter(|node| *node != holder);
                (others.count() > 0)
                    .then_some(())
                    .ok_or("no other node holds it")
            });
            self.fleet.plug(holder);
            monitor.set_partitioned(None);
            self.wait_stable_holders();
            progress(
                "kills, restarts and partitions",
                round,
                rounds,
                &format!("{:.2?}", monitor.longest_overlap()),
            );
        }
        let name = "VIP held by two connected nodes, max";
        vec![
            Measurement::must_be_below(
                name,
                monitor.stop().longest_overlap.as_secs_f64(),
                "s",
                1.0,
            )
            .with_note(format!("{rounds} each of kills, restarts and partitions")),
        ]
    }

    fn restart_vrrp(&self, number: usize) {
        let mut vrrp_processes = self
            .vrrp_processes
            .lock()
            .expect("the lock is not poisoned");
        let child = &mut vrrp_processes[number - 1];
        let process = hafleet_tests::process::Process::find(child.id());
        process
            .expect("the VRRP process is running")
            .signal(rustix::process::Signal::TERM);
        child.wait().expect("the VRRP process exits");
        *child = self.fleet.start_vrrp(number);
    }

    /// Counts spurious VIP moves under client traffic with all cores busy.
    fn spurious_moves(self: &Arc<Self>, seconds: u32) -> Vec<Measurement> {
        let monitor = HolderMonitor::start(Arc::clone(self));
        let cpu_hog = CpuHog::on_all_cpus();
        let clients = Clients::start(self.fleet.outside(), (VIP, TRAFFIC_PORT).into(), 500);
        pause(Duration::from_secs(seconds.into()));
        drop(cpu_hog);
        let counts = clients.stop();
        let name = "spurious VIP moves with all cores busy";
        vec![
            Measurement::must_equal(name, f64::from(monitor.stop().moves), "moves", 0.0)
                .with_note(format!("{seconds} s, {} requests", counts.sent)),
        ]
    }
}

fn pause(duration: Duration) {
    repeat_for(Instant::now(), duration, || ());
}
