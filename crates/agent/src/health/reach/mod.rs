//! Detects that this node serves clients worse than its peers do, and gossips that as its [`ServerReach`].
//!
//! Reading all server rows delays client requests. While all is well, the monitor therefore reads only the row of one
//! working server, the *sentinel*. A lost route fails the sentinel's next check, long before HAProxy marks any server
//! down. The monitor then [surveys](survey) all servers. If backends fail that a peer may have, it queries the rows of
//! a few peers for a [comparison], so that the [verdict] is based on current evidence.
//!
//! A node gets the same verdict if its HAProxy had to start without a bind that a peer has, or if its peers can no
//! longer reach one of its client ports ([`port_prober`], [`port_rule`]).

mod comparison;
#[cfg(test)]
mod fixture;
pub(crate) mod port_prober;
mod port_rule;
mod survey;
mod verdict;

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_changes::NodeStatistics;
use hafleet_cluster::{Liveness, Member, View};
use hafleet_dataplane::{RunningState, running_state};
use hafleet_haproxy::Inspector;
use hafleet_haproxy::process::has_waiting_connections;
use hafleet_kit::block_in_place;
use hafleet_model::NodeId;
use hafleet_model::report::{DataPlaneHealth, NodeCondition, NodeReport, ServerReach};
use hafleet_query::statistics::Columns;
use hafleet_query::{PartialResultRequest, RowKind, Selection, Statistics};
use hafleet_state::{Activation, Fleet, Outcome, Reconcile, Schedule, Substitutes, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

use comparison::{Comparison, Peers};
use port_rule::{PortRule, accepted_connections, port_failures};
use survey::{Finding, Survey, is_working};
use verdict::{Circumstances, Verdict};

pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(1_000);
/// The time between surveys while the verdict may be about to change.
const URGENT_INTERVAL: Duration = Duration::from_millis(400);
/// The time between surveys while servers are lacking.
const OUTAGE_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest time between surveys if no backend is comparable, or if only a minority of backends is down.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Each statistics row lengthens the time between surveys by this much, which bounds their cost.
const INTERVAL_PER_ROW: Duration = Duration::from_micros(200);
const MAX_PEERS: usize = 3;
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct ReachMonitor {
    fleet: Fleet,
    inspector: Inspector,
    statistics: Arc<dyn NodeStatistics>,
    view: watch::Receiver<Arc<View>>,
    comparison: Comparison,
    ports: PortRule,
    verdict: Verdict,
    /// No survey starts before this time.
    next_survey: Instant,
    trigger: Trigger,
}

/// The event that makes another survey necessary.
enum Trigger {
    Always,
    /// The sentinel stops working, or other backends go down. Surveys also repeat while any backend is down, because a
    /// change to the configuration can turn the same outages into a majority.
    Failure {
        /// The sentinel's backend and server IDs.
        sentinel: (u64, u64),
        outages: Outages,
    },
    /// HAProxy's configuration changes. The current one has no comparable backend.
    Change(RunningState),
}

/// The backends that a node reports as down, and the number of degraded backends that its report omits.
type Outages = (BTreeSet<String>, u32);

fn outages(report: &NodeReport) -> Outages {
    let degraded = &report.degraded_backends;
    let names = degraded.down().map(str::to_owned);
    (names.collect(), degraded.omitted_count)
}

fn serving_peers(view: &View) -> impl Iterator<Item = &Member> {
    view.live_peers()
        .filter(|peer| peer.report.data_plane.health == DataPlaneHealth::Up)
}

/// Returns the few peers that are most likely to do better than the node `local`.
fn peers_to_query<'v>(view: &'v View, local: &NodeId) -> Vec<&'v Member> {
    let holders: BTreeSet<_> = view.floating_ips().map(|(_, node)| node).collect();
    let mut peers: Vec<_> = serving_peers(view).collect();
    // The holders of floating IPs have the traffic. Among equal peers, each node queries those that follow it, so that
    // a fleet-wide outage overloads no node.
    peers.sort_by_cached_key(|peer| {
        let (id, degraded) = (&peer.report.id, &peer.report.degraded_backends);
        let is_doubtful = peer.liveness != Liveness::Live || peer.report.cannot_serve();
        // Any backend that a truncated report omits may be down.
        let down = degraded
            .down()
            .fold(degraded.omitted_count, |count, _| count.saturating_add(1));
        (is_doubtful, down, !holders.contains(id), id < local)
    });
    peers.truncate(MAX_PEERS);
    peers
}

