//! Forged gossip about other nodes, sent with a valid node certificate.
//!
//! The *victim* is the node that the forged gossip describes. A receiver cannot verify such second-hand gossip. Still:
//! - No agent may panic (I6).
//! - Gossip about an earlier generation of the victim must be ignored (I5).
//! - If a forgery is accepted, the victim must detect it and exit. The victim must recover when it restarts.

use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::forged_gossip::ForgedGossip;
use hafleet_tests::raw_peer::RawPeer;
use hafleet_tests::{Fleet, wait_for};
use tonic::Code;

/// A zone that no real node has.
const FORGED_ZONE: &str = "forged-zone";

/// The node whose certificate is used to send forged gossip.
const FORGER: usize = 3;

/// A version above that of every genuine gossip entry. Gossip keeps the highest version, so the forged entry wins.
const FUTURE_ENTRY_VERSION: u64 = 1_000_000;

#[track_caller]
fn send_gossip(fleet: &Fleet, receiver: usize, gossip: &ForgedGossip) {
    let forger = fleet.node(FORGER);
    let client = RawPeer::new(forger, &forger.settings().identity_dir);
    let call = gossip.frames(&forger.endpoint());
    let response = client.call(fleet.node(receiver), "/hafleet.v1.Peer/Gossip", call);
    assert_eq!(response.as_deref().ok(), Some(&[][..]), "{response:?}");
}

#[test]
#[ignore = "needs root"]
fn only_the_node_itself_can_announce_that_it_leaves() {
    let (fleet, _) = Fleet::start_serving();
    let operator = fleet.ca().issue_user("olga", "operator");
    let user_client = RawPeer::in_namespace(fleet.outside(), &operator);
    let leader = fleet.wait_leader_among(&[1, 2, FORGER]);
    let generation = peer_status(&fleet, leader, FORGER).generation;
    for number in fleet.node_numbers() {
        let rejected = user_client.announce_leave(fleet.node(number), generation, None);
        let rejected = rejected.expect_err("a user cannot announce a leave");
        assert_eq!(rejected.code(), Code::PermissionDenied, "{rejected}");
    }
    let node_client = RawPeer::new(
        fleet.node(FORGER),
        &fleet.node(FORGER).settings().identity_dir,
    );
    let status = fleet.status_of(leader).expect("the agent responds");
    assert!(status.removed.is_empty(), "{status:#?}");

    // Imitate a real leave, which the node announces on behalf of the user.
    fleet.kill_agent(FORGER);
    let leader = fleet.wait_leader_among(&[1, 2]);
    let left = node_client.announce_leave(fleet.node(leader), generation, Some(&operator));
    assert!(left.is_ok(), "{left:?}");
    let status = fleet.status_of(leader).expect("the agent responds");
    assert_eq!(status.removed[0].node_id, fleet.node(FORGER).id());
}

fn find_node(status: &v1::FleetStatus, id: &str) -> Option<v1::NodeStatus> {
    status.nodes.iter().find(|node| node.id == id).cloned()
}

/// Returns the status of node `number` as node `receiver` sees it.
fn peer_status(fleet: &Fleet, receiver: usize, number: usize) -> v1::NodeStatus {
    let status = fleet.status_of(receiver).expect("the agent responds");
    find_node(&status, fleet.node(number).id()).expect("the node is a member")
}

/// Waits until node `receiver` sees node `number` with a generation above `generation`, and without [`FORGED_ZONE`].
#[track_caller]
fn wait_until_recovered(fleet: &Fleet, receiver: usize, number: usize, generation: u64) {
    let id = fleet.node(number).id();
    wait_for("the victim has recovered", FLEET_TIMEOUT, || {
        let status = fleet.status_of(receiver)?;
        let has_recovered = find_node(&status, id).is_some_and(|node| {
            node.liveness() == Liveness::Live
                && node.generation > generation
                && node.zone != FORGED_ZONE
        });
        has_recovered.then_some(()).ok_or(format!("{status:#?}"))
    });
}

