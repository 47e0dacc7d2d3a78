//! The error type of discovery sources, and the classification of SDK errors.
//!
//! The Route 53 and Elastic IP clients use the same type for their failed calls.

use std::error::Error;

use aws_sdk_sts::error::{ProvideErrorMetadata, SdkError};

use crate::cause::{NoCredentials, format_error_chain, format_service_error};

/// A failed query to a discovery source, as opposed to an empty result.
///
/// In each variant, `what` names the source or call, and `reason` describes the failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The source is unreachable or timed out.
    #[error("{what} is unreachable: {reason}")]
    Unreachable { what: String, reason: String },
    /// The source reported an internal error, so the fault is not with this node or its credentials.
    #[error("{what} failed: {reason}")]
    ServerError { what: String, reason: String },
    /// The source rejected the credentials, or they lack a permission.
    #[error("{what} denied access: {reason}")]
    Denied { what: String, reason: String },
    #[error("{what} is throttled: {reason}")]
    Throttled { what: String, reason: String },
    #[error("{what} returned an invalid response: {reason}")]
    Malformed { what: String, reason: String },
    /// A setting in the spec or the agent configuration is missing or invalid.
    #[error("{what} is misconfigured: {reason}")]
    Unconfigured {
        what: String,
        /// The problem, and where to correct it.
        reason: String,
    },
}

/// AWS error codes for throttling (Amazon EC2 API Reference, "Error codes"; Auto Scaling, "Common Errors").
const THROTTLING_CODES: &[&str] = &[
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
const DENIAL_CODES: &[&str] = &[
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
            reason: reason.into(),
        }
    }

    pub fn malformed(what: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Malformed {
            what: what.into(),
            reason: reason.into(),
        }
    }

    pub fn from_sdk_error<E>(what: &str, error: &SdkError<E>) -> Self
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        let what = what.to_owned();
        if let SdkError::ServiceError(service) = error
            && let Some(code) = service.err().code()
        {
            let reason = format_service_error(code, service.err().message().unwrap_or_default());
            return Self::from_response(what, code, service.raw().status().as_u16(), reason);
        }
        if let Some(no_credentials) = NoCredentials::from_error(error) {
            let reason = no_credentials.message;
            return match no_credentials.is_transient {
                true => Self::unreachable(what, reason),
                false => Self::Denied { what, reason },
            };
        }
        let reason = format_error_chain(error);
        match error {
            SdkError::ResponseError(_) => Self::Malformed { what, reason },
            SdkError::ServiceError(service) => {
                Self::from_response(what, "", service.raw().status().as_u16(), reason)
            }
            SdkError::ConstructionFailure(_) => Self::Unconfigured { what, reason },
            _ => Self::unreachable(what, reason),
        }
    }

    pub fn unreachable(what: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Unreachable {
            what: what.into(),
            reason: reason.into(),
        }
    }

    /// Classifies an error response by its HTTP `status` and its AWS error `code`, which is empty if there is none.
    pub fn from_response(what: String, code: &str, status: u16, reason: String) -> Self {
        if THROTTLING_CODES.contains(&code) || status == 429 {
            Self::Throttled { what, reason }
        } else if DENIAL_CODES.contains(&code) || matches!(status, 401 | 403) {
            Self::Denied { what, reason }
        } else if status >= 500 {
            Self::ServerError { what, reason }
        } else if code.is_empty() {
            // Every real AWS error has a code, so this response is not from AWS.
            Self::Malformed { what, reason }
        } else {
            Self::Unconfigured { what, reason }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(code: &str, status: u16) -> SourceError {
        SourceError::from_response("EC2".into(), code, status, String::new())
    }

    #[test]
    fn throttling_is_distinguished_from_server_errors() {
        // EC2 uses status 503 for both throttling and server errors. Only the error code distinguishes them.
        assert!(matches!(
            classify("RequestLimitExceeded", 503),
            SourceError::Throttled { .. }
        ));
        assert!(matches!(
            classify("Unavailable", 503),
            SourceError::ServerError { .. }
        ));
        assert!(matches!(classify("", 429), SourceError::Throttled { .. }));
    }

    #[test]
    fn denials_are_distinguished_from_invalid_requests() {
        assert!(matches!(
            classify("UnauthorizedOperation", 403),
            SourceError::Denied { .. }
        ));
        assert!(matches!(
            classify("AuthFailure", 401),
            SourceError::Denied { .. }
        ));
        assert!(matches!(
            classify("RequestExpired", 400),
            SourceError::Denied { .. }
        ));
        assert!(matches!(
            classify("InvalidParameterValue", 400),
            SourceError::Unconfigured { .. }
        ));
        assert!(matches!(classify("", 404), SourceError::Malformed { .. }));
    }
}