impl ReachMonitor {
    pub(crate) fn new(
        fleet: Fleet,
        inspector: Inspector,
        statistics: Arc<dyn NodeStatistics>,
    ) -> Self {
        Self {
            view: fleet.cluster.view(),
            fleet,
            inspector,
            statistics,
            comparison: Comparison::default(),
            ports: PortRule::default(),
            verdict: Verdict::new(ServerReach::Pending),
            next_survey: Instant::now(),
            trigger: Trigger::Always,
        }
    }

    async fn needs_survey(&self, view: &View, report: &NodeReport) -> bool {
        match &self.trigger {
            Trigger::Always => true,
            Trigger::Change(surveyed) => running_state(view) != *surveyed,
            Trigger::Failure {
                sentinel: (backend, server),
                outages: known @ (down, _),
            } => {
                let is_stale = !down.is_empty() && self.next_survey.elapsed() >= IDLE_INTERVAL;
                if is_stale || outages(report) != *known {
                    return true;
                }
                let row = self.inspector.server_stats(*backend, Some(*server)).await;
                !matches!(row, Ok(Some(row)) if row.rows().any(is_working))
            }
        }
    }

    async fn read_statistics(&self, kinds: [RowKind; 2]) -> Option<Statistics> {
        let (mask, with_info) = (kinds[0].mask() | kinds[1].mask(), false);
        let output = self.inspector.raw_stats(mask, with_info).await.ok()??;
        block_in_place(|| Statistics::parse(&output.stat)).ok()
    }

    /// Updates the verdict and schedules the next survey. A `listener_finding` takes the place of the comparison of
    /// servers. Returns `None` if HAProxy does not respond.
    async fn survey(
        &mut self,
        view: &View,
        report: &NodeReport,
        listener_finding: Option<Finding>,
    ) -> Option<()> {
        let statistics = self
            .read_statistics([RowKind::Backend, RowKind::Server])
            .await?;
        let survey = Survey::new(&statistics, |backend| self.inspector.needs_servers(backend));
        let finding = match listener_finding {
            Some(finding) => finding,
            None => self.compare_servers(view, &survey).await,
        };
        let circumstances = Circumstances {
            is_up_to_date: self.fleet.is_up_to_date(report),
            are_servers_settled: !survey.has_doubtful_server(),
            has_substitute: match self.fleet.substitutes_for(&report.id) {
                Substitutes::Available => Some(true),
                Substitutes::Unconfirmed(_) => None,
                Substitutes::Failing(_) | Substitutes::Absent => Some(false),
            },
            has_serving_peer: serving_peers(view).next().is_some(),
            can_peer_serve: serving_peers(view).any(|peer| !peer.report.cannot_serve()),
            may_still_lack: self.ports.has_withdrawn || self.comparison.has_deficit(),
        };
        let now = Instant::now();
        self.verdict.observe(&finding, circumstances, now);

        let sentinel = survey.working_server();
        let sentinel = sentinel.and_then(|row| row.number("iid").zip(row.number("sid")));
        let (interval, trigger) = match (&self.verdict.reach, finding, sentinel) {
            (ServerReach::Adequate, Finding::Working, Some(sentinel))
                if !self.comparison.has_deficit() =>
            {
                let outages = outages(report);
                (URGENT_INTERVAL, Trigger::Failure { sentinel, outages })
            }
            (ServerReach::Adequate, ..) if survey.is_empty() => {
                (IDLE_INTERVAL, Trigger::Change(running_state(view)))
            }
            (ServerReach::Pending | ServerReach::Suspect, ..) => (URGENT_INTERVAL, Trigger::Always),
            _ => (OUTAGE_INTERVAL, Trigger::Always),
        };
        let rows = u32::try_from(statistics.len()).unwrap_or(u32::MAX);
        self.next_survey = now + interval + INTERVAL_PER_ROW * rows;
        self.trigger = trigger;
        Some(())
    }

