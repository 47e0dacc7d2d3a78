//! The task behind one link: it connects, carries gossip both ways, and tries again.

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
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{LinkStatus, Links, QUEUE_LEN, gossip_frame};
use crate::exchange::client::peer_client;
use crate::exchange::wire;
use crate::gossip::Refused;
use crate::proto;
use crate::view::{LinkState, Side};

/// Why a connection ended that its peer ended in good order.
const ENDED: &str = "it ended the stream of gossip";

/// Connections that last for less, one after the other, count as failures.
const SHORT_LIVED: Duration = Duration::from_secs(1);

/// The task behind one link.
pub(super) struct Runner {
    pub(super) links: Arc<Links>,
    pub(super) address: SocketAddr,
    pub(super) frames: mpsc::Receiver<Bytes>,
    pub(super) hurry: Arc<Notify>,
    pub(super) stop: CancellationToken,
    pub(super) backoff: Backoff,
    /// The last refusal that was told, so that it is told once.
    pub(super) told: Option<String>,
}

impl Runner {
    pub(super) async fn run(mut self) {
        let stop = self.stop.clone();
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.keep_up() => {}
        }
    }

    async fn keep_up(&mut self) {
        let mut was_short = false;
        loop {
            match self.links.network.connect(self.address).await {
                Ok(connection) => {
                    if connection.peer == self.links.network.identity() {
                        self.links.set_own(self.address);
                        return;
                    }
                    let began = Instant::now();
                    self.be_connected(connection).await;
                    let is_short = began.elapsed() < SHORT_LIVED;
                    let fails = std::mem::replace(&mut was_short, is_short) && is_short;
                    if !fails {
                        // The peer's process may just have died, also right after its start. The next attempt tells.
                        self.backoff.reset();
                        continue;
                    }
                }
                Err(error) => {
                    was_short &= !error.is_refused();
                    self.fail(&error);
                }
            }
            self.rest().await;
        }
    }

    async fn rest(&mut self) {
        let jitter = rand::rng().random_range(0.5..1.0);
        let pause = self.backoff.failed().mul_f64(jitter);
        // Either way it is time to try again.
        let _ = tokio::time::timeout(pause, self.hurry.notified()).await;
    }

    /// Carries gossip until the connection ends.
    async fn be_connected(&mut self, connection: Connection) {
        let Connection { channel, peer } = connection;
        let peer = peer.node_id().cloned();
        let caller = peer.clone();
        // For the time after this connection: the same peer or none.
        let again = peer
            .clone()
            .and_then(|peer| self.links.network.connect_lazy(self.address, &peer).ok());
        tracing::debug!(address = %self.address, ?peer, "connected");
        self.told = None;
        self.links.set(self.address, |status| {
            *status = LinkStatus {
                state: LinkState::Connected,
                peer,
                channel: Some(channel.clone()),
            };
        });
        // What waited was meant for an earlier moment.
        while self.frames.try_recv().is_ok() {}
        let carried = self.carry_both_ways(channel.clone(), caller).await;
        let reason = match carried {
            Err(status) if status.code() == Code::Unimplemented => self.carry_gossip(channel).await,
            Err(status) => status.message().to_owned(),
            Ok(()) => ENDED.to_owned(),
        };
        tracing::debug!(address = %self.address, reason, "disconnected");
        let since = Instant::now();
        self.links.set(self.address, |status| {
            status.state = LinkState::Unreachable {
                since,
                reason,
                refused_by: None,
            };
            // That gossip's stream ended does not mean that the peer takes no calls.
            status.channel = again;
        });
    }

    /// A stream that begins with who we are, and its other end.
    fn open(&self) -> (mpsc::Sender<proto::Frame>, ReceiverStream<proto::Frame>) {
        let (outgoing, stream) = mpsc::channel(QUEUE_LEN);
        // There is room in a channel that was just made.
        let _ = outgoing.try_send(wire::opening(self.links.own_address));
        (outgoing, ReceiverStream::new(stream))
    }

    /// Carries gossip there, and takes what `peer` sends back, until either of us ends it.
    ///
    /// # Errors
    /// Why it ended; `UNIMPLEMENTED` by agents that know one way only.
    async fn carry_both_ways(
        &mut self,
        channel: Channel,
        peer: Option<NodeId>,
    ) -> Result<(), Status> {
        let (outgoing, stream) = self.open();
        let mut client = peer_client(channel);
        let (links, address) = (Arc::clone(&self.links), self.address);
        let talk = async {
            let mut back = client.gossip_both_ways(stream).await?.into_inner();
            let inbox = links.inbox.get().zip(peer);
            let Some((inbox, peer)) = inbox else {
                while back.message().await?.is_some() {}
                return Ok(());
            };
            let mut delivery = inbox.deliver_from(peer, address);
            delivery
                .run(&mut back)
                .await
                .map_err(|refused| match refused {
                    Refused::Broken(status) => *status,
                    other => Status::aborted(other.to_string()),
                })
        };
        tokio::pin!(talk);
        loop {
            tokio::select! {
                ended = &mut talk => return ended,
                Some(frame) = self.frames.recv() => {
                    // No room: dropped, as gossip expects.
                    let _ = outgoing.try_send(gossip_frame(frame));
                }
            }
        }
    }

    async fn carry_gossip(&mut self, channel: Channel) -> String {
        let (outgoing, stream) = self.open();
        let mut client = peer_client(channel);
        let call = client.gossip(stream);
        tokio::pin!(call);
        loop {
            tokio::select! {
                ended = &mut call => return match ended {
                    Ok(_) => ENDED.to_owned(),
                    Err(status) => status.message().to_owned(),
                },
                Some(frame) = self.frames.recv() => {
                    // No room: dropped, as gossip expects.
                    let _ = outgoing.try_send(gossip_frame(frame));
                }
            }
        }
    }

    fn fail(&mut self, error: &ConnectError) {
        self.tell(error);
        let now = Instant::now();
        self.links.set(self.address, |status| {
            status.channel = None;
            let since = match (&status.state, error.is_refused()) {
                (LinkState::Refused { since }, true)
                | (LinkState::Unreachable { since, .. }, false) => *since,
                _ => now,
            };
            status.state = match error.is_refused() {
                true => LinkState::Refused { since },
                false => LinkState::Unreachable {
                    since,
                    reason: error.to_string(),
                    refused_by: match error {
                        ConnectError::RefusedByUs { .. } => Some(Side::Us),
                        ConnectError::RefusedByThem { .. } => Some(Side::Them),
                        _ => None,
                    },
                },
            };
        });
    }

    /// Says why there is no connection: aloud, and once, when the two sides do not accept each other's certificates,
    /// since that does not pass by itself.
    fn tell(&mut self, error: &ConnectError) {
        let words = error.to_string();
        match error {
            ConnectError::RefusedByUs { refusal, .. }
            | ConnectError::RefusedByThem { refusal, .. }
                if self.told.as_ref() != Some(&words) =>
            {
                tracing::warn!(address = %self.address, "{words}; {}", refusal.remedy());
                self.told = Some(words);
            }
            _ => tracing::debug!(address = %self.address, "no connection: {words}"),
        }
    }
}
