//! The leader's control loop for ACME certificates.
//!
//! Each iteration of the loop is a *round*. A round asks the ACME scheduler what is due, starts background tasks such
//! as certificate orders, and stores the results of finished tasks in the secrets.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_acme::with_candidate;
use hafleet_cluster::{Cluster, View};
use hafleet_dns::ZoneLookup;
use hafleet_dns::challenge::ChallengeOwner;
use hafleet_identity::Credentials;
use hafleet_kit::block_in_place;
use hafleet_model::report::NodeCondition;
use hafleet_model::secrets::CertificateName;
use hafleet_model::spec::Challenge;
use hafleet_model::{Digest, Document, DocumentKind, Secrets, Spec, Term, with_causes};
use hafleet_state::{LeaderTask, Outcome, Schedule, watch_for};
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::Instant;

use super::requests::{AcmeHandle, RenewError, RenewRequest};
use super::status::Statuses;
use super::term_state::{SpecId, TermState};
use super::zones::ChallengeZones;
use crate::certificates::writer::CertificateWriter;
use crate::conditions::ConditionReporter;

/// The loop's default interval and error backoff. A change to a document wakes the loop immediately, so the interval is
/// needed only to notice renewals that have become due.
pub const SCHEDULE: Schedule = Schedule::every_ms(20_000).backoff_ms(1_000, 60_000);
/// The interval between rounds while a certificate is due, so that checks and retries start on time.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// The problems that this controller can report in the node's status.
const CONDITIONS: &[NodeCondition] = &[
    NodeCondition::CertificatesNotIssued,
    NodeCondition::RenewalsFailing,
];

/// The retry delay if a quorum has not confirmed this leader's term.
const CONFIRM_RETRY: Duration = Duration::from_millis(500);

/// The leader task that orders, renews and stores the certificates of the spec.
pub struct AcmeController {
    /// The author of the revisions that store certificates.
    pub(super) author: String,
    cluster: Cluster,
    pub(super) writer: CertificateWriter,
    handle: AcmeHandle,
    zones: Arc<dyn ZoneLookup>,
    /// Identifies this fleet's challenge records in DNS.
    owner: ChallengeOwner,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    /// Watched because the overrides record a rollout's candidate, and whether the fleet is on hold after a restore.
    overrides: watch::Receiver<Option<Arc<Document>>>,
    had_quorum: bool,
    /// The scheduler and the running tasks. They are discarded when the term ends.
    term_state: Option<TermState>,
    /// The time of the next round while the scheduler has work. If `None`, the next round follows [`SCHEDULE`].
    next_round: Option<Instant>,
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
            overrides: cluster.document(DocumentKind::Overrides),
            had_quorum: false,
            term_state: None,
            next_round: None,
            conditions: ConditionReporter::new(&cluster, CONDITIONS),
            cluster,
            writer,
        }
    }

    async fn run_round(
        &mut self,
        state: &mut TermState,
        spec: &Spec,
        spec_id: SpecId,
        candidate_names: &BTreeSet<String>,
    ) -> Result<Outcome, String> {
        let mut secrets = self.sync_scheduler(state, spec, spec_id)?;
        state.collect_results(Timestamp::now());
        // Handling a request writes to the secrets, so the scheduler must be synchronized again afterwards.
        for request in self.handle.take_requests() {
            self.handle_request(state, spec, request).await;
            secrets = self.sync_scheduler(state, spec, spec_id)?;
        }
        if secrets.acme().is_none() && !spec.certificates.is_empty() {
            // Storing the new account changes the secrets, which triggers the next round.
            return Ok(self.create_account().await);
        }

        let now = Timestamp::now();
        // Tidy before any order starts, because an entry that adopts a remembered certificate needs no order.
        let mut store_result = self.tidy(state, spec, &secrets, candidate_names, now).await;
        secrets = self.sync_scheduler(state, spec, spec_id)?;
        if let Some(account) = secrets.acme() {
            state.start_tasks(spec, account, now);
        }
        if state.scheduler.is_write_due(now) || state.maintenance.is_write_due() {
            store_result = store_result.and(self.store_results(state, now).await);
            secrets = self.sync_scheduler(state, spec, spec_id)?;
        }

        let statuses = Statuses::new(spec, state, now);
        self.handle
            .set_status(Some(statuses.to_response(secrets.acme())));
        self.conditions.update(&statuses.conditions());
        // Return the write's error only now, so that the status is published even if the write failed.
        store_result.map_err(|error| format!("cannot store a certificate yet: {error}"))?;
        self.next_round = state
            .scheduler
            .has_work(now)
            .then(|| Instant::now() + BUSY_INTERVAL);
        Ok(match spec.certificates.is_empty() {
            true => Outcome::Idle("the spec orders no certificates"),
            false => Outcome::Done,
        })
    }

    /// Passes the spec and the newest secrets to the scheduler if either has changed, and returns those secrets.
    fn sync_scheduler(
        &self,
        state: &mut TermState,
        spec: &Spec,
        spec_id: SpecId,
    ) -> Result<Arc<Secrets>, String> {
        let store = &self.writer.fleet.secrets;
        let document = store.document();
        let secrets = match &document {
            Some(document) => store.read(document).map_err(|error| with_causes(&error))?,
            None => Arc::default(),
        };
        let revisions = Some((spec_id, document.map(|document| document.revision_id())));
        if state.synced != revisions {
            block_in_place(|| {
                state.scheduler.sync(spec, &secrets, Timestamp::now());
                state.remembered = state.remembered.updated(&secrets, &spec.certificates);
            });
            (state.synced, state.tidied_at) = (revisions, None);
        }
        Ok(secrets)
    }

    /// Handles a user's request for an immediate renewal.
    async fn handle_request(&self, state: &mut TermState, spec: &Spec, request: RenewRequest) {
        let entries = spec.certificates.iter();
        let entries: Vec<_> = entries
            .filter(|entry| {
                request
                    .name
                    .as_ref()
                    .is_none_or(|name| name == entry.name())
            })
            .collect();
        let result = match &request.name {
            Some(name) if entries.is_empty() => Err(RenewError::UnknownCertificate(name.clone())),
            // Store the request in the secrets before `expedite` starts the order. If the request were stored later,
            // the scheduler could see it as a second request, and place a second order.
            _ => {
                let stored =
                    self.store_renewal_request(&state.remembered, spec, &entries, &request);
                stored.await.map_err(RenewError::Store)
            }
        };
        if result.is_ok() {
            for name in entries
                .iter()
                .filter_map(|entry| CertificateName::new(entry.name()).ok())
            {
                state
                    .scheduler
                    .expedite(&name, request.revoke, Timestamp::now());
            }
        }
        // The caller may have stopped waiting.
        drop(request.reply.send(result));
    }
}

