//! Forges gossip about other nodes. This simulates a compromised node that has a valid certificate.

use chitchat::{ChitchatId, Serializable};

use crate::protobuf::bytes_field;

/// The header of a SYN-ACK message: chitchat's magic number, protocol version and message type. A SYN-ACK lists nodes
/// and their key-value pairs.
const SYN_ACK: [u8; 4] = [0x53, 0xb0, 0, 1];
/// The number of heartbeats to send. The failure detector needs more than one heartbeat to consider a node alive.
const HEARTBEATS: u64 = 3;

// Tags in a *delta*, the part of a message that carries key-value pairs.
const SELECT_NODE: u8 = 0;
const SET_KEY: u8 = 1;
const KEY_NOT_DELETED: u8 = 0;
const UNCOMPRESSED_BLOCK: u8 = 2;
const END_OF_BLOCKS: u8 = 0;

/// A gossip message with false state for one generation of a node, in the wire format of the `chitchat` gossip library.
#[derive(Debug, Clone)]
pub struct ForgedGossip {
    subject: ChitchatId,
    entries: Vec<Entry>,
}

#[derive(Debug, Clone)]
struct Entry {
    key: String,
    value: String,
    version: u64,
}

impl ForgedGossip {
    /// Creates an empty message about one generation of the node `id`. `address` is that node's gossip address.
    ///
    /// # Panics
    /// Panics if `address` is not `IP:PORT`.
    pub fn about(id: &str, generation: u64, address: &str) -> Self {
        let address = address.parse().expect("address should be IP:PORT");
        Self {
            subject: ChitchatId::new(id, generation, address),
            entries: Vec::new(),
        }
    }

    /// Adds a key-value pair. `version` must be higher than that of earlier entries.
    pub fn with_entry(mut self, key: &str, value: &str, version: u64) -> Self {
        self.entries.push(Entry {
            key: key.to_owned(),
            value: value.to_owned(),
            version,
        });
        self
    }

    /// Encodes the frames of a `Peer.Gossip` call from the node whose gossip address is `sender`.
    pub fn frames(&self, sender: &str) -> Vec<Vec<u8>> {
        // The field numbers are from peer.proto: `Frame.opening` = 1, `Opening.address` = 1 and `Frame.gossip` = 2.
        let opening = bytes_field(1, &bytes_field(1, sender.as_bytes()));
        let messages = (1..=HEARTBEATS).map(|heartbeat| bytes_field(2, &self.message(heartbeat)));
        [opening].into_iter().chain(messages).collect()
    }

    fn message(&self, heartbeat: u64) -> Vec<u8> {
        let mut message = SYN_ACK.to_vec();
        // The digest: one node, with its heartbeat, last garbage-collected version and highest version.
        1_u16.serialize(&mut message);
        self.subject.serialize(&mut message);
        for counter in [heartbeat, 0, 0] {
            counter.serialize(&mut message);
        }
        message.extend(self.delta());
        message
    }

    fn delta(&self) -> Vec<u8> {
        let mut delta = vec![SELECT_NODE];
        self.subject.serialize(&mut delta);
        // The last garbage-collected version and the starting version are both zero.
        0_u64.serialize(&mut delta);
        0_u64.serialize(&mut delta);
        for Entry {
            key,
            value,
            version,
        } in &self.entries
        {
            delta.push(SET_KEY);
            key.serialize(&mut delta);
            value.serialize(&mut delta);
            version.serialize(&mut delta);
            delta.push(KEY_NOT_DELETED);
        }
        let mut stream = vec![UNCOMPRESSED_BLOCK];
        let len = u16::try_from(delta.len()).expect("delta length should fit in u16");
        len.serialize(&mut stream);
        stream.extend(delta);
        stream.push(END_OF_BLOCKS);
        stream
    }
}
