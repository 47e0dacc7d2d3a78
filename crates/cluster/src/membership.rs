//! What a node makes of its surroundings, without tasks: who is there, which term it is, who leads, and what it says
//! of itself.
//!
//! One look goes from what was seen to what is to be published, in one order that the invariants rest on: a term that is
//! new is durable before anything is decided upon it, and a claim is durable before it is published. Calls block for the
//! time of a sync.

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

/// How long a node that could not write its term down keeps from leading.
const STORE_PAUSE: Duration = Duration::from_secs(10);

/// Why a node does not lead that is new, while another can.
const NEW: &str =
    "the node is new, and can lead once an established leader with a quorum has admitted it";
/// Why a node does not lead whose term nobody else can follow.
const APART: &str = "its term is far above those of all other nodes, which reject it: see the Troubleshooting page of the manual";

/// Why a node does not lead that holds what others do not.
const OTHER_FLEET: &str = "its documents belong to a different fleet than the majority's, and will be kept as conflicts";

/// What can be seen at one moment.
#[derive(Debug, Default)]
pub struct Surroundings {
    /// What gossip knows of others.
    pub heard: GossipState,
    /// What the connections say, by address.
    pub links: HashMap<SocketAddr, LinkStatus>,
    /// Where this very node answers.
    pub own_addresses: HashSet<SocketAddr>,
    /// Where to look for the fleet.
    pub seeds: ResolvedSeeds,
}

/// What came of a look.
#[derive(Debug)]
pub struct Looked {
    /// The fleet, as this node sees it now.
    pub view: View,
    /// What gossip has to say of this node.
    pub facts: Facts,
    /// To whom connections are wanted.
    pub addresses: HashSet<SocketAddr>,
    /// Whether to ask the others now whom they hear lead, by a `Succession`, whose outcome
    /// goes into [`Membership::succession_ended`].
    pub is_to_ask: bool,
}

/// What a membership is made for.
#[derive(Debug)]
pub struct MembershipConfig {
    /// This node.
    pub me: NodeId,
    /// How fast it moves.
    pub timing: Timing,
    /// See [`ClusterConfig::member_retention`](crate::ClusterConfig::member_retention).
    pub retention: Duration,
    /// See [`ClusterConfig::removed`](crate::ClusterConfig::removed).
    pub removed: ReadRemoved,
}

/// One node's part in its fleet.
#[derive(Debug)]
pub struct Membership {
    me: NodeId,
    clock: Clock,
    documents: Arc<Documents>,
    roster: Roster,
    removed: Removed,
    own: Arc<OwnReport>,
    leadership: Leadership,
    /// Whom it heard lead at the last look, itself included.
    hears: Option<NodeId>,
    word: Word,
    /// How long documents have to be of another fleet before they are given up.
    settling: Duration,
    /// When this node established itself through its seeds, until that is confirmed (see [`Membership::confirm_founding`]).
    founded_at: Option<Instant>,
    /// When each live peer that is still new was first seen.
    joining_since: BTreeMap<NodeId, Instant>,
    /// By the wall clock.
    started_at_ms: i64,
    /// Since when, and why, the store refuses terms.
    store_trouble: Option<(Instant, String)>,
    /// Why it leaves leading to others, as they are at this moment.
    gives_way: Option<&'static str>,
    /// For which fleet its documents are to be given up, and since when that is so.
    leaving: Option<(Option<Origin>, Instant)>,
    throttle: LogThrottle,
}

impl Membership {
    /// A node that starts now, with what `storage` remembers.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn new(
        config: MembershipConfig,
        storage: Arc<dyn Storage>,
        documents: Arc<Documents>,
        own: Arc<OwnReport>,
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
            own,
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

    /// The fleet before anything was seen: this node, which does not lead.
    ///
    /// # Errors
    /// When the term cannot be read.
    pub fn first_view(&self) -> Result<View, StoreError> {
        let highest = self.documents.highest_term()?;
        Ok(self.view(
            BTreeMap::new(),
            Forming::default(),
            &self.own.read(),
            highest,
        ))
    }

    /// This node runs, and has nothing to look at. A longer pause between calls of this and of [`Membership::look`] counts as
    /// a stall.
    pub fn notice_stall(&mut self) {
        self.leadership.notice_stall(self.clock.now());
    }

