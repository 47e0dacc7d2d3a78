//! Who is there, and who leads.

use std::time::Duration;

use hafleet_cluster::{LinkState, WriteError};
use hafleet_model::{DocumentKind, Term};

use crate::support::Fleet;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_dies_is_replaced_and_the_next_takes_writes() {
    let mut fleet = Fleet::of(3).await;
    let leader = fleet.agreed_leader().await;
    let (old, first) = (leader.id.clone(), leader.write("one").await);
    fleet.kill(&old).await;
    let next = fleet.agreed_leader().await;
    assert_ne!(next.id, old);
    let next_id = next.id.clone();
    let first = first.header.stamp.revision;
    let written = next.write_after(first, "two").await;
    assert!(
        written.committed,
        "two of three nodes form a quorum: {written:?}"
    );
    assert!(written.header.stamp.revision.term > first.term);

    // The old leader comes back, follows, and has the write that it missed.
    fleet.start(&old).await;
    let back = fleet.node(&old);
    back.until_spec_is("two").await;
    let agreed = fleet.agreed_leader().await;
    assert_eq!(
        agreed.id, next_id,
        "a joining node with a lower ID does not preempt the leader"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_says_goodbye_is_gone_at_once_and_its_reports_are_seen() {
    let fleet = Fleet::of(3).await;
    let leader = fleet.agreed_leader().await;
    let witness = fleet.nodes().find(|node| node.id != leader.id).unwrap();
    leader
        .cluster
        .report(|report| report.zone = Some("b".into()));
    witness
        .until("the report has arrived", |node| {
            let view = node.view();
            let member = view.member(&leader.id).unwrap();
            member.report.zone.as_deref() == Some("b")
        })
        .await;
    leader.cluster.shutdown().await;
    witness
        .until("the shutdown has been announced", |node| {
            let left = node.view().member(&leader.id).unwrap().liveness.to_string();
            left == "dead: it has left"
        })
        .await;
    witness
        .until("another node is the leader", |node| {
            let next = node.view().leadership.leader.clone();
            next.is_some_and(|id| id != leader.id)
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_stops_writes_no_more_though_its_successor_is_late() {
    let fleet = Fleet::of(3).await;
    let (leader, others) = fleet.leader_and_others().await;
    let leader = fleet.node(&leader);
    leader.write("one").await;
    let mut still = Vec::new();
    for other in &others {
        still.push(fleet.node(other).stand_still().await);
    }
    let mut stops = std::pin::pin!(leader.cluster.shutdown());
    // From its first step on it holds writes back.
    assert!(futures_util::poll!(&mut stops).is_pending());
    let ((), refusal) = tokio::join!(stops, leader.refusal());
    assert!(
        matches!(refusal, WriteError::NotLeader { .. }),
        "{refusal:?}"
    );
    assert_eq!(leader.newest(DocumentKind::Spec).unwrap().body(), "one");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_becomes_unfit_hands_over() {
    let fleet = Fleet::of(3).await;
    let leader = fleet.agreed_leader().await;
    let term = leader.view().leadership.term;
    leader
        .cluster
        .report(|report| report.unfit = Some("no credentials".into()));
    leader
        .until("another node is the leader", |node| {
            let leadership = node.view().leadership.clone();
            leadership.leader.is_some_and(|id| id != leader.id) && leadership.term > term
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_authority_learns_nothing() {
    let fleet = Fleet::of(1).await;
    let stranger = fleet.stranger().await;
    stranger
        .until("the untrusted node has been rejected", |node| {
            fleet.nodes().all(|ours| {
                let link = node.link_to(ours.address);
                matches!(link, None | Some(LinkState::Unreachable { .. }))
            }) && node.view().leadership.term > Term(0)
        })
        .await;
    assert_eq!(stranger.view().members.len(), 1);
    for node in fleet.nodes() {
        assert_eq!(node.view().members.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_store_is_back_at_once_under_its_id() {
    let mut fleet = Fleet::of(3).await;
    let leader = fleet.agreed_leader().await;
    let lost = leader.id.clone();
    leader.write("one").await;
    fleet.kill(&lost).await;
    fleet.wipe(&lost);
    fleet.start(&lost).await;
    fleet.node(&lost).until_spec_is("one").await;
    for node in fleet.nodes() {
        node.until("all nodes are live", |node| node.view().live_count() == 3)
            .await;
    }
    let leader = fleet.agreed_leader().await;
    assert_eq!(leader.write("two").await.stored_by.len(), 3);
    let conflicts = leader.cluster.conflicts(DocumentKind::Spec);
    assert!(conflicts.is_empty(), "{conflicts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fresh_node_takes_no_writes_before_it_has_met_a_majority_of_its_seeds() {
    let mut fleet = Fleet::planned(3).await;
    let ids = fleet.ids();
    fleet.start(&ids[0]).await;
    let first = fleet.node(&ids[0]);
    first.until_it_leads().await;
    let error = first.refusal().await;
    let words = error.to_string();
    let WriteError::NoMajority {
        live: 1,
        known: 3,
        missing,
    } = error
    else {
        panic!("{words}")
    };
    assert_eq!(missing.len(), 2);
    assert!(words.contains("never reached"), "{words}");

    // Restarted in this state, it has still met nobody.
    fleet.restart(&ids[0]).await;
    let first = fleet.node(&ids[0]);
    first.until_it_leads().await;
    assert!(!first.view().has_majority());

    fleet.start(&ids[1]).await;
    for node in fleet.nodes() {
        node.until("two of three nodes are live", |node| node.view().has_majority())
            .await;
    }
    let written = fleet.agreed_leader().await.write("one").await;
    assert!(written.committed, "{written:?}");
    assert_eq!(written.stored_by, ids[..2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_minority_does_not_take_itself_for_the_fleet() {
    let mut fleet = Fleet::of(3).await;
    fleet.agreed_leader().await;
    let ids = fleet.ids();
    for id in &ids {
        fleet.kill(id).await;
    }
    fleet.start(&ids[2]).await;
    let alone = fleet.node(&ids[2]);
    alone.until_it_leads().await;
    assert_eq!(alone.view().members.len(), 3);
    let error = alone.refusal().await;
    let is_alone = matches!(
        error,
        WriteError::NoMajority {
            live: 1,
            known: 3,
            ..
        }
    );
    assert!(is_alone, "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generations_grow_and_the_old_ones_do_not_come_back() {
    let mut fleet = Fleet::of(2).await;
    fleet.agreed_leader().await;
    let ids = fleet.ids();
    let mut last = fleet.node(&ids[1]).generation();
    for _ in 0..3 {
        fleet.restart(&ids[1]).await;
        let next = fleet.node(&ids[1]).generation();
        assert!(next > last, "{next} after {last}");
        last = next;
        let witness = fleet.node(&ids[0]);
        witness
            .until("the new generation is live", |node| {
                let view = node.view();
                let member = view.member(&ids[1]).unwrap();
                member.report.generation == next && member.liveness.is_live()
            })
            .await;
        assert_eq!(witness.view().members.len(), 2);
    }
    fleet.agreed_leader().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_healthy_fleet_refuses_no_gossip() {
    let fleet = Fleet::of(4).await;
    let leader = fleet.agreed_leader().await;
    for number in 0..150 {
        for node in fleet.nodes() {
            node.cluster
                .report(|report| report.zone = Some(format!("z{number}")));
        }
        if number % 10 == 0 {
            let written = leader.write(&number.to_string()).await;
            assert_eq!(written.stored_by.len(), 4);
        }
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    for node in fleet.nodes() {
        node.until("the final reports have arrived", |node| {
            let view = node.view();
            let mut zones = view.members.iter().map(|member| &member.report.zone);
            zones.all(|zone| zone.as_deref() == Some("z149"))
        })
        .await;
        assert_eq!(node.cluster.refused_frames(), 0, "{}", node.id);
    }
}
