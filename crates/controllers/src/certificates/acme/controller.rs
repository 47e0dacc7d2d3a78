//! The leader's control loop for ACME certificates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Cluster, View};
use hafleet_dns::ZoneLookup;
use hafleet_dns::challenge::ChallengeOwner;
use hafleet_identity::Credentials;
use hafleet_kit::block_in_place;
use hafleet_model::report::NodeCondition;
use hafleet_model::secrets::CertificateName;
use hafleet_model::spec::{CertificateOrder, LoadedSpec};
use hafleet_model::{Document, DocumentKind, RevisionId, Spec, Term, with_causes};
use hafleet_state::{LeaderTask, Outcome, Schedule, watch_for};
use jiff::Timestamp;
use tokio::sync::watch;

use super::progress::OrderProblem;
use super::requests::{AcmeHandle, RenewError, RenewRequest};
use super::status::order_statuses;
use super::store::stored_certificates;
use super::term_state::TermState;
use super::zones::ChallengeZones;
use crate::certificates::writer::CertificateWriter;
use crate::conditions::{ConditionReporter, with_reasons};

/// Changes wake the loop immediately. The interval only serves to start renewals and retries that have become due.
pub const SCHEDULE: Schedule = Schedule::every_ms(20_000).backoff_ms(1_000, 60_000);

const CONDITIONS: &[NodeCondition] = &[NodeCondition::Uncertified, NodeCondition::Unrenewed];

/// The delay before a failed confirmation of the term is repeated.
const CONFIRM_RETRY: Duration = Duration::from_millis(500);

/// The leader task that orders, renews and stores the certificates of the spec.
pub struct AcmeController {
    /// The author of the revisions that store certificates.
    pub(super) author: String,
    cluster: Cluster,
    pub(super) writer: CertificateWriter,
    handle: AcmeHandle,
    zones: Arc<dyn ZoneLookup>,
    owner: ChallengeOwner,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    /// Whether there was a quorum in the last round.
    had_quorum: bool,
    /// The last term of this node that a quorum confirmed.
    confirmed: Option<Term>,
    term_state: Option<TermState>,
    conditions: ConditionReporter,
}

impl AcmeController {
    /// Creates the controller, which publishes DNS-01 challenges through `zones`.
    pub fn new(
        writer: CertificateWriter,
        handle: AcmeHandle,
        credentials: &Credentials,
        zones: Arc<dyn ZoneLookup>,
    ) -> Self {
        let cluster = writer.fleet.cluster.clone();
        Self {
            author: credentials.identity().principal.to_string(),
            handle,
            zones,
            owner: ChallengeOwner {
                fleet: writer.fleet.name.clone(),
                ca_fingerprints: credentials.root_ca_fingerprints(),
            },
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            secrets: cluster.document(DocumentKind::Secrets),
            had_quorum: false,
            confirmed: None,
            term_state: None,
            conditions: ConditionReporter::new(&cluster, CONDITIONS),
            cluster,
            writer,
        }
    }

    async fn run_round(
        &mut self,
        state: &mut TermState,
        loaded: &LoadedSpec,
        spec_id: RevisionId,
    ) -> Outcome {
        let orders = &loaded.spec.certificates;
        let now = Timestamp::now();
        let secrets = match self.writer.fleet.secrets.decrypt_newest() {
            Ok(secrets) => secrets,
            Err(error) => return Outcome::Failed(with_causes(&error)),
        };
        let secrets_id = self
            .secrets
            .borrow()
            .as_ref()
            .map(|document| document.revision_id());
        if state.stored_revisions != Some((secrets_id, spec_id)) {
            state.stored = block_in_place(|| stored_certificates(orders, &secrets));
            state.stored_revisions = Some((secrets_id, spec_id));
        }
        state.collect_results(now);
        for request in self.handle.take_requests() {
            self.handle_request(state, orders, request).await;
        }
        if secrets.acme().is_none() && !orders.is_empty() {
            // The write triggers the next round.
            return self.create_account().await;
        }
        state.start_due_tasks(loaded, &secrets, &self.cluster, now);
        let stored = match state.should_store(now) {
            true => self.store_results(state).await,
            false => Ok(()),
        };
        self.handle
            .set_status(Some(order_statuses(orders, state, secrets.acme(), now)));
        self.report_conditions(state, loaded, now);
        match stored {
            Err(error) => Outcome::Failed(format!("cannot store a certificate yet: {error}")),
            Ok(()) if orders.is_empty() => Outcome::Idle("the spec orders no certificates"),
            Ok(()) => Outcome::Done,
        }
    }

