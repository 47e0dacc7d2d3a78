//! Reads local client counts for fleet-wide rate limits, and writes the other nodes' counts to HAProxy.

use super::Inspector;
use crate::render::SharedRate;
use crate::runtime::{Clients, RuntimeError, RuntimeSocket};

impl Inspector {
    /// Returns the fleet-wide rate limits in the running configuration.
    pub fn shared_rates(&self) -> Vec<SharedRate> {
        let alive = self.alive().map(|current| current.process);
        let applied = self.shared.applied.lock();
        let applied = applied.as_ref();
        let applied = applied.filter(|(process, _)| alive == Some(*process));
        applied.map_or_else(Vec::new, |(_, rendered)| rendered.shared_rates().to_vec())
    }

    /// Returns this node's client counts for `rate`, which `node_count` nodes share. Clients far below the limit are
    /// omitted.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn clients(&self, rate: &SharedRate, node_count: u32) -> Result<Clients, RuntimeError> {
        // With this threshold, the fleet undercounts a client by at most a quarter of the limit.
        let threshold = rate.requests / 4 / node_count.max(1);
        match self.alive() {
            Some(current) => {
                let socket = RuntimeSocket::new(&current.socket);
                socket.clients(&rate.table, threshold).await
            }
            None => Ok(Clients::new()),
        }
    }

    /// Stores the other nodes' client counts for `rate` in HAProxy.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn tell_clients(
        &self,
        rate: &SharedRate,
        others: &Clients,
    ) -> Result<(), RuntimeError> {
        match self.alive() {
            Some(current) => {
                let socket = RuntimeSocket::new(&current.socket);
                socket.set_clients(&rate.others, others).await
            }
            None => Ok(()),
        }
    }
}
