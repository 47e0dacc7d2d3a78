//! The loop that keeps Elastic IPs at nodes in service, while this node leads.
//!
//! EC2 is asked when an address would have to move by what it said last, and now and then, since people move addresses too.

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

/// Changes of the fleet are seen as they come; the timer is for listeners that fall silent.
pub const PACE: Pace = Pace::every_ms(2_000).backoff_ms(1_000, 10_000);

/// How often EC2 is asked while nothing has to move. AWS meters calls.
const LOOK: Duration = Duration::from_secs(15);
/// How soon after a move that another client was faster with, or while a node is in doubt.
const SOON: Duration = Duration::from_millis(500);
/// How often it is asked whether addresses may be moved, after it was said that they may; and after it was not.
const PERMITTED: Duration = Duration::from_secs(600);
const REFUSED: Duration = Duration::from_secs(10);
/// How long EC2 may take for one call.
const TIMEOUT: Duration = Duration::from_secs(5);

const CONDITIONS: &[MachineTrouble] = &[MachineTrouble::Stranded, MachineTrouble::Immovable];

/// Elastic IPs, as the leader's work.
pub struct ElasticIpController {
    fitness: Fitness,
    renderer: Renderer,
    cluster: Cluster,
    ec2: Arc<dyn MoveElasticIps>,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    overridden: watch::Receiver<Option<Arc<Document>>>,
    /// What of the fleet was last acted upon.
    seen: ServiceState,
    lead: Option<TermState>,
    troubles: ConditionReporter,
    /// The term in which this node holds every DNS ownership record.
    leases_held: watch::Receiver<Option<Term>>,
}

/// What there is only while this node leads.
#[derive(Default)]
struct TermState {
    term: Term,
    /// The spec that the next three are of; none before there was one.
    spec: Option<Stamp>,
    wanted: BTreeSet<String>,
    lease_ttl: Duration,
    listeners: Listeners,
    reading: Reading,
    read_at: Option<Instant>,
    fence: Fence<Association>,
    /// Why the last move failed, if it did.
    failed: Option<SourceError>,
    /// Why addresses move that may be nowhere yet, by their ids.
    begun: BTreeMap<String, String>,
    /// When it was last asked whether they may be moved, and why they may not.
    asked: Option<(Instant, Option<SourceError>)>,
    placed: BTreeMap<Ipv4Addr, Placed>,
}

impl TermState {
    /// Why addresses may not be moved, as far as that was asked.
    fn refused(&self) -> Option<&SourceError> {
        self.asked.as_ref()?.1.as_ref()
    }
}

/// What became of a move.
enum Moved {
    There(Association),
    /// Another client was faster.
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

    /// What there is to do in this term under the newest spec.
    fn prepare(&mut self, term: Term) -> Result<TermState, String> {
        let lead = self.lead.take().filter(|lead| lead.term == term);
        let mut lead = lead.unwrap_or_else(|| TermState {
            term,
            ..TermState::default()
        });
        let document = self.spec.borrow_and_update().clone();
        let document = document.filter(|document| lead.spec != Some(document.stamp()));
        let Some(document) = document else {
            return Ok(lead);
        };
        let loaded = self.renderer.fleet.specs.read(&document);
        let loaded = loaded.map_err(|error| error.to_string())?;
        lead.wanted = loaded.spec.elastic_ips().map(str::to_owned).collect();
        lead.lease_ttl = loaded.spec.dns.lease_ttl.duration();
        if !lead.wanted.is_empty() {
            lead.listeners = Listeners::under(&self.renderer, &document)?;
        }
        lead.spec = Some(document.stamp());
        lead.read_at = None;
        Ok(lead)
    }

