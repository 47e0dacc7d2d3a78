//! The leader task that keeps Elastic IPs associated with nodes in service. It keeps a *snapshot* of their state in
//! EC2, and refreshes it before every move and also periodically, because users can move addresses too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_aws::{Association, Ec2Factory, Ec2Settings, ElasticIpApi, SourceError};
use hafleet_cluster::{Cluster, View};
use hafleet_dataplane::Renderer;
use hafleet_dns::service::PublicationState;
use hafleet_model::floating_ip::Fence;
use hafleet_model::report::{ElasticIpPlacement, NodeCondition};
use hafleet_model::{Document, DocumentKind, NodeId, RevisionId, Term};
use hafleet_state::{LeaderTask, Outcome, Schedule, now_ms, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

use super::plan::{Ec2Snapshot, Move, Node};
use super::read::read_snapshot;
use crate::conditions::{ConditionReporter, condition_messages};
use crate::dns::listeners::Listeners;
use crate::dns::service_state::{ServiceState, drained_nodes};
use crate::fitness::Fitness;
use crate::fitness::resources::ResourceKind;
use crate::fitness::rule::JobFault;
use crate::instance::Ec2Instance;

/// Fleet changes wake the loop immediately. The interval serves to detect listeners that stop responding.
pub const SCHEDULE: Schedule = Schedule::every_ms(2_000).backoff_ms(1_000, 10_000);

/// The interval between EC2 queries while nothing has to move. AWS rate-limits API calls.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// The delay before the next round after an attempted move, or while a node's health is uncertain.
const RECHECK_DELAY: Duration = Duration::from_millis(500);
/// The intervals between permission checks, after a successful check and after a denied one.
const PERMITTED_RECHECK_INTERVAL: Duration = Duration::from_secs(600);
const DENIED_RECHECK_INTERVAL: Duration = Duration::from_secs(10);
const EC2_CALL_TIMEOUT: Duration = Duration::from_secs(5);

const CONDITIONS: &[NodeCondition] = &[NodeCondition::Stranded, NodeCondition::Immovable];

pub struct ElasticIpController {
    fitness: Fitness,
    renderer: Renderer,
    cluster: Cluster,
    ec2: Arc<dyn ElasticIpApi>,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,
    /// The state of the nodes in the last round.
    service_state: ServiceState,
    term_state: Option<TermState>,
    conditions: ConditionReporter,
    /// The term in which this leader holds the leases on all DNS records, which shows that no other leader is active.
    leases_held: watch::Receiver<Option<Term>>,
}

/// State that is dropped when this node stops leading.
#[derive(Default)]
struct TermState {
    term: Term,
    /// The revision ID of the spec from which `allocation_ids`, `lease_ttl` and `listeners` were derived.
    spec: Option<RevisionId>,
    allocation_ids: BTreeSet<String>,
    lease_ttl: Duration,
    listeners: Listeners,
    snapshot: Ec2Snapshot,
    snapshot_read_at: Option<Instant>,
    /// Delays moves while another leader may still be moving the same addresses.
    fence: Fence<Association>,
    last_move_error: Option<SourceError>,
    /// Why each unfinished move was started, by allocation ID. The address may currently be disassociated.
    pending_causes: BTreeMap<String, String>,
    permission_check: Option<PermissionCheck>,
    /// The node that holds each address, and when and why the address moved there.
    placements: BTreeMap<Ipv4Addr, ElasticIpPlacement>,
}

/// The result of the last dry run that tested the permission to move addresses.
struct PermissionCheck {
    checked_at: Instant,
    denial: Option<SourceError>,
}

impl TermState {
    fn permission_error(&self) -> Option<&SourceError> {
        self.permission_check.as_ref()?.denial.as_ref()
    }
}

enum MoveOutcome {
    Associated(Association),
    /// Another EC2 client associated the address first.
    LostRace,
    Failed(SourceError),
}

impl ElasticIpController {
    pub fn new(
        renderer: Renderer,
        fitness: Fitness,
        ec2: Ec2Factory,
        leases_held: watch::Receiver<Option<Term>>,
    ) -> Self {
        let cluster = renderer.fleet.cluster.clone();
        let settings = Ec2Settings {
            timeout: EC2_CALL_TIMEOUT,
            ..Ec2Settings::default()
        };
        Self {
            ec2: ec2(settings),
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            overrides: cluster.document(DocumentKind::Overrides),
            service_state: ServiceState::default(),
            term_state: None,
            conditions: ConditionReporter::new(&cluster, CONDITIONS),
            leases_held,
            fitness,
            renderer,
            cluster,
        }
    }

    /// Takes or creates the state for `term`, and updates it for the newest spec.
    fn take_term_state(&mut self, term: Term) -> Result<TermState, String> {
        let term_state = self
            .term_state
            .take()
            .filter(|term_state| term_state.term == term);
        let mut term_state = term_state.unwrap_or_else(|| TermState {
            term,
            ..TermState::default()
        });
        let document = self.spec.borrow_and_update().clone();
        let document = document.filter(|document| term_state.spec != Some(document.revision_id()));
        let Some(document) = document else {
            return Ok(term_state);
        };
        let loaded = self.renderer.fleet.specs.read(&document);
        let loaded = loaded.map_err(|error| error.to_string())?;
        term_state.allocation_ids = loaded.spec.elastic_ips().map(str::to_owned).collect();
        term_state.lease_ttl = loaded.spec.dns.lease_ttl.duration();
        if !term_state.allocation_ids.is_empty() {
            term_state.listeners = Listeners::from_spec(&self.renderer, &document)?;
        }
        term_state.spec = Some(document.revision_id());
        term_state.snapshot_read_at = None;
        Ok(term_state)
    }

    async fn run_round(
        &mut self,
        term_state: &mut TermState,
        view: &View,
        state: &ServiceState,
    ) -> Outcome {
        let nodes = term_state.listeners.observe_nodes(&state.nodes).await;
        let has_uncertain_node = nodes
            .values()
            .any(|node| matches!(node.publication_state(), PublicationState::Uncertain(_)));
        let instances = view.members.iter().filter_map(|member| {
            let instance = Ec2Instance::from_report(&member.report)?;
            Some((member.report.id.clone(), instance))
        });
        let mut instances: BTreeMap<_, _> = instances.collect();
        let nodes = nodes.iter().map(|(id, observation)| {
            let node = Node::new(observation, instances.remove(id));
            (id.clone(), node)
        });
        let nodes: BTreeMap<_, _> = nodes.collect();

        let is_refresh_due = term_state
            .snapshot_read_at
            .is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL);
        let mut error = None;
        // Never move an address based on a cached snapshot.
        if is_refresh_due || !term_state.snapshot.moves(&nodes).is_empty() {
            match self
                .fetch_snapshot(term_state, &nodes, state.has_quorum)
                .await
            {
                Ok(snapshot) => {
                    term_state.snapshot = snapshot;
                    term_state.snapshot_read_at = Some(Instant::now());
                }
                Err(read_error) => error = Some(read_error),
            }
        }
        let mut blockers = BTreeMap::new();
        let mut is_settled = true;
        if error.is_none() {
            self.check_permission(term_state).await;
            is_settled = self
                .apply_moves(term_state, &nodes, state.has_quorum, &mut blockers)
                .await;
        } else {
            term_state
                .fence
                .set_quorum(state.has_quorum, Instant::now().into_std());
        }
        self.publish_status(term_state, view, &nodes, &blockers, error.as_ref());
        match error.as_ref().or(term_state.last_move_error.as_ref()) {
            Some(error) => Outcome::Failed(error.to_string()),
            None if has_uncertain_node || !is_settled => Outcome::defer(
                RECHECK_DELAY,
                "an Elastic IP is moving, or a node's health is uncertain",
            ),
            None => Outcome::Done,
        }
    }

    /// Queries EC2 for the Elastic IPs and the private addresses that can hold them. EC2 is eventually consistent, so
    /// the fence replaces any association that predates this leader's last move. The fence also records each
    /// association.
    async fn fetch_snapshot(
        &self,
        term_state: &mut TermState,
        nodes: &BTreeMap<NodeId, Node>,
        view_has_quorum: bool,
    ) -> Result<Ec2Snapshot, SourceError> {
        let instances = nodes.values().filter_map(|node| node.instance.clone());
        let mut snapshot =
            read_snapshot(&*self.ec2, instances.collect(), &term_state.allocation_ids).await?;
        let now = Instant::now().into_std();
        for (id, address) in &mut snapshot.addresses {
            term_state
                .fence
                .observe(id, &mut address.association, view_has_quorum, now);
        }
        Ok(snapshot)
    }

    /// Performs the moves that are needed and allowed, and returns whether no early recheck is needed. For each address
    /// that could not move, adds the reason to `blockers`, by allocation ID.
    async fn apply_moves(
        &self,
        term_state: &mut TermState,
        nodes: &BTreeMap<NodeId, Node>,
        view_has_quorum: bool,
        blockers: &mut BTreeMap<String, String>,
    ) -> bool {
        let mut moves = term_state.snapshot.moves(nodes);
        // Gossip notices a partition late, so a quorum has to confirm the term before every move.
        let is_quorum_confirmed = view_has_quorum
            && (moves.is_empty() || self.cluster.confirm_term(term_state.term).await);
        let now = Instant::now().into_std();
        term_state.fence.set_quorum(is_quorum_confirmed, now);
        let holds_dns_leases = *self.leases_held.borrow() == Some(term_state.term);
        moves.retain(|planned| {
            let id = &planned.address.id;
            // Without permission to associate the address again, disassociating it would leave it on no node.
            let denied = term_state
                .permission_error()
                .filter(|_| planned.address.association.is_some());
            let denied = denied.map(ToString::to_string);
            let hold =
                term_state
                    .fence
                    .hold_reason(id, holds_dns_leases, term_state.lease_ttl, now);
            let blocker = denied.or_else(|| hold.map(|hold| hold.to_string()));
            let may_move = blocker.is_none();
            blockers.extend(blocker.map(|blocker| (id.clone(), blocker)));
            may_move
        });
        // A failed move may leave the address disassociated, so its retry must remember the original cause.
        for planned in &moves {
            let id = planned.address.id.clone();
            let cause = term_state.pending_causes.entry(id);
            cause.or_insert_with(|| planned.cause.to_string());
        }
        let outcomes = join_all(moves.iter().map(|planned| self.move_address(planned))).await;
        // Recheck early if the quorum that gossip shows did not confirm the term, or if any move was attempted.
        let mut is_settled = is_quorum_confirmed == view_has_quorum;
        term_state.last_move_error = None;
        for (planned, outcome) in moves.iter().zip(outcomes) {
            let Move { address, node, .. } = planned;
            is_settled = false;
            term_state.snapshot_read_at = None;
            match outcome {
                MoveOutcome::Associated(association) => {
                    if let Some(cached) = term_state.snapshot.addresses.get_mut(&address.id) {
                        cached.association = Some(association.clone());
                    }
                    let (previous, now) = (address.association.clone(), Instant::now().into_std());
                    term_state
                        .fence
                        .record_move(&address.id, previous, association, now);
                    let cause = term_state
                        .pending_causes
                        .remove(&address.id)
                        .unwrap_or_default();
                    tracing::info!(address = %address.address, %node, cause, "moved an Elastic IP");
                    let placement = ElasticIpPlacement {
                        node: Some(node.clone()),
                        since_ms: now_ms(),
                        cause,
                    };
                    term_state.placements.insert(address.address, placement);
                }
                MoveOutcome::LostRace => {
                    term_state.pending_causes.remove(&address.id);
                    blockers.insert(
                        address.id.clone(),
                        "another EC2 client is moving it".to_owned(),
                    );
                }
                MoveOutcome::Failed(error) => {
                    tracing::warn!(address = %address.address, %node, %error, "cannot move an Elastic IP");
                    blockers.insert(address.id.clone(), error.to_string());
                    term_state.last_move_error = Some(error);
                }
            }
        }
        is_settled
    }

    async fn move_address(&self, planned: &Move) -> MoveOutcome {
        if let Err(error) = self.ec2.disassociate(&planned.address).await {
            return MoveOutcome::Failed(error);
        }
        match self.ec2.associate(&planned.address, &planned.to).await {
            Ok(Some(association)) => MoveOutcome::Associated(association),
            Ok(None) => MoveOutcome::LostRace,
            Err(error) => MoveOutcome::Failed(error),
        }
    }

    /// Checks with a dry run that moves are permitted, so that a missing permission is reported before a failover.
    async fn check_permission(&self, term_state: &mut TermState) {
        let is_recent = term_state.permission_check.as_ref().is_some_and(|check| {
            let interval = if check.denial.is_some() {
                DENIED_RECHECK_INTERVAL
            } else {
                PERMITTED_RECHECK_INTERVAL
            };
            check.checked_at.elapsed() < interval
        });
        if is_recent {
            return;
        }
        let Some((address, target)) = term_state.snapshot.sample_move() else {
            return;
        };
        let denied = self.ec2.dry_run_move(address, target).await.err();
        let denied = denied.filter(|error| matches!(error, SourceError::Denied { .. }));
        // Do not cache a success for an unassociated address: the permission to disassociate was not tested.
        if denied.is_some() || address.association.is_some() {
            term_state.permission_check = Some(PermissionCheck {
                checked_at: Instant::now(),
                denial: denied,
            });
        }
    }

    /// Publishes the placement of the Elastic IPs and any conditions in this node's report.
    fn publish_status(
        &mut self,
        term_state: &mut TermState,
        view: &View,
        nodes: &BTreeMap<NodeId, Node>,
        blockers: &BTreeMap<String, String>,
        error: Option<&SourceError>,
    ) {
        let stranded = term_state.snapshot.stranded(nodes);
        // Report AWS failures to `fitness`, which may hand over leadership. A missing permission counts only if an
        // address is *stranded*, which means that it is on no node in service.
        let blocking_denial = term_state
            .permission_error()
            .filter(|_| !stranded.is_empty());
        let failure = error
            .or(term_state.last_move_error.as_ref())
            .or(blocking_denial);
        let fault = failure.and_then(JobFault::from_aws);
        let inaccessible = fault.map(|fault| (String::new(), fault));
        self.fitness
            .set_inaccessible(ResourceKind::ElasticIps, inaccessible.into_iter().collect());

        // Report the stranded addresses, and any obstacles that would prevent a failover.
        let error = failure.or(term_state.permission_error());
        let stranded = stranded.into_iter().map(|(id, address)| {
            let reason = blockers
                .get(&id)
                .cloned()
                .or(error.map(ToString::to_string));
            let no_capacity =
                || "no load balancer in service has a free secondary private IP for it".to_owned();
            (address.to_string(), reason.unwrap_or_else(no_capacity))
        });
        let stranded: Vec<_> = stranded.collect();
        let obstacles: Vec<_> = match error {
            Some(error) => term_state
                .allocation_ids
                .iter()
                .map(|id| (id.clone(), error.to_string()))
                .collect(),
            None => term_state
                .snapshot
                .obstacles(nodes, &term_state.allocation_ids),
        };
        self.conditions.update(&condition_messages([
            (NodeCondition::Stranded, &stranded[..]),
            (NodeCondition::Immovable, &obstacles[..]),
        ]));

        // Report which node holds each address, if that is known from a snapshot or an earlier round.
        if term_state.snapshot_read_at.is_none() && term_state.placements.is_empty() {
            return;
        }
        let placements = term_state.snapshot.addresses.values().map(|address| {
            let node = term_state.snapshot.holder(address, nodes).cloned();
            (
                address.address,
                find_placement(term_state, view, address.address, node),
            )
        });
        let placements: BTreeMap<_, _> = placements.collect();
        if view
            .local_member()
            .is_none_or(|local| local.report.elastic_ips != placements)
        {
            let placements = placements.clone();
            self.cluster
                .update_report(|report| report.elastic_ips = placements);
        }
        term_state.placements = placements;
    }
}

