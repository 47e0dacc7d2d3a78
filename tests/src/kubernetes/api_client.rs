//! A blocking client for the Kubernetes API. Unlike kubectl, it is fast enough to create hundreds of objects.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;

use crate::namespace::Namespace;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A client that authenticates with a bearer token. All methods but [`Self::request`] panic if the request fails.
#[derive(Debug)]
pub struct ApiClient {
    namespace: Arc<Namespace>,
    address: SocketAddr,
    tls: Arc<ClientConfig>,
    token: String,
}

impl ApiClient {
    pub(super) fn new(
        namespace: Arc<Namespace>,
        address: SocketAddr,
        ca: CertificateDer<'static>,
        token: &str,
    ) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add(ca).expect("CA certificate should be valid");
        let tls = ClientConfig::builder_with_provider(
            rustls::crypto::aws_lc_rs::default_provider().into(),
        )
        .with_safe_default_protocol_versions()
        .expect("default TLS versions should be supported")
        .with_root_certificates(roots)
        .with_no_client_auth();
        Self {
            namespace,
            address,
            tls: tls.into(),
            token: token.to_owned(),
        }
    }

    #[track_caller]
    pub fn get(&self, path: &str) -> String {
        self.expect_success("GET", path, "")
    }

    /// Adds `object` to the collection at `path`.
    #[track_caller]
    pub fn create(&self, path: &str, object: &Value) {
        self.expect_success("POST", path, &object.to_string());
    }

    /// Applies a JSON merge patch (RFC 7386). A list in the patch replaces the entire existing list.
    #[track_caller]
    pub fn patch(&self, path: &str, patch: &Value) {
        self.expect_success("PATCH", path, &patch.to_string());
    }

    #[track_caller]
    pub fn delete(&self, path: &str) {
        self.expect_success("DELETE", path, "");
    }

    /// Sends one request on a new connection, and returns the response body.
    ///
    /// # Errors
    /// Returns the connection error, or the whole response if its status is not 2xx.
    pub fn request(&self, method: &str, path: &str, body: &str) -> Result<String, String> {
        let content_type = if method == "PATCH" {
            "merge-patch+json"
        } else {
            "json"
        };
        // With HTTP/1.0, the response is not chunked and ends when the connection closes.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nAuthorization: Bearer {}\r\nContent-Type: application/{content_type}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            self.token,
            body.len()
        );
        let response = self
            .namespace
            .run(|| self.exchange(&request))
            .map_err(|error| error.to_string())?;
        match response.split_once("\r\n\r\n") {
            Some((head, body)) if head.starts_with("HTTP/1.0 2") => Ok(body.to_owned()),
            _ => Err(response),
        }
    }

    #[track_caller]
    fn expect_success(&self, method: &str, path: &str, body: &str) -> String {
        self.request(method, path, body)
            .unwrap_or_else(|error| panic!("{method} {path}: {error}"))
    }

    fn exchange(&self, request: &str) -> io::Result<String> {
        let socket = TcpStream::connect_timeout(&self.address, TIMEOUT)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_nodelay(true)?;
        let connection =
            ClientConnection::new(Arc::clone(&self.tls), ServerName::from(self.address.ip()));
        let mut stream = StreamOwned::new(connection.map_err(io::Error::other)?, socket);
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    }
}
