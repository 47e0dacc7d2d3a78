//! Divides a server's fleet-wide connection limit among the load balancers. For example, with a limit of 100 and four
//! load balancers, each *share* is 25 connections. Each node computes its share from its own view of the membership.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use hafleet_cluster::{Cluster, View};
use hafleet_model::report::ServingFault;
use hafleet_model::spec::{Diagnostic, ServerLimit};
use hafleet_model::{NodeId, Spec};
use hafleet_state::{OverridesCache, watch_for};
use tokio::sync::watch;

/// A sentinel for "the load balancers have not been counted yet". A real count is at least 1.
const NO_COUNT: u32 = 0;

/// Tracks the number of load balancers that share the limits. Cheap to clone.
#[derive(Clone)]
pub struct SharedLimits {
    view: watch::Receiver<Arc<View>>,
    overrides: OverridesCache,
    /// The last count that was taken while the fleet had a leader, or `NO_COUNT` if this agent has not seen a leader.
    count_with_leader: Arc<AtomicU32>,
    /// The number of load balancers when [`Self::changed`] last returned.
    notified_count: u32,
}

impl SharedLimits {
    pub(crate) fn new(cluster: &Cluster, overrides: OverridesCache) -> Self {
        Self {
            view: cluster.view(),
            overrides,
            count_with_leader: Arc::new(AtomicU32::new(NO_COUNT)),
            notified_count: NO_COUNT,
        }
    }

    /// Returns the number of load balancers among which limits are divided. This node is always included.
    pub fn share_count(&self) -> u32 {
        let view = Arc::clone(&self.view.borrow());
        count_and_remember(&view, &self.overrides, &self.count_with_leader)
    }

    /// Waits until [`Self::share_count`] differs from `notified_count`. Cancel-safe.
    pub async fn changed(&mut self) {
        let overrides = &self.overrides;
        let count_with_leader = &self.count_with_leader;
        let notified_count = self.notified_count;
        watch_for(&mut self.view, |view| {
            count_and_remember(view, overrides, count_with_leader) != notified_count
        })
        .await;
        self.notified_count = self.share_count();
    }

    /// Replaces each fleet-wide limit in `spec` with this load balancer's share.
    pub(crate) fn divide(&self, spec: &mut Spec) {
        if spec.shared_limits().next().is_none() {
            return;
        }
        let share_count = self.share_count();
        let servers = spec.backends.iter_mut();
        let servers = servers.flat_map(|backend| &mut backend.servers);
        let is_shared = |limit: ServerLimit| limit.fleet_wide().is_some();
        for server in servers.filter(|server| server.maxconn.is_some_and(is_shared)) {
            let server = Arc::make_mut(server);
            server.maxconn = server.maxconn.map(|limit| limit.shared_by(share_count));
        }
    }

    /// Warns about limits in `spec` that are lower than the number of load balancers.
    pub fn warnings(&self, spec: &Spec) -> Vec<Diagnostic> {
        let share_count = self.share_count();
        // `limit.fleet` is the fleet-wide limit. A limit with `split: false` is not divided, so it cannot be too low.
        let too_low = spec
            .shared_limits()
            .filter(|(_, limit)| limit.split && limit.fleet < share_count);
        let too_low = too_low.map(|(path, limit)| {
            let message = format!(
                "a limit of {} is too low for {share_count} load balancers: each allows at least one \
                 connection, so the server can receive {share_count} concurrent connections",
                limit.fleet
            );
            Diagnostic::new(path, message)
        });
        too_low.collect()
    }
}

/// Counts the load balancers in service. If the fleet has a leader, also stores the result in `count_with_leader`.
fn count_and_remember(
    view: &View,
    overrides: &OverridesCache,
    count_with_leader: &AtomicU32,
) -> u32 {
    let drained = overrides.unexpired().nodes;
    let previous = count_with_leader.load(Ordering::Relaxed);
    let current = count_in_service(view, |node| drained.contains_key(node), previous);
    if view.leadership.leader.is_some() {
        count_with_leader.store(current, Ordering::Relaxed);
    }
    current
}

