//! Decides from its peers' probes whether clients can reach this node. This module performs no I/O.
//!
//! A port *fails* if most of the live peers that have reached it no longer do. Once it has failed for 5 s while it
//! passes on another node, it is *unreachable*, which is a problem. The node is also withdrawn if all of these hold:
//!
//! 1. At least two peers agree. One is enough to keep the node withdrawn.
//! 2. A node that passes can serve, and fails on no port that works here. The best node is thus never withdrawn.
//! 3. For 5 s, HAProxy has accepted no connection on the port, and none has waited in its accept queue.
//!
//! [`super::verdict`] then returns the node to service only after a stable period.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hafleet_cluster::{Liveness, Member, View};
use hafleet_model::NodeId;
use hafleet_query::{Row, RowKind, Statistics};
use tokio::time::Instant;

use super::survey::Finding;

/// Longer than the probes of different peers take to notice a fault of all nodes.
const QUIET_TIME: Duration = Duration::from_secs(5);
const MIN_PROBERS: usize = 2;

/// A port that fails on this node, and passes on another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PortFailure {
    pub(super) port: u16,
    /// The number of peers whose probes fail.
    probers: usize,
    has_better_peer: bool,
}

/// The numbers of peers that reach a port, and that no longer do.
#[derive(Debug, Clone, Copy, Default)]
struct Votes {
    passed: usize,
    failed: usize,
}

impl Votes {
    fn is_failing(self) -> bool {
        self.failed > self.passed
    }
}

fn trusted_members(view: &View) -> impl Iterator<Item = &Member> {
    let members = view.members.iter();
    members.filter(|member| member.is_counted && member.liveness == Liveness::Live)
}

fn votes_on(view: &View, node: &NodeId) -> BTreeMap<u16, Votes> {
    let results = trusted_members(view)
        .filter_map(|member| member.report.client_ports.as_ref()?.probes.get(node));
    let mut votes = BTreeMap::<_, Votes>::new();
    for (port, is_reachable) in results.flatten() {
        let votes = votes.entry(*port).or_default();
        votes.passed += usize::from(*is_reachable);
        votes.failed += usize::from(!is_reachable);
    }
    votes
}

pub(super) fn port_failures(view: &View, node: &NodeId) -> Vec<PortFailure> {
    let mut failing = votes_on(view, node);
    failing.retain(|_, votes| votes.is_failing());
    let failures = failing.iter().filter_map(|(&port, own)| {
        let mut passing = trusted_members(view).filter_map(|peer| {
            let votes = votes_on(view, &peer.report.id);
            let is_no_worse = (votes.iter())
                .all(|(port, votes)| !votes.is_failing() || failing.contains_key(port));
            let is_better = is_no_worse && !peer.report.cannot_serve();
            (!votes.get(&port)?.is_failing()).then_some(is_better)
        });
        let has_better_peer = passing.next()? || passing.any(|is_better| is_better);
        Some(PortFailure {
            port,
            probers: own.failed,
            has_better_peer,
        })
    });
    failures.collect()
}

/// Returns how many connections HAProxy has accepted on `port`. Without `option socket-stats`, as in a template, no
/// row names the port. The result then covers all frontends that lack listener rows.
pub(super) fn accepted_connections(statistics: &Statistics, port: u16) -> u64 {
    let listeners = || statistics.rows_of_kind(RowKind::Listener);
    let suffix = format!(":{port}");
    let has_port = |row: &Row<'_>| {
        row.field("addr")
            .is_some_and(|text| text.ends_with(&suffix))
    };
    if listeners().any(|row| has_port(&row)) {
        let rows = listeners().filter(has_port);
        return rows.filter_map(|row| row.number("stot")).sum();
    }
    let itemized: BTreeSet<_> = listeners().map(Row::proxy).collect();
    let frontends = statistics.rows_of_kind(RowKind::Frontend);
    let frontends = frontends.filter(|row| !itemized.contains(row.proxy()));
    frontends.filter_map(|row| row.number("conn_tot")).sum()
}

#[derive(Debug, Default)]
pub(super) struct PortRule {
    failing: BTreeMap<u16, FailingPort>,
    /// Whether a port has caused the node's current absence from service.
    pub(super) has_withdrawn: bool,
}

#[derive(Debug)]
struct FailingPort {
    since: Instant,
    accepted: Option<u64>,
    client_seen_at: Option<Instant>,
}

impl PortRule {
    /// Records the current `failures`, each with its [`accepted_connections`], or `None` if clients may be waiting.
    /// Returns the finding, if there is one against this node.
    pub(super) fn observe(
        &mut self,
        failures: &[(PortFailure, Option<u64>)],
        is_out_of_service: bool,
        now: Instant,
    ) -> Option<Finding> {
        self.has_withdrawn &= is_out_of_service;
        let (mut earlier, mut finding) = (std::mem::take(&mut self.failing), None);
        for &(failure, accepted) in failures {
            let mut port = earlier.remove(&failure.port).unwrap_or(FailingPort {
                since: now,
                accepted,
                client_seen_at: None,
            });
            // A reload resets the counter to zero.
            if accepted.is_none() || (accepted != port.accepted && accepted != Some(0)) {
                port.client_seen_at = Some(now);
            }
            port.accepted = accepted;
            let is_quiet = port.client_seen_at.is_none_or(|at| now >= at + QUIET_TIME);
            let is_agreed = failure.probers >= MIN_PROBERS || self.has_withdrawn;
            if is_agreed && failure.has_better_peer && is_quiet {
                if now >= port.since + QUIET_TIME {
                    let reason = format!("port {} is unreachable from peers", failure.port);
                    finding = Some(Finding::Worse(reason));
                }
                finding.get_or_insert(Finding::Failing);
            }
            self.failing.insert(failure.port, port);
        }
        self.has_withdrawn |= matches!(finding, Some(Finding::Worse(_)));
        finding
    }

