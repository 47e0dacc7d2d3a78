//! Tests replication, failure detection, partition recovery, task cleanup and costs in in-process fleets.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test code")]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use hafleet_cluster::{Liveness, Member, Timing};
use hafleet_in_process_cluster::fleet::wait_until;
use hafleet_in_process_cluster::{MemoryFleet, MemoryNetwork, scale};
use hafleet_model::{Digest, DocumentKind, NodeId};
use tokio::runtime::{Builder, Handle};

const SIZE: usize = 30;
/// The side of the network partition to which the minority moves. All nodes start on side 0.
const MINORITY_SIDE: usize = 1;
/// Generous, because other tests may be loading the machine.
const TIMEOUT: Duration = Duration::from_secs(60);

fn leaders(fleet: &MemoryFleet) -> BTreeSet<Option<NodeId>> {
    let reported = fleet
        .nodes()
        .map(|node| node.view().leadership.leader.clone());
    reported.collect()
}

/// Writes a spec and waits until all nodes have stored it. Retries, because the leader may still change just after
/// convergence.
async fn write(fleet: &MemoryFleet, body: &str) {
    for _ in 0..10 {
        let leader = fleet.wait_until_converged(TIMEOUT).await;
        if let Ok(receipt) = fleet.write(leader, DocumentKind::Spec, body).await {
            fleet.wait_until_stored(&receipt.header, TIMEOUT).await;
            return;
        }
    }
    panic!("the converged fleet rejected every write");
}

async fn run() {
    let mut fleet = MemoryFleet::start(SIZE, Timing::default(), MemoryNetwork::default()).await;
    write(&fleet, "# before the crash\n").await;

    let id = fleet.kill(SIZE);
    fleet.wait_until_failure_detected(&[id], TIMEOUT).await;
    fleet.start_node(SIZE).await;
    write(&fleet, "# after the restart\n").await;

    // Separate a third of the fleet, including the leader, from the other nodes.
    let leader = fleet.wait_until_converged(TIMEOUT).await;
    let minority: Vec<usize> = (1..=SIZE)
        .filter(|number| number % 3 == leader % 3)
        .collect();
    let addresses: Vec<SocketAddr> = minority
        .iter()
        .map(|number| fleet.node(*number).address)
        .collect();
    let old_leader = fleet.node(leader).id.clone();
    fleet.network().partition(&addresses, MINORITY_SIDE);
    wait_until("the majority has elected a new leader", TIMEOUT, || {
        let majority = fleet
            .nodes()
            .filter(|node| !addresses.contains(&node.address));
        let mut reported = majority.map(|node| node.view().leadership.leader.clone());
        let first = reported.next()??;
        (first != old_leader && reported.all(|other| other.as_ref() == Some(&first))).then_some(())
    })
    .await;
    assert!(
        leaders(&fleet).contains(&Some(old_leader)),
        "the minority should still follow the old leader"
    );
    fleet.network().heal();
    fleet.wait_until_converged(TIMEOUT).await;
    assert_eq!(leaders(&fleet).len(), 1);
    write(&fleet, "# after the partition\n").await;

    fleet.kill_all();
    wait_until("all tasks have stopped", TIMEOUT, || {
        (Handle::current().metrics().num_alive_tasks() == 0).then_some(())
    })
    .await;
}

#[test]
fn thirty_nodes_recover_from_crash_and_partition() {
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(run());
}

/// Needs an optimised build, as in `make test-long`.
#[test]
#[ignore = "takes minutes"]
fn two_hundred_nodes_stay_within_their_limits() {
    let size = std::env::var("NODES").map_or(200, |count| count.parse().unwrap());
    let mut missed = Vec::new();
    scale::measure(size, |figure| {
        println!("{}: {:.2} {}", figure.name, figure.value, figure.unit);
        if !figure.is_within_limit() {
            missed.push(figure);
        }
    });
    assert!(missed.is_empty(), "{missed:#?}");
}

