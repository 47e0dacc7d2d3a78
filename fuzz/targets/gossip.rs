//! Fuzzes the validation of gossip frames. A frame that passes must be safe input for chitchat, the gossip library.
//!
//! If the input is UTF-8, it is also parsed as one node's gossiped *facts*. The first line is the node ID, and each
//! further line is a `key=value` pair.

#![no_main]

use hafleet_model::{FleetName, NodeId};
use libfuzzer_sys::fuzz_target;

// The validators are private to their crate, so their source files are included here.
#[path = "../../crates/cluster/src/facts.rs"]
#[allow(dead_code)]
mod facts;
#[path = "../../crates/cluster/src/gossip/frame.rs"]
#[allow(dead_code)]
mod frame;
#[path = "../../crates/cluster/src/limits.rs"]
#[allow(dead_code)]
mod limits;

const LOCAL_GENERATION: u64 = 7;
const PEER_GENERATION: u64 = 1;

fuzz_target!(|bytes: &[u8]| {
    let fleet = FleetName::new("shop").expect("invalid fleet name");
    let local_id = NodeId::new("lb1").expect("invalid node ID");
    let rules = frame::FrameRules::new(fleet, local_id, LOCAL_GENERATION);
    let _ = rules.check(bytes);
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let mut lines = text.lines();
    let id = lines.next().unwrap_or_default();
    let values = lines.filter_map(|line| line.split_once('='));
    let address = ([127, 0, 0, 1], 1).into();
    if let Ok(parsed) = facts::from_gossip(id, PEER_GENERATION, address, values) {
        let encoded = facts::to_gossip(&parsed);
        for (key, value) in &encoded {
            assert!(value.len() <= facts::MAX_VALUE_LEN, "{key} is too long");
        }
        let values = encoded
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()));
        let reparsed = facts::from_gossip(id, PEER_GENERATION, address, values);
        assert!(
            reparsed.is_ok(),
            "re-encoded facts were rejected: {reparsed:?}"
        );
    }
});
