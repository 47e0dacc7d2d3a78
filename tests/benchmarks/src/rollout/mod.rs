//! Benchmarks canary rollouts with default settings: whether bad changes are rolled back and how soon, and whether good
//! ones are promoted.
//!
//! Each measurement runs on two *topologies*: three active nodes, and an active/passive pair. Each fleet is a [`Shop`],
//! which serves the benchmark's web sites. The fleets run in parallel, because they mostly wait.
//!
//! A request is *lost* if it fails or gets an unexpected status. *Quick mode* is a benchmark run with `--divide`.

mod changes;
mod clients;
mod cost;
mod markers;
mod recording;
mod replay;
mod shop;
mod waves;

use std::time::Duration;

use crate::measurement::{Measurement, log_results, percentile_ms};
use crate::reloads::{sleep_for, to_f64};
use changes::{BAD, GOOD, Impact};
use clients::Clients;
use markers::MarkerRecorder;
use shop::Shop;

const ROLLOUT_SECTION: &str = "rollout: {}\n";
const RESILIENT_DEFAULTS: &str = "defaults: {resilient: true}\n";
const WARM_UP: Duration = Duration::from_secs(25);
const TOPOLOGIES: [Topology; 2] = [
    Topology {
        nodes: 3,
        is_active_passive: false,
    },
    Topology {
        nodes: 2,
        is_active_passive: true,
    },
];

#[derive(Clone, Copy)]
struct Topology {
    nodes: u8,
    /// Whether only the leader has clients.
    is_active_passive: bool,
}

/// Runs the benchmarks that `filter` selects: `bad`, `good`, `replay`, `waves` or `cost`. `filter` is a comma-separated
/// list of substrings of these names. `scale` reduces counts and durations in quick mode.
pub(crate) fn measure(
    scale: impl Fn(u32) -> u32,
    filter: &str,
    is_resilient: bool,
) -> Vec<Measurement> {
    let defaults = if is_resilient { RESILIENT_DEFAULTS } else { "" };
    let is_selected = |name: &str| filter.split(',').any(|part| name.contains(part));
    // With the preset, fail-open hides a wrong health check from clients, so only the servers' states reveal it.
    let outage_limit_s = if is_resilient { 10.0 } else { 6.0 };
    // `scale` returns at least 1, so even quick mode applies every bad change. Each `Impact` needs its own result.
    let bad_runs = scale(3) * BAD.len() as u32;
    let good_runs = scale(10);
    let replays = scale(4_000);
    let recording_length = Duration::from_secs(scale(1_800).max(400).into());

    let mut results = Vec::new();
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        if is_selected("bad") {
            threads.push(scope.spawn(|| measure_bad_changes(bad_runs, defaults, outage_limit_s)));
        }
        if is_selected("good") {
            // A full run has only ten good changes per topology, so quick mode does not reduce them.
            threads.push(scope.spawn(|| measure_good_changes(good_runs.max(10), defaults)));
        }
        if is_selected("replay") {
            threads.push(scope.spawn(|| replay::measure(recording_length, replays, defaults)));
        }
        for thread in threads {
            let measurements = thread.join().expect("the benchmark thread does not panic");
            results.extend(log_results(measurements));
        }
    });

    // These two benchmarks run after the others have finished. Each has its own fleet, so that the changes of `waves`
    // cannot affect the baseline of `cost`.
    let (nodes, no_rollout_section) = (10, "");
    if is_selected("waves") {
        let shop = Shop::start(nodes, defaults, no_rollout_section);
        let _clients = shop.clients(&shop.fleet.node_numbers());
        results.extend(log_results(waves::measure(&shop)));
    }
    if is_selected("cost") {
        let shop = Shop::start(nodes, defaults, no_rollout_section);
        results.extend(log_results(cost::measure(&shop.fleet)));
    }
    results
}

/// Runs `measure` on one fleet per topology. The last argument of `measure` is the index into [`TOPOLOGIES`].
fn on_each_topology<T: Send>(
    defaults: &'static str,
    measure: impl Fn(&Shop, Clients, usize) -> Vec<T> + Sync,
) -> Vec<T> {
    let run = |index: usize| {
        let Topology {
            nodes,
            is_active_passive,
        } = TOPOLOGIES[index];
        let shop = Shop::start(nodes, defaults, ROLLOUT_SECTION);
        let clients = match is_active_passive {
            true => shop.clients(&[shop.fleet.wait_leader()]),
            false => shop.clients(&shop.fleet.node_numbers()),
        };
        sleep_for(WARM_UP);
        eprintln!("lost before the first change: {:?}", clients.take_losses());
        measure(&shop, clients, index)
    };
    std::thread::scope(|scope| {
        let threads = [0, 1].map(|index| scope.spawn(move || run(index)));
        let results =
            threads.map(|thread| thread.join().expect("the benchmark thread does not panic"));
        results.into_iter().flatten().collect()
    })
}

