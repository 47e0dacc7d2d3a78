//! How many load balancers share what a spec allows the whole fleet. Each works it out from what it sees.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use hafleet_cluster::{Cluster, View};
use hafleet_model::spec::{Finding, ServerLimit};
use hafleet_model::{NodeId, Spec};
use hafleet_state::{OverridesCache, watch_for};
use tokio::sync::watch;

/// How many there are. Cheap to clone.
#[derive(Clone)]
pub struct SharedLimits {
    view: watch::Receiver<Arc<View>>,
    overrides: OverridesCache,
    /// As of the last moment when somebody led; 0 before.
    last: Arc<AtomicU32>,
    /// What the last change was to.
    seen: u32,
}

impl SharedLimits {
    pub(crate) fn new(cluster: &Cluster, overrides: OverridesCache) -> Self {
        Self {
            view: cluster.view(),
            overrides,
            last: Arc::default(),
            seen: 0,
        }
    }

    /// So many load balancers are in service, this one among them.
    pub fn among(&self) -> u32 {
        let view = Arc::clone(&self.view.borrow());
        count(&view, &self.overrides, &self.last)
    }

    /// Ends when there are more or fewer than when it last did. Cancel-safe.
    pub async fn changed(&mut self) {
        let (overrides, last, seen) = (&self.overrides, &self.last, self.seen);
        watch_for(&mut self.view, |view| count(view, overrides, last) != seen).await;
        self.seen = self.among();
    }

    /// Gives this load balancer its share of the limits in `spec`.
    pub(crate) fn divide(&self, spec: &mut Spec) {
        if spec.shared_limits().next().is_none() {
            return;
        }
        let among = self.among();
        let servers = spec.backends.iter_mut();
        let servers = servers.flat_map(|backend| &mut backend.servers);
        let is_shared = |limit: ServerLimit| limit.of_fleet().is_some();
        for server in servers.filter(|server| server.maxconn.is_some_and(is_shared)) {
            let server = Arc::make_mut(server);
            server.maxconn = server.maxconn.map(|limit| limit.among(among));
        }
    }

    /// The limits in `spec` that are too small to be shared.
    pub fn warnings(&self, spec: &Spec) -> Vec<Finding> {
        let among = self.among();
        let small = spec.shared_limits().filter(|(_, most)| *most < among);
        let small = small.map(|(path, most)| {
            let message = format!(
                "a limit of {most} is too low for {among} load balancers: each allows at least one \
                 connection, so the server can receive {among} concurrent connections"
            );
            Finding::new(path, message)
        });
        small.collect()
    }
}

fn count(view: &View, overrides: &OverridesCache, last: &AtomicU32) -> u32 {
    let drained = overrides.holding().nodes;
    let before = last.load(Ordering::Relaxed);
    let now = in_service(view, |node| drained.contains_key(node), before);
    if view.leadership.leader.is_some() {
        last.store(now, Ordering::Relaxed);
    }
    now
}

/// The load balancers in service, and this one. While nobody leads there are as many as `before`, or as the fleet has at most: an
/// agent that has just started sees only itself.
fn in_service(view: &View, is_drained: impl Fn(&NodeId) -> bool, before: u32) -> u32 {
    let members = view.members.iter().filter(|one| !one.report.is_witness);
    let found = match (&view.leadership.leader, before) {
        (Some(_), _) => {
            let serving = members.filter(|one| {
                let serves = one.liveness.is_live() && !is_drained(&one.report.id);
                one.is_self || one.is_counted && serves
            });
            serving.count()
        }
        (None, 0) => members.count() + view.unmet_seeds.len(),
        (None, before) => return before,
    };
    u32::try_from(found).unwrap_or(u32::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use hafleet_cluster::machines::blank_report;
    use hafleet_cluster::{Liveness, Member, Role, Standing};
    use hafleet_model::Term;

    use super::*;

    fn member(number: u8, adjust: impl Fn(u8, &mut Member)) -> Member {
        let id = NodeId::new(format!("n{number}")).unwrap();
        let mut member = Member {
            report: blank_report(id, 1, ([10, 0, 0, number], 7440).into()).into(),
            liveness: Liveness::Live,
            last_seen_ms: 0,
            is_self: number == 1,
            link: None,
            lost: BTreeMap::new(),
            is_counted: true,
        };
        adjust(number, &mut member);
        member
    }

    #[test]
    fn those_in_service_share_and_nobody_takes_more_for_not_seeing_the_others() {
        let view = |leader: Option<&str>, adjust: &dyn Fn(u8, &mut Member)| View {
            members: (1..=4).map(|number| member(number, adjust)).collect(),
            unmet_seeds: vec!["n5".to_owned()],
            seeds_short: None,
            leadership: Standing {
                role: Role::Settling {
                    reason: "it has just started",
                },
                leader: leader.map(|leader| leader.parse().unwrap()),
                term: Term(1),
            },
        };
        let dead = |number, member: &mut Member| {
            if number > 1 {
                let reason = "nothing listens on its port".into();
                member.liveness = Liveness::Dead { reason };
            }
        };
        let none = |_: &NodeId| false;
        let led = Some("n1");
        assert_eq!(in_service(&view(led, &|_, _| {}), none, 0), 4);
        assert_eq!(in_service(&view(led, &dead), none, 4), 1);
        assert_eq!(in_service(&view(None, &dead), none, 4), 4);
        assert_eq!(in_service(&view(None, &dead), none, 0), 5);
        let drained = |node: &NodeId| ["n1", "n2"].contains(&node.as_str());
        let others = in_service(&view(led, &|_, _| {}), drained, 0);
        assert_eq!(others, 3, "n3, n4 and this node, although it is drained");
        let witness = |number, member: &mut Member| {
            Arc::make_mut(&mut member.report).is_witness = number == 4;
        };
        assert_eq!(in_service(&view(led, &witness), none, 0), 3);
    }
}
