//! The fleet's member list, which merges the nodes that gossip reports with the members persisted in the store.
//!
//! A dead node stays a member until the overrides list it as *removed*.
//!
//! - A *link* is this node's connection to a peer.
//! - A peer is *alive* if gossip's failure detector says so.
//! - Whether a peer is *live* depends on both the failure detector and the link.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_model::report::NodeReport;
use hafleet_model::{FleetId, NodeId, Term};

use crate::clock::Clock;
use crate::documents::fleet_ids_differ;
use crate::facts::Facts;
use crate::links::LinkStatus;
use crate::storage::{Establishment, Storage};
use crate::store::{KnownMember, StoreError};
use crate::view::{LinkState, PeerObservation};

/// How often a live member's last-seen time is persisted.
const LAST_SEEN_PERSIST_INTERVAL: Duration = Duration::from_secs(600);

/// A peer that starts to refuse connections counts as dead, even if gossip reports it as alive. This precedence over
/// gossip lasts for this number of gossip intervals.
///
/// Gossip notices a real failure in about five intervals. If gossip still reports the peer as alive after this limit,
/// the peer is running and the refusals have another cause, such as a firewall.
const REFUSAL_PRECEDENCE_INTERVALS: u32 = 10;

/// The nodes that gossip currently knows.
#[derive(Debug, Default)]
pub struct GossipState {
    /// The newest generation of each node.
    nodes: BTreeMap<NodeId, GossipNode>,
}

#[derive(Debug, Clone)]
pub struct GossipNode {
    pub facts: Arc<Facts>,
    /// Whether the failure detector considers the node alive.
    pub is_alive: bool,
    /// Whether a heartbeat arrived within about the last two gossip intervals.
    pub has_recent_heartbeat: bool,
    /// Whether the link to the node has been broken since its last heartbeat. A new connection may then lead to its next
    /// generation.
    pub may_have_exited: bool,
    /// Whether the node has been silent for so long that gossip no longer propagates its state, and will delete it.
    pub is_expiring: bool,
}

impl GossipState {
    /// Adds a node. If several generations of a node are added, only the newest is kept (invariant I5). There is one
    /// exception: a generation with `is_expiring` set is dropped in favour of any generation without it.
    pub fn add(&mut self, node: GossipNode) {
        let existing = self.nodes.get(&node.facts.report.id);
        if existing.is_none_or(|existing| existing.rank() < node.rank()) {
            self.nodes.insert(node.facts.report.id.clone(), node);
        }
    }

    /// Returns the node that claims the highest term, among the alive nodes that are eligible to lead. As in the
    /// election, the lowest ID wins a tie.
    pub(crate) fn leader(&self) -> Option<(&NodeId, Term)> {
        let alive = self.nodes.iter().filter(|(_, node)| node.is_alive);
        let eligible = alive.filter(|(_, node)| node.facts.report.unfit_reason.is_none());
        let claims = eligible.filter_map(|(id, node)| Some((id, node.facts.report.claim?)));
        claims.max_by_key(|(id, term)| (*term, Reverse(*id)))
    }

    /// Returns whether gossip tells peers about the node `id`.
    pub(crate) fn propagates(&self, id: &NodeId) -> bool {
        self.nodes.get(id).is_some_and(|node| !node.is_expiring)
    }

    /// Returns whether a leader has admitted the new node `local_id` to the fleet. Leaders announce that through
    /// gossip, and only the announcement of an alive leader counts.
    pub(crate) fn has_admitted(&self, local_id: &NodeId) -> bool {
        let mut alive = self.nodes.values().filter(|node| node.is_alive);
        alive.any(|node| node.facts.admitted.contains(local_id))
    }
}

impl GossipNode {
    fn rank(&self) -> (bool, u64) {
        (!self.is_expiring, self.facts.report.generation)
    }
}

