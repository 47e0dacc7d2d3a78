//! Validates *frames* (encoded gossip messages) before they reach chitchat, the gossip library.
//!
//! A node's *state* is a set of keys and values. Each change to that state gets the node's next *version* number.
//! A *digest* lists the known nodes and their latest versions. A *delta* carries the values that the receiver lacks.
//! One exchange has three messages: `Syn` (a digest), `SynAck` (a digest and a delta) and `Ack` (a delta).
//!
//! Chitchat trusts its peers, and some messages make it panic. A panic would stop this node's failure detection. This
//! module therefore parses each message first, following chitchat's wire format (`message.rs`, `digest.rs`, `delta.rs`
//! and `serialize.rs` in chitchat 0.11.2). It rejects a message that contains any of the following:
//!
//! - A delta that declares a maximum version below the version of one of its values.
//! - A version that is close to overflowing.
//! - More nodes than fit in a digest. Every node must be able to send its digest in one message.
//! - *Forged state*: state that is attributed to this node, but has a higher version than this node has published.
//!   Published versions are accepted, because a peer may send them back in reply to an outdated digest.
//! - A newer generation of this node.
//!
//! A peer that holds forged state or a newer generation considers this node's real updates outdated, and ignores them
//! until the agent restarts. [`FrameRules::saw_forged_state`] and [`FrameRules::newer_generation`] report these cases.
//!
//! A peer also relays the state of other nodes. That state cannot be verified here, so readers must not trust it.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable as _};
use hafleet_model::{FleetName, NodeId};
use parking_lot::Mutex;

use crate::facts::MAX_VALUE_LEN;
use crate::limits::MAX_FRAME_LEN;

/// The maximum length of a gossip key, in bytes.
const MAX_KEY_LEN: usize = 64;
/// The upper bound for versions and heartbeats. At one increment per microsecond, reaching it takes 146,000 years.
const MAX_COUNTER: u64 = 1 << 62;
/// The upper bound for generations, which are normally close to the Unix time in milliseconds. A higher generation must
/// be forged. Accepting it could cause an overflow when that node increments its generation.
const MAX_GENERATION: u64 = 1 << 52;
/// The maximum total size of a digest's entries. A message has at most 65,507 bytes. The rest is left for a delta, and
/// holds at least three values.
pub(crate) const MAX_DIGEST_LEN: usize = 62_000;
/// The maximum decompressed size of a message's values.
const MAX_DECOMPRESSED_LEN: usize = 1024 * 1024;
/// The largest block that chitchat decompresses.
const MAX_BLOCK_LEN: usize = u16::MAX as usize;
/// The length of chitchat's magic number, protocol version and message type.
const PREAMBLE_LEN: usize = 4;
/// The length of the three counters in a digest entry: a heartbeat and two versions.
const COUNTERS_LEN: usize = 24;
const GENERATION_LEN: usize = 8;
const PORT_LEN: usize = 2;
const MAX_FLEET_CHARS_IN_ERROR: usize = 80;
/// The highest valid status of a value. The statuses are `Set` (0), `Deleted` (1) and `DeleteAfterTtl` (2).
const MAX_VALUE_STATUS: u8 = 2;

