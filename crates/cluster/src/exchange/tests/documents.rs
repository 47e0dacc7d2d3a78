//! Tests of which pushed revisions and terms a node accepts.
//!
//! The `heads` RPC returns the latest revision (*head*) of each document. By responding, the node also promises to
//! reject all terms before the request's term.
//!
//! `TestNode::new` starts a node named "me". That node runs the real election, so it may claim a later term for itself
//! at any time.

use std::time::Duration;

use hafleet_identity::{ExpectedPeer, IssueRequest, connect};
use hafleet_model::{Digest, DocumentKind};
use tonic::Code;

use super::{TestNode, credentials, forced_write, heads_request, node};
use crate::exchange::client::peer_client;
use crate::exchange::wire;
use crate::{WriteRequest, proto};

const VALID_BODY: &str = "one";

/// Builds a spec revision. Its header always has the digest of `VALID_BODY`, so any other `body` makes it invalid.
fn document(term: u64, sequence: u64, body: &str) -> proto::Document {
    let revision_id = |sequence| proto::Stamp {
        term,
        sequence,
        digest: Digest::of(VALID_BODY.as_bytes()).to_string(),
    };
    let header = proto::Header {
        kind: "spec".into(),
        stamp: Some(revision_id(sequence)),
        parent: (sequence > 1).then(|| revision_id(sequence - 1)),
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

/// Builds a push from the leader of `leader_term`. The push has no fleet ID (`origin`) and lists no ancestors.
fn push_request(leader_term: u64, document: proto::Document) -> proto::StoreDocumentRequest {
    proto::StoreDocumentRequest {
        store_id: None,
        origin: String::new(),
        term: leader_term,
        document: Some(document),
        ancestry: Vec::new(),
        patch: Vec::new(),
    }
}

#[tokio::test]
async fn invalid_pushes_and_out_of_range_terms_are_rejected() {
    let server = TestNode::new().await;
    let mut peer = server.peer().await;
    let without_header = proto::Document {
        header: None,
        body: String::new(),
    };
    let mut unknown_kind = document(5, 1, VALID_BODY);
    unknown_kind.header.as_mut().unwrap().kind = "unknown".into();
    let cases = [
        ("no header", 5, without_header),
        ("wrong digest", 5, document(5, 1, "another body")),
        ("sequence 0", 5, document(5, 0, VALID_BODY)),
        ("term above the leader's", 5, document(6, 1, VALID_BODY)),
        ("term out of range", u64::MAX, document(5, 1, VALID_BODY)),
        ("unknown kind", 5, unknown_kind),
    ];
    for (case, leader_term, revision) in cases {
        let request = push_request(leader_term, revision);
        let status = peer.store_document(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{case}: {status:?}");
    }
    // A revision that lists itself as an ancestor is rejected. If the node has already claimed a later term, it rejects
    // the push's term before it checks the ancestors. In that case, retry with a higher term.
    let mut term = 5;
    let status = loop {
        let revision = document(term, 2, VALID_BODY);
        let revision_id = revision.header.clone().unwrap().stamp.unwrap();
        let mut own_ancestor = push_request(term, revision);
        own_ancestor.ancestry = vec![revision_id];
        let status = peer.store_document(own_ancestor).await.unwrap_err();
        if status.code() != Code::FailedPrecondition || term > 1_000 {
            break status;
        }
        term += 100;
    };
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    // A `heads` request is also rejected if its term is out of range.
    let status = peer.heads(heads_request(u64::MAX)).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    server.assert_healthy().await;
}

#[tokio::test]
async fn node_accepts_the_promised_term_and_rejects_earlier_terms() {
    let server = TestNode::new().await;
    let mut peer = server.peer().await;
    // After a promise for term 9, the node rejects both a push and a `heads` request in term 8.
    peer.heads(heads_request(9)).await.unwrap();
    let status = peer
        .store_document(push_request(8, document(8, 1, VALID_BODY)))
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    let status = peer.heads(heads_request(8)).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    // A push in the promised term is accepted. If the node has already claimed a later term, the error names that term.
    // In that case, retry with a higher term.
    let mut term = 9;
    let heads = loop {
        let stored = peer.store_document(push_request(term, document(term, 1, VALID_BODY)));
        match stored.await {
            Ok(reply) => {
                assert_eq!(reply.into_inner().outcome(), proto::Outcome::Stored);
                // Read the heads in a much higher term, in case the node has claimed another term since the push.
                let heads = peer.heads(heads_request(term + 100)).await;
                break heads.unwrap().into_inner().heads;
            }
            Err(status) => term = wire::later_term_of(&status).unwrap().0 + 100,
        }
    };
    assert_eq!(heads[0].stamp.as_ref().unwrap().term, term);
    let request = proto::FetchDocumentRequest {
        kind: "spec".into(),
        stamp: None,
    };
    let fetched = peer.fetch_document(request).await.unwrap().into_inner();
    assert_eq!(fetched.document.unwrap().body, VALID_BODY);
    // The peer never claims leadership through gossip. The node therefore elects itself, in a term above its promise.
    server
        .wait_for_view(|view| view.leadership.is_leader() && view.leadership.term.0 > term + 100)
        .await;
}

/// A leader with an older agent version cannot parse a response that lists a document kind it does not know. That
/// leader would then be unable to write.
#[tokio::test]
async fn heads_lists_only_kinds_known_to_the_caller() {
    let server = TestNode::new().await;
    server
        .wait_for_view(|view| view.leadership.is_leader())
        .await;
    for kind in [DocumentKind::Spec, DocumentKind::Blocks] {
        let request = WriteRequest {
            kind,
            ..forced_write(VALID_BODY)
        };
        server.cluster.write(request).await.unwrap();
    }
    let mut peer = server.peer().await;
    // Soon after each promise, the node claims a higher term for itself. The terms below are far apart, so that each
    // request's term is still the highest.
    for (term, caller_kinds, expected) in [
        (2_000, vec!["blocks", "unknown"], vec!["blocks"]),
        (3_000, vec!["spec", "blocks"], vec!["spec", "blocks"]),
    ] {
        let request = proto::HeadsRequest {
            kinds: caller_kinds.into_iter().map(str::to_owned).collect(),
            term,
            store_id: None,
        };
        let heads = peer.heads(request).await.unwrap().into_inner().heads;
        let listed: Vec<_> = heads.iter().map(|head| head.kind.as_str()).collect();
        assert_eq!(listed, expected);
    }
}

#[tokio::test]
async fn agent_before_0_5_can_fetch_but_not_write() {
    let server = TestNode::new().await;
    server
        .wait_for_view(|view| view.leadership.is_leader())
        .await;
    let written = server.cluster.write(forced_write(VALID_BODY)).await;
    let written = written.unwrap().header.id;
    let mut nodes = Vec::new();
    for (name, version) in [("old", "0.4.0"), ("supported", "0.5.0")] {
        nodes.push(server.join_with_version(name, version).await);
        let id = node(name);
        let holds_spec = |member: &crate::Member| {
            member.report.version == version
                && member.report.stored_revisions.get(&DocumentKind::Spec) == Some(&written)
        };
        server
            .wait_for_view(|view| view.member(&id).is_some_and(holds_spec))
            .await;
    }
    let identity = |name| IssueRequest::node(node(name), Vec::new());

    let mut old = server.client(&identity("old")).await;
    let heads = old.heads(heads_request(900)).await;
    let push = push_request(900, document(900, 1, VALID_BODY));
    let stored = old.store_document(push).await;
    for status in [heads.unwrap_err(), stored.unwrap_err()] {
        assert_eq!(
            status.message(),
            "old runs hafleet 0.4.0, which is too old for this fleet: upgrade it to 0.5.0 first"
        );
    }
    let mut supported = server.client(&identity("supported")).await;
    supported.heads(heads_request(900)).await.unwrap();
}

/// The *revocation check* is the startup phase in which a node fetches the certificate revocation lists.
#[tokio::test]
async fn heads_and_pushes_are_rejected_during_the_revocation_check() {
    let server = TestNode::new().await;
    server.cluster.revocation_check().begin();
    let mut peer = server.peer().await;
    let heads = peer.heads(heads_request(900)).await;
    let stored = peer
        .store_document(push_request(900, document(900, 1, VALID_BODY)))
        .await;
    for status in [
        heads.map(|_| ()).unwrap_err(),
        stored.map(|_| ()).unwrap_err(),
    ] {
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
        assert!(status.message().contains("list of revoked certificates"));
    }
    // The rejected requests did not raise the node's term.
    assert!(server.store.highest_term().unwrap().0 < 900);

    // After the check, a retry succeeds. The node did not queue the earlier requests, because their caller might have
    // been revoked.
    server.cluster.revocation_check().finish();
    let stored = peer
        .store_document(push_request(900, document(900, 1, VALID_BODY)))
        .await;
    let stored = stored.unwrap().into_inner();
    assert_eq!(stored.outcome(), proto::Outcome::Stored);
}

#[tokio::test]
async fn leader_learns_a_higher_term_from_a_follower() {
    let leader = TestNode::new().await;
    leader
        .wait_for_view(|view| view.leadership.is_leader())
        .await;
    let follower = leader.join("follower").await;
    follower
        .wait_for_view(|view| view.leadership.leader == Some(node("me")))
        .await;
    leader.wait_for_view(|view| view.live_count() == 2).await;
    // A third node tried to become leader, obtained only the follower's promise for term 50, and then disappeared.
    let third_node = credentials(
        &leader.ca,
        &IssueRequest::node(node("candidate"), Vec::new()),
    );
    let connection = connect(
        &third_node,
        &follower.address.to_string(),
        ExpectedPeer::AnyNode,
    )
    .await
    .unwrap();
    peer_client(connection.channel)
        .heads(heads_request(50))
        .await
        .unwrap();

    // The follower rejects the leader's old term. The write waits until the leader has claimed a term above 50.
    let receipt = leader.cluster.write(forced_write("x")).await.unwrap();
    assert!(receipt.header.id.revision.term.0 > 50, "{receipt:?}");
    assert_eq!(receipt.stored_by.len(), 2);
}

#[tokio::test]
async fn write_waits_if_the_quorum_needs_a_starting_node() {
    let leader = TestNode::new().await;
    leader
        .wait_for_view(|view| view.leadership.is_leader())
        .await;
    let follower = leader.join("follower").await;
    // Also wait for `is_leader` again. If a busy machine stalls the node, the node suspends its leadership until it has
    // refreshed its view.
    leader
        .wait_for_view(|view| view.live_count() == 2 && view.leadership.is_leader())
        .await;
    // For 300 ms, the follower behaves like a starting node: it rejects `heads` requests and pushes. The write needs a
    // quorum of both nodes, so it must wait for the follower.
    follower.cluster.revocation_check().begin();
    let request = WriteRequest {
        force: false,
        ..forced_write("x")
    };
    let (written, ()) = tokio::join!(leader.cluster.write(request), async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        follower.cluster.revocation_check().finish();
    });
    assert!(written.unwrap().committed);
}

#[tokio::test]
async fn node_makes_no_promise_on_behalf_of_its_lost_store() {
    let server = TestNode::new().await;
    server
        .wait_for_view(|view| view.leadership.is_leader())
        .await;
    let view = server.cluster.view().borrow().clone();
    let own = view.local_member().unwrap().report.store_id.unwrap().0;
    let mut peer = server.peer().await;
    for (store_id, expected) in [(own - 1, Some(tonic::Code::Unavailable)), (own, None)] {
        let request = proto::HeadsRequest {
            store_id: Some(store_id),
            ..heads_request(2_000)
        };
        assert_eq!(
            peer.heads(request).await.err().map(|status| status.code()),
            expected
        );
    }
}
