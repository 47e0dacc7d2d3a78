//! Connections to peers: one per address, kept up, and what they prove.
//!
//! Each link carries our gossip to its peer and lends its channel to everything else that is asked of the peer. A
//! link notices at once when its peer's process dies: the stream closes, and the attempt to connect again is refused.

mod runner;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hafleet_kit::Backoff;
use hafleet_model::NodeId;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use crate::gossip::{Carrier, Inbox};
use crate::limits::MAX_LINKS;
use crate::network::Network;
use crate::peer_set::{PeerSet, share_of_gossip};
use crate::proto;
use crate::twin::Twin;
use crate::view::LinkState;

use runner::Runner;

/// How many frames may wait for a peer.
const QUEUE_LEN: usize = 16;
/// The first pause after a failure; it doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// For how long the first attempt to connect goes on before it counts as no answer. Attempts give up later.
const NO_ANSWER: Duration = Duration::from_millis(1500);
/// The first pause between introductions to a peer; it doubles, up to the last.
const FIRST_INTRODUCTION: Duration = Duration::from_millis(200);
const LAST_INTRODUCTION: Duration = Duration::from_secs(3);
/// To how many peers this node introduces itself at once.
const INTRODUCTIONS: usize = 8;
/// For how long a connection is kept that nobody wants: both ends may not know the same fleet yet.
const UNWANTED: Duration = Duration::from_secs(10);

/// What one link knows.
#[derive(Debug, Clone)]
pub struct LinkStatus {
    /// What the connection says.
    pub state: LinkState,
    /// Who answered last.
    pub peer: Option<NodeId>,
    /// From the first connection on, until an attempt to connect again has failed.
    pub(crate) channel: Option<Channel>,
}

impl LinkStatus {
    /// The status of a link that lends no channel.
    pub fn new(state: LinkState, peer: Option<NodeId>) -> Self {
        Self {
            state,
            peer,
            channel: None,
        }
    }
}

/// All links of a node.
#[derive(Debug)]
pub(crate) struct Links {
    network: Arc<dyn Network>,
    own_address: SocketAddr,
    longest_pause: Duration,
    table: Mutex<Table>,
    /// Who else wants to be this node.
    pub(crate) twin: Twin,
    /// For what peers send back.
    inbox: OnceLock<Inbox>,
    /// Told whenever a link's state changes.
    changed: Arc<Notify>,
    stop: CancellationToken,
}

#[derive(Debug, Default)]
struct Table {
    links: HashMap<SocketAddr, Link>,
    /// Addresses at which this very node answered.
    own: HashSet<SocketAddr>,
    /// Whom this node is connected to.
    peers: PeerSet,
    /// Where the others are, in a fleet that is too large to be connected to everyone.
    directory: HashMap<NodeId, SocketAddr>,
    /// Peers that are to be gossiped with at once, whatever the share of gossip that goes out.
    pushes: HashSet<SocketAddr>,
    /// Peers that gossip with us, and to which we have no connection.
    callers: HashSet<SocketAddr>,
    /// The way back to those that gossip with us, on their own connections.
    ways_back: HashMap<SocketAddr, Back>,
}

#[derive(Debug)]
struct Link {
    queue: mpsc::Sender<Bytes>,
    status: LinkStatus,
    /// When it was last wanted, or of use to its peer.
    wanted_at: Instant,
    /// When it was first.
    began_at: Instant,
    /// Of one that gossip does not know yet: when it is to be introduced again, and how often it has been.
    introduction: Option<(Instant, u32)>,
    hurry: Arc<Notify>,
    stop: CancellationToken,
}

impl Links {
    pub(crate) fn new(
        network: Arc<dyn Network>,
        own_address: SocketAddr,
        longest_pause: Duration,
        changed: Arc<Notify>,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let table = Table {
            links: HashMap::new(),
            own: HashSet::from([own_address]),
            ..Table::default()
        };
        Arc::new(Self {
            network,
            own_address,
            longest_pause,
            table: Mutex::new(table),
            twin: Twin::default(),
            inbox: OnceLock::new(),
            changed,
            stop,
        })
    }

    /// Whether `node` is this one.
    pub(crate) fn is_self(&self, node: &NodeId) -> bool {
        self.network.identity().node_id() == Some(node)
    }

    /// Has `inbox` take what peers send back on connections that are ours.
    pub(crate) fn hear(&self, inbox: Inbox) {
        // There is one for each agent.
        let _ = self.inbox.set(inbox);
    }

    /// A way back to the peer that is called at `address`, on the connection that it has made.
    pub(crate) fn open_way_back(&self, address: SocketAddr) -> (Back, BackStream) {
        let (back, stream) = mpsc::channel(QUEUE_LEN);
        self.table.lock().ways_back.insert(address, back.clone());
        (back, ReceiverStream::new(stream))
    }