// The tags of message types, delta operations, block types and address families in chitchat's wire format.
const MESSAGE_SYN: u8 = 0;
const MESSAGE_SYN_ACK: u8 = 1;
pub(super) const MESSAGE_ACK: u8 = 2;
pub(super) const OP_NODE: u8 = 0;
pub(super) const OP_KEY_VALUE: u8 = 1;
const OP_SET_MAX_VERSION: u8 = 2;
pub(super) const BLOCK_END: u8 = 0;
const BLOCK_COMPRESSED: u8 = 1;
pub(super) const BLOCK_UNCOMPRESSED: u8 = 2;
const FAMILY_IPV4: u8 = 4;
const FAMILY_IPV6: u8 = 6;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("frame of {len} bytes exceeds the limit of {MAX_FRAME_LEN}")]
    TooLarge { len: usize },
    #[error("malformed gossip message: {reason}")]
    Malformed { reason: String },
    #[error("message from another fleet, {found:?}")]
    OtherFleet { found: String },
    #[error("{what} is out of range")]
    OutOfBounds { what: &'static str },
    #[error("invalid node ID: {0}")]
    InvalidNodeId(#[from] hafleet_model::NameError),
    #[error("message contains state for this node that it never published")]
    ForgedLocalState,
    #[error("message refers to a newer generation of this node, {generation}")]
    NewerGeneration { generation: u64 },
    #[error("message lists more nodes than fit in a gossip digest")]
    TooManyNodes,
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn malformed(reason: impl ToString) -> FrameError {
    FrameError::Malformed {
        reason: reason.to_string(),
    }
}

/// The frame validator. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct FrameRules {
    fleet: FleetName,
    local_id: NodeId,
    local_generation: u64,
    /// The serialized `ChitchatId`s of the nodes accepted so far. Together they fit in one digest.
    known_nodes: Arc<Mutex<HashSet<Box<[u8]>>>>,
    /// The version of this node's latest change to its own keys.
    local_version: Arc<AtomicU64>,
    /// The highest generation above `local_generation` that a peer has reported for this node, or 0 if there was none.
    newer_generation: Arc<AtomicU64>,
    saw_forged_state: Arc<AtomicBool>,
}

impl FrameRules {
    pub(crate) fn new(fleet: FleetName, local_id: NodeId, generation: u64) -> Self {
        Self {
            fleet,
            local_id,
            local_generation: generation,
            known_nodes: Arc::default(),
            local_version: Arc::default(),
            newer_generation: Arc::default(),
            saw_forged_state: Arc::default(),
        }
    }

    /// Records the latest version of this node's keys. Must be called before any peer can see that version.
    pub(crate) fn set_local_version(&self, version: u64) {
        self.local_version.fetch_max(version, Ordering::SeqCst);
    }

    pub(crate) fn newer_generation(&self) -> Option<u64> {
        Some(self.newer_generation.load(Ordering::SeqCst))
            .filter(|generation| *generation > self.local_generation)
    }

    pub(crate) fn saw_forged_state(&self) -> bool {
        self.saw_forged_state.load(Ordering::SeqCst)
    }

    /// Replaces `known_nodes` with chitchat's current `ids`. Nodes that chitchat has forgotten then no longer count
    /// towards [`MAX_DIGEST_LEN`].
    pub(crate) fn set_known_nodes<'a>(
        &self,
        ids: impl ExactSizeIterator<Item = &'a ChitchatId> + Clone,
    ) {
        let mut known = self.known_nodes.lock();
        let mut serialized = Vec::new();
        let is_known = |id: &ChitchatId| {
            serialized.clear();
            id.serialize(&mut serialized);
            known.contains(serialized.as_slice())
        };
        // The set rarely changes, so rebuild it only if it differs.
        if known.len() != ids.len() || !ids.clone().all(is_known) {
            *known = ids.map(|id| id.serialize_to_vec().into()).collect();
        }
    }

    /// Returns the size that counts towards [`MAX_DIGEST_LEN`].
    pub(crate) fn known_digest_len(&self) -> usize {
        digest_len(self.known_nodes.lock().iter().map(AsRef::as_ref))
    }

    pub(crate) fn check(&self, bytes: &[u8]) -> Result<ChitchatMessage, FrameError> {
        let result = self.decode(bytes);
        if result == Err(FrameError::ForgedLocalState) {
            self.saw_forged_state.store(true, Ordering::SeqCst);
        }
        result
    }

    fn decode(&self, bytes: &[u8]) -> Result<ChitchatMessage, FrameError> {
        if bytes.len() > MAX_FRAME_LEN {
            return Err(FrameError::TooLarge { len: bytes.len() });
        }
        let message_type = *bytes
            .get(PREAMBLE_LEN - 1)
            .ok_or_else(|| malformed("too short"))?;
        let mut input = bytes.get(PREAMBLE_LEN..).unwrap_or_default();
        // `ChitchatMessage::deserialize` below checks the magic number, the protocol version and other message types.
        match message_type {
            MESSAGE_SYN => {
                self.check_digest(&mut input)?;
                let fleet: String = read(&mut input)?;
                if fleet != self.fleet.as_str() {
                    return Err(FrameError::OtherFleet {
                        found: fleet.chars().take(MAX_FLEET_CHARS_IN_ERROR).collect(),
                    });
                }
            }
            MESSAGE_SYN_ACK => {
                self.check_digest(&mut input)?;
                self.check_delta(&mut input)?;
            }
            MESSAGE_ACK => self.check_delta(&mut input)?,
            _ => {}
        }
        let mut remaining = bytes;
        let message = ChitchatMessage::deserialize(&mut remaining).map_err(malformed)?;
        if remaining.is_empty() {
            Ok(message)
        } else {
            Err(malformed("trailing bytes"))
        }
    }

    /// Consumes and validates a digest, and adds its new nodes to `known_nodes`.
    fn check_digest(&self, input: &mut &[u8]) -> Result<(), FrameError> {
        let count: u16 = read(input)?;
        let mut new_ids = HashSet::new();
        let mut known = self.known_nodes.lock();
        for _ in 0..count {
            let mut serialized_id = take_serialized_id(input)?;
            // The heartbeat, the last garbage-collected version and the maximum version.
            for field in ["a heartbeat", "a version", "a version"] {
                check_counter(read(input)?, field)?;
            }
            if !known.contains(serialized_id) {
                new_ids.insert(serialized_id);
                let id: ChitchatId = read(&mut serialized_id)?;
                check_node(&id)?;
                self.reject_newer_generation(&id)?;
            }
        }
        // Fast path: a digest usually lists only known nodes, which already fit.
        if new_ids.is_empty() {
            return Ok(());
        }
        let ids = known
            .iter()
            .map(AsRef::as_ref)
            .chain(new_ids.iter().copied());
        if digest_len(ids) > MAX_DIGEST_LEN {
            return Err(FrameError::TooManyNodes);
        }
        known.extend(new_ids.into_iter().map(Box::from));
        Ok(())
    }

    fn check_delta(&self, input: &mut &[u8]) -> Result<(), FrameError> {
        let decompressed = read_blocks(input)?;
        let mut input = decompressed.as_slice();
        // A delta lists each node followed by its values. The next two variables describe the node that was read last.
        // `latest_version` is `None` before the first node, and 0 before a node's first value.
        let mut latest_version: Option<u64> = None;
        let mut version_limit = MAX_COUNTER;
        while !input.is_empty() {
            match read::<u8>(&mut input)? {
                OP_NODE => {
                    let id: ChitchatId = read(&mut input)?;
                    version_limit = self.check_delta_node(&id)?;
                    let last_gc_version = check_counter(read(&mut input)?, "a version")?;
                    let _from_version = check_counter(read(&mut input)?, "a version")?;
                    reject_unpublished_version(last_gc_version, version_limit)?;
                    latest_version = Some(0);
                }
                OP_KEY_VALUE => {
                    let previous =
                        latest_version.ok_or_else(|| malformed("a value precedes its node"))?;
                    let version = check_value(&mut input, previous)?;
                    latest_version = Some(reject_unpublished_version(version, version_limit)?);
                }
                OP_SET_MAX_VERSION => {
                    let previous =
                        latest_version.ok_or_else(|| malformed("a version precedes its node"))?;
                    let version = check_counter(read(&mut input)?, "a version")?;
                    if version < previous {
                        return Err(FrameError::OutOfBounds {
                            what: "a maximum version",
                        });
                    }
                    latest_version = Some(reject_unpublished_version(version, version_limit)?);
                }
                _ => return Err(malformed("unknown operation")),
            }
        }
        Ok(())
    }

    /// Validates `id`, and returns the highest version that a peer may send for `id`. For the current generation of
    /// this node, that is the latest published version.
    fn check_delta_node(&self, id: &ChitchatId) -> Result<u64, FrameError> {
        check_node(id)?;
        self.reject_newer_generation(id)?;
        let is_local =
            *id.node_id == *self.local_id.as_str() && id.generation_id == self.local_generation;
        Ok(if is_local {
            self.local_version.load(Ordering::SeqCst)
        } else {
            MAX_COUNTER
        })
    }

    /// Fails if `id` is a newer generation of this node, and records that generation for [`Self::newer_generation`].
    fn reject_newer_generation(&self, id: &ChitchatId) -> Result<(), FrameError> {
        let generation = id.generation_id;
        if *id.node_id != *self.local_id.as_str() || generation <= self.local_generation {
            return Ok(());
        }
        self.newer_generation
            .fetch_max(generation, Ordering::SeqCst);
        Err(FrameError::NewerGeneration { generation })
    }
}

