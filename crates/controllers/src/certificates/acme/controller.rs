//! The loop that has certificates ordered and stored, while this node leads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Cluster, View};
use hafleet_dns::Zones;
use hafleet_dns::challenge::Owner;
use hafleet_identity::Credentials;
use hafleet_kit::occupy;
use hafleet_model::report::MachineTrouble;
use hafleet_model::secrets::CertificateName;
use hafleet_model::spec::{CertificateOrder, LoadedSpec};
use hafleet_model::{Document, DocumentKind, Spec, Stamp, Term, with_causes};
use hafleet_state::{LeaderTask, Outcome, Pace, watch_for};
use jiff::Timestamp;
use tokio::sync::watch;

use super::progress::Lack;
use super::requests::{AcmeHandle, Request, Unordered};
use super::status::list_of;
use super::store::present;
use super::term_state::TermState;
use super::zones::ChallengeZones;
use crate::certificates::writer::CertificateWriter;
use crate::conditions::{ConditionReporter, with_reasons};

/// Changes are seen as they come; the timer is for what is due.
pub const PACE: Pace = Pace::every_ms(20_000).backoff_ms(1_000, 60_000);

const CONDITIONS: &[MachineTrouble] = &[MachineTrouble::Uncertified, MachineTrouble::Unrenewed];

/// The delay before a failed confirmation of the term is repeated.
const CONFIRM_RETRY: Duration = Duration::from_millis(500);

/// Orders of certificates, as the leader's work.
pub struct AcmeController {
    /// In whose name certificates are stored.
    pub(super) author: String,
    cluster: Cluster,
    pub(super) writer: CertificateWriter,
    handle: AcmeHandle,
    zones: Arc<dyn Zones>,
    owner: Owner,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    /// Whether there was a quorum in the last round.
    had_majority: bool,
    /// The last term of this node that a quorum confirmed.
    confirmed: Option<Term>,
    lead: Option<TermState>,
    troubles: ConditionReporter,
}

impl AcmeController {
    /// Creates the controller, which publishes DNS-01 challenges through `zones`.
    pub fn new(
        writer: CertificateWriter,
        handle: AcmeHandle,
        credentials: &Credentials,
        zones: Arc<dyn Zones>,
    ) -> Self {
        let cluster = writer.fleet.cluster.clone();
        Self {
            author: credentials.identity().principal.to_string(),
            handle,
            zones,
            owner: Owner {
                fleet: writer.fleet.name.clone(),
                authorities: credentials.authority_marks(),
            },
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            secrets: cluster.document(DocumentKind::Secrets),
            had_majority: false,
            confirmed: None,
            lead: None,
            troubles: ConditionReporter::new(&cluster, CONDITIONS),
            cluster,
            writer,
        }
    }

    async fn work(&mut self, lead: &mut TermState, loaded: &LoadedSpec, spec: Stamp) -> Outcome {
        let orders = &loaded.spec.certificates;
        let now = Timestamp::now();
        let secrets = match self.writer.fleet.secrets.open() {
            Ok(secrets) => secrets,
            Err(error) => return Outcome::Failed(with_causes(&error)),
        };
        let stamp = self
            .secrets
            .borrow()
            .as_ref()
            .map(|document| document.stamp());
        if lead.present_of != Some((stamp, spec)) {
            lead.present = occupy(|| present(orders, &secrets));
            lead.present_of = Some((stamp, spec));
        }
        lead.take_ended(now);
        for request in self.handle.take() {
            self.serve(lead, orders, request).await;
        }
        if secrets.acme().is_none() && !orders.is_empty() {
            // The write wakes this loop up.
            return self.make_account().await;
        }
        lead.begin(loaded, &secrets, &self.cluster, now);
        let stored = match lead.is_to_store(now) {
            true => self.store(lead).await,
            false => Ok(()),
        };
        self.handle
            .show(Some(list_of(orders, lead, secrets.acme(), now)));
        self.tell(lead, loaded, now);
        match stored {
            Err(error) => Outcome::Failed(format!("cannot store a certificate yet: {error}")),
            Ok(()) if orders.is_empty() => Outcome::Inert("the spec orders no certificates"),
            Ok(()) => Outcome::Done,
        }
    }

