//! Tests which nodes the leader readmits and removes.
use std::sync::Arc;

use hafleet_cluster::LeadershipStatus;
use hafleet_cluster::machines::blank_report;
use hafleet_model::Term;
use hafleet_model::overrides::Provenance;
use hafleet_model::voters::{Electorate, StoreId};

use super::*;

const RETENTION: Duration = Duration::from_secs(60);
const NOW_MS: i64 = 1_000_000;

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Returns a live, connected member of generation 5 that was last seen 30 s ago.
fn live_member(name: &str) -> Member {
    let address: std::net::IpAddr = [192, 0, 2, 1].into();
    let report = blank_report(id(name), 5, (address, 7440).into());
    Member {
        report: report.into(),
        liveness: Liveness::Live,
        last_seen_ms: NOW_MS - 30_000,
        is_self: false,
        link: Some(LinkState::Connected),
        conflict_digests: BTreeMap::new(),
        is_counted: true,
    }
}

fn dead_member(name: &str) -> Member {
    let reason = "no response".to_owned();
    Member {
        liveness: Liveness::Dead { reason },
        ..live_member(name)
    }
}

/// Returns a node that was removed from the fleet, but is live in gossip.
fn removed_member(name: &str) -> Member {
    Member {
        is_counted: false,
        ..live_member(name)
    }
}

fn removals(name: &str, reason: RemovalReason, generation: u64) -> BTreeMap<NodeId, Removal> {
    let provenance = Provenance {
        author: "ada".into(),
        comment: String::new(),
        since_ms: 1,
        until_ms: None,
    };
    let removal = Removal {
        generation,
        reason,
        provenance,
    };
    [(id(name), removal)].into()
}

fn view_of(members: Vec<Member>) -> View {
    View {
        members,
        unreached_seeds: Vec::new(),
        seed_shortfall: None,
        founding_seeds: Vec::new(),
        voting: hafleet_cluster::Voting::default(),
        foreign_nodes: Vec::new(),
        leadership: LeadershipStatus {
            role: hafleet_cluster::Role::Leader(Term(1)),
            leader: Some(id("a")),
            term: Term(1),
        },
    }
}

fn plan_change(
    members: Vec<Member>,
    removed: &BTreeMap<NodeId, Removal>,
    terminated: &[&str],
    now_ms: i64,
) -> Option<MembershipChange> {
    let terminated = terminated.iter().map(|name| id(name)).collect();
    next_change(&view_of(members), removed, &terminated, RETENTION, now_ms)
}

#[test]
fn gossip_liveness_alone_does_not_readmit_a_crashed_node() {
    let removed = removals("b", RemovalReason::Forgotten, 5);
    let mut crashed = removed_member("b");
    crashed.link = Some(LinkState::Connecting);
    assert_eq!(
        plan_change(vec![live_member("a"), crashed], &removed, &[], NOW_MS),
        None
    );
}

#[test]
fn returning_node_is_readmitted_but_leaving_node_is_not() {
    let readmit = Some(MembershipChange::Readmit { node: id("b") });
    // `generation` is the node's generation when it was removed. It is now 5, so 4 means that the node has restarted.
    // A node that has left and has not restarted is only live because it is still shutting down.
    for (reason, generation, is_readmitted) in [
        (RemovalReason::Left, 5, false),
        (RemovalReason::Left, 4, true),
        (RemovalReason::Forgotten, 5, true),
        (RemovalReason::Expired, 4, true),
    ] {
        let removed = removals("b", reason, generation);
        let members = vec![live_member("a"), removed_member("b")];
        let expected = readmit.clone().filter(|_| is_readmitted);
        assert_eq!(
            plan_change(members, &removed, &[], NOW_MS),
            expected,
            "{removed:?}"
        );
    }
}

