//! The transport for `chitchat`, the gossip library. It sends on peer connections and receives from an inbox channel.

use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Serializable as _};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};

use crate::limits::MAX_FRAME_LEN;

/// The number of waiting messages at which a node counts as overloaded.
const OVERLOAD_BACKLOG: usize = 2;

/// Sends frames to peers without blocking. A frame is dropped if the queue is full, as a datagram would be.
pub(crate) trait FrameSender: Send + Sync + 'static {
    /// Queues a frame for `to`. `is_syn` marks the first message of a gossip exchange. Any peer can respond to that
    /// message, so an implementation may send it to a different peer.
    fn send_frame(&self, to: SocketAddr, frame: Bytes, is_syn: bool);
}

/// A chitchat transport that can be opened only once.
pub(crate) struct GossipTransport<C> {
    sender: Arc<C>,
    frames: Mutex<Option<mpsc::Receiver<(SocketAddr, ChitchatMessage)>>>,
    processed: Arc<Notify>,
}

impl<C: FrameSender> GossipTransport<C> {
    /// Creates the transport. `processed` is notified whenever chitchat has processed a message.
    pub(crate) fn new(
        sender: Arc<C>,
        frames: mpsc::Receiver<(SocketAddr, ChitchatMessage)>,
        processed: Arc<Notify>,
    ) -> Self {
        Self {
            sender,
            frames: Mutex::new(Some(frames)),
            processed,
        }
    }
}

#[async_trait]
impl<C: FrameSender> Transport for GossipTransport<C> {
    async fn open(&self, _listen_addr: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let frames = self.frames.lock().take();
        let frames =
            frames.ok_or_else(|| anyhow::anyhow!("the gossip transport is already open"))?;
        Ok(Box::new(GossipSocket {
            sender: Arc::clone(&self.sender),
            frames,
            processed: Arc::clone(&self.processed),
        }))
    }
}

struct GossipSocket<C> {
    sender: Arc<C>,
    frames: mpsc::Receiver<(SocketAddr, ChitchatMessage)>,
    processed: Arc<Notify>,
}

#[async_trait]
impl<C: FrameSender> Socket for GossipSocket<C> {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let is_syn = matches!(message, ChitchatMessage::Syn { .. });
        let bytes = message.serialize_to_vec();
        if bytes.len() > MAX_FRAME_LEN {
            tracing::warn!(
                len = bytes.len(),
                "dropping an oversized outgoing gossip message"
            );
            return Ok(());
        }
        self.sender.send_frame(to, Bytes::from(bytes), is_syn);
        Ok(())
    }

    /// Receives the next message. This is cancel-safe, because a message leaves the channel only when it is returned.
    ///
    /// Each call also signals that chitchat has finished processing the previous message.
    ///
    /// An overloaded node declines new exchanges. Their digests are outdated by then, so the replies would repeat data
    /// that the peers already have, and would overload those too.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        self.processed.notify_one();
        while let Some((from, message)) = self.frames.recv().await {
            let is_syn = matches!(message, ChitchatMessage::Syn { .. });
            if !is_syn || self.frames.len() < OVERLOAD_BACKLOG {
                return Ok((from, message));
            }
        }
        anyhow::bail!("the inbox is closed")
    }
}
