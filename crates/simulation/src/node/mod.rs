//! A simulated agent process. It drives the production state machines, tracks their pending calls, and emits an
//! [`Effect`] for every action on the outside world.
//!
//! A *refresh* is one pass of the agent's main loop. A *succession* is an election in which a node asks a quorum to let
//! it replace an unreachable leader immediately.

pub(crate) mod canary;
mod catch_up;
mod discovery;
mod failover;
mod members;
mod publisher;
mod writes;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::leadership::Role;
use hafleet_cluster::machines::gather::{ConflictSync, GatherState};
use hafleet_cluster::machines::repair::{RepairState, RevisionFetch};
use hafleet_cluster::machines::succession::Succession;
use hafleet_cluster::machines::write::{self, Mandate, Push};
use hafleet_cluster::machines::{
    Clock, Documents, LinkStatus, LocalReport, Membership, MembershipConfig, MembershipInputs,
    PeerCallError, ResolvedSeeds, Storage, VoterTask, blank_report, handlers, hanging,
};
use hafleet_cluster::{
    HISTORY_LIMIT, LinkState, MEMBER_RETENTION, RevocationQuery, StoreError, Timing, View,
    WriteError, WriteReceipt,
};
use hafleet_model::report::NodeReport;
use hafleet_model::{DocumentKind, FleetName, NodeId, RevisionId, Term};

use crate::flaw::FlawInjector;
use crate::gossip::Gossip;
use crate::packet::{CloudRequest, Packet, Reply, Request, Response, to_call_error};
use crate::plan::Millis;

use discovery::DiscoveryTask;
pub(crate) use members::MEMBERS_WRITE_ID;
use publisher::Publisher;
use writes::ActiveWrite;
pub(crate) use writes::WriteMode;

/// The documents that the simulation writes. The per-document arrays in [`NodeProcess`] use the same order.
pub(crate) const KINDS: [DocumentKind; 4] = [
    DocumentKind::Spec,
    DocumentKind::Endpoints,
    DocumentKind::Overrides,
    DocumentKind::Blocks,
];
/// The number of *seeds*: the configured peers through which a node finds the fleet. Nodes 0 to 2 are the seeds.
pub(crate) const SEED_NODES: usize = 3;
/// A decommissioned seed is simulated as an address at which no node listens. That address is computed from the seed's
/// node index plus this offset.
const DECOMMISSIONED_OFFSET: usize = 100;
/// A term that no fleet can reach legitimately.
const IMPLAUSIBLE_TERM: Term = Term(1 << 50);
/// The timeout for fetching a revision from a peer. It is shorter than in production, because the simulation has no
/// keep-alives to detect a dead connection early.
const FETCH_TIMEOUT: Millis = 5_000;

/// An action or notification that a process passes to the event loop.
#[derive(Debug)]
pub(crate) enum Effect {
    Send {
        to: usize,
        packet: Packet,
    },
    /// Starts a timer that fails the call if no reply has arrived when `after` has elapsed.
    StartTimeout {
        call: u64,
        after: Millis,
    },
    Cloud {
        call: u64,
        request: CloudRequest,
    },
    /// Schedules an early refresh.
    Refresh,
    WriteFinished {
        id: u64,
        result: Result<WriteReceipt, WriteError>,
    },
    DocumentsChanged,
    /// The leader has stored a membership write, and is about to push it.
    MembersChanged,
    /// The node has become the leader through a succession.
    Elected,
    Trace(String),
}

/// The operation that is waiting for a reply. `kind_index` is an index into [`KINDS`].
#[derive(Debug)]
enum PendingCall {
    /// Before a write, the leader requests a peer's promise and its newest revisions (*heads*).
    Heads {
        kind_index: usize,
        peer: NodeId,
    },
    /// Before a write, the leader fetches a newer revision from a peer.
    FetchForWrite {
        kind_index: usize,
        fetched: DocumentKind,
    },
    Push {
        kind_index: usize,
        peer: NodeId,
        push: Push,
    },
    /// A fetch of a revision that this node has missed.
    Repair {
        kind_index: usize,
    },
    ListConflicts,
    FetchConflict,
    Revocations(NodeId),
    /// A call to the simulated AWS API.
    Cloud,
    /// A request for a promise, to confirm the leader's term.
    Vote(NodeId),
    /// A request to `peer` that belongs to succession number `attempt`.
    Succession {
        attempt: u64,
        peer: NodeId,
    },
}