    /// Does what somebody asked for.
    async fn serve(&self, lead: &mut TermState, orders: &[CertificateOrder], request: Request) {
        let Request {
            names,
            revokes,
            author,
            reply,
        } = request;
        let is_ordered = |name: &&String| orders.iter().any(|order| order.name() == **name);
        let answer = match names.iter().find(|name| !is_ordered(name)) {
            Some(unknown) => Err(Unordered::Unknown(unknown.clone())),
            // First of all, so that an order and what is written down of it are one wish, also when it fails.
            None => self.want(&names, revokes, author).await,
        };
        if answer.is_ok() {
            for name in names
                .iter()
                .filter_map(|name| CertificateName::new(name).ok())
            {
                lead.known.forget_pause(name.as_str());
                lead.progress.entry(name).or_default().ask();
            }
        }
        // Who does not wait any more does not hear of it.
        drop(reply.send(answer));
    }

    /// Tells everybody of certificates that do not come, as far as clients are to be shown them.
    fn tell(&mut self, lead: &TermState, loaded: &LoadedSpec, now: Timestamp) {
        let (mut missing, mut late) = (Vec::new(), Vec::new());
        for (name, progress) in &lead.progress {
            let words = progress.words.as_deref().unwrap_or_default();
            let told = (name.as_str(), words);
            match progress.lack(lead.present.get(name), now) {
                Some(Lack::Missing) if is_named(&loaded.spec, name) => missing.push(told),
                Some(Lack::Late) => late.push(told),
                Some(Lack::Missing) | None => {}
            }
        }
        self.troubles.tell(&with_reasons([
            (MachineTrouble::Uncertified, &missing[..]),
            (MachineTrouble::Unrenewed, &late[..]),
        ]));
    }
}

/// Whether a bind of `spec` names the certificate, or text in HAProxy's own words does.
fn is_named(spec: &Spec, name: &CertificateName) -> bool {
    let binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
    let tls = binds.filter_map(|bind| bind.tls.as_ref());
    let mut named = tls.flat_map(|tls| &tls.certificates);
    let raw = spec.frontends.iter().flat_map(|frontend| &frontend.raw);
    let whole = [&spec.raw, &spec.template, &spec.haproxy_cfg];
    let mut texts = raw.chain(whole.into_iter().flatten());
    named.any(|named| named == name.as_str()) || texts.any(|text| text.contains(name.as_str()))
}

impl LeaderTask for AcmeController {
    const NAME: &'static str = "certificates";

    async fn changed(&mut self) {
        let had_majority = self.had_majority;
        let ended = async {
            let Some(lead) = &mut self.lead else {
                return std::future::pending().await;
            };
            match lead.running.join_next().await {
                // One that has panicked takes the agent with it.
                Some(Ok(ended)) => lead.ended.push(ended),
                Some(Err(_)) | None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = watch_for(&mut self.view, |view| view.has_majority() != had_majority) => {}
            () = ended => {}
            () = self.handle.asked() => {}
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.secrets.changed() => {}
            else => std::future::pending().await,
        }
    }

    fn observe(&mut self, view: &View) {
        self.secrets.mark_unchanged();
        self.spec.mark_unchanged();
        self.had_majority = view.has_majority();
    }

    fn obstacle(&self, view: &View) -> Option<&'static str> {
        (!view.has_majority()).then_some("no quorum to store certificates")
    }

    async fn lead(&mut self, term: Term, _: &View) -> Outcome {
        let Some(document) = self.writer.fleet.specs.document() else {
            self.step_down();
            return Outcome::Inert("the fleet has no spec");
        };
        let loaded = match self.writer.fleet.specs.read(&document) {
            Ok(loaded) => loaded,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let lead = self.lead.take().filter(|lead| lead.term == term);
        // The first round of a term deletes the challenge records of earlier leaders (invariant I21).
        let needs_quorum = !loaded.spec.certificates.is_empty();
        if needs_quorum && self.confirmed != Some(term) {
            if !self.cluster.confirm_term(term).await {
                return Outcome::later(CONFIRM_RETRY, "a quorum has not confirmed the term yet");
            }
            self.confirmed = Some(term);
        }
        let mut lead = lead.unwrap_or_else(|| {
            let zones = ChallengeZones::new(Arc::clone(&self.zones), self.owner.clone());
            TermState::new(term, zones)
        });
        let outcome = self.work(&mut lead, &loaded, document.stamp()).await;
        self.lead = Some(lead);
        outcome
    }

    fn step_down(&mut self) {
        self.lead = None;
        self.troubles.tell(&BTreeMap::new());
        self.handle.close();
    }
}
