//! The membership state machine. Each [`Membership::refresh`] derives the members, the term, the leader and this node's
//! gossip state from its observations of the peers.
//!
//! *Seeds* are the peers listed in a node's configuration. A node is *new* until it becomes an *established* member.
//! That happens when a leader *admits* the node, or when the node *founds* a fleet together with most of its seeds. A
//! new node counts the seeds that it has never reached as dead members.
//!
//! A *head* is the newest revision of a document. An *unfit* node is ineligible to lead. The overrides list the nodes
//! that were *removed* from the fleet. Removed nodes do not count towards the quorum. A *stall* is a period in which
//! this agent did not run, for example because its VM was paused.
//!
//! The invariants depend on the order within a refresh: a new term is durable before any decision uses it, and a claim
//! is durable before it is published. Methods may block on an fsync.

mod leader_evidence;
mod local_report;
mod missed_joins;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_model::{DocumentKind, FleetId, FleetRank, NodeId, Term};

use crate::bootstrap::{SeedStatus, nodes_by_seed};
use crate::clock::Clock;
use crate::config::{RemovedNodesParser, Timing};
use crate::documents::Documents;
use crate::exchange::handlers::HandlerError;
use crate::facts::{Facts, MAX_ADMITTED, UNFIT_NOT_ADMITTED};
use crate::fleet_identity::{FleetIdDecision, FleetIdInputs, NodeFleetState};
use crate::leadership::{Decision, Leadership, Observation, Presence, Role, responsive_leader};
use crate::links::LinkStatus;
use crate::roster::{GossipState, RemovedNodes, Roster, highest_term};
use crate::seeds::ResolvedSeeds;
use crate::storage::{Establishment, Storage};
use crate::store::StoreError;
use crate::succession::rules::SuccessionOutcome;
use crate::terms;
use crate::throttle::LogThrottle;
use crate::view::{LeadershipStatus, LinkState, Liveness, Member, PeerObservation, View};

pub use local_report::LocalReport;

use leader_evidence::LeaderEvidence;

/// How long a node stays ineligible to lead after it failed to persist a term.
const STORE_ERROR_COOLDOWN: Duration = Duration::from_secs(10);

/// A reason why this node lets a peer lead instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Deferral {
    ImplausibleTerm,
    OtherFleet,
    MissedJoins,
    NotAdmitted,
}

impl Deferral {
    fn message(self) -> &'static str {
        match self {
            Self::ImplausibleTerm => {
                "its term is far above those of all other nodes, which reject it: see the Troubleshooting page of the manual"
            }
            Self::OtherFleet => {
                "its documents belong to a different fleet than the majority's, and will be kept as conflicts"
            }
            Self::MissedJoins => {
                "it has missed the joins of nodes that are now unreachable, and would need too small a quorum"
            }
            Self::NotAdmitted => UNFIT_NOT_ADMITTED,
        }
    }
}

#[derive(Debug, Default)]
pub struct MembershipInputs {
    pub gossip: GossipState,
    pub links: HashMap<SocketAddr, LinkStatus>,
    /// The addresses that belong to this node itself. A seed may be such an address.
    pub local_addresses: HashSet<SocketAddr>,
    pub seeds: ResolvedSeeds,
}

#[derive(Debug)]
pub struct MembershipUpdate {
    pub view: View,
    pub facts: Facts,
    /// The addresses of all members and seeds.
    pub addresses: HashSet<SocketAddr>,
    /// Whether the caller should start a *succession attempt*, which asks a quorum to replace an unreachable leader.
    /// The caller passes the outcome to [`Membership::on_succession_finished`].
    pub should_start_succession: bool,
}

#[derive(Debug)]
pub struct MembershipConfig {
    pub local_id: NodeId,
    pub timing: Timing,
    /// See [`ClusterConfig::member_retention`](crate::ClusterConfig::member_retention).
    pub retention: Duration,
    /// See [`ClusterConfig::parse_removed`](crate::ClusterConfig::parse_removed).
    pub parse_removed: RemovedNodesParser,
}