/// The persisted members. They count towards the quorum size even after gossip forgets them or this agent restarts.
#[derive(Debug)]
pub(crate) struct Roster {
    storage: Arc<dyn Storage>,
    clock: Clock,
    /// How long a removed node stays stored after it was last seen.
    member_retention: Duration,
    /// See [`REFUSAL_PRECEDENCE_INTERVALS`].
    refusal_precedence: Duration,
    stored_members: BTreeMap<NodeId, KnownMember>,
    /// The exact Unix time at which each member was last live. The persisted `last_seen_ms` in `stored_members` is an
    /// approximation of this time, and may lag by [`LAST_SEEN_PERSIST_INTERVAL`].
    last_live_at_ms: BTreeMap<NodeId, i64>,
    establishment: Establishment,
    /// Whether the stored members may no longer describe the fleet, because none had been seen for `member_retention`
    /// when this agent started. The node then acts as if it had never joined.
    is_expired: bool,
    /// See [`Self::confirm_members`].
    is_confirmed: bool,
}

impl Roster {
    pub(crate) fn load(
        storage: Arc<dyn Storage>,
        clock: Clock,
        retention: Duration,
        gossip_interval: Duration,
    ) -> Result<Self, StoreError> {
        let stored_members: BTreeMap<_, _> = storage
            .members()?
            .into_iter()
            .map(|member| (member.report.id.clone(), member))
            .collect();
        let now_ms = clock.now_ms();
        let is_expired = !stored_members.is_empty()
            && stored_members
                .values()
                .all(|member| is_older_than(member.last_seen_ms, retention, now_ms));
        let establishment = storage.establishment()?;
        Ok(Self {
            storage,
            clock,
            member_retention: retention,
            refusal_precedence: gossip_interval * REFUSAL_PRECEDENCE_INTERVALS,
            stored_members,
            last_live_at_ms: BTreeMap::new(),
            establishment,
            is_expired,
            is_confirmed: false,
        })
    }

    /// Trusts an expired member list again once all members are live. The whole fleet was switched off in that case,
    /// or the wall clock has jumped, and there may be no established leader to admit this node. If this node
    /// `is_removed`, the fleet has instead continued without it.
    pub(crate) fn confirm_members(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        is_removed: bool,
    ) {
        let mut peers = observations.values();
        // A node that has removed all its peers has no evidence: they may have continued without it.
        let are_all_live = !observations.is_empty() && peers.all(|peer| peer.liveness().is_live());
        self.is_confirmed = (self.is_confirmed || are_all_live) && !is_removed;
    }

    /// Returns whether this node is *established*, which means that it has joined or founded a fleet.
    ///
    /// A *seed* is a peer address in the agent configuration. Before this node is established, each seed that it has
    /// never reached counts as a dead member. Afterwards, only the stored members determine the quorum, and seeds serve
    /// only to find peers.
    pub(crate) fn is_established(&self) -> bool {
        self.is_trusted() && self.establishment != Establishment::New
    }

    /// Returns whether this node has never been established.
    pub(crate) fn is_new(&self) -> bool {
        self.establishment == Establishment::New
    }

    fn is_trusted(&self) -> bool {
        !self.is_expired || self.is_confirmed
    }

    pub(crate) fn is_founding(&self) -> bool {
        self.is_established() && self.establishment == Establishment::Founding
    }

    pub(crate) fn set_establishment(
        &mut self,
        establishment: Establishment,
    ) -> Result<(), StoreError> {
        self.storage.set_establishment(establishment)?;
        self.establishment = establishment;
        self.is_expired = false;
        Ok(())
    }

    fn last_seen_ms(&self, id: &NodeId) -> Option<i64> {
        let persisted = self
            .stored_members
            .get(id)
            .map(|member| member.last_seen_ms);
        self.last_live_at_ms.get(id).copied().max(persisted)
    }

    pub(crate) fn addresses(&self) -> HashSet<SocketAddr> {
        self.stored_members
            .values()
            .map(|member| member.report.address)
            .collect()
    }

    /// Combines gossip, link state and stored members into one observation per peer. A `removed` node is included only
    /// while it is live.
    pub(crate) fn observe(
        &self,
        gossip_state: &GossipState,
        links: &HashMap<SocketAddr, LinkStatus>,
        removed: &BTreeSet<NodeId>,
        now: Instant,
    ) -> BTreeMap<NodeId, PeerObservation> {
        let absent_from_gossip = self
            .stored_members
            .iter()
            .filter(|(id, _)| !gossip_state.nodes.contains_key(*id));
        let stored = absent_from_gossip.map(move |(id, member)| {
            let observation = self.observe_stored_member(id, member, links, now);
            (id.clone(), observation)
        });
        let gossiped = gossip_state
            .nodes
            .iter()
            .map(|(id, node)| (id.clone(), self.observe_gossip_node(id, node, links, now)));
        let is_included = |(id, observation): &(NodeId, PeerObservation)| {
            !removed.contains(id) || observation.liveness().is_live()
        };
        stored.chain(gossiped).filter(is_included).collect()
    }

