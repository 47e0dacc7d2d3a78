//! Fleet-wide queries. Each node computes its own *part* of a result, and the node that received the query gathers and
//! combines the parts.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use hafleet_api::convert::timestamp;
use hafleet_api::query::{Questions, Terms};
use hafleet_api::{Failure, v1};
use hafleet_changes::NodeStatistics;
use hafleet_cluster::{Liveness, Member, View};
use hafleet_controllers::certificates::served::served;
use hafleet_dataplane::LocalNode;
use hafleet_haproxy::NodeFigures;
use hafleet_identity::{Caller, Credentials, Identity};
use hafleet_kit::occupy;
use hafleet_model::report::ApplyState;
use hafleet_model::{DocumentKind, NodeId, with_causes};
use hafleet_query::{
    Answer, Asked, Check, Evaluation, Expression, Missing, Part, Problem, ProcessInfo, Reading,
    Statistics, Wanted,
};
use hafleet_rollout::Baseline;
use hafleet_state::{Fleet, NoPart, Peer, Permits};
use jiff::Timestamp;
use tokio::time::Instant;

use crate::health::status::{StatusSource, facts_of};
use crate::health::traffic::SharedMonitor;
use crate::trust::security::Guarded;

/// An HAProxy statistics page without rows.
const NO_ROWS: &str = "# pxname,svname,type\n";

/// Evaluates checks and expressions over the parts from this node and its peers.
#[derive(Clone)]
pub(crate) struct QueryApi {
    pub(crate) fleet: Fleet,
    pub(crate) local: LocalNode,
    pub(crate) status: StatusSource,
    pub(crate) monitor: SharedMonitor,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) guarded: Guarded,
    /// Limits the number of expressions that are evaluated concurrently.
    pub(crate) turns: Permits,
}

#[async_trait]
impl Questions for QueryApi {
    async fn check(&self, check: Check, options: Terms, caller: &Caller) -> Answer {
        let gathered = match check {
            // Gossip already carries each node's applied revisions, so no peer is queried.
            Check::Converged(_) => self.as_seen(),
            Check::Health(_) => self.judged(caller),
            _ => self.ask(&check.wanted(Timestamp::now()), options).await,
        };
        check.answer(&gathered, options.allow_missing)
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "each expression has a budget, and permits limit concurrency"
    )]
    async fn evaluate(
        &self,
        expression: Expression,
        options: Terms,
        caller: &Identity,
    ) -> Result<Evaluation, Failure> {
        let gathered = self.ask(&expression.wanted(), options).await;
        let permit = self.turns.take(caller).await?;
        let evaluated = tokio::task::spawn_blocking(move || {
            // Hold the permit until the evaluation finishes, even if the caller disconnects.
            let _permit = permit;
            expression.answer(&gathered, options.allow_missing)
        });
        evaluated
            .await
            .map_err(|error| Failure::Internal(error.to_string()))
    }

    async fn part(&self, request: Wanted) -> Result<Part, Failure> {
        self.own_part(&request).await.map_err(Failure::Internal)
    }
}

#[async_trait]
impl NodeStatistics for QueryApi {
    async fn query(
        &self,
        node: &NodeId,
        request: &Wanted,
        timeout: Duration,
    ) -> Result<Part, NoPart> {
        let view = self.fleet.view();
        let member = view.member(node);
        let member = member.ok_or_else(|| NoPart::silent("the node is no longer a member".to_owned()))?;
        self.part_of(member, request, timeout).await
    }

    fn baseline(&self) -> Baseline {
        occupy(|| self.monitor.lock().baseline())
    }
}

impl QueryApi {
    /// Requests a part from every known node concurrently, including this node.
    pub(crate) async fn ask(&self, request: &Wanted, options: Terms) -> Asked {
        let view = self.fleet.view();
        let members = || known(&view, request.problems);
        let parts = members().map(|member| self.part_of(member, request, options.node_timeout));
        let mut gathered = beginning(&view);
        for (member, part) in members().zip(join_all(parts).await) {
            match part {
                Ok(part) => gathered.parts.push(part),
                Err(error) => gathered.missing.push(missing(&member.report.id, error.words)),
            }
        }
        gathered.no_older_than(options.max_age)
    }

    /// Returns this node's assessment of the fleet's health as a single part.
    fn judged(&self, caller: &Caller) -> Asked {
        let caller = facts_of(caller);
        let part = Part {
            problems: Some(self.status.problems(&self.fleet.view(), caller.as_ref())),
            ..Part::default()
        };
        Asked {
            parts: vec![part],
            ..Asked::default()
        }
    }

