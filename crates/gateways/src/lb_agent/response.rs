//! The JSON responses of the lb-agent emulation: `{"success":true,"message":…}` and `{"success":false,"error":…}`.
//! Unlike lb-agent, the emulation also reports errors through the HTTP status.

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use hafleet_kit::Account;
use hafleet_model::spec::Diagnostic;
use http::{HeaderName, HeaderValue, Method, StatusCode, header};
use serde::Serialize;
use tonic::{Code, Status};

use hafleet_api::Failure;
use hafleet_api::failure;

use super::users::{OVERFLOW_UID, user_label};

/// Length at which error messages truncate the request path.
const MAX_QUOTED_CHARS: usize = 80;

/// A response body, with its fields in lb-agent's order.
#[derive(Debug, Clone, Serialize)]
pub(super) struct JsonResponse {
    success: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<serde_json::Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip)]
    status: StatusCode,
    #[serde(skip)]
    header: Option<StatusHeader>,
}

/// A header that accompanies a status, such as `Allow` for 405.
type StatusHeader = (HeaderName, &'static str);

impl JsonResponse {
    pub(super) fn success(message: serde_json::Value) -> Self {
        Self {
            success: true,
            message: Some(message),
            error: None,
            status: StatusCode::OK,
            header: None,
        }
    }
}

impl IntoResponse for JsonResponse {
    fn into_response(self) -> Response {
        let json = HeaderValue::from_static("application/json");
        // Serializing these field types cannot fail.
        let mut body = serde_json::to_string(&self).unwrap_or_default();
        body.push('\n');
        let mut response = (self.status, body).into_response();
        response.headers_mut().insert(header::CONTENT_TYPE, json);
        if let Some((name, value)) = self.header {
            let value = HeaderValue::from_static(value);
            response.headers_mut().insert(name, value);
        }
        response
    }
}

/// A failed request. Nothing was changed unless the message says otherwise.
#[derive(Debug, Clone)]
pub(crate) struct RequestError {
    status: StatusCode,
    message: String,
    header: Option<StatusHeader>,
}

impl RequestError {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
            header: None,
        }
    }

    fn with_header(self, name: HeaderName, value: &'static str) -> Self {
        Self {
            header: Some((name, value)),
            ..self
        }
    }

    pub(super) fn unauthenticated(message: &str) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, message)
            .with_header(header::WWW_AUTHENTICATE, "Bearer realm=\"hafleet\"")
    }

    pub(super) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    /// Creates the error for a local user who may not make changes without a token. `caller_uid` is `None` if unknown.
    pub(super) fn local_user_denied(caller_uid: Option<u32>) -> Self {
        const RULE: &str =
            "without a token, only root and the users in lb_agent.users may make changes";
        const TOKEN: &str = "add a token to lb_agent.tokens in agent.toml and restart the agent; all callers must then \
            send Authorization: Bearer TOKEN";
        let Some(uid) = caller_uid else {
            return Self::forbidden(format!(
                "{RULE}, but the calling user cannot be identified, as with any request through HAProxy: {TOKEN}"
            ));
        };
        let accounts = Account::all();
        let label = user_label(uid, &accounts);
        // The kernel reports this UID for every user who is not mapped into the agent's user namespace. The message
        // must therefore not suggest adding the UID to `lb_agent.users`.
        if uid == OVERFLOW_UID {
            return Self::forbidden(format!(
                "{RULE}, but the caller is {label}, which could be any user: {TOKEN}"
            ));
        }
        let account = accounts.iter().find(|account| account.uid == uid);
        let name = account.map_or_else(|| uid.to_string(), |account| account.name.clone());
        Self::forbidden(format!(
            "{RULE}, but the caller is {label}: set `users = [{name:?}]` under [lb_agent] in agent.toml, which gives \
             that user root-equivalent access, and restart the agent. Or {TOKEN}"
        ))
    }

    pub(super) fn unknown_path(path: &str) -> Self {
        let path: String = path.chars().take(MAX_QUOTED_CHARS).collect();
        Self::new(
            StatusCode::NOT_FOUND,
            format!("unknown path {path}: use /reloadHaproxy, /reload or /getBackends"),
        )
    }

    pub(super) fn wrong_method(method: &Method, allowed: &'static str) -> Self {
        let message = format!("method {method} is not allowed for this path: use {allowed}");
        Self::new(StatusCode::METHOD_NOT_ALLOWED, message).with_header(header::ALLOW, allowed)
    }

    pub(super) fn bad_body(problem: &str) -> Self {
        Self::new(
            StatusCode::BAD_REQUEST,
            format!("invalid request body: {problem}"),
        )
    }

    pub(super) fn unsupported_encoding(encoding: &HeaderValue) -> Self {
        Self::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            format!("unsupported Content-Encoding {encoding:?}: send the body uncompressed"),
        )
    }

    pub(super) fn body_timeout(timeout: Duration) -> Self {
        let message = format!("the request body was not received completely within {timeout:?}");
        // Close the connection, or the rest of the body would be parsed as the next request.
        Self::new(StatusCode::REQUEST_TIMEOUT, message).with_header(header::CONNECTION, "close")
    }

    pub(super) fn busy(limit: usize) -> Self {
        let message = format!("{limit} reloads are already in progress; try again");
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message).with_header(header::RETRY_AFTER, "5")
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    pub(super) fn into_json(self) -> JsonResponse {
        JsonResponse {
            success: false,
            message: None,
            error: Some(self.message),
            status: self.status,
            header: self.header,
        }
    }
}

