//! The leader task that runs the discovery sources in an [`Engine`] and writes their results to the endpoints document.
//!
//! Only the leader runs sources. A new leader starts from the existing document, and keeps the servers of each source
//! until that source responds. An implausible removal of servers is *deferred*, and a user can then approve it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::OptionFuture;
use hafleet_api::call::WriteIntent;
use hafleet_api::v1;
use hafleet_cluster::View;
use hafleet_dataplane::agent_ports;
use hafleet_discovery::{Engine, Evaluation, SourceFactory};
use hafleet_haproxy::elb::instances::{InvalidInstance, invalid_instances};
use hafleet_model::report::NodeCondition;
use hafleet_model::secrets::CertificateName;
use hafleet_model::spec::LoadedSpec;
use hafleet_model::{AgentPorts, Digest, Document, DocumentKind, Endpoints, Header, NodeId, Term};
use hafleet_state::{
    Fleet, LeaderTask, Outcome, Schedule, SupersededSpec, now_ms, revert_services_missing_certs,
    superseded_specs, wait_until, watch_for,
};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::checks::{CheckCache, CheckReader};
use super::requests::{Approval, ApprovalError, DiscoveryHandle, DiscoveryRequest};
use super::status::{address_conditions, list_response, source_conditions};
use super::term_state::{TermState, inaccessible_sources};
use crate::certificates::writer::{CertificateChange, CertificateWriter};
use crate::conditions::ConditionReporter;
use crate::fitness::Fitness;
use crate::fitness::resources::ResourceKind;

/// A response from a source wakes the task, so the timer is only a fallback. A failed write is retried quickly.
pub const SCHEDULE: Schedule = Schedule::every_ms(5_000).backoff_ms(500, 10_000);

const CONDITIONS: &[NodeCondition] = &[
    NodeCondition::SourcesFailing,
    NodeCondition::RemovalsDeferred,
    NodeCondition::ServersRejected,
    NodeCondition::LoopbackServers,
];

pub struct DiscoveryController {
    fleet: Fleet,
    /// Tracks the sources that this node cannot access. Such a fault may cause a transfer of leadership.
    fitness: Fitness,
    certificate_writer: CertificateWriter,
    handle: DiscoveryHandle,
    source_factory: Arc<dyn SourceFactory>,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    endpoints: watch::Receiver<Option<Arc<Document>>>,
    /// The overrides hold a rollout's candidate spec. The engine also runs the candidate's sources.
    overrides: watch::Receiver<Option<Arc<Document>>>,
    proposals: watch::Receiver<Vec<Arc<LoadedSpec>>>,
    checks: CheckCache,
    /// The membership when this task last ran.
    membership: Option<MembershipSnapshot>,
    term_state: Option<TermState>,
    conditions: ConditionReporter,
}

/// A user's approval of deferred server removals. The user gets the reply once the endpoints have been written.
struct UnwrittenApproval {
    removed: Vec<String>,
    reply: oneshot::Sender<Result<Approval, ApprovalError>>,
}

impl DiscoveryController {
    pub fn new(
        certificate_writer: CertificateWriter,
        handle: DiscoveryHandle,
        fitness: Fitness,
        source_factory: Arc<dyn SourceFactory>,
        check_reader: Arc<dyn CheckReader>,
    ) -> Self {
        let cluster = &certificate_writer.fleet.cluster;
        Self {
            handle,
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            endpoints: cluster.document(DocumentKind::Endpoints),
            overrides: cluster.document(DocumentKind::Overrides),
            proposals: certificate_writer.fleet.proposals.watch_specs(),
            checks: CheckCache::new(check_reader),
            membership: None,
            term_state: None,
            conditions: ConditionReporter::new(cluster, CONDITIONS),
            fleet: certificate_writer.fleet.clone(),
            fitness,
            certificate_writer,
            source_factory,
        }
    }

    /// Creates the engine for `term` if necessary, and configures it with the current spec.
    fn prepare(&mut self, term: Term) -> Result<(), String> {
        if self
            .term_state
            .as_ref()
            .is_none_or(|term_state| term_state.term != term)
        {
            self.term_state = Some(TermState::new(
                &self.fleet,
                term,
                Arc::clone(&self.source_factory),
            ));
        }
        // A proposal is withdrawn after it has been stored. Reading it first ensures that its sources keep running.
        let proposed = self.proposals.borrow_and_update().clone();
        let candidate = self.fleet.rollout().map(|(_, text)| text);
        let document = self.spec.borrow_and_update().clone();
        let (Some(term_state), Some(document)) = (&mut self.term_state, document) else {
            return Ok(());
        };
        term_state.configure(&document, candidate, proposed, &self.fleet)
    }