#[derive(Debug)]
pub struct Membership {
    local_id: NodeId,
    clock: Clock,
    documents: Arc<Documents>,
    roster: Roster,
    removed: RemovedNodes,
    local_report: Arc<LocalReport>,
    leadership: Leadership,
    /// The leader that was reachable at the last refresh, which may be this node.
    reachable_leader: Option<NodeId>,
    leader_evidence: LeaderEvidence,
    /// How long this node waits for an observation to be confirmed, for example before it admits a new node.
    confirmation_delay: Duration,
    /// When this node founded a fleet or started, whichever is later. Used until the founding is confirmed.
    founding_since: Instant,
    /// For each peer that is still new, the time since which that peer has been live.
    joining_since: BTreeMap<NodeId, Instant>,
    /// The Unix time at which this node started.
    started_at_ms: i64,
    store_error: Option<TermStoreFailure>,
    deferral_reason: Option<Deferral>,
    pending_switch: Option<PendingFleetSwitch>,
    fleet_rank: FleetRank,
    throttle: LogThrottle,
}

#[derive(Debug)]
struct TermStoreFailure {
    failed_at: Instant,
    message: String,
}

/// A decision to replace the local documents with those of another fleet, usually because that fleet has the majority.
#[derive(Debug, Clone, Copy)]
struct PendingFleetSwitch {
    /// The fleet to switch to. `None` is a fleet without an ID.
    fleet_id: Option<FleetId>,
    decided_at: Instant,
}

impl Membership {
    /// Creates the state of a starting node from `storage`.
    ///
    /// # Errors
    /// Fails if the stored members cannot be read.
    pub fn new(
        config: MembershipConfig,
        storage: Arc<dyn Storage>,
        documents: Arc<Documents>,
        local_report: Arc<LocalReport>,
        clock: Clock,
    ) -> Result<Self, StoreError> {
        let interval = config.timing.gossip_interval;
        let roster = Roster::load(storage, clock.clone(), config.retention, interval)?;
        let leadership = Leadership::new(config.local_id.clone(), config.timing, clock.now());
        Ok(Self {
            local_id: config.local_id,
            started_at_ms: clock.now_ms(),
            founding_since: clock.now(),
            clock,
            removed: RemovedNodes::new(Arc::clone(&documents), config.parse_removed),
            documents,
            roster,
            local_report,
            leadership,
            reachable_leader: None,
            leader_evidence: LeaderEvidence::None,
            confirmation_delay: config.timing.election_delay,
            joining_since: BTreeMap::new(),
            store_error: None,
            deferral_reason: None,
            pending_switch: None,
            fleet_rank: FleetRank::Shared,
            throttle: LogThrottle::default(),
        })
    }

    /// Returns the view at startup, which contains only this node and no leader.
    ///
    /// # Errors
    /// Fails if the term cannot be read.
    pub fn initial_view(&self) -> Result<View, StoreError> {
        let highest = self.documents.highest_term()?;
        Ok(self.view(
            BTreeMap::new(),
            SeedStatus::default(),
            &self.local_facts(),
            highest,
        ))
    }

    /// Records that this node is running. A long gap between calls to this method or [`Membership::refresh`] counts as
    /// a stall, after which this node's observations may be outdated.
    pub fn record_activity(&mut self) {
        self.leadership.record_activity(self.clock.now());
    }

