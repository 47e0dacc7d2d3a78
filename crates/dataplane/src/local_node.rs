//! The state that the control loop shares with RPC handlers and metrics.

use std::path::{Path, PathBuf};

use hafleet_haproxy::{NodeTraffic, OldProcess, RuntimeError, UnexpectedExit};
use hafleet_model::Revision;
use hafleet_state::Fleet;
use tokio::sync::watch;

use crate::local_config::LocalConfigStore;
use crate::metrics::ApplyMetrics;
use crate::reloads::ReloadLog;
use crate::renderer::Renderer;

/// Handles to this node's data plane. Clones share the same state.
#[derive(Clone)]
pub struct LocalNode {
    pub fleet: Fleet,
    pub renderer: Renderer,
    pub local_config: LocalConfigStore,
    /// Recent reloads and pending reload requests.
    pub reloads: ReloadLog,
    pub metrics: ApplyMetrics,
    pub observation: watch::Sender<ProxyObservation>,
    /// The file that holds the running spec while this node rejects a newer one.
    pub(crate) running_spec_path: PathBuf,
}

impl LocalNode {
    pub fn new(renderer: Renderer, local_config: LocalConfigStore, data_dir: &Path) -> Self {
        Self {
            fleet: renderer.fleet.clone(),
            renderer,
            local_config,
            reloads: ReloadLog::in_data_dir(data_dir),
            metrics: ApplyMetrics::default(),
            observation: watch::Sender::default(),
            running_spec_path: data_dir.join("running-spec.json"),
        }
    }

    /// Returns the traffic counters of this node's HAProxy, including old processes. This is the single source for all
    /// reported connection, request and error counts.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn traffic(&self) -> Result<NodeTraffic, RuntimeError> {
        let traffic = self.renderer.inspector.traffic().await?;
        Ok(traffic.with_old_processes(&self.observation.borrow().old_processes))
    }
}

/// Details from the last inspection of HAProxy. They are not gossiped, because they are large or change often.
#[derive(Debug, Clone, Default)]
pub struct ProxyObservation {
    /// Old processes that are still draining connections, oldest first.
    pub old_processes: Vec<OldProcess>,
    pub last_exit: Option<UnexpectedExit>,
    /// External changes to HAProxy that the agent detected and reverted.
    pub drift: Vec<String>,
    /// The revision of the overrides that HAProxy has applied.
    pub overrides: Option<Revision>,
}