    /// Handles the queued requests. Returns the approvals whose replies must wait for the endpoints to be written, and
    /// the user who made the last of those approvals.
    fn handle_requests(&mut self) -> (Vec<UnwrittenApproval>, Option<String>) {
        let (mut approvals, mut approver) = (Vec::new(), None);
        let Some(term_state) = &mut self.term_state else {
            return (approvals, approver);
        };
        for request in self.handle.take_requests() {
            match request {
                // A node reports the containers of its Docker engine.
                DiscoveryRequest::Publish { node, result } => {
                    term_state.engine.publish(node, result);
                }
                // A user approves the deferred removals of a backend.
                DiscoveryRequest::Confirm {
                    backend,
                    expected,
                    author,
                    reply,
                } => match term_state.confirm(&backend, &expected) {
                    Ok(removed) => {
                        tracing::info!(backend, author, gone = ?removed, "server removals approved");
                        approvals.push(UnwrittenApproval { removed, reply });
                        approver = Some(author);
                    }
                    Err(error) => drop(reply.send(Err(error))),
                },
            }
        }
        (approvals, approver)
    }

    /// Writes the endpoints, and returns the header of their newest revision.
    ///
    /// A source can also discover services with TLS certificates. Those certificates are stored first, with this
    /// controller as their author. `endpoints_author` applies only to the endpoints, because it may be a user who has
    /// merely approved server removals.
    async fn write_endpoints(&mut self, endpoints_author: &str) -> Result<Option<Header>, String> {
        let writer = &self.certificate_writer.clone();
        let certificates_author = &self.author();
        let controller = &tokio::sync::Mutex::new(self);
        // `rewrite` runs the closure again after a concurrent write. Each run overwrites `certificate_error`, so only
        // the last run's error is reported.
        let certificate_error = &Mutex::new(None);
        let written = writer.fleet.endpoints.rewrite(endpoints_author, |newest| {
            async move {
                let current = &newest.readable.endpoints;
                let evaluation = controller.lock().await.evaluate_sources(current).await?;
                let stored = store_certificates(writer, certificates_author, &evaluation).await;
                let desired = match &stored {
                    Ok(()) => evaluation.endpoints,
                    // Do not publish services that refer to a certificate that the nodes lack.
                    Err(CertificateStoreError { missing, .. }) => {
                        revert_services_missing_certs(evaluation.endpoints, missing, current)
                    }
                };
                *certificate_error.lock() = stored.err().map(|error| error.message);
                // An unreadable or forked document is replaced even if nothing has changed.
                let needs_write =
                    newest.error.is_some() || newest.is_merged || !current.is_equivalent(&desired);
                needs_write.then_some(desired)
            }
        });
        let written = Box::pin(written).await?;
        // Report a failure to store a certificate, even though the endpoints were written.
        if let Some(error) = certificate_error.lock().take() {
            return Err(error);
        }
        let stored_header = || Some(writer.fleet.endpoints.document()?.header().clone());
        Ok(written.or_else(stored_header))
    }

    /// Computes the next endpoints from `current`, and publishes the status of the sources.
    async fn evaluate_sources(&mut self, current: &Endpoints) -> Option<Evaluation> {
        let term_state = self.term_state.as_mut()?;
        if let Some(MembershipSnapshot {
            members, agents, ..
        }) = &self.membership
        {
            term_state.forget_former_members(current, members);
            term_state.engine.set_agents(agents.clone());
        }
        let engine = &mut term_state.engine;
        engine.set_quorum(self.fleet.view().has_quorum());
        let awaited = engine.evaluation().awaited_checks.clone();
        engine.set_checks(self.checks.get(awaited).await);
        let mut evaluation = engine.evaluate(current, now_ms()).clone();
        // The evaluation may depend on further health checks. Fetch those now, rather than write a provisional result.
        if !self.checks.covers(&evaluation.awaited_checks) {
            engine.set_checks(self.checks.get(evaluation.awaited_checks).await);
            evaluation = engine.evaluate(&evaluation.endpoints, now_ms()).clone();
        }
        self.publish_status();
        Some(evaluation)
    }

    fn publish_status(&mut self) {
        let status = self
            .term_state
            .as_ref()
            .map(|term_state| term_state.engine.status());
        let status = status.unwrap_or_default();
        self.fitness
            .set_inaccessible(ResourceKind::Source, inaccessible_sources(&status));
        let mut conditions = source_conditions(&status);
        conditions.extend(address_conditions(&status, &self.invalid_elb_instances()));
        self.conditions.update(&conditions);
        let sources = list_response(status);
        self.handle.set_status(Some(v1::ListSourcesResponse {
            leader: self.fleet.node.to_string(),
            ..sources
        }));
    }

    /// Returns the instances registered through the ELB API whose address is unknown or forbidden.
    fn invalid_elb_instances(&self) -> Vec<InvalidInstance> {
        let Some(spec) = self.fleet.specs.newest() else {
            return Vec::new();
        };
        let address_context = self.certificate_writer.renderer.resolver.known();
        invalid_instances(
            &spec.spec,
            &self.fleet.endpoints.newest().readable.endpoints,
            &address_context,
        )
    }

    fn author(&self) -> String {
        format!("{} (discovery)", self.fleet.node)
    }
}

