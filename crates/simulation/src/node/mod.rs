//! One run of a node: the real machines, and what they wait for. What they want done comes out as effects.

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

/// The kinds of document that the simulation writes: one that needs a majority, one that is observed, one that says who tries
/// another of the first kind, and one that came later.
pub(crate) const KINDS: [DocumentKind; 4] = [
    DocumentKind::Spec,
    DocumentKind::Endpoints,
    DocumentKind::Overrides,
    DocumentKind::Blocks,
];
/// The addresses of machines that are gone begin here.
const GONE: usize = 100;
/// A term to which no fleet comes.
const FAR_TERM: Term = Term(1 << 50);
/// How long a fetch may take: a connection that carries nothing breaks sooner than the deadline of the call.
const FETCH_DEADLINE: Millis = 5_000;

/// Something that a run wants done.
#[derive(Debug)]
pub(crate) enum Effect {
    Send {
        to: usize,
        packet: Packet,
    },
    /// The call ends without an answer after so long.
    Expire {
        call: u64,
        after: Millis,
    },
    Cloud {
        call: u64,
        request: CloudRequest,
    },
    /// Look around soon.
    Look,
    Written {
        id: u64,
        result: Result<Written, WriteError>,
    },
    /// A document has been changed here.
    Changed,
    /// It has begun to lead, since a majority hears nobody lead.
    Elected,
    Note(String),
}

/// What an answer that is waited for is for.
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
    /// An attempt to take over, by its number.
    Succession(u64, NodeId),
}

/// What a node is started with.
#[derive(Debug)]
pub(crate) struct Setting {
    pub(crate) index: usize,
    pub(crate) nodes: usize,
    /// Whether most of its seeds are of machines that are gone.
    pub(crate) is_new: bool,
    pub(crate) fleet: FleetName,
    pub(crate) clock: Clock,
    pub(crate) detection: Millis,
    /// Grows with each run of any node.
    pub(crate) epoch: u64,
    pub(crate) keeping: Keeping,
    /// Whether it knows whom the fleet has thrown out.
    pub(crate) knows_outcast: bool,
    pub(crate) is_traced: bool,
}

/// One run of a node, from its start to its end.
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
    /// How often it has tried to take over.
    attempts: u64,
    /// The term that it was promised last, until it has looked.
    elected: Option<Term>,
    /// Whether it refuses whom the fleet has thrown out.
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
    let last = u8::try_from(index + 1).unwrap_or(u8::MAX);
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, last)), 7400)
}

fn seconds(millis: Millis) -> Duration {
    Duration::from_millis(millis)
}
impl Run {
    /// Starts on what `storage` has.
    pub(crate) fn start(
        setting: Setting,
        storage: &Arc<dyn Storage>,
    ) -> Result<Option<Self>, StoreError> {
        let Some(id) = node_id(setting.index) else {
            return Ok(None);
        };
        let clock = setting.clock.clone();
        let (begun, knows_outcast) = (clock.now(), setting.knows_outcast);
        let generation = storage.begin_generation(&id, clock.now_ms())?;
        let documents = Documents::load(
            Arc::clone(storage),
            clock.clone(),
            HISTORY_LIMIT,
            Arc::default(),
        )?;
        let documents = Arc::new(documents);
        if !setting.knows_outcast && setting.keeping.asks_first() {
            documents.revocation_check().begin();
        }
        let report = NodeReport {
            is_settling: true,
            ..blank_report(id.clone(), generation, address(setting.index))
        };
        let own = OwnReport::new(report, Arc::default());
        let timing = Timing::default();
        let config = MembershipConfig {
            me: id.clone(),
            timing,
            retention: MEMBER_RETENTION,
            removed: |_| None,
        };
        let membership = Membership::new(
            config,
            Arc::clone(storage),
            Arc::clone(&documents),
            Arc::clone(&own),
            clock,
        )?;
        let view = Arc::new(membership.first_view()?);
        let interval = timing.gossip_interval;
        let courses = KINDS.map(|kind| Course::new(kind, interval / 4, interval * 2));
        let gossip = Gossip::new(setting.index, generation, own.read(), setting.detection);
        Ok(Some(Self {
            next_call: setting.epoch << 32,
            setting,
            id,
            generation,
            documents,
            membership,
            own,
            view,
            gossip,
            links: HashMap::new(),
            ready: [None; KINDS.len()],
            writes: [const { None }; KINDS.len()],
            courses: courses.into(),
            fetches: [const { None }; KINDS.len()],
            gathering: Gathering::new(interval * 2),
            visit: None,
            publisher: Publisher::default(),
            read: trying::Read::default(),
            inquiry: Inquiry::new(false, begun),
            succession: None,
            attempts: 0,
            elected: None,
            knows_outcast,
            calls: BTreeMap::new(),
            effects: vec![Effect::Look],
            is_look_due: false,
        }))
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.setting.epoch
    }