    /// That connection has ended.
    pub(crate) fn close_way_back(&self, address: SocketAddr, back: &Back) {
        let mut table = self.table.lock();
        // Another one may have come since.
        if table
            .ways_back
            .get(&address)
            .is_some_and(|known| known.same_channel(back))
        {
            table.ways_back.remove(&address);
        }
    }

    /// Keeps a connection to `address` from now on, unless it is our own.
    pub(crate) fn ensure(self: &Arc<Self>, address: SocketAddr) {
        let mut table = self.table.lock();
        if let Some(link) = table.links.get_mut(&address) {
            link.wanted_at = Instant::now();
            return;
        }
        if table.own.contains(&address) || self.stop.is_cancelled() {
            return;
        }
        if table.links.len() >= MAX_LINKS {
            tracing::warn!(%address, "there are too many peers: no connection is made to this one");
            return;
        }
        let (queue, frames) = mpsc::channel(QUEUE_LEN);
        let (hurry, stop) = (Arc::new(Notify::new()), self.stop.child_token());
        let runner = Runner {
            links: Arc::clone(self),
            address,
            frames,
            hurry: Arc::clone(&hurry),
            stop: stop.clone(),
            backoff: Backoff::new(FIRST_PAUSE, self.longest_pause.max(FIRST_PAUSE)),
            told: None,
        };
        let status = LinkStatus::new(LinkState::Connecting, None);
        table.links.insert(
            address,
            Link {
                queue,
                status,
                wanted_at: Instant::now(),
                began_at: Instant::now(),
                introduction: None,
                hurry,
                stop,
            },
        );
        tokio::spawn(runner.run());
    }

    /// The peer at `address` is there: an attempt to connect need not wait any longer.
    pub(crate) fn hurry(&self, address: SocketAddr) {
        if let Some(link) = self.table.lock().links.get(&address) {
            link.hurry.notify_one();
        }
    }

    /// Gives up the connections to all other addresses, and also those within `peers` only that nobody has wanted for
    /// some time.
    pub(crate) fn keep_only(&self, addresses: &HashSet<SocketAddr>) {
        let mut table = self.table.lock();
        let is_all = table.peers.is_all();
        let now = Instant::now();
        table.links.retain(|address, link| {
            // A peer that has just opened its stream is not in gossip yet, and its link is needed to get it there.
            let is_of_use = matches!(
                link.status.state,
                LinkState::Connecting | LinkState::Connected
            ) && (is_all
                || now.saturating_duration_since(link.wanted_at) < UNWANTED);
            let is_kept = is_of_use || addresses.contains(address);
            if !is_kept {
                link.stop.cancel();
            }
            is_kept
        });
    }

    /// What all links know; for a channel there is [`Links::channel`].
    pub(crate) fn statuses(&self) -> HashMap<SocketAddr, LinkStatus> {
        let table = self.table.lock();
        let statuses = table.links.iter().map(|(address, link)| {
            let LinkStatus { state, peer, .. } = &link.status;
            (*address, LinkStatus::new(state.clone(), peer.clone()))
        });
        statuses.collect()
    }

    /// Those connected addresses that are not among `known`, of which each is about to be introduced to us. One that stays
    /// unknown is tried again after longer and longer pauses: it may have more to do than to answer.
    pub(crate) fn begin_introductions(&self, known: &HashSet<SocketAddr>) -> Vec<SocketAddr> {
        let mut table = self.table.lock();
        let now = Instant::now();
        let mut begun = Vec::new();
        for (address, link) in &mut table.links {
            let is_connected = link.status.state == LinkState::Connected;
            if !is_connected || known.contains(address) {
                link.introduction = None;
                continue;
            }
            let (due, attempts) = link.introduction.unwrap_or((now, 0));
            if due <= now && begun.len() < INTRODUCTIONS {
                let attempts = attempts.saturating_add(1);
                let pause = Backoff::new(FIRST_INTRODUCTION, LAST_INTRODUCTION).delay(attempts);
                let pause = pause.mul_f64(rand::rng().random_range(0.5..1.0));
                link.introduction = Some((now + pause, attempts));
                begun.push(*address);
            }
        }
        table.pushes.extend(&begun);
        begun
    }

    /// The addresses that do not answer at `now`: a connection broke and could not be made again so far, or none could be
    /// made at all.
    pub(crate) fn unanswered(&self, now: Instant) -> HashSet<SocketAddr> {
        let is_unanswered = |link: &Link| match &link.status.state {
            LinkState::Unreachable { .. } => true,
            LinkState::Connecting => now.saturating_duration_since(link.began_at) > NO_ANSWER,
            LinkState::Connected | LinkState::Refused { .. } => false,
        };
        let table = self.table.lock();
        let unanswered = table.links.iter().filter(|(_, link)| is_unanswered(link));
        unanswered.map(|(address, _)| *address).collect()
    }

