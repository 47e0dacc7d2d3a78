//! Addresses that move between load balancers, by real keepaliveds: what clients notice, and who has one twice.

mod clients;
mod elastic;
mod watch;

use std::net::{IpAddr, SocketAddr};
use std::process::Child;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hafleet_tests::moving::FREE;
use hafleet_tests::request::ask_from;
use hafleet_tests::spec::TRAFFIC_PORT;
use hafleet_tests::starve::Busy;
use hafleet_tests::{Fleet, wait_for, while_it_lasts};

use crate::figure::{Figure, percentile_ms, progress, told};
use clients::Clients;
use watch::Watch;

/// When an address counts as lost.
const LIMIT: Duration = Duration::from_secs(60);
/// A request to a machine that is gone gets no answer; one that is there answers within.
const ANSWER: Duration = Duration::from_millis(100);
/// How long the fleet works under full load.
const LOAD_SECS: u32 = 600;

/// Measures the parts that have `part` in their name, `keepalived` and `elastic`; `rounds` gives how often something is done, by how
/// often it is done in full.
pub(crate) fn measure(rounds: impl Fn(u32) -> u32, part: &str) -> Vec<Figure> {
    let elastic = match "elastic".contains(part) {
        true => told(elastic::measure(rounds(20))),
        false => Vec::new(),
    };
    if !"keepalived".contains(part) {
        return elastic;
    }
    let stage = Arc::new(Stage::set());
    let mut figures = told(stage.gone(rounds(50), true));
    figures.extend(told(stage.drained(rounds(10))));
    figures.extend(told(stage.twice(rounds(50))));
    figures.extend(told(stage.at_load(rounds(LOAD_SECS))));
    figures.extend(told(stage.gone(rounds(50), false)));
    figures.extend(elastic);
    figures
}

/// A fleet of three with two addresses.
struct Stage {
    fleet: Fleet,
    movers: Mutex<Vec<Child>>,
}

impl Stage {
    fn set() -> Self {
        let fleet = Fleet::builder().start();
        let spec = fleet.spec("first").replace("address: node", "address: '*'");
        let spec = format!(
            "{spec}addresses: [{{ip: {}}}, {{ip: {}}}]\n",
            FREE[0], FREE[1]
        );
        fleet.apply_everywhere(1, &spec);
        let movers = fleet
            .numbers()
            .into_iter()
            .map(|number| fleet.start_vrrp(number));
        let movers = movers.collect();
        let stage = Self {
            fleet,
            movers: Mutex::new(movers),
        };
        stage.settle();
        stage
    }

    /// The node that has the first address, alone.
    fn holder(&self) -> usize {
        wait_for("exactly one node holds the VIP", LIMIT, || {
            match self.fleet.at(ADDRESS).as_slice() {
                [holder] => Ok(*holder),
                other => Err(format!("the holders are {other:?}")),
            }
        })
    }

    /// Waits until each address is at one node and all agents say so, and nothing moves any more.
    fn settle(&self) {
        let mut last = (Vec::new(), Instant::now());
        wait_for("the VIPs settle", LIMIT, || {
            let at = FREE[..2]
                .iter()
                .map(|address| self.fleet.at((*address).into()));
            let at: Vec<_> = at.collect();
            if last.0 != at {
                last = (at.clone(), Instant::now());
            }
            let is_one = at.iter().all(|holders| holders.len() == 1);
            (is_one && last.1.elapsed() > Duration::from_secs(3))
                .then_some(())
                .ok_or_else(|| format!("{at:?}"))
        });
    }

    /// The machine that has the address is gone, with all agents alive or none.
    fn gone(&self, rounds: u32, with_agents: bool) -> Vec<Figure> {
        if !with_agents {
            self.fleet
                .numbers()
                .into_iter()
                .for_each(|number| self.fleet.kill_agent(number));
        }
        let what = match with_agents {
            true => "machine lost until its VIP responds elsewhere, max",
            false => "the same without agents, max",
        };
        let mut times = Vec::new();
        for round in 1..=rounds {
            let holder = self.holder();
            self.fleet.unplug(holder);
            let begun = Instant::now();
            wait_for("the VIP responds on another node", LIMIT, || {
                ask_from(self.fleet.outside(), (ADDRESS, TRAFFIC_PORT).into(), ANSWER)
                    .map_err(|fault| fault.to_string())
            });
            times.push(begun.elapsed());
            progress(what, round, rounds, &format!("{:.2?}", begun.elapsed()));
            self.fleet.plug(holder);
            self.settle();
        }
        let slowest = percentile_ms(&times, 100) / 1e3;
        let median = percentile_ms(&times, 50) / 1e3;
        vec![
            Figure::under(what, slowest, "s", 1.5)
                .beside(format!("{rounds} rounds, median {median:.2} s")),
        ]
    }

