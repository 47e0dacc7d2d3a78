//! A receiver of StatsD, Etsy's own, and what it was told.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use serde::Deserialize;

use crate::fleet::{Fleet, PATIENCE};
use crate::load::{Load, Plan};
use crate::machine::repository;
use crate::namespace::Namespace;
use crate::scratch::Scratch;
use crate::wait_for;

/// Listens on port 8125 of the loopback address, and ends when it is dropped.
#[derive(Debug)]
pub struct Statsd {
    child: Child,
    told: PathBuf,
}

/// What it has at one flush.
#[derive(Debug, Default, Deserialize)]
struct Flush {
    counters: serde_json::Map<String, serde_json::Value>,
    gauges: serde_json::Map<String, serde_json::Value>,
}

impl Statsd {
    /// Starts it in `namespace`. `make test-tools` installs it.
    ///
    /// # Panics
    /// When it is not installed.
    pub fn start(namespace: &Namespace, scratch: &Scratch) -> Self {
        let program = repository().join(".tools/statsd/node_modules/statsd/stats.js");
        assert!(
            program.is_file(),
            "{} is missing; run `make test-tools`",
            program.display()
        );
        let backend = repository().join("tests/js/statsd_backend.js");
        let settings = format!(
            "{{port: 8125, address: '127.0.0.1', mgmt_address: '127.0.0.1', flushInterval: 500, backends: [{backend:?}]}}"
        );
        let settings = scratch.file("statsd.js", &settings);
        let told = scratch.new_path("statsd.told");
        let output = fs::File::create(&told).expect("file should be writable");
        let mut command = Command::new("node");
        command.arg(program).arg(settings).stdout(output);
        Self {
            child: namespace.spawn(&mut command),
            told,
        }
    }

    /// The sum of all that was counted as `name`.
    pub fn counted(&self, name: &str) -> f64 {
        let flushes = self.flushes();
        let counted = flushes.iter().filter_map(|flush| flush.counters.get(name));
        counted.filter_map(serde_json::Value::as_f64).sum()
    }

    /// The last value of the gauge `name`.
    pub fn gauge(&self, name: &str) -> Option<f64> {
        let flushes = self.flushes();
        let mut gauges = flushes
            .iter()
            .rev()
            .filter_map(|flush| flush.gauges.get(name));
        gauges.next()?.as_f64()
    }

    fn flushes(&self) -> Vec<Flush> {
        let told = fs::read_to_string(&self.told).unwrap_or_default();
        let lines = told.lines().filter(|line| line.starts_with('{'));
        // The last line may not be whole yet.
        lines
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect()
    }
}

impl Drop for Statsd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// What was told of the answers of node 1 over some reloads, and what clients got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compared {
    /// Answers that were counted.
    pub told: u64,
    /// Answers that clients got.
    pub answered: u64,
}

/// Reloads the HAProxy of node 1 so often under a load of `rate` requests a second, each on a connection of its own, and
/// compares. The node's agent has to push its figures each second to 127.0.0.1, plainly.
///
/// # Panics
/// When a spec is not served in time.
pub fn over_reloads(fleet: &Fleet, reloads: u32, rate: u32) -> Compared {
    let node = fleet.node(1);
    let statsd = Statsd::start(node.namespace(), fleet.scratch());
    let name = format!("hafleet.{}.frontend.web.responses_2xx", node.id());
    let settled = |what: &str| {
        let mut last = (f64::NAN, Instant::now());
        wait_for(what, PATIENCE, || {
            let now = statsd.counted(&name);
            if now.to_bits() != last.0.to_bits() {
                last = (now, Instant::now());
            }
            // Some rounds of the agent, and flushes of the receiver.
            let is_settled = now > 0.0 && last.1.elapsed() > Duration::from_secs(4);
            is_settled.then_some(now).ok_or(now)
        })
    };
    let revision = fleet.apply(1, &fleet.spec("before"));
    fleet.wait_applied(&[1], &revision);
    fleet.wait_served_by(&[1], "before");
    // What was pushed before the receiver listened is lost.
    wait_for("StatsD receives the counter", PATIENCE, || {
        fleet.ask(1).map_err(|fault| fault.to_string())?;
        let counted = statsd.counted(&name);
        (counted > 0.0)
            .then_some(())
            .ok_or("nothing yet".to_owned())
    });
    let before = settled("the counter is stable before the reloads");
    let plan = Plan {
        targets: vec![node.traffic()],
        rate,
    };
    let load = Load::start(fleet.outside(), plan);
    for round in 1..=reloads {
        let revision = fleet.apply(1, &fleet.spec(&format!("reload-{round}")));
        fleet.wait_applied(&[1], &revision);
    }
    let outcome = load.stop();
    let told = settled("the counter is stable after the reloads") - before;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the value is a count of responses"
    )]
    let told = told as u64;
    Compared {
        told,
        answered: outcome.sent - outcome.failed(),
    }
}
