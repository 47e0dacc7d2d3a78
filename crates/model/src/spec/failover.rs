//! The `failover` section of a spec.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The conditions under which DNS records, VIPs and Elastic IPs leave a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Failover {
    /// Whether a node is taken out of service if it lacks servers, a bind or a reachable client port that another node has.
    pub require_servers: bool,
}

impl Default for Failover {
    fn default() -> Self {
        Self {
            require_servers: true,
        }
    }
}

impl Failover {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