    /// Updates the members and the election from `inputs`, and persists whatever must be durable.
    pub fn refresh(&mut self, inputs: &MembershipInputs) -> MembershipUpdate {
        // Observe the peers and persist the member list.
        self.removed.refresh();
        let removed = self.removed.nodes();
        let now = self.clock.now();
        let mut observations = self
            .roster
            .observe(&inputs.gossip, &inputs.links, removed, now);
        self.leader_evidence.apply_to(&mut observations, now);
        self.roster
            .confirm_members(&observations, removed.contains(&self.local_id));
        self.persist_members(&observations, now);
        let mut addresses: HashSet<_> = observations
            .values()
            .map(|observation| observation.report.address)
            .collect();
        addresses.extend(self.roster.addresses());
        addresses.extend(inputs.seeds.addresses());

        // Decide whether this node may lead, and make the highest term durable before the election step.
        let seed_status = self.evaluate_seeds_and_establish(&observations, inputs);
        let has_implausible_term = self.filter_implausible_terms(&mut observations);
        self.fleet_rank = self.rank_fleet(&observations, inputs);
        self.reconcile_fleet_id(&observations, seed_status.unreached_seeds.len());
        self.deferral_reason = self.find_deferral_reason(&observations, has_implausible_term);
        let highest = self.sync_highest_term(&observations);

        // Run one election step.
        let election_input = self.election_input(
            &observations,
            inputs,
            seed_status.unreached_seeds.len(),
            highest,
        );
        // Read the clock again, so that time spent waiting for the disk counts as a stall.
        let decision = self.leadership.observe(self.clock.now(), &election_input);
        let highest = self.execute(decision, highest);
        let should_start_succession = self
            .leadership
            .should_start_succession(self.clock.now(), &election_input);
        self.reachable_leader = match self.leadership.role() {
            Role::Leader(_) => Some(self.local_id.clone()),
            _ => responsive_leader(&election_input.peers),
        };

        // Build this node's gossip state and its view.
        let mut facts = self.local_facts();
        facts.successor = self.successor(&observations);
        facts.quorum_size = self.quorum_size_to_gossip(&observations, inputs);
        let view = self.view(observations, seed_status, &facts, highest);
        facts.admitted = self.admit_new_nodes(&view);
        MembershipUpdate {
            view,
            facts,
            addresses,
            should_start_succession,
        }
    }

    /// Persists the member list. If that fails, the next refresh retries.
    fn persist_members(&mut self, observations: &BTreeMap<NodeId, PeerObservation>, now: Instant) {
        if let Err(error) = self.roster.persist(observations, self.removed.nodes()) {
            let message = error.to_string();
            if self.throttle.should_log(now, "members", &message) {
                tracing::error!(%error, "failed to persist the member list");
            }
        }
    }

    /// Returns the leader that this node can reach, which may be itself. Peers query this during a succession attempt.
    ///
    /// # Errors
    /// Fails if this node has stalled and its information may be outdated.
    pub fn reachable_leader(&self) -> Result<Option<NodeId>, HandlerError> {
        match self.leadership.is_stale(self.clock.now()) {
            true => Err(HandlerError::Stalled),
            false => Ok(self.reachable_leader.clone()),
        }
    }

    /// Records the outcome of a succession attempt, and returns the delay before the next refresh.
    pub fn on_succession_finished(&mut self, outcome: SuccessionOutcome) -> Duration {
        let now = self.clock.now();
        let elected = match outcome {
            SuccessionOutcome::Elected(term) => {
                let leader = self.leadership.last_leader().cloned();
                let leader_name = leader.as_ref().map(ToString::to_string).unwrap_or_default();
                tracing::info!(leader = leader_name, %term, "a quorum cannot reach the leader and has elected this node");
                self.leader_evidence =
                    leader.map_or(LeaderEvidence::None, LeaderEvidence::Unreachable);
                Some(term)
            }
            SuccessionOutcome::LeaderReachable(leader)
                if self.leadership.is_leader_loss_persistent(now) =>
            {
                // This node lost the leader some time ago, yet a peer still reaches it. Conclude that only this node's
                // link is broken, and treat the leader as reachable for a while.
                let trusted_until = now + self.confirmation_delay;
                self.leader_evidence = LeaderEvidence::Reachable(leader, trusted_until);
                None
            }
            SuccessionOutcome::LeaderReachable(_) | SuccessionOutcome::NoQuorum => None,
        };
        self.leadership.on_succession_finished(now, elected)
    }

    /// Returns the peer that should lead next if this node is handing over its leadership. The successor is the
    /// connected peer with the lowest ID that can lead.
    fn successor(&self, observations: &BTreeMap<NodeId, PeerObservation>) -> Option<NodeId> {
        let is_handing_over =
            self.local_report.is_handing_over() && self.leadership.claim().is_some();
        if !is_handing_over {
            return None;
        }
        let removed = self.removed.nodes();
        let can_lead = |(id, peer): &(&NodeId, &PeerObservation)| {
            peer.is_connected()
                && !peer.has_left
                && peer.report.unfit_reason.is_none()
                && !peer.report.is_new
                && !removed.contains(*id)
        };
        observations.iter().find(can_lead).map(|(id, _)| id.clone())
    }

