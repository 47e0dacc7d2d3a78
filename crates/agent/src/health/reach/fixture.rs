//! Cluster views for unit tests. Nodes are numbered from 1, and node 1 is the local node.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_cluster::machines::blank_report;
use hafleet_cluster::{LeadershipStatus, Liveness, Member, Role, View, Voting};
use hafleet_model::report::{ApplyState, ClientPorts, DataPlaneHealth, NodeReport};
use hafleet_model::{NodeId, Revision, Term};

pub(super) fn node(number: u8) -> NodeId {
    NodeId::new(format!("n{number:03}")).unwrap()
}

/// Returns `size` nodes that serve on ports 80 and 443.
pub(super) fn fleet(size: u8) -> View {
    let members = (1..=size).map(|number| {
        let mut report = blank_report(node(number), 1, ([127, 0, 0, 1], 7440).into());
        let revision = Revision::new(Term(1), 1);
        report.apply = ApplyState::Applying { revision };
        report.data_plane.health = DataPlaneHealth::Up;
        report.client_ports.get_or_insert_default().listening = [80, 443].into();
        Member {
            report: Arc::new(report),
            liveness: Liveness::Live,
            last_seen_ms: 0,
            is_self: number == 1,
            link: None,
            conflict_digests: BTreeMap::new(),
            is_counted: true,
        }
    });
    View {
        members: members.collect(),
        unreached_seeds: Vec::new(),
        seed_shortfall: None,
        founding_seeds: Vec::new(),
        voting: Voting::default(),
        foreign_nodes: Vec::new(),
        leadership: LeadershipStatus {
            role: Role::Leader(Term(1)),
            leader: Some(node(1)),
            term: Term(1),
        },
    }
}

pub(super) fn report_of(view: &mut View, number: u8) -> &mut NodeReport {
    Arc::make_mut(&mut view.members[usize::from(number) - 1].report)
}

pub(super) fn ports_of(view: &mut View, number: u8) -> &mut ClientPorts {
    report_of(view, number).client_ports.as_mut().unwrap()
}
