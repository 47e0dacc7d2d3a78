//! Persistent outgoing connections to peers, called *links*, one per address.
//!
//! Each link carries a gossip stream, and shares its gRPC channel with all other RPCs to the peer. A link also detects
//! immediately that the peer's process has exited: the stream closes, and the reconnection is refused.
//!
//! A small fleet is a full mesh. In a large fleet, most nodes link only to their *neighbours* and to the *hubs* (see
//! `peer_set`). There, `route_frame` may redirect or drop a message that starts a gossip exchange. A node responds to
//! any other peer over the connection that the peer opened.

mod runner;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hafleet_identity::KeepAlive;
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

use crate::clock;
use crate::duplicate_node::DuplicateTracker;
use crate::gossip::{FrameSender, Inbox};
use crate::limits::MAX_LINKS;
use crate::network::Network;
use crate::peer_set::{PeerSet, gossip_sample_rate};
use crate::proto;
use crate::view::LinkState;

use runner::LinkRunner;

/// The number of gossip messages (*frames*) that may be queued per peer.
const QUEUE_LEN: usize = 16;
/// The reconnection delay after the first failure. It doubles with each further failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// The time after which a peer counts as unreachable if the first connection attempt is still pending.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(1500);
/// The delay before an *introduction* is first retried. An introduction is a gossip exchange with a connected peer that
/// the gossip library does not know yet.
const INITIAL_INTRODUCTION_BACKOFF: Duration = Duration::from_millis(200);
const MAX_INTRODUCTION_BACKOFF: Duration = Duration::from_secs(3);
const MAX_INTRODUCTIONS_PER_CALL: usize = 8;
/// How long a link stays open after it was last needed, so that a brief change of the membership closes no link.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the channel to a peer without a link is kept after its last use.
const LAZY_CHANNEL_TTL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub struct LinkStatus {
    pub state: LinkState,
    /// The node that last responded at this address.
    pub peer: Option<NodeId>,
    /// The channel for RPCs. `None` before the first connection, and after a failed reconnection.
    pub(crate) channel: Option<Channel>,
}

impl LinkStatus {
    pub fn new(state: LinkState, peer: Option<NodeId>) -> Self {
        Self {
            state,
            peer,
            channel: None,
        }
    }
}

/// All links of this node. Each link has a task, a [`LinkRunner`], that keeps it connected.
#[derive(Debug)]
pub(crate) struct Links {
    network: Arc<dyn Network>,
    local_address: SocketAddr,
    max_backoff: Duration,
    table: Mutex<LinkTable>,
    /// The most recent machine that tried to use this node's ID.
    pub(crate) duplicates: DuplicateTracker,
    /// Receives the gossip that peers send on outgoing connections.
    inbox: OnceLock<Inbox>,
    /// Notified whenever the state or the peer of a link changes.
    changed: Arc<Notify>,
    stop: CancellationToken,
}

#[derive(Debug, Default)]
struct LinkTable {
    links: HashMap<SocketAddr, Link>,
    /// The addresses that turned out to lead back to this node.
    local_addresses: HashSet<SocketAddr>,
    /// The peers to which this node should be connected.
    peers: PeerSet,
    /// The addresses of all peers, for RPCs to peers without a link. Empty in a full mesh.
    peer_addresses: HashMap<NodeId, SocketAddr>,
    /// The peers that a hub cannot reach. This node tests its own connection to them.
    suspects: HashSet<SocketAddr>,
    /// The channels to peers without a link, and when each was last used.
    lazy_channels: HashMap<(NodeId, SocketAddr), (Channel, Instant)>,
    /// The peers for which the next frame is an introduction, which must reach that very peer.
    pending_introductions: HashSet<SocketAddr>,
    /// The fraction of a `Syn` that this node may send. Dropping at random would leave some nodes silent for seconds.
    syn_credit: f64,
    /// The *reverse streams*: response streams on which this node gossips over connections that its peers opened.
    reverse_streams: HashMap<SocketAddr, ReverseSender>,
}

#[derive(Debug)]
struct Link {
    queue: mpsc::Sender<Bytes>,
    status: LinkStatus,
    last_needed_at: Instant,
    /// When the link last entered [`LinkState::Connecting`].
    connecting_since: Instant,
    /// The setting of the latest connection attempt.
    keep_alive: KeepAlive,
    introduction: Option<Introduction>,
    /// Interrupts the reconnection backoff.
    retry_now: Arc<Notify>,
    /// Replaces the current connection, which is the only way to change its `keep_alive`.
    reconnect: Arc<Notify>,
    stop: CancellationToken,
}

