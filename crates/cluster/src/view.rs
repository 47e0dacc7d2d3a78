//! A node's view of the fleet, which combines gossip with the state of its connection (*link*) to each peer.
//!
//! Gossip declares a node dead only after a long silence. A connection gives faster evidence: a refused connection
//! proves that the process has exited, and an open one proves that it is running. This module performs no I/O.
//!
//! A node's *seeds* are the peer addresses in its `agent.toml`. The module `voters` decides which members are a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_model::report::{NodeReport, STOPPED_REASON, ServerReach};
use hafleet_model::{Digest, DocumentKind, FleetId, NodeId, RevisionId, Term};

use crate::absent_node::AbsentNode;
use crate::clock;
use crate::documents::{Documents, fleet_ids_differ};
use crate::leadership::{ElectionPeer, Presence, Role};
use crate::voters::Voting;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkState {
    /// A connection attempt is in progress, and none has failed.
    Connecting,
    Connected,
    /// The peer's port refuses connections, so no process listens on it.
    Refused {
        since: Instant,
    },
    /// The connection failed for any other reason.
    Unreachable {
        since: Instant,
        reason: String,
        /// The side that rejected the other's certificate, if that caused the failure.
        rejected_by: Option<ConnectionSide>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionSide {
    Local,
    Remote,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Liveness {
    /// The member is connected, or alive in gossip and not known to have exited.
    Live,
    /// The member is alive in gossip, but this node cannot connect to it.
    Suspect { reason: String },
    /// The member has exited or stopped responding.
    Dead { reason: String },
}

impl Liveness {
    /// Returns whether the member counts as live for a quorum, which includes suspect members.
    pub fn is_live(&self) -> bool {
        !matches!(self, Self::Dead { .. })
    }
}

impl fmt::Display for Liveness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Live => f.write_str("live"),
            Self::Suspect { reason } => write!(f, "suspect: {reason}"),
            Self::Dead { reason } => write!(f, "dead: {reason}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub report: Arc<NodeReport>,
    pub liveness: Liveness,
    /// The Unix time, by this node's clock, at which the member was last known to be alive.
    pub last_seen_ms: i64,
    pub is_self: bool,
    /// The state of this node's connection to the member. `None` for this node itself, and if there is no link.
    pub link: Option<LinkState>,
    /// A digest of the conflict IDs for each document that has conflicts.
    pub conflict_digests: BTreeMap<DocumentKind, Digest>,
    /// `false` if the node was removed from the fleet and not readmitted. [`View::votes`] says whether it votes.
    pub is_counted: bool,
}

impl Member {
    /// Returns how long a [`Liveness::Suspect`] member has been unreachable, or `None` for other members. A member that
    /// has just crashed can also be suspect, until gossip detects the failure.
    pub fn unreachable_for(&self) -> Option<Duration> {
        match (&self.liveness, self.link.as_ref()?) {
            (
                Liveness::Suspect { .. },
                LinkState::Refused { since } | LinkState::Unreachable { since, .. },
            ) => Some(clock::elapsed(*since)),
            _ => None,
        }
    }
}

/// The current leader and term, as seen by this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeadershipStatus {
    pub role: Role,
    /// The leader, which may be this node. `None` during an election.
    pub leader: Option<NodeId>,
    /// The leader's term, or the highest term seen if there is no leader.
    pub term: Term,
}

impl LeadershipStatus {
    pub(crate) fn from_role(role: &Role, local_id: &NodeId, highest: Term) -> Self {
        let (leader, term) = match role {
            Role::Leader(term) => (Some(local_id.clone()), *term),
            Role::Follower(id, term) => (Some(id.clone()), *term),
            Role::Undecided { .. } | Role::Unfit { .. } => (None, highest),
        };
        Self {
            role: role.clone(),
            leader,
            term,
        }
    }

    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// All known nodes including this one, sorted by ID. Dead nodes remain until the fleet removes them.
    pub members: Vec<Member>,
    /// The seeds that this node has never reached. They are tracked while this node is new. Each of these seeds counts
    /// as a dead member, because it may belong to an existing fleet.
    pub unreached_seeds: Vec<String>,
    /// Set if this node is new and too few of its seeds are live.
    pub seed_shortfall: Option<SeedShortfall>,
    /// The nodes at each seed. Empty unless this node has just founded a fleet.
    pub founding_seeds: Vec<Vec<NodeId>>,
    pub voting: Voting,
    /// The live nodes of other fleets that gossip reports. They are not members.
    pub foreign_nodes: Vec<NodeId>,
    pub leadership: LeadershipStatus,
}

/// The state of a new node while at most half of its seeds are live. Such a node has no quorum.
///
/// This rule stops both sides of a partition from founding a fleet. Each side may hold a majority of the nodes that it
/// knows, but only one side can hold a majority of the seeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeedShortfall {
    /// The seeds that are not live.
    pub unreachable: Vec<String>,
    /// The number of seeds, including this node.
    pub total: usize,
}

impl View {
    pub fn member(&self, id: &NodeId) -> Option<&Member> {
        let found = self
            .members
            .binary_search_by_key(&id, |member| &member.report.id);
        self.members.get(found.ok()?)
    }

    pub fn local_member(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.is_self)
    }

    pub(crate) fn counted(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_counted)
    }

    /// Returns the number of live members, except removed nodes.
    pub fn live_count(&self) -> usize {
        let live = self.counted().filter(|member| member.liveness.is_live());
        live.count()
    }

    /// Returns the number of members, except removed nodes, plus the unreached seeds.
    pub fn member_count(&self) -> usize {
        self.counted().count() + self.unreached_seeds.len()
    }

    /// Returns whether a majority of the fleet is live, which need not be a quorum.
    pub(crate) fn are_most_live(&self) -> bool {
        self.live_count() * 2 > self.member_count()
    }

    /// Returns whether `nodes` includes every member and voter. Returns `false` while seeds are
    /// missing, because they may be members that this node does not know.
    pub fn includes_all_members(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let mut counted = self.counted();
        self.unreached_seeds.is_empty()
            && self.seed_shortfall.is_none()
            && counted.all(|member| nodes.contains(&member.report.id))
            && self.lost_seats().into_iter().all(|id| nodes.contains(id))
    }

    /// Returns whether a majority is live, but there is no quorum because too few of them vote.
    pub fn lacks_established_quorum(&self) -> bool {
        self.seed_shortfall.is_none() && self.are_most_live() && !self.has_quorum()
    }

    /// Returns whether `member` belongs to a different fleet. `local_fleet_id` is the ID in this node's documents.
    ///
    /// Usually this just compares the fleet IDs. The comparison is inconclusive if the member has a fleet ID and this
    /// node has none. A fleet gets its ID at its first unforced spec write, so the member may be in the same fleet and
    /// merely ahead of this node. In that case, the member is foreign only if both of these conditions hold:
    ///
    /// - A majority of the fleet *opposes* the member. A live node opposes the member if the node has no fleet ID. If
    ///   the most common fleet ID is not the member's, the live nodes with that ID also oppose the member.
    /// - Some live node without a fleet ID has a spec. The member's documents could overwrite that spec.
    ///
    /// A dead node's report may predate the ID. Such a node therefore opposes the member only if the ID was generated
    /// by fewer nodes than have a spec without an ID, which suggests another fleet.
    pub(crate) fn is_foreign(&self, local_fleet_id: Option<FleetId>, member: &Member) -> bool {
        let member_fleet_id = member.report.fleet_id;
        if local_fleet_id.is_some() || member_fleet_id.is_none() {
            return fleet_ids_differ(local_fleet_id, member_fleet_id);
        }

        let live = || self.counted().filter(|other| other.liveness.is_live());
        let live_without_id = || live().filter(|other| other.report.fleet_id.is_none());
        let rival_count = match self.most_common_live_fleet_id() {
            Some((most_common_id, count)) if Some(most_common_id) != member_fleet_id => count,
            _ => 0,
        };
        let mut opposing_count = live_without_id().count() + rival_count;

        let has_spec = |other: &Member| {
            other
                .report
                .stored_revisions
                .contains_key(&DocumentKind::Spec)
        };
        let at_risk = || {
            self.counted()
                .filter(|other| other.report.fleet_id.is_none() && has_spec(other))
        };
        // IDs are ordered by the size of the fleet that generated them.
        if member_fleet_id < Some(FleetId::generate(at_risk().count(), 0)) {
            opposing_count += at_risk().filter(|other| !other.liveness.is_live()).count();
        }
        opposing_count * 2 > self.member_count() && live_without_id().any(has_spec)
    }

    fn most_common_live_fleet_id(&self) -> Option<(FleetId, usize)> {
        let mut counts: BTreeMap<FleetId, usize> = BTreeMap::new();
        let live = self.counted().filter(|member| member.liveness.is_live());
        for fleet_id in live.filter_map(|member| member.report.fleet_id) {
            *counts.entry(fleet_id).or_default() += 1;
        }
        counts
            .into_iter()
            .max_by_key(|&(fleet_id, count)| (count, fleet_id))
    }

    /// Returns the live members whose agents are [too old](NodeReport::is_too_old), except removed nodes.
    pub fn too_old(&self) -> impl Iterator<Item = &Member> {
        let live = self.counted().filter(|member| member.liveness.is_live());
        live.filter(|member| member.report.is_too_old())
    }

    /// Returns whether the next spec write may generate the fleet ID.
    pub fn can_generate_fleet_id(&self) -> bool {
        let mut members = self.members.iter();
        self.has_quorum() && members.all(|member| member.report.fleet_id.is_none())
    }

    /// Returns the members that are not live, and the voters that are missing. `now_ms` is the Unix time.
    pub fn absent(&self, now_ms: i64) -> Vec<AbsentNode> {
        let dead = self.counted().filter_map(|member| {
            let Liveness::Dead { reason } = &member.liveness else {
                return None;
            };
            let elapsed_ms = now_ms.saturating_sub(member.last_seen_ms);
            Some(AbsentNode {
                name: member.report.id.to_string(),
                reason: reason.clone(),
                last_seen_ago: Some(Duration::from_millis(
                    u64::try_from(elapsed_ms).unwrap_or_default(),
                )),
            })
        });
        let unreached = self.unreached_seeds.iter().map(|seed| AbsentNode {
            name: seed.clone(),
            reason: "a seed that this node has never reached".to_owned(),
            last_seen_ago: None,
        });
        let mut absent: Vec<_> = dead.chain(self.absent_voters()).chain(unreached).collect();

        // A seed that was reached and then died is usually in `absent` already, as a dead member. Also list it as a
        // seed if most members are live, because the seed shortfall is then the only reason for the missing quorum.
        if let Some(shortfall) = &self.seed_shortfall
            && self.are_most_live()
        {
            let seeds = shortfall.unreachable.iter();
            for seed in seeds.filter(|seed| !self.unreached_seeds.contains(seed)) {
                absent.push(AbsentNode {
                    name: seed.clone(),
                    reason: "a seed; a new fleet needs more than half of its seeds".to_owned(),
                    last_seen_ago: None,
                });
            }
        }
        if self.awaits_documents() {
            absent.push(AbsentNode {
                name: "the nodes with the fleet's data".to_owned(),
                reason: "this node has none; if no node has it any more, run `hafleet agent forget-fleet` here".to_owned(),
                last_seen_ago: None,
            });
        }
        absent
    }

    /// Returns whether this node belongs to a fleet, but knows no node that has its documents, as after a lost disk.
    pub fn awaits_documents(&self) -> bool {
        let local = self.local_member();
        local.is_some_and(|local| local.report.fleet_id.is_some())
            && (self.members.iter()).all(|member| member.report.stored_revisions.is_empty())
    }

    /// Returns the live members that report this revision as their newest of `kind`.
    pub fn holders(
        &self,
        kind: DocumentKind,
        revision_id: RevisionId,
    ) -> impl Iterator<Item = &NodeId> {
        let live = self.live();
        live.filter(move |member| member.report.stored_revisions.get(&kind) == Some(&revision_id))
            .map(|member| &member.report.id)
    }

    pub fn leader(&self) -> Option<(&NodeId, SocketAddr)> {
        let member = self.member(self.leadership.leader.as_ref()?)?;
        Some((&member.report.id, member.report.address))
    }

    pub(crate) fn others(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_self)
    }

    pub fn live(&self) -> impl Iterator<Item = &Member> {
        let members = self.members.iter();
        members.filter(|member| member.liveness.is_live())
    }

    pub fn live_peers(&self) -> impl Iterator<Item = &Member> {
        self.live().filter(|member| !member.is_self)
    }

    /// Returns each floating IP with its holder, according to the live nodes. The holder of an Elastic IP may be dead.
    pub fn floating_ips(&self) -> impl Iterator<Item = (IpAddr, NodeId)> {
        self.live().flat_map(|member| {
            let report = &*member.report;
            let vips = report.vips.iter().filter(|(_, owned)| owned.is_some());
            let elastic_ips = (report.elastic_ips.iter()).filter_map(|(address, placement)| {
                Some(((*address).into(), placement.node.clone()?))
            });
            vips.map(|(address, _)| (*address, report.id.clone()))
                .chain(elastic_ips)
        })
    }
}

