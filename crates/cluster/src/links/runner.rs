//! The task behind one *link* (a persistent connection to a peer). It connects, exchanges gossip and reconnects.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hafleet_identity::{ConnectError, Connection};
use hafleet_kit::Backoff;
use hafleet_model::NodeId;
use rand::RngExt as _;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use super::{LinkStatus, Links, QUEUE_LEN, gossip_frame};
use crate::clock;
use crate::exchange::client::peer_client;
use crate::exchange::wire;
use crate::gossip::GossipStreamError;
use crate::view::{ConnectionSide, LinkState};

const CLOSED_BY_PEER: &str = "the peer closed the gossip stream";

/// A connection that lasts less than this is *short*. After two consecutive short connections, the link is *flapping*,
/// and reconnects with backoff instead of immediately.
const MIN_STABLE_DURATION: Duration = Duration::from_secs(1);

pub(super) struct LinkRunner {
    pub(super) links: Arc<Links>,
    pub(super) address: SocketAddr,
    pub(super) frames: mpsc::Receiver<Bytes>,
    /// A signal that ends the current backoff early.
    pub(super) retry_now: Arc<Notify>,
    /// A signal that replaces the current connection.
    pub(super) reconnect: Arc<Notify>,
    pub(super) stop: CancellationToken,
    pub(super) backoff: Backoff,
    /// The last logged certificate error, so that it is logged only once.
    pub(super) last_logged_error: Option<String>,
}

