//! Fleet-wide queries. Each node computes its own *partial result*, and the node that received the query gathers and
//! combines the partial results.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use hafleet_api::convert::timestamp_at;
use hafleet_api::query::{QueryHandler, QueryOptions};
use hafleet_api::{Failure, v1};
use hafleet_changes::NodeStatistics;
use hafleet_cluster::{Liveness, Member, View};
use hafleet_controllers::certificates::served::query_certificates;
use hafleet_dataplane::LocalNode;
use hafleet_haproxy::NodeTraffic;
use hafleet_identity::{Caller, Credentials, Identity};
use hafleet_kit::block_in_place;
use hafleet_model::report::{ApplyState, NodeReport};
use hafleet_model::{DocumentKind, NodeId, with_causes};
use hafleet_query::{
    Check, CheckResult, Evaluation, Expression, GatheredResults, Missing, NodeReading,
    PartialResult, PartialResultRequest, Problem, ProcessInfo, Statistics,
};
use hafleet_rollout::Baseline;
use hafleet_state::{Fleet, PartialResultError, Peer, Permits};
use jiff::Timestamp;
use tokio::time::Instant;

use crate::health::status::{StatusSource, caller_certificate};
use crate::health::traffic::SharedMonitor;
use crate::trust::security::SecurityChecker;

/// The output of `show stat` without any rows, used if a request needs no statistics.
const EMPTY_STATS_CSV: &str = "# pxname,svname,type\n";

/// The handler of query RPCs. Rollouts also use it to fetch the statistics of each node.
#[derive(Clone)]
pub(crate) struct QueryApi {
    pub(crate) fleet: Fleet,
    pub(crate) local: LocalNode,
    pub(crate) status: StatusSource,
    pub(crate) monitor: SharedMonitor,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) security: SecurityChecker,
    /// Limits the number of expressions that are evaluated concurrently.
    pub(crate) permits: Permits,
}

#[async_trait]
impl QueryHandler for QueryApi {
    async fn check(&self, check: Check, options: QueryOptions, caller: &Caller) -> CheckResult {
        let gathered = match check {
            // Gossip already carries each node's applied revisions, so no peer is queried.
            Check::Converged(_) => self.gather_from_gossip(),
            Check::Health(_) => self.gather_health(caller),
            _ => {
                self.gather(&check.partial_result_request(Timestamp::now()), options)
                    .await
            }
        };
        check.answer(&gathered, options.allow_missing)
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "each expression has an evaluation budget, and permits limit concurrency"
    )]
    async fn evaluate(
        &self,
        expression: Expression,
        options: QueryOptions,
        caller: &Identity,
    ) -> Result<Evaluation, Failure> {
        let gathered = self
            .gather(&expression.partial_result_request(), options)
            .await;
        let permit = self.permits.acquire(caller).await?;
        let evaluated = tokio::task::spawn_blocking(move || {
            // Hold the permit until the evaluation finishes, even if the caller disconnects.
            let _permit = permit;
            expression.answer(&gathered, options.allow_missing)
        });
        evaluated
            .await
            .map_err(|error| Failure::Internal(error.to_string()))
    }

    async fn gather(
        &self,
        request: &PartialResultRequest,
        options: QueryOptions,
    ) -> GatheredResults {
        let view = self.fleet.view();
        // A witness is a node without HAProxy, so it has no statistics. Query witnesses only if the request asks for
        // security problems.
        let with_witnesses = request.problems;
        let members = || queried_members(&view, with_witnesses);
        let partial_results = members()
            .map(|member| self.fetch_partial_result(member, request, options.node_timeout));
        let mut gathered = initial_results(&view);
        for (member, partial) in members().zip(join_all(partial_results).await) {
            match partial {
                Ok(partial) => gathered.partial_results.push(partial),
                Err(error) => gathered
                    .missing
                    .push(missing_node(&member.report.id, error.message)),
            }
        }
        gathered.no_older_than(options.max_age)
    }

    async fn partial_result(
        &self,
        request: PartialResultRequest,
    ) -> Result<PartialResult, Failure> {
        self.local_partial_result(&request)
            .await
            .map_err(Failure::Internal)
    }
}

