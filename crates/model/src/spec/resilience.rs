//! Settings that limit the harm of a failing server: retries, ejection and fail-open, and the `resilient` preset.

use std::borrow::Cow;

use hafleet_haproxy_text::plain_words;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Backend, Mode, Spec, TimeSpan};

// The design notes give the measurements behind these values.
const PRESET_CONNECT_TIMEOUT: TimeSpan = TimeSpan::from_secs(1);
/// HAProxy's queue timeout defaults to the connect timeout, which is 5 s without the preset.
const PRESET_QUEUE_TIMEOUT: TimeSpan = TimeSpan::from_secs(5);
const PRESET_EJECT_AFTER: u16 = 3;
/// A reset or status 500 is often the request's fault, so a retry would crash or load another server.
const PRESET_RETRY_ON: [RetryOn; 4] = [
    RetryOn::Connect,
    RetryOn::Status(502),
    RetryOn::Status(503),
    RetryOn::Status(504),
];
const PRESET_RETRY_BUDGET: u8 = 5;

/// Retries of failed requests on another server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Retries {
    /// The maximum number of retries per request. 0 disables retries.
    pub count: u8,
    /// The failures that cause a retry. Defaults to all of them, or to `connect` in `tcp` mode. Only `connect` applies
    /// to methods other than GET, HEAD and OPTIONS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on: Option<Vec<RetryOn>>,
    /// The percentage of the backend's requests that may fail before retries are suspended. 100 means no limit. Failed
    /// connections are always retried.
    pub budget: u8,
}

impl Retries {
    pub const UNLIMITED_BUDGET: u8 = 100;
}

impl Default for Retries {
    fn default() -> Self {
        Self {
            count: 3,
            on: None,
            budget: 20,
        }
    }
}

/// A failure that causes a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub enum RetryOn {
    /// The connection was refused or timed out, so the server has not received the request.
    Connect,
    /// The server closed the connection without a valid response.
    Reset,
    Status(u16),
}

impl RetryOn {
    pub const ALL: [Self; 6] = [
        Self::Connect,
        Self::Reset,
        Self::Status(500),
        Self::Status(502),
        Self::Status(503),
        Self::Status(504),
    ];
}

impl From<RetryOn> for Value {
    fn from(failure: RetryOn) -> Self {
        match failure {
            RetryOn::Connect => "connect".into(),
            RetryOn::Reset => "reset".into(),
            RetryOn::Status(status) => status.into(),
        }
    }
}

impl TryFrom<Value> for RetryOn {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        let mut failures = Self::ALL.into_iter();
        let failure = failures.find(|failure| Value::from(*failure) == value);
        failure.ok_or_else(|| {
            format!("{value} cannot be retried: use connect, reset, 500, 502, 503 or 504")
        })
    }
}

impl JsonSchema for RetryOn {
    fn schema_name() -> Cow<'static, str> {
        "RetryOn".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "A failed connection, a connection that closes without a valid response, or a status code.",
            "enum": Self::ALL,
        })
    }
}

/// The settings of a backend after the `resilient` preset is resolved. See [`Spec::resilience`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resilience {
    /// `None` leaves the timeout to `defaults` and `raw` lines.
    pub connect_timeout: Option<TimeSpan>,
    /// `None` leaves the timeout to `defaults`, `raw` lines and the connect timeout.
    pub queue_timeout: Option<TimeSpan>,
    /// `None` leaves retries to HAProxy's defaults and `raw` lines.
    pub retries: Option<RetryPolicy>,
    /// The least number of failures before an ejection, or `None` without ejection.
    pub eject_after: Option<u16>,
    pub fail_open: bool,
    /// Whether a cookie, a stick table or hashing ties clients to their servers.
    pub is_sticky: bool,
}

impl Resilience {
    /// Returns whether the agent may override the health of the backend's servers.
    pub fn needs_agent(&self) -> bool {
        self.eject_after.is_some() || self.fail_open
    }
}

/// [`Retries`] with all defaults resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryPolicy {
    /// `None` if a `raw` line sets the count.
    pub count: Option<u8>,
    pub on: Vec<RetryOn>,
    /// `None` if retries are unlimited, or limited to failed connections.
    pub budget: Option<u8>,
    /// Whether every retry selects another server, even with hashing or sticky sessions.
    pub redispatch: bool,
}

impl RetryPolicy {
    fn new(retries: &Retries, mode: Mode) -> Self {
        let on = match (&retries.on, mode) {
            (Some(on), _) if retries.count > 0 => on.clone(),
            (None, Mode::Http) if retries.count > 0 => RetryOn::ALL.to_vec(),
            _ => vec![RetryOn::Connect],
        };
        let mut policy = Self {
            count: Some(retries.count),
            on,
            budget: None,
            redispatch: true,
        };
        if policy.repeats_requests() && retries.budget < Retries::UNLIMITED_BUDGET {
            policy.budget = Some(retries.budget);
        }
        policy
    }

    /// Returns whether a request that a server has received may be sent again.
    pub fn repeats_requests(&self) -> bool {
        self.on.iter().any(|failure| *failure != RetryOn::Connect)
    }
}

/// The words of the `raw` lines that apply to a backend: those of `defaults`, and its own.
pub(super) struct RawLines<'a>(Vec<Vec<&'a str>>);

