//! The leader election state machine.
//!
//! A node is *unfit* if it reports a reason why it must not lead. All other nodes are *eligible*. Among live and
//! eligible nodes, the claim with the highest term wins, and ties go to the lowest node ID. Leadership is sticky: a
//! joining node with a lower ID does not preempt the leader.
//!
//! A *vacancy* is a period in which no live node has a claim. During a vacancy, the nodes wait for the *election
//! delay*, in case the leader is only slow. The eligible node with the lowest ID then claims a new term.
//!
//! Two leaders can coexist briefly, or for the duration of a partition. Documents and DNS fencing tolerate that, and no
//! code may assume a single leader. The guarantee is that terms only increase (invariant I1): a term is durable before
//! it is claimed, and each claim exceeds every term seen so far, including those of dead nodes.
//!
//! A node skips the election delay if a stopping leader names it as successor. It also skips the delay after a
//! successful *succession attempt*. In such an attempt, the node asks a quorum to confirm that no leader is reachable,
//! and to promise a new term to the node.
//!
//! A node has *stalled* if it did not run for a while, such as in a paused VM. It is *settling* for a short time after
//! a start or a stall, because its observations of its peers may be incomplete or stale.
//!
//! This module performs no I/O. The caller supplies the time and carries out the returned decisions.

use std::time::{Duration, Instant};

use hafleet_model::{NodeId, Term};

use crate::config::Timing;
use crate::succession::SuccessionTimer;

const REASON_CLAIMING: &str = "claiming a new term";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// The peer is connected, or gossip's failure detector has not yet declared it dead.
    Live,
    /// The peer has been silent for a long time, but may still be running.
    Silent,
    /// The peer's process has exited: its port refuses connections, or it announced its shutdown.
    Gone,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ElectionPeer {
    pub id: NodeId,
    pub presence: Presence,
    pub is_eligible: bool,
    /// Whether the peer has recently started or stalled, and would therefore not replace a failed leader yet.
    pub is_settling: bool,
    /// The term in which the peer claims leadership.
    pub claim: Option<Term>,
    /// Whether the peer is connected or its heartbeats are currently arriving. This is stricter than
    /// [`Presence::Live`]: a peer that has just failed is unresponsive, but stays live until gossip declares it dead.
    pub is_responsive: bool,
    /// The node to which the peer wants to hand over leadership.
    pub successor: Option<NodeId>,
    /// The time since which this node has been unable to connect to the peer. `None` if the peer is connected, refuses
    /// connections, or is known only from the stored member list.
    pub unreachable_since: Option<Instant>,
}

/// The inputs of one election step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observation {
    pub peers: Vec<ElectionPeer>,
    pub unfit_reason: Option<String>,
    /// The highest term seen anywhere, including the persisted term.
    pub highest_term: Term,
    /// Whether every seed and known member is connected and has reported whether it claims leadership. If so, this node
    /// cannot have overlooked a leader. The value is also true if this node has no seeds and knows no members.
    pub have_all_responded: bool,
    /// Whether more than half of the known nodes, including this one, are connected and have reported whether they
    /// claim leadership. Those nodes relay the leader's heartbeats to this node.
    pub is_majority_connected: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    Leader(Term),
    Follower(NodeId, Term),
    /// No leader is known yet, or this node is about to claim or resume leadership. The API calls this role
    /// `ROLE_SETTLING`, whether or not the node has recently started or stalled.
    Undecided {
        reason: &'static str,
    },
    /// No leader is known, and this node is ineligible.
    Unfit {
        reason: String,
    },
}

/// The action that the caller must take after an election step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    NoChange,
    /// Persist this term, publish it as the claim, and then call [`Leadership::on_claimed`].
    Claim(Term),
    /// Withdraw the published claim.
    StepDown,
}

