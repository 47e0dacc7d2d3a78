//! The definition of a node that *can serve* clients. DNS, floating IPs, drains and `/ready?servers` all use it.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{ApplyState, DataPlaneHealth, NodeCondition, NodeReport};
use crate::document::DocumentKind;

/// The result of a node's comparison of its servers with those of its peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum ServerReach {
    /// The agent has just started. It may not have the current servers, or their first health checks.
    Pending,
    /// A peer does better, but not yet for long, or a restarted HAProxy has not been compared yet.
    Suspect,
    /// The node lacks servers, a bind or a reachable client port that a peer has. It may have recovered a short time
    /// ago.
    Lacking { reason: String },
    /// No peer does better. This also stands for agents that do not compare, and for results of later versions.
    #[default]
    #[serde(other)]
    Adequate,
}

/// The reason why a node cannot serve clients, or is not known to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServingFault<'r> {
    Witness,
    NoSpec,
    HaproxyDown,
    /// The machine has lost the address that clients connect to.
    AddressLost,
    /// The node lacks servers, binds or reachable ports that a peer has. The text gives the details.
    Lacking(&'r str),
    /// The agent has just started, and has not checked HAProxy yet.
    HaproxyUnchecked,
    /// The agent has just started, and has not compared its servers yet.
    ServersUnchecked,
    /// The node may be about to lack servers or binds.
    Suspect,
    /// The node served when its agent last checked, but the agent [lacks descriptors](NodeReport::lacks_descriptors).
    LacksDescriptors,
}

impl ServingFault<'_> {
    /// Returns whether the node is known to fail clients. Otherwise it keeps its clients, but gets no more.
    pub fn is_certain(self) -> bool {
        !matches!(
            self,
            Self::HaproxyUnchecked
                | Self::ServersUnchecked
                | Self::Suspect
                | Self::LacksDescriptors
        )
    }
}

impl fmt::Display for ServingFault<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Witness => "a witness runs no HAProxy",
            Self::NoSpec => "no spec applied yet",
            Self::HaproxyDown => "HAProxy is not serving",
            Self::AddressLost => "the machine has lost its address",
            Self::Lacking(reason) => reason,
            Self::HaproxyUnchecked => "the agent has not checked HAProxy yet",
            Self::ServersUnchecked => "the agent has not checked the servers yet",
            Self::Suspect => "other nodes may be doing better; a comparison is under way",
            Self::LacksDescriptors => {
                "the agent lacks file descriptors, so it cannot check HAProxy"
            }
        })
    }
}

impl NodeReport {
    /// Returns why the node cannot serve clients, or `None` if it can. A drain does not affect the result.
    ///
    /// The report of a node that is not live says nothing about its HAProxy.
    pub fn serving_fault(&self) -> Option<ServingFault<'_>> {
        // A restarted agent has applied nothing yet, although its HAProxy may be serving. A stored spec, or a local
        // configuration that replaces the spec, therefore counts too.
        let has_spec = self.apply != ApplyState::Waiting
            || self.stored_revisions.contains_key(&DocumentKind::Spec)
            || self.local_config.is_some();
        let has_address = !self.conditions.contains_key(&NodeCondition::AddressLost);
        match (self.data_plane.health, &self.server_reach) {
            _ if self.is_witness => Some(ServingFault::Witness),
            _ if !has_spec => Some(ServingFault::NoSpec),
            (DataPlaneHealth::Down, _) => Some(ServingFault::HaproxyDown),
            _ if !has_address => Some(ServingFault::AddressLost),
            (DataPlaneHealth::Idle, _) => Some(ServingFault::HaproxyUnchecked),
            (_, ServerReach::Lacking { reason }) => Some(ServingFault::Lacking(reason)),
            (_, ServerReach::Pending) => Some(ServingFault::ServersUnchecked),
            (_, ServerReach::Suspect) => Some(ServingFault::Suspect),
            (_, ServerReach::Adequate) => self
                .lacks_descriptors()
                .then_some(ServingFault::LacksDescriptors),
        }
    }

    /// Returns whether the agent cannot observe or change its node, although it still gossips. The rest of the report is
    /// then no evidence that anything works.
    pub fn lacks_descriptors(&self) -> bool {
        self.conditions
            .contains_key(&NodeCondition::DescriptorsExhausted)
    }

    /// Returns whether the node is [known](ServingFault::is_certain) to fail clients.
    pub fn cannot_serve(&self) -> bool {
        self.serving_fault().is_some_and(ServingFault::is_certain)
    }
}
