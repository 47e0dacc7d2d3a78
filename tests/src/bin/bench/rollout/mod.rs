//! Changes that some load balancers try before the others: whether bad ones are found, how soon, and whether good ones pass.
//!
//! One fleet of ten serves a shop meanwhile, and each request of its clients is looked at.

mod clients;
mod cost;
mod marks;
mod replay;
mod shop;
mod waves;

use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_tests::certificate::Certificate;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::{Fleet, wait_for};

use crate::figure::{Figure, percentile_ms, progress, told};
use crate::reloads::{count, pass};
use clients::{Clients, Losses, Mix, NAME};
use marks::Marks;
use replay::Recorder;
use shop::{Application, BAD, Change, GOOD};

const NODES: u8 = 10;
/// How long clients have asked for something before it is changed. Connections to its servers are opened meanwhile.
const BEFORE: Duration = Duration::from_secs(3);
/// A bad change that runs for so long was not found.
const LIMIT: &str = "90s";
/// How long a good change is tried.
const GOOD_FOR: &str = "8s";
/// The shortest time of which replays are made.
const RECORDED: Duration = Duration::from_secs(150);

/// Measures the parts with `part` in their names; `rounds` gives how often something is done, by how often it is done in full.
pub(crate) fn measure(rounds: impl Fn(u32) -> u32, part: &str) -> Vec<Figure> {
    let is_wanted = |name: &str| name.contains(part);
    let fleet = Fleet::builder().nodes(NODES).start();
    let certificate = |name: &str| {
        let directory = fleet.scratch().directory(name);
        Certificate::make(directory, name, "ec:prime256v1")
    };
    let (ours, other) = (certificate(NAME), certificate("other.test"));
    for (name, certificate) in [("shop.pem", &ours), ("other.pem", &other)] {
        let files = ["cert.pem", "chain.pem", "key.pem"].map(|file| certificate.file(file));
        let words = ["certificate", "put", name, &files[0], &files[1], &files[2]];
        fleet.client().run(&words).expect_code(0);
    }
    let _application = Application::start(&fleet, &ours);
    fleet.apply_everywhere(1, &shop::spec(&fleet, "old"));
    let clients = Clients::start(&fleet, ours.file("chain.pem").as_ref());
    pass(Duration::from_secs(15));

    let trials = Trials { fleet, clients };
    let mut figures = Vec::new();
    if is_wanted("good") {
        figures.extend(told(trials.good(rounds(20), rounds(10_000))));
    }
    if is_wanted("bad") {
        figures.extend(told(trials.bad(rounds(60))));
    }
    if is_wanted("waves") {
        figures.extend(told(waves::measure(&trials.fleet)));
    }
    let Trials { fleet, clients } = trials;
    drop(clients);
    if is_wanted("cost") {
        figures.extend(told(cost::measure(&fleet)));
    }
    figures
}

struct Trials {
    fleet: Fleet,
    clients: Clients,
}

/// What became of a bad change.
struct Ended {
    /// The time from the first to the last answer by the bad spec.
    lasted: Duration,
    was_found: bool,
    /// Requests that other load balancers lost.
    lost: u64,
}

impl Trials {
    /// The load balancer whose turn it is in run number `run`: not the leader.
    fn canary(&self, run: u32) -> usize {
        let others = self.fleet.but(&[self.fleet.leader()]);
        others[run as usize % others.len()]
    }

    /// How many requests all but the node `canary` have lost since this was last asked. Says which, and how the machine was.
    fn lost_beside(&self, canary: Option<usize>, when: &str) -> u64 {
        let Losses {
            mut requests,
            stall,
        } = self.clients.take_losses();
        requests.retain(|(node, _), _| Some(*node) != canary);
        if !requests.is_empty() {
            eprintln!("lost {when}, by node: {requests:?}; clients stood still for {stall:.1?}");
        }
        requests.values().sum()
    }