/// The retry state of the introductions to one peer.
#[derive(Debug, Clone, Copy)]
struct Introduction {
    due: Instant,
    attempts: u32,
}

impl Links {
    pub(crate) fn new(
        network: Arc<dyn Network>,
        local_address: SocketAddr,
        max_backoff: Duration,
        changed: Arc<Notify>,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let table = LinkTable {
            local_addresses: HashSet::from([local_address]),
            ..LinkTable::default()
        };
        Arc::new(Self {
            network,
            local_address,
            max_backoff,
            table: Mutex::new(table),
            duplicates: DuplicateTracker::default(),
            inbox: OnceLock::new(),
            changed,
            stop,
        })
    }

    pub(crate) fn is_self(&self, node: &NodeId) -> bool {
        self.network.identity().node_id() == Some(node)
    }

    pub(crate) fn set_inbox(&self, inbox: Inbox) {
        // Each agent has one inbox, so a second call can be ignored.
        let _ = self.inbox.set(inbox);
    }

    /// Registers a stream for sending gossip to the peer at `address` over the connection that the peer opened.
    pub(crate) fn open_reverse_stream(
        &self,
        address: SocketAddr,
    ) -> (ReverseSender, ReverseStream) {
        let (sender, stream) = mpsc::channel(QUEUE_LEN);
        self.table
            .lock()
            .reverse_streams
            .insert(address, sender.clone());
        (sender, ReceiverStream::new(stream))
    }

    pub(crate) fn close_reverse_stream(&self, address: SocketAddr, sender: &ReverseSender) {
        let mut table = self.table.lock();
        // Keep the stream if it belongs to a newer connection from the same peer.
        if table
            .reverse_streams
            .get(&address)
            .is_some_and(|current| current.same_channel(sender))
        {
            table.reverse_streams.remove(&address);
        }
    }

    /// Ensures that a link to `address` exists, unless the address is this node's.
    pub(crate) fn ensure(self: &Arc<Self>, address: SocketAddr) {
        let mut table = self.table.lock();
        if let Some(link) = table.links.get_mut(&address) {
            link.last_needed_at = clock::now();
            return;
        }
        if table.local_addresses.contains(&address) || self.stop.is_cancelled() {
            return;
        }
        if table.links.len() >= MAX_LINKS {
            tracing::warn!(%address, "too many peer connections; not connecting to this address");
            return;
        }
        let (queue, frames) = mpsc::channel(QUEUE_LEN);
        let (retry_now, stop) = (Arc::new(Notify::new()), self.stop.child_token());
        let reconnect = Arc::new(Notify::new());
        let runner = LinkRunner {
            reconnect: Arc::clone(&reconnect),
            links: Arc::clone(self),
            address,
            frames,
            retry_now: Arc::clone(&retry_now),
            stop: stop.clone(),
            backoff: Backoff::new(INITIAL_BACKOFF, self.max_backoff.max(INITIAL_BACKOFF)),
            last_logged_error: None,
        };
        let status = LinkStatus::new(LinkState::Connecting, None);
        let keep_alive = table.keep_alive_for(address);
        table.links.insert(
            address,
            Link {
                queue,
                status,
                last_needed_at: clock::now(),
                connecting_since: clock::now(),
                keep_alive,
                reconnect,
                introduction: None,
                retry_now,
                stop,
            },
        );
        tokio::spawn(runner.run());
    }

    /// Connects to a peer that has opened a gossip stream, without waiting for the backoff. In a large fleet, only a
    /// hub adds a link for that reason.
    pub(crate) fn on_stream_opened(self: &Arc<Self>, address: SocketAddr) {
        let is_peer = self.table.lock().peers.contains(address);
        if is_peer {
            self.ensure(address);
        }
        if let Some(link) = self.table.lock().links.get(&address) {
            link.retry_now.notify_one();
        }
    }

    /// Closes unneeded links. The links to `addresses` always stay open.
    ///
    /// Any other link is closed if it has failed. While it is connecting or connected, it stays open, because its peer
    /// may be joining the fleet. A large fleet also closes such a link after [`IDLE_TIMEOUT`] without use.
    pub(crate) fn retain(&self, addresses: &HashSet<SocketAddr>) {
        let mut table = self.table.lock();
        let is_full_mesh = table.peers.is_all();
        let now = clock::now();
        table.links.retain(|address, link| {
            let is_open = matches!(
                link.status.state,
                LinkState::Connecting | LinkState::Connected
            );
            let was_needed_recently =
                now.saturating_duration_since(link.last_needed_at) < IDLE_TIMEOUT;
            let is_in_use = is_open && (is_full_mesh || was_needed_recently);
            let is_kept = is_in_use || addresses.contains(address);
            if !is_kept {
                link.stop.cancel();
            }
            is_kept
        });
        let is_recent = |used_at| now.saturating_duration_since(used_at) < LAZY_CHANNEL_TTL;
        table
            .lazy_channels
            .retain(|_, (_, used_at)| is_recent(*used_at));
    }

