//! The section `limits`: how much anybody may ask of the agent's port.

use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use hafleet_identity::ConnectionLimits;
use hafleet_model::spec::TimeSpan;
use serde::Deserialize;

/// With fewer calls at once two agents could not gossip and hand over documents at the same time.
const MIN_STREAMS: u32 = 8;

/// How much of the agent's port anybody may have, and ask; what is absent is as usual.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsConfig {
    handshakes: Option<NonZeroUsize>,
    handshakes_per_address: Option<NonZeroUsize>,
    handshakes_per_second: Option<NonZeroU32>,
    connections: Option<NonZeroUsize>,
    connections_per_address: Option<NonZeroUsize>,
    connections_per_identity: Option<NonZeroUsize>,
    streams_per_connection: Option<NonZeroU32>,
    requests_per_second: Option<NonZeroU32>,
    message_deadline: Option<TimeSpan>,
}

/// What may be asked over connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestLimits {
    /// Calls at once on one connection.
    pub streams_per_connection: u32,
    /// Calls a second by one person, twice as many in a burst; a node may make twenty times as many.
    pub requests_per_second: NonZeroU32,
    /// How long the message of a call may take to arrive.
    pub message_deadline: Duration,
    /// How many bytes of messages that are not answered yet one person or node may have sent, over all its connections.
    pub message_bytes: usize,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            streams_per_connection: 128,
            requests_per_second: const { NonZeroU32::new(500).unwrap() },
            message_deadline: Duration::from_secs(30),
            message_bytes: 256 * 1024 * 1024,
        }
    }
}

impl LimitsConfig {
    /// Those of connections and handshakes.
    pub fn connections(&self) -> ConnectionLimits {
        let usual = ConnectionLimits::default();
        let or = |given: Option<NonZeroUsize>, usual| given.map_or(usual, NonZeroUsize::get);
        ConnectionLimits {
            handshakes: or(self.handshakes, usual.handshakes),
            handshakes_per_address: or(self.handshakes_per_address, usual.handshakes_per_address),
            handshakes_per_second: self
                .handshakes_per_second
                .unwrap_or(usual.handshakes_per_second),
            connections: or(self.connections, usual.connections),
            connections_per_address: or(
                self.connections_per_address,
                usual.connections_per_address,
            ),
            connections_per_identity: or(
                self.connections_per_identity,
                usual.connections_per_identity,
            ),
        }
    }

    /// Those of calls.
    pub fn requests(&self) -> RequestLimits {
        let usual = RequestLimits::default();
        let streams = self.streams_per_connection.map(NonZeroU32::get);
        let deadline = self.message_deadline.map(TimeSpan::duration);
        RequestLimits {
            streams_per_connection: streams.unwrap_or(usual.streams_per_connection),
            requests_per_second: self
                .requests_per_second
                .unwrap_or(usual.requests_per_second),
            message_deadline: deadline.unwrap_or(usual.message_deadline),
            ..usual
        }
    }

    pub(super) fn check(&self, faults: &mut Vec<String>) {
        let streams = self.requests().streams_per_connection;
        if streams < MIN_STREAMS {
            faults.push(format!(
                "limits.streams_per_connection: {streams} is too few for traffic between agents; \
                 use {MIN_STREAMS} or more"
            ));
        }
    }
}
