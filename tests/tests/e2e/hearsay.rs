//! A node with a certificate of the fleet that tells the others lies about third nodes.
//!
//! Nobody can verify what one node says of another. What is held here: nobody falls over it, an earlier run is not believed,
//! and a node of which lies are believed notices, and is heard again after a restart (invariants I5 and I6).

use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::hearsay::Hearsay;
use hafleet_tests::stranger::Stranger;
use hafleet_tests::{Fleet, wait_for};
use tonic::Code;

/// A zone that no node is in.
const NOWHERE: &str = "nowhere-at-all";

/// The node whose agent is gone, and whose certificate the liar has.
const LIAR: usize = 3;

/// Says `hearsay` to the agent of node `hearer`, who takes it.
#[track_caller]
fn tell(fleet: &Fleet, hearer: usize, hearsay: &Hearsay) {
    let liar = fleet.node(LIAR);
    let stranger = Stranger::new(liar, &liar.settings().identity);
    let call = hearsay.call(&liar.endpoint());
    let answer = stranger.call(fleet.node(hearer), "/hafleet.v1.Peer/Gossip", call);
    assert_eq!(answer.as_deref().ok(), Some(&[][..]), "{answer:?}");
}

#[test]
#[ignore = "needs root"]
fn that_a_node_leaves_counts_from_that_node_alone() {
    let (fleet, _) = Fleet::serving();
    let operator = fleet.authority().person("olga", "operator");
    let person = Stranger::elsewhere(fleet.outside(), &operator);
    let leader = fleet.leader_among(&[1, 2, LIAR]);
    let generation = known(&fleet, leader, LIAR).generation;
    for asked in fleet.numbers() {
        let refused = person.leaves(fleet.node(asked), generation, None);
        let refused = refused.expect_err("a user cannot announce a leave");
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    }
    // As an agent of 0.2.0 hands on that call of a person, while its node does not leave.
    let node = Stranger::new(fleet.node(LIAR), &fleet.node(LIAR).settings().identity);
    let refused = node.leaves(fleet.node(leader), generation, Some(&operator));
    let refused = refused.expect_err("the node is not leaving");
    assert!(refused.message().contains("has not said"), "{refused}");
    let status = fleet.status_of(leader).expect("the agent responds");
    assert!(status.removed.is_empty(), "{status:#?}");

    // As it hands that on when its node leaves: before that, it has said that it leads no more.
    fleet.kill_agent(LIAR);
    let leader = fleet.leader_among(&[1, 2]);
    let address = fleet.node(LIAR).endpoint();
    let about = Hearsay::about(fleet.node(LIAR).id(), generation, &address);
    let unfit = about.says("unfit", "it is leaving the fleet", 1_000_000);
    tell(&fleet, leader, &unfit);
    let left = node.leaves(fleet.node(leader), generation, Some(&operator));
    assert!(left.is_ok(), "{left:?}");
    let status = fleet.status_of(leader).expect("the agent responds");
    assert_eq!(status.removed[0].node_id, fleet.node(LIAR).id());
}

fn node(status: &v1::FleetStatus, id: &str) -> Option<v1::NodeStatus> {
    status.nodes.iter().find(|node| node.id == id).cloned()
}

/// What node `hearer` knows of node `number`.
fn known(fleet: &Fleet, hearer: usize, number: usize) -> v1::NodeStatus {
    let status = fleet.status_of(hearer).expect("the agent responds");
    node(&status, fleet.node(number).id()).expect("the node is a member")
}

/// Waits until node `hearer` knows node `number` as the live run after `generation`, without a lie about it.
#[track_caller]
fn wait_heard_again(fleet: &Fleet, hearer: usize, number: usize, generation: u64) {
    let id = fleet.node(number).id();
    wait_for("the victim has recovered", PATIENCE, || {
        let status = fleet.status_of(hearer)?;
        let is_heard = node(&status, id).is_some_and(|node| {
            node.liveness() == Liveness::Live
                && node.generation > generation
                && node.zone != NOWHERE
        });
        is_heard.then_some(()).ok_or(format!("{status:#?}"))
    });
}

#[test]
#[ignore = "needs root"]
fn lies_about_other_nodes_fell_nobody_and_are_over_when_those_start_again() {
    let (fleet, _) = Fleet::serving();
    fleet.kill_agent(LIAR);
    fleet.leader_among(&[1, 2]);
    let (hearer, victim) = (2, 1);
    let (id, address) = (fleet.node(victim).id(), fleet.node(victim).endpoint());
    let first = known(&fleet, hearer, victim).generation;
    let of = |generation| Hearsay::about(id, generation, &address);

    // An earlier run, which says that it leads in a term far ahead: nobody listens to it, and writes go on.
    let earlier = of(first - 1)
        .says("claim", "4000000", 1)
        .says("zone", NOWHERE, 2);
    tell(&fleet, hearer, &earlier);
    let second = fleet.apply(victim, &fleet.spec("second"));
    fleet.wait_applied(&[1, 2], &second);
    for number in [1, 2] {
        let seen = known(&fleet, number, victim);
        assert_eq!(
            (seen.generation, seen.zone.as_str()),
            (first, ""),
            "{seen:#?}"
        );
        let status = fleet.status_of(number).expect("the agent responds");
        let term = status.leadership.clone().unwrap_or_default().term;
        assert!(term < 4_000_000, "{status:#?}");
    }

    // This run, under versions that are yet to come: what it says itself would not be heard for ever.
    tell(&fleet, hearer, &of(first).says("zone", NOWHERE, 1_000_000));
    let said = fleet.node(victim).wait_ended();
    assert!(
        said.contains("told the fleet what this one never said"),
        "{said}"
    );
    fleet.assert_serves(victim, "second");
    fleet.node(victim).start_agent();
    wait_heard_again(&fleet, hearer, victim, first);

    // A run of the time to come.
    let later = known(&fleet, hearer, victim).generation + 3_600_000;
    tell(&fleet, hearer, &of(later).says("zone", NOWHERE, 1));
    let said = fleet.node(victim).wait_ended();
    assert!(said.contains("knows a later run of this node"), "{said}");
    fleet.node(victim).start_agent();
    wait_heard_again(&fleet, hearer, victim, later);

    // The liar's own node comes back, and all are one fleet.
    fleet.node(LIAR).start_agent();
    fleet.wait_formed();
    fleet.apply_everywhere(hearer, &fleet.spec("third"));
    for number in fleet.numbers() {
        let log = fleet.node(number).log_tail(usize::MAX);
        assert!(!log.contains("panicked"), "{log}");
    }
}