#[derive(Debug)]
pub(crate) struct ProcessConfig {
    pub(crate) index: usize,
    /// The number of nodes that found the fleet.
    pub(crate) founders: usize,
    /// Whether the node replaces an older machine. Such a node is configured with three seeds of which two no longer
    /// exist (they are *decommissioned*).
    pub(crate) is_replacement: bool,
    pub(crate) fleet: FleetName,
    pub(crate) clock: Clock,
    /// How long a peer may send no heartbeat before it is considered dead.
    pub(crate) detection_timeout: Millis,
    /// Identifies this process across all nodes and restarts. Unlike the generation, it is never stored on disk.
    pub(crate) epoch: u64,
    /// Enables a deliberate bug, to test that the simulation detects it.
    pub(crate) injector: FlawInjector,
    pub(crate) has_revocation_list: bool,
    pub(crate) is_traced: bool,
}

/// The volatile state of a node, which is lost when the node stops.
#[derive(Debug)]
pub(crate) struct NodeProcess {
    config: ProcessConfig,
    pub(crate) id: NodeId,
    pub(crate) generation: u64,
    pub(crate) documents: Arc<Documents>,
    membership: Membership,
    local_report: Arc<LocalReport>,
    pub(crate) view: Arc<View>,
    pub(crate) gossip: Gossip,
    pub(crate) links: HashMap<SocketAddr, LinkStatus>,
    /// For each document, the mandate under which this leader last read the newest revision from a quorum.
    prepared: [Option<Mandate>; KINDS.len()],
    voter_task: VoterTask,
    next_change_at: Millis,
    writes: [Option<ActiveWrite>; KINDS.len()],
    /// For each document, the state machine that decides when to fetch missed revisions from peers (a *repair*).
    repairs: Vec<RepairState>,
    /// For each document, the repair that is in progress.
    fetches: [Option<RevisionFetch>; KINDS.len()],
    /// Schedules the fetching of conflicts from peers.
    gather_state: GatherState,
    conflict_sync: Option<ConflictSync>,
    /// Updates the DNS records and moves the Elastic IP while this node is the leader.
    publisher: Publisher,
    discovery: Option<DiscoveryTask>,
    /// The spec from which this process computed its last write of the endpoints.
    pub(crate) endpoints_spec: Option<RevisionId>,
    rollout_state: canary::RolloutState,
    revocation_query: RevocationQuery,
    succession: Option<Succession>,
    succession_attempts: u64,
    /// The term won in the last succession, until the next refresh consumes it.
    elected_term: Option<Term>,
    /// Whether the node has the certificate revocation list. The list names one revoked node, and a node that has the
    /// list rejects connections from that node.
    pub(crate) has_revocation_list: bool,
    /// The calls that await a reply, by call ID.
    calls: BTreeMap<u64, PendingCall>,
    next_call: u64,
    pub(crate) effects: Vec<Effect>,
    pub(crate) is_refresh_scheduled: bool,
}

pub(crate) fn node_id(index: usize) -> Option<NodeId> {
    NodeId::new(format!("n{index}")).ok()
}

pub(crate) fn index_of(id: &NodeId) -> Option<usize> {
    id.as_str().strip_prefix('n')?.parse().ok()
}

pub(crate) fn address(index: usize) -> SocketAddr {
    let last_octet = u8::try_from(index + 1).unwrap_or(u8::MAX);
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, last_octet)), 7400)
}

fn to_duration(millis: Millis) -> Duration {
    Duration::from_millis(millis)
}

