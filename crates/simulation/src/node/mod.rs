//! A simulated agent process. It drives the production state machines, tracks their pending calls, and emits an
//! [`Effect`] for every action on the outside world.

mod catching_up;
mod publisher;
mod succeeding;
pub(crate) mod trying;
mod writing;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::leadership::Role;
use hafleet_cluster::machines::gather::{Gathering, Visit};
use hafleet_cluster::machines::repair::{Course, Fetch};
use hafleet_cluster::machines::succession::Succession;
use hafleet_cluster::machines::write::{self, Push};
use hafleet_cluster::machines::{
    AskError, Clock, Documents, LinkStatus, Membership, MembershipConfig, OwnReport, ResolvedSeeds,
    Storage, Surroundings, answer, blank_report, hanging,
};
use hafleet_cluster::{
    HISTORY_LIMIT, Inquiry, LinkState, MEMBER_RETENTION, StoreError, Timing, View, WriteError,
    Written,
};
use hafleet_model::report::NodeReport;
use hafleet_model::{DocumentKind, FleetName, NodeId, Term};

use crate::flaw::Keeping;
use crate::gossip::Gossip;
use crate::packet::{Answer, CloudRequest, Packet, Reply, Request, refused};
use crate::plan::Millis;

use publisher::Publisher;
use writing::Writing;

/// The documents that the simulation writes: the spec, which needs a quorum; the endpoints, which do not; the
/// overrides, which define rollouts; and the blocklist, which was added in a later release.
pub(crate) const KINDS: [DocumentKind; 4] = [
    DocumentKind::Spec,
    DocumentKind::Endpoints,
    DocumentKind::Overrides,
    DocumentKind::Blocks,
];
/// The index offset for the addresses of decommissioned seeds.
const GONE: usize = 100;
/// A term that no fleet can reach legitimately.
const FAR_TERM: Term = Term(1 << 50);
/// Shorter than the real fetch timeout, because the keep-alive closes a dead connection first.
const FETCH_DEADLINE: Millis = 5_000;

/// An action or notification that a process passes to the event loop.
#[derive(Debug)]
pub(crate) enum Effect {
    Send {
        to: usize,
        packet: Packet,
    },
    /// Fails the call if it has no reply after the given time.
    Expire {
        call: u64,
        after: Millis,
    },
    Cloud {
        call: u64,
        request: CloudRequest,
    },
    /// Schedules an early refresh.
    Look,
    Written {
        id: u64,
        result: Result<Written, WriteError>,
    },
    Changed,
    /// The node has become the leader through a succession.
    Elected,
    Note(String),
}

/// The operation that is waiting for a reply. A `usize` is an index into [`KINDS`].
#[derive(Debug)]
enum Purpose {
    Heads(usize, NodeId),
    FetchForWrite(usize),
    Push(usize, NodeId, Push),
    Repair(usize),
    List,
    Gather,
    Vet(NodeId),
    Cloud,
    /// A promise that confirms the term.
    Vote(NodeId),
    /// A succession attempt, identified by its number.
    Succession(u64, NodeId),
}

#[derive(Debug)]
pub(crate) struct Setting {
    pub(crate) index: usize,
    pub(crate) nodes: usize,
    /// Whether two of the node's three seeds are decommissioned machines.
    pub(crate) is_new: bool,
    pub(crate) fleet: FleetName,
    pub(crate) clock: Clock,
    pub(crate) detection: Millis,
    /// A number that identifies this process among all processes of all nodes.
    pub(crate) epoch: u64,
    pub(crate) keeping: Keeping,
    pub(crate) knows_outcast: bool,
    pub(crate) is_traced: bool,
}

