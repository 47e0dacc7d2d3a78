//! Encodes an *update*: a frame that carries only this node's recent changes.
//!
//! A gossip exchange starts with two digests, which list every node. An update is the last message of an exchange (an
//! `Ack`) on its own, so its size does not depend on the fleet. Chitchat cannot produce one, but accepts it. It ignores
//! an update if it does not know the node, or lacks an earlier change. The next exchange then delivers everything.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use chitchat::{NodeState, Serializable as _};

use super::frame::{BLOCK_END, BLOCK_UNCOMPRESSED, MESSAGE_ACK, OP_KEY_VALUE, OP_NODE};
use crate::limits::MAX_FRAME_LEN;

const MAGIC_NUMBER: u16 = 45_139;
const PROTOCOL_VERSION: u8 = 0;
const STATUS_SET: u8 = 0;
/// Exchanges deliver a change to every connected node within this time. Until then, each update repeats the change,
/// because the receiver may have missed the earlier updates.
const REPEAT_PERIOD: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct UpdateEncoder {
    /// The time and the highest version of each update of the last [`REPEAT_PERIOD`], oldest first.
    recent: VecDeque<(Instant, u64)>,
    /// The version that every peer is assumed to have.
    delivered_version: u64,
}

impl UpdateEncoder {
    /// Returns the update for `state`, which is this node's. Returns `None` if the changes do not fit in one frame.
    pub(crate) fn encode(&mut self, state: &NodeState, now: Instant) -> Option<Bytes> {
        let is_old = |(at, _): &mut (Instant, u64)| now.duration_since(*at) > REPEAT_PERIOD;
        while let Some((_, version)) = self.recent.pop_front_if(is_old) {
            self.delivered_version = version;
        }
        self.recent.push_back((now, state.max_version()));

        let mut changes: Vec<_> = state.key_values_including_deleted().collect();
        changes.retain(|(_, value)| value.version > self.delivered_version);
        changes.sort_by_key(|(_, value)| value.version);
        let mut block = vec![OP_NODE];
        state.chitchat_id().serialize(&mut block);
        state.last_gc_version().serialize(&mut block);
        self.delivered_version.serialize(&mut block);
        for (key, value) in changes {
            block.push(OP_KEY_VALUE);
            key.serialize(&mut block);
            value.value.serialize(&mut block);
            value.version.serialize(&mut block);
            block.push(STATUS_SET);
        }

        let mut frame = MAGIC_NUMBER.to_le_bytes().to_vec();
        frame.extend([PROTOCOL_VERSION, MESSAGE_ACK, BLOCK_UNCOMPRESSED]);
        u16::try_from(block.len()).ok()?.serialize(&mut frame);
        frame.extend(block);
        frame.push(BLOCK_END);
        (frame.len() <= MAX_FRAME_LEN).then(|| frame.into())
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::{FleetName, NodeId};

    use super::*;
    use crate::gossip::FrameRules;

    #[test]
    fn update_is_valid_and_repeats_only_recent_changes() {
        let receiver = FrameRules::new(
            FleetName::new("shop").unwrap(),
            NodeId::new("me").unwrap(),
            1,
        );
        let (mut encoder, mut state) = (UpdateEncoder::default(), NodeState::for_test());
        let start = Instant::now();
        let mut sent_after = |key: &str, seconds| {
            state.set(key, "value");
            let frame = encoder.encode(&state, start + Duration::from_secs(seconds));
            let message = format!("{:?}", receiver.check(&frame.unwrap()).unwrap());
            ["zulu", "alfa", "echo"].map(|key| message.contains(key))
        };
        assert_eq!(sent_after("zulu", 0), [true, false, false]);
        assert_eq!(sent_after("alfa", 20), [true, true, false]);
        assert_eq!(sent_after("echo", 40), [false, true, true]);
    }
}