    fn note(&mut self, words: impl FnOnce() -> String) {
        if self.setting.is_traced {
            self.effects.push(Effect::Note(words()));
        }
    }

    /// The claim that gossip has of it.
    pub(crate) fn claim(&self) -> Option<Term> {
        self.own.read().report.claim
    }

    /// Looks around, and publishes what is new.
    pub(crate) fn look(&mut self, now: Millis) {
        let seeds = (0..self.setting.nodes.min(3)).map(|index| {
            let is_gone = self.setting.is_new && index > 0;
            let address = address(if is_gone { GONE + index } else { index });
            (address.to_string(), vec![address])
        });
        let around = Surroundings {
            heard: self.gossip.heard(now, self.setting.keeping),
            links: self.links.clone(),
            own_addresses: HashSet::from([address(self.setting.index)]),
            seeds: ResolvedSeeds::new(seeds),
        };
        let looked = self.membership.look(&around);
        let is_to_ask = looked.is_to_ask;
        if *self.view != looked.view {
            let before = Arc::clone(&self.view);
            self.view = Arc::new(looked.view);
            let (was, is) = (&before.leadership.role, &self.view.leadership.role);
            if was != is {
                let words = format!("{is:?}");
                self.note(|| words);
            }
        }
        if self.gossip.publish(looked.facts) {
            self.gossip_to_live();
        }
        let elected = self.elected.take().map(Role::Leader);
        if elected.is_some_and(|elected| elected == self.view.leadership.role) {
            self.effects.push(Effect::Elected);
        }
        if is_to_ask {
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

    /// Says goodbye.
    pub(crate) fn leave(&mut self) {
        self.own.change(|facts| {
            facts.has_left = true;
            Arc::make_mut(&mut facts.report).claim = None;
        });
        if self.gossip.publish(self.own.read()) {
            self.gossip_to_live();
        }
    }

    /// Its disk does not answer: it says so, and follows whoever leads now.
    pub(crate) fn step_back(&mut self, now: Millis) {
        let facts = hanging::say(&self.gossip.said());
        if self.gossip.publish(facts) {
            self.gossip_to_live();
        }
        let heard = self.gossip.heard(now, self.setting.keeping);
        let mut view = View::clone(&self.view);
        view.leadership = hanging::follow(&heard, &self.id, view.leadership.term);
        self.view = Arc::new(view);
    }

    /// Whether it has never been counted in a majority.
    pub(crate) fn is_new(&self) -> bool {
        self.view.own().is_none_or(|own| own.report.is_new)
    }

    /// Is called by a peer with a term that cannot be true.
    pub(crate) fn hear_far_term(&mut self, caller: usize) {
        if self.setting.keeping.believes_any_term() {
            self.take_far_term();
        }
        let call = self.next_call;
        self.next_call += 1;
        self.answer(caller, call, Request::Heads { term: FAR_TERM });
    }

    /// Comes to have a term that cannot be true.
    pub(crate) fn take_far_term(&mut self) {
        // A disk that refuses is noticed by whoever needs it.
        let _ = self.documents.raise_term(FAR_TERM);
        self.effects.push(Effect::Look);
    }

    /// The index of whom it takes for the leader.
    pub(crate) fn leader(&self) -> Option<usize> {
        index_of(self.view.leadership.leader.as_ref()?)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.view.leadership.is_leader()
    }

    /// The way to a peer, as the links have it.
    fn way(&self, id: &NodeId) -> Option<usize> {
        let index = index_of(id)?;
        let link = self.links.get(&address(index))?;
        let is_there = link.peer.is_some() && !matches!(link.state, LinkState::Refused { .. });
        is_there.then_some(index)
    }

    fn ask(&mut self, to: usize, request: Request, deadline: Millis, purpose: Purpose) {
        let call = self.next_call;
        self.next_call += 1;
        self.calls.insert(call, purpose);
        let packet = Packet::Request { call, request };
        self.effects.push(Effect::Send { to, packet });
        self.effects.push(Effect::Expire {
            call,
            after: deadline,
        });
    }

    /// A call that is still waited for gets no answer any more.
    pub(crate) fn expire(&mut self, call: u64) {
        self.reply(call, Err(AskError::TimedOut(seconds(FETCH_DEADLINE))));
    }

    /// The answer to a call, or what became of it.
    pub(crate) fn reply(&mut self, call: u64, reply: Reply) {
        let Some(purpose) = self.calls.remove(&call) else {
            return;
        };
        match purpose {
            Purpose::Heads(index, id) => {
                let heads = reply.and_then(|answer| match answer {
                    Answer::Heads(heads) => Ok(heads),
                    _ => Err(nonsense()),
                });
                if let Some(writing) = &mut self.writes[index] {
                    writing.answers.push((id, heads));
                    writing.waits_for -= 1;
                    if writing.waits_for == 0 {
                        self.heads_are_in(index);
                    }
                }
            }
            Purpose::FetchForWrite(index) => {
                let taken = self.take_in(reply);
                if let Some(writing) = &self.writes[index] {
                    let step = writing.write.fetched(taken);
                    self.go_on(index, step);
                }
            }
            Purpose::Push(index, id, push) => self.push_answered(index, id, push, reply),
            Purpose::Repair(index) => {
                let taken = self.take_in(reply);
                if let Some(mut fetch) = self.fetches[index].take() {
                    match taken {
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

    /// What a peer asks.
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
                let (kind, stamp) = (document.kind(), document.stamp());
                let document = (*document).clone();
                let leader = answer::Leader {
                    id: &leader,
                    term,
                    origin,
                };
                let stored = answer::store(&self.documents, leader, document, &ancestry);
                self.note(|| format!("received {kind} {stamp} from n{from}: {stored:?}"));
                self.effects.push(Effect::Changed);
                self.effects.push(Effect::Look);
                stored
                    .map(|outcome| Answer::Pushed(outcome.into()))
                    .map_err(refused)
            }
            Request::Fetch { kind, stamp } => answer::fetch(&self.documents, kind, stamp)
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

/// How long an answer may take.
const ANSWER_DEADLINE: Millis = 2_000;

impl Run {
    /// Asks those who are there, as long as it may not take documents.
    pub(super) fn ask_first(&mut self) {
        if self.documents.revocation_check().is_over() {
            return;
        }
        let view = Arc::clone(&self.view);
        for id in self.inquiry.to_ask(&view) {
            let is_asked =
                |purpose: &Purpose| matches!(purpose, Purpose::Vet(asked) if *asked == id);
            if self.calls.values().any(is_asked) {
                continue;
            }
            if let Some(to) = self.way(&id) {
                let purpose = Purpose::Vet(id);
                self.ask(to, Request::ThrownOut, ANSWER_DEADLINE, purpose);
            }
        }
        let left = self.inquiry.left(&view, self.setting.clock.now());
        if left.is_some_and(|left| left.is_zero()) {
            self.documents.revocation_check().finish();
            self.note(|| "finished the revocation check and accepts documents".to_owned());
        }
    }

    pub(super) fn vetted(&mut self, id: NodeId, reply: Reply) {
        let answer = reply.and_then(|answer| match answer {
            Answer::ThrownOut(is_known) => Ok(is_known),
            _ => Err(nonsense()),
        });
        if let Ok(is_known) = answer {
            self.knows_outcast |= is_known;
            self.inquiry.answered(id, self.setting.clock.now());
            self.ask_first();
        }
    }
}
