//! The leader task that keeps Elastic IPs (*addresses*) associated with nodes in service. [`super::plan`] decides the
//! moves.
//!
//! - The *snapshot* is the state of the addresses in EC2. It is refreshed before every move. It is also refreshed
//!   periodically, because users can move addresses too.
//! - A *target* is a node's private IP, with which an address can be associated.
//! - A *move* takes two EC2 calls: it disassociates the address, and then associates it with the new target.
//! - An address is *working* if it may currently be serving clients.
//! - An address is *stranded* unless it is on a node that is in service and configured for its target.
//! - A *dry run* is an EC2 call with `DryRun` set, which only tests the permission for a move.
//! - The *fence* delays a move while another leader may be moving the same address, for example during a partition.
//! - The *DNS leases* are ownership records in DNS that only one leader can hold. A leader without a quorum must hold
//!   them to pass the fence.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_aws::{
    Association, Ec2Factory, Ec2Settings, ElasticIpApi, PrivateAddress, SourceError,
};
use hafleet_cluster::{Cluster, View};
use hafleet_dataplane::{Renderer, SpecOrigin};
use hafleet_dns::service::PublicationState;
use hafleet_model::floating_ip::Fence;
use hafleet_model::report::{ElasticIpPlacement, NodeCondition};
use hafleet_model::{Document, DocumentKind, NodeId, RevisionId, Term};
use hafleet_state::{LeaderTask, Outcome, Schedule, leader_term, now_ms, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

use super::history::TargetHistory;
use super::mover::{MoveOutcome, move_address};
use super::plan::{Ec2Snapshot, Move, Node, Nodes, Planner};
use super::read::read_snapshot;
use super::rules::TargetRules;
use crate::conditions::{ConditionReporter, condition_messages};
use crate::dns::listeners::Listeners;
use crate::dns::service_state::{ServiceState, drained_nodes};
use crate::fitness::Fitness;
use crate::fitness::resources::ResourceKind;
use crate::fitness::rule::JobFault;

/// Runs a *round* every 2 s, to notice when a node's HAProxy stops responding. Fleet changes start a round immediately.
pub const SCHEDULE: Schedule = Schedule::every_ms(2_000).backoff_ms(1_000, 10_000);

/// The interval between EC2 queries while nothing has to move. AWS rate-limits API calls.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// The delay before the next round after an attempted move, or while a node's health is uncertain.
const RECHECK_DELAY: Duration = Duration::from_millis(500);
/// The maximum number of background dry runs per round, which keeps a large fleet within EC2's rate limit.
const MAX_DRY_RUNS_PER_ROUND: usize = 3;
const EC2_CALL_TIMEOUT: Duration = Duration::from_secs(5);

const CONDITIONS: &[NodeCondition] = &[
    NodeCondition::ElasticIpsStranded,
    NodeCondition::ElasticIpsImmovable,
];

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
    /// The term in which this leader holds all DNS leases. Holding them shows that no other leader is active.
    leases_held: watch::Receiver<Option<Term>>,
}

/// State that is dropped when this node stops leading.
#[derive(Default)]
struct TermState {
    term: Term,
    /// The revision ID of the spec from which `allocation_ids`, `lease_ttl`, `listeners` and `rules` were derived.
    spec_revision: Option<RevisionId>,
    allocation_ids: BTreeSet<String>,
    /// The TTL of the DNS leases. The fence uses it to wait until another leader's leases have expired.
    lease_ttl: Duration,
    /// Probes the nodes' listeners, to find out which nodes are in service.
    listeners: Listeners,
    rules: TargetRules,
    snapshot: Ec2Snapshot,
    /// `None` forces a refresh of the snapshot in the next round.
    snapshot_read_at: Option<Instant>,
    fence: Fence<Association>,
    last_move_error: Option<SourceError>,
    /// The original cause of each unfinished move, by allocation ID.
    pending_causes: BTreeMap<String, String>,
    history: TargetHistory,
    /// The last association that this leader made for each allocation ID, and its target.
    own_associations: BTreeMap<String, (Association, PrivateAddress)>,
    /// The node that holds each address, and when and why the address moved there.
    placements: BTreeMap<Ipv4Addr, ElasticIpPlacement>,
}

impl TermState {
    fn planner<'a>(&'a self, nodes: &'a Nodes) -> Planner<'a> {
        Planner::new(&self.snapshot, nodes, &self.history, &self.rules)
    }

