//! The section `elb` of the agent's file.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::Deserialize;

/// The listener for programs written for Elastic Load Balancing.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Where it listens.
    #[serde(default = "usual_listen")]
    pub listen: SocketAddr,
    /// Absent: everywhere but on loopback.
    tls: Option<bool>,
    /// The directory in which access logs of load balancers are written. None: they are not.
    pub access_logs: Option<PathBuf>,
}

fn usual_listen() -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7442)
}

impl Settings {
    /// Adds what is wrong with them to `faults`.
    pub fn check(&self, faults: &mut Vec<String>) {
        if self.listen.port() == 0 {
            faults.push("elb.listen: port 0 is not allowed; use a port from 1 to 65535".into());
        }
        if let Some(directory) = self.access_logs.as_ref().filter(|path| !path.is_absolute()) {
            let directory = directory.display();
            faults.push(format!(
                "elb.access_logs: {directory} is not an absolute path"
            ));
        }
    }

    /// Whether it speaks TLS, with the node's certificate.
    pub fn has_tls(&self) -> bool {
        self.tls.unwrap_or(!self.listen.ip().is_loopback())
    }

    /// Where it listens without TLS, if others than this machine may reach that: keys of certificates are uploaded there.
    pub fn clear(&self) -> Option<SocketAddr> {
        let is_clear = !self.has_tls() && !self.listen.ip().is_loopback();
        is_clear.then_some(self.listen)
    }
}
