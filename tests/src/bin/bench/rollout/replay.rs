//! What HAProxies have counted during good changes, and those changes again, in other company.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use hafleet_haproxy::RuntimeSocket;
use hafleet_model::NodeId;
use hafleet_rollout::{Advice, Alarm, Group, Heard, Judge, Reading, Rules};
use hafleet_tests::Fleet;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{MissedTickBehavior, interval};

use crate::change::{newest, runtime};

/// The process and the statistics of each node, second by second.
type Series = Vec<Vec<(u64, Reading)>>;

/// Reads the statistics of all nodes each second, until it is stopped.
pub(super) struct Recorder {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Series>,
}

impl Recorder {
    pub(super) fn start(fleet: &Fleet) -> Self {
        let homes = fleet.numbers().into_iter();
        let homes = homes.map(|number| fleet.node(number).settings().home.join("run"));
        let homes: Vec<_> = homes.collect();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || runtime().block_on(record(&homes, &stopped)));
        Self { stop, thread }
    }

    pub(super) fn stop(self) -> Recording {
        self.stop.store(true, Ordering::Relaxed);
        Recording(self.thread.join().expect("HAProxies tell their statistics"))
    }
}

async fn record(homes: &[PathBuf], stopped: &AtomicBool) -> Series {
    let mut series = vec![Vec::new(); homes.len()];
    let mut ticks = interval(Duration::from_secs(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !stopped.load(Ordering::Relaxed) {
        ticks.tick().await;
        for (home, series) in homes.iter().zip(&mut series) {
            let socket = RuntimeSocket::new(newest(home));
            // One that is being replaced does not answer.
            let (Ok(page), Ok(info)) = (socket.stat().await, socket.info().await) else {
                continue;
            };
            let number = |name| info.field(name).and_then(|field| field.parse().ok());
            let process = number("Pid").unwrap_or_default();
            let uptime = Duration::from_secs(number("Uptime_sec").unwrap_or_default());
            series.push((process, Reading::of(&page, process, uptime)));
        }
    }
    series
}

/// What they were.
pub(super) struct Recording(Series);

impl Recording {
    /// For so long a change is watched.
    const WATCHED: usize = 75;

    /// Has one node try a good change again, by the seed, beside others at other times. Why it is ended, which is wrong.
    pub(super) fn replay(&self, seed: u64) -> Option<Alarm> {
        let mut chance = StdRng::seed_from_u64(seed);
        let changes = self.0.iter().enumerate().flat_map(|(node, series)| {
            let last = series.len().saturating_sub(Self::WATCHED);
            let changes = (1..last).filter(|at| series[*at].0 != series[at - 1].0);
            changes.map(move |at| (node, at))
        });
        let changes: Vec<_> = changes.collect();
        assert!(!changes.is_empty(), "too short a time was recorded");
        let (canary, change) = changes[chance.random_range(0..changes.len())];
        let from: Vec<_> = (self.0.iter())
            .map(|series| chance.random_range(0..series.len() - Self::WATCHED))
            .collect();
        let ids: Vec<_> = (0..self.0.len())
            .map(|node| NodeId::new(format!("n{node}")).expect("a plain word"))
            .collect();
        let mut judge = Judge::new(BTreeSet::from([ids[canary].clone()]), Rules::default());
        let mut group = Group::New;
        for second in 0..Self::WATCHED {
            let heard = ids.iter().enumerate().map(|(node, id)| {
                let (from, group) = match node == canary {
                    true if second == 0 => (change - 1, Group::Old),
                    true => (change - 1, group),
                    false => (from[node], Group::Old),
                };
                let (_, reading) = &self.0[node][from + second];
                (id.clone(), Heard::Reading(group, reading.clone()))
            });
            let heard: BTreeMap<_, _> = heard.collect();
            let now = Duration::from_secs(second.try_into().expect("a few"));
            group = match judge.see(now, heard) {
                None => group,
                Some(Advice::Pause(_)) => Group::Old,
                Some(Advice::Resume(_)) => Group::New,
                Some(Advice::TakeBack(alarm)) => return Some(alarm),
            };
        }
        None
    }
}