    /// Forgets failed moves that are no longer relevant.
    fn update_history(&mut self, nodes: &Nodes) {
        self.history.expire(Instant::now());
        for address in self.snapshot.addresses.values() {
            // The history records failures per network interface, and one interface can have several targets. Clear the
            // failure of the interface that now has the address.
            //
            // Keep the failure if the spec forbids the current target. A move to an allowed target on the same
            // interface may have failed and been reverted, and that failure is still relevant.
            if let Some(target) = self.snapshot.current_target(address)
                && self.rules.allows(address, target)
            {
                self.history.record_success(address, target);
            }
        }
        // Forget the failures of drained nodes, so that an operator can end a repaired node's backoff by draining it.
        let drained = nodes
            .values()
            .filter(|node| node.status == PublicationState::Draining);
        for instance in drained.filter_map(|node| node.instance.as_ref()) {
            self.history.clear_failures(&instance.id);
        }
    }

    /// Records where this leader has put the address of `planned`. `to` is the new association and its target, or
    /// `None` if the address was left unassociated.
    fn record_association(&mut self, planned: &Move, to: Option<(Association, PrivateAddress)>) {
        let id = &planned.address.id;
        let previous = planned.address.association.clone();
        let now = Instant::now().into_std();
        self.snapshot.set_association(id, to.as_ref());
        match (to, previous) {
            (Some(to), previous) => {
                self.fence.record_move(id, previous, to.0.clone(), now);
                self.own_associations.insert(id.clone(), to);
            }
            (None, Some(previous)) => self.fence.record_release(id, previous, now),
            (None, None) => {}
        }
    }

    /// Records the outcome of a move, and returns the reason if the move did not succeed.
    fn record_outcome(&mut self, planned: &Move, outcome: MoveOutcome) -> Option<String> {
        let Move {
            address, node, to, ..
        } = planned;
        self.snapshot_read_at = None;
        let (reason, error) = match outcome {
            MoveOutcome::Associated(association) => {
                self.record_association(planned, Some((association, to.clone())));
                self.history.record_success(address, to);
                let cause = self.pending_causes.remove(&address.id).unwrap_or_default();
                tracing::info!(address = %address.address, %node, cause, "moved an Elastic IP");
                let placement = ElasticIpPlacement {
                    node: Some(node.clone()),
                    since_ms: now_ms(),
                    cause,
                };
                self.placements.insert(address.address, placement);
                return None;
            }
            MoveOutcome::LostRace => {
                self.pending_causes.remove(&address.id);
                return Some("another EC2 client is moving it".to_owned());
            }
            MoveOutcome::DisassociationFailed(error) => (error.to_string(), error),
            MoveOutcome::AssociationFailed { error, restored } => {
                if restored.is_some() {
                    // The address is back on its previous target, so the move is over.
                    self.pending_causes.remove(&address.id);
                }
                self.record_association(planned, restored);
                self.history
                    .record_failure(address, to, error.clone(), Instant::now());
                (format!("{node} cannot take it: {error}"), error)
            }
        };
        tracing::warn!(address = %address.address, %node, %error, "cannot move an Elastic IP");
        self.last_move_error = Some(error);
        Some(reason)
    }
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

    /// Takes the `TermState` of `term` out of `self`, or creates a new one. Loads the newest spec into that state.
    fn take_term_state(&mut self, term: Term) -> Result<TermState, String> {
        let term_state = self
            .term_state
            .take()
            .filter(|term_state| term_state.term == term);
        let mut term_state = term_state.unwrap_or_else(|| TermState {
            term,
            ..TermState::default()
        });
        let newest = self.spec.borrow_and_update().clone();
        let unloaded =
            newest.filter(|document| term_state.spec_revision != Some(document.revision_id()));
        let Some(document) = unloaded else {
            return Ok(term_state);
        };
        let loaded = self.renderer.fleet.specs.read(&document);
        let loaded = loaded.map_err(|error| error.to_string())?;
        term_state.allocation_ids = loaded.spec.elastic_ips().map(str::to_owned).collect();
        term_state.lease_ttl = loaded.spec.dns.lease_ttl.duration();
        if !term_state.allocation_ids.is_empty() {
            let config = self.renderer.read(document.body(), SpecOrigin::Stored);
            let config = config.map_err(|error| error.to_string())?;
            let spec = &config.spec;
            let rendered = config.rendered();
            let local_address = self.renderer.inspector.node().address;
            term_state.listeners = Listeners::new(&spec.dns, rendered.listeners(), local_address);
            term_state.rules = TargetRules::new(spec, rendered, local_address);
        }
        term_state.spec_revision = Some(document.revision_id());
        term_state.snapshot_read_at = None;
        Ok(term_state)
    }

