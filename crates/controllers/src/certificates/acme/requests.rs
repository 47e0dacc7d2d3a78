//! Requests to the loop that orders certificates.

use std::sync::Arc;

use hafleet_api::{Failure, v1};
use tokio::sync::oneshot;

use crate::task_handle::TaskHandle;

/// Of the loop that orders.
pub type AcmeHandle = Arc<TaskHandle<Request, v1::ListCertificateOrdersResponse>>;

/// Certificates are to be ordered at once.
pub struct Request {
    pub(super) names: Vec<String>,
    /// Others may have their keys: those that there are, are to be revoked.
    pub(super) revokes: bool,
    /// Who wants it.
    pub(super) author: String,
    pub(super) reply: oneshot::Sender<Result<Vec<String>, Unordered>>,
}

/// Why they are not.
#[derive(Debug)]
pub(crate) enum Unordered {
    /// This node does not lead, or no longer.
    NotLeading,
    /// The spec orders none of that name.
    Unknown(String),
    /// It could not be written down, so that the next leader would not know of it.
    Unwritten(Failure),
}

impl TaskHandle<Request, v1::ListCertificateOrdersResponse> {
    /// Has the certificates `names` ordered at once, whenever they are due, in the name of `author`; and those that there are revoked
    /// then, if `revokes`. Returns those that the fleet cannot have revoked, since it did not get them itself.
    pub(crate) async fn order(
        &self,
        names: Vec<String>,
        revokes: bool,
        author: String,
    ) -> Result<Vec<String>, Unordered> {
        let asked = self.answer(|reply| Request {
            names,
            revokes,
            author,
            reply,
        });
        asked.await.unwrap_or(Err(Unordered::NotLeading))
    }
}
