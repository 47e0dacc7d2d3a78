//! What the newest HAProxy changes while it runs: whole services, and how many reloads a day has.

mod cost;
mod day;
mod services;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use hafleet_haproxy::RuntimeSocket;
use hafleet_haproxy::runtime::Command;
use hafleet_tests::Fleet;

use crate::change::{self, Caller, newest, runtime};
use crate::figure::{Figure, told};
use crate::reloads::pass;

/// Where `make haproxy-versions` puts it.
const PROGRAM: &str = ".tools/haproxy/3.4/bin/haproxy";
/// How long anything may take.
const LIMIT: Duration = Duration::from_secs(60);

/// Measures the parts with `part` in their names; `rounds` gives how often something is done, by how often it is done in full.
pub(crate) fn measure(rounds: impl Fn(u32) -> u32, part: &str) -> Vec<Figure> {
    let Ok(program) = PathBuf::from(PROGRAM).canonicalize() else {
        let why = "HAProxy 3.4 is missing; run `make haproxy-versions`";
        return vec![Figure::missing("add a service with HAProxy 3.4", "ms", why)];
    };
    let parts: [(&str, &dyn Fn() -> Vec<Figure>); 4] = [
        ("services", &|| services::measure(&program, &rounds)),
        ("day", &|| day::measure(&program)),
        ("growth", &|| vec![many_more_servers()]),
        ("cost", &|| cost::measure(rounds(200))),
    ];
    let wanted = parts.into_iter().filter(|(name, _)| name.contains(part));
    wanted.flat_map(|(_, measure)| told(measure())).collect()
}

/// One load balancer with the HAProxy at `program`.
fn fleet(program: &std::path::Path) -> Fleet {
    let line = format!("binary = {program:?}");
    let fleet = Fleet::builder().nodes(1);
    let fleet = fleet.settings(move |settings| settings.haproxy.push(line.clone()));
    fleet.start()
}

/// From the call until HAProxy has the last of 50,000 servers more.
fn many_more_servers() -> Figure {
    let fleet = Fleet::builder().nodes(1).start();
    fleet.apply_everywhere(1, &change::spec(&fleet, 10_000, 0));
    let text = change::spec(&fleet, 60_000, 0);
    let run = fleet.node(1).settings().home.join("run");
    let asked = Command::new(&["get", "weight", "big/s59999"]).expect("the command is valid");
    let mut caller = Caller::new(&fleet);
    let begun = Instant::now();
    caller.apply(text);
    let is_there = || {
        let answer = runtime().block_on(RuntimeSocket::new(newest(&run)).ask(&asked));
        answer.is_ok_and(|answer| answer.contains("initial"))
    };
    while !is_there() {
        assert!(begun.elapsed() < LIMIT, "timed out waiting for the servers");
        pass(Duration::from_millis(5));
    }
    let name = "grow from 10,000 to 60,000 servers in one apply";
    Figure::under(name, begun.elapsed().as_secs_f64(), "s", 5.0)
}
