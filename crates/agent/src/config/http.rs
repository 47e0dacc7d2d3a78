//! The `[http]` section.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::Deserialize;

/// The settings of the HTTP listener, which serves metrics and the dashboard.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HttpConfig {
    pub listen: SocketAddr,
    /// Whether the listener uses TLS with the node certificate.
    pub tls: bool,
    /// The files with bearer tokens that are accepted instead of a client certificate.
    pub tokens: Vec<PathBuf>,
    pub dashboard: bool,
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            listen: (Ipv4Addr::LOCALHOST, 7443).into(),
            tls: false,
            tokens: Vec::new(),
            dashboard: false,
        }
    }
}

impl HttpConfig {
    pub(super) fn check(&self, errors: &mut Vec<String>) {
        let listen = self.listen;
        if listen.port() == 0 {
            errors.push("http.listen: port 0 is not allowed; use a port from 1 to 65535".into());
        }
        let is_exposed_without_tls = !listen.ip().is_loopback() && !self.tls;
        if is_exposed_without_tls && self.tokens.is_empty() {
            errors.push(format!(
                "http.listen: {listen} is not loopback, so anyone who can reach it could read the \
                 fleet's metrics; set http.tls = true to require a fleet certificate, set \
                 http.tokens, or listen on 127.0.0.1"
            ));
        }
        if is_exposed_without_tls && self.dashboard {
            errors.push(format!(
                "http.dashboard: without TLS, an eavesdropper on {listen} could hijack dashboard \
                 sessions; set http.tls = true, or listen on 127.0.0.1"
            ));
        }
    }
}
