//! Machines are replaced one by one, for ever, as instance refreshes do: the file of each names as seeds those that were there
//! when it came, and they are gone one day. No write is ever refused.

use hafleet_api::v1::node_status::Liveness;
use hafleet_tests::agent::PORT;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::{Fleet, is_long, wait_for, wait_until};

/// How many nodes there are at a time.
const SIZE: usize = 3;
/// How often each of them is replaced.
const GENERATIONS: usize = 2;

/// Waits until each of the nodes `there` sees all of them, and nobody else, and knows that it counts.
#[track_caller]
fn wait_settled(fleet: &Fleet, there: &[usize]) {
    for number in there {
        wait_for("the membership has settled", PATIENCE, || {
            let status = fleet.status_of(*number)?;
            let is_settled = status.nodes.len() == there.len()
                && status.unmet_seeds.is_empty()
                && status
                    .nodes
                    .iter()
                    .all(|node| node.liveness() == Liveness::Live && !node.removed && !node.new);
            is_settled.then_some(()).ok_or(format!("{status:#?}"))
        });
    }
}

#[test]
#[ignore = "needs root"]
fn all_machines_are_replaced_again_and_again_and_each_write_is_taken() {
    let seeds_of = |id: &str| -> Vec<_> {
        let number = id.trim_start_matches('n').parse().unwrap_or(1);
        let first = usize::max(number, SIZE + 1) - SIZE;
        let there = first..first + SIZE;
        there
            .map(|number| format!("10.77.0.{}:{PORT}", 10 + number))
            .collect()
    };
    let nodes = u8::try_from(SIZE * GENERATIONS).unwrap_or(u8::MAX);
    let fleet = Fleet::builder()
        .nodes(nodes)
        .settings(move |settings| settings.seeds = seeds_of(&settings.id))
        .prepare();
    let mut there: Vec<_> = (1..=SIZE).collect();
    for number in &there {
        fleet.node(*number).start_agent();
    }
    wait_settled(&fleet, &there);
    let mut writes = 0;
    let mut write = |by: usize| {
        writes += 1;
        fleet.apply(by, &fleet.spec(&format!("write-{writes}")));
    };
    write(1);
    for next in SIZE + 1..=SIZE * GENERATIONS {
        let old = there.remove(0);
        fleet.node(next).start_agent();
        there.push(next);
        wait_for("the new node knows the leader", PATIENCE, || {
            let status = fleet.status_of(next)?;
            let leadership = status.leadership.as_ref();
            let is_led = leadership.is_some_and(|leadership| !leadership.leader.is_empty());
            is_led.then_some(()).ok_or(format!("{status:#?}"))
        });
        write(next);
        let id = fleet.node(old).id();
        let left = fleet.client_of(next).run(&["node", "leave", id, "--now"]);
        left.expect_code(0);
        wait_until("the old agent exits", PATIENCE, || !fleet.node(old).has_agent());
        write(next);
        // As an upgrade does; the leader's turn comes too, and the last that came leads one day.
        if is_long() || next == SIZE * GENERATIONS {
            for number in there.clone() {
                fleet.restart(number);
                fleet.leader_among(&there);
            }
        }
        wait_settled(&fleet, &there);
        write(there[0]);
    }
    // Whoever is left alone for a moment leads.
    for number in there.clone() {
        let others: Vec<_> = there.iter().copied().filter(|one| *one != number).collect();
        fleet.kill_agent(number);
        fleet.leader_among(&others);
        write(others[0]);
        fleet.node(number).start_agent();
        wait_settled(&fleet, &there);
    }
    fleet.wait_served_by(&there, &format!("write-{writes}"));
}