    async fn compare_servers(&mut self, view: &View, survey: &Survey<'_>) -> Finding {
        // Gossip only saves queries. That a peer does not list a backend as down is no evidence that it works there.
        let may_work_on_a_peer = |backend: &str| {
            let mut reports = serving_peers(view).map(|peer| &peer.report.degraded_backends);
            reports.any(|degraded| degraded.down().all(|name| name != backend))
        };
        let needs_peers =
            survey.finding_without_peers().is_none() || survey.lacking().any(may_work_on_a_peer);
        let now = Instant::now();
        let (tables, is_complete) = match needs_peers {
            true => self.peer_servers(view).await,
            false => (Vec::new(), serving_peers(view).next().is_some()),
        };
        let (inspector, is_out_of_service) = (&self.inspector, self.verdict.is_out_of_service());
        let mut compare = || {
            let is_declared = |backend: &str| inspector.needs_servers(backend);
            let surveys = (tables.iter()).map(|(id, table)| (id, Survey::new(table, is_declared)));
            let surveys = surveys.collect();
            let peers = Peers {
                surveys,
                is_complete,
            };
            let lags = LazyCell::new(|| inspector.check_lags());
            let lag = |backend: &str| lags.get(backend).copied().unwrap_or_default();
            (self.comparison).observe(survey, &peers, is_out_of_service, lag, now)
        };
        match needs_peers {
            true => block_in_place(compare),
            false => compare(),
        }
    }

    /// Gossips which client ports are unreachable, and returns a finding if the node should leave service for that.
    async fn compare_ports(&mut self, view: &View, report: &NodeReport) -> Option<Finding> {
        let mut failures = Vec::new();
        let failing = port_failures(view, &report.id);
        if !failing.is_empty() {
            let statistics = self
                .read_statistics([RowKind::Frontend, RowKind::Listener])
                .await;
            // Peers may not know yet that a port has been removed.
            let listening = port_prober::client_ports(&self.inspector);
            let failing = failing
                .into_iter()
                .filter(|failure| listening.contains(&failure.port));
            failures.extend(failing.map(|failure| {
                let is_idle = has_waiting_connections(failure.port).is_ok_and(|waits| !waits);
                let statistics = statistics.as_ref().filter(|_| is_idle);
                (
                    failure,
                    statistics.map(|rows| accepted_connections(rows, failure.port)),
                )
            }));
        }
        let now = Instant::now();
        let finding = (self.ports).observe(&failures, self.verdict.is_out_of_service(), now);
        let unreachable = self.ports.unreachable(now);
        if (report.client_ports.iter()).any(|ports| ports.unreachable != unreachable) {
            self.fleet.cluster.update_report(|report| {
                report.client_ports.get_or_insert_default().unreachable = unreachable;
            });
        }
        finding
    }

    /// Returns a finding if HAProxy runs without some of its binds, and a peer in service has all of its own.
    fn compare_binds(&self, view: &View) -> Option<Finding> {
        self.inspector.omitted().first()?;
        let drained = self.fleet.overrides.unexpired().nodes;
        let peer = view.live_peers().find(|peer| {
            peer.liveness == Liveness::Live
                && !drained.contains_key(&peer.report.id)
                && peer.report.serving_fault().is_none()
                && !peer
                    .report
                    .conditions
                    .contains_key(&NodeCondition::PortInUse)
        })?;
        let reason = format!("HAProxy lacks a bind that it has on {}", peer.report.id);
        Some(Finding::Worse(reason))
    }