fn digest_len<'a>(serialized_ids: impl Iterator<Item = &'a [u8]>) -> usize {
    serialized_ids.map(|id| id.len() + COUNTERS_LEN).sum()
}

/// Fails with `ForgedLocalState` if `version` exceeds `limit`, which comes from [`FrameRules::check_delta_node`].
///
/// Only a version of the local node can fail. For other nodes, `limit` is [`MAX_COUNTER`], which `check_counter` has
/// already enforced.
fn reject_unpublished_version(version: u64, limit: u64) -> Result<u64, FrameError> {
    if version <= limit {
        Ok(version)
    } else {
        Err(FrameError::ForgedLocalState)
    }
}

/// Consumes a key-value operation and returns its version, which must exceed `previous`.
fn check_value(input: &mut &[u8], previous: u64) -> Result<u64, FrameError> {
    let key: String = read(input)?;
    let value: String = read(input)?;
    let version = check_counter(read(input)?, "a version")?;
    let status: u8 = read(input)?;
    if key.len() > MAX_KEY_LEN || value.len() > MAX_VALUE_LEN {
        return Err(FrameError::OutOfBounds { what: "a value" });
    }
    if version <= previous || status > MAX_VALUE_STATUS {
        return Err(FrameError::OutOfBounds {
            what: "a value's version",
        });
    }
    Ok(version)
}

