//! Requests from RPC handlers to the ACME controller.

use std::sync::Arc;

use hafleet_api::{Failure, v1};
use tokio::sync::oneshot;

use crate::task_handle::TaskHandle;

/// The handle through which RPC handlers send requests to the ACME controller and read its status.
pub type AcmeHandle = Arc<TaskHandle<RenewRequest, v1::ListCertificateOrdersResponse>>;

/// A request to order certificates now, even if they are not due.
pub struct RenewRequest {
    pub(super) names: Vec<String>,
    /// Whether to revoke the current certificates, because their keys may be compromised.
    pub(super) revoke: bool,
    pub(super) author: String,
    pub(super) reply: oneshot::Sender<Result<Vec<String>, RenewError>>,
}

#[derive(Debug)]
pub(crate) enum RenewError {
    /// This node is not the leader, or has stepped down.
    NotLeading,
    /// The spec orders no certificate with this name.
    UnknownCertificate(String),
    /// The request could not be stored, so the next leader would not know about it.
    Store(Failure),
}

impl TaskHandle<RenewRequest, v1::ListCertificateOrdersResponse> {
    /// Requests an immediate renewal of the certificates `names`. With `revoke`, the current certificates are revoked
    /// once replaced. Returns the names of any certificates that the fleet did not order, and therefore cannot revoke.
    pub(crate) async fn renew(
        &self,
        names: Vec<String>,
        revoke: bool,
        author: String,
    ) -> Result<Vec<String>, RenewError> {
        let response = self.call(|reply| RenewRequest {
            names,
            revoke,
            author,
            reply,
        });
        response.await.unwrap_or(Err(RenewError::NotLeading))
    }
}