    async fn run_round(
        &mut self,
        term_state: &mut TermState,
        view: &View,
        service_state: &ServiceState,
    ) -> Outcome {
        let observations = term_state
            .listeners
            .observe_nodes(&service_state.nodes)
            .await;
        let has_uncertain_node = observations
            .values()
            .any(|node| matches!(node.publication_state(), PublicationState::Uncertain(_)));
        let reports = view
            .members
            .iter()
            .map(|member| (&member.report.id, &*member.report));
        let reports: BTreeMap<_, _> = reports.collect();
        let nodes = observations.iter().map(|(id, observation)| {
            (id.clone(), Node::new(observation, reports.get(id).copied()))
        });
        let nodes: Nodes = nodes.collect();
        term_state.update_history(&nodes);

        let is_refresh_due = term_state
            .snapshot_read_at
            .is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL);
        let mut read_error = None;
        // Also refresh the snapshot if it suggests a move, because a move must never be based on cached data.
        if is_refresh_due || !term_state.planner(&nodes).moves().is_empty() {
            match self
                .fetch_snapshot(term_state, &nodes, service_state.has_quorum)
                .await
            {
                Ok(snapshot) => {
                    term_state.snapshot = snapshot;
                    term_state.snapshot_read_at = Some(Instant::now());
                }
                Err(error) => read_error = Some(error),
            }
        }

        // `blockers` collects the reason why each address could not move, by allocation ID.
        let mut blockers = BTreeMap::new();
        let mut needs_recheck = false;
        if read_error.is_none() {
            needs_recheck = self
                .apply_moves(term_state, &nodes, service_state.has_quorum, &mut blockers)
                .await;
            self.check_permissions(term_state, &nodes).await;
        } else {
            // Nothing moves in this round, but the fence must still track the quorum.
            term_state
                .fence
                .set_quorum(service_state.has_quorum, Instant::now().into_std());
        }

