//! Probes the client ports of a few peers, and gossips the results. [`super::port_rule`] interprets them.
//!
//! The live agents that take part form a ring, ordered by ID, in which each probes its [`PROBED_PEERS`] successors.
//! The probes are half-open, so HAProxy never sees them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_cluster::{Member, View};
use hafleet_controllers::half_open;
use hafleet_haproxy::Inspector;
use hafleet_model::NodeId;
use hafleet_model::report::{ClientPorts, DataPlaneHealth, NodeReport};
use hafleet_state::{Activation, Fleet, Outcome, Reconcile, Schedule};

pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(2_000);
/// The time between rounds while a port fails that has been reachable.
const URGENT_INTERVAL: Duration = Duration::from_secs(1);
/// One more than the two peers that must agree, so that one of them may be unable to probe.
const PROBED_PEERS: usize = 3;
/// The number of consecutive failures at which a port counts as unreachable. A reload or a lost packet causes fewer.
const MIN_FAILURES: u32 = 3;

pub(crate) struct PortProber {
    fleet: Fleet,
    inspector: Inspector,
    history: History,
}

/// The ports that have been reachable, by node.
#[derive(Debug, Default)]
struct History(BTreeMap<(NodeId, u16), Port>);

#[derive(Debug, Default)]
struct Port {
    failures: u32,
    /// `None` if there is no current result.
    is_reachable: Option<bool>,
}

/// Returns the lowest ports on which the local HAProxy accepts connections to the node's data address.
pub(super) fn client_ports(inspector: &Inspector) -> BTreeSet<u16> {
    let mut addresses = inspector.listening_addresses();
    addresses.retain(|bind| bind.ip().is_unspecified() || bind.ip() == inspector.node().address);
    let ports: BTreeSet<_> = addresses.iter().map(std::net::SocketAddr::port).collect();
    ports.into_iter().take(ClientPorts::MAX_PORTS).collect()
}

/// Returns the ports of `member` that should accept connections now.
fn expected_ports(member: &Member) -> Vec<u16> {
    let report = &member.report;
    let is_up = member.liveness.is_live() && report.data_plane.health == DataPlaneHealth::Up;
    let ports = report.client_ports.iter().filter(|_| is_up);
    let ports = ports.flat_map(|ports| ports.listening.iter().copied());
    ports.take(ClientPorts::MAX_PORTS).collect()
}

fn successors<'v>(view: &'v View, local: &NodeId) -> Vec<&'v Member> {
    let ring = view.live_peers();
    let ring = ring.filter(|peer| peer.is_counted && peer.report.client_ports.is_some());
    let (after, before): (Vec<_>, Vec<_>) = ring.partition(|peer| peer.report.id > *local);
    after.into_iter().chain(before).take(PROBED_PEERS).collect()
}

/// Returns whether each expected port of `member` responds. Returns nothing if the agent's port fails too, because the
/// fault may then be this node's, or the network's.
async fn probe(member: &Member) -> Vec<(u16, bool)> {
    let report = &member.report;
    let probes = expected_ports(member).into_iter().map(|port| async move {
        let result = half_open::probe((report.data_address, port).into()).await;
        (port, result.is_ok())
    });
    let results = join_all(probes).await;
    let has_failure = results.iter().any(|(_, responds)| !responds);
    match has_failure && half_open::probe(report.address).await.is_err() {
        true => Vec::new(),
        false => results,
    }
}

impl History {
    /// Forgets the ports that have been removed, or that other nodes probe now. A node that is down keeps its ports, so
    /// that it is caught if it boots with a closed one.
    fn prune(&mut self, view: &View, targets: &[&Member]) {
        self.0.retain(|(node, number), port| {
            let Some(member) = view.member(node) else {
                return false;
            };
            let expected = expected_ports(member);
            if !expected.is_empty() {
                let is_target = targets.iter().any(|target| target.report.id == *node);
                return is_target && expected.contains(number);
            }
            // A failure outlasts a restart of the node's agent, unless a stopped HAProxy explains it.
            let is_explained = member.report.data_plane.health == DataPlaneHealth::Down;
            if is_explained || port.is_reachable != Some(false) {
                *port = Port::default();
            }
            true
        });
    }

    fn record(&mut self, target: &NodeReport, number: u16, responds: bool) {
        // The history does not survive a restart, but the target's report shows that the port has been reachable. That
        // counts if this node passes firewalls, or if other peers have already agreed.
        let is_reported = |ports: &ClientPorts| ports.unreachable.contains(&number);
        let mut ports = self.0.iter().filter(|((_, other), _)| *other == number);
        let was_reachable = target.client_ports.iter().any(is_reported)
            && (target.cannot_serve() || ports.any(|(_, port)| port.is_reachable == Some(true)));
        let key = (target.id.clone(), number);
        if responds || was_reachable || self.0.contains_key(&key) {
            let port = self.0.entry(key).or_default();
            port.failures = port.failures.saturating_add(1) * u32::from(!responds);
            if responds || port.failures >= MIN_FAILURES {
                port.is_reachable = Some(responds);
            }
        }
    }

    fn results(&self) -> BTreeMap<NodeId, BTreeMap<u16, bool>> {
        let mut results = BTreeMap::<_, BTreeMap<_, _>>::new();
        for ((node, number), port) in &self.0 {
            if let Some(is_reachable) = port.is_reachable {
                let ports = results.entry(node.clone()).or_default();
                ports.insert(*number, is_reachable);
            }
        }
        results
    }
}

