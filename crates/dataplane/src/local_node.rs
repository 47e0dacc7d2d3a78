//! The state that the control loop shares with RPC handlers and metrics.

use std::path::Path;

use hafleet_haproxy::{NodeFigures, OldProcess, RuntimeError};
use hafleet_model::Revision;
use hafleet_state::Fleet;
use tokio::sync::watch;

use crate::local_config::LocalConfigStore;
use crate::metrics::ApplyMetrics;
use crate::reloads::ReloadLog;
use crate::renderer::Renderer;

/// The handles on this node's data plane. Clones share them.
#[derive(Clone)]
pub struct LocalNode {
    /// The fleet that the node belongs to.
    pub fleet: Fleet,
    /// The path from specs to its configuration.
    pub renderer: Renderer,
    /// The spec that it runs instead of the fleet's, if any.
    pub local_config: LocalConfigStore,
    /// Recent reloads, and requests for another.
    pub reloads: ReloadLog,
    /// Counters of the changes to HAProxy.
    pub metrics: ApplyMetrics,
    /// The last observation of HAProxy.
    pub last_seen: watch::Sender<LastSeen>,
}

impl LocalNode {
    /// Opens the reload log in `data_dir`.
    pub fn new(renderer: Renderer, local_config: LocalConfigStore, data_dir: &Path) -> Self {
        Self {
            fleet: renderer.fleet.clone(),
            renderer,
            local_config,
            reloads: ReloadLog::open(data_dir.join("haproxy").join("reloads.json")),
            metrics: ApplyMetrics::default(),
            last_seen: watch::Sender::default(),
        }
    }

    /// What clients have of this node's HAProxy. Whatever tells how many connections, requests and errors there are has it from here.
    ///
    /// # Errors
    /// When HAProxy runs but does not answer.
    pub async fn figures(&self) -> Result<NodeFigures, RuntimeError> {
        let figures = self.renderer.inspector.figures().await?;
        Ok(figures.with(&self.last_seen.borrow().old_processes))
    }
}

/// What only the node itself knows of its HAProxy: too much, and changing too fast, for gossip.
#[derive(Debug, Clone, Default)]
pub struct LastSeen {
    /// Processes that are still finishing, oldest first.
    pub old_processes: Vec<OldProcess>,
    /// What was found changed behind the agent's back and was put right.
    pub drift: Vec<String>,
    /// The overrides that it has.
    pub overrides: Option<Revision>,
}