    /// One look at all, and the moves that it leads to.
    async fn keep(&mut self, lead: &mut TermState, view: &View, state: &ServiceState) -> Outcome {
        let nodes = lead.listeners.evidence(&state.nodes).await;
        let is_in_doubt = nodes
            .values()
            .any(|node| matches!(node.standing(), Standing::Doubtful(_)));
        let instances = view.members.iter().filter_map(|member| {
            let asked = Ec2Instance::of(&member.report)?;
            Some((member.report.id.clone(), asked))
        });
        let mut instances: BTreeMap<_, _> = instances.collect();
        let nodes = nodes.iter().map(|(id, evidence)| {
            let node = Node::of(evidence, instances.remove(id));
            (id.clone(), node)
        });
        let nodes: BTreeMap<_, _> = nodes.collect();

        let is_due = lead.read_at.is_none_or(|at| at.elapsed() >= LOOK);
        let mut error = None;
        if is_due || !lead.reading.moves(&nodes).is_empty() {
            match self.read(lead, &nodes, state.has_majority).await {
                Ok(reading) => {
                    lead.reading = reading;
                    lead.read_at = Some(Instant::now());
                }
                Err(failed) => error = Some(failed),
            }
        }
        let mut why = BTreeMap::new();
        let mut is_settled = true;
        if error.is_none() {
            self.ask_permission(lead).await;
            is_settled = self.act(lead, &nodes, state.has_majority, &mut why).await;
        } else {
            lead.fence
                .set_quorum(state.has_majority, Instant::now().into_std());
        }
        self.tell(lead, view, &nodes, &why, error.as_ref());
        match error.as_ref().or(lead.failed.as_ref()) {
            Some(error) => Outcome::Failed(error.to_string()),
            None if is_in_doubt || !is_settled => {
                Outcome::later(SOON, "an Elastic IP is moving, or a node's health is uncertain")
            }
            None => Outcome::Done,
        }
    }

    /// Asks EC2 where the addresses are, and where they can be.
    async fn read(
        &self,
        lead: &mut TermState,
        nodes: &BTreeMap<NodeId, Node>,
        has_majority: bool,
    ) -> Result<Reading, SourceError> {
        let instances = nodes.values().filter_map(|node| node.instance.clone());
        let mut reading = read(&*self.ec2, instances.collect(), &lead.wanted).await?;
        let now = Instant::now().into_std();
        for (id, address) in &mut reading.addresses {
            lead.fence
                .observe(id, &mut address.association, has_majority, now);
        }
        Ok(reading)
    }

    /// Moves what has to move and may. Whether all is done; if not, `why` says of each address what holds it.
    async fn act(
        &self,
        lead: &mut TermState,
        nodes: &BTreeMap<NodeId, Node>,
        has_majority: bool,
        why: &mut BTreeMap<String, String>,
    ) -> bool {
        let mut due = lead.reading.moves(nodes);
        // Gossip notices a partition late, so a quorum has to confirm the term before every move.
        let has_quorum =
            has_majority && (due.is_empty() || self.cluster.confirm_term(lead.term).await);
        let now = Instant::now().into_std();
        lead.fence.set_quorum(has_quorum, now);
        let holds_dns = *self.leases_held.borrow() == Some(lead.term);
        due.retain(|one| {
            let id = &one.address.id;
            // Without the second of the two calls it would be nowhere.
            let refused = lead.refused().filter(|_| one.address.association.is_some());
            let refused = refused.map(ToString::to_string);
            let hold = lead.fence.hold(id, holds_dns, lead.lease_ttl, now);
            let held = refused.or_else(|| hold.map(|hold| hold.to_string()));
            let may_move = held.is_none();
            why.extend(held.map(|held| (id.clone(), held)));
            may_move
        });
        for one in &due {
            let id = one.address.id.clone();
            let cause = lead.begun.entry(id);
            cause.or_insert_with(|| one.cause.to_string());
        }
        let ended = join_all(due.iter().map(|one| self.move_one(one))).await;
        let mut is_settled = has_quorum == has_majority;
        lead.failed = None;
        for (one, moved) in due.iter().zip(ended) {
            let Move { address, node, .. } = one;
            is_settled = false;
            lead.read_at = None;
            match moved {
                Moved::There(association) => {
                    if let Some(known) = lead.reading.addresses.get_mut(&address.id) {
                        known.association = Some(association.clone());
                    }
                    let (previous, now) = (address.association.clone(), Instant::now().into_std());
                    lead.fence.moved(&address.id, previous, association, now);
                    let cause = lead.begun.remove(&address.id).unwrap_or_default();
                    tracing::info!(address = %address.address, %node, cause, "moved an Elastic IP");
                    let placed = Placed {
                        node: Some(node.clone()),
                        since_ms: now_ms(),
                        cause,
                    };
                    lead.placed.insert(address.address, placed);
                }
                Moved::Elsewhere => {
                    lead.begun.remove(&address.id);
                    why.insert(address.id.clone(), "another EC2 client is moving it".to_owned());
                }
                Moved::Failed(error) => {
                    tracing::warn!(address = %address.address, %node, %error, "cannot move an Elastic IP");
                    why.insert(address.id.clone(), error.to_string());
                    lead.failed = Some(error);
                }
            }
        }
        is_settled
    }