    /// Looks around and decides, and makes durable what has to be.
    pub fn look(&mut self, around: &Surroundings) -> Looked {
        self.removed.look();
        let removed = self.removed.nodes();
        let now = self.clock.now();
        let mut observations = self
            .roster
            .sight(&around.heard, &around.links, removed, now);
        self.word.add_to(&mut observations, now);
        if let Err(error) = self.roster.remember(&observations, removed) {
            let said = error.to_string();
            if self.throttle.is_due(now, "members", &said) {
                tracing::error!(%error, "failed to persist the member list");
            }
        }
        let mut addresses: HashSet<_> = observations
            .values()
            .map(|observation| observation.report.address)
            .collect();
        addresses.extend(self.roster.addresses());
        addresses.extend(around.seeds.addresses());
        let forming = self.count_seeds(&observations, around);
        let is_apart = self.weigh_terms(&mut observations);
        self.settle_origin(&observations, forming.unmet_seeds.len());
        self.gives_way = self.gives_way(&observations, is_apart);
        let highest = self.settle_term(&observations);
        let observation =
            self.observation(&observations, around, forming.unmet_seeds.len(), highest);
        // What was waited for until here counts as a stall.
        let decision = self.leadership.observe(self.clock.now(), &observation);
        let highest = self.carry_out(decision, highest);
        let is_to_ask = self.leadership.is_to_ask(self.clock.now(), &observation);
        self.hears = match self.leadership.role() {
            Role::Leader(_) => Some(self.me.clone()),
            _ => heard_leader(&observation.others),
        };
        let mut facts = self.own_facts();
        facts.successor = self.successor(&observations);
        let view = self.view(observations, forming, &facts, highest);
        facts.counted = self.counted(&view);
        Looked {
            view,
            facts,
            addresses,
            is_to_ask,
        }
    }

    /// Whom this node hears lead, itself included: what a peer is told that hears nobody.
    ///
    /// # Errors
    /// When it cannot tell, since it was stalled.
    pub fn leader_heard(&self) -> Result<Option<NodeId>, Refusal> {
        match self.leadership.is_stale(self.clock.now()) {
            true => Err(Refusal::Stalled),
            false => Ok(self.hears.clone()),
        }
    }

