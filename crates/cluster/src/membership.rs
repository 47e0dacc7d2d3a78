//! The membership state machine, which derives the members, the term, the leader and this node's gossip state from its
//! observations.
//!
//! The invariants depend on the order within a refresh: a new term is durable before any decision uses it, and a claim
//! is durable before it is published. Methods may block on an fsync.

mod own_report;
mod word;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_model::{DocumentKind, NodeId, Origin, Term};

use crate::clock::Clock;
use crate::config::{ReadRemoved, Timing};
use crate::documents::Documents;
use crate::exchange::answer::Refusal;
use crate::facts::{Facts, MAX_COUNTED};
use crate::fleet_identity::{Scene, Stance, Verdict};
use crate::forming::Forming;
use crate::leadership::{Decision, Leadership, Observation, Presence, Role, heard_leader};
use crate::links::LinkStatus;
use crate::roster::{GossipState, Removed, Roster, highest_term};
use crate::seeds::ResolvedSeeds;
use crate::storage::Storage;
use crate::store::StoreError;
use crate::succession::rules::Outcome;
use crate::terms;
use crate::throttle::LogThrottle;
use crate::view::{LinkState, Liveness, Member, PeerObservation, Standing, View};

pub use own_report::OwnReport;

use word::Word;

/// How long a node stays ineligible to lead after it failed to persist a term.
const STORE_PAUSE: Duration = Duration::from_secs(10);

/// The reason why a new node is ineligible while an established node can lead.
const NEW: &str =
    "the node is new, and can lead once an established leader with a quorum has admitted it";
/// The reason why a node is ineligible if its peers reject its term.
const APART: &str = "its term is far above those of all other nodes, which reject it: see the Troubleshooting page of the manual";

/// The reason why a node with foreign documents is ineligible.
const OTHER_FLEET: &str = "its documents belong to a different fleet than the majority's, and will be kept as conflicts";

/// A snapshot of the gossip, connection and seed state.
#[derive(Debug, Default)]
pub struct Surroundings {
    pub heard: GossipState,
    pub links: HashMap<SocketAddr, LinkStatus>,
    /// The addresses that lead back to this node.
    pub own_addresses: HashSet<SocketAddr>,
    pub seeds: ResolvedSeeds,
}

/// The result of [`Membership::refresh`].
#[derive(Debug)]
pub struct Looked {
    pub view: View,
    /// The state to publish in gossip.
    pub facts: Facts,
    /// The addresses of all members and seeds.
    pub addresses: HashSet<SocketAddr>,
    /// Whether the caller should start a `Succession`, and pass its outcome to [`Membership::on_succession_finished`].
    pub is_to_ask: bool,
}

/// The settings of a [`Membership`].
#[derive(Debug)]
pub struct MembershipConfig {
    pub me: NodeId,
    pub timing: Timing,
    /// See [`ClusterConfig::member_retention`](crate::ClusterConfig::member_retention).
    pub retention: Duration,
    /// See [`ClusterConfig::parse_removed`](crate::ClusterConfig::parse_removed).
    pub removed: ReadRemoved,
}

