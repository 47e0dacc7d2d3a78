//! The loop that keeps names in DNS equal to the nodes in service, while this node leads.
//!
//! Each round asks the HAProxies of silent agents itself, since no node leaves DNS by gossip alone, and has the publisher compare
//! and write. At rest that asks nobody.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::View;
use hafleet_dataplane::Renderer;
use hafleet_dns::lease::Claimant;
use hafleet_dns::publisher::{NamePlan, PublicationInput, Publisher, Rival, Round};
use hafleet_dns::service::{NodeEvidence, Probe, Standing};
use hafleet_dns::{Budget, ProviderError, Zones};
use hafleet_identity::Credentials;
use hafleet_model::report::MachineTrouble;
use hafleet_model::spec::{NodeAddress, Publication};
use hafleet_model::{Document, DocumentKind, NodeId, Stamp, Term};
use hafleet_state::{Fleet, LeaderTask, Outcome, Pace, watch_for};
use tokio::sync::watch;
use tokio::time::timeout;

use super::listeners::Listeners;
use super::requests::{DnsHandle, Reply, Request, Undone};
use super::service_state::{ServiceState, drained};
use super::status::{list_of, name_conditions};
use crate::conditions::ConditionReporter;
use crate::fitness::Fitness;
use crate::fitness::resources::ResourceKind;
use crate::fitness::rule::Inability;

/// Changes of the fleet are seen as they come; the timer is for listeners that fall silent.
pub const PACE: Pace = Pace::every_ms(2_000).backoff_ms(1_000, 10_000);

/// How soon a node in doubt is looked at again.
const IN_DOUBT: Duration = Duration::from_millis(500);
/// How long the leader waits for a quorum to respond before it removes a silent node.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

const CONDITIONS: &[MachineTrouble] = &[MachineTrouble::Unpublished, MachineTrouble::Names];

/// Publication, as the leader's work.
pub struct DnsController {
    fleet: Fleet,
    fitness: Fitness,
    renderer: Renderer,
    credentials: Arc<Credentials>,
    handle: DnsHandle,
    zones: Arc<dyn Zones>,
    budget: Budget,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    overridden: watch::Receiver<Option<Arc<Document>>>,
    /// What of the fleet was last acted upon.
    seen: ServiceState,
    lead: Option<TermState>,
    troubles: ConditionReporter,
    /// The term in which this node is known to hold every ownership record.
    leases_held: watch::Sender<Option<Term>>,
}

/// What there is only while this node leads.
struct TermState {
    term: Term,
    /// Whether a quorum has confirmed the term. Evidence of a newer leader always results in a new term.
    is_confirmed: bool,
    publisher: Publisher,
    /// The spec that the rest is of; none before there was one.
    spec: Option<Stamp>,
    publication: Publication,
    listeners: Listeners,
    /// The highest term of others that the cluster was told of.
    told: Option<Term>,
}

impl DnsController {
    /// The budget is the one that the providers of the zones spend.
    pub fn new(
        renderer: Renderer,
        handle: DnsHandle,
        fitness: Fitness,
        credentials: Arc<Credentials>,
        zones: Arc<dyn Zones>,
        budget: Budget,
    ) -> Self {
        let cluster = &renderer.fleet.cluster;
        Self {
            handle,
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            overridden: cluster.document(DocumentKind::Overrides),
            seen: ServiceState::default(),
            lead: None,
            troubles: ConditionReporter::new(cluster, CONDITIONS),
            leases_held: watch::Sender::default(),
            fleet: renderer.fleet.clone(),
            fitness,
            renderer,
            credentials,
            zones,
            budget,
        }
    }

    /// Returns a watch of the term in which this node holds every DNS ownership record.
    ///
    /// The value is `None` while another leader holds a record, or while a zone cannot be read.
    pub fn leases_held(&self) -> watch::Receiver<Option<Term>> {
        self.leases_held.subscribe()
    }

    /// Has a publisher for this term, and what this spec wants of it.
    fn prepare(&mut self, term: Term) -> Result<(), String> {
        if self.lead.as_ref().is_none_or(|lead| lead.term != term) {
            self.lead = Some(TermState {
                term,
                is_confirmed: false,
                publisher: Publisher::new(Arc::clone(&self.zones), self.budget.clone()),
                spec: None,
                publication: Publication::default(),
                listeners: Listeners::default(),
                told: None,
            });
        }
        let document = self.spec.borrow_and_update().clone();
        let known = self.lead.as_ref().and_then(|lead| lead.spec);
        let document = document.filter(|document| known != Some(document.stamp()));
        let Some(document) = document else {
            return Ok(());
        };
        let loaded = self.fleet.specs.read(&document);
        let loaded = loaded.map_err(|error| error.to_string())?;
        let mut publication = loaded.spec.dns.clone();
        for record in &mut publication.records {
            if record.addresses.contains(&NodeAddress::Moving) {
                let moving = loaded.spec.virtual_routers();
                record.moving = moving.map(|(address, _)| address).collect();
            }
        }
        let listeners = match publication.records.is_empty() {
            true => Listeners::default(),
            false => Listeners::under(&self.renderer, &document)?,
        };
        if let Some(lead) = &mut self.lead {
            lead.spec = Some(document.stamp());
            lead.publication = publication;
            lead.listeners = listeners;
        }
        Ok(())
    }