    /// Returns the status of every link, without channels. Use [`Links::channel`] to get a channel.
    pub(crate) fn statuses(&self) -> HashMap<SocketAddr, LinkStatus> {
        let table = self.table.lock();
        let statuses = table.links.iter().map(|(address, link)| {
            let LinkStatus { state, peer, .. } = &link.status;
            (*address, LinkStatus::new(state.clone(), peer.clone()))
        });
        statuses.collect()
    }

    /// Returns the peers that are due for an introduction, and marks them. `known` holds the addresses that the
    /// gossip library knows.
    ///
    /// A peer that stays unknown is retried with backoff, because it may be overloaded.
    pub(crate) fn begin_introductions(&self, known: &HashSet<SocketAddr>) -> Vec<SocketAddr> {
        let mut table = self.table.lock();
        let now = clock::now();
        let mut started = Vec::new();
        for (address, link) in &mut table.links {
            let is_connected = link.status.state == LinkState::Connected;
            if !is_connected || known.contains(address) {
                link.introduction = None;
                continue;
            }
            let first_introduction = Introduction {
                due: now,
                attempts: 0,
            };
            let Introduction { due, attempts } = link.introduction.unwrap_or(first_introduction);
            if due <= now && started.len() < MAX_INTRODUCTIONS_PER_CALL {
                let attempts = attempts.saturating_add(1);
                let delay = Backoff::new(INITIAL_INTRODUCTION_BACKOFF, MAX_INTRODUCTION_BACKOFF)
                    .delay(attempts);
                let jitter = rand::rng().random_range(0.5..1.0);
                let delay = delay.mul_f64(jitter);
                link.introduction = Some(Introduction {
                    due: now + delay,
                    attempts,
                });
                started.push(*address);
            }
        }
        table.pending_introductions.extend(&started);
        started
    }

    /// Returns the addresses to which this node cannot connect or reconnect. An address that refuses connections is not
    /// included: its machine is reachable, but no agent listens there.
    pub(crate) fn unreachable_addresses(&self, now: Instant) -> HashSet<SocketAddr> {
        let is_unreachable = |link: &Link| match &link.status.state {
            LinkState::Unreachable { .. } => true,
            LinkState::Connecting => {
                now.saturating_duration_since(link.connecting_since) > UNREACHABLE_AFTER
            }
            LinkState::Connected | LinkState::Refused { .. } => false,
        };
        let table = self.table.lock();
        let unreachable = table.links.iter().filter(|(_, link)| is_unreachable(link));
        unreachable.map(|(address, _)| *address).collect()
    }

    pub(crate) fn local_addresses(&self) -> HashSet<SocketAddr> {
        self.table.lock().local_addresses.clone()
    }

    /// Returns the channel of the link to `node`, for RPCs. Without such a channel, the result depends on the fleet
    /// size. In a large fleet, returns a lazy channel, which connects on first use. In a full mesh, returns `None`.
    pub(crate) fn channel(&self, node: &NodeId) -> Option<Channel> {
        let mut table = self.table.lock();
        let channel_of = |link: &Link| {
            let is_peer = link.status.peer.as_ref() == Some(node);
            link.status.channel.as_ref().filter(|_| is_peer).cloned()
        };
        let Some(address) = table.peer_addresses.get(node).copied() else {
            return table.links.values().find_map(channel_of);
        };
        if let Some(channel) = table.links.get(&address).and_then(channel_of) {
            return Some(channel);
        }
        let key = (node.clone(), address);
        let channel = match table.lazy_channels.get(&key) {
            Some((channel, _)) => channel.clone(),
            None => self.network.connect_lazy(address, node).ok()?,
        };
        table
            .lazy_channels
            .insert(key, (channel.clone(), clock::now()));
        Some(channel)
    }

