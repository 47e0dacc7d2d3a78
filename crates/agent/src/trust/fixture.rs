//! Views for the tests of what a node fetches from its peers.

use std::collections::BTreeMap;

use hafleet_cluster::leadership::Role;
use hafleet_cluster::machines::blank_report;
use hafleet_cluster::{LeadershipStatus, LinkState, Liveness, Member, View};
use hafleet_model::report::NodeReport;
use hafleet_model::{NodeId, Term};

/// Returns a view with `count` connected peers, named `lb000` and so on. `fill` completes each peer's report.
pub(super) fn view_of_peers(count: usize, fill: impl Fn(usize, &mut NodeReport)) -> View {
    let members = (0..count).map(|index| {
        let id = format!("lb{index:03}").parse::<NodeId>().unwrap();
        let mut report = blank_report(id, 1, "192.0.2.2:1".parse().unwrap());
        fill(index, &mut report);
        Member {
            report: report.into(),
            liveness: Liveness::Live,
            last_seen_ms: 0,
            is_self: false,
            link: Some(LinkState::Connected),
            conflict_digests: BTreeMap::new(),
            is_counted: true,
        }
    });
    View {
        members: members.collect(),
        unreached_seeds: Vec::new(),
        seed_shortfall: None,
        founding_seeds: Vec::new(),
        voting: hafleet_cluster::Voting::default(),
        foreign_nodes: Vec::new(),
        leadership: LeadershipStatus {
            role: Role::Undecided { reason: "a test" },
            leader: None,
            term: Term(0),
        },
    }
}