    /// The addresses at which this very node answers.
    pub(crate) fn own_addresses(&self) -> HashSet<SocketAddr> {
        self.table.lock().own.clone()
    }

    /// The way to `node`: the connection that is there, or, when it has just ended, one that is made on use.
    pub(crate) fn channel(&self, node: &NodeId) -> Option<Channel> {
        let table = self.table.lock();
        let mut links = table
            .links
            .values()
            .filter(|link| link.status.peer.as_ref() == Some(node));
        if let Some(channel) = links.find_map(|link| link.status.channel.clone()) {
            return Some(channel);
        }
        let address = *table.directory.get(node)?;
        drop(table);
        self.network.connect_lazy(address, node).ok()
    }

    /// Says whom this node is connected to, and where the others are.
    pub(crate) fn set_peers(&self, peers: PeerSet, directory: HashMap<NodeId, SocketAddr>) {
        let mut table = self.table.lock();
        table.peers = peers;
        table.directory = directory;
    }

    /// The peers that gossip with us and to which there is no connection, since the last call.
    pub(crate) fn take_callers(&self) -> HashSet<SocketAddr> {
        std::mem::take(&mut self.table.lock().callers)
    }

    /// Which of `addresses` are connected at this moment, of which each is about to be gossiped with.
    pub(crate) fn begin_pushes(
        &self,
        addresses: impl Iterator<Item = SocketAddr>,
    ) -> Vec<SocketAddr> {
        let mut table = self.table.lock();
        let connected: Vec<_> = addresses
            .filter(|address| table.is_connected(*address))
            .collect();
        table.pushes.extend(&connected);
        connected
    }

    fn set(&self, address: SocketAddr, change: impl FnOnce(&mut LinkStatus)) {
        let mut table = self.table.lock();
        let Some(link) = table.links.get_mut(&address) else {
            return;
        };
        let before = (link.status.state.clone(), link.status.peer.clone());
        change(&mut link.status);
        // One more attempt that fails like the last is nothing to look at.
        let is_new = before.0 != link.status.state || before.1 != link.status.peer;
        drop(table);
        if is_new {
            self.changed.notify_one();
        }
    }

    /// This very node answers at `address`: there is nothing to keep up.
    fn set_own(&self, address: SocketAddr) {
        let mut table = self.table.lock();
        table.links.remove(&address);
        table.own.insert(address);
        drop(table);
        self.changed.notify_one();
    }
}

impl Table {
    fn is_connected(&self, address: SocketAddr) -> bool {
        let link = self.links.get(&address);
        link.is_some_and(|link| link.status.state == LinkState::Connected)
    }

    /// To whom gossip for `to` goes. An opening message is as good for one peer as for another: where there is no
    /// connection to the one that chitchat drew, a neighbour gets it. In a fleet that is larger still only a share goes out,
    /// since each message grows with the fleet.
    fn destination(&mut self, to: SocketAddr, is_opening: bool) -> Option<SocketAddr> {
        let PeerSet::Some { neighbours, .. } = &self.peers else {
            return Some(to);
        };
        if self.pushes.remove(&to) {
            return Some(to);
        }
        let is_linked = self.links.contains_key(&to);
        if !is_opening {
            if !is_linked {
                self.callers.insert(to);
            }
            return Some(to);
        }
        if !rand::rng().random_bool(share_of_gossip(self.directory.len())) {
            return None;
        }
        if is_linked {
            return Some(to);
        }
        let connected = neighbours
            .iter()
            .filter(|address| self.is_connected(**address));
        connected.choose(&mut rand::rng()).copied()
    }
}

impl Carrier for Links {
    fn carry(&self, to: SocketAddr, frame: Bytes, is_opening: bool) {
        let mut table = self.table.lock();
        let Some(to) = table.destination(to, is_opening) else {
            return;
        };
        if !table.is_connected(to)
            && let Some(back) = table.ways_back.get(&to)
        {
            let _ = back.try_send(Ok(gossip_frame(frame)));
            return;
        }
        if let Some(link) = table.links.get_mut(&to) {
            if !is_opening {
                // Its peer gossips with us, and needs the answers.
                link.wanted_at = Instant::now();
            }
            // No room, or no peer: dropped, as gossip expects.
            let _ = link.queue.try_send(frame);
        }
    }
}

/// Takes what goes back to a peer on its own connection.
pub(crate) type Back = mpsc::Sender<Result<proto::Frame, Status>>;
pub(crate) type BackStream = ReceiverStream<Result<proto::Frame, Status>>;

fn gossip_frame(frame: Bytes) -> proto::Frame {
    proto::Frame {
        content: Some(proto::frame::Content::Gossip(frame)),
    }
}