#[test]
fn dead_node_is_removed_after_retention_period_or_instance_termination() {
    let members = || vec![live_member("a"), dead_member("b")];
    let remove = |reason| {
        Some(MembershipChange::Remove {
            node: id("b"),
            generation: 5,
            reason,
        })
    };
    // At `NOW_MS`, b has been dead for 30 s. After another 31 s, that time exceeds `RETENTION`.
    let no_removals = BTreeMap::new();
    assert_eq!(plan_change(members(), &no_removals, &[], NOW_MS), None);
    assert_eq!(
        plan_change(members(), &no_removals, &["b"], NOW_MS),
        remove(RemovalReason::Terminated)
    );
    assert_eq!(
        plan_change(members(), &no_removals, &[], NOW_MS + 31_000),
        remove(RemovalReason::Expired)
    );
    // Live nodes are never removed, even if their EC2 instances are reported as terminated and much time has passed.
    let live = vec![live_member("a"), live_member("b")];
    assert_eq!(plan_change(live, &no_removals, &["a", "b"], i64::MAX), None);
}

#[test]
fn terminated_tie_breaker_is_removed_once_a_replacement_has_joined() {
    let mut replacement = live_member("c");
    Arc::make_mut(&mut replacement.report).is_new = true;
    let view = view_of(vec![dead_member("a"), live_member("b"), replacement]);
    assert!(view.lacks_established_quorum());
    assert_eq!(removal_restoring_quorum(&view, &BTreeSet::new()), None);
    let removal = MembershipChange::Remove {
        node: id("a"),
        generation: 5,
        reason: RemovalReason::Terminated,
    };
    assert_eq!(
        removal_restoring_quorum(&view, &[id("a")].into()),
        Some(removal)
    );
}

#[test]
fn terminated_voters_are_removed_without_a_quorum_only_if_that_restores_it() {
    // Auto Scaling has replaced half of four voters, or all of two.
    for (voters, terminated, is_removed) in [
        ("abcd", "ab", true),
        ("abcd", "", false),
        ("ab", "ab", true),
        ("ab", "a", false),
    ] {
        let ids = |names: &'static str| names.chars().map(|name| id(&name.to_string()));
        let mut members = vec![dead_member("a"), dead_member("b")];
        members.extend(["c", "d", "e", "f"].map(live_member));
        for member in &mut members {
            Arc::make_mut(&mut member.report).store_id = Some(StoreId(1));
        }
        let mut view = view_of(members);
        let roll = Arc::make_mut(&mut view.voting.roll);
        Arc::make_mut(&mut roll.voters).current =
            Electorate::Listed(ids(voters).map(|id| (id, StoreId(1))).collect());
        assert!(view.lacks_established_quorum());
        let removal = removal_restoring_quorum(&view, &ids(terminated).collect());
        assert_eq!(removal.is_some(), is_removed, "{voters}, {terminated}");
    }
}

#[test]
fn dead_instances_lists_only_dead_nodes_on_ec2() {
    // A node is on EC2 if it reports an instance, or if its node ID is an instance ID.
    let mut with_instance = dead_member("lb1");
    Arc::make_mut(&mut with_instance.report).instance =
        Some("eu-west-1/i-0123456789abcdef0".parse().unwrap());
    let members = vec![
        with_instance,
        dead_member("i-0fedcba9876543210"),
        live_member("i-0fedcba987654321f"),
        dead_member("lb2"),
    ];
    let view = View {
        members,
        unreached_seeds: Vec::new(),
        seed_shortfall: None,
        founding_seeds: Vec::new(),
        voting: hafleet_cluster::Voting::default(),
        foreign_nodes: Vec::new(),
        leadership: LeadershipStatus {
            role: hafleet_cluster::Role::Leader(Term(1)),
            leader: None,
            term: Term(1),
        },
    };
    let instances = dead_instances(&view);
    let instances: Vec<_> = instances
        .iter()
        .map(|(instance, node)| {
            (
                instance.region.as_deref(),
                instance.id.as_str(),
                node.as_str(),
            )
        })
        .collect();
    assert_eq!(
        instances,
        [
            (None, "i-0fedcba9876543210", "i-0fedcba9876543210"),
            (Some("eu-west-1"), "i-0123456789abcdef0", "lb1"),
        ]
    );
}