    /// Returns the backend and server rows of a few peers, and whether that evidence is complete. The evidence is
    /// incomplete if a query fails, or if other load balancers exist but none is up.
    async fn peer_servers(&self, view: &View) -> (Vec<(NodeId, Statistics)>, bool) {
        let peers = peers_to_query(view, &self.fleet.node);
        let request = &PartialResultRequest {
            table: Some(Selection {
                kinds: [RowKind::Backend, RowKind::Server].into(),
                columns: Columns::Some(survey::columns().map(str::to_owned).collect()),
                proxies: None,
            }),
            ..PartialResultRequest::default()
        };
        let tables = peers
            .iter()
            .map(|peer| &peer.report.id)
            .map(|id| async move {
                let response = self.statistics.query(id, request, PEER_TIMEOUT).await;
                Some((id.clone(), response.ok()?.table?))
            });
        let tables: Vec<_> = join_all(tables).await.into_iter().flatten().collect();
        let is_alone =
            (view.members.iter()).all(|member| member.is_self || member.report.is_witness);
        let is_complete = is_alone || tables.len() == peers.len().max(1);
        (tables, is_complete)
    }

    /// Gossips the verdict if it differs from the `reported` one.
    fn publish(&self, reported: &ServerReach) {
        let reach = self.verdict.reach.clone();
        match (reported, &reach) {
            _ if *reported == reach => return,
            (_, ServerReach::Lacking { reason }) => {
                tracing::warn!(reason, "this node cannot serve");
            }
            (ServerReach::Lacking { .. }, _) => tracing::info!("this node can serve again"),
            _ => {}
        }
        let cluster = &self.fleet.cluster;
        cluster.update_report(|report| report.server_reach = reach);
    }
}

impl Reconcile for ReachMonitor {
    const NAME: &'static str = "server reach";

    /// Only an undecided verdict reacts to changes, so that a node that has just started enters service without delay.
    async fn changed(&mut self) {
        let is_undecided = matches!(
            self.verdict.reach,
            ServerReach::Pending | ServerReach::Suspect
        );
        let last_running = running_state(&self.view.borrow());
        watch_for(&mut self.view, |view| {
            is_undecided && running_state(view) != last_running
        })
        .await;
    }

    async fn reconcile(&mut self, activation: Activation) -> Outcome {
        let view = self.fleet.view();
        let Some(report) = view.local_member().map(|member| &member.report) else {
            return Outcome::Done;
        };
        let spec = self.fleet.specs.newest();
        let port_finding = self.compare_ports(&view, report).await;
        if spec.is_some_and(|loaded| !loaded.spec.failover.require_servers) {
            self.verdict = Verdict::new(ServerReach::Adequate);
            self.comparison = Comparison::default();
            self.trigger = Trigger::Always;
        } else if activation == Activation::Change || Instant::now() >= self.next_survey {
            let finding = self.compare_binds(&view).or(port_finding);
            if (finding.is_some() || self.needs_survey(&view, report).await)
                && self.survey(&view, report, finding).await.is_none()
            {
                self.verdict.interrupt(report.data_plane.health);
                self.trigger = Trigger::Always;
            }
        }
        self.publish(&report.server_reach);
        match self.trigger {
            Trigger::Always if self.next_survey > Instant::now() => Outcome::Deferred {
                until: self.next_survey,
                reason: "the verdict may change",
            },
            _ => Outcome::Done,
        }
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::report::DegradedBackend;

    use super::fixture::{fleet, node, report_of};
    use super::*;

    #[test]
    fn truncated_report_does_not_make_a_peer_look_better() {
        let mut view = fleet(5);
        let outage = DegradedBackend {
            is_down: true,
            ..DegradedBackend::default()
        };
        for (number, listed, omitted) in [(2, 4, 9), (3, 4, 9), (4, 4, 9), (5, 5, 0)] {
            let degraded = &mut report_of(&mut view, number).degraded_backends;
            (degraded.worst, degraded.omitted_count) = (vec![outage.clone(); listed], omitted);
        }
        assert_eq!(peers_to_query(&view, &node(1))[0].report.id, node(5));
    }
}
