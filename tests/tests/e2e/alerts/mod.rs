//! What the book says of problems is true: each is brought about by what really causes it, in a fleet that a real Prometheus watches with
//! the delivered files, and is held against what clients get.
//!
//! Whoever adds a problem to the book adds an [`Entry`](scene::Entry) here: what brings it about, and what ends that.

mod agents;
mod fleets;
mod healthy;
mod machines;
mod rules;
mod scene;
mod servers;
mod shown;

use std::collections::BTreeSet;
use std::slice;

use hafleet_tests::Fleet;
use hafleet_tests::agent::Settings;
use hafleet_tests::fleet::Builder;
use hafleet_tests::prometheus::watch;

use scene::{Entry, Scene};

/// All entries, by the tests that walk through them.
const WALKED: &[&[Entry]] = &[
    servers::CHECKED,
    servers::FOUND,
    servers::CHANGED,
    servers::LISTED,
    agents::WRITTEN,
    agents::THERE,
    agents::GONE,
    machines::BROKEN,
    machines::FULL,
    machines::ADDRESS,
    machines::DRAINED,
    machines::MONTHS,
    shown::SHOWN,
    fleets::HALVES,
    fleets::BEHIND,
    fleets::NAMES,
];

/// Those that other tests bring about, as they need HAProxies or clients of their own: `addresses`, `elastic_ips`, `judgement`,
/// `traffic_judged` and `rollouts`; and those that the agent's unit tests know: one beside which `rollout` cannot be, two that take ten
/// minutes and more, and one that is over before all are told.
const ELSEWHERE: [&str; 16] = [
    "address-not-served",
    "address-nowhere",
    "address-twice",
    "certificate-late",
    "certificate-missing",
    "elastic-ip-immovable",
    "elastic-ip-stranded",
    "haproxy-ends",
    "haproxy-outdated",
    "lb-worse",
    "no-leader",
    "requests-unanswered",
    "backend-errors",
    "rollout-taken-back",
    "rollout-waits",
    "your-certificate-ends",
];

#[test]
fn no_problem_of_the_book_is_left_out() {
    let walked = WALKED.iter().flat_map(|entries| entries.iter());
    let walked: BTreeSet<_> = walked.map(|entry| entry.id.to_owned()).collect();
    let mut told = rules::told();
    // An agent cannot say it; `healthy` has it.
    told.remove("no-agent");
    told.retain(|id| !ELSEWHERE.contains(&id.as_str()));
    assert_eq!(walked, told);
}

fn watched() -> Builder {
    watched_with(|_| String::new())
}

/// A fleet whose agents tell their figures. Their files have what `more` says, too.
fn watched_with(more: impl Fn(&Settings) -> String + 'static) -> Builder {
    Fleet::builder().settings(move |settings| {
        watch(settings);
        let more = more(settings);
        settings.parts.push(more);
    })
}

fn one_by_one(scene: &Scene<'_>, entries: &[Entry]) {
    entries
        .iter()
        .for_each(|entry| scene.walk(slice::from_ref(entry)));
}

#[test]
#[ignore = "needs root"]
fn problems_of_servers_and_specs() {
    let fleet = watched().start();
    let scene = Scene::set(&fleet, servers::spec(&fleet), &servers::ports());
    scene.walk(servers::CHECKED);
    scene.walk(servers::CHANGED);
    scene.walk(servers::LISTED);
}

#[test]
#[ignore = "needs root"]
fn problems_of_certificates() {
    let fleet = watched().start();
    let scene = Scene::set(&fleet, shown::spec(&fleet), &[8101]);
    scene.walk(shown::SHOWN);
}

#[test]
#[ignore = "needs root"]
fn problems_of_sources() {
    let fleet = watched().start();
    let scene = Scene::set(&fleet, servers::spec(&fleet), &servers::ports());
    scene.walk(servers::FOUND);
}

#[test]
#[ignore = "needs root"]
fn problems_of_agents_files() {
    let fleet = watched().start();
    let scene = Scene::set(&fleet, fleet.spec("first"), &[]);
    scene.walk(agents::WRITTEN);
}

#[test]
#[ignore = "needs root"]
fn problems_of_agents_and_their_paths() {
    let fleet = watched().start();
    let scene = Scene::set(&fleet, fleet.spec("first"), &[]);
    scene.walk(agents::THERE);
    one_by_one(&scene, agents::GONE);
}

#[test]
#[ignore = "needs root"]
fn problems_of_machines() {
    let fleet = watched().breakable_machines().start();
    let scene = Scene::set(&fleet, fleet.spec("first"), &[]);
    scene.walk(machines::BROKEN);
    one_by_one(&scene, machines::FULL);
    scene.walk(machines::ADDRESS);
}

#[test]
#[ignore = "needs root"]
fn problems_that_come_with_time() {
    let fleet = watched().breakable_machines().start();
    let scene = Scene::set(&fleet, fleet.spec("first"), &[]);
    scene.walk(machines::DRAINED);
    scene.walk(machines::MONTHS);
}

#[test]
#[ignore = "needs root"]
fn problems_of_a_fleet_in_halves() {
    let fleet = watched().nodes(2).start();
    let scene = Scene::set(&fleet, fleet.spec("first"), &[]);
    one_by_one(&scene, fleets::HALVES);
}

#[test]
#[ignore = "needs root"]
fn problems_of_a_node_that_waits() {
    let fleet = Fleet::builder().nodes(2).breakable_machines();
    let fleet = fleet.settings(|settings| {
        watch(settings);
        settings.haproxy = vec!["reload_min_interval = \"1h\"".to_owned()];
    });
    let fleet = fleet.start();
    let scene = Scene::set(&fleet, fleet.spec("first"), &[]);
    scene.walk(fleets::BEHIND);
}

#[test]
#[ignore = "needs root"]
fn problems_of_names() {
    // Where others could lead, a leader that publishes nothing would leave it to them.
    let fleet = watched_with(fleets::keys).nodes(1).start();
    let (knot, spec) = fleets::named(&fleet);
    let scene = Scene::set(&fleet, spec, &[]);
    scene.knot.replace(Some(knot));
    one_by_one(&scene, fleets::NAMES);
}