impl From<Failure> for RequestError {
    fn from(failure: Failure) -> Self {
        if let Failure::InvalidSpec(diagnostics) = &failure {
            return Self::new(StatusCode::BAD_REQUEST, format_diagnostics(&diagnostics.0));
        }
        let status = Status::from(failure);
        // If the leader rejected a forwarded configuration, its validation errors are in the gRPC status.
        let diagnostics = failure::diagnostics(&status);
        let message = match diagnostics.is_empty() {
            true => status.message().to_owned(),
            false => format_diagnostics(&diagnostics),
        };
        Self::new(http_status(&status), message)
    }
}

/// Formats validation errors for the caller, who posted a haproxy.cfg.
///
/// The agent stores that file in the spec field `haproxy_cfg`. The caller does not know that field, so its path is
/// omitted. HAProxy's messages already refer to the file's line numbers.
fn format_diagnostics(diagnostics: &[Diagnostic]) -> String {
    let lines = diagnostics
        .iter()
        .map(|diagnostic| match diagnostic.path.as_str() {
            "haproxy_cfg" => diagnostic.message.clone(),
            _ => diagnostic.to_string(),
        });
    let lines: Vec<_> = lines.collect();
    format!("the configuration is not valid: {}", lines.join("\n"))
}

/// Maps a gRPC status to an HTTP status, based on the mapping in `google.rpc.Code`.
fn http_status(status: &Status) -> StatusCode {
    match status.code() {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Aborted | Code::AlreadyExists => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        // 503 invites retries, so use 409 for a condition that persists until a user resolves it.
        Code::FailedPrecondition if !failure::is_temporary_precondition(status) => {
            StatusCode::CONFLICT
        }
        Code::FailedPrecondition | Code::Unavailable | Code::Cancelled => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_temporary_failures_invite_a_retry() {
        let no_quorum = Failure::NoQuorum {
            live: 1,
            known: 3,
            needed: 2,
            missing: Vec::new(),
        };
        for (failure, expected) in [
            (no_quorum, StatusCode::SERVICE_UNAVAILABLE),
            (
                Failure::NoHaproxy("lb1".into()),
                StatusCode::SERVICE_UNAVAILABLE,
            ),
            (Failure::AgentTooOld("lb1".into()), StatusCode::CONFLICT),
            (Failure::OnHold, StatusCode::CONFLICT),
        ] {
            let forwarded = Failure::Remote(Box::new(Status::from(failure.clone())));
            assert_eq!(RequestError::from(forwarded).status, expected, "{failure}");
            assert_eq!(RequestError::from(failure).status, expected);
        }
    }
}