impl LinkRunner {
    pub(super) async fn run(mut self) {
        let stop = self.stop.clone();
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.reconnect_loop() => {}
        }
    }

    /// Keeps the link connected. Returns only if the address turns out to be this node's own.
    async fn reconnect_loop(&mut self) {
        let mut previous_was_short = false;
        loop {
            let keep_alive = self.links.begin_attempt(self.address);
            match self.links.network.connect(self.address, keep_alive).await {
                Ok(connection) => {
                    if connection.peer == self.links.network.identity() {
                        self.links.mark_local(self.address);
                        return;
                    }
                    let connected_at = clock::now();
                    self.run_connection(connection).await;
                    let is_short = clock::elapsed(connected_at) < MIN_STABLE_DURATION;
                    let is_flapping = previous_was_short && is_short;
                    previous_was_short = is_short;
                    if !is_flapping {
                        // Reconnect immediately to find out whether the peer has exited.
                        self.backoff.reset();
                        continue;
                    }
                }
                Err(error) => {
                    // A refusal means that the peer has exited. The exit explains why the last connection was short, so
                    // that connection does not count towards flapping.
                    if error.is_refused() {
                        previous_was_short = false;
                    }
                    self.record_failure(&error);
                }
            }
            self.wait_before_retry().await;
        }
    }

    async fn wait_before_retry(&mut self) {
        let jitter = rand::rng().random_range(0.5..1.0);
        let delay = self.backoff.next_delay().mul_f64(jitter);
        let _ = tokio::time::timeout(delay, self.retry_now.notified()).await;
    }

    async fn run_connection(&mut self, connection: Connection) {
        let Connection {
            channel,
            peer: peer_identity,
        } = connection;
        let peer = peer_identity.node_id().cloned();
        // After the connection closes, RPCs use `lazy_channel`, which connects on demand and only to the same peer.
        let lazy_channel = peer
            .clone()
            .and_then(|peer| self.links.network.connect_lazy(self.address, &peer).ok());
        tracing::debug!(address = %self.address, ?peer, "connected");
        self.last_logged_error = None;
        self.links.update_status(self.address, |status| {
            *status = LinkStatus {
                state: LinkState::Connected,
                peer: peer.clone(),
                channel: Some(channel.clone()),
            };
        });
        // Frames queued while disconnected are stale.
        while self.frames.try_recv().is_ok() {}
        let reconnect = Arc::clone(&self.reconnect);
        let result = tokio::select! {
            result = self.gossip_both_ways(channel, peer) => result,
            () = reconnect.notified() => {
                // RPCs keep using the old connection until the new one is established.
                let mark_connecting = |status: &mut LinkStatus| status.state = LinkState::Connecting;
                return self.links.update_status(self.address, mark_connecting);
            }
        };
        let reason = match result {
            Err(status) => status.message().to_owned(),
            Ok(()) => CLOSED_BY_PEER.to_owned(),
        };
        tracing::debug!(address = %self.address, reason, "disconnected");
        let since = clock::now();
        self.links.update_status(self.address, |status| {
            status.state = LinkState::Unreachable {
                since,
                reason,
                rejected_by: None,
            };
            // The peer may still accept RPCs after the gossip stream has closed.
            status.channel = lazy_channel;
        });
    }

    /// Exchanges gossip in both directions until either side closes the stream.
    ///
    /// # Errors
    /// Returns the status that ended the stream.
    async fn gossip_both_ways(
        &mut self,
        channel: Channel,
        peer: Option<NodeId>,
    ) -> Result<(), Status> {
        let (outgoing, stream) = mpsc::channel(QUEUE_LEN);
        // The first frame advertises this node's address. A new channel always has capacity.
        let _ = outgoing.try_send(wire::opening(self.links.local_address));
        let stream = ReceiverStream::new(stream);
        let mut client = peer_client(channel);
        let (links, address) = (Arc::clone(&self.links), self.address);
        let receive = async {
            let mut incoming = client.gossip_both_ways(stream).await?.into_inner();
            let (Some(inbox), Some(peer)) = (links.inbox.get(), peer) else {
                // Without an inbox (the queue for received gossip) or a peer ID, the frames can only be discarded.
                while incoming.message().await?.is_some() {}
                return Ok(());
            };
            let mut receiver = inbox.receiver_for(peer, address);
            receiver
                .run(&mut incoming)
                .await
                .map_err(|error| match error {
                    GossipStreamError::Broken(status) => *status,
                    other => Status::aborted(other.to_string()),
                })
        };
        tokio::pin!(receive);
        loop {
            tokio::select! {
                result = &mut receive => return result,
                Some(frame) = self.frames.recv() => {
                    // Gossip tolerates loss, so the frame is dropped if the queue is full.
                    let _ = outgoing.try_send(gossip_frame(frame));
                }
            }
        }
    }

    fn record_failure(&mut self, error: &ConnectError) {
        self.log_failure(error);
        let now = clock::now();
        self.links.update_status(self.address, |status| {
            status.channel = None;
            status.state = state_after_failure(&status.state, error, now);
        });
    }

    /// Logs a connection failure. A certificate rejection needs an operator, so it is logged once as a warning.
    fn log_failure(&mut self, error: &ConnectError) {
        let message = error.to_string();
        match error {
            ConnectError::RejectedLocally { rejection, .. }
            | ConnectError::RejectedByPeer { rejection, .. }
                if self.last_logged_error.as_ref() != Some(&message) =>
            {
                tracing::warn!(address = %self.address, "{message}; {}", rejection.remedy());
                self.last_logged_error = Some(message);
            }
            _ => tracing::debug!(address = %self.address, "connection failed: {message}"),
        }
    }
}

/// Returns a link's state after `error`. Repeated failures of the same kind keep the original `since`.
fn state_after_failure(previous: &LinkState, error: &ConnectError, now: Instant) -> LinkState {
    if error.is_refused() {
        let since = match previous {
            LinkState::Refused { since } => *since,
            _ => now,
        };
        return LinkState::Refused { since };
    }
    let since = match previous {
        LinkState::Unreachable { since, .. } => *since,
        _ => now,
    };
    let rejected_by = match error {
        ConnectError::RejectedLocally { .. } => Some(ConnectionSide::Local),
        ConnectError::RejectedByPeer { .. } => Some(ConnectionSide::Remote),
        _ => None,
    };
    LinkState::Unreachable {
        since,
        reason: error.to_string(),
        rejected_by,
    }
}