/// The volatile state of a node, which is lost when the node stops.
#[derive(Debug)]
pub(crate) struct Run {
    setting: Setting,
    pub(crate) id: NodeId,
    pub(crate) generation: u64,
    pub(crate) documents: Arc<Documents>,
    membership: Membership,
    own: Arc<OwnReport>,
    pub(crate) view: Arc<View>,
    pub(crate) gossip: Gossip,
    pub(crate) links: HashMap<SocketAddr, LinkStatus>,
    ready: [Option<Term>; KINDS.len()],
    writes: [Option<Writing>; KINDS.len()],
    courses: Vec<Course>,
    fetches: [Option<Fetch>; KINDS.len()],
    gathering: Gathering,
    visit: Option<Visit>,
    publisher: Publisher,
    read: trying::Read,
    inquiry: Inquiry,
    succession: Option<Succession>,
    attempts: u64,
    /// The term won in the last succession, until the next refresh consumes it.
    elected: Option<Term>,
    /// Whether the node rejects connections from the revoked node.
    pub(crate) knows_outcast: bool,
    calls: BTreeMap<u64, Purpose>,
    next_call: u64,
    pub(crate) effects: Vec<Effect>,
    pub(crate) is_look_due: bool,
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

fn seconds(millis: Millis) -> Duration {
    Duration::from_millis(millis)
}
impl Run {
    /// Starts a process from the state in `storage`.
    pub(crate) fn start(
        process_config: Setting,
        storage: &Arc<dyn Storage>,
    ) -> Result<Option<Self>, StoreError> {
        let Some(id) = node_id(process_config.index) else {
            return Ok(None);
        };
        let clock = process_config.clock.clone();
        let (started_at, has_revocation_list) = (clock.now(), process_config.knows_outcast);
        let generation = storage.begin_generation(&id, clock.now_ms())?;
        let documents = Documents::load(
            Arc::clone(storage),
            clock.clone(),
            HISTORY_LIMIT,
            Arc::default(),
        )?;
        let documents = Arc::new(documents);
        if !process_config.knows_outcast && process_config.keeping.asks_first() {
            documents.revocation_check().begin();
        }
        let report = NodeReport {
            is_settling: true,
            ..blank_report(id.clone(), generation, address(process_config.index))
        };
        let local_report = OwnReport::new(report, Arc::default());
        let timing = Timing::default();
        let membership_config = MembershipConfig {
            me: id.clone(),
            timing,
            retention: MEMBER_RETENTION,
            removed: |_| None,
        };
        let membership = Membership::new(
            membership_config,
            Arc::clone(storage),
            Arc::clone(&documents),
            Arc::clone(&local_report),
            clock,
        )?;
        let view = Arc::new(membership.first_view()?);
        let interval = timing.gossip_interval;
        let repairs = KINDS.map(|kind| Course::new(kind, interval / 4, interval * 2));
        let gossip = Gossip::new(process_config.index, generation, local_report.read(), process_config.detection);
        Ok(Some(Self {
            next_call: process_config.epoch << 32,
            setting: process_config,
            id,
            generation,
            documents,
            membership,
            own: local_report,
            view,
            gossip,
            links: HashMap::new(),
            ready: [None; KINDS.len()],
            writes: [const { None }; KINDS.len()],
            courses: repairs.into(),
            fetches: [const { None }; KINDS.len()],
            gathering: Gathering::new(interval * 2),
            visit: None,
            publisher: Publisher::default(),
            read: trying::Read::default(),
            inquiry: Inquiry::new(false, started_at),
            succession: None,
            attempts: 0,
            elected: None,
            knows_outcast: has_revocation_list,
            calls: BTreeMap::new(),
            effects: vec![Effect::Look],
            is_look_due: false,
        }))
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.setting.epoch
    }

    fn note(&mut self, message: impl FnOnce() -> String) {
        if self.setting.is_traced {
            self.effects.push(Effect::Note(message()));
        }
    }

    /// Returns the term that this node claims in gossip.
    pub(crate) fn claim(&self) -> Option<Term> {
        self.own.read().report.claim
    }

    /// Updates the membership view, gossips any changes and starts all work that is due.
    pub(crate) fn look(&mut self, now: Millis) {
        let seeds = (0..self.setting.nodes.min(3)).map(|index| {
            let is_decommissioned = self.setting.is_new && index > 0;
            let address = address(if is_decommissioned { GONE + index } else { index });
            (address.to_string(), vec![address])
        });
        let inputs = Surroundings {
            heard: self.gossip.heard(now, self.setting.keeping),
            links: self.links.clone(),
            own_addresses: HashSet::from([address(self.setting.index)]),
            seeds: ResolvedSeeds::new(seeds),
        };
        let update = self.membership.look(&inputs);
        let should_start_succession = update.is_to_ask;
        if *self.view != update.view {
            let previous = Arc::clone(&self.view);
            self.view = Arc::new(update.view);
            let (old_role, new_role) = (&previous.leadership.role, &self.view.leadership.role);
            if old_role != new_role {
                let message = format!("{new_role:?}");
                self.note(|| message);
            }
        }
        if self.gossip.publish(update.facts) {
            self.gossip_to_live();
        }
        let elected = self.elected.take().map(Role::Leader);
        if elected.is_some_and(|elected| elected == self.view.leadership.role) {
            self.effects.push(Effect::Elected);
        }
        if should_start_succession {
            self.ask_who_leads();
        }
        self.ask_first();
        self.draw_origin();
        self.end_trials(now);
        self.lead_on(now);
        self.pump();
    }