    pub(super) fn unreachable(&self, now: Instant) -> BTreeSet<u16> {
        let ports = self.failing.iter();
        let lasting = ports.filter(|(_, port)| now >= port.since + QUIET_TIME);
        lasting.map(|(number, _)| *number).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{fleet, node, ports_of, report_of};
    use super::*;

    const CLOSED: PortFailure = PortFailure {
        port: 80,
        probers: 2,
        has_better_peer: true,
    };

    /// Returns three nodes that probe each other. Each entry of `closed` is a node and a port.
    fn probed_fleet(closed: &[(u8, u16)]) -> View {
        let mut view = fleet(3);
        for (prober, target) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
            let results = [80, 443].map(|port| (port, !closed.contains(&(target, port))));
            (ports_of(&mut view, prober).probes).insert(node(target), results.into());
        }
        view
    }

    fn failures(view: &View) -> Vec<PortFailure> {
        port_failures(view, &node(1))
    }

    #[test]
    fn port_fails_only_while_another_node_passes() {
        assert_eq!(failures(&probed_fleet(&[])), []);
        assert_eq!(failures(&probed_fleet(&[(1, 80)])), [CLOSED]);
        assert_eq!(failures(&probed_fleet(&[(1, 80), (2, 80)])), [CLOSED]);
        assert_eq!(failures(&probed_fleet(&[(1, 80), (2, 80), (3, 80)])), []);
        // A port that is closed everywhere does not hide the loss of another.
        let closed = [(1, 80), (1, 443), (2, 443), (3, 443)];
        assert_eq!(failures(&probed_fleet(&closed)), [CLOSED]);
    }

    #[test]
    fn better_peer_can_serve_and_lacks_no_other_port() {
        let no_better_peer = [PortFailure {
            has_better_peer: false,
            ..CLOSED
        }];
        let mut view = probed_fleet(&[(1, 80), (2, 443), (3, 443)]);
        assert_eq!(failures(&view), no_better_peer);
        view = probed_fleet(&[(1, 80), (2, 80)]);
        report_of(&mut view, 3).data_plane.health = hafleet_model::report::DataPlaneHealth::Down;
        assert_eq!(failures(&view), no_better_peer);
    }

    #[test]
    fn votes_need_a_majority_of_live_probers() {
        let mut view = probed_fleet(&[(1, 80)]);
        (ports_of(&mut view, 3).probes).insert(node(1), [(80, true)].into());
        assert_eq!(failures(&view), []);
        let reason = String::new();
        view.members[2].liveness = Liveness::Suspect { reason };
        let single_vote = PortFailure {
            probers: 1,
            ..CLOSED
        };
        assert_eq!(failures(&view), [single_vote]);
    }

    /// Observes one event per second, and returns each finding: `+` for none, `~` failing or `-` worse. A digit is the
    /// number of peers that agree. With two, a `c`lient arrives, the `q`ueue is in use, a `r`eload happens, or `n`o
    /// peer is better.
    fn findings(events: &str) -> String {
        let (mut rule, start) = (PortRule::default(), Instant::now());
        let (mut accepted, mut is_out) = (7, false);
        let findings = events.chars().zip(0..).map(|(event, second)| {
            let mut failure = CLOSED;
            match event {
                '1' => failure.probers = 1,
                'n' => failure.has_better_peer = false,
                'c' => accepted += 1,
                'r' => accepted = 0,
                _ => {}
            }
            let failures = [(failure, (event != 'q').then_some(accepted))];
            let failures = &failures[..usize::from(event != '0')];
            let finding = rule.observe(failures, is_out, start + Duration::from_secs(second));
            is_out = matches!(finding, Some(Finding::Worse(_)));
            finding.map_or('+', |_| if is_out { '-' } else { '~' })
        });
        findings.collect()
    }

    #[test]
    fn withdrawal_needs_two_peers_and_no_clients() {
        assert_eq!(findings("22222220"), "~~~~~--+");
        assert_eq!(findings("22220222"), "~~~~+~~~");
        assert_eq!(findings("11111112"), "+++++++-");
        assert_eq!(findings("nnnnnnn2"), "+++++++-");
        assert_eq!(findings("2c222c22222"), "~+++++++++-");
        assert_eq!(findings("qqqqqqqq"), "++++++++");
        // A reload is no client, and a peer that restarts does not end the withdrawal.
        assert_eq!(findings("22r222111"), "~~~~~----");
    }

    #[test]
    fn connections_are_counted_by_port_where_possible() {
        let page = "# pxname,svname,type,addr,stot,conn_tot\n\
                    web,FRONTEND,0,,7,7\nweb,sock-1,3,[::]:80,3,\nweb,sock-2,3,0.0.0.0:8080,4,\n\
                    raw,FRONTEND,0,,1,9\n";
        let statistics = Statistics::parse(page).unwrap();
        let counts = [80, 8080, 81].map(|port| accepted_connections(&statistics, port));
        assert_eq!(counts, [3, 4, 9]);
    }
}