impl NodeProcess {
    /// Starts an agent on `storage`. Returns `None` if the index gives no valid node ID.
    pub(crate) fn start(
        process_config: ProcessConfig,
        storage: &Arc<dyn Storage>,
    ) -> Result<Option<Self>, StoreError> {
        let Some(id) = node_id(process_config.index) else {
            return Ok(None);
        };
        let clock = process_config.clock.clone();
        let started_at = clock.now();
        let has_revocation_list = process_config.has_revocation_list;
        let generation = storage.begin_generation(&id, clock.now_ms())?;
        let documents = Documents::load(
            Arc::clone(storage),
            clock.clone(),
            HISTORY_LIMIT,
            Arc::default(),
        )?;
        let documents = Arc::new(documents);
        if !process_config.has_revocation_list && process_config.injector.checks_revocations() {
            documents.revocation_check().begin();
        }

        let report = NodeReport {
            is_settling: true,
            ..blank_report(id.clone(), generation, address(process_config.index))
        };
        let local_report = LocalReport::new(report, Arc::default());
        let timing = Timing::default();
        let membership_config = MembershipConfig {
            local_id: id.clone(),
            timing,
            retention: MEMBER_RETENTION,
        };
        let membership = Membership::new(
            membership_config,
            Arc::clone(storage),
            Arc::clone(&documents),
            Arc::clone(&local_report),
            clock,
        )?;
        let view = Arc::new(membership.initial_view()?);

        let interval = timing.gossip_interval;
        // How long a repair waits for the leader's push, before it fetches the revision itself.
        let push_grace_period = interval / 4;
        let poll_interval = interval * 2;
        let repairs = KINDS.map(|kind| RepairState::new(kind, push_grace_period, poll_interval));
        // An agent publishes nothing before its first refresh, so its first report is already complete.
        let mut first_facts = local_report.snapshot();
        if let Some(local) = view.local_member() {
            first_facts.report = Arc::clone(&local.report);
        }
        let gossip = Gossip::new(
            process_config.index,
            generation,
            first_facts,
            process_config.detection_timeout,
        );

        let revocation_check_may_time_out = false;
        Ok(Some(Self {
            // The upper 32 bits of a call ID hold the epoch, which keeps call IDs unique across restarts.
            next_call: process_config.epoch << 32,
            config: process_config,
            id,
            generation,
            documents,
            membership,
            local_report,
            view,
            gossip,
            links: HashMap::new(),
            prepared: [const { None }; KINDS.len()],
            voter_task: VoterTask::default(),
            next_change_at: 0,
            writes: [const { None }; KINDS.len()],
            repairs: repairs.into(),
            fetches: [const { None }; KINDS.len()],
            gather_state: GatherState::new(poll_interval),
            conflict_sync: None,
            publisher: Publisher::default(),
            discovery: None,
            endpoints_spec: None,
            rollout_state: canary::RolloutState::default(),
            revocation_query: RevocationQuery::new(revocation_check_may_time_out, started_at),
            succession: None,
            succession_attempts: 0,
            elected_term: None,
            has_revocation_list,
            calls: BTreeMap::new(),
            effects: vec![Effect::Refresh],
            is_refresh_scheduled: false,
        }))
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.config.epoch
    }

    fn log(&mut self, message: impl FnOnce() -> String) {
        if self.config.is_traced {
            self.effects.push(Effect::Trace(message()));
        }
    }

    /// Returns the term in which this node claims leadership, if any.
    pub(crate) fn claim(&self) -> Option<Term> {
        self.local_report.snapshot().report.claim
    }

    /// Updates the membership view, gossips any changes and starts all work that is due.
    pub(crate) fn refresh(&mut self, now: Millis) {
        let inputs = MembershipInputs {
            gossip: self.gossip.snapshot(now, self.config.injector),
            links: self.links.clone(),
            local_addresses: HashSet::from([address(self.config.index)]),
            seeds: self.resolved_seeds(),
        };
        let update = self.membership.refresh(&inputs);
        let should_start_succession = update.should_start_succession;
        if *self.view != update.view {
            let previous = Arc::clone(&self.view);
            self.view = Arc::new(update.view);
            let (old_role, new_role) = (&previous.leadership.role, &self.view.leadership.role);
            if old_role != new_role {
                let message = format!("{new_role:?}");
                self.log(|| message);
            }
        }
        if self.gossip.publish(update.facts) {
            self.gossip_to_live_peers();
        }

        let elected_term = self.elected_term.take();
        let leads_elected_term =
            elected_term.is_some_and(|term| Role::Leader(term) == self.view.leadership.role);
        if leads_elected_term {
            self.effects.push(Effect::Elected);
        }
        if should_start_succession {
            self.start_succession();
        }

        self.query_revocations();
        self.ensure_fleet_id();
        self.change_members(now);
        self.remove_finished_rollout(now);
        self.advance_rollout(now);
        self.catch_up();
    }

    fn resolved_seeds(&self) -> ResolvedSeeds {
        let seeds = (0..self.config.founders.min(SEED_NODES)).map(|index| {
            let is_decommissioned = self.config.is_replacement && index > 0;
            let address = address(if is_decommissioned {
                DECOMMISSIONED_OFFSET + index
            } else {
                index
            });
            (address.to_string(), vec![address])
        });
        ResolvedSeeds::new(seeds)
    }

    fn gossip_to_live_peers(&mut self) {
        let entries = self.gossip.entries();
        let view = Arc::clone(&self.view);
        for id in write::live_peers(&view) {
            if let Some(to) = index_of(&id) {
                let packet = Packet::Gossip {
                    entries: entries.clone(),
                    // Marking the packet as a reply stops the peer from responding.
                    is_reply: true,
                };
                self.effects.push(Effect::Send { to, packet });
            }
        }
    }