    fn gossip_to_live(&mut self) {
        let entries = self.gossip.entries();
        let view = Arc::clone(&self.view);
        for id in write::live_peers(&view) {
            if let Some(to) = index_of(&id) {
                let packet = Packet::Gossip {
                    entries: entries.clone(),
                    is_answer: true,
                };
                self.effects.push(Effect::Send { to, packet });
            }
        }
    }

    /// Announces a graceful shutdown.
    pub(crate) fn leave(&mut self) {
        self.own.change(|facts| {
            facts.has_left = true;
            Arc::make_mut(&mut facts.report).claim = None;
        });
        if self.gossip.publish(self.own.read()) {
            self.gossip_to_live();
        }
    }

    /// Reports the hung disk in gossip and follows whichever node leads now.
    pub(crate) fn step_back(&mut self, now: Millis) {
        let facts = hanging::say(&self.gossip.said());
        if self.gossip.publish(facts) {
            self.gossip_to_live();
        }
        let gossip = self.gossip.heard(now, self.setting.keeping);
        let mut view = View::clone(&self.view);
        view.leadership = hanging::follow(&gossip, &self.id, view.leadership.term);
        self.view = Arc::new(view);
    }

    /// Returns whether the node has not yet been admitted to the quorum.
    pub(crate) fn is_new(&self) -> bool {
        self.view.own().is_none_or(|member| member.report.is_new)
    }

    /// Handles a request with an implausible term from `caller`.
    pub(crate) fn hear_far_term(&mut self, caller: usize) {
        if self.setting.keeping.believes_any_term() {
            self.take_far_term();
        }
        let call = self.next_call;
        self.next_call += 1;
        self.answer(caller, call, Request::Heads { term: FAR_TERM });
    }

    pub(crate) fn take_far_term(&mut self) {
        // A disk error is reported by the next operation that needs the disk.
        let _ = self.documents.raise_term(FAR_TERM);
        self.effects.push(Effect::Look);
    }

    /// Returns the index of the node that this node considers the leader.
    pub(crate) fn leader(&self) -> Option<usize> {
        index_of(self.view.leadership.leader.as_ref()?)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.view.leadership.is_leader()
    }

    /// Returns the index of peer `id` if its link can be used for a call.
    fn way(&self, id: &NodeId) -> Option<usize> {
        let index = index_of(id)?;
        let link = self.links.get(&address(index))?;
        let is_usable = link.peer.is_some() && !matches!(link.state, LinkState::Refused { .. });
        is_usable.then_some(index)
    }

    fn ask(&mut self, to: usize, request: Request, timeout: Millis, pending: Purpose) {
        let call = self.next_call;
        self.next_call += 1;
        self.calls.insert(call, pending);
        let packet = Packet::Request { call, request };
        self.effects.push(Effect::Send { to, packet });
        self.effects.push(Effect::Expire {
            call,
            after: timeout,
        });
    }

    /// Fails `call` with a timeout if it is still pending.
    pub(crate) fn expire(&mut self, call: u64) {
        self.reply(call, Err(AskError::TimedOut(seconds(FETCH_DEADLINE))));
    }

