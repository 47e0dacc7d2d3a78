//! Replays whole rollouts of a harmless change over recorded counters, to measure the false-alarm rate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::rollout::Verdict;
use hafleet_model::spec::{self, RolloutRules};
use hafleet_model::{NodeId, Revision, Term};
use hafleet_query::Statistics;
use hafleet_rollout::{
    AnalysisRules, Assessment, Canary, CanaryAction, Monitor, Observation, Sample, Scope, combine,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::recording::{self, NODES};
use crate::measurement::Measurement;

/// The minimum and maximum seconds of history before a replay.
const HISTORY: (usize, usize) = (60, 600);
/// The seconds of the recording that are reserved for the replay itself.
const MAX_REPLAY_SECS: usize = 300;
/// The agents' sampling interval in seconds while nothing changes.
const IDLE_INTERVAL: usize = 5;

struct Replay {
    samples: Vec<(Duration, Vec<Sample>)>,
    ids: Vec<NodeId>,
    /// A change of the frontend, of a global setting, and of the busiest backend.
    scopes: [Scope; 3],
}

#[derive(Default)]
struct Outcome {
    was_retried: bool,
    failure: Option<String>,
}

pub(super) fn measure(length: Duration, replays: u32) -> Vec<Measurement> {
    let parse = |page: &String| Sample::parse(&Statistics::parse(page).expect("statistics"), 1);
    let recording = recording::load_or_record(length).into_iter();
    let samples = recording.map(|(at, pages)| (at, pages.iter().map(parse).collect()));
    let (text, load) = (recording::spec(), |text: &str| {
        spec::load(text).expect("a valid spec").spec
    });
    let scope = |from, to| Scope::between(&load(&text), &load(&text.replace(from, to)));
    let replay = Replay {
        samples: samples.collect(),
        ids: Vec::from_iter(
            (0..NODES).map(|node| NodeId::new(format!("n{node}")).expect("a valid node ID")),
        ),
        scopes: [
            scope("    routes:", "    maxconn: 900\n    routes:"),
            scope("{threads: 1}", "{threads: 1, maxconn: 3000}"),
            scope("{name: b0,", "{name: b0, balance: first,"),
        ],
    };
    let outcomes: Vec<_> = (0..replays).map(|seed| replay.run(seed.into())).collect();
    let failures: Vec<_> = outcomes
        .iter()
        .filter_map(|outcome| outcome.failure.as_ref())
        .collect();
    for failure in failures.iter().take(30) {
        eprintln!("a replay failed: {failure}");
    }
    let percent = |count: usize| 100.0 * count as f64 / f64::from(replays);
    let retried = outcomes
        .iter()
        .filter(|outcome| outcome.was_retried)
        .count();
    let basis = format!("of {replays}, over {} s of counters", replay.samples.len());
    vec![
        Measurement::must_be_below(
            "replayed good changes that failed",
            percent(failures.len()),
            "%",
            0.5,
        )
        .with_note(basis),
        Measurement::must_be_below(
            "replayed good changes that were retried",
            percent(retried),
            "%",
            10.0,
        ),
    ]
}

impl Replay {
    /// Replays one rollout from a random moment. Half of them have no peers and no traffic in the last wave, like an active/passive pair.
    fn run(&self, seed: u64) -> Outcome {
        let mut rng = StdRng::seed_from_u64(seed);
        let start = rng.random_range(HISTORY.0..self.samples.len() - MAX_REPLAY_SECS);
        let (node, has_peers) = (rng.random_range(0..NODES), rng.random_bool(0.5));
        let scope = &self.scopes[rng.random_range(0..self.scopes.len())];
        let defaults = RolloutRules::default();
        let rules = AnalysisRules {
            min_duration: defaults.settle.duration(),
            timeout: defaults.patience.duration(),
            stop_at: defaults.stop_at,
            accepted: BTreeSet::new(),
        };
        let baselines = [(self.ids[node].clone(), self.monitor(node, start).baseline())];
        let mut canary = Canary::new(Arc::new(scope.clone()), rules, baselines.into());
        let (mut outcome, mut is_candidate) = (Outcome::default(), true);
        for (second, (now, samples)) in self.samples.iter().enumerate().skip(start) {
            let polled = (0..NODES).filter(|other| has_peers || *other == node);
            let observations: BTreeMap<_, _> = polled
                .map(|other| {
                    let observation = Observation::Running {
                        is_candidate: other == node && is_candidate,
                        sample: samples[other].clone(),
                        degraded: Vec::new(),
                    };
                    (self.ids[other].clone(), observation)
                })
                .collect();
            match canary.observe(*now, observations) {
                Some(CanaryAction::Fail(reason)) => {
                    outcome.failure = Some(format!("at {start} s: {reason}"));
                    break;
                }
                // The analysis reverts the canary or retries the candidate on it.
                Some(action) => {
                    (outcome.was_retried, is_candidate) = (true, action == CanaryAction::Retry);
                }
                None if matches!(canary.progress(*now).assessment, Assessment::Done(_)) => {
                    outcome.failure = has_peers
                        .then(|| self.last_wave(node, second, scope))
                        .flatten();
                    break;
                }
                None => {}
            }
        }
        outcome
    }

    /// Returns the monitor of `node` with its history up to `second`.
    fn monitor(&self, node: usize, second: usize) -> Monitor {
        let mut monitor = Monitor::default();
        let history = &self.samples[second.saturating_sub(HISTORY.1)..=second];
        for (now, samples) in history.iter().rev().step_by(IDLE_INTERVAL).rev() {
            monitor.observe(*now, 0, samples[node].clone(), false);
        }
        monitor
    }

    /// Returns why the last wave fails, if it does.
    fn last_wave(&self, canary: usize, start: usize, scope: &Scope) -> Option<String> {
        let revision = Revision::new(Term(1), 2);
        let others = (0..NODES).filter(|node| *node != canary);
        let mut monitors: Vec<_> = others
            .map(|node| (node, self.monitor(node, start)))
            .collect();
        for (_, monitor) in &mut monitors {
            monitor.begin(
                self.samples[start].0,
                revision,
                Some(scope.clone()),
                Default::default(),
            );
        }
        for (now, samples) in &self.samples[start..] {
            for (node, monitor) in &mut monitors {
                monitor.observe(*now, 0, samples[*node].clone(), false);
            }
            let reports = monitors
                .iter()
                .map(|(node, monitor)| (&self.ids[*node], monitor.change_report()));
            if let Assessment::Done(end) =
                combine(revision, &Vec::from_iter(reports), &BTreeSet::new())
            {
                let failure = format!("last wave at {start} s: {}", end.reason);
                return (end.verdict == Verdict::Failed).then_some(failure);
            }
        }
        None
    }
}
