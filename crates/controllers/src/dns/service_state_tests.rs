use std::sync::Arc;

use hafleet_cluster::machines::blank_report;
use hafleet_cluster::{LinkState, Role, Standing};
use hafleet_dns::service;
use hafleet_model::report::{DataPlane, NodeReport};
use hafleet_model::spec::NodeAddress;

use super::*;

fn member(id: &str, liveness: Liveness) -> Member {
    let address: IpAddr = [192, 0, 2, 1].into();
    let report = NodeReport {
        addresses: [(NodeAddress::Public, address)].into(),
        weight: 7,
        apply: ApplyState::Applied {
            revision: hafleet_model::Revision::new(Term(1), 1),
            change: hafleet_model::report::Change::Reload,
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
        lost: BTreeMap::new(),
        is_counted: true,
    }
}

fn suspect(id: &str) -> Member {
    let reason = "no answer".to_owned();
    member(id, Liveness::Suspect { reason })
}

fn state(others: Vec<Member>) -> ServiceState {
    let own = Member {
        is_self: true,
        link: None,
        ..member("own", Liveness::Live)
    };
    let view = View {
        members: others.into_iter().chain([own]).collect(),
        unmet_seeds: Vec::new(),
        seeds_short: None,
        leadership: Standing {
            role: Role::Leader(Term(3)),
            leader: None,
            term: Term(3),
        },
    };
    ServiceState::of(&view, &[NodeId::new("drained").unwrap()].into())
}

fn standing(state: &ServiceState, id: &str, probe: impl Into<Option<Probe>>) -> service::Standing {
    let seen = &state.nodes[&NodeId::new(id).unwrap()];
    seen.probed(probe.into()).standing()
}

#[test]
fn a_broken_connection_counts_while_most_others_hold() {
    let most = state(vec![suspect("a"), member("b", Liveness::Live)]);
    assert!(matches!(
        standing(&most, "a", Probe::Fails),
        service::Standing::Out(_)
    ));
    assert_eq!(
        standing(&most, "b", Probe::Answers),
        service::Standing::InService
    );

    assert!(
        matches!(standing(&most, "a", None), service::Standing::Doubtful(_)),
        "the node is still live in gossip"
    );

    let few = state(vec![suspect("a"), suspect("b")]);
    assert!(few.has_majority);
    assert_eq!(standing(&few, "a", None), service::Standing::InService);
}

#[test]
fn where_nothing_may_be_asked_the_silence_of_a_majority_decides() {
    let dead = || {
        let reason = "no answer".to_owned();
        member("a", Liveness::Dead { reason })
    };
    let most = state(vec![dead(), member("b", Liveness::Live)]);
    let standing_of = |state: &ServiceState| standing(state, "a", None);
    assert!(matches!(standing_of(&most), service::Standing::Out(_)));
    let cut_off = Member {
        report: member("b", Liveness::Live).report,
        ..dead()
    };
    let few = state(vec![dead(), cut_off]);
    assert!(matches!(standing_of(&few), service::Standing::Doubtful(_)));
}

#[test]
fn an_agent_that_was_just_started_beside_its_haproxy_takes_no_node_out() {
    let mut waiting = member("a", Liveness::Live);
    let report = Arc::make_mut(&mut waiting.report);
    report.apply = ApplyState::Waiting;
    report.data_plane = DataPlane::default();
    let stamp = hafleet_model::Stamp {
        revision: hafleet_model::Revision::new(Term(1), 1),
        digest: hafleet_model::Digest::of(b"x"),
    };
    let mut holding = waiting.clone();
    let report = Arc::make_mut(&mut holding.report);
    report.held.insert(DocumentKind::Spec, stamp);
    let of = |member: Member| standing(&state(vec![member]), "a", Probe::Answers);
    assert!(matches!(of(holding), service::Standing::Doubtful(_)));
    assert!(matches!(of(waiting), service::Standing::Out(_)));
}

#[test]
fn what_operators_drained_is_drained() {
    let state = state(vec![member("drained", Liveness::Live)]);
    assert_eq!(
        standing(&state, "drained", Probe::Answers),
        service::Standing::Draining
    );
    assert_eq!(state.term, Some(Term(3)));
}

#[test]
fn a_node_with_a_configuration_of_its_own_needs_no_spec() {
    let mut own = member("lb2", Liveness::Live);
    Arc::make_mut(&mut own.report).apply = ApplyState::Waiting;
    let without = standing(&state(vec![own.clone()]), "lb2", Probe::Answers);
    assert_eq!(
        without,
        service::Standing::Out("it has applied no spec yet")
    );
    Arc::make_mut(&mut own.report).own_configuration =
        Some(hafleet_model::report::OwnConfiguration {
            author: "node lb2".into(),
            comment: String::new(),
            since_ms: 1,
            error: None,
        });
    let with = standing(&state(vec![own]), "lb2", Probe::Answers);
    assert_eq!(with, service::Standing::InService);
}
