//! The part of a node's report that concerns *client ports*: the TCP ports on which HAProxy accepts clients.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::name::NodeId;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientPorts {
    /// The ports that peers should probe at this node's data address.
    pub listening: BTreeSet<u16>,
    /// The ports among `listening` that peers can no longer reach, although they reach them on another node.
    pub unreachable: BTreeSet<u16>,
    /// For each port of a peer that has been reachable, whether this node still reaches it.
    pub probes: BTreeMap<NodeId, BTreeMap<u16, bool>>,
}

impl ClientPorts {
    /// The maximum length of `listening`.
    pub const MAX_PORTS: usize = 8;
}