    /// Tells the peers that this node is shutting down gracefully.
    pub(crate) fn leave(&mut self) {
        let mut facts = self.gossip.local_facts();
        facts.has_left = true;
        Arc::make_mut(&mut facts.report).claim = None;
        if self.gossip.publish(facts) {
            self.gossip_to_live_peers();
        }
    }

    /// Simulates an agent whose disk has stopped responding. The node reports the hung disk in gossip, withdraws its
    /// leadership claim, and follows any leader that it sees in gossip.
    pub(crate) fn handle_hung_disk(&mut self, now: Millis) {
        let facts = hanging::degraded_facts(&self.gossip.local_facts());
        if self.gossip.publish(facts) {
            self.gossip_to_live_peers();
        }
        let gossip = self.gossip.snapshot(now, self.config.injector);
        let mut view = View::clone(&self.view);
        view.leadership = hanging::leadership_status(&gossip, &self.id, view.leadership.term);
        self.view = Arc::new(view);
    }

    /// Returns `true` until the leader has confirmed this node as a member of the fleet.
    pub(crate) fn is_unadmitted(&self) -> bool {
        self.view
            .local_member()
            .is_none_or(|member| member.report.is_new)
    }

    /// Simulates a request from `caller` that carries [`IMPLAUSIBLE_TERM`], which the node must not store (I12).
    pub(crate) fn receive_implausible_term(&mut self, caller: usize) {
        if self.config.injector.accepts_implausible_terms() {
            self.store_implausible_term();
        }
        let call = self.next_call;
        self.next_call += 1;
        self.on_request(
            caller,
            call,
            Request::Heads {
                term: IMPLAUSIBLE_TERM,
                store_id: None,
            },
        );
    }

    pub(crate) fn store_implausible_term(&mut self) {
        // A disk error can be ignored here, because the next operation that needs the disk reports it.
        let _ = self.documents.raise_term(IMPLAUSIBLE_TERM);
        self.effects.push(Effect::Refresh);
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        index_of(self.view.leadership.leader.as_ref()?)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.view.leadership.is_leader()
    }

    /// Returns the index of peer `id` if its link can be used for a call.
    fn linked_peer(&self, id: &NodeId) -> Option<usize> {
        let index = index_of(id)?;
        let link = self.links.get(&address(index))?;
        let is_usable = link.peer.is_some() && !matches!(link.state, LinkState::Refused { .. });
        is_usable.then_some(index)
    }

    fn call_peer(&mut self, to: usize, request: Request, timeout: Millis, pending: PendingCall) {
        let call = self.next_call;
        self.next_call += 1;
        self.calls.insert(call, pending);
        let packet = Packet::Request { call, request };
        self.effects.push(Effect::Send { to, packet });
        self.effects.push(Effect::StartTimeout {
            call,
            after: timeout,
        });
    }

    /// Fails `call` if it is still pending. The error always reports `FETCH_TIMEOUT`, whatever the call's own timeout.
    pub(crate) fn on_timeout(&mut self, call: u64) {
        self.on_reply(
            call,
            Err(PeerCallError::TimedOut(to_duration(FETCH_TIMEOUT))),
        );
    }

    pub(crate) fn on_reply(&mut self, call: u64, reply: Reply) {
        let Some(pending) = self.calls.remove(&call) else {
            return;
        };
        match pending {
            PendingCall::Heads { kind_index, peer } => self.on_heads_reply(kind_index, peer, reply),
            PendingCall::FetchForWrite {
                kind_index,
                fetched,
            } => {
                let adopted = self.adopt_reply(reply);
                if let Some(active) = &self.writes[kind_index] {
                    let step = active.write.on_fetched(fetched, adopted);
                    self.advance_write(kind_index, step);
                }
            }
            PendingCall::Push {
                kind_index,
                peer,
                push,
            } => self.on_push_reply(kind_index, peer, push, reply),
            PendingCall::Repair { kind_index } => self.on_repair_reply(kind_index, reply),
            PendingCall::ListConflicts | PendingCall::FetchConflict => {
                self.on_conflict_sync_reply(reply);
            }
            PendingCall::Revocations(peer) => self.on_revocations_reply(peer, &reply),
            // An AWS call gets here only when it times out. `on_cloud_reply` handles the responses.
            PendingCall::Cloud => {}
            PendingCall::Vote(peer) => self.on_vote_reply(&peer, reply),
            PendingCall::Succession { attempt, peer } => {
                self.on_succession_reply(attempt, &peer, reply);
            }
        }
    }

