//! Errors of sources, and how they are read from those of the SDK.

use std::error::Error;

use aws_sdk_sts::error::{ProvideErrorMetadata, SdkError};

use crate::cause::{NoCredentials, causes, refusal};

/// Why a source does not know. Never the same as an empty answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "messages say what their fields are")]
pub enum SourceError {
    /// It cannot be reached, or does not answer in time.
    #[error("{what} is unreachable: {why}")]
    Unreachable { what: String, why: String },
    /// It was reached, and something of its own is broken: whoever else asks hears the same.
    #[error("{what} failed: {why}")]
    Broken { what: String, why: String },
    /// It wants other credentials, or forbids the question.
    #[error("{what} denied access: {why}")]
    Refused { what: String, why: String },
    /// It was asked too often.
    #[error("{what} is throttled: {why}")]
    Throttled { what: String, why: String },
    /// It answered something that is no whole answer.
    #[error("{what} returned an invalid response: {why}")]
    Malformed { what: String, why: String },
    /// The spec or the agent's configuration does not say enough to ask.
    #[error("{what} is misconfigured: {why}")]
    Unconfigured {
        what: String,
        /// What is missing, and where to give it.
        why: String,
    },
}

/// Codes with which AWS asks for fewer calls (Amazon EC2 API Reference, "Error codes"; Auto Scaling, "Common Errors").
const THROTTLED: &[&str] = &[
    "RequestLimitExceeded",
    "Throttling",
    "ThrottlingException",
    "ThrottledException",
    "RequestThrottled",
    "RequestThrottledException",
    "EC2ThrottledException",
    "TooManyRequestsException",
    "BandwidthLimitExceeded",
    "SlowDown",
];

/// Codes with which AWS refuses who asks (the same pages).
const REFUSED: &[&str] = &[
    "AccessDenied",
    "AccessDeniedException",
    "AuthFailure",
    "Blocked",
    "ExpiredToken",
    "ExpiredTokenException",
    "IncompleteSignature",
    "InvalidClientTokenId",
    "MissingAuthenticationToken",
    "NotAuthorized",
    "NotAuthorizedException",
    "OptInRequired",
    "PendingVerification",
    "RequestExpired",
    "SignatureDoesNotMatch",
    "UnauthorizedOperation",
    "UnrecognizedClientException",
];

impl SourceError {
    /// A question that cannot be asked, and what to change.
    pub fn unconfigured(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Unconfigured {
            what: what.into(),
            why: why.into(),
        }
    }

    /// An answer that is none, and what was seen.
    pub fn malformed(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Malformed {
            what: what.into(),
            why: why.into(),
        }
    }

    /// The error of the call `what`.
    pub fn of_call<E>(what: &str, error: &SdkError<E>) -> Self
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        let what = what.to_owned();
        if let SdkError::ServiceError(service) = error
            && let Some(code) = service.err().code()
        {
            let why = refusal(code, service.err().message().unwrap_or_default());
            return Self::of_code(what, code, service.raw().status().as_u16(), why);
        }
        if let Some(none) = NoCredentials::of(error) {
            let why = none.why;
            return match none.is_passing {
                true => Self::unreachable(what, why),
                false => Self::Refused { what, why },
            };
        }
        let why = causes(error);
        match error {
            SdkError::ResponseError(_) => Self::Malformed { what, why },
            SdkError::ServiceError(service) => {
                Self::of_code(what, "", service.raw().status().as_u16(), why)
            }
            SdkError::ConstructionFailure(_) => Self::Unconfigured { what, why },
            _ => Self::unreachable(what, why),
        }
    }

    /// Nobody answered, and what was seen.
    pub fn unreachable(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Unreachable {
            what: what.into(),
            why: why.into(),
        }
    }

    /// The answer of a service to `what` with an error's `code`, if it had one, and a `status` of HTTP.
    pub fn of_code(what: String, code: &str, status: u16, why: String) -> Self {
        if THROTTLED.contains(&code) || status == 429 {
            Self::Throttled { what, why }
        } else if REFUSED.contains(&code) || matches!(status, 401 | 403) {
            Self::Refused { what, why }
        } else if status >= 500 {
            Self::Broken { what, why }
        } else if code.is_empty() {
            Self::Malformed { what, why }
        } else {
            Self::Unconfigured { what, why }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(code: &str, status: u16) -> SourceError {
        SourceError::of_code("EC2".into(), code, status, String::new())
    }

    #[test]
    fn a_request_for_fewer_calls_is_told_from_a_broken_service() {
        // EC2 says so with 503, which alone is a broken service.
        assert!(matches!(
            of("RequestLimitExceeded", 503),
            SourceError::Throttled { .. }
        ));
        assert!(matches!(of("Unavailable", 503), SourceError::Broken { .. }));
        assert!(matches!(of("", 429), SourceError::Throttled { .. }));
    }

    #[test]
    fn who_asks_is_told_from_what_is_asked() {
        assert!(matches!(
            of("UnauthorizedOperation", 403),
            SourceError::Refused { .. }
        ));
        assert!(matches!(
            of("AuthFailure", 401),
            SourceError::Refused { .. }
        ));
        assert!(matches!(
            of("RequestExpired", 400),
            SourceError::Refused { .. }
        ));
        assert!(matches!(
            of("InvalidParameterValue", 400),
            SourceError::Unconfigured { .. }
        ));
        assert!(matches!(of("", 404), SourceError::Malformed { .. }));
    }
}