impl LeaderTask for DiscoveryController {
    const NAME: &'static str = "discovery";

    async fn changed(&mut self) {
        let engine = self
            .term_state
            .as_ref()
            .map(|term_state| &term_state.engine);
        let engine_changed = OptionFuture::from(engine.map(Engine::changed));
        let awaits_checks =
            engine.is_some_and(|engine| !engine.evaluation().awaited_checks.is_empty());
        let membership = &self.membership;
        let term_state = self.term_state.as_ref();
        let membership_changed = |view: &Arc<View>| {
            Some(MembershipSnapshot::from_view(view)) != *membership
                || term_state.is_some_and(|state| state.running_specs.can_release(view))
        };
        tokio::select! {
            Some(()) = engine_changed => {}
            () = watch_for(&mut self.view, membership_changed) => {}
            () = self.handle.notified() => {}
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.endpoints.changed() => {}
            Ok(()) = self.overrides.changed() => {}
            Ok(()) = self.proposals.changed() => {}
            () = wait_until(awaits_checks.then(|| self.checks.expires_at())) => {}
            else => std::future::pending().await,
        }
    }

    fn observe(&mut self, view: &View) {
        self.endpoints.mark_unchanged();
        self.overrides.mark_unchanged();
        self.proposals.mark_unchanged();
        self.membership = Some(MembershipSnapshot::from_view(view));
    }

    async fn lead(&mut self, term: Term, _: &View) -> Outcome {
        if let Err(error) = self.prepare(term) {
            return Outcome::Failed(error);
        }
        let (approvals, approver) = self.handle_requests();
        if self
            .term_state
            .as_ref()
            .is_none_or(|term_state| term_state.spec.is_none())
        {
            self.publish_status();
            return Outcome::Idle("the fleet has no spec yet");
        }
        let author = approver.unwrap_or_else(|| self.author());
        let result = self.write_endpoints(&author).await;
        if let Some(term_state) = &self.term_state {
            let errors = term_state.engine.evaluation().errors.clone();
            self.fleet.proposals.finish_round(errors);
        }
        for UnwrittenApproval { removed, reply } in approvals {
            // The user may have stopped waiting.
            let _ = reply.send(match &result {
                Ok(header) => Ok(Approval {
                    removed,
                    header: header.clone(),
                }),
                Err(error) => Err(ApprovalError::WriteFailed(error.clone())),
            });
        }
        match result {
            Ok(_) => Outcome::Done,
            Err(error) => Outcome::Failed(error),
        }
    }

    fn step_down(&mut self) {
        self.term_state = None;
        self.fleet.proposals.finish_round(BTreeMap::new());
        self.fitness
            .set_inaccessible(ResourceKind::Source, BTreeMap::new());
        self.conditions.update(&BTreeMap::new());
        self.handle.close();
    }
}

/// The part of the cluster view that affects discovery.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MembershipSnapshot {
    members: BTreeSet<NodeId>,
    /// The ports on which the members' agents listen.
    agents: AgentPorts,
    superseded_specs: BTreeSet<SupersededSpec>,
    /// Changes when this node receives endpoints from a losing fork, which the leader must merge.
    endpoint_conflicts: Option<Digest>,
}

impl MembershipSnapshot {
    fn from_view(view: &View) -> Self {
        let members = view.members.iter().map(|member| member.report.id.clone());
        let conflicts = view.local_member().map(|member| &member.conflict_digests);
        Self {
            members: members.collect(),
            agents: agent_ports(view),
            superseded_specs: superseded_specs(view),
            endpoint_conflicts: conflicts
                .and_then(|digests| digests.get(&DocumentKind::Endpoints).copied()),
        }
    }
}

struct CertificateStoreError {
    /// The certificates that could not be stored.
    missing: BTreeSet<CertificateName>,
    message: String,
}

/// Stores the new or changed certificates of discovered services in the fleet's secrets.
async fn store_certificates(
    writer: &CertificateWriter,
    author: &str,
    evaluation: &Evaluation,
) -> Result<(), CertificateStoreError> {
    if evaluation.certificates.is_empty() {
        return Ok(());
    }
    let secrets = writer.fleet.secrets.decrypt_newest().unwrap_or_default();
    let (mut missing, mut reasons) = (BTreeSet::new(), Vec::new());
    for (name, pem) in &evaluation.certificates {
        if secrets.get(name) == Some(pem) {
            continue;
        }
        let change = CertificateChange::Put {
            pem: pem.clone(),
            allow_expired: false,
        };
        let (comment, force) = (String::new(), false);
        let intent = WriteIntent::new(author.to_owned(), comment, force);
        if let Err(failure) = writer.write(name, &change, &intent).await {
            reasons.push(format!("certificate {name}: {failure}"));
            missing.insert(name.clone());
        }
    }
    match missing.is_empty() {
        true => Ok(()),
        false => Err(CertificateStoreError {
            missing,
            message: reasons.join("; "),
        }),
    }
}
