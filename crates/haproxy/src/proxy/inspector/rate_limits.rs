//! Exchanges per-client request counts with HAProxy's stick tables, so that rate limits apply across the fleet.
//!
//! Each limit has two tables. HAProxy counts this node's requests in `table`, and the agent writes the other nodes' counts
//! to `peer_table`.

use super::Inspector;
use crate::render::SharedRateLimit;
use crate::runtime::{ClientRates, RuntimeError, RuntimeSocket};

impl Inspector {
    /// Returns the fleet-wide rate limits in the running configuration.
    pub fn shared_rates(&self) -> Vec<SharedRateLimit> {
        let live_process = self.live_process().map(|current| current.process);
        let applied = self.shared.last_applied.lock();
        let applied = applied.as_ref();
        let applied = applied.filter(|(process, _)| live_process == Some(*process));
        applied.map_or_else(Vec::new, |(_, rendered)| rendered.shared_rates().to_vec())
    }

    /// Returns this node's request count per client. Clients that are far below `limit` are omitted. `node_count` is
    /// the number of nodes that share the limit.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn client_rates(
        &self,
        limit: &SharedRateLimit,
        node_count: u32,
    ) -> Result<ClientRates, RuntimeError> {
        // Counts up to `threshold` are omitted. A client's omitted counts thus total at most a quarter of the limit.
        let threshold = limit.requests / 4 / node_count.max(1);
        let query = |socket: RuntimeSocket| async move {
            socket.client_rates(&limit.table, threshold).await
        };
        Ok(self.query_active(query).await?.unwrap_or_default())
    }

    /// Stores the other nodes' client counts for `limit` in HAProxy.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn set_remote_client_rates(
        &self,
        limit: &SharedRateLimit,
        remote_rates: &ClientRates,
    ) -> Result<(), RuntimeError> {
        let update = |socket: RuntimeSocket| async move {
            socket
                .set_client_rates(&limit.peer_table, remote_rates)
                .await
        };
        self.query_active(update).await.map(drop)
    }
}
