//! What becomes of a request, and whether that is what was wanted.

use std::fmt;

use hafleet_haproxy_config::dry_run::Difference;
use hafleet_model::spec::{Finding, RouteTest};
use http::HeaderMap;
use http::header::LOCATION;

/// Where a whole configuration stands in a spec. Its lines have numbers of their own.
pub(super) const WHOLE: &str = "haproxy_cfg";

/// Which way a request takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Way {
    /// Where it arrives.
    pub frontend: String,
    /// Where rules lead it; none if HAProxy answers before one does.
    pub backend: Option<String>,
    /// Who answers.
    pub end: End,
    /// The places of the rules that decided, in their order. A message has the rule where the place alone does not tell it.
    pub rules: Vec<Finding>,
    /// Rules on this way that decide otherwise than in production.
    pub differences: Vec<(Finding, Difference)>,
}

/// Who answers a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// A server of the backend.
    Server,
    /// HAProxy itself.
    Answer {
        /// The status.
        status: u16,
        /// The headers.
        headers: HeaderMap,
    },
    /// Nobody: HAProxy closes the connection.
    Refused,
}

impl Way {
    /// The same with each place tied to its line by `locate`.
    #[must_use]
    pub fn located(mut self, locate: impl Fn(Finding) -> Finding) -> Self {
        self.rules = self.rules.into_iter().map(&locate).collect();
        let differences = self.differences.into_iter();
        self.differences = differences
            .map(|(place, difference)| (locate(place), difference))
            .collect();
        self
    }

    /// The status with which HAProxy itself answers.
    pub fn status(&self) -> Option<u16> {
        match &self.end {
            End::Answer { status, .. } => Some(*status),
            End::Server | End::Refused => None,
        }
    }

    /// Where HAProxy sends the client.
    pub fn redirect(&self) -> Option<&str> {
        self.header(LOCATION.as_str())
    }

    fn header(&self, name: &str) -> Option<&str> {
        match &self.end {
            End::Answer { headers, .. } => headers.get(name)?.to_str().ok(),
            End::Server | End::Refused => None,
        }
    }

    /// How this differs from what `test` wants; none if it does not.
    pub fn fault(&self, test: &RouteTest) -> Option<String> {
        let mut wanted = Vec::new();
        let is_answered = test.status.is_some() || test.redirect.is_some();
        if let Some(backend) = &test.backend {
            let is_there = self.backend.as_ref() == Some(backend);
            // Who names a backend alone means its servers.
            let is_meant = is_answered || !test.response_headers.is_empty();
            if !is_there || (!is_meant && self.end != End::Server) {
                wanted.push(format!("backend {backend}"));
            }
        }
        if let Some(status) = test.status.filter(|status| self.status() != Some(*status)) {
            wanted.push(format!("status {status} from HAProxy"));
        }
        let redirect = test.redirect.as_deref();
        if let Some(redirect) = redirect.filter(|redirect| self.redirect() != Some(*redirect)) {
            wanted.push(format!("a redirect to {redirect}"));
        }
        for (name, value) in &test.response_headers {
            match self.header(name) {
                Some(found) if found == value => {}
                Some(found) => wanted.push(format!("{name}: {value} (actual: {found:?})")),
                None => wanted.push(format!("{name}: {value}")),
            }
        }
        (!wanted.is_empty()).then(|| {
            let by: Vec<_> = self.rules.iter().map(words).collect();
            let by = match by.is_empty() {
                true => String::new(),
                false => format!(", decided by {}", by.join(" and ")),
            };
            format!("expected {}, got {self}{by}", wanted.join(" and "))
        })
    }
}

/// A rule by its place, its line, and the rule itself where that says more.
fn words(rule: &Finding) -> String {
    if rule.path == WHOLE {
        return rule.message.clone();
    }
    let line = rule.line.map(|line| format!(" (line {line})"));
    let text = match rule.message.as_str() {
        "" => String::new(),
        text => format!(": `{text}`"),
    };
    format!("{}{}{text}", rule.path, line.unwrap_or_default())
}

impl fmt::Display for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let backend = self.backend.as_deref();
        match (&self.end, backend) {
            (End::Server, backend) => write!(f, "backend {}", backend.unwrap_or_default()),
            (End::Refused, _) => f.write_str("a connection closed by HAProxy"),
            (End::Answer { status, .. }, backend) => {
                write!(f, "status {status}")?;
                if let Some(place) = self.redirect() {
                    write!(f, " to {place}")?;
                }
                match backend {
                    Some(backend) => write!(f, " in backend {backend}"),
                    None => Ok(()),
                }
            }
        }
    }
}
