//! The HTTP side of the mock CA: one request per connection, with the JWS decoded but not verified.

use std::io::{self, BufRead as _, BufReader, Read, Write};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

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
    pub(super) fn read(stream: impl Read) -> io::Result<Self> {
        let mut reader = BufReader::new(stream);
        let mut head = Vec::new();
        for line in reader.by_ref().lines() {
            match line? {
                line if line.is_empty() => break,
                line => head.push(line),
            }
        }
        let length = head.iter().find_map(|line| {
            line.to_ascii_lowercase()
                .strip_prefix("content-length:")?
                .trim()
                .parse()
                .ok()
        });
        let mut body = vec![0; length.unwrap_or(0)];
        reader.read_exact(&mut body)?;

        let path = head
            .first()
            .and_then(|line| line.split(' ').nth(1))
            .unwrap_or_default();
        let path = path.trim_start_matches('/');
        let (resource, id) = path.split_once('/').unwrap_or((path, ""));
        let jws: Value = serde_json::from_slice(&body).unwrap_or_default();
        let decode =
            |field: &str| serde_json::from_slice(&decode_base64(&jws[field])).unwrap_or_default();
        Ok(Self {
            resource: resource.to_owned(),
            id: id.to_owned(),
            protected: decode("protected"),
            payload: decode("payload"),
        })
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
    /// Returns a response with a nonce, and with `body` as its content.
    pub fn new(status: u16, body: impl std::fmt::Display) -> Self {
        Self {
            status,
            headers: vec![("Replay-Nonce", "bm9uY2U".to_owned())],
            body: body.to_string(),
        }
    }

    /// Returns an ACME error. `problem_type` is the last part of the type, such as `rateLimited`.
    pub fn problem(status: u16, problem_type: &str, detail: &str) -> Self {
        let problem_type = format!("urn:ietf:params:acme:error:{problem_type}");
        Self::new(status, json!({"type": problem_type, "detail": detail}))
    }

    #[must_use]
    pub fn with_header(mut self, name: &'static str, value: impl std::fmt::Display) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    pub(super) fn write(&self, mut stream: impl Write) -> io::Result<()> {
        let headers = self
            .headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}\r\n"));
        let (headers, length) = (headers.collect::<String>(), self.body.len());
        let Self { status, body, .. } = self;
        let text = format!(
            "HTTP/1.1 {status} \r\n{headers}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        stream.write_all(text.as_bytes())
    }
}