    /// Sets the peers to which this node should be connected, the peers that a hub cannot reach, and the addresses for
    /// lazy connections. Reconnects the links that now need another [`KeepAlive`].
    pub(crate) fn set_peers(
        &self,
        peers: PeerSet,
        suspects: HashSet<SocketAddr>,
        peer_addresses: HashMap<NodeId, SocketAddr>,
    ) {
        let mut table = self.table.lock();
        table.peers = peers;
        table.suspects = suspects;
        table.peer_addresses = peer_addresses;
        for (address, link) in &table.links {
            let is_outdated = link.keep_alive != table.keep_alive_for(*address);
            let is_needed = table.peers.contains(*address) || table.suspects.contains(address);
            if is_outdated && is_needed {
                link.reconnect.notify_waiters();
            }
        }
    }

    /// Returns the setting for a new connection to `address`, and records it.
    fn begin_attempt(&self, address: SocketAddr) -> KeepAlive {
        let mut table = self.table.lock();
        let keep_alive = table.keep_alive_for(address);
        if let Some(link) = table.links.get_mut(&address) {
            link.keep_alive = keep_alive;
        }
        keep_alive
    }

    fn update_status(&self, address: SocketAddr, change: impl FnOnce(&mut LinkStatus)) {
        let mut table = self.table.lock();
        let Some(link) = table.links.get_mut(&address) else {
            return;
        };
        let (old_state, old_peer) = (link.status.state.clone(), link.status.peer.clone());
        change(&mut link.status);
        // Notify only on a real change, so that a repeated identical failure wakes no task.
        let has_changed = old_state != link.status.state || old_peer != link.status.peer;
        if has_changed && link.status.state == LinkState::Connecting {
            link.connecting_since = clock::now();
        }
        drop(table);
        if has_changed {
            self.changed.notify_one();
        }
    }

    fn mark_local(&self, address: SocketAddr) {
        let mut table = self.table.lock();
        table.links.remove(&address);
        table.local_addresses.insert(address);
        drop(table);
        self.changed.notify_one();
    }
}

impl LinkTable {
    fn is_connected(&self, address: SocketAddr) -> bool {
        let link = self.links.get(&address);
        link.is_some_and(|link| link.status.state == LinkState::Connected)
    }

    fn keep_alive_for(&self, address: SocketAddr) -> KeepAlive {
        match self.peers.is_watched(address) || self.suspects.contains(&address) {
            true => KeepAlive::Frequent,
            false => KeepAlive::Rare,
        }
    }

    /// Returns the actual recipient of a frame that is addressed to `to`, or `None` to drop the frame.
    ///
    /// Only a `Syn`, which starts a gossip exchange, is affected. Unless it is an introduction, one peer is as good as
    /// another, so it is redirected to a neighbour if `to` is not connected. The size of a `Syn` grows with the
    /// fleet, so a very large fleet drops a fraction of them.
    fn route_frame(&mut self, to: SocketAddr, is_syn: bool) -> Option<SocketAddr> {
        if !is_syn || self.pending_introductions.remove(&to) {
            return Some(to);
        }
        let PeerSet::Partial { neighbours, .. } = &self.peers else {
            // This node links to every peer, so it neither samples nor redirects frames.
            return Some(to);
        };
        self.syn_credit += gossip_sample_rate(self.peer_addresses.len());
        if self.syn_credit < 1.0 {
            return None;
        }
        self.syn_credit -= 1.0;
        if self.is_connected(to) {
            return Some(to);
        }
        let connected = neighbours
            .iter()
            .filter(|address| self.is_connected(**address));
        connected.choose(&mut rand::rng()).copied()
    }
}

impl FrameSender for Links {
    fn send_frame(&self, to: SocketAddr, frame: Bytes, is_syn: bool) {
        let mut table = self.table.lock();
        let Some(to) = table.route_frame(to, is_syn) else {
            return;
        };
        // Without a working link, use the connection that the peer opened.
        if !table.is_connected(to)
            && let Some(sender) = table.reverse_streams.get(&to)
        {
            // Gossip tolerates loss, so the frame is dropped if the stream is full or closed.
            let _ = sender.try_send(Ok(gossip_frame(frame)));
            return;
        }
        if let Some(link) = table.links.get(&to) {
            // Gossip tolerates loss, so the frame is dropped if the queue is full or closed.
            let _ = link.queue.try_send(frame);
        }
    }
}

pub(crate) type ReverseSender = mpsc::Sender<Result<proto::Frame, Status>>;
pub(crate) type ReverseStream = ReceiverStream<Result<proto::Frame, Status>>;

fn gossip_frame(frame: Bytes) -> proto::Frame {
    proto::Frame {
        content: Some(proto::frame::Content::Gossip(frame)),
    }
}
