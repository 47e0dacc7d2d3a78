//! The leader task that keeps DNS records in sync with the nodes in service.
//!
//! Each run of the task is a *round*. A round first probes HAProxy on any node whose agent is unreachable, because that
//! HAProxy may still be serving. The round then runs the `Publisher`, which reads the records and corrects them.
//!
//! - Each DNS name has an *ownership record*, which leases the name to one leader.
//! - The *claimant* is this leader's identity in the ownership records: its fleet, node and term.
//! - A *rival* is another leader of this fleet that has written to DNS.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::View;
use hafleet_dataplane::Renderer;
use hafleet_dns::lease::Claimant;
use hafleet_dns::publisher::{NamePlan, PublicationInput, Publisher, Rival, RoundReport};
use hafleet_dns::service::{NodeObservation, ProbeResult, PublicationState};
use hafleet_dns::{Budget, ProviderError, ZoneLookup};
use hafleet_identity::Credentials;
use hafleet_model::report::NodeCondition;
use hafleet_model::spec::{NodeAddress, Publication};
use hafleet_model::{Document, DocumentKind, NodeId, RevisionId, Term};
use hafleet_state::{Fleet, LeaderTask, Outcome, Schedule, watch_for};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::listeners::Listeners;
use super::requests::{DnsHandle, DnsRequest, DnsRequestError, Reply};
use super::service_state::{BehindSince, ServiceState, drained_nodes};
use super::status::{list_response, name_conditions};
use crate::conditions::ConditionReporter;
use crate::fitness::Fitness;
use crate::fitness::resources::ResourceKind;
use crate::fitness::rule::JobFault;

/// Runs a round every 2 s, to notice when a probed HAProxy stops responding. Fleet changes start a round immediately.
pub const SCHEDULE: Schedule = Schedule::every_ms(2_000).backoff_ms(1_000, 10_000);

/// The delay before the next round while the state of a node or the quorum is uncertain.
const RECHECK_DELAY: Duration = Duration::from_millis(500);
/// The timeout of the quorum check that must succeed before the leader removes an unreachable node from DNS.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

const CONDITIONS: &[NodeCondition] = &[NodeCondition::DnsUnpublished, NodeCondition::DnsDrift];

pub struct DnsController {
    fleet: Fleet,
    /// Tracks the zones that this node cannot access, so that leadership can be transferred to a node that has access.
    fitness: Fitness,
    renderer: Renderer,
    credentials: Arc<Credentials>,
    handle: DnsHandle,
    zones: Arc<dyn ZoneLookup>,
    budget: Budget,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,
    /// The state of the nodes at the start of the last round.
    service_state: ServiceState,
    term_state: Option<TermState>,
    conditions: ConditionReporter,
    /// The term in which this node holds every ownership record.
    leases_held: watch::Sender<Option<Term>>,
}

/// The state that lasts for one leadership term.
struct TermState {
    term: Term,
    publisher: Publisher,
    /// The spec revision from which `publication` and `listeners` were loaded.
    loaded_spec: Option<RevisionId>,
    /// Whether the fleet is on hold after a restore. `publication` then has no records.
    is_on_hold: bool,
    /// The spec's `dns` section.
    publication: Publication,
    /// The HAProxy ports to probe.
    listeners: Listeners,
    behind_since: BehindSince,
    /// The highest term that `report_rival` has passed to the leader election.
    reported_term: Option<Term>,
}

impl DnsController {
    /// Creates the controller. `budget` is the rate limit for DNS API requests, and must be shared with `zones`.
    pub fn new(
        renderer: Renderer,
        handle: DnsHandle,
        fitness: Fitness,
        credentials: Arc<Credentials>,
        zones: Arc<dyn ZoneLookup>,
        budget: Budget,
    ) -> Self {
        let cluster = &renderer.fleet.cluster;
        Self {
            handle,
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            overrides: cluster.document(DocumentKind::Overrides),
            service_state: ServiceState::default(),
            term_state: None,
            conditions: ConditionReporter::new(cluster, CONDITIONS),
            leases_held: watch::Sender::default(),
            fleet: renderer.fleet.clone(),
            fitness,
            renderer,
            credentials,
            zones,
            budget,
        }
    }

