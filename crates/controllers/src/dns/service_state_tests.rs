//! Tests how liveness, probes and drains determine whether a node is published in DNS. The leader *probes* a node's
//! HAProxy directly if gossip has no current status for that HAProxy.
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::machines::blank_report;
use hafleet_cluster::{LeadershipStatus, LinkState, Role};
use hafleet_dns::service;
use hafleet_model::report::{
    ApplyState, DataPlane, DataPlaneHealth, NodeCondition, NodeReport, ServerReach,
};
use hafleet_model::spec::NodeAddress;
use hafleet_model::{DocumentKind, Revision};

use super::*;

fn member(id: &str, liveness: Liveness) -> Member {
    let address: IpAddr = [192, 0, 2, 1].into();
    let report = NodeReport {
        addresses: [(NodeAddress::Public, address)].into(),
        weight: 7,
        apply: ApplyState::Applied {
            revision: hafleet_model::Revision::new(Term(1), 1),
            change: hafleet_model::report::ApplyMethod::Reload,
        },
        data_plane: DataPlane {
            health: DataPlaneHealth::Up,
            ..DataPlane::default()
        },
        ..blank_report(NodeId::new(id).unwrap(), 1, (address, 7440).into())
    };
    Member {
        report: report.into(),
        liveness,
        last_seen_ms: 0,
        is_self: false,
        link: Some(LinkState::Connected),
        conflict_digests: BTreeMap::new(),
        is_counted: true,
    }
}

/// Returns a member that is still live in gossip, but whose *link* is broken. The link is the leader's direct
/// connection to the member.
fn suspect(id: &str) -> Member {
    let reason = "no response".to_owned();
    member(id, Liveness::Suspect { reason })
}

/// Returns the `ServiceState` of a leader whose peers are `others`. A peer named "drained" counts as drained.
fn leader_state(others: Vec<Member>) -> ServiceState {
    let leader = Member {
        is_self: true,
        link: None,
        ..member("leader", Liveness::Live)
    };
    let view = View {
        members: others.into_iter().chain([leader]).collect(),
        unreached_seeds: Vec::new(),
        seed_shortfall: None,
        founding_seeds: Vec::new(),
        voting: hafleet_cluster::Voting::default(),
        foreign_nodes: Vec::new(),
        leadership: LeadershipStatus {
            role: Role::Leader(Term(3)),
            leader: None,
            term: Term(3),
        },
    };
    ServiceState::from_view(&view, &[NodeId::new("drained").unwrap()].into())
}

/// Returns the publication state of node `id`. `probe` is the result of the leader's probe of that node's HAProxy, or
/// `None` if HAProxy has no port to probe.
fn publication_state(
    state: &ServiceState,
    id: &str,
    probe: impl Into<Option<ProbeResult>>,
) -> service::PublicationState {
    let node = &state.nodes[&NodeId::new(id).unwrap()];
    node.with_probe(probe.into()).publication_state()
}

#[test]
fn broken_link_is_ignored_when_most_links_are_broken() {
    // The leader has links to a quorum, so the broken link counts against node "a".
    let most_links_up = leader_state(vec![suspect("a"), member("b", Liveness::Live)]);
    assert!(matches!(
        publication_state(&most_links_up, "a", ProbeResult::Failed),
        service::PublicationState::OutOfService(_)
    ));
    assert_eq!(
        publication_state(&most_links_up, "b", ProbeResult::Succeeded),
        service::PublicationState::InService
    );

    assert!(
        matches!(
            publication_state(&most_links_up, "a", None),
            service::PublicationState::Uncertain(_)
        ),
        "the node is still live in gossip"
    );

    // With most links broken, the leader itself is probably partitioned, so only gossip determines liveness.
    let most_links_down = leader_state(vec![suspect("a"), suspect("b")]);
    // Suspect nodes are still live in gossip, so they count towards the quorum.
    assert!(most_links_down.has_quorum);
    assert_eq!(
        publication_state(&most_links_down, "a", None),
        service::PublicationState::InService
    );
}

#[test]
fn node_without_descriptors_is_published_until_a_probe_fails() {
    let mut exhausted = member("a", Liveness::Live);
    let conditions = &mut Arc::make_mut(&mut exhausted.report).conditions;
    conditions.insert(NodeCondition::DescriptorsExhausted, String::new());
    let state = leader_state(vec![exhausted]);
    assert!(matches!(
        publication_state(&state, "a", ProbeResult::Succeeded),
        service::PublicationState::Uncertain(_)
    ));
    assert!(matches!(
        publication_state(&state, "a", ProbeResult::Failed),
        service::PublicationState::OutOfService(_)
    ));
}

#[test]
fn dead_node_without_probe_is_removed_only_with_a_quorum() {
    let dead_node_a = || {
        let reason = "no response".to_owned();
        member("a", Liveness::Dead { reason })
    };
    let with_quorum = leader_state(vec![dead_node_a(), member("b", Liveness::Live)]);
    let state_of_a = |state: &ServiceState| publication_state(state, "a", None);
    assert!(matches!(
        state_of_a(&with_quorum),
        service::PublicationState::OutOfService(_)
    ));
    let dead_node_b = Member {
        report: member("b", Liveness::Live).report,
        ..dead_node_a()
    };
    let without_quorum = leader_state(vec![dead_node_a(), dead_node_b]);
    assert!(matches!(
        state_of_a(&without_quorum),
        service::PublicationState::Uncertain(_)
    ));
}