    /// Returns the new nodes to admit. Only an established leader with a quorum admits nodes.
    ///
    /// A new node must first be live for `confirmation_delay`. That delay lets a leader that has just been partitioned
    /// from the fleet notice the loss of its quorum before it admits the node.
    fn admit_new_nodes(&mut self, view: &View) -> BTreeSet<NodeId> {
        let now = self.clock.now();
        self.track_joining_nodes(view, now);
        let may_admit =
            self.roster.is_established() && view.leadership.is_leader() && view.has_quorum();
        if !may_admit {
            return BTreeSet::new();
        }
        let due = self
            .joining_since
            .iter()
            .filter(|(_, since)| now.saturating_duration_since(**since) >= self.confirmation_delay);
        due.take(MAX_ADMITTED).map(|(id, _)| id.clone()).collect()
    }

    fn track_joining_nodes(&mut self, view: &View, now: Instant) {
        let previous = std::mem::take(&mut self.joining_since);
        for member in view.live_peers() {
            if member.is_counted && member.report.is_new {
                let id = &member.report.id;
                let since = previous.get(id).copied().unwrap_or(now);
                self.joining_since.insert(id.clone(), since);
            }
        }
    }

    /// Returns the reason why this node should let a peer lead instead, if any.
    fn find_deferral_reason(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        has_implausible_term: bool,
    ) -> Option<Deferral> {
        if has_implausible_term {
            return Some(Deferral::ImplausibleTerm);
        }
        if self.pending_switch.is_some() {
            return Some(Deferral::OtherFleet);
        }
        let removed = self.removed.nodes();
        let can_lead = |(id, peer): (&NodeId, &PeerObservation)| {
            // `is_current` means that the report comes from gossip, and not from the stored member list.
            peer.is_current
                && peer.presence() == Presence::Live
                && peer.report.unfit_reason.is_none()
                && !peer.report.is_new
                && !removed.contains(id)
        };
        // Only live peers can make this node switch fleets, but the last reports of dead peers suffice to defer.
        let fleet_id = self.documents.fleet_id();
        let mut rivals = (observations.iter()).filter(|(_, peer)| peer.report.fleet_id != fleet_id);
        if rivals.any(can_lead)
            && let FleetIdDecision::Switch(_) = self.decide_fleet_id(observations, 0, |_| true)
        {
            return Some(Deferral::OtherFleet);
        }
        if self.has_missed_joins(observations) {
            return Some(Deferral::MissedJoins);
        }
        let is_new = !self.roster.is_established();
        (is_new && observations.iter().any(can_lead)).then_some(Deferral::NotAdmitted)
    }

    /// Returns this node's rank. The fleet ID does not suffice, because a fleet may have grown since generating it.
    fn rank_fleet(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &MembershipInputs,
    ) -> FleetRank {
        let is_alone = self.documents.fleet_id().is_some_and(|fleet_id| {
            let mut peers = observations.values();
            fleet_id < FleetId::generate(2, 0)
                && self.removed.nodes().is_empty()
                && peers.all(|peer| peer.report.fleet_id != Some(fleet_id))
        });
        if !is_alone {
            return FleetRank::Shared;
        }
        // A seed without a node proves nothing: it may be left over from a member that this node has forgotten.
        let seeds = nodes_by_seed(&self.local_id, observations, inputs);
        match seeds.iter().flatten().all(|id| *id == self.local_id) {
            true => FleetRank::Standalone,
            false => FleetRank::Joining,
        }
    }

    /// Reconciles this node's fleet ID with those of its peers. A node without an ID can *adopt* the peers' ID. A node
    /// from a different fleet can *switch*: it replaces its documents with those of the peers' fleet.
    ///
    /// A switch waits until the decision has been stable for `confirmation_delay`, because gossip takes time to spread.
    fn reconcile_fleet_id(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        unreached_seed_count: usize,
    ) {
        let is_live = |peer: &PeerObservation| peer.liveness().is_live();
        let decision = self.decide_fleet_id(observations, unreached_seed_count, is_live);
        let now = self.clock.now();
        match decision {
            FleetIdDecision::Keep => self.pending_switch = None,
            FleetIdDecision::Adopt(fleet_id) => {
                self.pending_switch = None;
                match self.documents.set_fleet_id(Some(fleet_id)) {
                    Ok(()) => tracing::info!("adopted the fleet identity"),
                    Err(error) => self.log_fleet_id_error(&error, now),
                }
            }
            FleetIdDecision::Switch(fleet_id) => self.switch_fleet_once_stable(fleet_id, now),
        }
    }