    /// Returns a watch of the term in which this node holds every DNS ownership record. The value is `None` while
    /// another leader holds an ownership record, or while a zone cannot be read.
    pub fn leases_held(&self) -> watch::Receiver<Option<Term>> {
        self.leases_held.subscribe()
    }

    /// Creates the publisher for `term` if necessary, and loads the DNS settings of the current spec.
    fn prepare(&mut self, term: Term) -> Result<(), String> {
        if self
            .term_state
            .as_ref()
            .is_none_or(|term_state| term_state.term != term)
        {
            self.term_state = Some(TermState {
                term,
                publisher: Publisher::new(Arc::clone(&self.zones), self.budget.clone()),
                loaded_spec: None,
                is_on_hold: false,
                publication: Publication::default(),
                listeners: Listeners::default(),
                behind_since: BehindSince::default(),
                reported_term: None,
            });
        }

        let newest = self.spec.borrow_and_update().clone();
        let is_on_hold = self.fleet.is_on_hold();
        let (Some(term_state), Some(document)) = (&mut self.term_state, newest) else {
            return Ok(());
        };
        let has_spec_changed = term_state.loaded_spec != Some(document.revision_id());
        let has_hold_changed = term_state.is_on_hold != is_on_hold;
        if !has_spec_changed && !has_hold_changed {
            return Ok(());
        }

        let loaded = self.fleet.specs.read(&document);
        let loaded = loaded.map_err(|error| error.to_string())?;
        let mut publication = loaded.spec.dns.clone();
        if is_on_hold {
            publication.records.clear();
        }
        for record in &mut publication.records {
            if record.addresses.contains(&NodeAddress::Vip) {
                let routers = loaded.spec.virtual_routers();
                record.vips = routers.map(|(address, _)| address).collect();
            }
        }
        let listeners = match publication.records.is_empty() {
            true => Listeners::default(),
            false => Listeners::from_spec(&self.renderer, &document)?,
        };
        term_state.loaded_spec = Some(document.revision_id());
        term_state.is_on_hold = is_on_hold;
        term_state.publication = publication;
        term_state.listeners = listeners;
        Ok(())
    }

    /// Probes the nodes whose agents are unreachable, and returns an observation of every node.
    ///
    /// A partitioned leader notices the loss of its peers one by one. For a moment, its view still shows a quorum, and
    /// it seems that only one node has failed. Removing that healthy node from DNS would be wrong. If the view shows a
    /// quorum, a failed probe therefore counts only if that quorum confirms the term in this round.
    async fn observe_nodes(
        &self,
        term_state: &TermState,
        state: &ServiceState,
    ) -> BTreeMap<NodeId, NodeObservation> {
        // The view is stale if it shows a quorum, but the quorum does not confirm the term in time.
        let check_view_staleness = async {
            let may_remove_node =
                !term_state.publication.records.is_empty() && state.has_unreachable_node();
            if !may_remove_node || !state.has_quorum {
                return false;
            }
            let confirmation = self.fleet.cluster.confirm_term(term_state.term);
            timeout(QUORUM_TIMEOUT, confirmation).await != Ok(true)
        };
        let (mut nodes, is_view_stale) = tokio::join!(
            term_state.listeners.observe_nodes(&state.nodes),
            check_view_staleness
        );
        if is_view_stale {
            for node in nodes.values_mut().filter(|node| !node.is_live) {
                node.probe = Some(ProbeResult::Inconclusive);
            }
        }
        nodes
    }

    async fn publication_input(
        &self,
        term_state: &mut TermState,
        state: &ServiceState,
    ) -> PublicationInput {
        // The quorum in the view counts only once it has confirmed the term, unless there are no records to write.
        let is_confirmed = term_state.publication.records.is_empty()
            || self.fleet.cluster.confirm_term_once(term_state.term).await;
        let mut nodes = self.observe_nodes(term_state, state).await;
        term_state.behind_since.confirm(&mut nodes, Instant::now());
        PublicationInput {
            claimant: Claimant {
                fleet: self.fleet.name.clone(),
                ca_fingerprints: self.credentials.root_ca_fingerprints(),
                node: self.fleet.node.clone(),
                term: term_state.term,
                has_quorum: state.has_quorum && is_confirmed,
            },
            nodes,
            publication: term_state.publication.clone(),
            tls_ports: term_state.listeners.tls.clone(),
        }
    }

