//! A node's view of the fleet, which combines gossip with the state of its connection (*link*) to each peer.
//!
//! Gossip declares a node dead only after a long silence. A connection gives faster evidence: a refused connection
//! proves that the process has exited, and an open one proves that it is running. This module performs no I/O.
//!
//! A node's *seeds* are the peer addresses in its `agent.toml`.
//!
//! Each member is either *new* or *admitted*. A node starts as new. It becomes admitted when it founds a fleet together
//! with most of its seeds, or when a leader admits it.

use std::cmp::Ordering;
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
    /// Whether the member counts towards the quorum. `false` if the node was removed from the fleet and not readmitted.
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

    fn counted(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_counted)
    }

    /// Returns the number of live members that count towards the quorum.
    pub fn live_count(&self) -> usize {
        let live = self.counted().filter(|member| member.liveness.is_live());
        live.count()
    }

    /// Returns the fleet size used for the quorum: the members that count towards it, plus the unreached seeds.
    pub fn known_count(&self) -> usize {
        self.counted().count() + self.unreached_seeds.len()
    }

    /// Returns whether a majority of the fleet is live. [`Self::is_quorum`] has further conditions.
    fn are_most_live(&self) -> bool {
        self.live_count() * 2 > self.known_count()
    }

    /// Returns whether `nodes` form a quorum. Duplicates and nodes that are not members are ignored.
    pub fn forms_quorum<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> bool {
        let nodes: BTreeSet<_> = nodes.into_iter().collect();
        self.is_quorum(|member| nodes.contains(&member.report.id))
    }

    /// Returns whether the selected members form a quorum. All of these conditions must hold:
    ///
    /// 1. There is no [`SeedShortfall`], and the selected members represent most of the [`Self::founding_seeds`].
    /// 2. The selected members are a majority of all members.
    /// 3. They include a majority of the admitted members, or exactly half of them with the *tie-breaker*, which is the
    ///    admitted member with the lowest ID.
    ///
    /// Condition 3 matters if new nodes join during a partition. Neither side knows of the other side's new nodes, so
    /// both sides may meet condition 2. Only one side can meet condition 3.
    fn is_quorum(&self, is_selected: impl Fn(&Member) -> bool) -> bool {
        let selected = self.counted().filter(|member| is_selected(member)).count();
        let (selected_admitted, admitted) = self.count_admitted(&is_selected);
        let has_enough_admitted = match (selected_admitted * 2).cmp(&admitted) {
            Ordering::Greater => true,
            // A fleet that is still forming has no admitted members.
            Ordering::Equal => self.tie_breaker().is_none_or(&is_selected),
            Ordering::Less => false,
        };
        self.has_enough_seeds(is_selected)
            && selected * 2 > self.known_count()
            && has_enough_admitted
    }

    fn has_enough_seeds(&self, is_selected: impl Fn(&Member) -> bool) -> bool {
        let seeds = &self.founding_seeds;
        let is_selected_id = |id: &NodeId| self.member(id).is_some_and(&is_selected);
        let selected = seeds.iter().filter(|ids| ids.iter().any(is_selected_id));
        self.seed_shortfall.is_none() && (seeds.is_empty() || selected.count() * 2 > seeds.len())
    }

    /// Returns the admitted members. A dead member counts as admitted even if its last report says that it is new,
    /// because that report may be outdated.
    fn admitted(&self) -> impl Iterator<Item = &Member> {
        let is_joining = |member: &Member| member.report.is_new && member.liveness.is_live();
        self.counted().filter(move |member| !is_joining(member))
    }

    fn tie_breaker(&self) -> Option<&Member> {
        self.admitted().min_by_key(|member| &member.report.id)
    }

    /// Counts the admitted members, as `(selected, total)`.
    fn count_admitted(&self, is_selected: impl Fn(&Member) -> bool) -> (usize, usize) {
        let selected = self.admitted().filter(|member| is_selected(member));
        (selected.count(), self.admitted().count())
    }

    /// Returns whether `nodes` includes every member that counts for the quorum. Returns `false` while seeds are
    /// missing, because they may be members that this node does not know.
    pub fn includes_all_members(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let mut counted = self.counted();
        self.unreached_seeds.is_empty()
            && self.seed_shortfall.is_none()
            && counted.all(|member| nodes.contains(&member.report.id))
    }

    pub fn has_quorum(&self) -> bool {
        self.is_quorum(|member| member.liveness.is_live())
    }

    /// Returns whether a majority is live, but there is no quorum because too few admitted members are live.
    pub fn lacks_established_quorum(&self) -> bool {
        self.seed_shortfall.is_none() && self.are_most_live() && !self.has_quorum()
    }

    /// Returns the `(live, total)` node counts that explain a missing quorum.
    ///
    /// Normally these count the whole fleet. The quorum can also be missing although most of the fleet is live, because
    /// too few seeds or too few admitted members are live. The counts then refer to that group.
    pub fn quorum_counts(&self) -> (usize, usize) {
        match &self.seed_shortfall {
            Some(shortfall) if self.are_most_live() => (
                shortfall.total - shortfall.unreachable.len(),
                shortfall.total,
            ),
            None if self.lacks_established_quorum() => {
                self.count_admitted(|member| member.liveness.is_live())
            }
            _ => (self.live_count(), self.known_count()),
        }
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
        opposing_count * 2 > self.known_count() && live_without_id().any(has_spec)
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

    /// Returns the nodes that count towards the quorum but are not live. `now_ms` is the Unix time.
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
        let mut absent: Vec<_> = dead.chain(unreached).collect();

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
        absent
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

/// Returns, for each document, the live peers grouped by their newest revision of that document. Revisions of other
/// fleets are excluded.
pub(crate) fn held_by_peers(
    view: &View,
    documents: &Documents,
) -> BTreeMap<DocumentKind, BTreeMap<RevisionId, Vec<NodeId>>> {
    let local_fleet_id = documents.effective_fleet_id();
    let mut holders: BTreeMap<DocumentKind, BTreeMap<RevisionId, Vec<NodeId>>> = BTreeMap::new();
    for member in view.live_peers() {
        let fleet_id = member.report.fleet_id;
        if view.is_foreign(local_fleet_id, member) {
            continue;
        }
        for (kind, revision_id) in &member.report.stored_revisions {
            // A peer without a fleet ID may still hold a revision that this node knows to be another fleet's.
            if fleet_id.is_none() && documents.is_foreign_conflict(*kind, *revision_id) {
                continue;
            }
            holders
                .entry(*kind)
                .or_default()
                .entry(*revision_id)
                .or_default()
                .push(member.report.id.clone());
        }
    }
    holders
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observation(link: LinkState) -> PeerObservation {
        PeerObservation {
            report: Arc::new(crate::facts::blank_report(
                NodeId::new("a").unwrap(),
                1,
                "127.0.0.1:1".parse().unwrap(),
            )),
            is_current: true,
            is_alive_in_gossip: true,
            has_recent_heartbeat: true,
            may_have_exited: false,
            has_left: false,
            successor: None,
            quorum_size: None,
            is_refusal_outweighed: false,
            link: Some(link),
            conflict_digests: BTreeMap::new(),
            last_seen_ms: 0,
        }
    }

    #[test]
    fn refused_connection_overrides_gossip_unless_outweighed() {
        let now = Instant::now();
        let gone = observation(LinkState::Refused { since: now });
        assert_eq!(gone.presence(), Presence::Gone);
        assert!(!gone.liveness().is_live());
        // The exception: refusals have lasted longer than gossip needs to detect an exit, so gossip is trusted.
        let alive = PeerObservation {
            is_refusal_outweighed: true,
            ..gone
        };
        assert_eq!(alive.presence(), Presence::Live);
        assert!(matches!(alive.liveness(), Liveness::Suspect { .. }));
    }

    #[test]
    fn open_connection_overrides_missing_heartbeats() {
        let connected = PeerObservation {
            is_alive_in_gossip: false,
            ..observation(LinkState::Connected)
        };
        assert_eq!(connected.presence(), Presence::Live);
    }

    #[test]
    fn report_of_a_returning_peer_attracts_no_clients() {
        let reach = |is_heard| {
            let peer = PeerObservation {
                is_alive_in_gossip: false,
                has_recent_heartbeat: is_heard,
                ..observation(LinkState::Connected)
            };
            peer.into_member(true).report.server_reach.clone()
        };
        assert_eq!(reach(false), ServerReach::Pending);
        assert_eq!(reach(true), ServerReach::Adequate);

        // After a fast restart, gossip still considers the old generation alive.
        let restarted = PeerObservation {
            may_have_exited: true,
            ..observation(LinkState::Connected)
        };
        let report = restarted.into_member(true).report;
        assert_eq!(report.server_reach, ServerReach::Pending);
    }

    #[test]
    fn unreachable_peer_alive_in_gossip_is_suspect() {
        let now = Instant::now();
        let suspect = observation(LinkState::Unreachable {
            since: now,
            reason: "no answer".into(),
            rejected_by: None,
        });
        assert_eq!(suspect.liveness().to_string(), "suspect: no answer");
        assert!(suspect.liveness().is_live());
        let dead = PeerObservation {
            is_alive_in_gossip: false,
            ..suspect
        };
        assert!(!dead.liveness().is_live());
    }

    #[test]
    fn announced_shutdown_overrides_other_evidence() {
        let left = PeerObservation {
            has_left: true,
            ..observation(LinkState::Connected)
        };
        assert_eq!(left.presence(), Presence::Gone);
    }

    #[test]
    fn removed_members_do_not_count_towards_quorum() {
        let member = |name: &str, is_counted| {
            let mut member = observation(LinkState::Connected).into_member(is_counted);
            Arc::make_mut(&mut member.report).id = NodeId::new(name).unwrap();
            member
        };
        let id = |name: &str| NodeId::new(name).unwrap();
        let (counted, removed) = (true, false);
        let view = View {
            members: vec![
                member("a", counted),
                member("b", counted),
                member("c", removed),
            ],
            unreached_seeds: Vec::new(),
            seed_shortfall: None,
            founding_seeds: Vec::new(),
            leadership: LeadershipStatus::from_role(&Role::Leader(Term(1)), &id("a"), Term(1)),
        };
        assert_eq!((view.known_count(), view.live_count()), (2, 2));
        assert!(view.forms_quorum(&[id("a"), id("b")]));
        assert!(!view.forms_quorum(&[id("a"), id("c"), id("a")]));
        assert!(view.has_quorum());
    }

    /// Returns a view of live admitted members, live new nodes and dead members, with one letter per node.
    fn view_of(admitted: &str, new: &str, dead: &str) -> View {
        let names = admitted.chars().chain(new.chars()).chain(dead.chars());
        let members = names.map(|name| {
            let mut peer = observation(LinkState::Connected);
            peer.has_left = dead.contains(name);
            let report = Arc::make_mut(&mut peer.report);
            report.id = NodeId::new(name.to_string()).unwrap();
            report.is_new = new.contains(name);
            peer.into_member(true)
        });
        let local_id = NodeId::new("a").unwrap();
        View {
            members: members.collect(),
            unreached_seeds: Vec::new(),
            seed_shortfall: None,
            founding_seeds: Vec::new(),
            leadership: LeadershipStatus::from_role(&Role::Leader(Term(1)), &local_id, Term(1)),
        }
    }

    #[test]
    fn half_of_the_admitted_members_needs_the_tie_breaker() {
        for (admitted, new, dead, has_quorum) in [
            // The two sides of a two-node fleet. The ID of a new node is irrelevant.
            ("b", "x", "c", true),
            ("c", "a", "b", false),
            // The two sides of a four-node fleet.
            ("ad", "x", "bc", true),
            ("bc", "y", "ad", false),
            // The tie-breaker does not replace a majority, and a majority does not need it.
            ("a", "", "b", false),
            ("bcd", "", "a", true),
            // The tie-breaker was replaced under the same name.
            ("b", "a", "", true),
            // The fleet is still forming.
            ("", "ab", "", true),
        ] {
            let view = view_of(admitted, new, dead);
            assert_eq!(view.has_quorum(), has_quorum, "{admitted}/{new}/{dead}");
        }
        assert_eq!(view_of("c", "a", "b").quorum_counts(), (1, 2));
    }

    #[test]
    fn leadership_claim_from_the_stored_member_list_is_ignored() {
        let mut stored = observation(LinkState::Connecting);
        Arc::make_mut(&mut stored.report).claim = Some(Term(7));
        assert_eq!(stored.election_peer().claim, Some(Term(7)));
        stored.is_current = false;
        assert_eq!(stored.election_peer().claim, None);
    }

    #[test]
    fn unreachable_since_needs_an_unreachable_link_and_a_current_report() {
        let since = Instant::now();
        let broken = observation(LinkState::Unreachable {
            since,
            reason: "no answer".into(),
            rejected_by: None,
        });
        assert_eq!(broken.election_peer().unreachable_since, Some(since));
        let stored = PeerObservation {
            is_current: false,
            ..broken
        };
        assert_eq!(stored.election_peer().unreachable_since, None);
        let refused = observation(LinkState::Refused { since });
        assert_eq!(refused.election_peer().unreachable_since, None);
        let connected = observation(LinkState::Connected);
        assert!(connected.is_connected());
        assert_eq!(connected.election_peer().unreachable_since, None);
    }
}