    /// Probes the nodes whose agents are silent.
    ///
    /// An isolated leader detects the loss of its peers one at a time, and would blame the first for the partition. While the view
    /// still shows a quorum, a failed probe therefore counts only if that quorum responds.
    async fn evidence(
        &self,
        lead: &TermState,
        state: &ServiceState,
    ) -> BTreeMap<NodeId, NodeEvidence> {
        let is_view_stale = async {
            let confirmation = timeout(QUORUM_TIMEOUT, self.fleet.cluster.confirm_term(lead.term));
            let is_needed = !lead.publication.records.is_empty() && state.has_silent_node();
            is_needed && state.has_majority && confirmation.await != Ok(true)
        };
        let (mut nodes, is_view_stale) =
            tokio::join!(lead.listeners.evidence(&state.nodes), is_view_stale);
        if is_view_stale {
            for node in nodes.values_mut().filter(|node| !node.is_live) {
                node.probe = Some(Probe::Unclear);
            }
        }
        nodes
    }

    /// All that the publisher has to know, as of now.
    async fn scene(&self, lead: &TermState, state: &ServiceState) -> PublicationInput {
        let nodes = self.evidence(lead, state).await;
        PublicationInput {
            claimant: Claimant {
                fleet: self.fleet.name.clone(),
                authorities: self.credentials.authority_marks(),
                node: self.fleet.node.clone(),
                term: lead.term,
                has_majority: state.has_majority
                    && (lead.is_confirmed || lead.publication.records.is_empty()),
            },
            nodes,
            publication: lead.publication.clone(),
            tls_ports: lead.listeners.tls.clone(),
        }
    }

    /// One round of the publisher, and what it leads to.
    async fn publish(&mut self, state: &ServiceState) -> Outcome {
        let Some(mut lead) = self.lead.take() else {
            return Outcome::Inert("this node is not the leader");
        };
        let is_idle = lead.publication.records.is_empty();
        if !lead.is_confirmed && !is_idle {
            lead.is_confirmed = self.fleet.cluster.confirm_term(lead.term).await;
        }
        let scene = self.scene(&lead, state).await;
        let is_unconfirmed = state.has_majority && !scene.claimant.has_majority;
        let mut plans = Vec::new();
        for request in self.handle.take() {
            serve(&mut lead.publisher, &scene, request, &mut plans).await;
        }
        let round = lead.publisher.round(&scene).await;
        let (rival, next) = (round.rival.clone(), round.next);
        let held = holds_all_leases(&round, &scene.claimant).then_some(lead.term);
        self.leases_held.send_replace(held);
        self.fitness
            .set_inaccessible(ResourceKind::Zone, inaccessible_zones(&round));
        self.troubles.tell(&name_conditions(&round));
        self.handle
            .show(Some(list_of(&scene.claimant, &scene.nodes, round)));
        let is_told = self.tell(&mut lead, rival).await;
        self.serve_plans(&mut lead.publisher, &scene, plans).await;
        let is_in_doubt = scene
            .nodes
            .values()
            .any(|node| matches!(node.standing(), Standing::Doubtful(_)));
        self.lead = Some(lead);
        let (until, reason) = match is_in_doubt || is_unconfirmed {
            true => (next.min(IN_DOUBT), "the state of a node or the quorum is uncertain"),
            false => (next, "the next DNS check is due soon"),
        };
        match is_told {
            Err(error) => Outcome::Failed(error),
            Ok(()) if is_idle => Outcome::Inert("the spec has no DNS records"),
            Ok(()) if until < PACE.interval => Outcome::later(until, reason),
            Ok(()) => Outcome::Done,
        }
    }