/// Returns when and why `address` moved to `node`, from this leader's records or an earlier leader's report.
fn find_placement(
    term_state: &TermState,
    view: &View,
    address: Ipv4Addr,
    node: Option<NodeId>,
) -> ElasticIpPlacement {
    let reports = view.members.iter().map(|member| &member.report.elastic_ips);
    let reported = reports.filter_map(|reported| reported.get(&address));
    let known = term_state
        .placements
        .get(&address)
        .into_iter()
        .chain(reported);
    let on_node = known.filter(|placement| placement.node == node);
    let newest = on_node.max_by_key(|placement| placement.since_ms).cloned();
    newest.unwrap_or_else(|| ElasticIpPlacement {
        node,
        since_ms: now_ms(),
        cause: String::new(),
    })
}

impl LeaderTask for ElasticIpController {
    const NAME: &'static str = "elastic IPs";
    const CATCH_UP_DELAY: Option<Duration> = Some(RECHECK_DELAY);

    async fn changed(&mut self) {
        let drained = drained_nodes(&self.renderer.fleet.overrides);
        let observed = &self.service_state;
        let has_changed = |view: &Arc<View>| ServiceState::from_view(view, &drained) != *observed;
        tokio::select! {
            () = watch_for(&mut self.view, has_changed) => {}
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.overrides.changed() => {}
            else => std::future::pending().await,
        }
    }

    fn observe(&mut self, view: &View) {
        self.overrides.mark_unchanged();
        self.service_state =
            ServiceState::from_view(view, &drained_nodes(&self.renderer.fleet.overrides));
    }

    fn step_down(&mut self) {
        self.term_state = None;
        self.fitness
            .set_inaccessible(ResourceKind::ElasticIps, BTreeMap::new());
        self.conditions.update(&BTreeMap::new());
    }

    async fn lead(&mut self, term: Term, view: &View) -> Outcome {
        let mut term_state = match self.take_term_state(term) {
            Ok(term_state) => term_state,
            Err(error) => return Outcome::Failed(error),
        };
        if term_state.allocation_ids.is_empty() {
            if view
                .local_member()
                .is_some_and(|local| !local.report.elastic_ips.is_empty())
            {
                self.cluster
                    .update_report(|report| report.elastic_ips.clear());
            }
            // This node still leads. `step_down` is called only to clear the reported problems, so restore the state.
            self.step_down();
            self.term_state = Some(term_state);
            return Outcome::Idle("the spec has no Elastic IPs");
        }
        let outcome = self
            .run_round(&mut term_state, view, &self.service_state.clone())
            .await;
        self.term_state = Some(term_state);
        outcome
    }
}