/// The result of applying one bad change.
struct BadRun {
    name: String,
    impact: Impact,
    /// Whether `hafleet apply` exited with status 1, and clients were then served again.
    was_rolled_back: bool,
    /// The longest time that any node ran the bad spec before the first rollback. A rollout may retry the spec, but
    /// those later periods do not count. If no node ran the bad spec, this is the duration of `hafleet apply`.
    exposure: Duration,
    /// Requests lost on all nodes.
    lost: u64,
    /// Requests lost on nodes that never ran the bad spec.
    lost_elsewhere: u64,
}

fn measure_bad_changes(
    run_count: u32,
    defaults: &'static str,
    outage_limit_s: f64,
) -> Vec<Measurement> {
    let runs = on_each_topology(defaults, |shop, clients, topology_index| {
        let markers = MarkerRecorder::start(&shop.fleet);
        sleep_for(Duration::from_secs(5));
        let runs = (0..run_count as usize)
            .map(|run| run_bad_change(shop, &clients, &markers, run, topology_index));
        runs.collect()
    });

    let missed = runs.iter().filter(|run| !run.was_rolled_back);
    let missed: Vec<_> = missed.map(|run| run.name.as_str()).collect();
    let detected_percent = 100.0 * (1.0 - missed.len() as f64 / runs.len() as f64);
    let exposure_s = |impacts: &[Impact], percentile| {
        let runs = runs.iter().filter(|run| impacts.contains(&run.impact));
        percentile_ms(&Vec::from_iter(runs.map(|run| run.exposure)), percentile) / 1000.0
    };
    let total_outages = [Impact::Total, Impact::Direct];
    let lost = runs.iter().map(|run| run.lost).sum::<u64>();
    let lost_elsewhere = runs.iter().map(|run| run.lost_elsewhere).sum();
    vec![
        Measurement::must_be_at_least("bad changes rolled back", detected_percent, "%", 98.0)
            .with_note(format!("of {}; missed: {missed:?}", runs.len())),
        Measurement::must_be_below(
            "first rollback when all requests fail, p95",
            exposure_s(&total_outages, 95),
            "s",
            outage_limit_s,
        )
        .with_note(format!("median {:.1} s", exposure_s(&total_outages, 50))),
        Measurement::must_be_below(
            "first rollback when a 2% site loses its route, median",
            exposure_s(&[Impact::SmallSite], 50),
            "s",
            20.0,
        ),
        Measurement::must_be_below(
            "first rollback of all other bad changes, p95",
            exposure_s(&[Impact::Partial], 95),
            "s",
            10.0,
        ),
        Measurement::without_limit(
            "requests lost per bad change, mean",
            to_f64(lost) / runs.len() as f64,
            "",
        ),
        Measurement::must_equal(
            "requests lost on nodes with the old spec",
            to_f64(lost_elsewhere),
            "",
            0.0,
        ),
    ]
}