    /// The others were asked whom they hear lead. Returns after how long to look again.
    pub fn succession_ended(&mut self, outcome: Outcome) -> Duration {
        let now = self.clock.now();
        let elected = match outcome {
            Outcome::Elected(term) => {
                let leader = self.leadership.last_leader().cloned();
                let silent = leader.as_ref().map(ToString::to_string).unwrap_or_default();
                tracing::info!(leader = silent, %term, "a quorum cannot reach the leader and has elected this node");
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

    /// Who is to lead when this node stops: the first in order that can.
    fn successor(&self, observations: &BTreeMap<NodeId, PeerObservation>) -> Option<NodeId> {
        let removed = self.removed.nodes();
        let can_lead = |(id, other): &(&NodeId, &PeerObservation)| {
            other.is_connected()
                && !other.has_left
                && other.report.unfit.is_none()
                && !other.report.is_new
                && !removed.contains(*id)
        };
        let leaves = self.own.is_handing_over() && self.leadership.claim().is_some();
        let mut able = observations.iter().filter(can_lead);
        leaves.then(|| able.next())?.map(|(id, _)| id.clone())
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

    /// Why this node leaves leading to others, if there are any that can.
    fn gives_way(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        is_apart: bool,
    ) -> Option<&'static str> {
        if is_apart {
            return Some(APART);
        }
        if self.leaving.is_some() {
            return Some(OTHER_FLEET);
        }
        let removed = self.removed.nodes();
        let can_lead = |(id, other): (&NodeId, &PeerObservation)| {
            other.is_current
                && other.presence() == Presence::Live
                && other.report.unfit.is_none()
                && !other.report.is_new
                && !removed.contains(id)
        };
        let is_new = !self.roster.is_established();
        (is_new && observations.iter().any(can_lead)).then_some(NEW)
    }

    /// Finds out of which fleet the documents here are to be, and gives them up for others if that has been so for a while:
    /// what nodes say of themselves takes time to come around.
    fn settle_origin(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        unmet_seeds: usize,
    ) {
        let removed = self.removed.nodes();
        // When two halves have removed each other, only the half that leads can readmit the other. The half that follows has to
        // count the removed nodes, or it would keep its own documents, and with them the removals, forever.
        let leader = self.hears.as_ref().filter(|id| **id != self.me);
        let follows_removed = leader.is_some_and(|id| removed.contains(id));
        let is_counted = |(id, other): &(&NodeId, &PeerObservation)| {
            !removed.contains(*id) || (follows_removed && other.liveness().is_live())
        };
        let counted = || observations.iter().filter(is_counted);
        let live = counted().filter(|(_, other)| other.is_current && other.liveness().is_live());
        let others: Vec<_> = live
            .map(|(_, other)| Stance {
                origin: other.report.origin,
                spec: other.report.held.get(&DocumentKind::Spec).copied(),
            })
            .collect();
        let spec = self.documents.newest(DocumentKind::Spec);
        let scene = Scene {
            own: Stance {
                origin: self.documents.origin(),
                spec: spec.map(|spec| spec.stamp()),
            },
            named: self.documents.named_origin(),
            others: &others,
            known: 1 + counted().count() + unmet_seeds,
            is_in_history: |stamp| self.documents.is_in_history(DocumentKind::Spec, stamp),
        };
        let now = self.clock.now();
        let (done, what) = match scene.judge() {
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
                let before = self.leaving.filter(|(before, _)| *before == origin);
                let since = before.map_or(now, |(_, since)| since);
                self.leaving = Some((origin, since));
                if now.saturating_duration_since(since) < self.settling {
                    return;
                }
                tracing::warn!(
                    ?origin,
                    "the local documents belong to a different fleet than the majority's; keeping \
                     them as conflicts and fetching the majority's documents"
                );
                let done = self.documents.leave_for(origin);
                if done.is_ok() {
                    self.leaving = None;
                }
                (done, "replaced the local fleet identity and kept the old documents as conflicts")
            }
        };
        match done {
            Ok(()) => tracing::info!("{what}"),
            Err(error) => {
                if self.throttle.is_due(now, "origin", &error.to_string()) {
                    tracing::error!(%error, "failed to persist the fleet identity");
                }
            }
        }
    }

    /// Takes out of what is seen what rests on terms that cannot be true. Returns whether it is this node whose term cannot be,
    /// as most see it.
    ///
    /// Terms that most live nodes know are believed whatever they are, so that a node that is new can join any fleet.
    fn weigh_terms(&mut self, observations: &mut BTreeMap<NodeId, PeerObservation>) -> bool {
        let Ok(own) = self.documents.highest_term() else {
            return false;
        };
        let live = observations
            .values()
            .filter(|other| other.liveness().is_live());
        let established = live.filter(|other| other.is_current && !other.report.is_new);
        let mut terms: Vec<_> = established
            .map(|other| terms::spoken(&other.report))
            .collect();
        let has_company = !terms.is_empty();
        if self.roster.is_established() || !has_company {
            terms.push(own);
        }
        let of_majority = terms::of_majority(terms);
        let known = own.max(of_majority);
        if terms::is_far_above(of_majority, own) {
            self.raise_term(of_majority);
        }
        for (id, observation) in &mut *observations {
            let was = terms::spoken(&observation.report);
            if terms::discount(&mut observation.report, known)
                && self
                    .throttle
                    .is_due(self.clock.now(), "far term", id.as_str())
            {
                tracing::warn!(node = %id, term = %was, %known, "ignoring an implausibly high term reported by a peer");
            }
        }
        if has_company {
            return terms::is_far_above(own, of_majority);
        }
        // Where nobody else is left to say so, the documents do: leaders write in their terms.
        let heads = self.documents.heads();
        let written = heads.iter().map(|(_, stamp)| stamp.revision.term).max();
        !observations.is_empty() && terms::is_far_above(own, written.unwrap_or_default())
    }

    /// What seeds have to do with majorities: nothing any more once this node has been part of one in which they counted.
    fn count_seeds(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        around: &Surroundings,
    ) -> Forming {
        if self.roster.is_established() {
            return self.confirm_founding(observations, around);
        }
        let forming = Forming::look(observations, around);
        if around.heard.has_counted(&self.me) {
            return self.establish(forming);
        }
        // A running fleet admits its new nodes itself. Its seeds may be on the minority side of a partition.
        let is_running = |peer: &PeerObservation| {
            let report = &peer.report;
            peer.liveness().is_live()
                && !report.is_new
                && report.held.contains_key(&DocumentKind::Spec)
        };
        if observations.values().any(is_running) {
            return forming;
        }
        let removed = self.removed.nodes();
        let counted = observations.iter().filter(|(id, _)| !removed.contains(*id));
        let own = usize::from(!removed.contains(&self.me));
        let known = own + counted.clone().count() + forming.unmet_seeds.len();
        let live = counted.filter(|(_, observation)| observation.liveness().is_live());
        if (own + live.count()) * 2 <= known || forming.seeds_short.is_some() {
            return forming;
        }
        self.founded_at = Some(self.clock.now());
        self.establish(forming)
    }

    /// Keeps requiring a majority of the seeds until they have outlived the failure detector's delay, or the fleet has stored a change.
    ///
    /// If the network is partitioned while a fleet forms, nodes on both sides may have seen the same seed for a moment.
    fn confirm_founding(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        around: &Surroundings,
    ) -> Forming {
        let Some(founded_at) = self.founded_at else {
            return Forming::default();
        };
        let seeds_short = Forming::look(observations, around).seeds_short;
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

    /// From now on the members that this node remembers are the fleet, whatever its seeds are.
    fn establish(&mut self, forming: Forming) -> Forming {
        match self.roster.establish() {
            Ok(()) => Forming::default(),
            Err(error) => {
                let (now, said) = (self.clock.now(), error.to_string());
                if self.throttle.is_due(now, "established", &said) {
                    tracing::error!(%error, "failed to persist that this node has joined the fleet");
                }
                forming
            }
        }
    }

    /// The highest term there is, made durable when it is new.
    fn settle_term(&mut self, observations: &BTreeMap<NodeId, PeerObservation>) -> Term {
        let heads = self
            .documents
            .heads()
            .into_iter()
            .map(|(_, stamp)| stamp.revision.term);
        let seen = heads
            .chain([highest_term(observations)])
            .max()
            .unwrap_or_default();
        match self.documents.highest_term() {
            Ok(durable) if durable >= seen => durable,
            Ok(_) => self.raise_term(seen).unwrap_or(seen),
            Err(error) => {
                self.note_trouble(&error);
                seen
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
        let (now, said) = (self.clock.now(), error.to_string());
        if self.throttle.is_due(now, "term", &said) {
            tracing::error!(%error, "failed to persist the term, so this node cannot lead");
        }
        self.store_trouble = Some((now, said));
    }

    fn observation(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        around: &Surroundings,
        unmet_seeds: usize,
        highest: Term,
    ) -> Observation {
        let removed = self.removed.nodes();
        let counted = observations.iter().filter(|(id, _)| !removed.contains(*id));
        let own = usize::from(!removed.contains(&self.me));
        let known = own + counted.clone().count() + unmet_seeds;
        let connected = counted.filter(|(_, observation)| observation.is_connected());
        let connected = own + connected.count();
        Observation {
            others: observations
                .values()
                .map(PeerObservation::candidate)
                .collect(),
            unfit: self.unfit(),
            highest_term: highest,
            has_everyone_answered: self.has_everyone_answered(observations, around),
            is_majority_connected: connected * 2 > known,
        }
    }

    fn unfit(&self) -> Option<String> {
        let trouble = self
            .store_trouble
            .as_ref()
            .filter(|(since, _)| self.clock.now().saturating_duration_since(*since) < STORE_PAUSE);
        trouble
            .map(|(_, reason)| reason.clone())
            .or_else(|| self.own.resigned())
            .or_else(|| self.gives_way.map(str::to_owned))
            .or_else(|| self.own.read().report.unfit.clone())
    }

    /// Every member that is remembered or heard of, and every seed, is connected and has said what it claims.
    fn has_everyone_answered(
        &self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        around: &Surroundings,
    ) -> bool {
        let has_answered =
            |observation: &PeerObservation| observation.has_left || observation.is_connected();
        let is_answered = |address: SocketAddr| {
            let peer = around
                .links
                .get(&address)
                .filter(|link| link.state == LinkState::Connected);
            let peer = peer.and_then(|link| link.peer.as_ref());
            around.own_addresses.contains(&address)
                || peer.is_some_and(|peer| observations.get(peer).is_some_and(has_answered))
        };
        observations.values().all(has_answered) && around.seeds.each_has(is_answered)
    }

    /// Does what was decided, and returns the highest term then.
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
                // A higher one has come in the meantime; the next look takes it into account.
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
        forming: Forming,
        facts: &Facts,
        highest: Term,
    ) -> View {
        let removed = self.removed.nodes();
        let member = |(id, observation): (NodeId, PeerObservation)| {
            let is_counted = !removed.contains(&id);
            observation.into_member(is_counted)
        };
        let mut members: Vec<_> = observations.into_iter().map(member).collect();
        let own = Member {
            report: Arc::clone(&facts.report),
            liveness: Liveness::Live,
            last_seen_ms: self.started_at_ms,
            is_self: true,
            link: None,
            lost: facts.lost.clone(),
            is_counted: !removed.contains(&self.me),
        };
        members.push(own);
        members.sort_by(|a, b| a.report.id.cmp(&b.report.id));
        let leadership = Standing::of(self.leadership.role(), &self.me, highest);
        View {
            members,
            unmet_seeds: forming.unmet_seeds,
            seeds_short: forming.seeds_short,
            leadership,
        }
    }
}

#[cfg(test)]
#[path = "membership_tests.rs"]
mod tests;