#[test]
fn state_of_restarted_agent_depends_on_its_stored_spec() {
    // A restarted agent has applied nothing, and has not reported HAProxy's health yet. If the agent has a stored spec,
    // its HAProxy may still be serving.
    let mut without_spec = member("a", Liveness::Live);
    let report = Arc::make_mut(&mut without_spec.report);
    report.apply = ApplyState::Waiting;
    report.data_plane = DataPlane::default();
    let revision_id = hafleet_model::RevisionId {
        revision: hafleet_model::Revision::new(Term(1), 1),
        digest: hafleet_model::Digest::of(b"x"),
    };
    let mut with_spec = without_spec.clone();
    let report = Arc::make_mut(&mut with_spec.report);
    report
        .stored_revisions
        .insert(DocumentKind::Spec, revision_id);
    let state_of = |member: Member| {
        publication_state(&leader_state(vec![member]), "a", ProbeResult::Succeeded)
    };
    assert!(matches!(
        state_of(with_spec),
        service::PublicationState::Uncertain(_)
    ));
    assert!(matches!(
        state_of(without_spec),
        service::PublicationState::OutOfService(_)
    ));
}

#[test]
fn node_is_published_only_once_its_servers_are_adequate() {
    use service::PublicationState::{InService, OutOfService, Uncertain};
    let state_with = |reach| {
        let mut node = member("a", Liveness::Live);
        Arc::make_mut(&mut node.report).server_reach = reach;
        publication_state(&leader_state(vec![node]), "a", None)
    };
    let lacking = ServerReach::Lacking {
        reason: String::new(),
    };
    assert!(matches!(state_with(lacking), OutOfService(_)));
    assert!(matches!(state_with(ServerReach::Pending), Uncertain(_)));
    assert_eq!(state_with(ServerReach::Adequate), InService);
}

#[test]
fn starting_node_is_behind_once_it_has_failed_to_catch_up() {
    let (mut behind_since, start) = (BehindSince::default(), Instant::now());
    let revision = |sequence| Revision::new(Term(1), sequence);
    let applied = |sequence| ApplyState::Applied {
        revision: revision(sequence),
        change: hafleet_model::report::ApplyMethod::Start,
    };
    let mut is_behind = |second, reach, apply| {
        let mut node = member("a", Liveness::Live);
        let report = Arc::make_mut(&mut node.report);
        (report.server_reach, report.apply) = (reach, apply);
        let (revision, digest) = (revision(2), hafleet_model::Digest::of(b"spec"));
        let stored = hafleet_model::RevisionId { revision, digest };
        report.stored_revisions.insert(DocumentKind::Spec, stored);
        let nodes = leader_state(vec![node]).nodes.into_iter();
        let mut nodes = nodes.map(|(id, node)| (id, node.observation)).collect();
        behind_since.confirm(&mut nodes, start + Duration::from_secs(second));
        nodes.values().any(|node| node.is_behind)
    };
    let applying = || ApplyState::Applying {
        revision: revision(2),
    };
    assert!(!is_behind(0, ServerReach::Pending, ApplyState::Waiting));
    assert!(!is_behind(6, ServerReach::Pending, applied(1)));
    assert!(!is_behind(10, ServerReach::Pending, applying()));
    assert!(is_behind(11, ServerReach::Pending, applying()));
    assert!(!is_behind(12, ServerReach::Pending, applied(2)));
    assert!(!is_behind(13, ServerReach::Adequate, applying()));
    assert!(!is_behind(20, ServerReach::Adequate, applying()));
}

#[test]
fn healthy_drained_node_is_draining() {
    let state = leader_state(vec![member("drained", Liveness::Live)]);
    assert_eq!(
        publication_state(&state, "drained", ProbeResult::Succeeded),
        service::PublicationState::Draining
    );
    assert_eq!(state.term, Some(Term(3)));
}

/// A *local configuration* replaces the fleet's spec on one node.
#[test]
fn node_with_local_config_needs_no_spec() {
    let mut node = member("lb2", Liveness::Live);
    Arc::make_mut(&mut node.report).apply = ApplyState::Waiting;
    let without_config = publication_state(
        &leader_state(vec![node.clone()]),
        "lb2",
        ProbeResult::Succeeded,
    );
    assert_eq!(
        without_config,
        service::PublicationState::OutOfService("no spec applied yet")
    );
    Arc::make_mut(&mut node.report).local_config =
        Some(hafleet_model::report::LocalConfiguration {
            author: "node lb2".into(),
            comment: String::new(),
            since_ms: 1,
            error: None,
        });
    let with_config = publication_state(&leader_state(vec![node]), "lb2", ProbeResult::Succeeded);
    assert_eq!(with_config, service::PublicationState::InService);
}
