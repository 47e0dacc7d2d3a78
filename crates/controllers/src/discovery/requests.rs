//! Requests from RPC handlers to the discovery controller.

use std::sync::Arc;

use hafleet_api::v1;
use hafleet_discovery::{SourceError, SourceResponse};
use hafleet_model::{Header, NodeId};
use tokio::sync::oneshot;

use crate::task_handle::TaskHandle;

/// The request queue and status of the discovery controller.
pub type DiscoveryHandle = Arc<TaskHandle<DiscoveryRequest, v1::ListSourcesResponse>>;

/// A request that the controller handles in its next round.
pub enum DiscoveryRequest {
    /// Reports the containers of a node's Docker engine.
    Publish {
        node: NodeId,
        result: Result<SourceResponse, SourceError>,
    },
    /// Approves a backend's *held removals*: server removals that discovery has deferred because they look implausible.
    Confirm {
        backend: String,
        /// The servers that the user expects to be removed. If the list is empty, all held removals are approved.
        expected: Vec<String>,
        author: String,
        reply: oneshot::Sender<Result<Approval, ApprovalError>>,
    },
}

#[derive(Debug, Clone, Default)]
pub struct Approval {
    pub(crate) removed: Vec<String>,
    /// The header of the newest endpoints document after the approval.
    pub(crate) header: Option<Header>,
}

#[derive(Debug, Clone)]
pub enum ApprovalError {
    /// This node is not the leader, or lost leadership.
    NotLeader,
    /// The backend has no discovery sources.
    UnknownBackend {
        /// The backends that do have sources.
        known: Vec<String>,
    },
    /// The held removals differ from those that the user expected. `removals` is their current number.
    Changed {
        removals: usize,
    },
    WriteFailed(String),
}

impl TaskHandle<DiscoveryRequest, v1::ListSourcesResponse> {
    /// Approves the held removals of `backend`, and waits until the endpoints are written.
    pub(crate) async fn confirm(
        &self,
        backend: String,
        expected: Vec<String>,
        author: String,
    ) -> Result<Approval, ApprovalError> {
        let response = self.call(|reply| DiscoveryRequest::Confirm {
            backend,
            expected,
            author,
            reply,
        });
        response.await.unwrap_or(Err(ApprovalError::NotLeader))
    }
}