        self.report_problems(term_state, &nodes, &blockers, read_error.as_ref());
        self.report_placements(term_state, view, &nodes);
        match read_error.as_ref().or(term_state.last_move_error.as_ref()) {
            Some(error) => Outcome::Failed(error.to_string()),
            None if has_uncertain_node || needs_recheck => Outcome::defer(
                RECHECK_DELAY,
                "an Elastic IP is moving, or a node's health is uncertain",
            ),
            None => Outcome::Done,
        }
    }

    /// Queries EC2 for the Elastic IPs and their possible targets.
    ///
    /// EC2 is eventually consistent, and may still return the association from before this leader's last move.
    /// `Fence::observe` replaces such a stale association with the current one.
    async fn fetch_snapshot(
        &self,
        term_state: &mut TermState,
        nodes: &Nodes,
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
        // EC2 may also return stale data about which target holds an address. The target of an association never
        // changes. If an association that this leader made still exists, use the target that was recorded with it.
        term_state.own_associations.retain(|id, (association, _)| {
            let address = snapshot.addresses.get(id);
            address.is_some_and(|address| address.association.as_ref() == Some(&*association))
        });
        for (id, own) in &term_state.own_associations {
            snapshot.set_association(id, Some(own));
        }
        Ok(snapshot)
    }

    /// Performs the moves that are needed and allowed. Returns whether the next round should start early. For each
    /// address that could not move, adds the reason to `blockers`, by allocation ID.
    async fn apply_moves(
        &self,
        term_state: &mut TermState,
        nodes: &Nodes,
        view_has_quorum: bool,
        blockers: &mut BTreeMap<String, String>,
    ) -> bool {
        term_state.last_move_error = None;
        let planned = term_state.planner(nodes).moves();
        let planned_count = planned.len();
        let verified = self.verify_moves(term_state, planned).await;
        let has_rejected_move = verified.len() != planned_count;

        // Just after a partition starts, the membership view may still show a quorum. The quorum must therefore confirm
        // the term before every move.
        let is_quorum_confirmed = view_has_quorum
            && (verified.is_empty() || self.cluster.confirm_term(term_state.term).await);
        let now = Instant::now().into_std();
        term_state.fence.set_quorum(is_quorum_confirmed, now);
        let holds_dns_leases = *self.leases_held.borrow() == Some(term_state.term);
        let mut moves = Vec::new();
        for planned in verified {
            let id = &planned.address.id;
            let fence_reason =
                term_state
                    .fence
                    .hold_reason(id, holds_dns_leases, term_state.lease_ttl, now);
            if let Some(reason) = fence_reason {
                blockers.insert(id.clone(), reason.to_string());
            } else {
                moves.push(planned);
            }
        }

        // Keep the cause from the first attempt. A failed attempt may leave the address disassociated, and the planner
        // then gives the retry a different cause.
        for planned in &moves {
            let id = planned.address.id.clone();
            let cause = term_state.pending_causes.entry(id);
            cause.or_insert_with(|| planned.cause.to_string());
        }
        let term = term_state.term;
        let snapshot = &term_state.snapshot;
        let outcomes = join_all(moves.iter().map(|planned| {
            let previous = snapshot.current_target(&planned.address);
            let revert_to = if planned.is_working { previous } else { None };
            move_address(
                &*self.ec2,
                planned,
                revert_to,
                self.may_revert(term, is_quorum_confirmed),
            )
        }))
        .await;
        for (planned, outcome) in moves.iter().zip(outcomes) {
            let blocker = term_state.record_outcome(planned, outcome);
            if let Some(blocker) = blocker {
                blockers.insert(planned.address.id.clone(), blocker);
            }
        }

        let has_confirmation_failed = view_has_quorum && !is_quorum_confirmed;
        let has_attempted_move = !moves.is_empty();
        has_rejected_move || has_confirmation_failed || has_attempted_move
    }

    /// Returns whether this leader may revert a failed move (I21).
    ///
    /// - If the move was made with a quorum, a quorum must confirm the term again.
    /// - If it was made without a quorum, this node must still be the leader and hold the DNS leases.
    async fn may_revert(&self, term: Term, had_quorum: bool) -> bool {
        if had_quorum {
            return self.cluster.confirm_term(term).await;
        }
        let is_leader = leader_term(&self.view.borrow()) == Some(term);
        is_leader && *self.leases_held.borrow() == Some(term)
    }

    /// Tests `moves` with dry runs, and returns those that may proceed.
    ///
    /// - Moving a working address always needs a new, successful dry run, because a failed move would cut off clients.
    /// - Moving any other address is a failover. Only a permission error in the dry run stops a failover. The dry run
    ///   is skipped if an earlier one succeeded, or if the address is unassociated.
    async fn verify_moves(&self, term_state: &mut TermState, moves: Vec<Move>) -> Vec<Move> {
        let history = &mut term_state.history;
        let (to_test, mut verified): (Vec<_>, Vec<_>) = moves.into_iter().partition(|planned| {
            let Move { address, to, .. } = planned;
            planned.is_working
                || (address.association.is_some() && !history.is_granted(address, to))
        });
        let dry_runs = to_test
            .iter()
            .map(|planned| self.ec2.dry_run_move(&planned.address, &planned.to));
        let results = join_all(dry_runs).await;
        for (planned, result) in to_test.into_iter().zip(results) {
            let now = Instant::now();
            history.record_dry_run(&planned.address, &planned.to, &result, now);
            match result {
                // Skip the move. `record_dry_run` has already recorded the denial.
                Err(SourceError::Denied { .. }) => {}
                // EC2 rejects this move as invalid. Record a failure, so that the planner tries another target.
                Err(error @ SourceError::Unconfigured { .. }) if planned.is_working => {
                    history.record_failure(&planned.address, &planned.to, error, now);
                }
                Err(error) if planned.is_working => term_state.last_move_error = Some(error),
                // The dry run succeeded, or this is a failover, which proceeds despite other errors.
                _ => verified.push(planned),
            }
        }
        verified
    }

    /// Runs background dry runs of possible future moves, so that a missing permission is reported before a failover
    /// needs it. Each possible move is retested periodically, and the most overdue moves are tested first.
    async fn check_permissions(&self, term_state: &mut TermState, nodes: &Nodes) {
        let history = &term_state.history;
        let now = Instant::now();
        let mut due = term_state.planner(nodes).possible_moves();
        due.retain(|(address, target)| {
            history
                .recheck_at(address, target)
                .is_none_or(|at| at <= now)
        });
        due.sort_by_key(|(address, target)| history.recheck_at(address, target));
        let due = due.into_iter().take(MAX_DRY_RUNS_PER_ROUND);
        let due: Vec<_> = due
            .map(|(address, target)| (address.clone(), target.clone()))
            .collect();
        let dry_runs = due
            .iter()
            .map(|(address, target)| self.ec2.dry_run_move(address, target));
        let results = join_all(dry_runs).await;
        for ((address, target), result) in due.iter().zip(results) {
            term_state
                .history
                .record_dry_run(address, target, &result, Instant::now());
        }
    }

    /// Reports AWS failures to `fitness`, and stranded or immovable addresses as conditions of this node.
    fn report_problems(
        &mut self,
        term_state: &TermState,
        nodes: &Nodes,
        blockers: &BTreeMap<String, String>,
        read_error: Option<&SourceError>,
    ) {
        let planner = term_state.planner(nodes);
        let addresses = term_state.snapshot.addresses.values();
        let stranded: Vec<_> = addresses
            .filter(|address| planner.is_stranded(address))
            .collect();
        // Reporting a failure to `fitness` may transfer leadership to another node. A missing IAM permission is worth
        // a transfer only while an address is stranded.
        let blocking_denial = if stranded.is_empty() {
            None
        } else {
            planner.general_denial()
        };
        let failure = read_error
            .or(term_state.last_move_error.as_ref())
            .or(blocking_denial);
        let fault = failure.and_then(JobFault::from_source_error);
        // The fault concerns all Elastic IPs, so the resource name is empty.
        let inaccessible = fault.map(|fault| (String::new(), fault));
        self.fitness
            .set_inaccessible(ResourceKind::ElasticIps, inaccessible.into_iter().collect());

        // Report the stranded addresses, and the *obstacles*: problems that would prevent a future failover.
        let stranded = stranded.into_iter().map(|address| {
            let reason = planner
                .unconfigured_holder_reason(address)
                .or_else(|| blockers.get(&address.id).cloned())
                .or_else(|| read_error.map(ToString::to_string))
                .unwrap_or_else(|| planner.stranded_reason(address));
            (address.address.to_string(), reason)
        });
        let stranded: Vec<_> = stranded.collect();
        let mut obstacles = planner.obstacles(&term_state.allocation_ids);
        // Report the AWS failure as the obstacle of every address in two cases: the snapshot could not be read, or the
        // planner found no more specific obstacle.
        let affects_all_addresses = read_error.is_some() || obstacles.is_empty();
        if affects_all_addresses && let Some(error) = failure {
            let ids = term_state.allocation_ids.iter();
            obstacles = ids.map(|id| (id.clone(), error.to_string())).collect();
        }
        self.conditions.update(&condition_messages([
            (NodeCondition::ElasticIpsStranded, &stranded[..]),
            (NodeCondition::ElasticIpsImmovable, &obstacles[..]),
        ]));
    }

    fn clear_problems(&mut self) {
        self.fitness
            .set_inaccessible(ResourceKind::ElasticIps, BTreeMap::new());
        self.conditions.update(&BTreeMap::new());
    }

    /// Gossips which node holds each address. Does nothing until a snapshot has been read.
    fn report_placements(&self, term_state: &mut TermState, view: &View, nodes: &Nodes) {
        if term_state.snapshot_read_at.is_none() && term_state.placements.is_empty() {
            return;
        }
        let planner = term_state.planner(nodes);
        let placements = term_state.snapshot.addresses.values().map(|address| {
            let node = planner.holder(address).map(|(id, _)| id.clone());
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

/// Returns when and why `address` moved to `node`, according to this leader's records or an earlier leader's report. If
/// the move is not recorded anywhere, returns the current time and an empty cause.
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
        self.clear_problems();
    }

    async fn lead(&mut self, term: Term, view: &View) -> Outcome {
        let mut term_state = match self.take_term_state(term) {
            Ok(term_state) => term_state,
            Err(error) => return Outcome::Failed(error),
        };
        if term_state.allocation_ids.is_empty() || self.renderer.fleet.is_on_hold() {
            if view
                .local_member()
                .is_some_and(|local| !local.report.elastic_ips.is_empty())
            {
                self.cluster
                    .update_report(|report| report.elastic_ips.clear());
            }
            self.clear_problems();
            self.term_state = Some(term_state);
            return Outcome::Idle("the spec has no Elastic IPs, or the fleet is on hold");
        }
        let outcome = self
            .run_round(&mut term_state, view, &self.service_state.clone())
            .await;
        self.term_state = Some(term_state);
        outcome
    }
}