    fn on_heads_reply(&mut self, kind_index: usize, peer: NodeId, reply: Reply) {
        if let Some(active) = &mut self.writes[kind_index] {
            active.heads.push((peer, heads_of(reply)));
            active.pending_replies -= 1;
            if active.pending_replies == 0 {
                self.on_heads_collected(kind_index);
            }
        }
    }

    fn on_repair_reply(&mut self, kind_index: usize, reply: Reply) {
        let adopted = self.adopt_reply(reply);
        let Some(mut fetch) = self.fetches[kind_index].take() else {
            return;
        };
        match adopted {
            Ok(()) => {
                let is_fetched = true;
                self.finish_fetch(kind_index, fetch, is_fetched);
            }
            Err(error) => {
                fetch.record_failure(error);
                self.fetches[kind_index] = Some(fetch);
                self.fetch_from_next_holder(kind_index);
            }
        }
    }

    pub(crate) fn on_request(&mut self, from: usize, call: u64, request: Request) {
        let Some(caller) = node_id(from) else {
            return;
        };
        let reply = match request {
            Request::Heads { term, store_id } => handlers::check_store(&self.documents, store_id)
                .and_then(|()| handlers::heads(&self.documents, &caller, term))
                .map(Response::Heads)
                .map_err(to_call_error),
            Request::Push {
                term,
                fleet_id,
                store_id,
                document,
                ancestry,
            } => {
                let (kind, revision_id) = (document.kind(), document.revision_id());
                let document = (*document).clone();
                let leader = handlers::Leader {
                    id: &caller,
                    term,
                    fleet_id,
                };
                let stored = handlers::check_store(&self.documents, store_id)
                    .and_then(|()| handlers::check_leader(&self.documents, &self.view, &caller))
                    .and_then(|()| handlers::store(&self.documents, leader, document, &ancestry));
                self.log(|| format!("received {kind} {revision_id} from n{from}: {stored:?}"));
                self.effects.push(Effect::DocumentsChanged);
                self.effects.push(Effect::Refresh);
                stored
                    .map(|outcome| Response::Push(outcome.into()))
                    .map_err(to_call_error)
            }
            Request::Fetch { kind, revision_id } => {
                handlers::fetch(&self.documents, kind, revision_id)
                    .map(|(document, ancestry)| Response::Document(Box::new(document), ancestry))
                    .map_err(to_call_error)
            }
            Request::Conflicts { kind } => Ok(Response::Conflicts(handlers::conflicts(
                &self.documents,
                kind,
            ))),
            Request::Revocations => Ok(Response::Revocations(self.has_revocation_list)),
            Request::ReachableLeader => self
                .membership
                .reachable_leader()
                .map(Response::ReachableLeader)
                .map_err(to_call_error),
        };
        let packet = Packet::Reply { call, reply };
        self.effects.push(Effect::Send { to: from, packet });
    }
}

fn heads_of(reply: Reply) -> write::HeadsResponse {
    reply.and_then(|response| match response {
        Response::Heads(heads) => Ok(heads),
        _ => Err(unexpected_response()),
    })
}

fn unexpected_response() -> PeerCallError {
    PeerCallError::InvalidResponse("unexpected response type".to_owned())
}

const REVOCATIONS_TIMEOUT: Millis = 2_000;

impl NodeProcess {
    /// Requests the revocation list from the live peers. A node that starts without the list accepts no documents until
    /// this check has finished (I11).
    pub(super) fn query_revocations(&mut self) {
        if self.documents.revocation_check().is_finished() {
            return;
        }
        let view = Arc::clone(&self.view);
        for id in self.revocation_query.pending_peers(&view) {
            let is_pending = |pending: &PendingCall| matches!(pending, PendingCall::Revocations(peer) if *peer == id);
            if self.calls.values().any(is_pending) {
                continue;
            }
            if let Some(to) = self.linked_peer(&id) {
                let pending = PendingCall::Revocations(id);
                self.call_peer(to, Request::Revocations, REVOCATIONS_TIMEOUT, pending);
            }
        }
        let remaining_wait = self
            .revocation_query
            .remaining(&view, self.config.clock.now());
        if remaining_wait.is_some_and(|wait| wait.is_zero()) {
            self.documents.revocation_check().finish();
            self.log(|| "finished the revocation check and accepts documents".to_owned());
        }
    }

    pub(super) fn on_revocations_reply(&mut self, id: NodeId, reply: &Reply) {
        if let Ok(Response::Revocations(has_list)) = reply {
            self.has_revocation_list |= *has_list;
            self.revocation_query
                .record_response(id, self.config.clock.now());
            self.query_revocations();
        }
    }
}
