//! The crate's error type, and the classification of a CA's problem documents.

use std::fmt;

use hafleet_kit::escape_control;
use hafleet_model::with_causes;
use http::Uri;
use instant_acme::{Error, Problem};
use jiff::Timestamp;

/// The maximum length of a message, in characters. Let's Encrypt includes a long link when a user has to act.
const MAX_MESSAGE_LEN: usize = 1_500;

/// Replaces the CA's message about paused names, which is written for clients that do not handle pausing.
const PAUSED_MESSAGE: &str = "the CA has paused issuance for these names after prolonged order failures: open its link to \
     unpause them, then order again";

/// The class of a failure, which determines whether trying another CA can help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcmeErrorKind {
    /// The CA did not respond, or its response was invalid. Another CA may work.
    Unreachable,
    /// The CA rejected the request, because of a rate limit or the account. Another CA may accept it.
    Rejected,
    /// A CAA record forbids this CA, so no order was placed. Another CA may be permitted.
    ForbiddenByCaa,
    /// The CA could not validate control of the names. Other CAs would fail too.
    ChallengeFailed,
    /// The failure is on the fleet's side.
    Local,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeError {
    pub kind: AcmeErrorKind,
    /// The description for users.
    pub message: String,
    /// The earliest time at which the CA accepts a retry, or [`Timestamp::MAX`] if a user has to act first.
    pub retry_after: Option<Timestamp>,
    /// The URL at which a user can unpause issuance.
    pub link: Option<String>,
}

impl fmt::Display for AcmeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for AcmeError {}

impl AcmeError {
    /// Creates an error. The message may come from a CA, so it is truncated and its control characters are escaped.
    pub fn new(kind: AcmeErrorKind, message: impl AsRef<str>) -> Self {
        Self {
            kind,
            message: escape_control(message.as_ref(), &[])
                .chars()
                .take(MAX_MESSAGE_LEN)
                .collect(),
            retry_after: None,
            link: None,
        }
    }

    /// Classifies the problem document that a CA returned.
    pub(crate) fn from_problem(problem: &Problem) -> Self {
        let problem_type = problem.r#type.as_deref().unwrap_or_default();
        let problem_type = problem_type.rsplit(':').next().unwrap_or_default();
        // These types report a failed validation (RFC 8555, section 6.7). `caa` is excluded, because the records may
        // permit another CA.
        let validation_errors = [
            "connection",
            "dns",
            "incorrectResponse",
            "tls",
            "unauthorized",
        ];
        let message = problem_message(problem);
        if let Some(link) = unpause_link(&message).filter(|_| problem_type == "rateLimited") {
            return Self {
                retry_after: Some(Timestamp::MAX),
                link: Some(link),
                ..Self::new(AcmeErrorKind::Rejected, PAUSED_MESSAGE)
            };
        }
        let error_kind = match problem_type {
            problem_type if validation_errors.contains(&problem_type) => {
                AcmeErrorKind::ChallengeFailed
            }
            "serverInternal" => AcmeErrorKind::Unreachable,
            _ => AcmeErrorKind::Rejected,
        };
        Self::new(error_kind, message)
    }
}

/// Extracts the HTTPS link to an unpause portal, such as that of Let's Encrypt, from a CA's `message`.
fn unpause_link(message: &str) -> Option<String> {
    let mut links = message.split_whitespace().filter_map(|word| {
        let word = word.trim_end_matches(['.', ',']);
        let uri: Uri = word.parse().ok()?;
        let is_safe = |c: char| c.is_ascii_alphanumeric() || "-._~:/?=&%+".contains(c);
        let is_unpause_link = uri.scheme_str() == Some("https")
            && uri.path().ends_with("/unpause")
            && word.chars().all(is_safe);
        is_unpause_link.then(|| word.to_owned())
    });
    links.find(|link| link.len() <= MAX_MESSAGE_LEN)
}

/// Joins the details of a problem and its subproblems. Falls back to the problem type if there are none.
pub(crate) fn problem_message(problem: &Problem) -> String {
    let mut message = problem.detail.clone().unwrap_or_default();
    let details = problem.subproblems.iter();
    for detail in details.filter_map(|sub| sub.detail.as_ref()) {
        if !message.contains(detail.as_str()) {
            message = format!("{message}; {detail}");
        }
    }
    match message.is_empty() {
        true => problem.r#type.clone().unwrap_or_default(),
        false => message,
    }
}

impl From<Error> for AcmeError {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) => Self::from_problem(&problem),
            Error::Crypto | Error::KeyRejected => {
                Self::new(AcmeErrorKind::Local, error.to_string())
            }
            Error::Timeout(_) => Self::new(
                AcmeErrorKind::Unreachable,
                "timed out waiting for the CA to complete the order",
            ),
            Error::Unsupported(feature) => Self::new(
                AcmeErrorKind::Rejected,
                format!("the CA does not support {feature}"),
            ),
            Error::Other(error) => match error.downcast::<Self>() {
                Ok(acme_error) => *acme_error,
                Err(error) => Self::new(AcmeErrorKind::Unreachable, with_causes(&*error)),
            },
            error => Self::new(
                AcmeErrorKind::Unreachable,
                format!("invalid response from the CA: {error}"),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_safe_unpause_links_are_extracted() {
        let error_for = |kind: &str, link: &str| {
            let detail = format!("You may order no more for a.example. Please visit: {link}");
            let problem = serde_json::json!({"type": format!("urn:ietf:params:acme:error:{kind}"), "detail": detail});
            AcmeError::from_problem(&serde_json::from_value(problem).unwrap())
        };
        let link = "https://portal.example/sfe/v1/unpause?jwt=abc.d-f_";
        let paused = error_for("rateLimited", link);
        assert_eq!(paused.link.as_deref(), Some(link));
        assert_eq!(paused.retry_after, Some(Timestamp::MAX));
        for (kind, link) in [
            // The wrong problem type, no unpause link, no HTTPS, and shell metacharacters.
            ("unauthorized", link),
            ("rateLimited", "https://issuer.example/docs/rate-limits"),
            ("rateLimited", "http://portal.example/unpause"),
            ("rateLimited", "https://portal.example/unpause?$(reboot)"),
        ] {
            let error = error_for(kind, link);
            assert_eq!((error.link, error.retry_after), (None, None), "{link}");
        }
    }
}