impl<'a> RawLines<'a> {
    pub(super) fn new(spec: &'a Spec, backend: &'a Backend) -> Self {
        let texts = spec.defaults.raw.iter().chain(&backend.raw);
        Self(
            texts
                .flat_map(|text| text.lines())
                .map(plain_words)
                .collect(),
        )
    }

    fn has(&self, prefix: &[&str]) -> bool {
        self.0.iter().any(|words| words.starts_with(prefix))
    }

    /// Returns the first of `options` that a `default-server` line sets.
    fn server_option(&self, options: &[&str]) -> Option<&'a str> {
        let lines = self.0.iter();
        let lines = lines.filter(|words| words.first() == Some(&"default-server"));
        lines.flatten().copied().find(|word| options.contains(word))
    }

    /// Returns a keyword that defines or selects servers, or takes them out of service. The agent then does not know
    /// which servers have the traffic, or may have it.
    pub(super) fn server_conflict(&self) -> Option<&'a str> {
        let directive = self.0.iter().find_map(|words| match words[..] {
            [
                keyword @ ("server" | "server-template" | "use-server" | "force-persist"),
                ..,
            ]
            | ["http-check", keyword @ "disable-on-404", ..] => Some(keyword),
            _ => None,
        });
        directive.or_else(|| self.server_option(&["agent-check", "disabled", "track"]))
    }

    fn enables_tls(&self) -> bool {
        self.0.iter().any(|words| {
            matches!(
                words[..],
                ["default-server" | "server" | "server-template", ..]
            ) && words.contains(&"ssl")
        })
    }

    pub(super) fn closes_sessions(&self) -> bool {
        self.server_option(&["on-marked-down"]).is_some()
    }
}

impl Spec {
    /// Returns the effective settings of `backend`. Explicit fields and `raw` lines win over the `resilient` preset.
    pub fn resilience(&self, backend: &Backend) -> Resilience {
        let (retries, raw) = (backend.retries.as_ref(), RawLines::new(self, backend));
        let mut settings = Resilience {
            connect_timeout: backend.timeouts.connect,
            queue_timeout: backend.timeouts.queue,
            retries: retries.map(|retries| RetryPolicy::new(retries, backend.mode)),
            eject_after: backend.eject_after.filter(|errors| *errors > 0),
            fail_open: backend.fail_open == Some(true),
            is_sticky: backend.cookie.is_some()
                || backend.uses_hashing()
                || raw.has(&["cookie"])
                || raw.has(&["stick"]),
        };
        // Backends that come from parts, services and load balancers always set `resilient` themselves.
        let inherits_preset = self.defaults.resilient && backend.mode == Mode::Http;
        if backend.resilient.unwrap_or(inherits_preset) {
            self.apply_preset(backend, &raw, &mut settings);
        }
        settings
    }

    fn apply_preset(&self, backend: &Backend, raw: &RawLines<'_>, settings: &mut Resilience) {
        let (own, defaults) = (&backend.timeouts, &self.defaults.timeouts);
        let has_connect_timeout =
            own.connect.or(defaults.connect).is_some() || raw.has(&["timeout", "connect"]);
        // The timeout includes the TLS handshake, so a busy server would have to repeat that work for each retry.
        let uses_tls = backend.discovered.tls.is_some()
            || backend.servers.iter().any(|server| server.tls.is_some())
            || raw.enables_tls();
        if !has_connect_timeout && !uses_tls {
            settings.connect_timeout = Some(PRESET_CONNECT_TIMEOUT);
            if own.queue.or(defaults.queue).is_none() && !raw.has(&["timeout", "queue"]) {
                settings.queue_timeout = Some(PRESET_QUEUE_TIMEOUT);
            }
        }
        // Another server would not have the client's session.
        if settings.retries.is_none() && !settings.is_sticky && !raw.has(&["retry-on"]) {
            let retries = Retries {
                on: (backend.mode == Mode::Http).then(|| PRESET_RETRY_ON.to_vec()),
                budget: PRESET_RETRY_BUDGET,
                ..Retries::default()
            };
            settings.retries = Some(RetryPolicy {
                count: (!raw.has(&["retries"])).then_some(retries.count),
                redispatch: false,
                ..RetryPolicy::new(&retries, backend.mode)
            });
        }
        // Here a failed check may mean that the server must not be used, as with a database's standby.
        let may_have_standby = backend.mode == Mode::Tcp || backend.expected_up.is_some();
        if backend.health_check.is_none() || may_have_standby || raw.server_conflict().is_some() {
            return;
        }
        settings.fail_open = backend.fail_open.unwrap_or(true);
        let ejection_options = ["observe", "error-limit", "on-error"];
        let has_queue = backend.discovered.maxconn.is_some()
            || backend
                .servers
                .iter()
                .any(|server| server.maxconn.is_some())
            || raw.server_option(&["maxconn"]).is_some();
        // With hashing, servers get different requests, so their failures are not comparable.
        let can_eject = !backend.uses_hashing()
            // The other servers' queues would have to take the ejected server's requests.
            && !has_queue
            && !backend.close_when_down
            && !raw.closes_sessions()
            && raw.server_option(&ejection_options).is_none()
            // If the remaining servers fell, clients would briefly get the backup, which may be a sorry page.
            && !backend.has_explicit_backup();
        if backend.eject_after.is_none() && can_eject {
            settings.eject_after = Some(PRESET_EJECT_AFTER);
        }
    }
}

#[cfg(test)]
#[path = "resilience_tests.rs"]
mod tests;
