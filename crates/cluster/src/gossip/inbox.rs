//! Validates the gossip frames of all peers and queues them for chitchat, the gossip library.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use chitchat::ChitchatMessage;
use hafleet_model::NodeId;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use super::{FrameError, FrameRules};
use crate::proto;

/// The capacity of each of the two queues in [`InboxReceiver`]. While `frames` is full, this node stops reading from
/// its peers. The peers then drop the frames that they cannot send.
const CAPACITY: usize = 256;

/// A peer's stream is closed after this many consecutive rejected frames. A single rejection may be transient, but a
/// series indicates an incompatible peer.
const MAX_CONSECUTIVE_REJECTIONS: u32 = 8;

/// The reason why a gossip stream ended abnormally.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GossipStreamError {
    #[error("rejected a gossip frame: {0}")]
    Frame(#[from] FrameError),
    #[error("this agent is stopping")]
    Stopping,
    #[error("the stream failed: {0}")]
    Broken(Box<tonic::Status>),
}

/// The sending half of the inbox, shared by all gossip streams.
#[derive(Debug, Clone)]
pub(crate) struct Inbox {
    rules: FrameRules,
    frames: mpsc::Sender<(SocketAddr, ChitchatMessage)>,
    openings: mpsc::Sender<(NodeId, SocketAddr)>,
    rejected: Arc<AtomicU64>,
    received_bytes: Arc<AtomicU64>,
    stop: CancellationToken,
}

#[derive(Debug)]
pub(crate) struct InboxReceiver {
    /// Validated messages for chitchat, each with its sender's advertised address.
    pub(crate) frames: mpsc::Receiver<(SocketAddr, ChitchatMessage)>,
    /// The ID and advertised address of each peer that opens a stream.
    pub(crate) openings: mpsc::Receiver<(NodeId, SocketAddr)>,
}

impl Inbox {
    pub(crate) fn new(rules: FrameRules, stop: CancellationToken) -> (Self, InboxReceiver) {
        let (frames, frames_receiver) = mpsc::channel(CAPACITY);
        let (openings, openings_receiver) = mpsc::channel(CAPACITY);
        let inbox = Self {
            rules,
            frames,
            openings,
            rejected: Arc::default(),
            received_bytes: Arc::default(),
            stop,
        };
        (
            inbox,
            InboxReceiver {
                frames: frames_receiver,
                openings: openings_receiver,
            },
        )
    }

    pub(crate) fn rules(&self) -> &FrameRules {
        &self.rules
    }

    pub(crate) fn rejected_frames(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// Accepts a stream that `peer` opened, and announces the peer in `openings`. Returns `None` during shutdown.
    pub(crate) fn open(&self, peer: NodeId, address: SocketAddr) -> Option<FrameReceiver> {
        if self.stop.is_cancelled() {
            return None;
        }
        // If `openings` is full, the announcement is dropped. The peer is then discovered later, through gossip.
        let _ = self.openings.try_send((peer.clone(), address));
        Some(self.receiver_for(peer, address))
    }

    /// Returns a receiver for the frames of `peer`. Unlike [`Self::open`], does not announce the peer in `openings`.
    pub(crate) fn receiver_for(&self, peer: NodeId, address: SocketAddr) -> FrameReceiver {
        FrameReceiver {
            inbox: self.clone(),
            peer,
            address,
            consecutive_rejections: 0,
        }
    }
}

/// Forwards one peer's frames to the inbox.
#[derive(Debug)]
pub(crate) struct FrameReceiver {
    inbox: Inbox,
    peer: NodeId,
    address: SocketAddr,
    consecutive_rejections: u32,
}

impl FrameReceiver {
    /// Forwards frames until the peer closes the stream, too many consecutive frames are rejected, or the agent stops.
    pub(crate) async fn run(
        &mut self,
        frames: &mut Streaming<proto::Frame>,
    ) -> Result<(), GossipStreamError> {
        loop {
            let next = tokio::select! {
                () = self.inbox.stop.cancelled() => return Err(GossipStreamError::Stopping),
                next = frames.message() => next,
            };
            match next {
                Ok(Some(frame)) => self.deliver(frame).await?,
                Ok(None) => return Ok(()),
                Err(status) => return Err(self.stream_error(status)),
            }
        }
    }

    async fn deliver(&mut self, frame: proto::Frame) -> Result<(), GossipStreamError> {
        let checked = match frame.content {
            Some(proto::frame::Content::Gossip(bytes)) => {
                let received = &self.inbox.received_bytes;
                received.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                self.inbox.rules.check(&bytes)
            }
            Some(proto::frame::Content::Opening(_)) => Err(FrameError::Malformed {
                reason: "duplicate opening frame".to_owned(),
            }),
            None => Err(FrameError::Malformed {
                reason: "empty frame".to_owned(),
            }),
        };
        let message = match checked {
            Ok(message) => message,
            Err(error) => return self.reject(error),
        };
        self.consecutive_rejections = 0;
        self.inbox
            .frames
            .send((self.address, message))
            .await
            .map_err(|_| GossipStreamError::Stopping)
    }

    /// Counts and drops an invalid frame. Gossip tolerates lost frames, so only a series of rejections is an error.
    fn reject(&mut self, error: FrameError) -> Result<(), GossipStreamError> {
        self.record_rejection(&error);
        self.consecutive_rejections += 1;
        if self.consecutive_rejections >= MAX_CONSECUTIVE_REJECTIONS {
            return Err(error.into());
        }
        Ok(())
    }

    /// Converts a stream error. An oversized frame, which tonic reports as `OutOfRange`, also counts as a rejection.
    fn stream_error(&self, status: tonic::Status) -> GossipStreamError {
        if status.code() == tonic::Code::OutOfRange {
            self.record_rejection(&status);
        }
        GossipStreamError::Broken(Box::new(status))
    }

    /// Counts a rejection. To keep the log short, warns only when the count is a power of two or a multiple of 1,000.
    fn record_rejection(&self, error: &dyn std::fmt::Display) {
        let count = self.inbox.rejected.fetch_add(1, Ordering::Relaxed) + 1;
        if count.is_power_of_two() || count.is_multiple_of(1000) {
            tracing::warn!(peer = %self.peer, %error, count, "rejected a gossip frame");
        }
    }
}
