//! Tests of membership and leader election.
//!
//! *Seeds* are the peer addresses in a node's configuration. A new node counts each unreached seed as a dead member.

use std::time::Duration;

use hafleet_cluster::{LinkState, WriteError};
use hafleet_model::{DocumentKind, Term};

use crate::support::Fleet;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_leader_is_replaced_and_writes_continue() {
    let mut fleet = Fleet::launch(3).await;
    let leader = fleet.wait_for_leader().await;
    let (old_id, first_receipt) = (leader.id.clone(), leader.write("one").await);
    fleet.kill(&old_id).await;
    let new_leader = fleet.wait_for_leader().await;
    assert_ne!(new_leader.id, old_id);
    let new_leader_id = new_leader.id.clone();
    let first_revision = first_receipt.header.id.revision;
    let receipt = new_leader.write_after(first_revision, "two").await;
    assert!(
        receipt.committed,
        "two of three nodes form a quorum: {receipt:?}"
    );
    assert!(receipt.header.id.revision.term > first_revision.term);

    // The old leader returns as a follower and fetches the write that it missed.
    fleet.start(&old_id).await;
    let restarted = fleet.node(&old_id);
    restarted.wait_for_spec("two").await;
    let agreed = fleet.wait_for_leader().await;
    assert_eq!(
        agreed.id, new_leader_id,
        "a joining node with a lower ID does not preempt the leader"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_and_graceful_shutdown_reach_peers() {
    let fleet = Fleet::launch(3).await;
    let leader = fleet.wait_for_leader().await;
    let observer = fleet.nodes().find(|node| node.id != leader.id).unwrap();
    leader
        .cluster
        .update_report(|report| report.zone = Some("b".into()));
    observer
        .wait_until("the report has arrived", |node| {
            let view = node.view();
            let member = view.member(&leader.id).unwrap();
            member.report.zone.as_deref() == Some("b")
        })
        .await;
    leader.cluster.shutdown().await;
    observer
        .wait_until("the shutdown has been announced", |node| {
            let liveness = node.view().member(&leader.id).unwrap().liveness.to_string();
            liveness == "dead: it has left"
        })
        .await;
    observer
        .wait_until("another node is the leader", |node| {
            let next = node.view().leadership.leader.clone();
            next.is_some_and(|id| id != leader.id)
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_leader_rejects_writes_while_handover_is_pending() {
    let fleet = Fleet::launch(3).await;
    let (leader, followers) = fleet.wait_for_leader_and_followers().await;
    let leader = fleet.node(&leader);
    leader.write("one").await;
    // A stopping leader hands leadership over to a follower. Freeze the followers, so that the handover stays pending.
    let mut freeze_guards = Vec::new();
    for follower in &followers {
        freeze_guards.push(fleet.node(follower).freeze().await);
    }
    let mut shutdown = std::pin::pin!(leader.cluster.shutdown());
    // Poll the shutdown once to start the handover. From then on, the leader accepts no writes.
    assert!(futures_util::poll!(&mut shutdown).is_pending());
    let ((), error) = tokio::join!(shutdown, leader.expect_write_error());
    assert!(matches!(error, WriteError::NotLeader { .. }), "{error:?}");
    assert_eq!(leader.newest(DocumentKind::Spec).unwrap().body(), "one");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ineligible_leader_is_replaced() {
    let fleet = Fleet::launch(3).await;
    let leader = fleet.wait_for_leader().await;
    let term = leader.view().leadership.term;
    leader
        .cluster
        .update_report(|report| report.unfit_reason = Some("no credentials".into()));
    leader
        .wait_until("another node is the leader", |node| {
            let leadership = node.view().leadership.clone();
            leadership.leader.is_some_and(|id| id != leader.id) && leadership.term > term
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_from_another_ca_cannot_join() {
    let fleet = Fleet::launch(1).await;
    let untrusted = fleet.start_untrusted_node().await;
    // Wait until the untrusted node has given up on its seeds and elected itself. Its term is then nonzero.
    untrusted
        .wait_until("the untrusted node has been rejected", |node| {
            fleet.nodes().all(|member| {
                let link = node.link_to(member.address);
                matches!(link, None | Some(LinkState::Unreachable { .. }))
            }) && node.view().leadership.term > Term(0)
        })
        .await;
    // Neither side has learned of the other.
    assert_eq!(untrusted.view().members.len(), 1);
    for node in fleet.nodes() {
        assert_eq!(node.view().members.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_lost_its_store_rejoins_with_the_same_id() {
    let mut fleet = Fleet::launch(3).await;
    let leader = fleet.wait_for_leader().await;
    let wiped = leader.id.clone();
    leader.write("one").await;
    fleet.kill(&wiped).await;
    fleet.wipe(&wiped);
    fleet.start(&wiped).await;
    fleet.node(&wiped).wait_for_spec("one").await;
    for node in fleet.nodes() {
        node.wait_until("all nodes are live", |node| node.view().live_count() == 3)
            .await;
    }
    let leader = fleet.wait_for_leader().await;
    assert_eq!(leader.write("two").await.stored_by.len(), 3);
    let conflicts = leader.cluster.conflicts(DocumentKind::Spec);
    assert!(conflicts.is_empty(), "{conflicts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_rejects_writes_until_a_majority_of_seeds_is_live() {
    let mut fleet = Fleet::stopped(3).await;
    let ids = fleet.ids();
    fleet.start(&ids[0]).await;
    let first = fleet.node(&ids[0]);
    first.wait_until_elected().await;
    let error = first.expect_write_error().await;
    let message = error.to_string();
    let WriteError::NoQuorum {
        live: 1,
        known: 3,
        missing,
    } = error
    else {
        panic!("{message}")
    };
    assert_eq!(missing.len(), 2);
    assert!(message.contains("never reached"), "{message}");

    // The node has no quorum after a restart either, because the unreached seeds still count as dead members.
    fleet.restart(&ids[0]).await;
    let first = fleet.node(&ids[0]);
    first.wait_until_elected().await;
    assert!(!first.view().has_quorum());

    // With a second node, two of the three seeds are live, and writes succeed.
    fleet.start(&ids[1]).await;
    for node in fleet.nodes() {
        node.wait_until("two of three nodes are live", |node| {
            node.view().has_quorum()
        })
        .await;
    }
    let receipt = fleet.wait_for_leader().await.write("one").await;
    assert!(receipt.committed, "{receipt:?}");
    assert_eq!(receipt.stored_by, ids[..2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_minority_has_no_quorum() {
    let mut fleet = Fleet::launch(3).await;
    fleet.wait_for_leader().await;
    let ids = fleet.ids();
    for id in &ids {
        fleet.kill(id).await;
    }
    fleet.start(&ids[2]).await;
    let alone = fleet.node(&ids[2]);
    alone.wait_until_elected().await;
    // The node remembers the other members from its store, so it knows that it is a minority.
    assert_eq!(alone.view().members.len(), 3);
    let error = alone.expect_write_error().await;
    let lacks_quorum = matches!(
        error,
        WriteError::NoQuorum {
            live: 1,
            known: 3,
            ..
        }
    );
    assert!(lacks_quorum, "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_restart_supersedes_the_previous_generation() {
    let mut fleet = Fleet::launch(2).await;
    fleet.wait_for_leader().await;
    let ids = fleet.ids();
    let mut previous_generation = fleet.node(&ids[1]).generation();
    for _ in 0..3 {
        fleet.restart(&ids[1]).await;
        let generation = fleet.node(&ids[1]).generation();
        assert!(
            generation > previous_generation,
            "{generation} after {previous_generation}"
        );
        previous_generation = generation;
        let observer = fleet.node(&ids[0]);
        observer
            .wait_until("the new generation is live", |node| {
                let view = node.view();
                let member = view.member(&ids[1]).unwrap();
                member.report.generation == generation && member.liveness.is_live()
            })
            .await;
        assert_eq!(observer.view().members.len(), 2);
    }
    // The nodes still agree on a leader after the restarts.
    fleet.wait_for_leader().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_healthy_fleet_rejects_no_gossip() {
    let fleet = Fleet::launch(4).await;
    let leader = fleet.wait_for_leader().await;
    for number in 0..150 {
        for node in fleet.nodes() {
            node.cluster
                .update_report(|report| report.zone = Some(format!("z{number}")));
        }
        if number % 10 == 0 {
            let receipt = leader.write(&number.to_string()).await;
            assert_eq!(receipt.stored_by.len(), 4);
        }
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    for node in fleet.nodes() {
        node.wait_until("the final reports have arrived", |node| {
            let view = node.view();
            let mut zones = view.members.iter().map(|member| &member.report.zone);
            zones.all(|zone| zone.as_deref() == Some("z149"))
        })
        .await;
        assert_eq!(node.cluster.rejected_frames(), 0, "{}", node.id);
    }
}