/// Applies bad change number `run`, waits for its rollback, and leaves the fleet with a working spec.
fn run_bad_change(
    shop: &Shop,
    clients: &Clients,
    markers: &MarkerRecorder,
    run: usize,
    topology_index: usize,
) -> BadRun {
    let fleet = &shop.fleet;
    let marker = format!("bad{run}");
    let (name, impact, edit) = BAD[run % BAD.len()];
    let unedited = shop.spec(&marker);
    assert_ne!(edit(&unedited), unedited, "{name} changes nothing");
    let options: &[&str] = match impact {
        Impact::Direct => &["--yes", "--wait", "3m", "--now", "--rollback-on-failure"],
        _ => &["--yes", "--wait", "3m"],
    };
    let applied = fleet
        .client()
        .apply(&(edit(&unedited) + ROLLOUT_SECTION), options);

    // Some requests that started under the bad spec do not fail until they time out, so wait for them.
    sleep_for(Duration::from_secs(5));
    let losses = clients.take_losses();
    // The rollback counts only if no requests are lost in the following seconds.
    sleep_for(Duration::from_secs(3));
    let later_losses = clients.take_losses();
    let was_rolled_back = applied.code == Some(1) && later_losses.is_empty();

    // If the bad change was not rolled back, restore the original spec for the next run.
    if applied.code != Some(1) {
        let restore = shop.spec("old") + ROLLOUT_SECTION;
        fleet
            .client()
            .apply(&restore, &["--yes", "--now", "--wait", "30s"])
            .expect_code(0);
        sleep_for(WARM_UP);
        // Discard these losses, so that they do not count towards the next run.
        clients.take_losses();
    }

    // Each spec puts a unique *marker*, such as `bad3`, in a response header. `markers` records which marker each node
    // serves over time, and so shows when a node ran the bad spec.
    let active_period = |number: usize| markers.first_run(number, &marker);
    let exposures = fleet.node_numbers().into_iter().filter_map(active_period);
    let exposure = exposures.map(|(start, end)| end - start).max();
    let losses_elsewhere = losses
        .iter()
        .filter(|((number, _), _)| active_period(*number).is_none());
    let result = BadRun {
        name: format!("{name} on {} nodes", TOPOLOGIES[topology_index].nodes),
        impact,
        was_rolled_back,
        exposure: exposure.unwrap_or(applied.elapsed),
        lost: losses.values().chain(later_losses.values()).sum(),
        lost_elsewhere: losses_elsewhere.map(|(_, lost)| lost).sum(),
    };

    let mut lines = applied.stderr.lines();
    // The command prints its error as a JSON line with the key `exit_status`.
    let reason = lines
        .find(|line| line.contains("exit_status"))
        .unwrap_or(&applied.stderr);
    eprintln!(
        "{}: {:.1?}, {} lost, later {later_losses:?}: {reason}",
        result.name, result.exposure, result.lost
    );
    result
}

struct GoodRun {
    name: &'static str,
    was_promoted: bool,
    was_retried: bool,
    lost: u64,
}

fn measure_good_changes(run_count: u32, defaults: &'static str) -> Vec<Measurement> {
    let runs = on_each_topology(defaults, |shop, clients, topology_index| {
        let mut clients = Some(clients);
        let run_good_change = |run: u32| {
            // Stop the clients before the last change, so that it is applied to an idle fleet.
            if run + 1 == run_count {
                drop(clients.take());
                sleep_for(WARM_UP);
            }
            // Each topology starts at a different change, so that together they cover all of `GOOD`.
            let (name, edit) = GOOD[(run as usize + 2 * topology_index) % GOOD.len()];
            let spec = edit(&shop.spec("old")) + ROLLOUT_SECTION;
            let applied = shop
                .fleet
                .client()
                .apply(&spec, &["--yes", "--wait", "15m"]);
            let losses = clients
                .as_ref()
                .map(Clients::take_losses)
                .unwrap_or_default();
            // After a suspected regression, the leader rolls the candidate back and retries it. `hafleet apply` then
            // prints "pending a retry", or "until a retry" in older versions.
            let was_retried = ["pending a retry", "until a retry"]
                .iter()
                .any(|text| applied.stderr.contains(text));
            let log_lines = applied.stderr.lines().filter(|line| line.contains("retry"));
            let log_lines = Vec::from_iter(log_lines.chain(applied.stderr.lines().last()));
            eprintln!(
                "good change, {name}: {:.0?}, lost {losses:?}: {log_lines:?}",
                applied.elapsed
            );
            GoodRun {
                name,
                was_promoted: applied.code == Some(0),
                was_retried,
                lost: losses.values().sum(),
            }
        };
        (0..run_count).map(run_good_change).collect()
    });

    let failed = runs.iter().filter(|run| !run.was_promoted);
    let failed: Vec<_> = failed.map(|run| run.name).collect();
    let retried = runs.iter().filter(|run| run.was_retried).count();
    vec![
        Measurement::must_equal(
            "good changes that were not promoted",
            failed.len() as f64,
            "",
            0.0,
        )
        .with_note(format!(
            "of {}; {retried} retried; failed: {failed:?}",
            runs.len()
        )),
        Measurement::must_equal(
            "requests lost during good changes",
            to_f64(runs.iter().map(|run| run.lost).sum()),
            "",
            0.0,
        ),
    ]
}
