//! Documents and terms of peers: what is stored for whom, and what is refused.

use std::time::Duration;

use hafleet_identity::{Expected, IssueRequest, connect};
use hafleet_model::{Digest, DocumentKind};
use tonic::Code;

use super::{Scene, as_leader_of, credentials, node, write};
use crate::exchange::client::peer_client;
use crate::exchange::wire;
use crate::{WriteRequest, proto};

fn document(term: u64, sequence: u64, body: &str) -> proto::Document {
    let stamp = |sequence| proto::Stamp {
        term,
        sequence,
        digest: Digest::of(b"one").to_string(),
    };
    let header = proto::Header {
        kind: "spec".into(),
        stamp: Some(stamp(sequence)),
        parent: (sequence > 1).then(|| stamp(sequence - 1)),
        author: "ada".into(),
        comment: String::new(),
        written_at_ms: 0,
        origin: String::new(),
        kept: Vec::new(),
    };
    proto::Document {
        header: Some(header),
        body: body.into(),
    }
}

fn push(term: u64, document: proto::Document) -> proto::StoreDocumentRequest {
    proto::StoreDocumentRequest {
        origin: String::new(),
        term,
        document: Some(document),
        ancestry: Vec::new(),
    }
}

#[tokio::test]
async fn pushes_that_make_no_sense_are_refused() {
    let scene = Scene::new().await;
    let mut peer = scene.peer().await;
    let headless = proto::Document {
        header: None,
        body: String::new(),
    };
    let mut unknown = document(5, 1, "one");
    unknown.header.as_mut().unwrap().kind = "dreams".into();
    let cases = [
        push(5, headless),
        push(5, document(5, 1, "another body")),
        push(5, document(5, 0, "one")),
        push(5, document(6, 1, "one")),
        push(u64::MAX, document(5, 1, "one")),
        push(5, unknown),
    ];
    for case in cases {
        let status = peer.store_document(case.clone()).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{case:?}: {status:?}");
    }
    // Its term is looked at first, and on a busy machine the node has claimed a later one by then.
    let mut term = 5;
    let status = loop {
        let own = document(term, 2, "one");
        let stamp = own.header.clone().unwrap().stamp.unwrap();
        let mut of_itself = push(term, own);
        of_itself.ancestry = vec![stamp];
        let status = peer.store_document(of_itself).await.unwrap_err();
        if status.code() != Code::FailedPrecondition || term > 1_000 {
            break status;
        }
        term += 100;
    };
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    let status = peer.heads(as_leader_of(u64::MAX)).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    scene.is_well().await;
}

#[tokio::test]
async fn a_node_stores_for_no_leader_earlier_than_one_it_knows() {
    let scene = Scene::new().await;
    let mut peer = scene.peer().await;
    peer.heads(as_leader_of(9)).await.unwrap();
    let status = peer
        .store_document(push(8, document(8, 1, "one")))
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    let status = peer.heads(as_leader_of(8)).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    // As soon as it has waited long enough it claims the term above the highest that it knows, on a busy machine before the
    // leader that we play has stored anything.
    let mut term = 9;
    let heads = loop {
        let stored = peer.store_document(push(term, document(term, 1, "one")));
        match stored.await {
            Ok(reply) => {
                assert_eq!(reply.into_inner().outcome(), proto::Outcome::Stored);
                let heads = peer.heads(as_leader_of(term + 100)).await;
                break heads.unwrap().into_inner().heads;
            }
            Err(status) => term = wire::refused_for(&status).unwrap().0 + 100,
        }
    };
    assert_eq!(heads[0].stamp.as_ref().unwrap().term, term);
    let request = proto::FetchDocumentRequest {
        kind: "spec".into(),
        stamp: None,
    };
    let fetched = peer.fetch_document(request).await.unwrap().into_inner();
    assert_eq!(fetched.document.unwrap().body, "one");
    // And it leads above that from then on.
    scene
        .until(|view| view.leadership.is_leader() && view.leadership.term.0 > term + 100)
        .await;
}

