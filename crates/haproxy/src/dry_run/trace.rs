//! The traced route of a request, and its comparison with a routing test.

use std::fmt;

use hafleet_haproxy_config::dry_run::DryRunDifference;
use hafleet_model::spec::{Diagnostic, RouteTest};
use http::HeaderMap;
use http::header::LOCATION;

/// The spec path of a verbatim configuration, whose rules are identified by their own line numbers.
pub(super) const HAPROXY_CFG_PATH: &str = "haproxy_cfg";

/// The route that a request takes through HAProxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteTrace {
    pub frontend: String,
    /// The selected backend, or `None` if HAProxy responds before it selects one.
    pub backend: Option<String>,
    pub outcome: RouteOutcome,
    /// The rules that decided the route, in order. A `Diagnostic` here is not an error: it holds the rule's spec path,
    /// and its message is the rule's text if the path alone is ambiguous.
    pub rules: Vec<Diagnostic>,
    /// Rules on this route that behave differently in a dry run than in production.
    pub differences: Vec<(Diagnostic, DryRunDifference)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouteOutcome {
    /// The request is forwarded to a server of the backend.
    Server,
    /// HAProxy generates the response.
    LocalResponse { status: u16, headers: HeaderMap },
    /// HAProxy closes the connection without a response.
    Closed,
}

impl RouteTrace {
    /// Passes each rule through `locate`, which adds the rule's line number in the spec.
    #[must_use]
    pub fn with_line_numbers(mut self, locate: impl Fn(Diagnostic) -> Diagnostic) -> Self {
        self.rules = self.rules.into_iter().map(&locate).collect();
        let differences = self.differences.into_iter();
        self.differences = differences
            .map(|(rule, difference)| (locate(rule), difference))
            .collect();
        self
    }

    /// Returns the status of an HAProxy-generated response.
    pub fn status(&self) -> Option<u16> {
        match &self.outcome {
            RouteOutcome::LocalResponse { status, .. } => Some(*status),
            RouteOutcome::Server | RouteOutcome::Closed => None,
        }
    }

    /// Returns the `Location` header of an HAProxy-generated response.
    pub fn redirect(&self) -> Option<&str> {
        self.header(LOCATION.as_str())
    }

    fn header(&self, name: &str) -> Option<&str> {
        match &self.outcome {
            RouteOutcome::LocalResponse { headers, .. } => headers.get(name)?.to_str().ok(),
            RouteOutcome::Server | RouteOutcome::Closed => None,
        }
    }

    /// Describes how the trace differs from what `test` expects, or returns `None` if the test passes.
    pub fn mismatch(&self, test: &RouteTest) -> Option<String> {
        let mut unmet_expectations = Vec::new();
        let expects_status_or_redirect = test.status.is_some() || test.redirect.is_some();
        if let Some(backend) = &test.backend {
            let is_selected = self.backend.as_ref() == Some(backend);
            // A test that specifies only a backend also expects the request to reach a server.
            let expects_local_response =
                expects_status_or_redirect || !test.response_headers.is_empty();
            if !is_selected || (!expects_local_response && self.outcome != RouteOutcome::Server) {
                unmet_expectations.push(format!("backend {backend}"));
            }
        }
        if let Some(status) = test.status.filter(|status| self.status() != Some(*status)) {
            unmet_expectations.push(format!("status {status} from HAProxy"));
        }
        let redirect = test.redirect.as_deref();
        if let Some(redirect) = redirect.filter(|redirect| self.redirect() != Some(*redirect)) {
            unmet_expectations.push(format!("a redirect to {redirect}"));
        }
        for (name, value) in &test.response_headers {
            match self.header(name) {
                Some(actual) if actual == value => {}
                Some(actual) => {
                    unmet_expectations.push(format!("{name}: {value} (actual: {actual:?})"));
                }
                None => unmet_expectations.push(format!("{name}: {value}")),
            }
        }
        (!unmet_expectations.is_empty()).then(|| {
            let deciding_rules: Vec<_> = self.rules.iter().map(describe_rule).collect();
            let deciding_rules = match deciding_rules.is_empty() {
                true => String::new(),
                false => format!(", decided by {}", deciding_rules.join(" and ")),
            };
            format!(
                "expected {}, got {self}{deciding_rules}",
                unmet_expectations.join(" and ")
            )
        })
    }
}

/// Formats a rule as its spec path, its line number and, where needed, its text.
fn describe_rule(rule: &Diagnostic) -> String {
    if rule.path == HAPROXY_CFG_PATH {
        return rule.message.clone();
    }
    let line = rule.line.map(|line| format!(" (line {line})"));
    let text = match rule.message.as_str() {
        "" => String::new(),
        text => format!(": `{text}`"),
    };
    format!("{}{}{text}", rule.path, line.unwrap_or_default())
}

impl fmt::Display for RouteTrace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let backend = self.backend.as_deref();
        match (&self.outcome, backend) {
            (RouteOutcome::Server, backend) => write!(f, "backend {}", backend.unwrap_or_default()),
            (RouteOutcome::Closed, _) => f.write_str("a connection closed by HAProxy"),
            (RouteOutcome::LocalResponse { status, .. }, backend) => {
                write!(f, "status {status}")?;
                if let Some(location) = self.redirect() {
                    write!(f, " to {location}")?;
                }
                match backend {
                    Some(backend) => write!(f, " in backend {backend}"),
                    None => Ok(()),
                }
            }
        }
    }
}