    /// Builds every node's part from gossip, without sending requests.
    fn as_seen(&self) -> Asked {
        let view = self.fleet.view();
        let mut gathered = beginning(&view);
        for member in known(&view, false) {
            match &member.liveness {
                Liveness::Dead { reason } => {
                    gathered.missing.push(missing(&member.report.id, dead(reason)));
                }
                Liveness::Live | Liveness::Suspect { .. } => gathered.parts.push(Part {
                    message: facts(&view, member),
                    ..Part::default()
                }),
            }
        }
        gathered
    }

    async fn part_of(
        &self,
        member: &Member,
        request: &Wanted,
        timeout: Duration,
    ) -> Result<Part, NoPart> {
        if let Liveness::Dead { reason } = &member.liveness {
            return Err(NoPart::silent(dead(reason)));
        }
        let started = Instant::now();
        let id = &member.report.id;
        let part = async {
            if member.is_self {
                return self.own_part(request).await.map_err(NoPart::answered);
            }
            let peer = Peer::to(&self.fleet.cluster, id);
            let peer = peer.map_err(|error| NoPart::silent(error.to_string()))?;
            let part = peer.part(request, timeout).await?;
            if part.message.node_id != id.to_string() {
                let reason = format!("node {} responded instead", part.message.node_id);
                return Err(NoPart::silent(reason));
            }
            Ok(part)
        };
        let part = tokio::time::timeout(timeout, part).await;
        part.map_err(|_| {
            let elapsed_ms = started.elapsed().as_millis();
            NoPart::silent(format!("timed out after {elapsed_ms} ms"))
        })?
    }

    /// Computes this node's part, or returns the reason why it is unavailable.
    async fn own_part(&self, request: &Wanted) -> Result<Part, String> {
        let view = self.fleet.view();
        let own = view.own().ok_or("this node is still starting")?;
        let observed = self.local.last_seen.borrow().clone();
        let figures = match request.figures {
            true => {
                let figures = self.local.figures().await;
                let figures = figures.map_err(|error| with_causes(&error))?;
                if !figures.serves {
                    return Err("HAProxy is not running".to_owned());
                }
                Some(figures)
            }
            false => None,
        };
        let old_connections = || {
            let old = observed.old_processes.iter();
            old.map(|old| u64::from(old.connections)).sum()
        };
        let baseline =
            (request.baseline).then(|| occupy(|| self.monitor.lock().baseline().to_json()));
        let message = v1::NodePart {
            baseline: baseline.unwrap_or_default(),
            drained: self
                .fleet
                .overrides
                .holding()
                .nodes
                .contains_key(&own.report.id),
            old_processes: u32::try_from(observed.old_processes.len()).unwrap_or(u32::MAX),
            old_connections: figures
                .as_ref()
                .map_or_else(old_connections, NodeFigures::old_connections),
            ..facts(&view, own)
        };
        // The traffic counters were already read above.
        let stats_request = Wanted {
            figures: false,
            ..request.clone()
        };
        let (statistics, info) = self.statistics(&stats_request).await?;
        let certificates = match request.certificates_until {
            Some(_) => self.certificate_ends(&own.report.id).await?,
            None => Vec::new(),
        };
        Ok(request.part(&Reading {
            facts: message,
            statistics,
            info,
            certificates,
            problems: (request.problems).then(|| self.problems()),
            figures: figures.map(|figures| figures.all),
            age: Duration::ZERO,
        }))
    }

    async fn statistics(&self, request: &Wanted) -> Result<(Statistics, ProcessInfo), String> {
        let mask = request
            .kinds()
            .into_iter()
            .map(hafleet_query::RowKind::mask)
            .sum();
        let needs_info = request.needs_info();
        let parse_error = |error| format!("cannot parse HAProxy's statistics: {error}");
        if mask == 0 && !needs_info {
            let page = Statistics::parse(NO_ROWS).map_err(parse_error)?;
            return Ok((page, ProcessInfo::default()));
        }
        let output = self.local.renderer.inspector.words(mask, needs_info).await;
        let output = output.map_err(|error| with_causes(&error))?;
        let output = output.ok_or("HAProxy is not running")?;
        let page = if mask == 0 { NO_ROWS } else { &output.stat };
        let page = Statistics::parse(page).map_err(parse_error)?;
        Ok((page, ProcessInfo::parse(&output.info)))
    }