    /// Handles a user's request for an immediate renewal.
    async fn handle_request(
        &self,
        state: &mut TermState,
        orders: &[CertificateOrder],
        request: RenewRequest,
    ) {
        let RenewRequest {
            names,
            revoke,
            author,
            reply,
        } = request;
        let is_ordered = |name: &&String| orders.iter().any(|order| order.name() == **name);
        let result = match names.iter().find(|name| !is_ordered(name)) {
            Some(unknown) => Err(RenewError::UnknownCertificate(unknown.clone())),
            // Store the request before the order starts, or the stored flag could trigger a second order for it.
            None => self.store_renewal_request(&names, revoke, author).await,
        };
        if result.is_ok() {
            for name in names
                .iter()
                .filter_map(|name| CertificateName::new(name).ok())
            {
                state.ca_cache.clear_pause(name.as_str());
                state.progress.entry(name).or_default().request_renewal();
            }
        }
        // The caller may have stopped waiting.
        drop(reply.send(result));
    }

    /// Reports overdue renewals, and missing certificates that the spec references, as conditions of this node.
    fn report_conditions(&mut self, state: &TermState, loaded: &LoadedSpec, now: Timestamp) {
        let (mut missing, mut overdue) = (Vec::new(), Vec::new());
        for (name, progress) in &state.progress {
            let reason = progress.last_error.as_deref().unwrap_or_default();
            let entry = (name.as_str(), reason);
            match progress.problem(state.stored.get(name), now) {
                Some(OrderProblem::Missing) if is_referenced(&loaded.spec, name) => {
                    missing.push(entry);
                }
                Some(OrderProblem::Overdue) => overdue.push(entry),
                Some(OrderProblem::Missing) | None => {}
            }
        }
        self.conditions.update(&with_reasons([
            (NodeCondition::Uncertified, &missing[..]),
            (NodeCondition::Unrenewed, &overdue[..]),
        ]));
    }
}

/// Returns whether a bind, a raw section or the template of `spec` references the certificate.
fn is_referenced(spec: &Spec, name: &CertificateName) -> bool {
    let binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
    let tls = binds.filter_map(|bind| bind.tls.as_ref());
    let mut references = tls.flat_map(|tls| &tls.certificates);
    let raw = spec.frontends.iter().flat_map(|frontend| &frontend.raw);
    let global_texts = [&spec.raw, &spec.template, &spec.haproxy_cfg];
    let mut texts = raw.chain(global_texts.into_iter().flatten());
    references.any(|reference| reference == name.as_str())
        || texts.any(|text| text.contains(name.as_str()))
}

impl LeaderTask for AcmeController {
    const NAME: &'static str = "certificates";

    async fn changed(&mut self) {
        let had_quorum = self.had_quorum;
        let task_finished = async {
            let Some(state) = &mut self.term_state else {
                return std::future::pending().await;
            };
            match state.running.join_next().await {
                // A panic in a task terminates the agent, so join errors need no handling.
                Some(Ok(result)) => state.finished.push(result),
                Some(Err(_)) | None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = watch_for(&mut self.view, |view| view.has_quorum() != had_quorum) => {}
            () = task_finished => {}
            () = self.handle.notified() => {}
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.secrets.changed() => {}
            else => std::future::pending().await,
        }
    }

    fn observe(&mut self, view: &View) {
        self.secrets.mark_unchanged();
        self.spec.mark_unchanged();
        self.had_quorum = view.has_quorum();
    }

    fn step_down_reason(&self, view: &View) -> Option<&'static str> {
        (!view.has_quorum()).then_some("no quorum to store certificates")
    }

    async fn lead(&mut self, term: Term, _: &View) -> Outcome {
        let Some(document) = self.writer.fleet.specs.document() else {
            self.step_down();
            return Outcome::Idle("the fleet has no spec");
        };
        let loaded = match self.writer.fleet.specs.read(&document) {
            Ok(loaded) => loaded,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let state = self.term_state.take().filter(|state| state.term == term);
        // The first round of a term deletes the challenge records of earlier leaders (invariant I21).
        let needs_quorum = !loaded.spec.certificates.is_empty();
        if needs_quorum && self.confirmed != Some(term) {
            if !self.cluster.confirm_term(term).await {
                return Outcome::defer(CONFIRM_RETRY, "a quorum has not confirmed the term yet");
            }
            self.confirmed = Some(term);
        }
        let mut state = state.unwrap_or_else(|| {
            let zones = ChallengeZones::new(Arc::clone(&self.zones), self.owner.clone());
            TermState::new(term, zones)
        });
        let outcome = self
            .run_round(&mut state, &loaded, document.revision_id())
            .await;
        self.term_state = Some(state);
        outcome
    }

    fn step_down(&mut self) {
        self.term_state = None;
        self.conditions.update(&BTreeMap::new());
        self.handle.close();
    }
}