    /// Passes the result of `call` to the operation that is waiting for it.
    pub(crate) fn reply(&mut self, call: u64, reply: Reply) {
        let Some(pending) = self.calls.remove(&call) else {
            return;
        };
        match pending {
            Purpose::Heads(index, id) => {
                let heads = reply.and_then(|response| match response {
                    Answer::Heads(heads) => Ok(heads),
                    _ => Err(nonsense()),
                });
                if let Some(active) = &mut self.writes[index] {
                    active.answers.push((id, heads));
                    active.waits_for -= 1;
                    if active.waits_for == 0 {
                        self.heads_are_in(index);
                    }
                }
            }
            Purpose::FetchForWrite(index) => {
                let adopted = self.take_in(reply);
                if let Some(active) = &self.writes[index] {
                    let step = active.write.fetched(adopted);
                    self.go_on(index, step);
                }
            }
            Purpose::Push(index, id, push) => self.push_answered(index, id, push, reply),
            Purpose::Repair(index) => {
                let adopted = self.take_in(reply);
                if let Some(mut fetch) = self.fetches[index].take() {
                    match adopted {
                        Ok(()) => self.end_fetch(index, fetch, true),
                        Err(error) => {
                            fetch.failed(error);
                            self.fetches[index] = Some(fetch);
                            self.fetch_on(index);
                        }
                    }
                }
            }
            Purpose::List | Purpose::Gather => self.visit_answered(reply),
            Purpose::Vet(id) => self.vetted(id, reply),
            Purpose::Cloud => {}
            Purpose::Vote(peer) => self.on_vote_reply(&peer, &reply),
            Purpose::Succession(attempt, id) => self.succession_answered(attempt, &id, reply),
        }
    }

    /// Handles a peer's request and sends the reply.
    pub(crate) fn answer(&mut self, from: usize, call: u64, request: Request) {
        let Some(leader) = node_id(from) else {
            return;
        };
        let reply = match request {
            Request::Heads { term } => answer::heads(&self.documents, &leader, term)
                .map(Answer::Heads)
                .map_err(refused),
            Request::Store {
                term,
                origin,
                document,
                ancestry,
            } => {
                let (kind, revision_id) = (document.kind(), document.stamp());
                let document = (*document).clone();
                let leader = answer::Leader {
                    id: &leader,
                    term,
                    origin,
                };
                let stored = answer::store(&self.documents, leader, document, &ancestry);
                self.note(|| format!("received {kind} {revision_id} from n{from}: {stored:?}"));
                self.effects.push(Effect::Changed);
                self.effects.push(Effect::Look);
                stored
                    .map(|outcome| Answer::Pushed(outcome.into()))
                    .map_err(refused)
            }
            Request::Fetch { kind, stamp: revision_id } => answer::fetch(&self.documents, kind, revision_id)
                .map(|(document, ancestry)| Answer::Document(Box::new(document), ancestry))
                .map_err(refused),
            Request::Conflicts { kind } => {
                Ok(Answer::Conflicts(answer::conflicts(&self.documents, kind)))
            }
            Request::ThrownOut => Ok(Answer::ThrownOut(self.knows_outcast)),
            Request::WhoLeads => self
                .membership
                .leader_heard()
                .map(Answer::Leader)
                .map_err(refused),
        };
        let packet = Packet::Reply { call, reply };
        self.effects.push(Effect::Send { to: from, packet });
    }
}

fn nonsense() -> AskError {
    AskError::Nonsense("unexpected response type".to_owned())
}

const ANSWER_DEADLINE: Millis = 2_000;

impl Run {
    /// Requests the revocation list from the live peers until the startup check has finished. The node accepts no
    /// documents before then (I11).
    pub(super) fn ask_first(&mut self) {
        if self.documents.revocation_check().is_over() {
            return;
        }
        let view = Arc::clone(&self.view);
        for id in self.inquiry.to_ask(&view) {
            let is_pending =
                |pending: &Purpose| matches!(pending, Purpose::Vet(peer) if *peer == id);
            if self.calls.values().any(is_pending) {
                continue;
            }
            if let Some(to) = self.way(&id) {
                let pending = Purpose::Vet(id);
                self.ask(to, Request::ThrownOut, ANSWER_DEADLINE, pending);
            }
        }
        let remaining = self.inquiry.left(&view, self.setting.clock.now());
        if remaining.is_some_and(|remaining| remaining.is_zero()) {
            self.documents.revocation_check().finish();
            self.note(|| "finished the revocation check and accepts documents".to_owned());
        }
    }

    pub(super) fn vetted(&mut self, id: NodeId, reply: Reply) {
        let result = reply.and_then(|result| match result {
            Answer::ThrownOut(has_list) => Ok(has_list),
            _ => Err(nonsense()),
        });
        if let Ok(has_list) = result {
            self.knows_outcast |= has_list;
            self.inquiry.answered(id, self.setting.clock.now());
            self.ask_first();
        }
    }
}
