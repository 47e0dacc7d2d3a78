//! Questions over all load balancers: this node's own part of an answer, and the answers that it puts together out of
//! everybody's parts.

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

/// A page without rows.
const NO_ROWS: &str = "# pxname,svname,type\n";

/// Answers questions with what this agent knows and what its peers tell.
#[derive(Clone)]
pub(crate) struct QueryApi {
    pub(crate) fleet: Fleet,
    pub(crate) local: LocalNode,
    pub(crate) status: StatusSource,
    pub(crate) monitor: SharedMonitor,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) guarded: Guarded,
    /// Where expressions are evaluated.
    pub(crate) turns: Permits,
}

#[async_trait]
impl Questions for QueryApi {
    async fn check(&self, check: Check, terms: Terms, caller: &Caller) -> Answer {
        let asked = match check {
            // What everybody has applied is in the view, and need not be asked for.
            Check::Converged(_) => self.as_seen(),
            Check::Health(_) => self.judged(caller),
            _ => self.ask(&check.wanted(Timestamp::now()), terms).await,
        };
        check.answer(&asked, terms.allow_missing)
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "each expression has a budget, and permits limit concurrency"
    )]
    async fn evaluate(
        &self,
        expression: Expression,
        terms: Terms,
        caller: &Identity,
    ) -> Result<Evaluation, Failure> {
        let asked = self.ask(&expression.wanted(), terms).await;
        let turn = self.turns.take(caller).await?;
        let evaluated = tokio::task::spawn_blocking(move || {
            // Whoever asked may be gone, and it takes what it takes.
            let _turn = turn;
            expression.answer(&asked, terms.allow_missing)
        });
        evaluated
            .await
            .map_err(|error| Failure::Internal(error.to_string()))
    }

    async fn part(&self, wanted: Wanted) -> Result<Part, Failure> {
        self.own_part(&wanted).await.map_err(Failure::Internal)
    }
}

#[async_trait]
impl NodeStatistics for QueryApi {
    async fn query(
        &self,
        node: &NodeId,
        wanted: &Wanted,
        timeout: Duration,
    ) -> Result<Part, NoPart> {
        let view = self.fleet.view();
        let member = view.member(node);
        let member = member.ok_or_else(|| NoPart::silent("the node is no longer a member".to_owned()))?;
        self.part_of(member, wanted, timeout).await
    }

    fn baseline(&self) -> Baseline {
        occupy(|| self.monitor.lock().baseline())
    }
}

impl QueryApi {
    /// Asks all known nodes for their part, this one included, all at once.
    pub(crate) async fn ask(&self, wanted: &Wanted, terms: Terms) -> Asked {
        let view = self.fleet.view();
        let known = || known(&view, wanted.problems);
        let parts = known().map(|member| self.part_of(member, wanted, terms.node_timeout));
        let mut asked = beginning(&view);
        for (member, part) in known().zip(join_all(parts).await) {
            match part {
                Ok(part) => asked.parts.push(part),
                Err(none) => asked.missing.push(missing(&member.report.id, none.words)),
            }
        }
        asked.no_older_than(terms.max_age)
    }

    /// What this node judges of all that it has heard, as its own part.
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

    /// Everybody's facts as gossip tells them, without asking anyone.
    fn as_seen(&self) -> Asked {
        let view = self.fleet.view();
        let mut asked = beginning(&view);
        for member in known(&view, false) {
            match &member.liveness {
                Liveness::Dead { reason } => {
                    asked.missing.push(missing(&member.report.id, dead(reason)));
                }
                Liveness::Live | Liveness::Suspect { .. } => asked.parts.push(Part {
                    message: facts(&view, member),
                    ..Part::default()
                }),
            }
        }
        asked
    }

    async fn part_of(
        &self,
        member: &Member,
        wanted: &Wanted,
        timeout: Duration,
    ) -> Result<Part, NoPart> {
        if let Liveness::Dead { reason } = &member.liveness {
            return Err(NoPart::silent(dead(reason)));
        }
        let began = Instant::now();
        let id = &member.report.id;
        let part = async {
            if member.is_self {
                return self.own_part(wanted).await.map_err(NoPart::answered);
            }
            let forward = Peer::to(&self.fleet.cluster, id);
            let forward = forward.map_err(|error| NoPart::silent(error.to_string()))?;
            let part = forward.part(wanted, timeout).await?;
            if part.message.node_id != id.to_string() {
                let words = format!("node {} responded instead", part.message.node_id);
                return Err(NoPart::silent(words));
            }
            Ok(part)
        };
        let part = tokio::time::timeout(timeout, part).await;
        part.map_err(|_| {
            let waited = began.elapsed().as_millis();
            NoPart::silent(format!("timed out after {waited} ms"))
        })?
    }

