//! Verifies the problems documented in the manual.
//!
//! Each test triggers the real cause of a problem in a fleet that a real Prometheus monitors with the shipped rules. It
//! then compares the reported severity with the effect on clients.
//!
//! Every new problem in the manual needs a [`Scenario`](scene::Scenario) here that triggers and clears it.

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

/// All scenarios, in the groups in which the tests run them.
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

/// Problems without a scenario.
///
/// The VIP, Elastic IP, traffic analysis and rollout tests trigger those that need their own HAProxy or clients. The
/// agent's unit tests cover the rest: one that cannot coexist with `rollout`, two that take at least ten minutes, and
/// one that clears before every channel reports it.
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
fn every_documented_problem_is_tested() {
    let tested = WALKED.iter().flat_map(|scenarios| scenarios.iter());
    let tested: BTreeSet<_> = tested.map(|scenario| scenario.id.to_owned()).collect();
    let mut documented = rules::told();
    // No agent can report this problem; the `healthy` module tests it.
    documented.remove("no-agent");
    documented.retain(|id| !ELSEWHERE.contains(&id.as_str()));
    assert_eq!(tested, documented);
}

fn watched() -> Builder {
    watched_with(|_| String::new())
}

/// Returns a builder for a fleet that exports metrics. `extra_config` returns additional `agent.toml` text for each
/// node.
fn watched_with(extra_config: impl Fn(&Settings) -> String + 'static) -> Builder {
    Fleet::builder().settings(move |settings| {
        watch(settings);
        let extra_config = extra_config(settings);
        settings.parts.push(extra_config);
    })
}

fn one_by_one(fixture: &Scene<'_>, scenarios: &[Entry]) {
    scenarios
        .iter()
        .for_each(|scenario| fixture.walk(slice::from_ref(scenario)));
}

#[test]
#[ignore = "needs root"]
fn server_and_spec_problems() {
    let fleet = watched().start();
    let fixture = Scene::set(&fleet, servers::spec(&fleet), &servers::ports());
    fixture.walk(servers::CHECKED);
    fixture.walk(servers::CHANGED);
    fixture.walk(servers::LISTED);
}

#[test]
#[ignore = "needs root"]
fn certificate_problems() {
    let fleet = watched().start();
    let fixture = Scene::set(&fleet, shown::spec(&fleet), &[8101]);
    fixture.walk(shown::SHOWN);
}

#[test]
#[ignore = "needs root"]
fn discovery_problems() {
    let fleet = watched().start();
    let fixture = Scene::set(&fleet, servers::spec(&fleet), &servers::ports());
    fixture.walk(servers::FOUND);
}

#[test]
#[ignore = "needs root"]
fn agent_config_problems() {
    let fleet = watched().start();
    let fixture = Scene::set(&fleet, fleet.spec("first"), &[]);
    fixture.walk(agents::WRITTEN);
}

#[test]
#[ignore = "needs root"]
fn membership_and_connectivity_problems() {
    let fleet = watched().start();
    let fixture = Scene::set(&fleet, fleet.spec("first"), &[]);
    fixture.walk(agents::THERE);
    one_by_one(&fixture, agents::GONE);
}

#[test]
#[ignore = "needs root"]
fn host_problems() {
    let fleet = watched().breakable_machines().start();
    let fixture = Scene::set(&fleet, fleet.spec("first"), &[]);
    fixture.walk(machines::BROKEN);
    one_by_one(&fixture, machines::FULL);
    fixture.walk(machines::ADDRESS);
}

#[test]
#[ignore = "needs root"]
fn time_dependent_problems() {
    let fleet = watched().breakable_machines().start();
    let fixture = Scene::set(&fleet, fleet.spec("first"), &[]);
    fixture.walk(machines::DRAINED);
    fixture.walk(machines::MONTHS);
}

#[test]
#[ignore = "needs root"]
fn split_fleet_problems() {
    let fleet = watched().nodes(2).start();
    let fixture = Scene::set(&fleet, fleet.spec("first"), &[]);
    one_by_one(&fixture, fleets::HALVES);
}

#[test]
#[ignore = "needs root"]
fn delayed_reload_problems() {
    let fleet = Fleet::builder().nodes(2).breakable_machines();
    let fleet = fleet.settings(|settings| {
        watch(settings);
        settings.haproxy = vec!["reload_min_interval = \"1h\"".to_owned()];
    });
    let fleet = fleet.start();
    let fixture = Scene::set(&fleet, fleet.spec("first"), &[]);
    fixture.walk(fleets::BEHIND);
}

#[test]
#[ignore = "needs root"]
fn dns_problems() {
    // Use one node, because a leader that cannot publish would hand over to another.
    let fleet = watched_with(fleets::keys).nodes(1).start();
    let (knot, spec) = fleets::named(&fleet);
    let fixture = Scene::set(&fleet, spec, &[]);
    fixture.knot.replace(Some(knot));
    one_by_one(&fixture, fleets::NAMES);
}