impl LeaderTask for AcmeController {
    const NAME: &'static str = "certificates";

    async fn changed(&mut self) {
        let (had_quorum, next_round) = (self.had_quorum, self.next_round);
        let round_due = async {
            match next_round {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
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
            () = round_due => {}
            () = self.handle.notified() => {}
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.secrets.changed() => {}
            Ok(()) = self.overrides.changed() => {}
            else => std::future::pending().await,
        }
    }

    fn observe(&mut self, view: &View) {
        self.secrets.mark_unchanged();
        self.overrides.mark_unchanged();
        self.spec.mark_unchanged();
        self.had_quorum = view.has_quorum();
        self.next_round = None;
    }

    fn step_down_reason(&self, view: &View) -> Option<&'static str> {
        (!view.has_quorum()).then_some("no quorum to store certificates")
    }

    async fn lead(&mut self, term: Term, _: &View) -> Outcome {
        let Some(document) = self.writer.fleet.specs.document() else {
            self.step_down();
            return Outcome::Idle("the fleet has no spec");
        };
        // A fleet that was restored from a backup is on hold, because the original fleet may still be running. The
        // restored fleet places no orders: it shares the original's ACME account, rate limits and challenge records.
        if self.writer.fleet.is_on_hold() {
            self.step_down();
            return Outcome::Idle("the fleet is on hold");
        }
        let loaded = match self.writer.fleet.specs.read(&document) {
            Ok(loaded) => loaded,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let candidate_text = self.writer.fleet.rollout().map(|(_, text)| text);
        let spec_id = (
            document.revision_id(),
            candidate_text
                .as_ref()
                .map(|text| Digest::of(text.as_bytes())),
        );
        let candidate =
            candidate_text.and_then(|text| self.writer.fleet.specs.read_text(&text).ok());
        let spec = match candidate {
            Some(candidate) => Cow::Owned(block_in_place(|| {
                with_candidate(&loaded.spec, &candidate.spec)
            })),
            None => Cow::Borrowed(&loaded.spec),
        };
        let candidate_entries = spec
            .certificates
            .iter()
            .skip(loaded.spec.certificates.len());
        let candidate_names = candidate_entries
            .filter(|entry| entry.challenge() == Challenge::Http)
            .flat_map(|entry| entry.names.iter().cloned())
            .collect();
        let state_of_term = self.term_state.take().filter(|state| state.term == term);
        // A new `TermState` deletes the challenge records of earlier leaders. A quorum must therefore confirm the term
        // first (invariant I21).
        let needs_confirmation = !spec.certificates.is_empty();
        if needs_confirmation && !self.cluster.confirm_term_once(term).await {
            self.term_state = state_of_term;
            return Outcome::defer(CONFIRM_RETRY, "a quorum has not confirmed the term yet");
        }
        let mut state = state_of_term.unwrap_or_else(|| {
            let zones = ChallengeZones::new(Arc::clone(&self.zones), self.owner.clone());
            TermState::new(term, &spec, zones, self.writer.clone())
        });
        let outcome = self
            .run_round(&mut state, &spec, spec_id, &candidate_names)
            .await;
        self.term_state = Some(state);
        outcome.unwrap_or_else(Outcome::Failed)
    }

    /// Stops all orders. This also happens on a leader that has no quorum or no spec, or if the fleet is on hold.
    fn step_down(&mut self) {
        self.term_state = None;
        self.conditions.update(&BTreeMap::new());
        self.handle.close();
    }
}
