//! Benchmarks with 1,000 parts from 20 teams, on three nodes with HAProxy 3.4. They measure the time until all nodes
//! serve a changed service. They also count the acknowledged parts that are lost when the leader is killed.

use std::time::{Duration, Instant};
use std::{fs, thread};

use hafleet_tests::Fleet;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::teams::Service;

use crate::measurement::{Measurement, Part, log_results, measure_parts, percentile_ms, progress};
use crate::reloads::{ReloadCounter, sleep_for, to_f64};
use crate::versions::haproxy_3_4;

const TEAMS: u32 = 20;
const PARTS_PER_TEAM: u32 = 50;
const OLD_PORT: u16 = 8101;
const NEW_PORT: u16 = 8102;
/// The delay that lets the nodes finish one change before the next starts.
const CHANGE_INTERVAL: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(4);

/// Runs the benchmarks whose names contain `filter`.
pub(crate) fn measure(scale: impl Fn(u32) -> u32, filter: &str) -> Vec<Measurement> {
    let binary_line = match haproxy_3_4() {
        Ok(binary) => format!("binary = {binary:?}"),
        Err(reason) => return vec![Measurement::missing("1,000 parts", "ms", reason)],
    };
    let fleet = Fleet::builder();
    let fleet = fleet.settings(move |settings| settings.haproxy_lines.push(binary_line.clone()));
    let fleet = fleet.start();
    let _servers = fleet.start_servers([OLD_PORT, NEW_PORT]);
    let teams: Vec<_> = (0..TEAMS).map(|number| format!("team{number}")).collect();
    let mut results = log_results(vec![apply_directory(&fleet, &teams)]);

    // The benchmark `servers` changes existing services. `routes` adds new services, numbered after the existing ones.
    let parts: [Part<'_>; 4] = [
        ("directory", &|| vec![directory_overhead(&fleet, scale(20))]),
        ("servers", &|| {
            change_services(&fleet, "one service's servers", scale(40), 400.0, |round| {
                numbered_service(round, 0)
            })
        }),
        ("routes", &|| {
            change_services(&fleet, "one new service", scale(40), 410.0, |round| {
                numbered_service(round, PARTS_PER_TEAM)
            })
        }),
        ("leader", &|| vec![lost_parts(&fleet, &teams)]),
    ];
    results.extend(measure_parts(&parts, filter));
    results
}

/// Returns the `index`th service. Services go to the teams round-robin, and each team numbers its own from `first`.
fn numbered_service(index: u32, first: u32) -> Service {
    let (team, number) = (index % TEAMS, first + index / TEAMS);
    Service::new(&format!("team{team}"), &format!("app{number}"))
}

/// Applies the fleet's spec with all parts as one directory, and measures the time until every node runs it.
fn apply_directory(fleet: &Fleet, teams: &[String]) -> Measurement {
    let directory = fleet.scratch().directory("fleet");
    let write = |path: &str, text: String| {
        let path = directory.join(path);
        let parent = path.parent().expect("the path is in the directory");
        fs::create_dir_all(parent).expect("the directory is writable");
        fs::write(path, text).expect("the directory is writable");
    };
    write("spec.yaml", fleet.spec_with_teams("first", teams));
    for service in (0..TEAMS * PARTS_PER_TEAM).map(|index| numbered_service(index, 0)) {
        let path = format!("parts/{}/{}.yaml", service.team, service.name);
        write(&path, service.part(fleet, OLD_PORT));
    }
    let directory = directory.to_string_lossy();
    let apply = ["apply", &directory, "--with-parts", "--wait", "2m"];
    let elapsed = fleet.client().run(&apply).expect_code(0).elapsed;
    let name = "apply a directory of 1,000 parts, until applied everywhere";
    Measurement::without_limit(name, elapsed.as_secs_f64(), "s")
}

/// In each round, a team member applies `service(round)` with a server on [`NEW_PORT`]. Measures the time from the
/// start of that command until every node forwards to the server. Also counts reloads.
fn change_services(
    fleet: &Fleet,
    change: &str,
    rounds: u32,
    max_median_ms: f64,
    service: impl Fn(u32) -> Service,
) -> Vec<Measurement> {
    let mut reloads = ReloadCounter::start(fleet);
    let mut times = Vec::new();
    for round in 0..rounds {
        let service = service(round);
        let member = fleet.member_of(&service.team);
        let part = service.part(fleet, NEW_PORT);
        sleep_for(CHANGE_INTERVAL);
        let started = Instant::now();
        thread::scope(|scope| {
            scope.spawn(|| member.apply(&part, &[]).expect_code(0));
            while !service.is_served(fleet, NEW_PORT) {
                assert!(
                    started.elapsed() < FLEET_TIMEOUT,
                    "{service:?} is not served"
                );
                sleep_for(POLL_INTERVAL);
            }
            times.push(started.elapsed());
        });
        reloads.poll(fleet);
        progress(change, round + 1, rounds, "served");
    }

    let name = format!("{change} among 1,000 parts");
    let (median, slowest) = (percentile_ms(&times, 50), percentile_ms(&times, 100));
    let latency = format!("{name}: command until served everywhere, p50");
    let reloads = to_f64(reloads.total() as u64);
    vec![
        Measurement::must_be_below(&latency, median, "ms", max_median_ms)
            .with_note(format!("slowest {slowest:.0} ms")),
        Measurement::must_equal(&format!("{name}: reloads"), reloads, "reloads", 0.0),
    ]
}

/// Compares applying a team's directory, in which one part has changed, with applying only that part.
fn directory_overhead(fleet: &Fleet, rounds: u32) -> Measurement {
    let service = numbered_service(0, 0);
    let member = fleet.member_of(&service.team);
    let directory = fleet
        .scratch()
        .directory("fleet")
        .join("parts")
        .join(&service.team);
    let file = directory.join(format!("{}.yaml", service.name));
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for ((path, port), times) in [(&directory, NEW_PORT), (&file, OLD_PORT)]
            .into_iter()
            .zip(&mut times)
        {
            fs::write(&file, service.part(fleet, port)).expect("the directory is writable");
            sleep_for(CHANGE_INTERVAL);
            times.push(
                member
                    .run(&["apply", &path.to_string_lossy()])
                    .expect_code(0)
                    .elapsed,
            );
            service.wait_served(fleet, port);
        }
        progress("directory", round + 1, rounds, "served");
    }
    let [whole, single] = times.map(|times| percentile_ms(&times, 50));
    let name = "apply a directory of 50 parts with one changed, relative to that part alone, p50";
    Measurement::must_be_below(name, whole / single, "x", 2.0)
        .with_note(format!("{whole:.0} ms and {single:.0} ms"))
}

fn lost_parts(fleet: &Fleet, teams: &[String]) -> Measurement {
    let applies = fleet.apply_parts_while_leader_is_killed(teams, OLD_PORT);
    let name = "20 teams apply while the leader is killed: acknowledged parts lost";
    let (acknowledged, failed) = (applies.acknowledged.len(), applies.errors.len());
    Measurement::must_equal(name, to_f64(applies.lost.len() as u64), "parts", 0.0).with_note(
        format!("of {acknowledged}; {failed} more commands reported a failure"),
    )
}
