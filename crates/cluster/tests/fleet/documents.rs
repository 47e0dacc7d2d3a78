//! What the fleet writes, and what becomes of it when nodes are away.

use std::time::Duration;

use hafleet_cluster::{Cluster, Expect, WriteError, WriteRequest};
use hafleet_model::{Digest, DocumentKind, NodeId};

use crate::support::{Fleet, Node, write_spec};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_agree_on_one_leader_and_store_its_writes() {
    let fleet = Fleet::of(3).await;
    let leader = fleet.agreed_leader().await;
    let written = leader.cluster.write(write_spec("one", Expect::Absent));
    let written = written.await.unwrap();
    assert!(written.committed, "{written:?}");
    assert_eq!(written.stored_by.len(), 3);
    assert_eq!(written.header.stamp.digest, Digest::of(b"one"));
    for node in fleet.nodes() {
        node.until_spec_is("one").await;
    }

    // A follower names the leader to write to, and has a channel there.
    let follower = fleet.nodes().find(|node| node.id != leader.id).unwrap();
    let error = follower.refusal().await;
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
async fn a_write_that_expects_something_else_changes_nothing() {
    let fleet = Fleet::of(1).await;
    let leader = fleet.agreed_leader().await;
    let absent = async |body| leader.cluster.write(write_spec(body, Expect::Absent)).await;
    let first = absent("one").await.unwrap();
    let error = absent("two").await.unwrap_err();
    assert!(matches!(error, WriteError::Unexpected { .. }), "{error}");
    let revision = first.header.stamp.revision;
    let second = leader.write_after(revision, "two").await;
    assert_eq!(second.header.parent, Some(first.header.stamp));
    let history = leader.cluster.history(DocumentKind::Spec).unwrap();
    assert_eq!(history, [second.header, first.header]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_away_catches_up_with_all_of_the_history() {
    let mut fleet = Fleet::of(3).await;
    let (leader, others) = fleet.leader_and_others().await;
    let away = &others[0];
    fleet.kill(away).await;
    for number in 0..30 {
        fleet.node(&leader).write(&format!("number {number}")).await;
    }
    fleet.start(away).await;
    let node = fleet.node(away);
    node.until_spec_is("number 29").await;
    node.until("the history is backfilled", |node| {
        node.cluster.history(DocumentKind::Spec).unwrap().len() == 30
    })
    .await;
    assert!(node.cluster.conflicts(DocumentKind::Spec).is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_nothing_is_written_unless_forced() {
    let mut fleet = Fleet::of(3).await;
    let (leader, others) = fleet.leader_and_others().await;
    fleet.node(&others[0]).cluster.shutdown().await;
    fleet.leave_alone(&leader).await;
    let last = fleet.node(&leader);
    let error = last.refusal().await;
    let WriteError::NoMajority {
        live: 1,
        known: 3,
        missing,
    } = &error
    else {
        panic!("{error}")
    };
    let names: Vec<_> = missing.iter().map(|absent| absent.name.clone()).collect();
    assert_eq!(names, [others[0].to_string(), others[1].to_string()]);
    assert_eq!(missing[0].reason, "it has left");
    for absent in missing {
        let unseen_for = absent.unseen_for.unwrap();
        assert!(unseen_for < Duration::from_secs(60), "{absent}");
    }
    let written = last.cluster.write(forced("forced")).await.unwrap();
    assert!(!written.committed);
    assert_eq!(written.stored_by, std::slice::from_ref(&leader));

    // Asked again, it is no more than that. Who comes back and fetches it makes it no more certain, as long as somebody else
    // may know of another leader's write; that all have it does.
    let newest = last.newest(DocumentKind::Spec).unwrap();
    let stamp = newest.stamp();
    let moment = Duration::from_millis(50);
    let held = |cluster: &Cluster, patience| {
        let cluster = cluster.clone();
        async move { cluster.holding(DocumentKind::Spec, stamp, patience).await }
    };
    let holding = held(&last.cluster, moment).await;
    assert_eq!(
        (holding.nodes, holding.known, holding.is_committed),
        (vec![leader.clone()], 3, false)
    );
    fleet.start(&others[0]).await;
    let last = fleet.node(&leader);
    last.until("a second node has fetched the revision", |node| {
        node.view().holders(DocumentKind::Spec, stamp).count() == 2
    })
    .await;
    let holding = held(&last.cluster, moment).await;
    assert_eq!((holding.nodes.len(), holding.is_committed), (2, false));
    // Written again it is certain, and the one before it with it.
    let confirmed = last.cluster.confirm(&newest, "ada", moment).await;
    assert!(confirmed.holding.is_committed, "{confirmed:?}");
    assert_eq!(confirmed.header.parent, Some(stamp));
    let again = last.newest(DocumentKind::Spec).unwrap();
    assert_eq!(again.body(), newest.body());
    let confirmed = last.cluster.confirm(&again, "ada", moment).await;
    assert_eq!(confirmed.header, *again.header(), "a committed revision is not rewritten");
}

/// A write of a spec that needs no majority.
fn forced(body: &str) -> WriteRequest {
    WriteRequest {
        force: true,
        ..write_spec(body, Expect::Any)
    }
}

/// Has the nodes `left` and `right` write one after the other, each while the other is down; then both run.
async fn write_apart(
    fleet: &mut Fleet,
    [left, right]: [&NodeId; 2],
    write: impl Fn(&str) -> WriteRequest,
) {
    let written = fleet.node(left).cluster.write(write("left")).await.unwrap();
    assert!(!written.committed, "{written:?}");
    fleet.kill(left).await;
    fleet.start(right).await;
    let other = fleet.node(right);
    other.until_it_leads().await;
    other.cluster.write(write("right")).await.unwrap();
    fleet.start(left).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_go_on_without_a_majority_and_their_forks_are_no_conflicts() {
    let mut fleet = Fleet::of(3).await;
    let (leader, others) = fleet.leader_and_others().await;
    let endpoints = |body: &str| WriteRequest {
        kind: DocumentKind::Endpoints,
        ..write_spec(body, Expect::Any)
    };
    let written = fleet.node(&leader).cluster.write(endpoints("all")).await;
    assert!(written.unwrap().committed);
    fleet.leave_alone(&leader).await;
    // The other side never hears of the first write, has one node of three, and goes on as well.
    let sides = [&leader, &others[0]];
    write_apart(&mut fleet, sides, endpoints).await;
    for id in sides {
        let node = fleet.node(id);
        node.until("the later write has won", |node| {
            let newest = node.newest(DocumentKind::Endpoints);
            newest.is_some_and(|newest| newest.body() == "right")
        })
        .await;
        assert!(node.cluster.conflicts(DocumentKind::Endpoints).is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_sides_that_both_wrote_end_with_one_document_and_one_conflict() {
    let mut fleet = Fleet::of(2).await;
    let (leader, others) = fleet.leader_and_others().await;
    let other = &others[0];
    fleet.node(&leader).write("common").await;
    fleet.node(other).until_spec_is("common").await;
    fleet.leave_alone(&leader).await;
    write_apart(&mut fleet, [&leader, other], forced).await;

    for id in [&leader, other] {
        fleet.node(id).until_spec_is("right").await;
    }
    // The node that never had it lists it too, and has it when the other is gone and it has been started again.
    for id in [&leader, other] {
        fleet.node(id).until_conflict_is("left").await;
    }
    fleet.kill(&leader).await;
    fleet.restart(other).await;
    fleet.node(other).until_conflict_is("left").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_document_reaches_everyone_and_a_larger_one_is_refused() {
    let fleet = Fleet::of(2).await;
    let leader = fleet.agreed_leader().await;
    let written = leader.write(&"x".repeat(8 * 1024 * 1024)).await;
    assert_eq!(written.stored_by.len(), 2);
    let too_large = "x".repeat(hafleet_cluster::MAX_BODY_LEN + 1);
    let written = leader.cluster.write(write_spec(&too_large, Expect::Any));
    let error = written.await.unwrap_err();
    assert!(
        matches!(error, WriteError::TooLarge { what: "body", .. }),
        "{error}"
    );
}

/// A write of a spec with `texts` beside its body.
fn write_with(body: &str, texts: &[&str]) -> WriteRequest {
    let mut request = write_spec(body, Expect::Any);
    for text in texts {
        request.texts.add(*text);
    }
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn texts_beside_a_spec_are_on_every_node_that_has_it() {
    let mut fleet = Fleet::of(3).await;
    let (leader, others) = fleet.leader_and_others().await;
    let (map, page) = ("a b\n".repeat(1 << 18), "x".repeat(1 << 20));
    let away = &others[0];
    let leading = &fleet.node(&leader).cluster;
    let written = leading.write(write_with("one", &[&map, &page])).await;
    let written = written.unwrap();
    assert_eq!(written.stored_by.len(), 3, "{written:?}");
    let has = |node: &Node, texts: &[&str]| {
        let newest = node.newest(DocumentKind::Spec).unwrap();
        let found = |text: &&str| {
            let found = newest.texts().get(Digest::of(text.as_bytes()));
            found.is_some_and(|found| **found == **text)
        };
        newest.lacking().is_empty() && texts.iter().all(found)
    };
    for node in fleet.nodes() {
        assert!(has(node, &[&map, &page]), "{}", node.id);
    }

    // One that was away catches up, with what it lacks.
    fleet.kill(away).await;
    let leading = &fleet.node(&leader).cluster;
    let written = leading.write(write_with("two", &[&map, "new"]));
    written.await.unwrap();
    fleet.start(away).await;
    let back = fleet.node(away);
    back.until_spec_is("two").await;
    assert!(has(back, &[&map, "new"]));
    let first = back.cluster.history(DocumentKind::Spec).unwrap();
    let first = first.last().unwrap().stamp.revision;
    let first = back.cluster.revision(DocumentKind::Spec, first).unwrap();
    assert_eq!(first.unwrap().lacking(), [], "the older revision has its files too");
}
