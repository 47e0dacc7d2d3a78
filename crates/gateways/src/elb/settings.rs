//! The `[elb]` section of `agent.toml`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::Deserialize;

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    #[serde(default = "default_listen")]
    pub listen: SocketAddr,
    /// Whether to use TLS. By default, TLS is used unless `listen` is a loopback address.
    tls: Option<bool>,
    /// The directory for access logs. If unset, none are written.
    pub access_logs: Option<PathBuf>,
}

fn default_listen() -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7442)
}

impl Settings {
    pub fn check(&self, errors: &mut Vec<String>) {
        if self.listen.port() == 0 {
            errors.push("elb.listen: port 0 is not allowed; use a port from 1 to 65535".into());
        }
        if let Some(directory) = self.access_logs.as_ref().filter(|path| !path.is_absolute()) {
            let directory = directory.display();
            errors.push(format!(
                "elb.access_logs: {directory} is not an absolute path"
            ));
        }
    }

    /// Returns whether the listener uses TLS. If so, it presents the node's certificate.
    pub fn has_tls(&self) -> bool {
        self.tls.unwrap_or(!self.listen.ip().is_loopback())
    }

    /// Returns the listen address if other hosts can reach it without TLS. Such a listener exposes the private keys
    /// that clients upload.
    pub fn plaintext_address(&self) -> Option<SocketAddr> {
        let is_exposed = !self.has_tls() && !self.listen.ip().is_loopback();
        is_exposed.then_some(self.listen)
    }
}
