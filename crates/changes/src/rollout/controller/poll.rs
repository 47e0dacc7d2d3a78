//! Polls the HAProxy statistics of the canaries and of their *peers*: nodes on the old spec that serve as a comparison.
//!
//! The polls use the API of fleet-wide queries, so each node responds with a [`PartialResult`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_cluster::{Member, View};
use hafleet_model::NodeId;
use hafleet_model::overrides::NodeDrain;
use hafleet_model::report::ServingFault;
use hafleet_model::rollout::Rollout;
use hafleet_query::statistics::Columns;
use hafleet_query::{PartialResult, PartialResultRequest, Selection, Statistics};
use hafleet_rollout::{Observation, Sample};
use hafleet_state::PartialResultError;

use crate::rollout::Rollouts;

/// The maximum number of canaries that are polled. The same limit applies to peers.
const MAX_NODES: usize = 10;
pub(super) const TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval doubles if a node has more statistics rows than this. Generating many rows slows HAProxy down.
const MANY_ROWS: usize = 1_000;

/// The nodes that are polled during one wave.
pub(super) struct Poller {
    pub(super) canaries: BTreeSet<NodeId>,
    peers: BTreeSet<NodeId>,
    pub(super) interval: Duration,
    /// Whether all canaries ran the candidate at the previous poll.
    all_ran_candidate: bool,
    /// The canaries that could serve at some poll. Only their loss of servers is blamed on the candidate.
    have_served: BTreeSet<NodeId>,
}

impl Poller {
    /// Selects the first [`MAX_NODES`] of `canaries`, and as many peers at most. Prefers peers in the same zones as the
    /// canaries. If those zones have fewer than two peers in total, selects peers from all zones.
    pub(super) fn new(
        view: &View,
        canaries: &[NodeId],
        drained: &BTreeMap<NodeId, NodeDrain>,
    ) -> Self {
        let members = canaries.iter().filter_map(|id| view.member(id));
        let zones: BTreeSet<_> = members.map(|member| &member.report.zone).collect();
        let peers = view.live().filter(|member| {
            let report = &member.report;
            let is_excluded = canaries.contains(&report.id) || drained.contains_key(&report.id);
            // Two kinds of node do not run the fleet's spec: a witness, which has no HAProxy, and a node that has its
            // own local configuration.
            let runs_fleet_spec = report.local_config.is_none() && !report.is_witness;
            runs_fleet_spec && !is_excluded
        });
        let peers: Vec<_> = peers.map(|member| &member.report).collect();
        let same_zone: Vec<_> = peers
            .iter()
            .copied()
            .filter(|report| zones.contains(&report.zone))
            .collect();
        let peers = if same_zone.len() >= 2 {
            same_zone
        } else {
            peers
        };
        Self {
            canaries: canaries.iter().take(MAX_NODES).cloned().collect(),
            peers: peers
                .iter()
                .take(MAX_NODES)
                .map(|report| report.id.clone())
                .collect(),
            interval: INTERVAL,
            all_ran_candidate: false,
            have_served: BTreeSet::new(),
        }
    }

    /// Returns whether all canaries run the candidate now, although at least one did not at the previous poll.
    pub(super) fn all_just_started_candidate(&self, view: &View, rollout: &Rollout) -> bool {
        !self.all_ran_candidate && self.all_run_candidate(view, rollout)
    }

    fn all_run_candidate(&self, view: &View, rollout: &Rollout) -> bool {
        (self.canaries.iter()).all(|node| runs_candidate(view.member(node), rollout))
    }

    /// Queries the canaries and peers concurrently, and adjusts `interval` to the size of their statistics.
    pub(super) async fn poll(
        &mut self,
        rollouts: &Rollouts,
        rollout: &Rollout,
    ) -> BTreeMap<NodeId, Observation> {
        let request = PartialResultRequest {
            table: Some(Selection {
                kinds: Sample::KINDS.into(),
                columns: Columns::Some(Sample::columns().map(str::to_owned).collect()),
                proxies: None,
            }),
            ..pid_request()
        };
        // Read the gossip view before polling. A node may switch to the candidate just after it responds. A view read
        // afterwards would then attribute that node's counters to the candidate, although they are from the old spec.
        let view = rollouts.fleet.view();
        let serving = self.canaries.iter().filter(|id| {
            view.member(id)
                .is_some_and(|member| !member.report.cannot_serve())
        });
        self.have_served.extend(serving.cloned());
        let nodes = || self.canaries.iter().chain(&self.peers);
        let responses =
            join_all(nodes().map(|node| rollouts.statistics.query(node, &request, TIMEOUT))).await;

        let tables = responses
            .iter()
            .flatten()
            .filter_map(|response| response.table.as_ref());
        let has_many_rows = tables.map(Statistics::len).any(|rows| rows > MANY_ROWS);
        let in_maintenance = rollouts.fleet.backends_in_maintenance();
        let observations = nodes().zip(responses).map(|(node, response)| {
            let member = view.member(node);
            let is_candidate = runs_candidate(member, rollout);
            let fault = member.and_then(|member| member.report.serving_fault());
            let mut observation = match (rejection_error(member, rollout), fault) {
                (Some(error), _) => Observation::Rejected(error),
                (None, Some(ServingFault::Lacking(reason)))
                    if is_candidate && self.have_served.contains(node) =>
                {
                    Observation::CannotServe(reason.to_owned())
                }
                (None, _) => observation(response, member, is_candidate),
            };
            if let Observation::Running { sample, .. } = &mut observation {
                *sample = std::mem::take(sample).with_maintenance(&in_maintenance);
            }
            (node.clone(), observation)
        });
        let observations = observations.collect();
        self.all_ran_candidate = self.all_run_candidate(&view, rollout);
        self.interval = match has_many_rows {
            true => INTERVAL * 2,
            false => INTERVAL,
        };
        observations
    }
}

pub(super) fn pid_request() -> PartialResultRequest {
    PartialResultRequest {
        info: Columns::Some(["Pid".to_owned()].into()),
        ..PartialResultRequest::default()
    }
}

/// Converts a node's poll `response` to an observation. The observation also lists the node's *degraded* backends,
/// in which some or all servers are down. That list comes from the gossip report of `member`.
pub(super) fn observation(
    response: Result<PartialResult, PartialResultError>,
    member: Option<&Member>,
    is_candidate: bool,
) -> Observation {
    match response {
        Ok(response) => {
            let pid = response.info.number("Pid").unwrap_or_default();
            let sample = response.table.map(|table| Sample::parse(&table, pid));
            let degraded = member.map(|member| member.report.degraded_backends.clone());
            Observation::Running {
                is_candidate,
                sample: sample.unwrap_or_default(),
                degraded: degraded.unwrap_or_default(),
            }
        }
        // `is_reported` means that the agent itself returned the error, so the node is reachable.
        Err(error) if error.is_reported => Observation::HaproxyDown(error.message),
        Err(_) => Observation::Unreachable,
    }
}

fn runs_candidate(member: Option<&Member>, rollout: &Rollout) -> bool {
    let canary = member.and_then(|member| member.report.canary);
    canary.is_some_and(|canary| canary.is_running && rollout.has_candidate(canary.candidate))
}

/// Returns the error if the node's HAProxy has rejected the candidate. The node reports that error in `local_config`,
/// because candidates share that field with local configurations.
fn rejection_error(member: Option<&Member>, rollout: &Rollout) -> Option<String> {
    let report = &member?.report;
    let canary = report.canary?;
    if !rollout.has_candidate(canary.candidate) || canary.is_running {
        return None;
    }
    report.local_config.as_ref()?.error.clone()
}
