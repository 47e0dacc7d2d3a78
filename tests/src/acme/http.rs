//! The HTTP requests and responses of the mock ACME CA. A request's JWS is decoded, but its signature is not verified.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use crate::https_server::{HttpRequest, format_response};

/// A request to `/RESOURCE` or `/RESOURCE/ID`.
#[derive(Debug, Clone)]
pub struct Request {
    /// One of `directory`, `nonce`, `new-account`, `account`, `new-order`, `order`, `authorization`, `challenge`,
    /// `finalize`, `certificate` and `renewal-info`.
    pub resource: String,
    pub id: String,
    /// The protected header of the JWS, or `Null` if the request is unsigned.
    pub protected: Value,
    /// The payload of the JWS, or `Null` if the request only reads the resource.
    pub payload: Value,
}

impl Request {
    pub(super) fn parse(request: &HttpRequest) -> Self {
        let path = request.target.trim_start_matches('/');
        let (resource, id) = path.split_once('/').unwrap_or((path, ""));
        let jws: Value = serde_json::from_slice(&request.body).unwrap_or_default();
        let decode =
            |field: &str| serde_json::from_slice(&decode_base64(&jws[field])).unwrap_or_default();
        Self {
            resource: resource.to_owned(),
            id: id.to_owned(),
            protected: decode("protected"),
            payload: decode("payload"),
        }
    }

    /// Returns the names in a `new-order` request.
    pub fn names(&self) -> Vec<String> {
        let identifiers = self.payload["identifiers"].as_array().into_iter().flatten();
        identifiers
            .filter_map(|identifier| identifier["value"].as_str().map(str::to_owned))
            .collect()
    }
}

/// Decodes a base64url string. Any other value yields no bytes.
pub(super) fn decode_base64(value: &Value) -> Vec<u8> {
    URL_SAFE_NO_PAD
        .decode(value.as_str().unwrap_or_default())
        .unwrap_or_default()
}

#[derive(Debug, Clone)]
pub struct Response {
    pub status: u16,
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

impl Response {
    /// Returns a response with a fixed `Replay-Nonce` header.
    pub fn new(status: u16, body: impl std::fmt::Display) -> Self {
        Self {
            status,
            headers: vec![("Replay-Nonce", "bm9uY2U".to_owned())],
            body: body.to_string(),
        }
    }

    /// Returns an ACME error. `problem_type` is the last segment of the error's URN, such as `rateLimited`.
    pub fn problem(status: u16, problem_type: &str, detail: &str) -> Self {
        let problem_type = format!("urn:ietf:params:acme:error:{problem_type}");
        Self::new(status, json!({"type": problem_type, "detail": detail}))
    }

    #[must_use]
    pub fn with_header(mut self, name: &'static str, value: impl std::fmt::Display) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    pub(super) fn to_http(&self) -> String {
        format_response(self.status, &self.headers, &self.body)
    }
}
