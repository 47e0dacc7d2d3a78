//! Formats the traffic comparison of a rollout, for progress messages and `hafleet rollout status`.
//!
//! Some protobuf fields have unclear names, which are kept for compatibility:
//!
//! - `nodes`: the traffic of the canaries
//! - `others`: the traffic of the *baseline* nodes, which run the current spec
//! - `errors`: the number of 5xx responses
//! - `refused`: the number of 4xx responses
//! - `lasted`: the duration of the measurement
//! - `suspicion`: the description of an unconfirmed regression

use hafleet_api::v1::{RolloutComparison, RolloutTraffic};

use crate::print::{self, plain};

/// Summarises the canaries' traffic in one line, or reports a suspected regression instead.
pub(super) fn line(canary_names: &str, comparison: &RolloutComparison) -> String {
    if !comparison.suspicion.is_empty() {
        let suspicion = print::sanitize_line(&comparison.suspicion);
        return format!("{suspicion}; rolled back temporarily, pending a retry");
    }
    let traffic = comparison.nodes.unwrap_or_default();
    let seconds = comparison.lasted.map_or(0, |lasted| lasted.seconds);
    let responses_5xx = traffic.errors;
    let responses_4xx = traffic.refused;
    let summary = match (traffic.requests, traffic.connections) {
        (0, 0) => "no traffic".to_owned(),
        (0, total) => format!("{total} connections, {} failed", traffic.failed_connections),
        (total, _) => {
            format!("{total} requests, {responses_5xx} with 5xx, {responses_4xx} with 4xx")
        }
    };
    format!("{canary_names}, for {seconds} s: {summary}")
}

/// Returns a table that compares the canaries with the baseline nodes, followed by the summary from [`line()`].
pub(super) fn table(canary_names: &str, comparison: &RolloutComparison) -> String {
    let groups = [comparison.nodes, comparison.others].map(Option::unwrap_or_default);
    let row = |name: &str, value: fn(&RolloutTraffic) -> u64| {
        let values = groups.iter().map(|group| plain(value(group).to_string()));
        std::iter::once(plain(name)).chain(values).collect()
    };
    let rows = vec![
        row("requests", |traffic| traffic.requests),
        row("5xx responses", |traffic| traffic.errors),
        row("4xx responses", |traffic| traffic.refused),
        row("connections", |traffic| traffic.connections),
        row("failed connections", |traffic| traffic.failed_connections),
    ];
    let table = print::table(&["traffic", canary_names, "baseline"], rows);
    format!("\n{table}\n{}\n", line(canary_names, comparison))
}