    /// Runs one round of the publisher, serves the queued requests, and updates the status.
    async fn publish(&mut self, state: &ServiceState) -> Outcome {
        // Move the state out of `self` to avoid a borrow conflict. It is put back below.
        let Some(mut term_state) = self.term_state.take() else {
            return Outcome::Idle("this node is not the leader");
        };
        let has_no_records = term_state.publication.records.is_empty();
        let input = self.publication_input(&mut term_state, state).await;
        let is_quorum_unconfirmed = state.has_quorum && !input.claimant.has_quorum;

        let mut plan_replies = Vec::new();
        for request in self.handle.take_requests() {
            handle_request(
                &mut term_state.publisher,
                &input,
                request,
                &mut plan_replies,
            )
            .await;
        }
        let round = term_state.publisher.run_round(&input).await;

        // Share the result with other controllers, `hafleet status` and the RPC handlers.
        let rival = round.rival.clone();
        let next_round_in = round.next_round_in;
        let lease_term = holds_all_leases(&round, &input.claimant).then_some(term_state.term);
        self.leases_held.send_replace(lease_term);
        self.fitness
            .set_inaccessible(ResourceKind::Zone, inaccessible_zones(&round));
        self.conditions.update(&name_conditions(&round));
        let status = list_response(&input.claimant, &input.nodes, round, term_state.is_on_hold);
        self.handle.set_status(Some(status));
        let rival_result = self.report_rival(&mut term_state, rival).await;
        self.serve_plans(&mut term_state.publisher, &input, plan_replies)
            .await;

        let has_uncertain_node = input
            .nodes
            .values()
            .any(|node| matches!(node.publication_state(), PublicationState::Uncertain(_)));
        self.term_state = Some(term_state);
        let (delay, reason) = match has_uncertain_node || is_quorum_unconfirmed {
            true => (
                next_round_in.min(RECHECK_DELAY),
                "the state of a node or the quorum is uncertain",
            ),
            false => (next_round_in, "the next DNS check is due soon"),
        };
        match rival_result {
            Err(error) => Outcome::Failed(error),
            Ok(()) if has_no_records => Outcome::Idle("the spec has no DNS records"),
            Ok(()) if delay < SCHEDULE.interval => Outcome::defer(delay, reason),
            Ok(()) => Outcome::Done,
        }
    }

    /// Responds to all waiting `hafleet dns plan` calls with a single read of the zones.
    ///
    /// A change in the fleet cancels the read, so that it does not delay the next round. The calls are then requeued.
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
                Some(plan) => {
                    drop(
                        reply.send(plan.map_err(|error| DnsRequestError::Publisher(error.into()))),
                    );
                }
                None => self.handle.send(DnsRequest::Plan(reply)),
            }
        }
    }

    async fn input_changed(&mut self) {
        let drained = drained_nodes(&self.fleet.overrides);
        let previous = &self.service_state;
        let differs = |view: &Arc<View>| ServiceState::from_view(view, &drained) != *previous;
        tokio::select! {
            () = watch_for(&mut self.view, differs) => {}
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.overrides.changed() => {}
        }
    }

    /// Reports a rival's term to this node's leader election. This node then either claims a higher term or follows
    /// the rival. Each term is reported only once.
    async fn report_rival(
        &self,
        term_state: &mut TermState,
        rival: Option<Rival>,
    ) -> Result<(), String> {
        let Some(rival) = rival else {
            return Ok(());
        };
        // If the rival's term is higher, report it unchanged. If both leaders have the same term, each of them reports
        // that term plus one. Both then claim a new term, and the lowest node ID wins.
        let term = match rival.term > term_state.term {
            true => rival.term,
            false => rival.term.next(),
        };
        if term_state
            .reported_term
            .is_some_and(|reported| reported >= term)
        {
            return Ok(());
        }
        let Rival {
            term: rival_term,
            leader,
        } = rival;
        tracing::warn!(term = %rival_term, %leader, own = %term_state.term, "another leader has written to DNS");
        let result = self.fleet.cluster.observe_term(term).await;
        result.map_err(|error| hafleet_model::with_causes(&error))?;
        term_state.reported_term = Some(term);
        Ok(())
    }
}