/// The raw evidence about one peer from gossip, its link and the store.
#[derive(Debug, Clone)]
pub(crate) struct PeerObservation {
    pub(crate) report: Arc<NodeReport>,
    /// Whether the report arrived through gossip since this agent started. If not, it is from the stored member list.
    pub(crate) is_current: bool,
    pub(crate) is_alive_in_gossip: bool,
    pub(crate) has_recent_heartbeat: bool,
    /// See [`GossipNode::may_have_exited`](crate::roster::GossipNode::may_have_exited).
    pub(crate) may_have_exited: bool,
    /// Whether the peer has announced its shutdown.
    pub(crate) has_left: bool,
    /// The node to which the peer wants to hand over leadership.
    pub(crate) successor: Option<NodeId>,
    /// See [`Facts::quorum_size`](crate::facts::Facts::quorum_size).
    pub(crate) quorum_size: Option<usize>,
    /// Whether to trust gossip even though the peer's port refuses connections. A refusal normally proves that the peer
    /// has exited, but a firewall can also cause it. This flag is set in two cases:
    ///
    /// - The refusals have lasted so long that gossip would have detected an exit by now.
    /// - The peer is the leader, and another node can reach it.
    pub(crate) is_refusal_outweighed: bool,
    pub(crate) link: Option<LinkState>,
    pub(crate) conflict_digests: BTreeMap<DocumentKind, Digest>,
    pub(crate) last_seen_ms: i64,
}