    /// Responds to all waiting `dns plan` calls with one read. If the fleet changes meanwhile, the write goes first.
    async fn serve_plans(
        &mut self,
        publisher: &mut Publisher,
        input: &PublicationInput,
        mut replies: Vec<Reply<Vec<NamePlan>>>,
    ) {
        replies.retain(|reply| !reply.is_closed());
        if replies.is_empty() {
            return;
        }
        let plan = tokio::select! {
            plan = publisher.plan(input) => Some(plan),
            () = self.input_changed() => None,
        };
        for reply in replies {
            match plan.clone() {
                Some(plan) => drop(reply.send(plan.map_err(|error| Undone::Refused(error.into())))),
                None => self.handle.ask(Request::Plan(reply)),
            }
        }
    }

    /// Resolves when the nodes, the spec or the overrides change.
    async fn input_changed(&mut self) {
        let drained = drained(&self.fleet.overrides);
        let seen = &self.seen;
        let differs = |view: &Arc<View>| ServiceState::of(view, &drained) != *seen;
        tokio::select! {
            () = watch_for(&mut self.view, differs) => {}
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.overridden.changed() => {}
        }
    }

    /// Tells the cluster, once each, of terms by which others stop this leader: it claims anew above them, or sees who
    /// leads.
    async fn tell(&self, lead: &mut TermState, rival: Option<Rival>) -> Result<(), String> {
        let Some(rival) = rival else {
            return Ok(());
        };
        // Of two leaders in one term both have to claim above it, and only one can be lowest.
        let term = match rival.term > lead.term {
            true => rival.term,
            false => rival.term.next(),
        };
        if lead.told.is_some_and(|told| told >= term) {
            return Ok(());
        }
        let Rival {
            term: found,
            leader,
        } = rival;
        tracing::warn!(term = %found, %leader, own = %lead.term, "another leader has written to DNS");
        let noted = self.fleet.cluster.note_term(term).await;
        noted.map_err(|error| hafleet_model::with_causes(&error))?;
        lead.told = Some(term);
        Ok(())
    }
}

/// Returns whether every zone was accessible, and no other leader of this fleet holds an ownership record.
fn holds_all_leases(round: &Round, claimant: &Claimant) -> bool {
    let mut holders = round.names.iter().filter_map(|name| name.holder.as_ref());
    round.troubles.is_empty()
        && holders.all(|holder| !claimant.owns(holder) || holder.leader == claimant.node)
}

/// Returns the zones that deny this node or do not respond to it. Another node may have access to them.
fn inaccessible_zones(round: &Round) -> BTreeMap<String, Inability> {
    let zones = round.troubles.iter().filter_map(|(zone, error)| {
        let inability = match error {
            ProviderError::Refused { .. } => Inability::Refused(error.to_string()),
            ProviderError::Unknown { .. } => Inability::Unreachable(error.to_string()),
            _ => return None,
        };
        Some((zone.clone(), inability))
    });
    zones.collect()
}

/// Executes an operator's request, except that a request for a plan is queued in `plans`.
async fn serve(
    publisher: &mut Publisher,
    scene: &PublicationInput,
    request: Request,
    plans: &mut Vec<Reply<Vec<NamePlan>>>,
) {
    // A send fails only if the caller has stopped waiting.
    match request {
        _ if scene.publication.records.is_empty() => refuse(request),
        Request::Plan(reply) => plans.push(reply),
        Request::Adopt(name, reply) => {
            let adopted = publisher.adopt(scene, &name).await;
            drop(reply.send(adopted.map_err(Undone::Refused)));
        }
        Request::Release(names, reply) => {
            let released = publisher.release(scene, &names).await;
            drop(reply.send(released.map_err(Undone::Refused)));
        }
    }
}

/// Says that the spec publishes nothing.
fn refuse(request: Request) {
    match request {
        Request::Plan(reply) => drop(reply.send(Ok(Vec::new()))),
        Request::Adopt(_, reply) => drop(reply.send(Err(Undone::NothingPublished))),
        Request::Release(_, reply) => drop(reply.send(Err(Undone::NothingPublished))),
    }
}

impl LeaderTask for DnsController {
    const NAME: &'static str = "publication";

    async fn changed(&mut self) {
        let handle = Arc::clone(&self.handle);
        tokio::select! {
            () = self.input_changed() => {}
            () = handle.asked() => {}
        }
    }

    fn observe(&mut self, view: &View) {
        self.overridden.mark_unchanged();
        self.seen = ServiceState::of(view, &drained(&self.fleet.overrides));
    }

    async fn lead(&mut self, term: Term, _: &View) -> Outcome {
        if let Err(error) = self.prepare(term) {
            return Outcome::Failed(error);
        }
        self.publish(&self.seen.clone()).await
    }

    fn step_down(&mut self) {
        self.lead = None;
        self.leases_held.send_replace(None);
        self.fitness
            .set_inaccessible(ResourceKind::Zone, BTreeMap::new());
        self.troubles.tell(&BTreeMap::new());
        self.handle.close();
    }
}