/// Returns whether every zone was accessible, and no other leader of this fleet holds an ownership record.
fn holds_all_leases(round: &RoundReport, claimant: &Claimant) -> bool {
    let mut ownerships = round.names.iter().filter_map(|name| name.holder.as_ref());
    // `owns` is true for any ownership record of this fleet, whichever leader wrote it.
    let has_other_holder =
        ownerships.any(|ownership| claimant.owns(ownership) && ownership.leader != claimant.node);
    round.zone_errors.is_empty() && !has_other_holder
}

/// Returns the zones whose provider denies this node access or is unreachable. Another node may have access.
fn inaccessible_zones(round: &RoundReport) -> BTreeMap<String, JobFault> {
    let zones = round.zone_errors.iter().filter_map(|(zone, error)| {
        let fault = match error {
            ProviderError::Denied { .. } => JobFault::Denied(error.to_string()),
            ProviderError::Unreachable { .. } => JobFault::Unreachable(error.to_string()),
            _ => return None,
        };
        Some((zone.clone(), fault))
    });
    zones.collect()
}

/// Executes a user's request. A request for a plan is only added to `plan_replies`, to be served after the round.
async fn handle_request(
    publisher: &mut Publisher,
    input: &PublicationInput,
    request: DnsRequest,
    plan_replies: &mut Vec<Reply<Vec<NamePlan>>>,
) {
    // Errors from `reply.send` are ignored. It fails only if the caller has stopped waiting.
    match request {
        _ if input.publication.records.is_empty() => respond_without_records(request),
        DnsRequest::Plan(reply) => plan_replies.push(reply),
        DnsRequest::Adopt(name, reply) => {
            let adopted = publisher.adopt(input, &name).await;
            drop(reply.send(adopted.map_err(DnsRequestError::Publisher)));
        }
        DnsRequest::Release(names, reply) => {
            let released = publisher.release(input, &names).await;
            drop(reply.send(released.map_err(DnsRequestError::Publisher)));
        }
        DnsRequest::TakeOver(reply) if !input.claimant.has_quorum => {
            drop(reply.send(Err(DnsRequestError::NotLeader)));
        }
        DnsRequest::TakeOver(reply) => {
            let taken = publisher.take_over(input).await;
            drop(reply.send(taken.map_err(DnsRequestError::Publisher)));
        }
    }
}

fn respond_without_records(request: DnsRequest) {
    match request {
        DnsRequest::Plan(reply) => drop(reply.send(Ok(Vec::new()))),
        DnsRequest::Adopt(_, reply) => drop(reply.send(Err(DnsRequestError::NothingPublished))),
        DnsRequest::Release(_, reply) => drop(reply.send(Err(DnsRequestError::NothingPublished))),
        // The caller sends `TakeOver` just after it has lifted the hold of a restored fleet. This round started during
        // the hold, so it has no records to publish yet. `NotLeader` makes the caller retry.
        DnsRequest::TakeOver(reply) => drop(reply.send(Err(DnsRequestError::NotLeader))),
    }
}

impl LeaderTask for DnsController {
    const NAME: &'static str = "publication";

    async fn changed(&mut self) {
        let handle = Arc::clone(&self.handle);
        tokio::select! {
            () = self.input_changed() => {}
            () = handle.notified() => {}
        }
    }

    fn observe(&mut self, view: &View) {
        self.overrides.mark_unchanged();
        self.service_state = ServiceState::from_view(view, &drained_nodes(&self.fleet.overrides));
    }

    async fn lead(&mut self, term: Term, _: &View) -> Outcome {
        if let Err(error) = self.prepare(term) {
            return Outcome::Failed(error);
        }
        self.publish(&self.service_state.clone()).await
    }

    fn step_down(&mut self) {
        self.term_state = None;
        self.leases_held.send_replace(None);
        self.fitness
            .set_inaccessible(ResourceKind::Zone, BTreeMap::new());
        self.conditions.update(&BTreeMap::new());
        self.handle.close();
    }
}