fn check_node(id: &ChitchatId) -> Result<(), FrameError> {
    NodeId::new(&*id.node_id)?;
    if id.generation_id >= MAX_GENERATION {
        return Err(FrameError::OutOfBounds {
            what: "a generation",
        });
    }
    check_address(id.gossip_advertise_addr)
}

fn check_address(address: SocketAddr) -> Result<(), FrameError> {
    let is_usable =
        address.port() != 0 && !address.ip().is_unspecified() && !address.ip().is_multicast();
    if is_usable {
        Ok(())
    } else {
        Err(FrameError::OutOfBounds { what: "an address" })
    }
}

/// Fails if `counter` is close to overflowing. `field` is the counter's name in the error.
fn check_counter(counter: u64, field: &'static str) -> Result<u64, FrameError> {
    if counter < MAX_COUNTER {
        Ok(counter)
    } else {
        Err(FrameError::OutOfBounds { what: field })
    }
}

/// Consumes a `ChitchatId` (node name, generation and address) from a digest, and returns its serialized bytes.
fn take_serialized_id<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], FrameError> {
    let start = *input;
    let name_len = usize::from(read::<u16>(input)?);
    skip(input, name_len + GENERATION_LEN)?;
    let ip_len = match read::<u8>(input)? {
        FAMILY_IPV4 => 4,
        FAMILY_IPV6 => 16,
        _ => return Err(malformed("unknown address family")),
    };
    skip(input, ip_len + PORT_LEN)?;
    Ok(start.get(..start.len() - input.len()).unwrap_or_default())
}

fn skip(input: &mut &[u8], len: usize) -> Result<(), FrameError> {
    let remaining = input.get(len..).ok_or_else(|| malformed("truncated"))?;
    *input = remaining;
    Ok(())
}

fn read<T: Deserializable>(input: &mut &[u8]) -> Result<T, FrameError> {
    T::deserialize(input).map_err(malformed)
}

/// Consumes the blocks that make up a delta, and returns their decompressed content.
fn read_blocks(input: &mut &[u8]) -> Result<Vec<u8>, FrameError> {
    let mut decompressed = Vec::new();
    loop {
        let block_type = read::<u8>(input)?;
        if block_type == BLOCK_END {
            return Ok(decompressed);
        }
        let len = usize::from(read::<u16>(input)?);
        let (bytes, remaining) = input
            .split_at_checked(len)
            .ok_or_else(|| malformed("truncated block"))?;
        *input = remaining;
        match block_type {
            BLOCK_COMPRESSED => decompressed.extend(decompress(bytes).map_err(malformed)?),
            BLOCK_UNCOMPRESSED => decompressed.extend_from_slice(bytes),
            _ => return Err(malformed("unknown block type")),
        }
        if decompressed.len() > MAX_DECOMPRESSED_LEN {
            return Err(FrameError::OutOfBounds {
                what: "the decompressed length",
            });
        }
    }
}

fn decompress(bytes: &[u8]) -> io::Result<Vec<u8>> {
    zstd::bulk::decompress(bytes, MAX_BLOCK_LEN)
}

#[cfg(test)]
#[path = "frame_tests.rs"]
mod tests;
