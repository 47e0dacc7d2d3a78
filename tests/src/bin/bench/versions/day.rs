//! How many reloads a day's changes take.

use std::collections::BTreeMap;
use std::env;
use std::path::Path;

use hafleet_tests::Fleet;
use hafleet_tests::day::{CHANGES, Day};

use super::fleet;
use crate::figure::{Figure, progress};
use crate::reloads::{Reloads, count};

/// What may need a new process: what HAProxy reads only at its start, and backends of a kind that it has not read.
const NEEDS_PROCESS: [&str; 2] = ["a timeout", "a service more"];

pub(super) fn measure(program: &Path) -> Vec<Figure> {
    let own = reloads(&fleet(program));
    let needless = own
        .iter()
        .filter(|(what, _)| !NEEDS_PROCESS.contains(*what));
    let needless = needless.map(|(_, reloads)| reloads).sum();
    let name = format!("a day's {CHANGES} changes, HAProxy 3.4: unnecessary reloads");
    let mut figures = vec![
        Figure::exactly(&name, count(needless), "reloads", 0.0).beside(format!("all reloads: {own:?}")),
    ];
    if let Some(baseline) = env::var_os("BASELINE") {
        let binary = format!("binary = {program:?}");
        let fleet = Fleet::builder().nodes(1).settings(move |settings| {
            settings.program = baseline.clone().into();
            settings.haproxy.push(binary.clone());
        });
        let before = reloads(&fleet.start());
        let all = before.values().sum();
        let figure = Figure::plain("the same with BASELINE: all reloads", count(all), "reloads");
        figures.push(figure.beside(format!("{before:?}")));
    }
    figures
}

/// The reloads of a day, by what was changed.
fn reloads(fleet: &Fleet) -> BTreeMap<&'static str, u64> {
    let (mut day, mut made) = (Day::begins(), 0);
    fleet.apply_everywhere(1, &day.spec());
    let mut seen = BTreeMap::new();
    let mut reloads = Reloads::count(fleet);
    while let Some(what) = day.next() {
        fleet.apply_everywhere(1, &day.spec());
        let before = reloads.number();
        reloads.look(fleet);
        if reloads.number() > before {
            *seen.entry(what).or_default() += 1;
        }
        made += 1;
        progress("a day's changes", made, 500, what);
    }
    seen
}