    fn switch_fleet_once_stable(&mut self, fleet_id: Option<FleetId>, now: Instant) {
        let decided_at = match self.pending_switch {
            Some(pending) if pending.fleet_id == fleet_id => pending.decided_at,
            _ => now,
        };
        self.pending_switch = Some(PendingFleetSwitch {
            fleet_id,
            decided_at,
        });
        if now.saturating_duration_since(decided_at) < self.confirmation_delay {
            return;
        }

        tracing::warn!(
            origin = ?fleet_id,
            "the local documents belong to a different fleet than the majority's; keeping \
             them as conflicts and fetching the majority's documents"
        );
        if let Err(error) = self.documents.switch_fleet(fleet_id) {
            self.log_fleet_id_error(&error, now);
            return;
        }
        self.pending_switch = None;
        tracing::info!("replaced the local fleet identity and kept the old documents as conflicts");
    }

    fn log_fleet_id_error(&mut self, error: &StoreError, now: Instant) {
        if self.throttle.should_log(now, "origin", &error.to_string()) {
            tracing::error!(%error, "failed to persist the fleet identity");
        }
    }

    /// Compares the local fleet ID and spec with those of the peers that `is_voter` selects.
    fn decide_fleet_id(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        unreached_seed_count: usize,
        is_voter: fn(&PeerObservation) -> bool,
    ) -> FleetIdDecision {
        let removed = self.removed.nodes();
        // Removed nodes normally do not count. The exception follows a partition in which each side removed the other
        // side's nodes. Once the partition heals, this node may follow a leader that the local overrides list as
        // removed. Only a leader can undo removals, so this node instead counts the removed nodes that are live. It can
        // then see that the other side's fleet has the majority, and switch to that fleet's documents.
        let leader = self
            .reachable_leader
            .as_ref()
            .filter(|id| **id != self.local_id);
        let is_leader_removed = leader.is_some_and(|id| removed.contains(id));
        let is_counted = |(id, peer): &(&NodeId, &PeerObservation)| {
            !removed.contains(*id) || (is_leader_removed && peer.liveness().is_live())
        };

        let counted = || observations.iter().filter(is_counted);
        let voters = counted().filter(|(_, peer)| peer.is_current && is_voter(peer));
        let peers: Vec<_> = voters
            .map(|(_, peer)| NodeFleetState {
                committed_id: peer.report.fleet_id,
                rank: peer.report.fleet_rank,
                spec: peer
                    .report
                    .stored_revisions
                    .get(&DocumentKind::Spec)
                    .copied(),
            })
            .collect();
        let spec = self.documents.newest(DocumentKind::Spec);
        let inputs = FleetIdInputs {
            local: NodeFleetState {
                committed_id: self.documents.fleet_id(),
                rank: Some(self.fleet_rank),
                spec: spec.map(|spec| spec.revision_id()),
            },
            spec_fleet_id: self.documents.effective_fleet_id(),
            peers: &peers,
            member_count: 1 + counted().count() + unreached_seed_count,
            is_in_history: |revision_id| {
                self.documents
                    .is_in_history(DocumentKind::Spec, revision_id)
            },
        };
        inputs.decide()
    }