    /// Takes the peers of other fleets out of `observations`, and returns them. A member whose name now belongs to such
    /// a peer remains, as a dead member.
    pub(crate) fn split_off_foreign(
        &self,
        observations: &mut BTreeMap<NodeId, PeerObservation>,
        fleet_id: Option<FleetId>,
        removed: &BTreeSet<NodeId>,
        now: Instant,
    ) -> BTreeMap<NodeId, PeerObservation> {
        let is_foreign = |report: &NodeReport| fleet_ids_differ(fleet_id, report.fleet_id);
        let foreign: BTreeMap<_, _> = observations
            .extract_if(.., |_, peer| is_foreign(&peer.report))
            .collect();
        for id in foreign.keys().filter(|id| !removed.contains(*id)) {
            if let Some(member) = self.stored_members.get(id)
                && !is_foreign(&member.report)
            {
                let observation = self.observe_stored_member(id, member, &HashMap::new(), now);
                observations.insert(id.clone(), observation);
            }
        }
        foreign
    }

    /// Returns the stored members that had no fleet ID when they were last seen.
    pub(crate) fn members_without_fleet_id(&self) -> BTreeSet<NodeId> {
        let members = self.stored_members.iter();
        let members = members.filter(|(_, member)| member.report.fleet_id.is_none());
        members.map(|(id, _)| id.clone()).collect()
    }

    /// Returns the observation of a member that gossip does not know. The observation uses the member's stored report.
    fn observe_stored_member(
        &self,
        id: &NodeId,
        member: &KnownMember,
        links: &HashMap<SocketAddr, LinkStatus>,
        now: Instant,
    ) -> PeerObservation {
        let link = link_state_for(id, links.get(&member.report.address), now);
        PeerObservation {
            report: Arc::new(member.report.clone()),
            is_current: false,
            is_alive_in_gossip: false,
            has_recent_heartbeat: false,
            may_have_exited: true,
            has_left: false,
            successor: None,
            quorum_size: None,
            is_refusal_outweighed: false,
            link,
            conflict_digests: BTreeMap::new(),
            last_seen_ms: self.last_seen_ms(id).unwrap_or(member.last_seen_ms),
        }
    }

    fn observe_gossip_node(
        &self,
        id: &NodeId,
        node: &GossipNode,
        links: &HashMap<SocketAddr, LinkStatus>,
        now: Instant,
    ) -> PeerObservation {
        let link = link_state_for(id, links.get(&node.facts.report.address), now);
        let refused_for = match &link {
            Some(LinkState::Refused { since }) => now.saturating_duration_since(*since),
            _ => Duration::ZERO,
        };
        let observation = PeerObservation {
            report: Arc::clone(&node.facts.report),
            is_current: true,
            is_alive_in_gossip: node.is_alive,
            has_recent_heartbeat: node.has_recent_heartbeat,
            may_have_exited: node.may_have_exited,
            has_left: node.facts.has_left,
            successor: node.facts.successor.clone(),
            quorum_size: node.facts.quorum_size,
            is_refusal_outweighed: refused_for > self.refusal_precedence,
            link,
            conflict_digests: node.facts.conflict_digests.clone(),
            last_seen_ms: self
                .stored_members
                .get(id)
                .map_or_else(|| self.clock.now_ms(), |member| member.last_seen_ms),
        };
        if observation.liveness().is_live() {
            // A live peer keeps the stored `last_seen_ms`, which rarely changes. Using the exact time would make the
            // cluster view change on every refresh.
            return observation;
        }
        // A dead peer gets the exact time at which it was last live, because that time no longer changes.
        let last_seen_ms = self.last_seen_ms(id).unwrap_or(observation.last_seen_ms);
        PeerObservation {
            last_seen_ms,
            ..observation
        }
    }