#[async_trait]
impl NodeStatistics for QueryApi {
    async fn query(
        &self,
        node: &NodeId,
        request: &PartialResultRequest,
        timeout: Duration,
    ) -> Result<PartialResult, PartialResultError> {
        let view = self.fleet.view();
        let member = view.member(node);
        let member = member.ok_or_else(|| {
            PartialResultError::no_response("the node is no longer a member".to_owned())
        })?;
        self.fetch_partial_result(member, request, timeout).await
    }

    fn baseline(&self) -> Baseline {
        block_in_place(|| self.monitor.lock().baseline())
    }
}

impl QueryApi {
    /// Returns this node's assessment of the fleet's health as a single partial result.
    fn gather_health(&self, caller: &Caller) -> GatheredResults {
        let caller = caller_certificate(caller);
        let partial = PartialResult {
            problems: Some(self.status.problems(&self.fleet.view(), caller.as_ref())),
            ..PartialResult::default()
        };
        GatheredResults {
            partial_results: vec![partial],
            ..GatheredResults::default()
        }
    }

    /// Builds every node's partial result from gossip, without sending requests.
    fn gather_from_gossip(&self) -> GatheredResults {
        let view = self.fleet.view();
        let mut gathered = initial_results(&view);
        let with_witnesses = false;
        for member in queried_members(&view, with_witnesses) {
            match &member.liveness {
                Liveness::Dead { reason } => {
                    gathered
                        .missing
                        .push(missing_node(&member.report.id, dead_reason(reason)));
                }
                Liveness::Live | Liveness::Suspect { .. } => {
                    gathered.partial_results.push(PartialResult {
                        message: message_from_report(&view, member),
                        ..PartialResult::default()
                    });
                }
            }
        }
        gathered
    }

    async fn fetch_partial_result(
        &self,
        member: &Member,
        request: &PartialResultRequest,
        timeout: Duration,
    ) -> Result<PartialResult, PartialResultError> {
        if let Liveness::Dead { reason } = &member.liveness {
            return Err(PartialResultError::no_response(dead_reason(reason)));
        }
        let started = Instant::now();
        let id = &member.report.id;
        let fetch = async {
            if member.is_self {
                return self
                    .local_partial_result(request)
                    .await
                    .map_err(PartialResultError::reported);
            }
            let peer = Peer::new(&self.fleet.cluster, id);
            let peer = peer.map_err(|error| PartialResultError::no_response(error.to_string()))?;
            let partial = peer.partial_result(request, timeout).await?;
            if partial.message.node_id != id.to_string() {
                let reason = format!("node {} responded instead", partial.message.node_id);
                return Err(PartialResultError::no_response(reason));
            }
            Ok(partial)
        };
        let result = tokio::time::timeout(timeout, fetch).await;
        result.map_err(|_| {
            let elapsed_ms = started.elapsed().as_millis();
            PartialResultError::no_response(format!("timed out after {elapsed_ms} ms"))
        })?
    }

