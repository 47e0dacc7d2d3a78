//! A good change that reaches all load balancers by itself, in waves.

use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_tests::Fleet;

use super::marks::Marks;
use super::shop::spec;
use crate::figure::Figure;
use crate::reloads::{count, pass};

const SETTLE: u32 = 30;
/// One load balancer, a quarter, all.
const WAVES: u32 = 3;

pub(super) fn measure(fleet: &Fleet) -> Vec<Figure> {
    let text = |marker: &str| {
        let rules = format!("rollout: {{waves: [1, 25%, 100%], settle: {SETTLE}s}}\n");
        spec(fleet, marker) + &rules
    };
    let now = fleet
        .client()
        .apply(&text("before"), &["--now", "--wait", "30s"]);
    now.expect_code(0);
    eprintln!("a good change in {WAVES} waves of {SETTLE} s");
    let marks = Marks::start(fleet);
    pass(Duration::from_secs(10));
    let (start, written) = (Instant::now(), writes(fleet));
    let applied = fleet.client().apply(&text("after"), &["--wait", "5m"]);
    applied.expect_code(0);
    let written = writes(fleet) - written;
    let ran = fleet
        .numbers()
        .into_iter()
        .map(|number| marks.first_run(number, "after"));
    let last = ran.map(|ran| ran.map_or(f64::INFINITY, |(first, _)| (first - start).as_secs_f64()));
    let last = last.fold(0.0, f64::max);
    // What follows is applied to all at once again.
    let now = fleet
        .client()
        .apply(&spec(fleet, "end"), &["--now", "--wait", "30s"]);
    now.expect_code(0);
    let (limit, most) = (f64::from(2 * SETTLE + 5), f64::from(WAVES + 1));
    vec![
        Figure::under(
            "good change on all nodes, in waves",
            last,
            "s",
            limit,
        ),
        Figure::under("override writes per rollout", count(written), "", most),
    ]
}

/// How often the overrides were written in this term.
fn writes(fleet: &Fleet) -> u64 {
    let overrides = fleet.client().run(&["overrides", "--output", "json"]);
    let overrides: v1::ListOverridesResponse = overrides.expect_code(0).json();
    let revision = overrides.revision.unwrap_or_default().revision;
    let number = revision.split('.').nth(1);
    number
        .and_then(|number| number.parse().ok())
        .unwrap_or_default()
}