impl PeerObservation {
    /// Classifies the peer as running (`Live`), known to have exited (`Gone`), or merely not responding (`Silent`).
    pub(crate) fn presence(&self) -> Presence {
        let is_alive_despite_refusal = self.is_refusal_outweighed && self.is_alive_in_gossip;
        match &self.link {
            _ if self.has_left => Presence::Gone,
            Some(LinkState::Refused { .. }) if !is_alive_despite_refusal => Presence::Gone,
            Some(LinkState::Connected) if self.is_current => Presence::Live,
            _ if self.is_alive_in_gossip => Presence::Live,
            _ => Presence::Silent,
        }
    }

    /// Returns whether the peer is connected or its heartbeats are currently arriving.
    pub(crate) fn is_responsive(&self) -> bool {
        match &self.link {
            _ if self.has_left || !self.is_current => false,
            Some(LinkState::Connected) => true,
            Some(LinkState::Refused { .. }) => {
                self.is_refusal_outweighed && self.has_recent_heartbeat
            }
            _ => self.has_recent_heartbeat,
        }
    }

    /// Returns whether the peer is connected and its current report has arrived, so that its leadership claim is known.
    pub(crate) fn is_connected(&self) -> bool {
        self.is_current && self.link == Some(LinkState::Connected)
    }