/// To an agent of an earlier version an answer with another document would make no sense, and it could write nothing.
#[tokio::test]
async fn only_those_documents_are_named_that_the_caller_knows() {
    let scene = Scene::new().await;
    scene.until(|view| view.leadership.is_leader()).await;
    for kind in [DocumentKind::Spec, DocumentKind::Blocks] {
        let request = WriteRequest {
            kind,
            ..write("one")
        };
        scene.cluster.write(request).await.unwrap();
    }
    let mut peer = scene.peer().await;
    // The node soon claims the term above each one that it has promised.
    for (term, kinds, expected) in [
        (1_000, vec![], vec!["spec"]),
        (2_000, vec!["blocks", "dreams"], vec!["blocks"]),
        (3_000, vec!["spec", "blocks"], vec!["spec", "blocks"]),
    ] {
        let request = proto::HeadsRequest {
            kinds: kinds.into_iter().map(str::to_owned).collect(),
            term,
        };
        let heads = peer.heads(request).await.unwrap().into_inner().heads;
        let named: Vec<_> = heads.iter().map(|head| head.kind.as_str()).collect();
        assert_eq!(named, expected);
    }
}

#[tokio::test]
async fn a_new_node_promises_and_stores_nothing_before_it_knows_whom_the_fleet_has_thrown_out() {
    let scene = Scene::new().await;
    scene.cluster.revocation_check().begin();
    let mut peer = scene.peer().await;
    let heads = peer.heads(as_leader_of(900)).await;
    let stored = peer
        .store_document(push(900, document(900, 1, "one")))
        .await;
    for status in [
        heads.map(|_| ()).unwrap_err(),
        stored.map(|_| ()).unwrap_err(),
    ] {
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
        assert!(status.message().contains("list of revoked certificates"));
    }
    assert!(scene.store.highest_term().unwrap().0 < 900);

    // Nobody is kept waiting for that: who was let in before could be one of them.
    scene.cluster.revocation_check().finish();
    let stored = peer
        .store_document(push(900, document(900, 1, "one")))
        .await;
    let stored = stored.unwrap().into_inner();
    assert_eq!(stored.outcome(), proto::Outcome::Stored);
}

#[tokio::test]
async fn a_leader_learns_of_a_term_that_only_a_follower_knows() {
    let leader = Scene::new().await;
    leader.until(|view| view.leadership.is_leader()).await;
    let follower = leader.join("you").await;
    follower
        .until(|view| view.leadership.leader == Some(node("me")))
        .await;
    leader.until(|view| view.live_count() == 2).await;
    // Somebody claimed term 50, asked the follower alone, and is gone.
    let gone = credentials(
        &leader.authority,
        &IssueRequest::node(node("gone"), Vec::new()),
    );
    let connection = connect(&gone, &follower.address.to_string(), Expected::AnyNode)
        .await
        .unwrap();
    peer_client(connection.channel)
        .heads(as_leader_of(50))
        .await
        .unwrap();

    // No other node leads, so the write waits for the leader to claim a higher term.
    let written = leader.cluster.write(write("x")).await.unwrap();
    assert!(written.header.stamp.revision.term.0 > 50, "{written:?}");
    assert_eq!(written.stored_by.len(), 2);
}

#[tokio::test]
async fn a_write_waits_for_a_node_that_has_just_started_when_the_majority_needs_it() {
    let leader = Scene::new().await;
    leader.until(|view| view.leadership.is_leader()).await;
    let follower = leader.join("you").await;
    // On a busy machine it may have stalled, and leads on when it has looked around.
    leader
        .until(|view| view.live_count() == 2 && view.leadership.is_leader())
        .await;
    follower.cluster.revocation_check().begin();
    let request = WriteRequest {
        force: false,
        ..write("x")
    };
    let (written, ()) = tokio::join!(leader.cluster.write(request), async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        follower.cluster.revocation_check().finish();
    });
    assert!(written.unwrap().committed);
}