    /// Updates the stored members:
    ///
    /// - Writes each live member that is new, has a changed address or generation, or has a stale last-seen time.
    /// - Deletes each `removed` member that has not been seen for `member_retention`.
    ///
    /// The retention period lets this node reconnect to a removed member that returns. Other members are never deleted,
    /// because this node would then compute a smaller quorum than its peers.
    pub(crate) fn persist(
        &mut self,
        observations: &BTreeMap<NodeId, PeerObservation>,
        removed: &BTreeSet<NodeId>,
    ) -> Result<(), StoreError> {
        let now_ms = self.clock.now_ms();
        // A distrusted list keeps its age, so that it is still expired after a restart.
        let stored_times = self.stored_members.values().map(|known| known.last_seen_ms);
        let list_time_ms = match self.is_trusted() {
            true => now_ms,
            false => stored_times.max().unwrap_or(now_ms),
        };
        let is_old = |last_seen_ms, limit| is_older_than(last_seen_ms, limit, list_time_ms);

        let mut updated = Vec::new();
        for (id, observation) in observations
            .iter()
            .filter(|(_, observation)| observation.liveness().is_live())
        {
            self.last_live_at_ms.insert(id.clone(), now_ms);
            let is_up_to_date = self.stored_members.get(id).is_some_and(|known| {
                known.report.address == observation.report.address
                    && known.report.generation == observation.report.generation
                    && known.report.store_id == observation.report.store_id
                    && known.report.fleet_id == observation.report.fleet_id
                    && !is_old(known.last_seen_ms, LAST_SEEN_PERSIST_INTERVAL)
            });
            if !is_up_to_date {
                updated.push(KnownMember {
                    report: NodeReport::clone(&observation.report),
                    last_seen_ms: list_time_ms,
                });
            }
        }

        let past_retention = self.stored_members.iter().filter(|(id, known)| {
            removed.contains(*id) && is_old(known.last_seen_ms, self.member_retention)
        });
        // A removed node that has just been seen live again is kept.
        let expired: Vec<_> = past_retention
            .map(|(id, _)| id.clone())
            .filter(|id| !contains_member(&updated, id))
            .collect();

        if updated.is_empty() && expired.is_empty() {
            return Ok(());
        }
        let expired_ids: Vec<_> = expired.iter().map(ToString::to_string).collect();
        self.storage.update_members(&updated, &expired_ids)?;
        self.stored_members.extend(
            updated
                .into_iter()
                .map(|member| (member.report.id.clone(), member)),
        );
        self.stored_members.retain(|id, _| !expired.contains(id));
        self.last_live_at_ms.retain(|id, _| !expired.contains(id));
        Ok(())
    }
}

fn is_older_than(last_seen_ms: i64, limit: Duration, now_ms: i64) -> bool {
    now_ms.saturating_sub(last_seen_ms) > i64::try_from(limit.as_millis()).unwrap_or(i64::MAX)
}

fn contains_member(members: &[KnownMember], id: &NodeId) -> bool {
    members.iter().any(|member| member.report.id == *id)
}

/// Returns the state of the connection to node `id`. If another node responds at its address, `id` is unreachable.
fn link_state_for(id: &NodeId, status: Option<&LinkStatus>, now: Instant) -> Option<LinkState> {
    let status = status?;
    match (&status.state, &status.peer) {
        (LinkState::Connected, Some(peer)) if peer != id => Some(LinkState::Unreachable {
            since: now,
            reason: format!("{peer} responds at its address"),
            rejected_by: None,
        }),
        (state, _) => Some(state.clone()),
    }
}

/// Returns the highest term in the peers' claims and in the revisions that the peers have stored.
pub(crate) fn highest_term(observations: &BTreeMap<NodeId, PeerObservation>) -> Term {
    let claims = observations
        .values()
        .filter_map(|observation| observation.report.claim);
    let revisions = observations
        .values()
        .flat_map(|observation| observation.report.stored_revisions.values());
    claims
        .chain(revisions.map(|revision_id| revision_id.revision.term))
        .max()
        .unwrap_or_default()
}