    /// Computes this node's partial result, or returns the reason why it is unavailable.
    async fn local_partial_result(
        &self,
        request: &PartialResultRequest,
    ) -> Result<PartialResult, String> {
        let view = self.fleet.view();
        let local_member = view.local_member().ok_or("this node is still starting")?;
        let observation = self.local.observation.borrow().clone();
        let traffic = match request.counters {
            true => Some(self.serving_traffic().await?),
            false => None,
        };
        let old_connections: u64 = match &traffic {
            Some(traffic) => traffic.old_connections(),
            None => {
                let last_observed = observation.old_processes.iter();
                last_observed.map(|old| u64::from(old.connections)).sum()
            }
        };
        let baseline =
            (request.baseline).then(|| block_in_place(|| self.monitor.lock().baseline().to_json()));
        let node_message = v1::NodePart {
            baseline: baseline.unwrap_or_default(),
            drained: self
                .fleet
                .overrides
                .unexpired()
                .nodes
                .contains_key(&local_member.report.id),
            old_processes: u32::try_from(observation.old_processes.len()).unwrap_or(u32::MAX),
            old_connections,
            ..message_from_report(&view, local_member)
        };
        // `serving_traffic` has already read the counters, so `statistics` need not read them again.
        let stats_request = PartialResultRequest {
            counters: false,
            ..request.clone()
        };
        let (statistics, info) = self.statistics(&stats_request).await?;
        let certificates = match request.certificates_until {
            Some(_) => self.certificate_expiries(&local_member.report.id).await?,
            None => Vec::new(),
        };
        let mut partial = request.extract(&NodeReading {
            node: node_message,
            statistics,
            info,
            certificates,
            problems: (request.problems).then(|| self.security_problems()),
            counters: traffic.map(|traffic| traffic.total),
            age: Duration::ZERO,
        });
        for tally in &mut partial.message.tallies {
            tally.expected_up = self.local.renderer.inspector.expected_up(&tally.backend);
        }
        Ok(partial)
    }

    /// Reads the traffic counters of the local HAProxy. Fails if HAProxy is not serving.
    async fn serving_traffic(&self) -> Result<NodeTraffic, String> {
        let traffic = self.local.traffic().await;
        let traffic = traffic.map_err(|error| with_causes(&error))?;
        if !traffic.is_serving {
            return Err("HAProxy is not running".to_owned());
        }
        Ok(traffic)
    }

    /// Reads the statistics rows and the `show info` fields that `request` needs from HAProxy.
    async fn statistics(
        &self,
        request: &PartialResultRequest,
    ) -> Result<(Statistics, ProcessInfo), String> {
        let row_kind_mask = request
            .kinds()
            .into_iter()
            .map(hafleet_query::RowKind::mask)
            .sum();
        let needs_info = request.needs_info();
        let parse_error = |error| format!("cannot parse HAProxy's statistics: {error}");
        if row_kind_mask == 0 && !needs_info {
            let no_rows = Statistics::parse(EMPTY_STATS_CSV).map_err(parse_error)?;
            return Ok((no_rows, ProcessInfo::default()));
        }
        let output = self
            .local
            .renderer
            .inspector
            .raw_stats(row_kind_mask, needs_info)
            .await;
        let output = output.map_err(|error| with_causes(&error))?;
        let output = output.ok_or("HAProxy is not running")?;
        let csv = if row_kind_mask == 0 {
            EMPTY_STATS_CSV
        } else {
            &output.stat
        };
        let statistics = Statistics::parse(csv).map_err(parse_error)?;
        Ok((statistics, ProcessInfo::parse(&output.info)))
    }

    fn security_problems(&self) -> Vec<Problem> {
        let revocations = self.credentials.revocations();
        let (cluster, renderer) = (&self.fleet.cluster, &self.local.renderer);
        block_in_place(|| self.security.problems(cluster, renderer, &revocations))
    }

    /// Returns the validity periods of the certificates that this node's HAProxy serves, and of the node certificate.
    async fn certificate_expiries(&self, id: &NodeId) -> Result<Vec<v1::CertificateEnd>, String> {
        let served = query_certificates(&self.local.renderer).await?.into_iter();
        let served = served.map(|certificate| v1::CertificateEnd {
            not_after: certificate.not_after.map(timestamp_at),
            not_before: certificate.not_before.map(timestamp_at),
            name: certificate.name,
        });
        let mut expiries: Vec<_> = served.collect();
        let node_certificate = self.credentials.certificate_details();
        // An intermediate CA renews the node certificate automatically, so normally report the validity of that CA.
        // Report the certificate's own validity if there is no intermediate CA, or if the renewal time has passed.
        let is_renewal_on_schedule = Timestamp::now() < node_certificate.renewable_from();
        let (not_before, not_after) = match self.status.intermediate_ca() {
            Some(ca) if is_renewal_on_schedule => (ca.not_before, ca.not_after),
            _ => (node_certificate.not_before, node_certificate.not_after),
        };
        expiries.push(v1::CertificateEnd {
            name: format!("of node {id}"),
            not_after: Some(timestamp_at(not_after)),
            not_before: Some(timestamp_at(not_before)),
        });
        Ok(expiries)
    }
}

