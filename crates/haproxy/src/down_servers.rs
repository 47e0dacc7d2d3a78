//! Carries failed health checks over to servers that HAProxy sees for the first time, as in a renamed backend.
//!
//! HAProxy identifies a server by its backend and its name. This module identifies it by address, port and health check.

use std::collections::BTreeSet;

use hafleet_model::Digest;

use crate::plan::AppliedConfig;
use crate::render::{RenderedBackend, RenderedServer};
use crate::runtime::{ServerState, ServersState};

/// The health check, the IP address or host name, and the port of each server that is down in the running process.
#[derive(Debug, Default)]
pub(crate) struct DownServers(BTreeSet<(Digest, String, u16)>);

impl DownServers {
    /// Collects the down servers of a process that runs `applied`.
    pub(crate) fn new(running: &ServersState, applied: &AppliedConfig) -> Self {
        let mut down = BTreeSet::new();
        for state in running.iter().filter(|state| state.is_down()) {
            if let Some(check) = applied.checks.get(&state.backend) {
                down.extend(running_endpoints(state).map(|(host, port)| (*check, host, port)));
            }
        }
        Self(down)
    }

    /// Returns whether the running process has found that `server` fails the health check of `backend`.
    pub(crate) fn contains(&self, backend: &RenderedBackend, server: &RenderedServer) -> bool {
        let Some(check) = backend.check_digest.filter(|_| server.is_checked) else {
            return false;
        };
        desired_endpoint(server).is_some_and(|(host, port)| self.0.contains(&(check, host, port)))
    }
}

/// Returns the IP address and the host name of a running server, as far as it has them, each with the port.
pub(crate) fn running_endpoints(state: &ServerState) -> impl Iterator<Item = (String, u16)> {
    let address = state.address.map(|address| address.to_string());
    let hosts = address.into_iter().chain(state.host_name.clone());
    hosts.map(|host| (host, state.port))
}

/// Returns the IP address or host name of `server` with its port, or `None` for a UNIX socket.
pub(crate) fn desired_endpoint(server: &RenderedServer) -> Option<(String, u16)> {
    let address = server.address.map(|address| address.to_string());
    let host = address.or_else(|| server.host_name().map(str::to_owned))?;
    Some((host, server.port))
}
