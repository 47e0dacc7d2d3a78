//! Benchmarks of the cluster layer: replication latency, failure detection, and how their costs grow with fleet size.

mod churn;
mod flood;
mod in_process;
mod real_agents;

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::measurement::{Measurement, log_results};
use in_process::{Limits, Rounds};

/// Runs the benchmarks whose names contain `name_filter`. `scale` reduces the number of rounds in a quick run.
pub(crate) fn measure(scale: impl Fn(u32) -> u32, name_filter: &str) -> Vec<Measurement> {
    let run_if_selected =
        |name: &str, measure: &dyn Fn(&mut Vec<Measurement>)| match name.contains(name_filter) {
            true => run_benchmark(name, measure),
            false => Vec::new(),
        };
    let scaled = |full: Rounds| Rounds {
        writes: scale(full.writes),
        failures: scale(full.failures),
        idle_s: scale(full.idle_s).max(5),
    };
    // The p99 limits in seconds. The limit for storing a write on all nodes (`stored_s`) depends on the fleet's size.
    // The detection limits are the same for all sizes, except for a lost machine among 200 nodes.
    let limits_with_stored_s = |stored_s| Limits {
        stored_s,
        killed_s: 2.0,
        lost_s: 8.0,
    };
    let run_in_process = |node_count, rounds: Rounds, limits| {
        run_if_selected(&format!("{node_count} nodes in one process"), &|results| {
            in_process::measure(node_count, scaled(rounds), limits, results);
        })
    };

    [
        run_in_process(
            3,
            Rounds {
                writes: 60,
                failures: 4,
                idle_s: 10,
            },
            Some(limits_with_stored_s(0.3)),
        ),
        run_in_process(
            10,
            Rounds {
                writes: 30,
                failures: 2,
                idle_s: 10,
            },
            None,
        ),
        run_in_process(
            50,
            Rounds {
                writes: 30,
                failures: 4,
                idle_s: 15,
            },
            Some(limits_with_stored_s(1.0)),
        ),
        run_in_process(
            200,
            Rounds {
                writes: 12,
                failures: 4,
                idle_s: 20,
            },
            Some(Limits {
                lost_s: 15.0,
                ..limits_with_stored_s(1.0)
            }),
        ),
        run_if_selected("500 nodes in virtual time", &|results| {
            in_process::measure_in_virtual_time(500, results);
        }),
        run_if_selected("60 agents that join and leave", &|results| {
            results.extend(log_results(churn::measure(scale(10))));
        }),
        run_if_selected("3 agents", &|results| {
            let (writes, failures) = (scale(15), scale(4));
            real_agents::measure(writes, failures, limits_with_stored_s(0.3), results);
        }),
        run_if_selected("a flood of bad connections", &|results| {
            results.extend(log_results(flood::measure(scale(12))));
        }),
    ]
    .concat()
}

/// Runs one benchmark. A panic becomes a failed result, so that the remaining benchmarks still run.
fn run_benchmark(label: &str, measure: impl FnOnce(&mut Vec<Measurement>)) -> Vec<Measurement> {
    eprintln!("{label}");
    let mut results = Vec::new();
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| measure(&mut results))) {
        let reason = panic.downcast_ref::<String>().map(String::as_str);
        let reason = reason.or_else(|| panic.downcast_ref::<&str>().copied());
        let reason = reason.unwrap_or("the benchmark panicked");
        let name = format!("{label}: remaining measurements");
        results.extend(log_results(vec![Measurement::missing(&name, "", reason)]));
    }
    results
}
