//! Requests from RPC handlers to the discovery controller.

use std::sync::Arc;

use hafleet_api::v1;
use hafleet_discovery::{Answer, SourceError};
use hafleet_model::{Header, NodeId};
use tokio::sync::oneshot;

use crate::task_handle::TaskHandle;

/// The request queue and status of the discovery controller.
pub type DiscoveryHandle = Arc<TaskHandle<Request, v1::ListSourcesResponse>>;

/// A request that the controller handles in its next iteration.
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Request {
    /// Reports the containers of a node's Docker engine.
    Publish {
        node: NodeId,
        /// The containers, or the error from listing them.
        result: Result<Answer, SourceError>,
    },
    /// Approves the held removals of a backend.
    Confirm {
        backend: String,
        /// The removals that the user saw. If empty, any held removals are approved.
        expected: Vec<String>,
        author: String,
        reply: oneshot::Sender<Result<Confirmed, Unconfirmed>>,
    },
}

/// The result of approving held removals.
#[derive(Debug, Clone, Default)]
pub struct Confirmed {
    pub(crate) gone: Vec<String>,
    /// The header of the newest endpoints document after the approval.
    pub(crate) header: Option<Header>,
}

/// An error from approving held removals.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Unconfirmed {
    /// This node is not the leader, or lost leadership.
    NotLeading,
    /// The backend has no discovery sources.
    UnknownBackend {
        /// The backends that do have sources.
        known: Vec<String>,
    },
    /// The held removals differ from those that the user saw.
    Changed { going: usize },
    /// Writing the endpoints failed.
    Unwritten(String),
}

impl TaskHandle<Request, v1::ListSourcesResponse> {
    /// Approves the held removals of `backend`, and waits until the endpoints are written.
    pub(crate) async fn confirm(
        &self,
        backend: String,
        expected: Vec<String>,
        author: String,
    ) -> Result<Confirmed, Unconfirmed> {
        let response = self.answer(|reply| Request::Confirm {
            backend,
            expected,
            author,
            reply,
        });
        response.await.unwrap_or(Err(Unconfirmed::NotLeading))
    }
}
