//! The error type of discovery sources, and the classification of SDK errors.

use std::error::Error;

use aws_sdk_sts::error::{ProvideErrorMetadata, SdkError};

use crate::cause::{NoCredentials, causes, refusal};

/// A failed query to a discovery source, as opposed to an empty result.
///
/// In each variant, `what` names the source or call, and `reason` describes the failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The source is unreachable or timed out.
    #[error("{what} is unreachable: {why}")]
    Unreachable { what: String, why: String },
    /// The source reported an internal error, which any other client would get too.
    #[error("{what} failed: {why}")]
    Broken { what: String, why: String },
    /// The source rejected the credentials, or they lack a permission.
    #[error("{what} denied access: {why}")]
    Refused { what: String, why: String },
    /// The source's rate limit was exceeded.
    #[error("{what} is throttled: {why}")]
    Throttled { what: String, why: String },
    /// The response was incomplete or invalid.
    #[error("{what} returned an invalid response: {why}")]
    Malformed { what: String, why: String },
    /// A setting in the spec or the agent configuration is missing or invalid.
    #[error("{what} is misconfigured: {why}")]
    Unconfigured {
        what: String,
        /// The problem, and where to correct it.
        why: String,
    },
}

/// AWS error codes for throttling (Amazon EC2 API Reference, "Error codes"; Auto Scaling, "Common Errors").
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

/// AWS error codes for authentication and authorization failures (from the same references).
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
    pub fn unconfigured(what: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Unconfigured {
            what: what.into(),
            why: reason.into(),
        }
    }

    pub fn malformed(what: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Malformed {
            what: what.into(),
            why: reason.into(),
        }
    }

    /// Classifies the SDK error of the call that `what` names.
    pub fn of_call<E>(what: &str, error: &SdkError<E>) -> Self
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        let what = what.to_owned();
        if let SdkError::ServiceError(service) = error
            && let Some(code) = service.err().code()
        {
            let reason = refusal(code, service.err().message().unwrap_or_default());
            return Self::of_code(what, code, service.raw().status().as_u16(), reason);
        }
        if let Some(no_credentials) = NoCredentials::of(error) {
            let reason = no_credentials.why;
            return match no_credentials.is_passing {
                true => Self::unreachable(what, reason),
                false => Self::Refused { what, why: reason },
            };
        }
        let reason = causes(error);
        match error {
            SdkError::ResponseError(_) => Self::Malformed { what, why: reason },
            SdkError::ServiceError(service) => {
                Self::of_code(what, "", service.raw().status().as_u16(), reason)
            }
            SdkError::ConstructionFailure(_) => Self::Unconfigured { what, why: reason },
            _ => Self::unreachable(what, reason),
        }
    }

    pub fn unreachable(what: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Unreachable {
            what: what.into(),
            why: reason.into(),
        }
    }

    /// Classifies an error response by its AWS error `code`, which may be empty, and its HTTP `status`.
    pub fn of_code(what: String, code: &str, status: u16, reason: String) -> Self {
        if THROTTLED.contains(&code) || status == 429 {
            Self::Throttled { what, why: reason }
        } else if REFUSED.contains(&code) || matches!(status, 401 | 403) {
            Self::Refused { what, why: reason }
        } else if status >= 500 {
            Self::Broken { what, why: reason }
        } else if code.is_empty() {
            Self::Malformed { what, why: reason }
        } else {
            Self::Unconfigured { what, why: reason }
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
    fn throttling_is_distinguished_from_server_errors() {
        // EC2 throttles with status 503, which would otherwise mean a server error.
        assert!(matches!(
            of("RequestLimitExceeded", 503),
            SourceError::Throttled { .. }
        ));
        assert!(matches!(of("Unavailable", 503), SourceError::Broken { .. }));
        assert!(matches!(of("", 429), SourceError::Throttled { .. }));
    }

    #[test]
    fn denials_are_distinguished_from_invalid_requests() {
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
