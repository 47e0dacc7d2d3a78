//! Requests to the loop that asks the sources.

use std::sync::Arc;

use hafleet_api::v1;
use hafleet_discovery::{Answer, SourceError};
use hafleet_model::{Header, NodeId};
use tokio::sync::oneshot;

use crate::task_handle::TaskHandle;

/// Of the loop that asks the sources.
pub type DiscoveryHandle = Arc<TaskHandle<Request, v1::ListSourcesResponse>>;

/// Something for the loop to do at its next round.
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Request {
    /// A node says what its own engine has.
    Publish {
        node: NodeId,
        /// What it has, or why that is not known.
        result: Result<Answer, SourceError>,
    },
    /// A person lets through what is held back of a backend.
    Confirm {
        backend: String,
        /// The servers that would go, as the person saw them; empty for whichever would.
        expected: Vec<String>,
        author: String,
        reply: oneshot::Sender<Result<Confirmed, Unconfirmed>>,
    },
}

/// What became of a confirmation.
#[derive(Debug, Clone, Default)]
pub struct Confirmed {
    /// The servers that went.
    pub(crate) gone: Vec<String>,
    /// The newest endpoints after it.
    pub(crate) header: Option<Header>,
}

/// Why nothing was confirmed.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Unconfirmed {
    /// This node does not lead, or no longer.
    NotLeading,
    /// No source is a source of that backend.
    UnknownBackend {
        /// Those that have sources.
        known: Vec<String>,
    },
    /// Others would go than the person saw.
    Changed { going: usize },
    /// It could not be written.
    Unwritten(String),
}

impl TaskHandle<Request, v1::ListSourcesResponse> {
    /// Has what is held back of `backend` let through, and waits until it is written.
    pub(crate) async fn confirm(
        &self,
        backend: String,
        expected: Vec<String>,
        author: String,
    ) -> Result<Confirmed, Unconfirmed> {
        let confirmed = self.answer(|reply| Request::Confirm {
            backend,
            expected,
            author,
            reply,
        });
        confirmed.await.unwrap_or(Err(Unconfirmed::NotLeading))
    }
}
