//! Alert scenarios for quorum loss, conflicts, lagging nodes and DNS records. Each scenario is named after a problem ID
//! in `docs/src/problems.md`. It triggers that problem, and returns a closure that clears the problem.

use std::time::Duration;

use hafleet_api::v1::node_status::Liveness;
use hafleet_tests::Fleet;
use hafleet_tests::agent::AgentSettings;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::knot::{Knot, TSIG_SECRET};
use hafleet_tests::wait_for;

use super::fixture::{Fixture, Scenario, Undo, scenario};
use super::hosts::advance_clocks;

/// Scenarios for a two-node fleet.
pub(crate) const SPLIT_FLEET: &[Scenario] = &[
    scenario("no-majority", |fixture| {
        fixture.fleet.kill_agent(2);
        fixture.stopped_node.set(Some(2));
        Box::new(|| {
            fixture.fleet.node(2).start_agent();
            fixture.stopped_node.set(None);
        })
    }),
    scenario("conflict", write_conflicting_specs),
];

/// Partitions the fleet, removes each node from the other's membership, and applies a different spec on each side.
fn write_conflicting_specs<'s>(fixture: &'s Fixture<'_>) -> Undo<'s> {
    let fleet = fixture.fleet;
    fleet.partition_all();
    for (number, other) in [(1, "n2"), (2, "n1")] {
        wait_for("the peer is considered dead", FLEET_TIMEOUT, || {
            let status = fleet.status_of(number)?;
            let mut nodes = status.nodes.iter();
            let is_dead = nodes.any(|node| node.id == other && node.liveness() == Liveness::Dead);
            is_dead.then_some(()).ok_or_else(|| format!("{status:#?}"))
        });
        fleet.wait_leader_among(&[number]);
        let forget = ["node", "forget", other, "--force-without-majority"];
        fleet.client_for(number).run(&forget).expect_code(0);
        let marker = format!("half-{number}");
        wait_for("the isolated node accepts a spec", FLEET_TIMEOUT, || {
            let spec = fixture.spec.replace("first", &marker);
            let applied = fleet.client_for(number).apply(&spec, &[]);
            (applied.code == Some(0))
                .then_some(())
                .ok_or(applied.to_string())
        });
    }
    fleet.heal_all();
    fleet.wait_formed();
    Box::new(|| {
        wait_for("all conflicts are dismissed", FLEET_TIMEOUT, || {
            let status = fixture.client().status()?;
            let Some(conflict) = status.conflicts.first() else {
                // One of the forced removals was lost too.
                let args = [
                    "spec",
                    "conflicts",
                    "dismiss",
                    "--document=overrides",
                    "--all",
                ];
                let dismissed = fixture.client().run(&args);
                return (dismissed.code == Some(0))
                    .then_some(())
                    .ok_or(dismissed.to_string());
            };
            let dismissed =
                fixture
                    .client()
                    .run(&["spec", "conflicts", "dismiss", &conflict.revision]);
            // Return `Err` even on success, so that `wait_for` repeats until no conflict is left.
            Err(dismissed.to_string())
        });
    })
}

/// Scenarios for a fleet whose reloads are delayed by `reload_min_interval`.
pub(crate) const LAGGING_NODE: &[Scenario] = &[scenario("node-behind", |fixture| {
    fixture.apply(&fixture.spec.replace("first", "second"));
    // The lag is reported only after a minute, so advance the clocks by 100 s.
    let undo = advance_clocks(fixture, 100);
    Box::new(|| {
        undo();
        // HAProxy still runs the original spec, so applying that spec again clears the lag without a reload.
        fixture.apply(&fixture.spec);
    })
})];

/// Returns `agent.toml` text with two TSIG keys. The DNS server accepts the key `fleet` and rejects the key `stranger`.
pub(crate) fn tsig_key_config(settings: &AgentSettings) -> String {
    let key = |name: &str, secret: &str| {
        let file = settings.home.join(format!("{name}.key"));
        std::fs::write(&file, secret).expect("key file should be writable");
        format!("[dns_keys.{name}]\nsecret_file = {file:?}\n")
    };
    key("fleet", TSIG_SECRET) + &key("stranger", &TSIG_SECRET.replace('m', "n"))
}

/// Starts a DNS server outside the fleet. Returns the server and a spec that publishes `www.example.com` on it.
pub(crate) fn start_dns(fleet: &Fleet) -> (Knot, String) {
    let address = fleet.outside_address();
    let knot = fleet.outside().run(|| Knot::start_at(address, [].into()));
    let record = record_yaml(&knot, "www.example.com", "fleet");
    let spec = format!("{}dns:\n  records:\n{record}", fleet.spec("first"));
    (knot, spec)
}

fn record_yaml(knot: &Knot, name: &str, key: &str) -> String {
    let server = knot.address();
    format!(
        "  - {{zone: example.com, name: {name}, ttl: 5s, provider: {{rfc2136: {{server: \"{server}\", key: {key}}}}}}}\n"
    )
}

fn with_knot<T>(fixture: &Fixture<'_>, action: impl FnOnce(&mut Knot) -> T) -> T {
    action(
        fixture
            .knot
            .borrow_mut()
            .as_mut()
            .expect("DNS server should be running"),
    )
}

fn is_unresolvable(fixture: &Fixture<'_>, name: &str) -> bool {
    with_knot(fixture, |knot| knot.addresses(name)).is_empty()
}

/// This exceeds a scenario's default timeout, because the leader waits 10 s before it reports a DNS problem.
const DNS_REPORT_TIMEOUT: Duration = Duration::from_secs(25);

pub(crate) const DNS: &[Scenario] = &[
    scenario("dns-unpublished", |fixture| {
        let extra_record = with_knot(fixture, |knot| {
            record_yaml(knot, "api.example.com", "stranger")
        });
        fixture.apply(&format!("{}{extra_record}", fixture.spec));
        Box::new(|| drop(fixture.apply(&fixture.spec)))
    })
    .with_timeout(DNS_REPORT_TIMEOUT)
    .with_client_probe(|fixture| is_unresolvable(fixture, "api.example.com.")),
    // The leader cannot update records that it has already published.
    scenario("dns-not-as-wanted", |fixture| {
        with_knot(fixture, Knot::stop);
        // Change the TTL to force an update. Otherwise the leader notices the outage only at its next periodic write.
        fixture.apply(&fixture.spec.replace("ttl: 5s", "ttl: 6s"));
        Box::new(|| {
            let mut knot = fixture.knot.take().expect("DNS server should be running");
            fixture.fleet.outside().run(|| knot.restart());
            fixture.knot.replace(Some(knot));
        })
    })
    .with_timeout(DNS_REPORT_TIMEOUT),
];