    /// What this node contributes, or why it cannot.
    async fn own_part(&self, wanted: &Wanted) -> Result<Part, String> {
        let view = self.fleet.view();
        let own = view.own().ok_or("this node is still starting")?;
        let seen = self.local.last_seen.borrow().clone();
        let figures = match wanted.figures {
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
            let old = seen.old_processes.iter();
            old.map(|old| u64::from(old.connections)).sum()
        };
        let baseline =
            (wanted.baseline).then(|| occupy(|| self.monitor.lock().baseline().to_json()));
        let facts = v1::NodePart {
            baseline: baseline.unwrap_or_default(),
            drained: self
                .fleet
                .overrides
                .holding()
                .nodes
                .contains_key(&own.report.id),
            old_processes: u32::try_from(seen.old_processes.len()).unwrap_or(u32::MAX),
            old_connections: figures
                .as_ref()
                .map_or_else(old_connections, NodeFigures::old_connections),
            ..facts(&view, own)
        };
        // The figures are known already.
        let others = Wanted {
            figures: false,
            ..wanted.clone()
        };
        let (statistics, info) = self.statistics(&others).await?;
        let certificates = match wanted.certificates_until {
            Some(_) => self.certificate_ends(&own.report.id).await?,
            None => Vec::new(),
        };
        Ok(wanted.part(&Reading {
            facts,
            statistics,
            info,
            certificates,
            problems: (wanted.problems).then(|| self.problems()),
            figures: figures.map(|figures| figures.all),
            age: Duration::ZERO,
        }))
    }

    async fn statistics(&self, wanted: &Wanted) -> Result<(Statistics, ProcessInfo), String> {
        let mask = wanted
            .kinds()
            .into_iter()
            .map(hafleet_query::RowKind::mask)
            .sum();
        let needs_info = wanted.needs_info();
        let garbled = |error| format!("cannot parse HAProxy's statistics: {error}");
        if mask == 0 && !needs_info {
            let page = Statistics::parse(NO_ROWS).map_err(garbled)?;
            return Ok((page, ProcessInfo::default()));
        }
        let words = self.local.renderer.inspector.words(mask, needs_info).await;
        let words = words.map_err(|error| with_causes(&error))?;
        let words = words.ok_or("HAProxy is not running")?;
        let page = if mask == 0 { NO_ROWS } else { &words.stat };
        let page = Statistics::parse(page).map_err(garbled)?;
        Ok((page, ProcessInfo::parse(&words.info)))
    }

    /// What this node lacks of what keeps a fleet safe.
    fn problems(&self) -> Vec<Problem> {
        let revoked = self.credentials.revocations();
        let (cluster, documents) = (&self.fleet.cluster, &self.local.renderer);
        occupy(|| self.guarded.problems(cluster, documents, &revoked))
    }

    /// The certificates that this node's HAProxy shows, and the agent's.
    async fn certificate_ends(&self, id: &NodeId) -> Result<Vec<v1::CertificateEnd>, String> {
        let moment = |at: Timestamp| timestamp(at.as_millisecond());
        let served = served(&self.local.renderer).await?.into_iter();
        let served = served.map(|certificate| v1::CertificateEnd {
            not_after: certificate.not_after.map(moment),
            not_before: certificate.not_before.map(moment),
            name: certificate.name,
        });
        let mut ends: Vec<_> = served.collect();
        let own = self.credentials.facts();
        // It renews itself for as long as the issuer lasts. Only where that has failed its own end counts.
        let is_renewed = Timestamp::now() < own.renewable_from();
        let issuer = self.status.issuer().filter(|_| is_renewed);
        let (begin, end) = issuer.map_or((own.not_before, own.not_after), |issuer| {
            (issuer.not_before, issuer.not_after)
        });
        ends.push(v1::CertificateEnd {
            name: format!("of node {id}"),
            not_after: Some(moment(end)),
            not_before: Some(moment(begin)),
        });
        Ok(ends)
    }
}

/// All load balancers but those that are gone and that the fleet has removed. Witnesses balance nothing, and are among them
/// only where every agent is asked for.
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

/// Nobody has answered yet; what the newest revisions are, and which nodes are only known by their address.
fn beginning(view: &View) -> Asked {
    let newest = |kind| {
        let live = view.live();
        let held = live.filter_map(|member| member.report.held.get(&kind));
        let newest = held.map(|stamp| stamp.revision).max();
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

/// What a member says of itself.
fn facts(view: &View, member: &Member) -> v1::NodePart {
    let report = &member.report;
    let text = |revision: Option<hafleet_model::Revision>| {
        revision
            .map(|revision| revision.to_string())
            .unwrap_or_default()
    };
    let held = report.held.get(&DocumentKind::Spec);
    let apply_error = match (&report.own_configuration, &report.apply) {
        (Some(own), _) if report.tries.is_some() => own.error.clone().unwrap_or_default(),
        (Some(own), _) => format!("it runs a configuration of its own, set by {}", own.author),
        (
            None,
            ApplyState::Failed {
                revision, error, ..
            },
        ) => format!("it could not be brought to {revision}: {error}"),
        (None, ApplyState::Waiting | ApplyState::Applying { .. } | ApplyState::Applied { .. }) => {
            report.endpoints.error.clone().unwrap_or_default()
        }
    };
    v1::NodePart {
        node_id: report.id.to_string(),
        zone: report.zone.clone().unwrap_or_default(),
        address: report.data_address.to_string(),
        agent_version: report.version.clone(),
        held_revision: text(held.map(|stamp| stamp.revision)),
        applied_revision: text(report.apply.running()),
        apply_error,
        applied_endpoints: text(report.endpoints.applied),
        tries: report.tries.is_some(),
        leader: view.leadership.leader.as_ref() == Some(&report.id),
        ..v1::NodePart::default()
    }
}
