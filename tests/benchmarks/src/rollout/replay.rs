//! Measures how often the traffic analysis of rollouts raises a false alarm. Each *replay* simulates a whole rollout
//! on recorded HAProxy counters. The spec never changed during the recording, so every failure or retry is a false
//! alarm. In a *retry*, the analysis reverts the canary node and then applies the candidate to that node again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::report::DegradedBackends;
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

// The *history* is the part of the recording before a replay starts. It provides each node's baseline.
const MIN_HISTORY_SECS: usize = 60;
const MAX_HISTORY_SECS: usize = 600;
/// A replay starts at least this many seconds before the end of the recording.
const MAX_REPLAY_SECS: usize = 300;
/// The interval at which agents sample their counters while nothing changes.
const IDLE_INTERVAL_SECS: usize = 5;
// The recording has no reloads and no wall-clock times, so all samples use the same placeholders.
const PROCESS_ID: u64 = 1;
const WALL_CLOCK_MS: i64 = 0;

struct Replay {
    /// For each second of the recording: its time, and each node's counters.
    samples: Vec<(Duration, Vec<Sample>)>,
    node_ids: Vec<NodeId>,
    /// A `Scope` is the set of proxies that a change affects. Each replay picks one of three: the frontend, all
    /// proxies, or the busiest backend.
    scopes: [Scope; 3],
}

#[derive(Default)]
struct Outcome {
    was_retried: bool,
    failure: Option<String>,
}

pub(super) fn measure(length: Duration, replays: u32, defaults: &str) -> Vec<Measurement> {
    let parse = |page: &String| {
        Sample::parse(
            &Statistics::parse(page).expect("a valid statistics page"),
            PROCESS_ID,
        )
    };
    let recording = recording::load_or_record(length, defaults).into_iter();
    let samples = recording.map(|(at, pages)| (at, pages.iter().map(parse).collect()));

    // `scope` returns the proxies that are affected if the text `from` is replaced with `to` in the spec.
    let text = recording::spec();
    let load = |text: &str| spec::load(text).expect("a valid spec").spec;
    let scope = |from, to| Scope::between(&load(&text), &load(&text.replace(from, to)));
    let replay = Replay {
        samples: samples.collect(),
        node_ids: Vec::from_iter(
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
            1.0,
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
    /// Replays one rollout from a random moment. Half of the replays model an active/passive pair, in which only the
    /// canary has traffic.
    fn run(&self, seed: u64) -> Outcome {
        let mut rng = StdRng::seed_from_u64(seed);
        let start = rng.random_range(MIN_HISTORY_SECS..self.samples.len() - MAX_REPLAY_SECS);
        let canary_index = rng.random_range(0..NODES);
        let has_peers = rng.random_bool(0.5);
        let scope = &self.scopes[rng.random_range(0..self.scopes.len())];

        let defaults = RolloutRules::default();
        let rules = AnalysisRules {
            min_duration: defaults.settle.duration(),
            timeout: defaults.patience.duration(),
            stop_at: defaults.stop_at,
            accepted: BTreeSet::new(),
        };
        let baselines = [(
            self.node_ids[canary_index].clone(),
            self.monitor(canary_index, start).baseline(),
        )];
        let mut canary = Canary::new(Arc::new(scope.clone()), rules, baselines.into());

        // Feed the recorded counters to the analysis, one second at a time, until it reaches a verdict.
        let mut outcome = Outcome::default();
        let mut runs_candidate = true;
        for (second, (now, samples)) in self.samples.iter().enumerate().skip(start) {
            let polled = (0..NODES).filter(|node| has_peers || *node == canary_index);
            let observations: BTreeMap<_, _> = polled
                .map(|node| {
                    let observation = Observation::Running {
                        is_candidate: node == canary_index && runs_candidate,
                        sample: samples[node].clone(),
                        degraded: DegradedBackends::default(),
                    };
                    (self.node_ids[node].clone(), observation)
                })
                .collect();
            match canary.observe(*now, observations) {
                Some(CanaryAction::Fail(reason)) => {
                    outcome.failure = Some(format!("at {start} s: {reason}"));
                    break;
                }
                // `Suspend` reverts the canary node, and `Retry` applies the candidate again. Both count as a retry.
                Some(action) => {
                    outcome.was_retried = true;
                    runs_candidate = action == CanaryAction::Retry;
                }
                // The canary has not failed. The last wave, which updates the other nodes, can still fail.
                None if matches!(canary.progress(*now).assessment, Assessment::Done(_)) => {
                    outcome.failure = has_peers
                        .then(|| self.last_wave_failure(canary_index, second, scope))
                        .flatten();
                    break;
                }
                None => {}
            }
        }
        outcome
    }

    /// Returns a monitor that has sampled `node` every `IDLE_INTERVAL_SECS`, up to `second` of the recording.
    fn monitor(&self, node: usize, second: usize) -> Monitor {
        let mut monitor = Monitor::default();
        let is_canary = false;
        let history = &self.samples[second.saturating_sub(MAX_HISTORY_SECS)..=second];
        // Stepping backwards from the end ensures that the sample at `second` is included.
        for (now, samples) in history.iter().rev().step_by(IDLE_INTERVAL_SECS).rev() {
            monitor.observe(*now, WALL_CLOCK_MS, samples[node].clone(), is_canary);
        }
        monitor
    }

    /// Replays the last wave from second `start`, on all nodes except `canary`. Returns the reason if the wave fails.
    fn last_wave_failure(&self, canary: usize, start: usize, scope: &Scope) -> Option<String> {
        let revision = Revision::new(Term(1), 2);
        let is_canary = false;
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

        // Each node's monitor analyses that node's own traffic. `combine` derives the wave's verdict from their reports.
        for (now, samples) in &self.samples[start..] {
            for (node, monitor) in &mut monitors {
                monitor.observe(*now, WALL_CLOCK_MS, samples[*node].clone(), is_canary);
            }
            let reports = monitors
                .iter()
                .map(|(node, monitor)| (&self.node_ids[*node], monitor.change_report()));
            if let Assessment::Done(end) = combine(revision, &Vec::from_iter(reports), |_| false) {
                let failure = format!("last wave at {start} s: {}", end.reason);
                return (end.verdict == Verdict::Failed).then_some(failure);
            }
        }
        None
    }
}