    /// Removes implausibly high terms from `observations`. Returns whether this node's own term is implausibly high
    /// compared with the majority's term.
    ///
    /// Terms never decrease, so a forged or corrupt term must not spread (invariant I12).
    /// A term that most live nodes have reached is always accepted, so that a new node can join any fleet.
    fn filter_implausible_terms(
        &mut self,
        observations: &mut BTreeMap<NodeId, PeerObservation>,
    ) -> bool {
        let Ok(local_term) = self.documents.highest_term() else {
            return false;
        };

        let live = observations
            .values()
            .filter(|peer| peer.liveness().is_live());
        let established = live.filter(|peer| peer.is_current && !peer.report.is_new);
        let mut terms: Vec<_> = established
            .map(|peer| terms::highest_reported(&peer.report))
            .collect();
        let has_established_peers = !terms.is_empty();
        // Include this node's own term, unless this node is new and can rely on the terms of established peers.
        if self.roster.is_established() || !has_established_peers {
            terms.push(local_term);
        }
        let majority_term = terms::majority_term(terms);
        let known_term = local_term.max(majority_term);
        if terms::is_far_above(majority_term, local_term) {
            // Persist the majority's term, or this node would reject revisions of that term as implausible.
            self.raise_term(majority_term);
        }

        self.strip_implausible_peer_terms(observations, known_term);

        if has_established_peers {
            return terms::is_far_above(local_term, majority_term);
        }
        // No peer's term is available, so compare this node's term with the terms in which its documents were written.
        // A node that knows no peers at all is a single-node fleet, in which any term is plausible.
        let heads = self.documents.heads();
        let written_term = heads
            .iter()
            .map(|(_, revision_id)| revision_id.revision.term)
            .max();
        !observations.is_empty()
            && terms::is_far_above(local_term, written_term.unwrap_or_default())
    }

    fn strip_implausible_peer_terms(
        &mut self,
        observations: &mut BTreeMap<NodeId, PeerObservation>,
        known_term: Term,
    ) {
        for (id, observation) in observations {
            let reported_term = terms::highest_reported(&observation.report);
            let was_stripped = terms::strip_implausible(&mut observation.report, known_term);
            if !was_stripped {
                continue;
            }
            let now = self.clock.now();
            if self.throttle.should_log(now, "far term", id.as_str()) {
                tracing::warn!(node = %id, term = %reported_term, known = %known_term, "ignoring an implausibly high term reported by a peer");
            }
        }
    }

    /// Marks this node as established if a leader has admitted it, or if it can found a fleet.
    ///
    /// Returns the status of the missing seeds, which count as dead members in this node's quorum. An admitted node
    /// gets an empty status. For a node that has founded a fleet, see [`Membership::confirm_founding`].
    fn evaluate_seeds_and_establish(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &MembershipInputs,
    ) -> SeedStatus {
        if self.roster.is_established() {
            return self.confirm_founding(observations, inputs);
        }
        let seed_status = SeedStatus::evaluate(observations, inputs);
        if inputs.gossip.has_admitted(&self.local_id) {
            return self.set_establishment(Establishment::Confirmed, seed_status);
        }

        // If a fleet is already running, wait for its leader to admit this node. A majority of live seeds is not
        // enough, because those seeds could be on the minority side of a partition.
        let belongs_to_running_fleet = |peer: &PeerObservation| {
            let report = &peer.report;
            peer.liveness().is_live()
                && !report.is_new
                && report.stored_revisions.contains_key(&DocumentKind::Spec)
        };
        if observations.values().any(belongs_to_running_fleet) {
            return seed_status;
        }

        // No fleet is running yet, so this node founds one as soon as most known nodes and seeds are live.
        let removed = self.removed.nodes();
        let counted = observations.iter().filter(|(id, _)| !removed.contains(*id));
        let local_count = usize::from(!removed.contains(&self.local_id));
        let known_count = local_count + counted.clone().count() + seed_status.unreached_seeds.len();
        let live = counted.filter(|(_, observation)| observation.liveness().is_live());
        let is_majority_live = (local_count + live.count()) * 2 > known_count;
        // `seed_shortfall` is set if too few of the seeds are live.
        if !is_majority_live || seed_status.seed_shortfall.is_some() {
            return seed_status;
        }
        self.founding_since = self.clock.now();
        self.set_establishment(Establishment::Founding, seed_status)
    }

