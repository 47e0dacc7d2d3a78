//! The `global` and `defaults` sections of a spec.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::TimeSpan;

/// Process settings: HAProxy's `global` section. hafleet adds the Runtime API socket automatically.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Global {
    /// The maximum number of concurrent connections per process (`maxconn`). By default, HAProxy derives it from the open-file
    /// limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maxconn: Option<u32>,
    /// The number of threads (`nbthread`). Defaults to one per core.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threads: Option<u16>,
    /// The user to switch to after binding ports. By default, a process started as root switches to `haproxy` if possible. Set
    /// `root` to keep running as root.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The group to switch to after binding ports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// How long an old process may drain connections after a reload (`hard-stop-after`). Defaults to 10m; 0s means unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hard_stop_after: Option<TimeSpan>,
    /// The period over which an old process closes idle connections after a reload, to avoid a reconnection storm
    /// (`close-spread-time`). By default, they are all closed at the same time. Omitted for HAProxy versions before 2.6.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub close_spread_time: Option<TimeSpan>,
    /// Additional HAProxy directives for this section.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub raw: Vec<String>,
}

/// The proxy mode of a frontend or backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Layer 7: requests are parsed, so they can be routed and logged individually.
    #[default]
    Http,
    /// Layer 4: data is forwarded without inspection.
    Tcp,
}

impl Mode {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Tcp => "tcp",
        }
    }
}

/// Settings that frontends and backends inherit unless they override them: HAProxy's `defaults` section.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Defaults {
    /// Default timeouts. If omitted, `connect` is 5s, and `client` and `server` are 30s.
    pub timeouts: Timeouts,
    /// The maximum number of concurrent connections per frontend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maxconn: Option<u32>,
    /// Whether the `http` backends in `backends` use the `resilient` preset. Teams' parts, etcd services and
    /// `load_balancers` do not inherit it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub resilient: bool,
    /// Additional HAProxy directives for this section.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub raw: Vec<String>,
}

/// HAProxy's `timeout` settings. All are optional.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Timeouts {
    /// The timeout for connecting to a server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connect: Option<TimeSpan>,
    /// The client inactivity timeout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<TimeSpan>,
    /// The server inactivity timeout. If it is not set, requests for event streams get 10m.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<TimeSpan>,
    /// The timeout for receiving the complete request headers (`http-request`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_request: Option<TimeSpan>,
    /// The timeout for the next request on a keep-alive connection (`http-keep-alive`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_keep_alive: Option<TimeSpan>,
    /// The maximum time spent in the queue for a server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<TimeSpan>,
    /// The inactivity timeout for a TCP session or a WebSocket that is idle in both directions. Defaults to 1h, unless
    /// `client` or `server` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnel: Option<TimeSpan>,
    /// The timeout for a health check response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<TimeSpan>,
}

impl Timeouts {
    /// Returns the timeouts that are set, each with its HAProxy keyword.
    pub fn configured(&self) -> impl Iterator<Item = (&'static str, TimeSpan)> {
        [
            ("connect", self.connect),
            ("client", self.client),
            ("server", self.server),
            ("http-request", self.http_request),
            ("http-keep-alive", self.http_keep_alive),
            ("queue", self.queue),
            ("tunnel", self.tunnel),
            ("check", self.check),
        ]
        .into_iter()
        .filter_map(|(keyword, span)| span.map(|span| (keyword, span)))
    }
}