    /// Returns the peer's [presence](Self::presence) in the form shown to users, with the reason for any problem.
    pub(crate) fn liveness(&self) -> Liveness {
        match (self.presence(), &self.link) {
            (Presence::Live, Some(LinkState::Unreachable { reason, .. })) => Liveness::Suspect {
                reason: reason.clone(),
            },
            (Presence::Live, Some(LinkState::Refused { .. })) => Liveness::Suspect {
                reason: "alive in gossip, but its port refuses connections from this node"
                    .to_owned(),
            },
            (Presence::Live, _) => Liveness::Live,
            (Presence::Gone, _) if self.has_left => Liveness::Dead {
                reason: STOPPED_REASON.to_owned(),
            },
            (_, Some(LinkState::Refused { .. })) => Liveness::Dead {
                reason: "nothing listens on its port".to_owned(),
            },
            (_, Some(LinkState::Unreachable { reason, .. })) => Liveness::Dead {
                reason: reason.clone(),
            },
            (_, _) if !self.is_current => Liveness::Dead {
                reason: "not seen since this agent started".to_owned(),
            },
            (_, _) => Liveness::Dead {
                reason: "no heartbeats received".to_owned(),
            },
        }
    }

    pub(crate) fn election_peer(&self) -> ElectionPeer {
        ElectionPeer {
            id: self.report.id.clone(),
            presence: self.presence(),
            is_eligible: self.report.unfit_reason.is_none(),
            is_settling: self.report.is_settling,
            // A claim stored before this agent started is no evidence of current leadership.
            claim: if self.is_current {
                self.report.claim
            } else {
                None
            },
            is_responsive: self.is_responsive(),
            successor: self.successor.clone(),
            unreachable_since: match &self.link {
                Some(LinkState::Unreachable { since, .. }) if self.is_current => Some(*since),
                _ => None,
            },
        }
    }