    /// Returns the seed status of an established node. The status is empty unless the node has just founded a fleet.
    ///
    /// Until the founding is confirmed, each of the node's quorums must include most of its seeds. This guards
    /// against a partition during the founding: both sides may briefly count the same seed as live, and each side may
    /// then found a fleet. The founding is confirmed in either of these cases:
    ///
    /// - A majority of the seeds is live after `confirmation_delay`, or when this node receives a user's change from
    ///   a leader. The endpoints do not count, because discovery writes them.
    /// - The fleet has committed a spec, or has removed a node, which may be a lost seed.
    fn confirm_founding(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &MembershipInputs,
    ) -> SeedStatus {
        if !self.roster.is_founding() {
            return SeedStatus::default();
        }
        let seed_shortfall = SeedStatus::evaluate(observations, inputs).seed_shortfall;
        let has_delay_passed = self
            .clock
            .now()
            .saturating_duration_since(self.founding_since)
            >= self.confirmation_delay;
        let has_received_change = self.leadership.claim().is_none()
            && self
                .documents
                .heads()
                .iter()
                .any(|(kind, _)| !kind.is_observed());
        let is_running = self.documents.fleet_id().is_some() || !self.removed.nodes().is_empty();
        let is_confirmed =
            is_running || (seed_shortfall.is_none() && (has_received_change || has_delay_passed));
        let seed_status = SeedStatus {
            seed_shortfall,
            founding_seeds: nodes_by_seed(&self.local_id, observations, inputs),
            ..SeedStatus::default()
        };
        match is_confirmed {
            true => self.set_establishment(Establishment::Confirmed, seed_status),
            false => seed_status,
        }
    }

    /// Marks this node as established, so that its quorum is computed from the stored member list.
    ///
    /// Returns an empty status, or the unchanged `seed_status` if the write fails.
    fn set_establishment(
        &mut self,
        establishment: Establishment,
        seed_status: SeedStatus,
    ) -> SeedStatus {
        match self.roster.set_establishment(establishment) {
            Ok(()) => SeedStatus::default(),
            Err(error) => {
                let now = self.clock.now();
                let message = error.to_string();
                if self.throttle.should_log(now, "established", &message) {
                    tracing::error!(%error, "failed to persist that this node has joined the fleet");
                }
                seed_status
            }
        }
    }

    /// Returns the highest known term, and persists it if it is new.
    fn sync_highest_term(&mut self, observations: &BTreeMap<NodeId, PeerObservation>) -> Term {
        let head_terms = self
            .documents
            .heads()
            .into_iter()
            .map(|(_, revision_id)| revision_id.revision.term);
        let observed = head_terms
            .chain([highest_term(observations)])
            .max()
            .unwrap_or_default();
        match self.documents.highest_term() {
            Ok(durable) if durable >= observed => durable,
            Ok(_) => self.raise_term(observed).unwrap_or(observed),
            Err(error) => {
                self.record_store_error(&error);
                observed
            }
        }
    }

    /// Persists `term` and returns the resulting highest term. On failure, returns `None` and makes this node unfit.
    fn raise_term(&mut self, term: Term) -> Option<Term> {
        match self.documents.raise_term(term) {
            Ok(highest) => Some(highest),
            Err(error) => {
                self.record_store_error(&error);
                None
            }
        }
    }

    fn record_store_error(&mut self, error: &StoreError) {
        let now = self.clock.now();
        let message = error.to_string();
        if self.throttle.should_log(now, "term", &message) {
            tracing::error!(%error, "failed to persist the term, so this node cannot lead");
        }
        self.store_error = Some(TermStoreFailure {
            failed_at: now,
            message,
        });
    }

    fn election_input(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &MembershipInputs,
        unreached_seed_count: usize,
        highest: Term,
    ) -> Observation {
        let removed = self.removed.nodes();
        let counted = observations.iter().filter(|(id, _)| !removed.contains(*id));
        let local_count = usize::from(!removed.contains(&self.local_id));
        let known_count = local_count + counted.clone().count() + unreached_seed_count;
        let connected = counted.filter(|(_, observation)| observation.is_connected());
        let connected_count = local_count + connected.count();
        Observation {
            peers: observations
                .values()
                .map(PeerObservation::election_peer)
                .collect(),
            unfit_reason: self.unfit_reason(),
            highest_term: highest,
            have_all_responded: self.have_all_responded(observations, inputs),
            is_majority_connected: connected_count * 2 > known_count,
        }
    }