/// One node's membership and election state.
#[derive(Debug)]
pub struct Membership {
    me: NodeId,
    clock: Clock,
    documents: Arc<Documents>,
    roster: Roster,
    removed: Removed,
    own: Arc<OwnReport>,
    leadership: Leadership,
    /// The leader that was reachable at the last refresh, which may be this node.
    hears: Option<NodeId>,
    word: Word,
    /// How long a condition must persist before this node acts on it, such as switching fleets or admitting a node.
    settling: Duration,
    /// When this node established itself through its seeds, until that is confirmed (see [`Membership::confirm_founding`]).
    founded_at: Option<Instant>,
    /// When each live peer that is still new was first seen.
    joining_since: BTreeMap<NodeId, Instant>,
    /// The Unix time at which this node started.
    started_at_ms: i64,
    /// The time and message of the last failure to persist a term.
    store_trouble: Option<(Instant, String)>,
    /// The reason why this node currently defers leadership to its peers.
    gives_way: Option<&'static str>,
    /// The fleet identity to which this node is about to switch, and the time of that decision.
    leaving: Option<(Option<Origin>, Instant)>,
    throttle: LogThrottle,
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
        local_report: Arc<OwnReport>,
        clock: Clock,
    ) -> Result<Self, StoreError> {
        let interval = config.timing.gossip_interval;
        let roster = Roster::load(storage, clock.clone(), config.retention, interval)?;
        let leadership = Leadership::new(config.me.clone(), config.timing, clock.now());
        Ok(Self {
            me: config.me,
            started_at_ms: clock.now_ms(),
            clock,
            removed: Removed::new(Arc::clone(&documents), config.removed),
            documents,
            roster,
            own: local_report,
            leadership,
            hears: None,
            word: Word::None,
            settling: config.timing.settle_silent,
            founded_at: None,
            joining_since: BTreeMap::new(),
            store_trouble: None,
            gives_way: None,
            leaving: None,
            throttle: LogThrottle::default(),
        })
    }

    /// Returns the view before any observation, which contains only this node and no leader.
    ///
    /// # Errors
    /// Fails if the term cannot be read.
    pub fn first_view(&self) -> Result<View, StoreError> {
        let highest = self.documents.highest_term()?;
        Ok(self.view(
            BTreeMap::new(),
            Forming::default(),
            &self.own.read(),
            highest,
        ))
    }

    /// Records that this node is running. A long gap between calls to this method or [`Membership::refresh`] counts as
    /// a stall.
    pub fn notice_stall(&mut self) {
        self.leadership.notice_stall(self.clock.now());
    }

    /// Updates the members and the election from `inputs`, and persists whatever must be durable.
    pub fn look(&mut self, inputs: &Surroundings) -> Looked {
        self.removed.look();
        let removed = self.removed.nodes();
        let now = self.clock.now();
        let mut observations = self
            .roster
            .sight(&inputs.heard, &inputs.links, removed, now);
        self.word.add_to(&mut observations, now);
        if let Err(error) = self.roster.remember(&observations, removed) {
            let message = error.to_string();
            if self.throttle.is_due(now, "members", &message) {
                tracing::error!(%error, "failed to persist the member list");
            }
        }
        let mut addresses: HashSet<_> = observations
            .values()
            .map(|observation| observation.report.address)
            .collect();
        addresses.extend(self.roster.addresses());
        addresses.extend(inputs.seeds.addresses());
        let seed_status = self.count_seeds(&observations, inputs);
        let has_implausible_term = self.weigh_terms(&mut observations);
        self.settle_origin(&observations, seed_status.unmet_seeds.len());
        self.gives_way = self.gives_way(&observations, has_implausible_term);
        let highest = self.settle_term(&observations);
        let observation =
            self.observation(&observations, inputs, seed_status.unmet_seeds.len(), highest);
        // Read the clock again, so that time spent waiting for the disk counts as a stall.
        let decision = self.leadership.observe(self.clock.now(), &observation);
        let highest = self.carry_out(decision, highest);
        let should_start_succession = self.leadership.is_to_ask(self.clock.now(), &observation);
        self.hears = match self.leadership.role() {
            Role::Leader(_) => Some(self.me.clone()),
            _ => heard_leader(&observation.others),
        };
        let mut facts = self.own_facts();
        facts.successor = self.successor(&observations);
        let view = self.view(observations, seed_status, &facts, highest);
        facts.counted = self.counted(&view);
        Looked {
            view,
            facts,
            addresses,
            is_to_ask: should_start_succession,
        }
    }

    /// Returns the leader that this node can reach, which may be itself. Peers query this during a succession attempt.
    ///
    /// # Errors
    /// Fails if this node has stalled and its information may be outdated.
    pub fn leader_heard(&self) -> Result<Option<NodeId>, Refusal> {
        match self.leadership.is_stale(self.clock.now()) {
            true => Err(Refusal::Stalled),
            false => Ok(self.hears.clone()),
        }
    }

    /// Records the outcome of a succession attempt, and returns the delay before the next refresh.
    pub fn succession_ended(&mut self, outcome: Outcome) -> Duration {
        let now = self.clock.now();
        let elected = match outcome {
            Outcome::Elected(term) => {
                let leader = self.leadership.last_leader().cloned();
                let leader_name = leader.as_ref().map(ToString::to_string).unwrap_or_default();
                tracing::info!(leader = leader_name, %term, "a quorum cannot reach the leader and has elected this node");
                self.word = leader.map_or(Word::None, Word::Unheard);
                Some(term)
            }
            Outcome::Heard(leader) if self.leadership.has_long_heard_nobody(now) => {
                self.word = Word::Heard(leader, now + self.settling);
                None
            }
            Outcome::Heard(_) | Outcome::Missed => None,
        };
        self.leadership.succession_ended(now, elected)
    }

    /// Returns the eligible peer with the lowest ID, if this node is a leader that is handing over.
    fn successor(&self, observations: &BTreeMap<NodeId, PeerObservation>) -> Option<NodeId> {
        let removed = self.removed.nodes();
        let can_lead = |(id, peer): &(&NodeId, &PeerObservation)| {
            peer.is_connected()
                && !peer.has_left
                && peer.report.unfit.is_none()
                && !peer.report.is_new
                && !removed.contains(*id)
        };
        let is_handing_over = self.own.is_handing_over() && self.leadership.claim().is_some();
        let mut eligible = observations.iter().filter(can_lead);
        is_handing_over.then(|| eligible.next())?.map(|(id, _)| id.clone())
    }

    /// Returns the new nodes that this node admits, as an established leader with a quorum.
    ///
    /// A node is admitted only after the failure detector's delay, because the leader may just have been partitioned from its quorum.
    fn counted(&mut self, view: &View) -> BTreeSet<NodeId> {
        let now = self.clock.now();
        let joining = view
            .live_peers()
            .filter(|member| member.is_counted && member.report.is_new);
        let joining = joining.map(|member| {
            let id = &member.report.id;
            (
                id.clone(),
                self.joining_since.get(id).copied().unwrap_or(now),
            )
        });
        self.joining_since = joining.collect();
        let may_admit =
            self.roster.is_established() && view.leadership.is_leader() && view.has_majority();
        let due = self.joining_since.iter().filter(|(_, since)| {
            may_admit && now.saturating_duration_since(**since) >= self.settling
        });
        due.take(MAX_COUNTED).map(|(id, _)| id.clone()).collect()
    }

    /// Returns the reason why this node should leave leadership to its peers, if any.
    fn gives_way(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        has_implausible_term: bool,
    ) -> Option<&'static str> {
        if has_implausible_term {
            return Some(APART);
        }
        if self.leaving.is_some() {
            return Some(OTHER_FLEET);
        }
        let removed = self.removed.nodes();
        let can_lead = |(id, peer): (&NodeId, &PeerObservation)| {
            peer.is_current
                && peer.presence() == Presence::Live
                && peer.report.unfit.is_none()
                && !peer.report.is_new
                && !removed.contains(id)
        };
        let is_new = !self.roster.is_established();
        (is_new && observations.iter().any(can_lead)).then_some(NEW)
    }

    /// Decides which fleet the local documents belong to. Switches fleets only after the decision has been stable for a
    /// while, because gossip takes time to propagate.
    fn settle_origin(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        unreached_seeds: usize,
    ) {
        let removed = self.removed.nodes();
        // When two halves have removed each other, only the half that leads can readmit the other. The half that follows has to
        // count the removed nodes, or it would keep its own documents, and with them the removals, forever.
        let leader = self.hears.as_ref().filter(|id| **id != self.me);
        let follows_removed = leader.is_some_and(|id| removed.contains(id));
        let is_counted = |(id, peer): &(&NodeId, &PeerObservation)| {
            !removed.contains(*id) || (follows_removed && peer.liveness().is_live())
        };
        let counted = || observations.iter().filter(is_counted);
        let live = counted().filter(|(_, peer)| peer.is_current && peer.liveness().is_live());
        let peers: Vec<_> = live
            .map(|(_, peer)| Stance {
                origin: peer.report.origin,
                spec: peer.report.held.get(&DocumentKind::Spec).copied(),
            })
            .collect();
        let spec = self.documents.newest(DocumentKind::Spec);
        let origin_inputs = Scene {
            own: Stance {
                origin: self.documents.origin(),
                spec: spec.map(|spec| spec.stamp()),
            },
            named: self.documents.named_origin(),
            others: &peers,
            known: 1 + counted().count() + unreached_seeds,
            is_in_history: |revision_id| self.documents.is_in_history(DocumentKind::Spec, revision_id),
        };
        let now = self.clock.now();
        let (result, message) = match origin_inputs.judge() {
            Verdict::Stay => {
                self.leaving = None;
                return;
            }
            Verdict::Learn(origin) => {
                self.leaving = None;
                (
                    self.documents.set_origin(Some(origin)),
                    "adopted the fleet identity",
                )
            }
            Verdict::Leave(origin) => {
                let previous = self.leaving.filter(|(previous, _)| *previous == origin);
                let since = previous.map_or(now, |(_, since)| since);
                self.leaving = Some((origin, since));
                if now.saturating_duration_since(since) < self.settling {
                    return;
                }
                tracing::warn!(
                    ?origin,
                    "the local documents belong to a different fleet than the majority's; keeping \
                     them as conflicts and fetching the majority's documents"
                );
                let result = self.documents.leave_for(origin);
                if result.is_ok() {
                    self.leaving = None;
                }
                (result, "replaced the local fleet identity and kept the old documents as conflicts")
            }
        };
        match result {
            Ok(()) => tracing::info!("{message}"),
            Err(error) => {
                if self.throttle.is_due(now, "origin", &error.to_string()) {
                    tracing::error!(%error, "failed to persist the fleet identity");
                }
            }
        }
    }

    /// Removes implausibly high terms from `observations`, and returns whether this node's own term is implausible to
    /// the majority.
    ///
    /// A term that most live nodes know is always accepted, so that a new node can join any fleet.
    fn weigh_terms(&mut self, observations: &mut BTreeMap<NodeId, PeerObservation>) -> bool {
        let Ok(local_term) = self.documents.highest_term() else {
            return false;
        };
        let live = observations
            .values()
            .filter(|peer| peer.liveness().is_live());
        let established = live.filter(|peer| peer.is_current && !peer.report.is_new);
        let mut terms: Vec<_> = established
            .map(|peer| terms::spoken(&peer.report))
            .collect();
        let has_peers = !terms.is_empty();
        if self.roster.is_established() || !has_peers {
            terms.push(local_term);
        }
        let majority_term = terms::of_majority(terms);
        let known = local_term.max(majority_term);
        if terms::is_far_above(majority_term, local_term) {
            self.raise_term(majority_term);
        }
        for (id, observation) in &mut *observations {
            let reported_term = terms::spoken(&observation.report);
            if terms::discount(&mut observation.report, known)
                && self
                    .throttle
                    .is_due(self.clock.now(), "far term", id.as_str())
            {
                tracing::warn!(node = %id, term = %reported_term, %known, "ignoring an implausibly high term reported by a peer");
            }
        }
        if has_peers {
            return terms::is_far_above(local_term, majority_term);
        }
        // Without live peers, compare with the documents, whose revisions record the terms of past leaders.
        let heads = self.documents.heads();
        let written_term = heads.iter().map(|(_, revision_id)| revision_id.revision.term).max();
        !observations.is_empty() && terms::is_far_above(local_term, written_term.unwrap_or_default())
    }

    /// Returns the effect of the seeds on the quorum. They have none once this node has been part of a quorum that
    /// included them.
    fn count_seeds(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &Surroundings,
    ) -> Forming {
        if self.roster.is_established() {
            return self.confirm_founding(observations, inputs);
        }
        let seed_status = Forming::look(observations, inputs);
        if inputs.heard.has_counted(&self.me) {
            return self.establish(seed_status);
        }
        // A running fleet admits its new nodes itself. Its seeds may be on the minority side of a partition.
        let is_running = |peer: &PeerObservation| {
            let report = &peer.report;
            peer.liveness().is_live()
                && !report.is_new
                && report.held.contains_key(&DocumentKind::Spec)
        };
        if observations.values().any(is_running) {
            return seed_status;
        }
        let removed = self.removed.nodes();
        let counted = observations.iter().filter(|(id, _)| !removed.contains(*id));
        let local_count = usize::from(!removed.contains(&self.me));
        let known = local_count + counted.clone().count() + seed_status.unmet_seeds.len();
        let live = counted.filter(|(_, observation)| observation.liveness().is_live());
        if (local_count + live.count()) * 2 <= known || seed_status.seeds_short.is_some() {
            return seed_status;
        }
        self.founded_at = Some(self.clock.now());
        self.establish(seed_status)
    }

    /// Keeps requiring a majority of the seeds until they have outlived the failure detector's delay, or the fleet has stored a change.
    ///
    /// If the network is partitioned while a fleet forms, nodes on both sides may have seen the same seed for a moment.
    fn confirm_founding(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &Surroundings,
    ) -> Forming {
        let Some(founded_at) = self.founded_at else {
            return Forming::default();
        };
        let seeds_short = Forming::look(observations, inputs).seeds_short;
        let has_settled = self.clock.now().saturating_duration_since(founded_at) >= self.settling;
        let has_changes = self
            .documents
            .heads()
            .iter()
            .any(|(kind, _)| !kind.is_observed());
        if has_changes || (has_settled && seeds_short.is_none()) {
            self.founded_at = None;
            return Forming::default();
        }
        Forming {
            seeds_short,
            ..Forming::default()
        }
    }

    /// Marks this node as established. From then on its stored members define the fleet, regardless of its seeds.
    fn establish(&mut self, seed_status: Forming) -> Forming {
        match self.roster.establish() {
            Ok(()) => Forming::default(),
            Err(error) => {
                let (now, message) = (self.clock.now(), error.to_string());
                if self.throttle.is_due(now, "established", &message) {
                    tracing::error!(%error, "failed to persist that this node has joined the fleet");
                }
                seed_status
            }
        }
    }

    /// Returns the highest known term, and persists it if it is new.
    fn settle_term(&mut self, observations: &BTreeMap<NodeId, PeerObservation>) -> Term {
        let heads = self
            .documents
            .heads()
            .into_iter()
            .map(|(_, revision_id)| revision_id.revision.term);
        let observed = heads
            .chain([highest_term(observations)])
            .max()
            .unwrap_or_default();
        match self.documents.highest_term() {
            Ok(durable) if durable >= observed => durable,
            Ok(_) => self.raise_term(observed).unwrap_or(observed),
            Err(error) => {
                self.note_trouble(&error);
                observed
            }
        }
    }

    fn raise_term(&mut self, term: Term) -> Option<Term> {
        match self.documents.raise_term(term) {
            Ok(highest) => Some(highest),
            Err(error) => {
                self.note_trouble(&error);
                None
            }
        }
    }

    fn note_trouble(&mut self, error: &StoreError) {
        let (now, message) = (self.clock.now(), error.to_string());
        if self.throttle.is_due(now, "term", &message) {
            tracing::error!(%error, "failed to persist the term, so this node cannot lead");
        }
        self.store_trouble = Some((now, message));
    }

    fn observation(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &Surroundings,
        unreached_seeds: usize,
        highest: Term,
    ) -> Observation {
        let removed = self.removed.nodes();
        let counted = observations.iter().filter(|(id, _)| !removed.contains(*id));
        let local_count = usize::from(!removed.contains(&self.me));
        let known = local_count + counted.clone().count() + unreached_seeds;
        let connected = counted.filter(|(_, observation)| observation.is_connected());
        let connected = local_count + connected.count();
        Observation {
            others: observations
                .values()
                .map(PeerObservation::candidate)
                .collect(),
            unfit: self.unfit(),
            highest_term: highest,
            has_everyone_answered: self.has_everyone_answered(observations, inputs),
            is_majority_connected: connected * 2 > known,
        }
    }

    fn unfit(&self) -> Option<String> {
        let store_error = self
            .store_trouble
            .as_ref()
            .filter(|(since, _)| self.clock.now().saturating_duration_since(*since) < STORE_PAUSE);
        store_error
            .map(|(_, reason)| reason.clone())
            .or_else(|| self.own.resigned())
            .or_else(|| self.gives_way.map(str::to_owned))
            .or_else(|| self.own.read().report.unfit.clone())
    }

    /// Returns whether every known member and every seed is connected and has reported its claim.
    fn has_everyone_answered(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        inputs: &Surroundings,
    ) -> bool {
        let has_responded =
            |observation: &PeerObservation| observation.has_left || observation.is_connected();
        let is_responding = |address: SocketAddr| {
            let peer = inputs
                .links
                .get(&address)
                .filter(|link| link.state == LinkState::Connected);
            let peer = peer.and_then(|link| link.peer.as_ref());
            inputs.own_addresses.contains(&address)
                || peer.is_some_and(|peer| observations.get(peer).is_some_and(has_responded))
        };
        observations.values().all(has_responded) && inputs.seeds.each_has(is_responding)
    }

    /// Executes an election decision, and returns the resulting highest term.
    fn carry_out(&mut self, decision: Decision, highest: Term) -> Term {
        match decision {
            Decision::Stay => highest,
            Decision::Yield => {
                tracing::info!("stepping down as leader");
                self.own.claim(None);
                highest
            }
            Decision::Claim(term) => match self.raise_term(term) {
                Some(durable) if durable == term => {
                    tracing::info!(%term, "claiming leadership");
                    self.own.claim(Some(term));
                    self.leadership.claimed(term);
                    term
                }
                // A higher term arrived in the meantime. The next refresh takes it into account.
                Some(durable) => durable,
                None => highest,
            },
        }
    }

    fn own_facts(&self) -> Facts {
        let mut facts = self.own.read();
        let report = Arc::make_mut(&mut facts.report);
        report.held = self.documents.heads().into_iter().collect();
        report.unfit = self.unfit();
        report.is_settling = self.leadership.is_settling(self.clock.now());
        report.is_new = !self.roster.is_established();
        report.origin = self.documents.origin();
        report.knows_origins = true;
        report.knows_issuers = true;
        report.knows_files = true;
        report.knows_rollouts = true;
        report.capabilities = hafleet_model::report::Capability::SUPPORTED.into();
        facts.lost = self.documents.lost();
        facts
    }

    fn view(
        &self,
        observations: BTreeMap<NodeId, PeerObservation>,
        seed_status: Forming,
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
            lost: facts.lost.clone(),
            is_counted: !removed.contains(&self.me),
        };
        members.push(local_member);
        members.sort_by(|a, b| a.report.id.cmp(&b.report.id));
        let leadership = Standing::of(self.leadership.role(), &self.me, highest);
        View {
            members,
            unmet_seeds: seed_status.unmet_seeds,
            seeds_short: seed_status.seeds_short,
            leadership,
        }
    }
}

#[cfg(test)]
#[path = "membership_tests.rs"]
mod tests;
