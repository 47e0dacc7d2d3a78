//! Runs chitchat, the gossip library, over the fleet's mutual TLS connections.
//!
//! Chitchat is designed for UDP. This module instead sends each message as one *frame* of a streaming RPC
//! (`Peer.Gossip`), so every sender is authenticated by its certificate.
//!
//! - [`frame`] validates messages, because some would make chitchat panic.
//! - [`socket`] implements chitchat's `Transport` and `Socket`.
//! - [`inbox`] merges the validated frames of all peers into one queue for chitchat.

mod frame;
mod inbox;
mod socket;

pub(crate) use frame::{FrameError, FrameRules};
pub(crate) use inbox::{FrameReceiver, GossipStreamError, Inbox};
pub(crate) use socket::{FrameSender, GossipTransport};