/// Counts the load balancers that share the limits. *Witnesses*, which only vote and run no HAProxy, never count.
///
/// - With a leader, counts this node and the other load balancers that are in service.
/// - Without a leader, the view is unreliable, so the `previous` count is returned.
/// - An agent that has just started may have neither a leader nor a previous count. To avoid taking too large a share,
///   it counts every known load balancer, live or not, and every *seed* (a peer address in `agent.toml`) that it has
///   not reached.
fn count_in_service(view: &View, is_drained: impl Fn(&NodeId) -> bool, previous: u32) -> u32 {
    let load_balancers = view
        .members
        .iter()
        .filter(|member| !member.report.is_witness);
    let total = match (&view.leadership.leader, previous) {
        (Some(_), _) => {
            let serving = load_balancers.filter(|member| {
                // A node without a spec is about to get one, and must find its share unused.
                let is_joining = member.report.serving_fault() == Some(ServingFault::NoSpec);
                let serves = member.liveness.is_live()
                    && (is_joining || !member.report.cannot_serve())
                    && !is_drained(&member.report.id);
                member.is_self || (member.is_counted && serves)
            });
            serving.count()
        }
        (None, NO_COUNT) => load_balancers.count() + view.unreached_seeds.len(),
        (None, previous) => return previous,
    };
    u32::try_from(total).unwrap_or(u32::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use hafleet_cluster::machines::blank_report;
    use hafleet_cluster::{LeadershipStatus, Liveness, Member, Role};
    use hafleet_model::Term;

    use super::*;

    /// Returns the live member `n<number>`, modified by `adjust`. The member `n1` is this node.
    fn member(number: u8, adjust: impl Fn(u8, &mut Member)) -> Member {
        let id = NodeId::new(format!("n{number}")).unwrap();
        let mut member = Member {
            report: blank_report(id, 1, ([10, 0, 0, number], 7440).into()).into(),
            liveness: Liveness::Live,
            last_seen_ms: 0,
            is_self: number == 1,
            link: None,
            conflict_digests: BTreeMap::new(),
            is_counted: true,
        };
        adjust(number, &mut member);
        member
    }

    #[test]
    fn limits_are_shared_by_load_balancers_in_service() {
        let view = |leader: Option<&str>, adjust: &dyn Fn(u8, &mut Member)| View {
            members: (1..=4).map(|number| member(number, adjust)).collect(),
            unreached_seeds: vec!["n5".to_owned()],
            seed_shortfall: None,
            founding_seeds: Vec::new(),
            voting: hafleet_cluster::Voting::default(),
            foreign_nodes: Vec::new(),
            leadership: LeadershipStatus {
                role: Role::Undecided {
                    reason: "it has just started",
                },
                leader: leader.map(|leader| leader.parse().unwrap()),
                term: Term(1),
            },
        };
        let all_live = |_: u8, _: &mut Member| {};
        let others_dead = |number, member: &mut Member| {
            if number > 1 {
                let reason = "nothing listens on its port".into();
                member.liveness = Liveness::Dead { reason };
            }
        };
        let none_drained = |_: &NodeId| false;
        let with_leader = Some("n1");
        // With a leader, only the live members count. The last argument is the previous count.
        assert_eq!(
            count_in_service(&view(with_leader, &all_live), none_drained, NO_COUNT),
            4
        );
        assert_eq!(
            count_in_service(&view(with_leader, &others_dead), none_drained, 4),
            1
        );
        // Without a leader, the previous count applies. Without a previous count, all four members and the seed count.
        assert_eq!(
            count_in_service(&view(None, &others_dead), none_drained, 4),
            4
        );
        assert_eq!(
            count_in_service(&view(None, &others_dead), none_drained, NO_COUNT),
            5
        );
        let n1_and_n2_drained = |node: &NodeId| ["n1", "n2"].contains(&node.as_str());
        let sharing_nodes =
            count_in_service(&view(with_leader, &all_live), n1_and_n2_drained, NO_COUNT);
        assert_eq!(
            sharing_nodes, 3,
            "n3 and n4 count, and so does this node (n1) although it is drained"
        );
        // A witness takes no share.
        let n4_is_witness = |number, member: &mut Member| {
            Arc::make_mut(&mut member.report).is_witness = number == 4;
        };
        assert_eq!(
            count_in_service(&view(with_leader, &n4_is_witness), none_drained, NO_COUNT),
            3
        );
    }
}
