//! Validates a `TrafficFilter`, and matches requests against it.
//!
//! The filter selects the requests that `hafleet tail` and `hafleet top` show. A request must meet every condition, and
//! an empty field matches all requests.

use std::ops::RangeInclusive;
use std::time::Duration;

use hafleet_model::spec::{Network, canonical_name};

use crate::call::optional;
use crate::{Failure, v1};

/// The maximum number of status codes and classes, which bounds the work per request.
const MAX_STATUSES: usize = 32;

/// A validated [`v1::TrafficFilter`].
#[derive(Debug, Clone)]
pub struct Filter {
    /// The unparsed filter. The other fields hold those of its conditions that need parsing.
    fields: v1::TrafficFilter,
    host: String,
    client: Option<Network>,
    statuses: Vec<RangeInclusive<u32>>,
    min_duration: Duration,
}

impl Filter {
    /// # Errors
    /// Returns [`Failure::InvalidArgument`] for a field that is malformed or could never match.
    pub fn parse(fields: Option<&v1::TrafficFilter>) -> Result<Self, Failure> {
        let fields = fields.cloned().unwrap_or_default();
        let host = &fields.host;
        let path = &fields.path_prefix;
        if host.contains('/') || host.strip_prefix("*.").unwrap_or(host).contains('*') {
            let problem = format!("{host:?} is not a host; use shop.example.com or *.example.com");
            return Err(invalid("host", problem));
        }
        if !path.is_empty() && (!path.starts_with('/') || path.contains('?')) {
            let problem = format!("{path:?} must start with / and have no query string");
            return Err(invalid("path_prefix", problem));
        }
        if fields.statuses.len() > MAX_STATUSES {
            let problem = format!("at most {MAX_STATUSES} are allowed; use classes such as 5xx");
            return Err(invalid("statuses", problem));
        }
        let statuses = fields.statuses.iter().map(|text| parse_status(text));
        let min_duration = fields.min_duration.unwrap_or_default();
        let min_duration = (min_duration.try_into())
            .map_err(|_| invalid("min_duration", "must not be negative".to_owned()))?;
        Ok(Self {
            host: host_name(host),
            client: optional("client", &fields.client)?,
            statuses: statuses.collect::<Result<_, _>>()?,
            min_duration,
            fields,
        })
    }

    pub fn matches(&self, request: &v1::CapturedRequest) -> bool {
        let fields = &self.fields;
        let has_status = |range: &RangeInclusive<u32>| range.contains(&request.status);
        let has_client = |network: Network| {
            (request.client.parse()).is_ok_and(|address| network.contains(address))
        };
        request.duration_ms >= self.min_duration.as_secs_f64() * 1e3
            && request.path.starts_with(&fields.path_prefix)
            && (fields.backend.is_empty() || fields.backend == request.backend)
            && (self.statuses.is_empty() || self.statuses.iter().any(has_status))
            && self.client.is_none_or(has_client)
            && self.matches_server(request)
            && self.matches_host(&request.host)
    }

    /// Returns whether a request with a 5xx status can match.
    pub fn admits_failures(&self) -> bool {
        let is_5xx = |range: &RangeInclusive<u32>| range.start() / 100 == 5;
        self.statuses.is_empty() || self.statuses.iter().any(is_5xx)
    }

    /// Checks the `server` condition, which is either `BACKEND/SERVER`, or `SERVER` to match in any backend.
    fn matches_server(&self, request: &v1::CapturedRequest) -> bool {
        let server = &self.fields.server;
        match server.split_once('/') {
            Some((backend, server)) => backend == request.backend && server == request.server,
            None => server.is_empty() || *server == request.server,
        }
    }

    fn matches_host(&self, header: &str) -> bool {
        match self.host.strip_prefix('*') {
            Some(suffix) => host_name(header).ends_with(suffix),
            None => self.host.is_empty() || host_name(header) == self.host,
        }
    }

    /// Lists the conditions as `name=value`, for the audit log.
    pub fn conditions(&self) -> Vec<String> {
        let fields = &self.fields;
        let min_duration = (fields.min_duration).map(|_| format!("{:?}", self.min_duration));
        let conditions = [
            ("client", &fields.client),
            ("backend", &fields.backend),
            ("server", &fields.server),
            ("status", &fields.statuses.join(",")),
            ("slower", &min_duration.unwrap_or_default()),
            ("host", &fields.host),
            ("path", &fields.path_prefix),
        ];
        let used = conditions.iter().filter(|(_, value)| !value.is_empty());
        used.map(|(name, value)| format!("{name}={value}"))
            .collect()
    }
}

/// Returns the host of a Host header in canonical form, without the port.
pub fn host_name(header: &str) -> String {
    let host = match header.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => header,
    };
    canonical_name(host)
}

/// Parses a status code such as `404`, or a class such as `5xx`.
fn parse_status(text: &str) -> Result<RangeInclusive<u32>, Failure> {
    let range = match text.to_ascii_lowercase().strip_suffix("xx") {
        Some(class) => (class.parse::<u8>().map(u32::from)).map(|n| n * 100..=n * 100 + 99),
        None => text.parse().map(|code| code..=code),
    };
    let range = (range.ok()).filter(|range| (100..1000).contains(range.start()));
    range.ok_or_else(|| {
        let problem =
            format!("{text:?} is not a status; use a code such as 404, or a class such as 5xx");
        invalid("statuses", problem)
    })
}

fn invalid(field: &'static str, problem: String) -> Failure {
    Failure::InvalidArgument { field, problem }
}