impl PortProber {
    pub(crate) fn new(fleet: Fleet, inspector: Inspector) -> Self {
        Self {
            fleet,
            inspector,
            history: History::default(),
        }
    }
}

impl Reconcile for PortProber {
    const NAME: &'static str = "port probes";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let view = self.fleet.view();
        let targets = successors(&view, &self.fleet.node);
        self.history.prune(&view, &targets);
        let results = join_all(targets.iter().copied().map(probe)).await;
        for (target, results) in targets.iter().zip(results) {
            for (port, responds) in results {
                self.history.record(&target.report, port, responds);
            }
        }
        let (listening, probes) = (client_ports(&self.inspector), self.history.results());
        let reported = (view.local_member()).and_then(|local| local.report.client_ports.as_ref());
        if reported.is_none_or(|ports| ports.listening != listening || ports.probes != probes) {
            self.fleet.cluster.update_report(|report| {
                let ports = report.client_ports.get_or_insert_default();
                (ports.listening, ports.probes) = (listening, probes);
            });
        }
        match self.history.0.values().any(|port| port.failures > 0) {
            true => Outcome::defer(URGENT_INTERVAL, "a peer's port fails"),
            false => Outcome::Done,
        }
    }
}

#[cfg(test)]
mod tests {
    use hafleet_cluster::Liveness;
    use hafleet_model::report::ServerReach;

    use super::super::fixture::{fleet, node, ports_of, report_of};
    use super::*;

    /// Probes port 80 of n2 once per letter, and returns the result after each: `+`, `-`, or `?` for none. The port
    /// is `o`pen or `c`losed, the `a`gent restarts, or `h`aproxy is down.
    fn results(view: &View, events: &str) -> String {
        let mut history = History::default();
        let results = events.chars().map(|event| {
            let mut view = view.clone();
            match event {
                'a' => report_of(&mut view, 2).client_ports = None,
                'h' => report_of(&mut view, 2).data_plane.health = DataPlaneHealth::Down,
                _ => {}
            }
            history.prune(&view, &successors(&view, &node(1)));
            if "oc".contains(event) {
                history.record(&view.members[1].report, 80, event == 'o');
            }
            match history.results().get(&node(2)).map(|ports| ports[&80]) {
                Some(true) => '+',
                Some(false) => '-',
                None => '?',
            }
        });
        results.collect()
    }

    #[test]
    fn only_a_port_that_was_reachable_fails() {
        let view = fleet(3);
        assert_eq!(results(&view, "ccccc"), "?????");
        assert_eq!(results(&view, "occoccco"), "++++++-+");
        // The node boots with a closed port, and then its agent restarts.
        assert_eq!(results(&view, "oacccac"), "+???---");
        assert_eq!(results(&view, "occchc"), "+++-??");
    }

    #[test]
    fn restarted_prober_confirms_a_reported_failure() {
        let mut view = fleet(3);
        ports_of(&mut view, 2).unreachable.insert(80);
        assert_eq!(results(&view, "ccc"), "???");
        let mut history = History::default();
        history.record(&view.members[2].report, 80, true);
        for _ in 0..MIN_FAILURES {
            history.record(&view.members[1].report, 80, false);
        }
        assert!(!history.results()[&node(2)][&80]);
        let reason = String::new();
        report_of(&mut view, 2).server_reach = ServerReach::Lacking { reason };
        assert_eq!(results(&view, "ccc"), "??-");
    }

    #[test]
    fn removed_port_is_forgotten() {
        let (mut view, mut history) = (fleet(3), History::default());
        history.record(&view.members[1].report, 80, true);
        ports_of(&mut view, 2).listening.remove(&80);
        history.prune(&view, &successors(&view, &node(1)));
        assert!(history.0.is_empty());
    }

    #[test]
    fn each_node_has_three_probers_in_a_fleet_of_any_size() {
        for size in [6, 200] {
            let mut view = fleet(size);
            // Neither a dead node nor an older agent takes part.
            let reason = String::new();
            view.members[1].liveness = Liveness::Dead { reason };
            report_of(&mut view, 3).client_ports = None;
            let mut probers = BTreeMap::<_, usize>::new();
            for local in (1..=size).filter(|number| ![2, 3].contains(number)) {
                for member in &mut view.members {
                    member.is_self = member.report.id == node(local);
                }
                let targets = successors(&view, &node(local));
                assert_eq!(targets.len(), 3);
                for target in targets {
                    *probers.entry(target.report.id.clone()).or_default() += 1;
                }
            }
            let counts = Vec::from_iter(probers.into_values());
            assert_eq!(counts, vec![3; usize::from(size) - 2]);
        }
    }

    #[tokio::test]
    async fn failure_counts_only_while_the_agent_is_reachable() {
        let listen = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (agent, frontend, mut view) = (listen(), listen(), fleet(2));
        let port = frontend.local_addr().unwrap().port();
        ports_of(&mut view, 2).listening = [port].into();
        report_of(&mut view, 2).address = agent.local_addr().unwrap();
        assert_eq!(probe(&view.members[1]).await, [(port, true)]);
        drop(frontend);
        assert_eq!(probe(&view.members[1]).await, [(port, false)]);
        drop(agent);
        assert_eq!(probe(&view.members[1]).await, []);
    }
}
