//! Tests of document replication, including node failures and partitions.
//!
//! Until a revision is *committed*, another leader's write may replace it. A revision is committed when a quorum
//! acknowledges its write, when all nodes have stored it, or when one of its descendants is committed.

use std::time::Duration;

use hafleet_cluster::{Cluster, Expect, WriteError, WriteRequest};
use hafleet_model::{Digest, DocumentKind, NodeId};

use crate::support::{Fleet, Node, spec_request};

const MIB: usize = 1024 * 1024;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_agree_on_one_leader_and_store_its_writes() {
    let fleet = Fleet::launch(3).await;
    let leader = fleet.wait_for_leader().await;
    let receipt = leader.cluster.write(spec_request("one", Expect::Absent));
    let receipt = receipt.await.unwrap();
    assert!(receipt.committed, "{receipt:?}");
    assert_eq!(receipt.stored_by.len(), 3);
    assert_eq!(receipt.header.id.digest, Digest::of(b"one"));
    for node in fleet.nodes() {
        node.wait_for_spec("one").await;
    }

    // A write on a follower fails with an error that names the leader. The follower has a channel to that leader.
    let follower = fleet.nodes().find(|node| node.id != leader.id).unwrap();
    let error = follower.expect_write_error().await;
    let WriteError::NotLeader {
        leader: Some((id, address)),
        ..
    } = &error
    else {
        panic!("{error}")
    };
    assert_eq!((id, address), (&leader.id, &leader.address));
    follower.cluster.channel(id).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_precondition_changes_nothing() {
    let fleet = Fleet::launch(1).await;
    let leader = fleet.wait_for_leader().await;
    let create = async |body| {
        leader
            .cluster
            .write(spec_request(body, Expect::Absent))
            .await
    };
    let first = create("one").await.unwrap();
    let error = create("two").await.unwrap_err();
    assert!(
        matches!(error, WriteError::PreconditionFailed { .. }),
        "{error}"
    );
    // With the right precondition, the same write succeeds, and the history has no trace of the failed attempt.
    let revision = first.header.id.revision;
    let second = leader.write_after(revision, "two").await;
    assert_eq!(second.header.parent, Some(first.header.id));
    let history = leader.cluster.history(DocumentKind::Spec).unwrap();
    assert_eq!(history, [second.header, first.header]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_fetches_the_whole_history() {
    let mut fleet = Fleet::launch(3).await;
    let (leader, followers) = fleet.wait_for_leader_and_followers().await;
    let offline = &followers[0];
    fleet.kill(offline).await;
    for number in 0..30 {
        fleet.node(&leader).write(&format!("number {number}")).await;
    }
    fleet.start(offline).await;
    let node = fleet.node(offline);
    node.wait_for_spec("number 29").await;
    node.wait_until("the history is backfilled", |node| {
        node.cluster.history(DocumentKind::Spec).unwrap().len() == 30
    })
    .await;
    assert!(node.cluster.conflicts(DocumentKind::Spec).is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_waits_for_a_starting_node_to_complete_the_quorum() {
    let mut fleet = Fleet::launch(3).await;
    let (leader, followers) = fleet.wait_for_leader_and_followers().await;
    // The first write collects the quorum's promises, so the later write of "two" only has to push its revision.
    fleet.node(&leader).write("one").await;
    fleet.kill(&followers[0]).await;

    // Simulate a startup on the remaining follower. A starting node rejects pushes until it has the revocation lists.
    let startup = fleet.node(&followers[1]).cluster.revocation_check();
    startup.begin();
    let finish_startup = async {
        fleet.node(&leader).wait_for_spec("two").await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        startup.finish();
    };
    let (receipt, ()) = tokio::join!(fleet.node(&leader).write("two"), finish_startup);
    assert!(receipt.committed, "{receipt:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_without_quorum_requires_force() {
    let mut fleet = Fleet::launch(3).await;
    let (leader, followers) = fleet.wait_for_leader_and_followers().await;
    // The first follower announces its shutdown, and the second is killed without warning.
    fleet.node(&followers[0]).cluster.shutdown().await;
    fleet.kill_all_except(&leader).await;
    let survivor = fleet.node(&leader);
    let error = survivor.expect_write_error().await;
    let WriteError::NoQuorum {
        live: 1,
        known: 3,
        missing,
    } = &error
    else {
        panic!("{error}")
    };
    let names: Vec<_> = missing.iter().map(|absent| absent.name.clone()).collect();
    assert_eq!(names, [followers[0].to_string(), followers[1].to_string()]);
    assert_eq!(missing[0].reason, "it has left");
    for absent in missing {
        let elapsed = absent.last_seen_ago.unwrap();
        assert!(elapsed < Duration::from_secs(60), "{absent}");
    }

    // A forced write succeeds, but is not committed.
    let receipt = survivor
        .cluster
        .write(forced_request("forced"))
        .await
        .unwrap();
    assert!(!receipt.committed);
    assert_eq!(receipt.stored_by, std::slice::from_ref(&leader));

    // A node that fetches the revision later sends no acknowledgement. The revision therefore counts as committed only
    // once all three nodes have it. Until then, the last node might hold a write by another leader.
    // Check the status while only the survivor has the revision, and again after a second node has fetched it.
    let newest = survivor.newest(DocumentKind::Spec).unwrap();
    let revision_id = newest.revision_id();
    let short_wait = Duration::from_millis(50);
    let status_of = |cluster: &Cluster, max_wait| {
        let cluster = cluster.clone();
        async move {
            cluster
                .replication_status(DocumentKind::Spec, revision_id, max_wait)
                .await
        }
    };
    let status = status_of(&survivor.cluster, short_wait).await;
    assert_eq!(
        (status.nodes, status.known_members, status.is_committed),
        (vec![leader.clone()], 3, false)
    );

    fleet.start(&followers[0]).await;
    let survivor = fleet.node(&leader);
    survivor
        .wait_until("a second node has fetched the revision", |node| {
            node.view().holders(DocumentKind::Spec, revision_id).count() == 2
        })
        .await;
    let status = status_of(&survivor.cluster, short_wait).await;
    assert_eq!((status.nodes.len(), status.is_committed), (2, false));

    // `ensure_committed` writes the same body as a new revision, now with a quorum. This also commits the forced
    // revision, which is the new revision's parent.
    let confirmed = survivor
        .cluster
        .ensure_committed(&newest, "ada", short_wait)
        .await;
    assert!(confirmed.replication.is_committed, "{confirmed:?}");
    assert_eq!(confirmed.header.parent, Some(revision_id));
    let rewritten = survivor.newest(DocumentKind::Spec).unwrap();
    assert_eq!(rewritten.body(), newest.body());

    let confirmed = survivor
        .cluster
        .ensure_committed(&rewritten, "ada", short_wait)
        .await;
    assert_eq!(
        confirmed.header,
        *rewritten.header(),
        "a committed revision is not rewritten"
    );
}

fn forced_request(body: &str) -> WriteRequest {
    WriteRequest {
        force: true,
        ..spec_request(body, Expect::Any)
    }
}

/// Forks the history. The node `left` writes the body "left" and is killed. The node `right` then starts and writes
/// "right". Finally, `left` restarts. Only `left` may be running when this function is called.
async fn fork_history(
    fleet: &mut Fleet,
    [left, right]: [&NodeId; 2],
    request: impl Fn(&str) -> WriteRequest,
) {
    let receipt = fleet
        .node(left)
        .cluster
        .write(request("left"))
        .await
        .unwrap();
    assert!(!receipt.committed, "{receipt:?}");
    fleet.kill(left).await;
    fleet.start(right).await;
    let right_node = fleet.node(right);
    right_node.wait_until_elected().await;
    right_node.cluster.write(request("right")).await.unwrap();
    fleet.start(left).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_need_no_quorum_and_a_losing_fork_reaches_every_node() {
    let mut fleet = Fleet::launch(3).await;
    let (leader, followers) = fleet.wait_for_leader_and_followers().await;
    let endpoints = |body: &str| WriteRequest {
        kind: DocumentKind::Endpoints,
        ..spec_request(body, Expect::Any)
    };
    let receipt = fleet.node(&leader).cluster.write(endpoints("all")).await;
    assert!(receipt.unwrap().committed);
    fleet.kill_all_except(&leader).await;
    // The leader and one follower each write alone, without seeing the other's write.
    let sides = [&leader, &followers[0]];
    fork_history(&mut fleet, sides, endpoints).await;
    for id in sides {
        let node = fleet.node(id);
        node.wait_until("the later write has won", |node| {
            let newest = node.newest(DocumentKind::Endpoints);
            newest.is_some_and(|newest| newest.body() == "right")
        })
        .await;
        node.wait_until("the earlier write is a conflict", |node| {
            node.cluster.conflicts(DocumentKind::Endpoints).len() == 1
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn divergent_writes_converge_with_one_conflict() {
    let mut fleet = Fleet::launch(2).await;
    let (leader, followers) = fleet.wait_for_leader_and_followers().await;
    let other = &followers[0];
    fleet.node(&leader).write("common").await;
    fleet.node(other).wait_for_spec("common").await;
    fleet.kill_all_except(&leader).await;
    fork_history(&mut fleet, [&leader, other], forced_request).await;

    for id in [&leader, other] {
        fleet.node(id).wait_for_spec("right").await;
    }
    // Both nodes list the losing write, "left", as a conflict, although `other` never had that write in its history.
    // The conflict also survives a restart of `other`.
    for id in [&leader, other] {
        fleet.node(id).wait_for_conflict("left").await;
    }
    fleet.kill(&leader).await;
    fleet.restart(other).await;
    fleet.node(other).wait_for_conflict("left").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_document_replicates_and_oversized_one_is_rejected() {
    let fleet = Fleet::launch(2).await;
    let leader = fleet.wait_for_leader().await;
    let receipt = leader.write(&"x".repeat(8 * MIB)).await;
    assert_eq!(receipt.stored_by.len(), 2);
    let too_large = "x".repeat(hafleet_cluster::MAX_BODY_LEN + 1);
    let receipt = leader.cluster.write(spec_request(&too_large, Expect::Any));
    let error = receipt.await.unwrap_err();
    assert!(
        matches!(error, WriteError::TooLarge { what: "body", .. }),
        "{error}"
    );
}

fn request_with_attachments(body: &str, contents: &[&str]) -> WriteRequest {
    let mut request = spec_request(body, Expect::Any);
    for text in contents {
        request.attachments.add(*text);
    }
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attached_files_replicate_with_the_spec() {
    let mut fleet = Fleet::launch(3).await;
    let (leader, followers) = fleet.wait_for_leader_and_followers().await;
    let map = "a b\n".repeat(MIB / 4);
    let page = "x".repeat(MIB);
    let offline = &followers[0];
    let leader_cluster = &fleet.node(&leader).cluster;
    let receipt = leader_cluster
        .write(request_with_attachments("one", &[&map, &page]))
        .await;
    let receipt = receipt.unwrap();
    assert_eq!(receipt.stored_by.len(), 3, "{receipt:?}");
    let has_attachments = |node: &Node, contents: &[&str]| {
        let newest = node.newest(DocumentKind::Spec).unwrap();
        let is_attached = |text: &&str| {
            let attached = newest.attachments().get(Digest::of(text.as_bytes()));
            attached.is_some_and(|attached| **attached == **text)
        };
        newest.missing_attachments().is_empty() && contents.iter().all(is_attached)
    };
    for node in fleet.nodes() {
        assert!(has_attachments(node, &[&map, &page]), "{}", node.id);
    }

    // A node that was down fetches the files that it lacks.
    fleet.kill(offline).await;
    let leader_cluster = &fleet.node(&leader).cluster;
    let receipt = leader_cluster.write(request_with_attachments("two", &[&map, "new"]));
    receipt.await.unwrap();
    fleet.start(offline).await;
    let restarted = fleet.node(offline);
    restarted.wait_for_spec("two").await;
    assert!(has_attachments(restarted, &[&map, "new"]));
    let newest_first = restarted.cluster.history(DocumentKind::Spec).unwrap();
    let oldest_revision = newest_first.last().unwrap().id.revision;
    let oldest = restarted
        .cluster
        .revision(DocumentKind::Spec, oldest_revision)
        .unwrap();
    assert_eq!(
        oldest.unwrap().missing_attachments(),
        [],
        "the older revision has its files too"
    );
}