#[derive(Debug)]
pub struct Leadership {
    local_id: NodeId,
    timing: Timing,
    claim: Option<Term>,
    role: Role,
    /// The most recent leader, which may be this node. It is remembered after it has failed.
    last_leader: Option<NodeId>,
    succession_timer: SuccessionTimer,
    /// The term that a quorum has promised to this node, to be claimed at the next step.
    promised_term: Option<Term>,
    /// The start of the current vacancy, if any.
    vacant_since: Option<Instant>,
    /// The end of the settling period after startup.
    startup_ends_at: Instant,
    /// After a stall, the time until which this node distrusts its observations, because they may predate the stall.
    stale_until: Option<Instant>,
    last_active_at: Instant,
}

impl Leadership {
    pub fn new(local_id: NodeId, timing: Timing, now: Instant) -> Self {
        Self {
            local_id,
            timing,
            claim: None,
            role: Role::Undecided {
                reason: "the agent has just started",
            },
            last_leader: None,
            succession_timer: SuccessionTimer::default(),
            promised_term: None,
            vacant_since: Some(now),
            startup_ends_at: now + timing.election_delay,
            stale_until: None,
            last_active_at: now,
        }
    }

    pub fn role(&self) -> &Role {
        &self.role
    }

    /// Returns the claimed term, even if the node is not currently acting as the leader.
    pub fn claim(&self) -> Option<Term> {
        self.claim
    }

    pub fn is_settling(&self, now: Instant) -> bool {
        now < self.startup_ends_at || self.stale_until.is_some()
    }

    /// Runs one election step.
    ///
    /// The caller must call this whenever the observation changes, and several times per gossip interval. A long gap
    /// between calls counts as a stall of this node.
    pub fn observe(&mut self, now: Instant, observation: &Observation) -> Decision {
        self.record_activity(now);
        let winning_peer_claim = winning_claim(&observation.peers);
        let promised_term = self.promised_term.take();
        if let Some(reason) = &observation.unfit_reason {
            return self.step_ineligible(reason, winning_peer_claim);
        }
        if self.claim.is_none()
            && let Some(term) =
                self.immediate_claim(promised_term, winning_peer_claim.as_ref(), observation)
        {
            self.role = Role::Undecided {
                reason: REASON_CLAIMING,
            };
            return Decision::Claim(term);
        }
        match self.claim {
            Some(term) => self.step_with_claim(term, winning_peer_claim, observation),
            None => self.step_without_claim(now, winning_peer_claim, observation),
        }
    }

    /// Returns the term to claim without waiting for the election delay, if any. This node may skip the delay if the
    /// leader named it as successor, or if a quorum promised it `promised_term` and no higher term has appeared since.
    fn immediate_claim(
        &self,
        promised_term: Option<Term>,
        winning_peer_claim: Option<&(Term, NodeId)>,
        observation: &Observation,
    ) -> Option<Term> {
        if self.stale_until.is_some() {
            return None;
        }

        let names_this_node = |peer: &ElectionPeer| {
            peer.successor.as_ref() == Some(&self.local_id)
                && winning_peer_claim.is_some_and(|(_, id)| *id == peer.id)
        };
        if observation.peers.iter().any(names_this_node) {
            return Some(observation.highest_term.next());
        }

        // If a leader appeared during the succession attempt, do not replace it. The quorum's promises do not block
        // that leader for long: when it learns of `promised_term`, it claims a higher term and continues to lead.
        if responsive_leader(&observation.peers).is_some() {
            return None;
        }
        let term = promised_term?;
        let exceeds_peer_claims =
            winning_peer_claim.is_none_or(|(claimed_term, _)| *claimed_term < term);
        (term == observation.highest_term && exceeds_peer_claims).then_some(term)
    }

