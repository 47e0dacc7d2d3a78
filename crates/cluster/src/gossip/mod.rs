//! Runs chitchat, the gossip library, over the fleet's mutual TLS connections.
//!
//! Chitchat is designed for UDP. This module instead sends each message as one *frame* of a streaming RPC
//! (`Peer.GossipBothWays`), so every sender is authenticated by its certificate.
//!
//! - [`frame`] validates messages, because some would make chitchat panic.
//! - [`socket`] implements chitchat's `Transport` and `Socket`.
//! - [`inbox`] merges the validated frames of all peers into one queue for chitchat.
//! - [`update`] encodes the changes that this node sends without waiting for an exchange.

mod frame;
mod inbox;
mod socket;
mod update;

pub(crate) use frame::{FrameError, FrameRules, MAX_DIGEST_LEN};
pub(crate) use inbox::{FrameReceiver, GossipStreamError, Inbox};
pub(crate) use socket::{FrameSender, GossipTransport};
pub(crate) use update::UpdateEncoder;
