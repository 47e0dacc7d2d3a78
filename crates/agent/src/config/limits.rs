//! The `[limits]` section: connection and request limits for the agent's port.

use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use hafleet_identity::ConnectionLimits;
use hafleet_model::spec::TimeSpan;
use serde::Deserialize;

/// The minimum for `streams_per_connection`. With fewer streams, two agents could not gossip and replicate at once.
const MIN_STREAMS: u32 = 8;

/// The configured limits. An unset limit uses its default.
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

/// The limits on RPCs over established connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestLimits {
    /// The maximum number of concurrent RPCs per connection.
    pub streams_per_connection: u32,
    /// The request rate limit per user. Bursts of twice as many requests are allowed. Nodes get 20 times this rate.
    pub requests_per_second: NonZeroU32,
    /// The time limit for receiving a request body.
    pub message_deadline: Duration,
    /// The maximum total size of one caller's in-flight requests, across all its connections.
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
    pub fn connections(&self) -> ConnectionLimits {
        let default = ConnectionLimits::default();
        let or_default = |configured: Option<NonZeroUsize>, default| {
            configured.map_or(default, NonZeroUsize::get)
        };
        ConnectionLimits {
            handshakes: or_default(self.handshakes, default.handshakes),
            handshakes_per_address: or_default(
                self.handshakes_per_address,
                default.handshakes_per_address,
            ),
            handshakes_per_second: self
                .handshakes_per_second
                .unwrap_or(default.handshakes_per_second),
            connections: or_default(self.connections, default.connections),
            connections_per_address: or_default(
                self.connections_per_address,
                default.connections_per_address,
            ),
            connections_per_identity: or_default(
                self.connections_per_identity,
                default.connections_per_identity,
            ),
        }
    }

    pub fn requests(&self) -> RequestLimits {
        let default = RequestLimits::default();
        let streams = self.streams_per_connection.map(NonZeroU32::get);
        let deadline = self.message_deadline.map(TimeSpan::duration);
        RequestLimits {
            streams_per_connection: streams.unwrap_or(default.streams_per_connection),
            requests_per_second: self
                .requests_per_second
                .unwrap_or(default.requests_per_second),
            message_deadline: deadline.unwrap_or(default.message_deadline),
            ..default
        }
    }

    pub(super) fn check(&self, errors: &mut Vec<String>) {
        let streams = self.requests().streams_per_connection;
        if streams < MIN_STREAMS {
            errors.push(format!(
                "limits.streams_per_connection: {streams} is too few for traffic between agents; \
                 use {MIN_STREAMS} or more"
            ));
        }
    }
}
