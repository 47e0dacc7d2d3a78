//! `WatchTraffic` code that agents and clients share: the request filter, and a summary of what a stream missed.

mod filter;

pub use filter::{Filter, host_name};

use crate::v1;

/// The maximum number of rows in `hafleet top`. Each node also reports at most this many clients, paths or hosts.
pub const MAX_ROWS: usize = 200;

/// Describes how complete a stream is, as in `3 of 4 nodes; lb1 sampled 1:8; 0 lost; lb4: …`. The text is not escaped.
pub fn coverage(update: &v1::TrafficUpdate) -> String {
    let nodes = &update.nodes;
    let capturing = || nodes.iter().filter(|node| node.capturing);
    let sum = |counter: fn(&v1::CaptureStatus) -> u64| {
        nodes.iter().map(counter).fold(0, u64::saturating_add)
    };

    let mut parts = vec![format!("{} of {} nodes", capturing().count(), nodes.len())];
    // A sampling node captures one request out of every `one_in`.
    let sampled = capturing().filter(|node| node.one_in > 1);
    parts.extend(sampled.map(|node| format!("{} sampled 1:{}", node.node_id, node.one_in)));
    let is_unsampled = parts.len() == 1;
    if is_unsampled {
        parts.push("not sampled".to_owned());
    }
    parts.push(format!("{} lost", sum(|node| node.lost)));
    let skipped = sum(|node| node.skipped);
    if skipped > 0 {
        parts.push(format!("{skipped} skipped by the rate limit"));
    }
    if !update.teams.is_empty() {
        parts.push(format!("only the backends of {}", update.teams.join(", ")));
    }

    for node in nodes {
        let id = &node.node_id;
        if node.gap_ms > 0 {
            parts.push(format!("{id} interrupted for {} ms", node.gap_ms));
        }
        if !node.capturing {
            parts.push(format!("{id}: {}", node.reason));
        } else if !node.uncovered_frontends.is_empty() {
            let frontends = hafleet_kit::abridged(&node.uncovered_frontends, 5);
            parts.push(format!("{id}: no capture rules in {frontends}"));
        }
    }
    parts.join("; ")
}