    async fn move_one(&self, one: &Move) -> Moved {
        if let Err(error) = self.ec2.release(&one.address).await {
            return Moved::Failed(error);
        }
        match self.ec2.associate(&one.address, &one.to).await {
            Ok(Some(association)) => Moved::There(association),
            Ok(None) => Moved::Elsewhere,
            Err(error) => Moved::Failed(error),
        }
    }

    /// Finds out whether addresses may be moved, before one has to be.
    async fn ask_permission(&self, lead: &mut TermState) {
        let is_recent = lead.asked.as_ref().is_some_and(|(at, refused)| {
            let pause = if refused.is_some() {
                REFUSED
            } else {
                PERMITTED
            };
            at.elapsed() < pause
        });
        if is_recent {
            return;
        }
        let Some((address, place)) = lead.reading.sample_move() else {
            return;
        };
        let refused = self.ec2.may_move(address, place).await.err();
        let refused = refused.filter(|error| matches!(error, SourceError::Refused { .. }));
        // Of one that is nowhere only half of it can be asked.
        if refused.is_some() || address.association.is_some() {
            lead.asked = Some((Instant::now(), refused));
        }
    }

    /// Tells everybody where the addresses are, and what is wrong.
    fn tell(
        &mut self,
        lead: &mut TermState,
        view: &View,
        nodes: &BTreeMap<NodeId, Node>,
        why: &BTreeMap<String, String>,
        error: Option<&SourceError>,
    ) {
        let stranded = lead.reading.stranded(nodes);
        // What no address needs yet is no reason to have another node lead.
        let needed = lead.refused().filter(|_| !stranded.is_empty());
        let failed = error.or(lead.failed.as_ref()).or(needed);
        let inability = failed.and_then(Inability::of_aws);
        let inaccessible = inability.map(|inability| (String::new(), inability));
        self.fitness
            .set_inaccessible(ResourceKind::ElasticIps, inaccessible.into_iter().collect());
        let error = failed.or(lead.refused());
        let stranded = stranded.into_iter().map(|(id, address)| {
            let why = why.get(&id).cloned().or(error.map(ToString::to_string));
            let none = || "no load balancer in service has a free secondary private IP for it".to_owned();
            (address.to_string(), why.unwrap_or_else(none))
        });
        let stranded: Vec<_> = stranded.collect();
        let obstacles: Vec<_> = match error {
            Some(error) => lead
                .wanted
                .iter()
                .map(|id| (id.clone(), error.to_string()))
                .collect(),
            None => lead.reading.obstacles(nodes, &lead.wanted),
        };
        self.troubles.tell(&with_reasons([
            (MachineTrouble::Stranded, &stranded[..]),
            (MachineTrouble::Immovable, &obstacles[..]),
        ]));
        if lead.read_at.is_none() && lead.placed.is_empty() {
            return;
        }
        let placed = lead.reading.addresses.values().map(|address| {
            let node = lead.reading.holder(address, nodes).cloned();
            (address.address, placed(lead, view, address.address, node))
        });
        let placed: BTreeMap<_, _> = placed.collect();
        if view
            .own()
            .is_none_or(|own| own.report.elastic_ips != placed)
        {
            let placed = placed.clone();
            self.cluster.report(|report| report.elastic_ips = placed);
        }
        lead.placed = placed;
    }
}

/// Since when `address` is at `node`, and why: as this leader knows, or else one before it.
fn placed(lead: &TermState, view: &View, address: Ipv4Addr, node: Option<NodeId>) -> Placed {
    let reports = view.members.iter().map(|member| &member.report.elastic_ips);
    let told = reports.filter_map(|told| told.get(&address));
    let known = lead.placed.get(&address).into_iter().chain(told);
    let known = known.filter(|known| known.node == node);
    let known = known.max_by_key(|known| known.since_ms).cloned();
    known.unwrap_or_else(|| Placed {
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
        let seen = &self.seen;
        let looks_otherwise = |view: &Arc<View>| ServiceState::of(view, &drained) != *seen;
        tokio::select! {
            () = watch_for(&mut self.view, looks_otherwise) => {}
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
        let mut lead = match self.prepare(term) {
            Ok(lead) => lead,
            Err(error) => return Outcome::Failed(error),
        };
        if lead.wanted.is_empty() {
            if view
                .own()
                .is_some_and(|own| !own.report.elastic_ips.is_empty())
            {
                self.cluster.report(|report| report.elastic_ips.clear());
            }
            self.step_down();
            self.lead = Some(lead);
            return Outcome::Inert("the spec has no Elastic IPs");
        }
        let outcome = self.keep(&mut lead, view, &self.seen.clone()).await;
        self.lead = Some(lead);
        outcome
    }
}