    /// Returns whether to start a succession attempt. Only a node that can lead and has lost its leader starts one.
    ///
    /// The caller must call this after each [`Leadership::observe`], and pass the attempt's result to
    /// [`Leadership::on_succession_finished`].
    pub(crate) fn should_start_succession(
        &mut self,
        now: Instant,
        observation: &Observation,
    ) -> bool {
        let can_lead = self.claim.is_none()
            && observation.unfit_reason.is_none()
            && self.stale_until.is_none();
        if !can_lead
            || self.last_leader.is_none()
            || responsive_leader(&observation.peers).is_some()
        {
            self.succession_timer.reset();
            return false;
        }
        let peers = observation.peers.iter();
        let nodes_ahead =
            peers.filter(|peer| peer.is_responsive && peer.is_eligible && peer.id < self.local_id);
        let nodes_ahead = u32::try_from(nodes_ahead.count()).unwrap_or(u32::MAX);
        self.succession_timer
            .should_start(now, nodes_ahead, &self.timing)
    }

    /// Records the result of a succession attempt, and returns the delay before the next election step.
    /// `promised_term` is the term that a quorum promised to this node, or `None` if the attempt failed.
    pub(crate) fn on_succession_finished(
        &mut self,
        now: Instant,
        promised_term: Option<Term>,
    ) -> Duration {
        let backoff = self.succession_timer.on_attempt_finished(now, &self.timing);
        self.promised_term = promised_term;
        match promised_term {
            Some(_) => Duration::ZERO,
            None => backoff,
        }
    }

    /// Returns whether the leader has been unreachable long enough for the peers to have detected a real failure too.
    pub(crate) fn is_leader_loss_persistent(&self, now: Instant) -> bool {
        self.succession_timer.is_persistent(now, &self.timing)
    }

    pub(crate) fn last_leader(&self) -> Option<&NodeId> {
        self.last_leader.as_ref()
    }

    /// Returns whether this node's observations may predate a stall.
    pub(crate) fn is_stale(&self, now: Instant) -> bool {
        let gap = now.saturating_duration_since(self.last_active_at);
        self.stale_until.is_some() || gap > self.timing.stall_threshold
    }

    /// Records that the term from [`Decision::Claim`] has been persisted and published.
    pub fn on_claimed(&mut self, term: Term) {
        self.claim = Some(term);
        self.role = Role::Leader(term);
        self.last_leader = Some(self.local_id.clone());
        self.vacant_since = None;
    }

    /// Records that this node is running, and detects a stall since the previous call.
    ///
    /// The caller must call this method or [`Leadership::observe`] at least once per gossip interval. Otherwise an idle
    /// period is mistaken for a stall.
    pub fn record_activity(&mut self, now: Instant) {
        let gap = now.saturating_duration_since(self.last_active_at);
        self.last_active_at = now;
        if self.stale_until.is_some_and(|until| until <= now) {
            self.stale_until = None;
        }
        if gap <= self.timing.stall_threshold {
            return;
        }

        // A leader ignores a stall of under two gossip intervals, because no replacement can be elected that quickly.
        if self.claim.is_some() && gap < self.timing.gossip_interval * 2 {
            return;
        }
        // Distrust the observations for `recovery_delay`. This allows time to learn of a leader that was elected during
        // the stall. If the stall lasted under three gossip intervals, no peer has declared this node dead, so a short
        // wait suffices.
        let is_short = gap < self.timing.gossip_interval * 3;
        let recovery_delay = if is_short {
            self.timing.fast_election_delay
        } else {
            self.timing.election_delay
        };
        self.stale_until = self.stale_until.max(Some(now + recovery_delay));
        // Time the vacancy from now, because this node may have missed a claim during the stall.
        if self.vacant_since.is_some() {
            self.vacant_since = Some(now);
        }
    }

    fn step_ineligible(
        &mut self,
        reason: &str,
        winning_peer_claim: Option<(Term, NodeId)>,
    ) -> Decision {
        let had_claim = self.claim.take().is_some();
        match winning_peer_claim {
            Some((term, id)) => self.follow(term, id),
            None => {
                self.role = Role::Unfit {
                    reason: reason.to_owned(),
                }
            }
        }
        if had_claim {
            Decision::StepDown
        } else {
            Decision::NoChange
        }
    }