    pub(crate) fn into_member(mut self, is_counted: bool) -> Member {
        let liveness = self.liveness();
        // A peer that returns is connected before its new report arrives. The old report must not attract clients.
        let is_silent = !self.is_alive_in_gossip && !self.has_recent_heartbeat;
        let is_unconfirmed = self.is_connected() && (is_silent || self.may_have_exited);
        if is_unconfirmed && self.report.server_reach == ServerReach::Adequate {
            Arc::make_mut(&mut self.report).server_reach = ServerReach::Pending;
        }
        Member {
            report: self.report,
            liveness,
            last_seen_ms: self.last_seen_ms,
            is_self: false,
            link: self.link,
            conflict_digests: self.conflict_digests,
            is_counted,
        }
    }
}

/// Returns the live peers, grouped by their newest revision of `kind`. Revisions of other fleets are excluded.
pub(crate) fn held_by_peers<'v>(
    view: &'v View,
    documents: &Documents,
    kind: DocumentKind,
) -> BTreeMap<RevisionId, Vec<&'v NodeId>> {
    let local_fleet_id = documents.effective_fleet_id();
    let mut holders: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for member in view.live_peers() {
        let Some(revision_id) = member.report.stored_revisions.get(&kind) else {
            continue;
        };
        // A peer without a fleet ID may still hold a revision that this node knows to be another fleet's.
        let is_foreign = view.is_foreign(local_fleet_id, member)
            || (member.report.fleet_id.is_none()
                && documents.is_foreign_conflict(kind, *revision_id));
        if !is_foreign {
            holders
                .entry(*revision_id)
                .or_default()
                .push(&member.report.id);
        }
    }
    holders
}