#[test]
#[ignore = "needs root"]
fn forged_gossip_causes_no_panic_and_clears_when_the_victim_restarts() {
    let (fleet, _) = Fleet::start_serving();
    fleet.kill_agent(FORGER);
    fleet.wait_leader_among(&[1, 2]);
    let (receiver, victim) = (2, 1);
    let (id, address) = (fleet.node(victim).id(), fleet.node(victim).endpoint());
    let first_generation = peer_status(&fleet, receiver, victim).generation;
    let gossip_for = |generation| ForgedGossip::about(id, generation, &address);

    // A leadership claim from an earlier generation is ignored despite its high term, and writes continue.
    let earlier = gossip_for(first_generation - 1)
        .with_entry("claim", "4000000", 1)
        .with_entry("zone", FORGED_ZONE, 2);
    send_gossip(&fleet, receiver, &earlier);
    let revision = fleet.apply(victim, &fleet.spec("second"));
    fleet.wait_applied(&[1, 2], &revision);
    for number in [1, 2] {
        let victim_status = peer_status(&fleet, number, victim);
        assert_eq!(
            (victim_status.generation, victim_status.zone.as_str()),
            (first_generation, ""),
            "{victim_status:#?}"
        );
        let status = fleet.status_of(number).expect("the agent responds");
        let term = status.leadership.clone().unwrap_or_default().term;
        assert!(term < 4_000_000, "{status:#?}");
    }

    // Forge a very high entry version. It would permanently mask the victim's own updates, so the victim exits.
    send_gossip(
        &fleet,
        receiver,
        &gossip_for(first_generation).with_entry("zone", FORGED_ZONE, FUTURE_ENTRY_VERSION),
    );
    let log = fleet.node(victim).wait_agent_exit();
    assert!(log.contains("forged gossip about this node"), "{log}");
    fleet.assert_serves(victim, "second");
    fleet.node(victim).start_agent();
    wait_until_recovered(&fleet, receiver, victim, first_generation);

    // Generations are timestamps in ms, so this one is an hour ahead. The victim exits again, and restarts with an even
    // higher generation.
    let future_generation = peer_status(&fleet, receiver, victim).generation + 3_600_000;
    send_gossip(
        &fleet,
        receiver,
        &gossip_for(future_generation).with_entry("zone", FORGED_ZONE, 1),
    );
    let log = fleet.node(victim).wait_agent_exit();
    assert!(log.contains("newer generation of this node"), "{log}");
    fleet.node(victim).start_agent();
    wait_until_recovered(&fleet, receiver, victim, future_generation);

    fleet.node(FORGER).start_agent();
    fleet.wait_formed();
    fleet.apply_and_wait(receiver, &fleet.spec("third"));
    for number in fleet.node_numbers() {
        let log = fleet.node(number).log_tail(usize::MAX);
        assert!(!log.contains("panicked"), "{log}");
    }
}

#[test]
#[ignore = "needs root"]
fn status_warns_before_restarts_fill_the_gossip_digest() {
    let (fleet, _) = Fleet::start_serving();
    // Each generation takes 104 bytes, so these fill 92% of the digest.
    let (id, forger) = ("x".repeat(63), fleet.node(FORGER));
    let restart = |generation| {
        let gossip = ForgedGossip::about(&id, generation, "10.77.0.99:7440");
        gossip.frames(&forger.endpoint())
    };
    // A call has one opening frame, and one heartbeat per generation is enough.
    let heartbeats = (1..=550).map(|generation| restart(generation).swap_remove(1));
    let frames = restart(1).into_iter().take(1).chain(heartbeats).collect();
    let client = RawPeer::new(forger, &forger.settings().identity_dir);
    let response = client.call(fleet.node(1), "/hafleet.v1.Peer/Gossip", frames);
    assert!(response.is_ok(), "{response:?}");

    wait_for("status warns", FLEET_TIMEOUT, || {
        let problems = fleet.status_of(2)?.problems;
        let is_warned = problems
            .iter()
            .any(|problem| problem.id == "gossip-digest-full");
        is_warned.then_some(()).ok_or(format!("{problems:#?}"))
    });
    // There is still room for a real restart.
    fleet.restart_agent(2);
    fleet.wait_formed();
    fleet.apply_and_wait(2, &fleet.spec("after"));
}