fn random_text(len: usize) -> String {
    let digests = (0..len / 64).map(|number| Digest::of(&number.to_le_bytes()));
    digests.map(|digest| digest.to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn large_write_over_a_slow_uplink_reaches_each_follower_once() {
    let fleet =
        MemoryFleet::start(3, Timing::default(), MemoryNetwork::with_uplinks(2_000_000)).await;
    let leader = fleet.wait_until_converged(TIMEOUT).await;
    let (term, before) = (
        fleet.node(leader).view().leadership.term,
        fleet.network().traffic(|_| true),
    );

    let body = random_text(1_200_000);
    let receipt = fleet
        .write(leader, DocumentKind::Spec, &body)
        .await
        .unwrap();
    assert!(receipt.committed);
    // The endpoints need no quorum, so their writes return before the followers have them. The second is a patch.
    fleet
        .write(leader, DocumentKind::Endpoints, &body)
        .await
        .unwrap();
    let receipt = fleet
        .write(leader, DocumentKind::Endpoints, &format!("{body}!"))
        .await
        .unwrap();
    fleet.wait_until_stored(&receipt.header, TIMEOUT).await;
    tokio::time::sleep(Duration::from_secs(10)).await;

    let after = fleet.network().traffic(|_| true);
    assert_eq!(
        (after.bytes_sent - before.bytes_sent) / body.len() as u64,
        4
    );
    assert_eq!(after.dials, before.dials);
    assert!(
        fleet
            .nodes()
            .all(|node| node.view().leadership.term == term)
    );
}

#[tokio::test(start_paused = true)]
async fn node_that_lacks_the_parent_of_a_patch_receives_the_body() {
    let mut fleet = MemoryFleet::start(3, Timing::default(), MemoryNetwork::default()).await;
    let leader = fleet.wait_until_converged(TIMEOUT).await;
    let (follower, body) = (leader % 3 + 1, random_text(10_000));
    let id = fleet.kill(follower);
    fleet
        .wait_until_failure_detected(std::slice::from_ref(&id), TIMEOUT)
        .await;
    fleet
        .write(leader, DocumentKind::Spec, &body)
        .await
        .unwrap();
    fleet.start_node(follower).await;
    wait_until("the follower is back", TIMEOUT, || {
        let is_current = |member: &Member| member.liveness == Liveness::Live;
        fleet
            .node(leader)
            .view()
            .member(&id)
            .is_some_and(is_current)
            .then_some(())
    })
    .await;

    // The follower may still be starting, and the leader retries a peer only if the quorum needs it.
    fleet.kill(follower % 3 + 1);
    assert_eq!(fleet.node(follower).revision_id(DocumentKind::Spec), None);
    let receipt = fleet
        .write(leader, DocumentKind::Spec, &format!("{body}!"))
        .await
        .unwrap();
    assert!(receipt.stored_by.contains(&id), "{receipt:?}");
}

#[tokio::test(start_paused = true)]
async fn small_revision_overtakes_slow_transfers() {
    let fleet =
        MemoryFleet::start(3, Timing::default(), MemoryNetwork::with_uplinks(1_000_000)).await;
    let leader = fleet.wait_until_converged(TIMEOUT).await;
    let (kind, text) = (DocumentKind::Endpoints, random_text(3_600_000));
    for start in [0, 1_200_000, 2_400_000] {
        fleet
            .write(leader, kind, &text[start..][..1_200_000])
            .await
            .unwrap();
    }
    let receipt = fleet.write(leader, kind, "small").await.unwrap();
    fleet
        .wait_until_stored(&receipt.header, Duration::from_secs(1))
        .await;
}

#[tokio::test(start_paused = true)]
async fn node_catches_up_although_the_transfer_takes_minutes() {
    let mut fleet =
        MemoryFleet::start(3, Timing::default(), MemoryNetwork::with_uplinks(400_000)).await;
    let leader = fleet.wait_until_converged(TIMEOUT).await;
    let follower = leader % 3 + 1;
    fleet.kill(follower);
    let receipt = fleet
        .write(leader, DocumentKind::Spec, &random_text(4_000_000))
        .await
        .unwrap();
    assert!(receipt.committed);
    fleet.start_node(follower).await;
    fleet
        .wait_until_stored(&receipt.header, Duration::from_secs(300))
        .await;
}

#[tokio::test(start_paused = true)]
async fn read_barrier_fails_until_an_outdated_leader_has_caught_up() {
    let mut fleet =
        MemoryFleet::start(3, Timing::default(), MemoryNetwork::with_uplinks(400_000)).await;
    let outdated = fleet.wait_until_converged(TIMEOUT).await;
    fleet.kill(outdated);
    let writer = fleet.wait_until_converged(TIMEOUT).await;
    let kind = DocumentKind::Overrides;
    let written = fleet.write(writer, kind, &random_text(2_000_000)).await;
    let newest = written.unwrap().header;
    fleet.start_node(outdated).await;
    fleet.wait_until_converged(TIMEOUT).await;
    for node in fleet
        .nodes()
        .filter(|node| node.revision_id(kind).is_some())
    {
        let reason = Some("the outdated node should lead".to_owned());
        node.cluster
            .update_report(|report| report.unfit_reason = reason);
    }
    let leader = fleet.node(outdated);
    let mut view = leader.cluster.view();
    let election = view.wait_for(|view| view.leadership.is_leader());
    drop(tokio::time::timeout(TIMEOUT, election).await.unwrap());

    leader.cluster.catch_up().await;
    assert_eq!(leader.revision_id(kind), None);
    leader.cluster.require_newest(&[kind]).await.unwrap_err();
    fleet.wait_until_stored(&newest, 5 * TIMEOUT).await;
    leader.cluster.require_newest(&[kind]).await.unwrap();
    assert_eq!(leader.revision_id(kind), Some(newest.id));
}

#[tokio::test(start_paused = true)]
async fn node_that_missed_joins_forms_no_second_quorum() {
    let mut fleet = MemoryFleet::start(3, Timing::default(), MemoryNetwork::default()).await;
    let leader = fleet.wait_until_converged(TIMEOUT).await;
    fleet.write(leader, DocumentKind::Spec, "a").await.unwrap();
    fleet.kill(1);
    for number in [4, 5] {
        fleet.start_node(number).await;
        let is_admitted = || {
            !fleet
                .node(number)
                .view()
                .local_member()
                .unwrap()
                .report
                .is_new
        };
        fleet.wait_until_converged(TIMEOUT).await;
        wait_until("the node is admitted", TIMEOUT, || {
            is_admitted().then_some(())
        })
        .await;
    }
    // After its restart, node 2 still counts the new nodes, but no longer gossips about them.
    fleet.kill(2);
    let majority: Vec<_> = fleet.nodes().map(|node| node.address).collect();
    let other_side = 1;
    fleet.network().partition(&majority, other_side);
    for number in [1, 2] {
        fleet.start_node(number).await;
        let leads = || {
            let view = fleet.node(1).view();
            assert!(
                !(view.leadership.is_leader() && view.has_quorum()),
                "{view:?}"
            );
            fleet
                .node(number)
                .view()
                .leadership
                .is_leader()
                .then_some(())
        };
        wait_until("the node leads the minority", TIMEOUT, leads).await;
    }
    let error = fleet.write(2, DocumentKind::Spec, "b").await.unwrap_err();
    assert!(error.contains("only 2 of 5"), "{error}");

    // Three nodes are a quorum for all of them, and commit the voters that node 1 must use.
    fleet.kill(3);
    fleet.start_node(3).await;
    tokio::time::sleep(TIMEOUT).await;
    let voters = |number| fleet.node(number).view().voting.roll.voters.clone();
    assert!(!voters(1).is_inferred() && voters(1) == voters(2));

    fleet.network().heal();
    let leader = fleet.wait_until_converged(TIMEOUT).await;
    let written = fleet.write(leader, DocumentKind::Spec, "c").await;
    assert!(written.unwrap().committed);
}

/// An isolated node leads alone, so it dials every member. The fleet must shed those links once the network heals.
#[tokio::test(start_paused = true)]
#[ignore = "takes up to 30 s"]
async fn large_fleet_sheds_its_links_after_a_total_outage() {
    const SIZE: usize = 36;
    let fleet = MemoryFleet::start(SIZE, Timing::default(), MemoryNetwork::default()).await;
    let links = || -> usize {
        let has_link = |member: &&Member| member.link.is_some();
        let nodes = fleet.nodes();
        let counts = nodes.map(|node| node.view().members.iter().filter(has_link).count());
        counts.sum()
    };
    let full_mesh = SIZE * (SIZE - 1);
    write(&fleet, "# before the outage\n").await;

    for (side, node) in fleet.nodes().enumerate() {
        fleet.network().partition(&[node.address], side);
    }
    let has_full_mesh = || (links() == full_mesh).then_some(());
    wait_until("every node dials all others", TIMEOUT, has_full_mesh).await;
    fleet.network().heal();

    write(&fleet, "# after the outage\n").await;
    let has_shed_links = || (links() < full_mesh / 2).then_some(());
    wait_until("most links are closed", TIMEOUT, has_shed_links).await;
}