    fn bad(&self, runs: u32) -> Vec<Figure> {
        let (mut times, mut all_fail, mut missed, mut lost) = (vec![], vec![], vec![], 0);
        for run in 0..runs {
            let change = &BAD[run as usize % BAD.len()];
            let round = run / 12;
            // From all requests to 30 %.
            let share = 1.0 - 0.7 * f64::from(round % 5) / 4.0;
            let ended = self.one(change, run, share);
            let words = format!("{}, {:.0} % of the requests", change.name, share * 100.0);
            let seconds = ended.lasted.as_secs_f64();
            eprintln!("bad change {} of {runs}, {words}: {seconds:.1} s", run + 1);
            lost += ended.lost;
            times.push(ended.lasted);
            if share >= 1.0 && !change.leaves_a_server() {
                all_fail.push(ended.lasted);
            }
            if !ended.was_found {
                missed.push(words);
            }
        }
        let found = f64::from(runs) - count(missed.len() as u64);
        let mut figures = vec![
            Figure::over(
                "bad changes taken back by themselves",
                found,
                "",
                f64::from(runs) * 59.0 / 60.0,
            )
            .beside(missed.join("; ")),
            Figure::exactly(
                "requests lost on other load balancers",
                count(lost),
                "",
                0.0,
            ),
            Figure::under(
                "a bad change runs for, p95",
                percentile_ms(&times, 95),
                "ms",
                10_000.0,
            )
            .beside(format!("p50 {:.0} ms", percentile_ms(&times, 50))),
        ];
        if !all_fail.is_empty() {
            let p95 = percentile_ms(&all_fail, 95);
            figures.push(Figure::under(
                "the same where all requests fail, p95",
                p95,
                "ms",
                5_000.0,
            ));
        }
        figures
    }

    fn one(&self, change: &Change, run: u32, share: f64) -> Ended {
        let service = change.service(run.try_into().expect("a few"));
        let (fleet, canary) = (&self.fleet, self.canary(run));
        self.clients.ask_for(Mix {
            service,
            share,
            by_tls: change.is_of_tls().then_some(canary - 1),
        });
        pass(BEFORE);
        self.lost_beside(None, "before the change");
        let marker = format!("bad{run}");
        let spec = change.make(&shop::spec(fleet, &marker), service);
        let marks = Marks::start(fleet, &[canary]);
        let id = fleet.node(canary).id();
        let words = ["--nodes", id, "--for", LIMIT, "-m", &marker];
        fleet.client().apply(&spec, &words).expect_code(0);
        let ended = wait_for("a trial ends", 3 * PATIENCE, || {
            // Each look is a process, and takes the clients' processor.
            pass(Duration::from_millis(500));
            let shown = rollout(fleet);
            let last = shown.taken_back.filter(|last| comment(last) == marker);
            last.ok_or_else(|| format!("{:?}", shown.comparison))
        });
        pass(Duration::from_millis(500));
        let lost = self.lost_beside(Some(canary), "beside a bad change");
        let ran = marks.stop(&marker).swap_remove(0);
        Ended {
            lasted: ran.map_or(Duration::ZERO, |(first, last)| last - first),
            was_found: ended.harmful,
            lost,
        }
    }

    fn good(&self, runs: u32, replays: u32) -> Vec<Figure> {
        let (recorder, begun) = (Recorder::start(&self.fleet), Instant::now());
        let mut ended = Vec::new();
        for run in 0..runs {
            let change = &GOOD[run as usize % GOOD.len()];
            let service = change.service(run.try_into().expect("a few"));
            let spec = change.make(&shop::spec(&self.fleet, &format!("good{run}")), service);
            let canary = self.fleet.node(self.canary(run)).id();
            let words = ["--nodes", canary, "--wait", GOOD_FOR];
            let tried = self.fleet.client().apply(&spec, &words);
            progress("good changes", run + 1, runs, change.name);
            // After a promotion all ten would reload at once, on this one machine, which no replay of one alone stands for.
            match tried.code {
                Some(0) => drop(
                    self.fleet
                        .client()
                        .run(&["rollout", "abort"])
                        .expect_code(0),
                ),
                _ => ended.push(format!("{}: {}", change.name, tried.stderr.trim())),
            }
            self.lost_beside(None, "during a good change");
        }
        pass(RECORDED.saturating_sub(begun.elapsed()));
        let recording = recorder.stop();
        let wrong = (0..replays).filter_map(|seed| recording.replay(seed.into()));
        let wrong: Vec<_> = wrong.collect();
        for alarm in wrong.iter().take(20) {
            eprintln!("a replay was ended: {alarm}");
        }
        let share = count(wrong.len() as u64) / f64::from(replays) * 100.0;
        vec![
            Figure::exactly(
                "good changes ended for no reason",
                count(ended.len() as u64),
                "",
                0.0,
            )
            .beside(ended.join("; ")),
            Figure::under(
                "replays of good changes ended for no reason",
                share,
                "%",
                0.5,
            )
            .beside(format!("of {replays}")),
        ]
    }
}

fn rollout(fleet: &Fleet) -> v1::GetRolloutResponse {
    let words = ["rollout", "--output", "json"];
    fleet.client().run(&words).expect_code(0).json()
}

fn comment(last: &v1::TakenBack) -> &str {
    let provenance = last.provenance.as_ref();
    provenance.map_or("", |provenance| &provenance.comment)
}