    fn problems(&self) -> Vec<Problem> {
        let revocations = self.credentials.revocations();
        let (cluster, renderer) = (&self.fleet.cluster, &self.local.renderer);
        occupy(|| self.guarded.problems(cluster, renderer, &revocations))
    }

    /// Returns the validity periods of the certificates that this node's HAProxy serves, and of the agent's
    /// certificate.
    async fn certificate_ends(&self, id: &NodeId) -> Result<Vec<v1::CertificateEnd>, String> {
        let to_proto = |at: Timestamp| timestamp(at.as_millisecond());
        let served = served(&self.local.renderer).await?.into_iter();
        let served = served.map(|certificate| v1::CertificateEnd {
            not_after: certificate.not_after.map(to_proto),
            not_before: certificate.not_before.map(to_proto),
            name: certificate.name,
        });
        let mut expiries: Vec<_> = served.collect();
        let own = self.credentials.facts();
        // The node renews its certificate until the intermediate CA expires, so report the CA's validity. The
        // certificate's own expiry matters only if renewal is overdue.
        let is_renewal_on_schedule = Timestamp::now() < own.renewable_from();
        let ca = self.status.issuer().filter(|_| is_renewal_on_schedule);
        let (not_before, not_after) = ca.map_or((own.not_before, own.not_after), |ca| {
            (ca.not_before, ca.not_after)
        });
        expiries.push(v1::CertificateEnd {
            name: format!("of node {id}"),
            not_after: Some(to_proto(not_after)),
            not_before: Some(to_proto(not_before)),
        });
        Ok(expiries)
    }
}

/// Returns the members to query, excluding dead nodes that the fleet has removed. Witnesses run no HAProxy, so they are
/// included only with `with_witnesses`.
fn known(view: &View, with_witnesses: bool) -> impl Iterator<Item = &Member> {
    let members = view.members.iter();
    let members = members.filter(move |member| with_witnesses || !member.report.is_witness);
    members.filter(|member| member.is_counted || member.liveness.is_live())
}

fn dead(reason: &str) -> String {
    format!("the node is unreachable: {reason}")
}

fn missing(node: &NodeId, reason: String) -> Missing {
    Missing {
        node_id: node.to_string(),
        reason,
    }
}

/// Returns a result without parts. It contains the newest revisions, and lists the seeds that were never contacted as
/// missing.
fn beginning(view: &View) -> Asked {
    let newest = |kind| {
        let live = view.live();
        let held = live.filter_map(|member| member.report.held.get(&kind));
        let newest = held.map(|revision_id| revision_id.revision).max();
        newest
            .map(|revision| revision.to_string())
            .unwrap_or_default()
    };
    let unmet = view.unmet_seeds.iter().map(|seed| Missing {
        node_id: seed.clone(),
        reason: "this seed has not been contacted yet".to_owned(),
    });
    Asked {
        parts: Vec::new(),
        missing: unmet.collect(),
        newest_revision: newest(DocumentKind::Spec),
        newest_endpoints: newest(DocumentKind::Endpoints),
        at: Timestamp::now(),
    }
}

/// Builds a member's part from its gossiped report.
fn facts(view: &View, member: &Member) -> v1::NodePart {
    let report = &member.report;
    let text = |revision: Option<hafleet_model::Revision>| {
        revision
            .map(|revision| revision.to_string())
            .unwrap_or_default()
    };
    let held = report.held.get(&DocumentKind::Spec);
    let apply_error = match (&report.own_configuration, &report.apply) {
        (Some(local_config), _) if report.tries.is_some() => local_config.error.clone().unwrap_or_default(),
        (Some(local_config), _) => format!("running a node-local configuration set by {}", local_config.author),
        (
            None,
            ApplyState::Failed {
                revision, error, ..
            },
        ) => format!("failed to apply {revision}: {error}"),
        (None, ApplyState::Waiting | ApplyState::Applying { .. } | ApplyState::Applied { .. }) => {
            report.endpoints.error.clone().unwrap_or_default()
        }
    };
    v1::NodePart {
        node_id: report.id.to_string(),
        zone: report.zone.clone().unwrap_or_default(),
        address: report.data_address.to_string(),
        agent_version: report.version.clone(),
        held_revision: text(held.map(|revision_id| revision_id.revision)),
        applied_revision: text(report.apply.running()),
        apply_error,
        applied_endpoints: text(report.endpoints.applied),
        tries: report.tries.is_some(),
        leader: view.leadership.leader.as_ref() == Some(&report.id),
        ..v1::NodePart::default()
    }
}
