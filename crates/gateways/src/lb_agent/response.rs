//! The JSON responses of the lb-agent emulation: `{"success":true,"message":…}` and `{"success":false,"error":…}`.
//! Unlike in the original tool, errors also have a matching HTTP status. Their messages keep the released wording.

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
            "without a token only root and users whom lb_agent.users names may change this";
        const TOKEN: &str = "name one in lb_agent.tokens in agent.toml, which everybody then has to send as Authorization: Bearer TOKEN, and restart the agent";
        let Some(uid) = caller_uid else {
            return Self::forbidden(format!(
                "{RULE}, and which user calls cannot be told, as of all that comes through HAProxy: {TOKEN}"
            ));
        };
        let accounts = Account::all();
        let label = user_label(uid, &accounts);
        if uid == OVERFLOW_UID {
            return Self::forbidden(format!(
                "{RULE}, and this is {label}, who may be anybody: {TOKEN}"
            ));
        }
        let account = accounts.iter().find(|account| account.uid == uid);
        let name = account.map_or_else(|| uid.to_string(), |account| account.name.clone());
        Self::forbidden(format!(
            "{RULE}, and this is {label}: write `users = [{name:?}]` below [lb_agent] in agent.toml, which makes that user as good as root, and restart the agent. Or {TOKEN}"
        ))
    }

    pub(super) fn unknown_path(path: &str) -> Self {
        let path: String = path.chars().take(80).collect();
        Self::new(
            StatusCode::NOT_FOUND,
            format!("there is nothing at {path}: /reloadHaproxy, /reload and /getBackends are"),
        )
    }

    pub(super) fn wrong_method(method: &Method, allowed: &'static str) -> Self {
        let message = format!("{method} is not for this path, only {allowed}");
        Self::new(StatusCode::METHOD_NOT_ALLOWED, message).with_header(header::ALLOW, allowed)
    }

    pub(super) fn bad_body(problem: &str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, format!("the body: {problem}"))
    }

    pub(super) fn unsupported_encoding(encoding: &HeaderValue) -> Self {
        Self::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            format!("the body is sent as {encoding:?}: send it as it is"),
        )
    }

    pub(super) fn body_timeout(timeout: Duration) -> Self {
        let message = format!("the body did not come to its end within {timeout:?}");
        // Close the connection, or the rest of the body would be parsed as the next request.
        Self::new(StatusCode::REQUEST_TIMEOUT, message).with_header(header::CONNECTION, "close")
    }

    pub(super) fn busy(limit: usize) -> Self {
        let message = format!("{limit} configurations are on their way already; try again");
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
        if matches!(failure, Failure::HasOwnConfiguration { .. }) {
            return Self::new(StatusCode::CONFLICT, failure.to_string());
        }
        let status = Status::from(failure);
        let diagnostics = failure::diagnostics(&status);
        let message = match diagnostics.is_empty() {
            true => status.message().to_owned(),
            false => format_diagnostics(&diagnostics),
        };
        Self::new(http_status(status.code()), message)
    }
}

/// Formats validation errors. The `haproxy_cfg` path is omitted: HAProxy's messages refer to lines of the posted file,
/// and the caller does not know the spec that wraps it.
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

/// Maps a gRPC code to an HTTP status, based on the mapping in `google.rpc.Code`.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Aborted | Code::AlreadyExists => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        // No quorum or no leader, so a retry may succeed.
        Code::FailedPrecondition | Code::Unavailable | Code::Cancelled => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