    fn step_with_claim(
        &mut self,
        term: Term,
        winning_peer_claim: Option<(Term, NodeId)>,
        observation: &Observation,
    ) -> Decision {
        if let Some((rival_term, id)) = winning_peer_claim
            && (rival_term > term || (rival_term == term && id < self.local_id))
        {
            self.claim = None;
            self.follow(rival_term, id);
            return Decision::StepDown;
        }
        if self.stale_until.is_some() {
            self.role = Role::Undecided {
                reason: "the agent stalled and is refreshing its view before it resumes as leader",
            };
            return Decision::NoChange;
        }
        if observation.highest_term > term {
            self.role = Role::Undecided {
                reason: "a higher term was seen; claiming a new term",
            };
            return Decision::Claim(observation.highest_term.next());
        }
        self.role = Role::Leader(term);
        Decision::NoChange
    }

    fn step_without_claim(
        &mut self,
        now: Instant,
        winning_peer_claim: Option<(Term, NodeId)>,
        observation: &Observation,
    ) -> Decision {
        if let Some((term, id)) = winning_peer_claim {
            self.follow(term, id);
            return Decision::NoChange;
        }
        let vacant_since = *self.vacant_since.get_or_insert(now);
        let (due, reason) = self.election_delay_end(now, vacant_since, observation);
        if now < due {
            self.role = Role::Undecided { reason };
            return Decision::NoChange;
        }

        // Nodes claim in ID order. This node waits one more `fast_election_delay` for each peer that claims before it.
        let nodes_ahead = self.count_nodes_ahead(now, vacant_since, observation);
        if now < due + self.timing.fast_election_delay.saturating_mul(nodes_ahead) {
            self.role = Role::Undecided {
                reason: "waiting for a node with a lower ID to claim leadership",
            };
            return Decision::NoChange;
        }
        self.role = Role::Undecided {
            reason: REASON_CLAIMING,
        };
        Decision::Claim(observation.highest_term.next())
    }

    /// Returns the number of live, eligible peers with a lower ID, which get to claim before this node.
    ///
    /// A settling peer normally has a much longer election delay than this node, so this node does not wait for it. A
    /// settling peer is counted only in these two cases:
    ///
    /// - All nodes have responded, which lets even a settling peer claim early.
    /// - This node was also settling during the vacancy, as in a newly started fleet.
    fn count_nodes_ahead(
        &self,
        now: Instant,
        vacant_since: Instant,
        observation: &Observation,
    ) -> u32 {
        let was_settling = self.is_settling(now) || vacant_since < self.startup_ends_at;
        let counts_settling_peers = observation.have_all_responded || was_settling;
        let ahead = observation.peers.iter().filter(|peer| {
            peer.presence == Presence::Live
                && peer.is_eligible
                && (counts_settling_peers || !peer.is_settling)
                && peer.id < self.local_id
        });
        u32::try_from(ahead.count()).unwrap_or(u32::MAX)
    }

    /// Returns the time at which the election delay ends, and the reason for that delay. The extra wait for peers with
    /// a lower ID is not included (see [`Self::count_nodes_ahead`]).
    fn election_delay_end(
        &self,
        now: Instant,
        vacant_since: Instant,
        observation: &Observation,
    ) -> (Instant, &'static str) {
        let (delay, reason) = self.base_election_delay(now, observation);
        let due = vacant_since + delay;
        let Some(unreachable_since) = self.leader_unreachable_since(now, observation) else {
            return (due, reason);
        };
        // A majority cannot reach the leader, so the shorter `unreachable_delay` applies. That delay counts from when
        // this node lost its connection to the leader. The connection may have broken long before the leader failed,
        // so the delay may already be over. The vacancy must therefore also have lasted for half of the delay.
        let unreachable_delay = self.timing.unreachable_election_delay;
        let early_due =
            (unreachable_since + unreachable_delay).max(vacant_since + unreachable_delay / 2);
        match early_due < due {
            true => (
                early_due,
                "a majority cannot reach the leader; electing a new leader",
            ),
            false => (due, reason),
        }
    }