    /// A drain under 1,000 requests a second.
    fn drained(&self, rounds: u32) -> Vec<Figure> {
        let (mut late, mut under_way, mut sent) = (0, 0, 0);
        for round in 1..=rounds {
            let holder = self.holder();
            let id = self.fleet.node(holder).id();
            let clients =
                Clients::start(self.fleet.outside(), (ADDRESS, TRAFFIC_PORT).into(), 1_000);
            while_it_lasts(Instant::now(), Duration::from_secs(1), || ());
            self.fleet
                .client()
                .run(&["node", "drain", id])
                .expect_code(0);
            wait_for("the VIP moves", LIMIT, || match self.holder() {
                same if same == holder => Err("the holder is unchanged"),
                _ => Ok(()),
            });
            while_it_lasts(Instant::now(), Duration::from_secs(1), || ());
            let seen = clients.stop();
            (late, under_way, sent) = (
                late + seen.late,
                under_way + seen.under_way,
                sent + seen.sent,
            );
            progress("drains under load", round, rounds, &format!("{seen:?}"));
            self.fleet
                .client()
                .run(&["node", "undrain", id])
                .expect_code(0);
            self.settle();
        }
        let name = "drain at 1,000 requests/s: lost requests that started after the new holder's announcement";
        vec![
            Figure::exactly(name, f64::from(late), "requests", 0.0)
                .beside(format!("{rounds} drains, {sent} requests")),
            Figure::plain(
                "drain at 1,000 requests/s: lost in-flight requests",
                f64::from(under_way),
                "requests",
            ),
        ]
    }

    /// keepaliveds are killed and started again, and machines cut off and joined.
    fn twice(self: &Arc<Self>, rounds: u32) -> Vec<Figure> {
        let watch = Watch::begin(Arc::clone(self));
        for round in 1..=rounds {
            let holder = self.holder();
            for process in self.fleet.node(holder).namespace().processes() {
                if process.program == "keepalived" {
                    process.kill();
                }
            }
            self.settle();
            let holder = self.holder();
            self.restart(holder);
            self.settle();
            let holder = self.holder();
            watch.cut(Some(holder));
            self.fleet.unplug(holder);
            wait_for("another node takes over the VIP", LIMIT, || {
                let others = self
                    .fleet
                    .at(ADDRESS)
                    .into_iter()
                    .filter(|at| *at != holder);
                (others.count() > 0).then_some(()).ok_or("no other node holds it")
            });
            self.fleet.plug(holder);
            watch.cut(None);
            self.settle();
            progress(
                "kills, restarts and partitions",
                round,
                rounds,
                &format!("{:.2?}", watch.longest()),
            );
        }
        let name = "VIP held by two connected nodes, max";
        vec![
            Figure::under(name, watch.end().longest.as_secs_f64(), "s", 1.0)
                .beside(format!("{rounds} each of kills, restarts and partitions")),
        ]
    }

    /// `hafleet vrrp` of node `number` is stopped in good order and started again.
    fn restart(&self, number: usize) {
        let mut movers = self.movers.lock().expect("the lock is not poisoned");
        let mover = &mut movers[number - 1];
        let process = hafleet_tests::process::Process::find(mover.id());
        process
            .expect("the VRRP process is running")
            .signal(rustix::process::Signal::TERM);
        mover.wait().expect("the VRRP process exits");
        *mover = self.fleet.start_vrrp(number);
    }

    /// All cores are busy, and clients ask.
    fn at_load(self: &Arc<Self>, seconds: u32) -> Vec<Figure> {
        let watch = Watch::begin(Arc::clone(self));
        let busy = Busy::all_processors();
        let clients = Clients::start(self.fleet.outside(), (ADDRESS, TRAFFIC_PORT).into(), 500);
        while_it_lasts(Instant::now(), Duration::from_secs(seconds.into()), || ());
        drop(busy);
        let seen = clients.stop();
        let name = "spurious VIP moves with all cores busy";
        vec![
            Figure::exactly(name, f64::from(watch.end().moves), "moves", 0.0)
                .beside(format!("{seconds} s, {} requests", seen.sent)),
        ]
    }
}

const ADDRESS: IpAddr = IpAddr::V4(FREE[0]);

/// Where clients ask.
pub(super) type Target = SocketAddr;
