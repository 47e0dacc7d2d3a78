//! The number of reloads that a typical day's changes need.

use std::collections::BTreeMap;
use std::env;
use std::path::Path;

use hafleet_tests::Fleet;
use hafleet_tests::day::{CHANGES, Day};

use super::fleet;
use crate::figure::{Figure, progress};
use crate::reloads::{Reloads, count};

/// The changes that may need a reload: settings that HAProxy reads only at startup, and backends that need a new
/// template. The strings must match the descriptions that [`Day`] returns.
const NEEDS_PROCESS: [&str; 2] = ["a timeout", "a service more"];

pub(super) fn measure(program: &Path) -> Vec<Figure> {
    let current = reloads(&fleet(program));
    let unnecessary = current
        .iter()
        .filter(|(change, _)| !NEEDS_PROCESS.contains(*change));
    let unnecessary = unnecessary.map(|(_, reloads)| reloads).sum();
    let name = format!("a day's {CHANGES} changes, HAProxy 3.4: unnecessary reloads");
    let mut results = vec![
        Figure::exactly(&name, count(unnecessary), "reloads", 0.0).beside(format!("all reloads: {current:?}")),
    ];
    if let Some(baseline) = env::var_os("BASELINE") {
        let binary = format!("binary = {program:?}");
        let fleet = Fleet::builder().nodes(1).settings(move |settings| {
            settings.program = baseline.clone().into();
            settings.haproxy.push(binary.clone());
        });
        let baseline_reloads = reloads(&fleet.start());
        let total = baseline_reloads.values().sum();
        let result = Figure::plain("the same with BASELINE: all reloads", count(total), "reloads");
        results.push(result.beside(format!("{baseline_reloads:?}")));
    }
    results
}

/// Applies a day's changes, and returns the number of reloads per kind of change.
fn reloads(fleet: &Fleet) -> BTreeMap<&'static str, u64> {
    let (mut day, mut applied) = (Day::begins(), 0);
    fleet.apply_everywhere(1, &day.spec());
    let mut reloads_by_change = BTreeMap::new();
    let mut reloads = Reloads::count(fleet);
    while let Some(change) = day.next() {
        fleet.apply_everywhere(1, &day.spec());
        let before = reloads.number();
        reloads.look(fleet);
        if reloads.number() > before {
            *reloads_by_change.entry(change).or_default() += 1;
        }
        applied += 1;
        progress("a day's changes", applied, 500, change);
    }
    reloads_by_change
}
