//! The leader's control loop that keeps Elastic IPs associated with nodes in service.
//!
//! It queries EC2 whenever the last snapshot calls for a move, and also periodically, because users can move addresses
//! too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_aws::{Association, ConnectEc2, Ec2Settings, MoveElasticIps, SourceError};
use hafleet_cluster::{Cluster, View};
use hafleet_dataplane::Renderer;
use hafleet_dns::service::Standing;
use hafleet_model::moving::Fence;
use hafleet_model::report::{MachineTrouble, Placed};
use hafleet_model::{Document, DocumentKind, NodeId, Stamp, Term};
use hafleet_state::{LeaderTask, Outcome, Pace, now_ms, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

use super::plan::{Move, Node, Reading};
use super::read::read;
use crate::conditions::{ConditionReporter, with_reasons};
use crate::dns::listeners::Listeners;
use crate::dns::service_state::{ServiceState, drained};
use crate::fitness::Fitness;
use crate::fitness::resources::ResourceKind;
use crate::fitness::rule::Inability;
use crate::instance::Ec2Instance;

/// Fleet changes wake the loop immediately. The interval serves to detect listeners that stop responding.
pub const PACE: Pace = Pace::every_ms(2_000).backoff_ms(1_000, 10_000);

/// The interval between EC2 queries while nothing has to move. AWS rate-limits API calls.
const LOOK: Duration = Duration::from_secs(15);
/// The delay before the next round after an attempted move, or while a node's health is uncertain.
const SOON: Duration = Duration::from_millis(500);
/// The intervals between permission checks, after a successful check and after a denied one.
const PERMITTED: Duration = Duration::from_secs(600);
const REFUSED: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(5);

const CONDITIONS: &[MachineTrouble] = &[MachineTrouble::Stranded, MachineTrouble::Immovable];

/// The leader task that moves Elastic IPs to nodes in service.
pub struct ElasticIpController {
    fitness: Fitness,
    renderer: Renderer,
    cluster: Cluster,
    ec2: Arc<dyn MoveElasticIps>,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    overridden: watch::Receiver<Option<Arc<Document>>>,
    /// The state of the nodes in the last round.
    seen: ServiceState,
    lead: Option<TermState>,
    troubles: ConditionReporter,
    /// The term in which this node holds every DNS ownership record.
    leases_held: watch::Receiver<Option<Term>>,
}

/// State that is dropped when this node stops leading.
#[derive(Default)]
struct TermState {
    term: Term,
    /// The revision ID of the spec from which the next three fields were derived.
    spec: Option<Stamp>,
    wanted: BTreeSet<String>,
    lease_ttl: Duration,
    listeners: Listeners,
    reading: Reading,
    read_at: Option<Instant>,
    fence: Fence<Association>,
    failed: Option<SourceError>,
    /// The cause of each unfinished move, by allocation ID. The address may currently be disassociated.
    begun: BTreeMap<String, String>,
    /// The time of the last permission check, and the error if permission was denied.
    asked: Option<(Instant, Option<SourceError>)>,
    placed: BTreeMap<Ipv4Addr, Placed>,
}

impl TermState {
    /// Returns the error of the last permission check, if permission was denied.
    fn refused(&self) -> Option<&SourceError> {
        self.asked.as_ref()?.1.as_ref()
    }
}

enum Moved {
    There(Association),
    /// Another EC2 client associated the address first.
    Elsewhere,
    Failed(SourceError),
}

impl ElasticIpController {
    /// Creates the controller. `leases_held` comes from the DNS controller.
    pub fn new(
        renderer: Renderer,
        fitness: Fitness,
        ec2: ConnectEc2,
        leases_held: watch::Receiver<Option<Term>>,
    ) -> Self {
        let cluster = renderer.fleet.cluster.clone();
        let settings = Ec2Settings {
            timeout: TIMEOUT,
            ..Ec2Settings::default()
        };
        Self {
            ec2: ec2(settings),
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            overridden: cluster.document(DocumentKind::Overrides),
            seen: ServiceState::default(),
            lead: None,
            troubles: ConditionReporter::new(&cluster, CONDITIONS),
            leases_held,
            fitness,
            renderer,
            cluster,
        }
    }

    /// Takes or creates the state for `term`, and updates it for the newest spec.
    fn prepare(&mut self, term: Term) -> Result<TermState, String> {
        let term_state = self.lead.take().filter(|term_state| term_state.term == term);
        let mut term_state = term_state.unwrap_or_else(|| TermState {
            term,
            ..TermState::default()
        });
        let document = self.spec.borrow_and_update().clone();
        let document = document.filter(|document| term_state.spec != Some(document.stamp()));
        let Some(document) = document else {
            return Ok(term_state);
        };
        let loaded = self.renderer.fleet.specs.read(&document);
        let loaded = loaded.map_err(|error| error.to_string())?;
        term_state.wanted = loaded.spec.elastic_ips().map(str::to_owned).collect();
        term_state.lease_ttl = loaded.spec.dns.lease_ttl.duration();
        if !term_state.wanted.is_empty() {
            term_state.listeners = Listeners::under(&self.renderer, &document)?;
        }
        term_state.spec = Some(document.stamp());
        term_state.read_at = None;
        Ok(term_state)
    }

    /// Runs one round: evaluates the nodes, refreshes the snapshot if needed, moves addresses and reports the result.
    async fn keep(&mut self, term_state: &mut TermState, view: &View, state: &ServiceState) -> Outcome {
        let nodes = term_state.listeners.evidence(&state.nodes).await;
        let has_uncertain_node = nodes
            .values()
            .any(|node| matches!(node.standing(), Standing::Doubtful(_)));
        let instances = view.members.iter().filter_map(|member| {
            let instance = Ec2Instance::of(&member.report)?;
            Some((member.report.id.clone(), instance))
        });
        let mut instances: BTreeMap<_, _> = instances.collect();
        let nodes = nodes.iter().map(|(id, evidence)| {
            let node = Node::of(evidence, instances.remove(id));
            (id.clone(), node)
        });
        let nodes: BTreeMap<_, _> = nodes.collect();

        let is_due = term_state.read_at.is_none_or(|at| at.elapsed() >= LOOK);
        let mut error = None;
        if is_due || !term_state.reading.moves(&nodes).is_empty() {
            match self.read(term_state, &nodes, state.has_majority).await {
                Ok(snapshot) => {
                    term_state.reading = snapshot;
                    term_state.read_at = Some(Instant::now());
                }
                Err(read_error) => error = Some(read_error),
            }
        }
        let mut blockers = BTreeMap::new();
        let mut is_settled = true;
        if error.is_none() {
            self.ask_permission(term_state).await;
            is_settled = self.act(term_state, &nodes, state.has_majority, &mut blockers).await;
        } else {
            term_state.fence
                .set_quorum(state.has_majority, Instant::now().into_std());
        }
        self.tell(term_state, view, &nodes, &blockers, error.as_ref());
        match error.as_ref().or(term_state.failed.as_ref()) {
            Some(error) => Outcome::Failed(error.to_string()),
            None if has_uncertain_node || !is_settled => {
                Outcome::later(SOON, "an Elastic IP is moving, or a node's health is uncertain")
            }
            None => Outcome::Done,
        }
    }

    /// Queries EC2 for the Elastic IPs and their possible targets, and passes each association through the fence.
    async fn read(
        &self,
        term_state: &mut TermState,
        nodes: &BTreeMap<NodeId, Node>,
        has_majority: bool,
    ) -> Result<Reading, SourceError> {
        let instances = nodes.values().filter_map(|node| node.instance.clone());
        let mut snapshot = read(&*self.ec2, instances.collect(), &term_state.wanted).await?;
        let now = Instant::now().into_std();
        for (id, address) in &mut snapshot.addresses {
            term_state.fence
                .observe(id, &mut address.association, has_majority, now);
        }
        Ok(snapshot)
    }

    /// Performs the moves that are needed and allowed, and returns whether no early recheck is needed.
    ///
    /// For each address that could not move, adds the reason to `blockers`.
    async fn act(
        &self,
        term_state: &mut TermState,
        nodes: &BTreeMap<NodeId, Node>,
        has_majority: bool,
        blockers: &mut BTreeMap<String, String>,
    ) -> bool {
        let mut due = term_state.reading.moves(nodes);
        // Gossip notices a partition late, so a quorum has to confirm the term before every move.
        let has_quorum =
            has_majority && (due.is_empty() || self.cluster.confirm_term(term_state.term).await);
        let now = Instant::now().into_std();
        term_state.fence.set_quorum(has_quorum, now);
        let holds_dns = *self.leases_held.borrow() == Some(term_state.term);
        due.retain(|planned| {
            let id = &planned.address.id;
            // Without permission to associate the address again, disassociating it would leave it on no node.
            let denied = term_state.refused().filter(|_| planned.address.association.is_some());
            let denied = denied.map(ToString::to_string);
            let hold = term_state.fence.hold(id, holds_dns, term_state.lease_ttl, now);
            let blocker = denied.or_else(|| hold.map(|hold| hold.to_string()));
            let may_move = blocker.is_none();
            blockers.extend(blocker.map(|blocker| (id.clone(), blocker)));
            may_move
        });
        for planned in &due {
            let id = planned.address.id.clone();
            let cause = term_state.begun.entry(id);
            cause.or_insert_with(|| planned.cause.to_string());
        }
        let outcomes = join_all(due.iter().map(|planned| self.move_one(planned))).await;
        let mut is_settled = has_quorum == has_majority;
        term_state.failed = None;
        for (planned, outcome) in due.iter().zip(outcomes) {
            let Move { address, node, .. } = planned;
            is_settled = false;
            term_state.read_at = None;
            match outcome {
                Moved::There(association) => {
                    if let Some(cached) = term_state.reading.addresses.get_mut(&address.id) {
                        cached.association = Some(association.clone());
                    }
                    let (previous, now) = (address.association.clone(), Instant::now().into_std());
                    term_state.fence.moved(&address.id, previous, association, now);
                    let cause = term_state.begun.remove(&address.id).unwrap_or_default();
                    tracing::info!(address = %address.address, %node, cause, "moved an Elastic IP");
                    let placement = Placed {
                        node: Some(node.clone()),
                        since_ms: now_ms(),
                        cause,
                    };
                    term_state.placed.insert(address.address, placement);
                }
                Moved::Elsewhere => {
                    term_state.begun.remove(&address.id);
                    blockers.insert(address.id.clone(), "another EC2 client is moving it".to_owned());
                }
                Moved::Failed(error) => {
                    tracing::warn!(address = %address.address, %node, %error, "cannot move an Elastic IP");
                    blockers.insert(address.id.clone(), error.to_string());
                    term_state.failed = Some(error);
                }
            }
        }
        is_settled
    }

    async fn move_one(&self, planned: &Move) -> Moved {
        if let Err(error) = self.ec2.release(&planned.address).await {
            return Moved::Failed(error);
        }
        match self.ec2.associate(&planned.address, &planned.to).await {
            Ok(Some(association)) => Moved::There(association),
            Ok(None) => Moved::Elsewhere,
            Err(error) => Moved::Failed(error),
        }
    }

    /// Checks with a dry run that moves are permitted, so that a missing permission is reported before a failover.
    async fn ask_permission(&self, term_state: &mut TermState) {
        let is_recent = term_state.asked.as_ref().is_some_and(|(at, denied)| {
            let interval = if denied.is_some() {
                REFUSED
            } else {
                PERMITTED
            };
            at.elapsed() < interval
        });
        if is_recent {
            return;
        }
        let Some((address, target)) = term_state.reading.sample_move() else {
            return;
        };
        let denied = self.ec2.may_move(address, target).await.err();
        let denied = denied.filter(|error| matches!(error, SourceError::Refused { .. }));
        // An unassociated address cannot test the permission to disassociate, so that success is not cached.
        if denied.is_some() || address.association.is_some() {
            term_state.asked = Some((Instant::now(), denied));
        }
    }

    /// Publishes the placement of the Elastic IPs and any conditions in this node's report.
    fn tell(
        &mut self,
        term_state: &mut TermState,
        view: &View,
        nodes: &BTreeMap<NodeId, Node>,
        blockers: &BTreeMap<String, String>,
        error: Option<&SourceError>,
    ) {
        let stranded = term_state.reading.stranded(nodes);
        // A missing permission is no reason to hand over leadership until an address needs to move.
        let blocking_denial = term_state.refused().filter(|_| !stranded.is_empty());
        let failure = error.or(term_state.failed.as_ref()).or(blocking_denial);
        let inability = failure.and_then(Inability::of_aws);
        let inaccessible = inability.map(|inability| (String::new(), inability));
        self.fitness
            .set_inaccessible(ResourceKind::ElasticIps, inaccessible.into_iter().collect());
        let error = failure.or(term_state.refused());
        let stranded = stranded.into_iter().map(|(id, address)| {
            let reason = blockers.get(&id).cloned().or(error.map(ToString::to_string));
            let no_capacity = || "no load balancer in service has a free secondary private IP for it".to_owned();
            (address.to_string(), reason.unwrap_or_else(no_capacity))
        });
        let stranded: Vec<_> = stranded.collect();
        let obstacles: Vec<_> = match error {
            Some(error) => term_state
                .wanted
                .iter()
                .map(|id| (id.clone(), error.to_string()))
                .collect(),
            None => term_state.reading.obstacles(nodes, &term_state.wanted),
        };
        self.troubles.tell(&with_reasons([
            (MachineTrouble::Stranded, &stranded[..]),
            (MachineTrouble::Immovable, &obstacles[..]),
        ]));
        if term_state.read_at.is_none() && term_state.placed.is_empty() {
            return;
        }
        let placements = term_state.reading.addresses.values().map(|address| {
            let node = term_state.reading.holder(address, nodes).cloned();
            (address.address, placed(term_state, view, address.address, node))
        });
        let placements: BTreeMap<_, _> = placements.collect();
        if view
            .own()
            .is_none_or(|own| own.report.elastic_ips != placements)
        {
            let placements = placements.clone();
            self.cluster.report(|report| report.elastic_ips = placements);
        }
        term_state.placed = placements;
    }
}

/// Returns when and why `address` moved to `node`, from this leader's records or an earlier leader's report.
fn placed(term_state: &TermState, view: &View, address: Ipv4Addr, node: Option<NodeId>) -> Placed {
    let reports = view.members.iter().map(|member| &member.report.elastic_ips);
    let reported = reports.filter_map(|reported| reported.get(&address));
    let placement = term_state.placed.get(&address).into_iter().chain(reported);
    let placement = placement.filter(|placement| placement.node == node);
    let placement = placement.max_by_key(|placement| placement.since_ms).cloned();
    placement.unwrap_or_else(|| Placed {
        node,
        since_ms: now_ms(),
        cause: String::new(),
    })
}

impl LeaderTask for ElasticIpController {
    const NAME: &'static str = "elastic IPs";
    const CATCH_UP: Option<Duration> = Some(SOON);

    async fn changed(&mut self) {
        let drained = drained(&self.renderer.fleet.overrides);
        let observed = &self.seen;
        let has_changed = |view: &Arc<View>| ServiceState::of(view, &drained) != *observed;
        tokio::select! {
            () = watch_for(&mut self.view, has_changed) => {}
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.overridden.changed() => {}
            else => std::future::pending().await,
        }
    }

    fn observe(&mut self, view: &View) {
        self.overridden.mark_unchanged();
        self.seen = ServiceState::of(view, &drained(&self.renderer.fleet.overrides));
    }

    fn step_down(&mut self) {
        self.lead = None;
        self.fitness
            .set_inaccessible(ResourceKind::ElasticIps, BTreeMap::new());
        self.troubles.tell(&BTreeMap::new());
    }

    async fn lead(&mut self, term: Term, view: &View) -> Outcome {
        let mut term_state = match self.prepare(term) {
            Ok(term_state) => term_state,
            Err(error) => return Outcome::Failed(error),
        };
        if term_state.wanted.is_empty() {
            if view
                .own()
                .is_some_and(|own| !own.report.elastic_ips.is_empty())
            {
                self.cluster.report(|report| report.elastic_ips.clear());
            }
            self.step_down();
            self.lead = Some(term_state);
            return Outcome::Inert("the spec has no Elastic IPs");
        }
        let outcome = self.keep(&mut term_state, view, &self.seen.clone()).await;
        self.lead = Some(term_state);
        outcome
    }
}