/// Returns the members to query. A node that was removed from the fleet is included only while it is live.
fn queried_members(view: &View, with_witnesses: bool) -> impl Iterator<Item = &Member> {
    let members = view.members.iter();
    let members = members.filter(move |member| with_witnesses || !member.report.is_witness);
    members.filter(|member| member.is_counted || member.liveness.is_live())
}

fn dead_reason(reason: &str) -> String {
    format!("the node is unreachable: {reason}")
}

fn missing_node(node: &NodeId, reason: String) -> Missing {
    Missing {
        node_id: node.to_string(),
        reason,
    }
}

/// Returns an initial result, to which the caller adds the partial results.
///
/// The result has the newest revisions of the spec and of the endpoints that any live node has stored. A *seed* is a
/// peer address in the agent configuration. Each seed that has not been contacted yet is listed as a missing node.
fn initial_results(view: &View) -> GatheredResults {
    let newest_revision_of = |kind| {
        let live = view.live();
        let stored = live.filter_map(|member| member.report.stored_revisions.get(&kind));
        let newest = stored.map(|revision_id| revision_id.revision).max();
        newest
            .map(|revision| revision.to_string())
            .unwrap_or_default()
    };
    let unreached = view.unreached_seeds.iter().map(|seed| Missing {
        node_id: seed.clone(),
        reason: "this seed has not been contacted yet".to_owned(),
    });
    GatheredResults {
        partial_results: Vec::new(),
        missing: unreached.collect(),
        newest_revision: newest_revision_of(DocumentKind::Spec),
        newest_endpoints: newest_revision_of(DocumentKind::Endpoints),
        at: Timestamp::now(),
    }
}

/// Returns the fields of a node's partial result that are known from its gossip report.
fn message_from_report(view: &View, member: &Member) -> v1::NodePart {
    let report = &member.report;
    let format_revision = |revision: Option<hafleet_model::Revision>| {
        revision
            .map(|revision| revision.to_string())
            .unwrap_or_default()
    };
    let stored_spec = report.stored_revisions.get(&DocumentKind::Spec);
    // `held_revision` is the newest spec revision that the node has stored. `tries` means that the node is a canary.
    v1::NodePart {
        node_id: report.id.to_string(),
        zone: report.zone.clone().unwrap_or_default(),
        address: report.data_address.to_string(),
        agent_version: report.version.clone(),
        held_revision: format_revision(stored_spec.map(|revision_id| revision_id.revision)),
        applied_revision: format_revision(report.apply.running()),
        apply_error: apply_error(report),
        applied_endpoints: format_revision(report.endpoints.applied),
        tries: report.canary.is_some(),
        leader: view.leadership.leader.as_ref() == Some(&report.id),
        ..v1::NodePart::default()
    }
}

fn apply_error(report: &NodeReport) -> String {
    if let Some(local_config) = &report.local_config {
        // `local_config` is set if the node does not run the fleet's spec. On a canary, it describes the candidate.
        // Running a candidate is normal, so report only a failure to apply it.
        if report.canary.is_some() {
            return local_config.error.clone().unwrap_or_default();
        }
        // On any other node, a user has set a node-local configuration. That counts as an error.
        return format!(
            "running a node-local configuration set by {}",
            local_config.author
        );
    }
    match &report.apply {
        ApplyState::Failed {
            revision, error, ..
        } => format!("failed to apply {revision}: {error}"),
        ApplyState::Waiting | ApplyState::Applying { .. } | ApplyState::Applied { .. } => {
            report.endpoints.error.clone().unwrap_or_default()
        }
    }
}