    fn unfit_reason(&self) -> Option<String> {
        self.withdrawal_reason()
            .or_else(|| Some(self.deferral_reason?.message().to_owned()))
            .or_else(|| self.local_report.snapshot().report.unfit_reason.clone())
    }

    /// Returns why this node must not lead even if no peer can: a failed store, or a resignation.
    fn withdrawal_reason(&self) -> Option<String> {
        let store_error = self.store_error.as_ref().filter(|failure| {
            self.clock
                .now()
                .saturating_duration_since(failure.failed_at)
                < STORE_ERROR_COOLDOWN
        });
        store_error
            .map(|failure| failure.message.clone())
            .or_else(|| self.local_report.resignation_reason())
    }

    /// Returns whether all members and seeds have responded. A member that has left counts as having responded.
    fn have_all_responded(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &MembershipInputs,
    ) -> bool {
        let has_responded =
            |observation: &PeerObservation| observation.has_left || observation.is_connected();
        let has_seed_responded = |address: SocketAddr| {
            let link = inputs
                .links
                .get(&address)
                .filter(|link| link.state == LinkState::Connected);
            let peer = link.and_then(|link| link.peer.as_ref());
            inputs.local_addresses.contains(&address)
                || peer.is_some_and(|peer| observations.get(peer).is_some_and(has_responded))
        };
        observations.values().all(has_responded) && inputs.seeds.all_match(has_seed_responded)
    }

    /// Executes an election decision, and returns the resulting highest term.
    fn execute(&mut self, decision: Decision, highest: Term) -> Term {
        match decision {
            Decision::NoChange => highest,
            Decision::StepDown => {
                tracing::info!("stepping down as leader");
                self.local_report.set_claim(None);
                highest
            }
            Decision::Claim(term) => match self.raise_term(term) {
                Some(durable) if durable == term => {
                    tracing::info!(%term, "claiming leadership");
                    self.local_report.set_claim(Some(term));
                    self.leadership.on_claimed(term);
                    term
                }
                // A higher term arrived in the meantime. The next refresh takes it into account.
                Some(durable) => durable,
                // The term could not be persisted, so it must not be claimed.
                None => highest,
            },
        }
    }

    fn local_facts(&self) -> Facts {
        let mut facts = self.local_report.snapshot();
        let report = Arc::make_mut(&mut facts.report);
        report.stored_revisions = self.documents.heads().into_iter().collect();
        report.unfit_reason = self.unfit_reason();
        report.awaits_admission = self.deferral_reason == Some(Deferral::NotAdmitted)
            && self.withdrawal_reason().is_none();
        // A *settling* node is still discovering its peers after a start or a stall.
        report.is_settling = self.leadership.is_settling(self.clock.now());
        report.is_new = !self.roster.is_established();
        report.fleet_id = self.documents.fleet_id();
        report.fleet_rank = Some(self.fleet_rank);
        report.capabilities = hafleet_model::report::Capability::SUPPORTED.into();
        facts.conflict_digests = self.documents.conflict_digests();
        facts
    }

    fn view(
        &self,
        observations: BTreeMap<NodeId, PeerObservation>,
        seed_status: SeedStatus,
        facts: &Facts,
        highest: Term,
    ) -> View {
        let removed = self.removed.nodes();
        let member = |(id, observation): (NodeId, PeerObservation)| {
            let is_counted = !removed.contains(&id);
            observation.into_member(is_counted)
        };
        let mut members: Vec<_> = observations.into_iter().map(member).collect();
        let local_member = Member {
            report: Arc::clone(&facts.report),
            liveness: Liveness::Live,
            last_seen_ms: self.started_at_ms,
            is_self: true,
            link: None,
            conflict_digests: facts.conflict_digests.clone(),
            is_counted: !removed.contains(&self.local_id),
        };
        members.push(local_member);
        members.sort_by(|a, b| a.report.id.cmp(&b.report.id));
        let leadership =
            LeadershipStatus::from_role(self.leadership.role(), &self.local_id, highest);
        View {
            members,
            unreached_seeds: seed_status.unreached_seeds,
            seed_shortfall: seed_status.seed_shortfall,
            founding_seeds: seed_status.founding_seeds,
            leadership,
        }
    }
}

#[cfg(test)]
#[path = "membership_tests.rs"]
mod tests;
