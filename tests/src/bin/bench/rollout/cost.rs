//! What it costs to watch a trial.

use std::fmt::Write as _;
use std::time::Duration;

use hafleet_tests::Fleet;
use hafleet_tests::process::Process;

use super::shop::{MARKER, PORTS};
use crate::figure::Figure;
use crate::reloads::pass;

/// For so long it is measured, and before that nothing happens.
const WATCHED: Duration = Duration::from_secs(20);
const SETTLES: Duration = Duration::from_secs(5);
/// Rows of HAProxy's statistics.
const ROWS: [(usize, Option<f64>); 2] = [(20, Some(1.0)), (500, None)];

/// Measures the processor time that a trial takes while no client comes.
pub(super) fn measure(fleet: &Fleet) -> Vec<Figure> {
    let mut figures = Vec::new();
    for (rows, limit) in ROWS {
        eprintln!("measuring the cost of a canary with {rows} statistics rows for {WATCHED:?}");
        fleet.apply_everywhere(1, &spec(rows, "before"));
        let leader = fleet.leader();
        let canary = fleet.but(&[leader])[0];
        let used = || {
            pass(SETTLES);
            let processes = [
                fleet.node(leader).agent_process(),
                fleet.node(canary).agent_process(),
                fleet.node(canary).haproxy(),
            ];
            let before = processes.each_ref().map(Process::processor_time);
            pass(WATCHED);
            let after = processes.each_ref().map(Process::processor_time);
            let share = |number: usize| {
                (after[number].as_secs_f64() - before[number].as_secs_f64()) / WATCHED.as_secs_f64()
            };
            [0, 1, 2].map(|number| share(number) * 100.0)
        };
        let alone = used();
        let words = ["--nodes", fleet.node(canary).id()];
        fleet
            .client()
            .apply(&spec(rows, "after"), &words)
            .expect_code(0);
        let tried = used();
        fleet.client().run(&["rollout", "abort"]).expect_code(0);
        let whose = [
            "the leader's agent",
            "a canary's agent",
            "a canary's HAProxy",
        ];
        for (number, whose) in whose.into_iter().enumerate() {
            let name = format!("canary with {rows} statistics rows, CPU of {whose}");
            let (more, unit) = (tried[number] - alone[number], "% of a core");
            let figure = match limit {
                Some(limit) => Figure::under(&name, more, unit, limit),
                None => Figure::plain(&name, more, unit),
            };
            figures.push(figure.beside(format!("{:.1} without a canary", alone[number])));
        }
    }
    figures
}

/// A spec for which HAProxy lists so many rows.
fn spec(rows: usize, marker: &str) -> String {
    let port = PORTS[0];
    let mut text = format!(
        "version: 1
frontends:
  - name: web
    binds: [{{address: node, port: {port}}}]
    default_backend: app
    raw: [http-response set-header {MARKER} {marker}]
backends:
  - name: app
    servers:
"
    );
    for server in 2..rows {
        let (high, low) = (server / 250, server % 250 + 1);
        let line = format!(
            "      - {{name: s{server}, address: 10.9.{high}.{low}, port: 80, check: false}}"
        );
        writeln!(text, "{line}").expect("writing to a String cannot fail");
    }
    text
}