    /// Returns the time at which this node lost its connection to the last leader. Returns `None` unless a majority
    /// cannot reach that leader.
    ///
    /// Connected peers relay the leader's heartbeats. Suppose that this node is connected to a majority and receives no
    /// heartbeats. Then no node in that majority receives any. A settling node cannot draw this conclusion, because its
    /// observations are incomplete.
    fn leader_unreachable_since(&self, now: Instant, observation: &Observation) -> Option<Instant> {
        if self.is_settling(now) || !observation.is_majority_connected {
            return None;
        }
        let last_leader = self.find_last_leader(observation)?;
        match last_leader.presence {
            Presence::Silent => last_leader.unreachable_since,
            Presence::Live | Presence::Gone => None,
        }
    }

    fn find_last_leader<'o>(&self, observation: &'o Observation) -> Option<&'o ElectionPeer> {
        let leader_id = self.last_leader.as_ref()?;
        observation.peers.iter().find(|peer| peer.id == *leader_id)
    }

    /// Returns the election delay and the reason for it. [`Self::election_delay_end`] may shorten this delay.
    fn base_election_delay(
        &self,
        now: Instant,
        observation: &Observation,
    ) -> (Duration, &'static str) {
        let leader_presence = self
            .find_last_leader(observation)
            .map(|leader| leader.presence);
        if self.stale_until.is_some() {
            return (
                self.timing.election_delay,
                "the agent stalled and is refreshing its view before it claims leadership",
            );
        }
        if observation.have_all_responded {
            return (
                self.timing.fast_election_delay,
                "all nodes have responded and none is the leader; electing a leader",
            );
        }
        let is_leader_down = matches!(leader_presence, Some(Presence::Silent | Presence::Gone));
        if is_leader_down && now < self.startup_ends_at {
            return (
                self.timing.election_delay,
                "this agent has not been up for long enough to replace the leader",
            );
        }
        if matches!(leader_presence, Some(Presence::Gone | Presence::Live)) {
            // The leader has exited (`Gone`) or stepped down (`Live` without a claim). It is therefore not just slow.
            return (
                self.timing.fast_election_delay,
                "the leader is gone; electing a new leader",
            );
        }
        (
            self.timing.election_delay,
            "no leader is reachable; waiting in case one is only slow",
        )
    }

    fn follow(&mut self, term: Term, id: NodeId) {
        self.vacant_since = None;
        self.last_leader = Some(id.clone());
        self.role = Role::Follower(id, term);
    }
}

pub(crate) fn responsive_leader(peers: &[ElectionPeer]) -> Option<NodeId> {
    winning_claim(peers.iter().filter(|peer| peer.is_responsive)).map(|(_, id)| id)
}

/// Returns the winning claim among live and eligible peers: the highest term, then the lowest ID.
fn winning_claim<'c>(peers: impl IntoIterator<Item = &'c ElectionPeer>) -> Option<(Term, NodeId)> {
    let peers = peers.into_iter();
    let eligible = peers.filter(|peer| peer.presence == Presence::Live && peer.is_eligible);
    let claims = eligible.filter_map(|peer| peer.claim.map(|term| (term, &peer.id)));
    // The IDs are compared in reverse, so that the lowest ID wins a tie.
    let best = claims
        .max_by(|(term, id), (other_term, other_id)| term.cmp(other_term).then(other_id.cmp(id)));
    best.map(|(term, id)| (term, id.clone()))
}

#[cfg(test)]
#[path = "leadership_tests.rs"]
mod tests;
