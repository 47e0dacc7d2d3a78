//! The section `http`: the listener for machines.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::Deserialize;

/// The listener for machines.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HttpConfig {
    /// Where it listens.
    pub listen: SocketAddr,
    /// Whether it speaks TLS, with the node's certificate.
    pub tls: bool,
    /// Files with tokens that are taken in place of a certificate.
    pub tokens: Vec<PathBuf>,
    /// Whether people find the dashboard there.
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
    pub(super) fn check(&self, faults: &mut Vec<String>) {
        let listen = self.listen;
        if listen.port() == 0 {
            faults.push("http.listen: port 0 is not allowed; use a port from 1 to 65535".into());
        }
        let is_clear = !listen.ip().is_loopback() && !self.tls;
        if is_clear && self.tokens.is_empty() {
            faults.push(format!(
                "http.listen: {listen} is not loopback, so anyone who can reach it could read the \
                 fleet's metrics; set http.tls = true to require a fleet certificate, set \
                 http.tokens, or listen on 127.0.0.1"
            ));
        }
        if is_clear && self.dashboard {
            faults.push(format!(
                "http.dashboard: without TLS, an eavesdropper on {listen} could hijack dashboard \
                 sessions; set http.tls = true, or listen on 127.0.0.1"
            ));
        }
    }
}
