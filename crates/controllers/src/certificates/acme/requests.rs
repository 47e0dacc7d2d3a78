//! Requests from RPC handlers to the ACME controller.

use std::sync::Arc;

use hafleet_api::{Failure, v1};
use tokio::sync::oneshot;

use crate::task_handle::TaskHandle;

/// The handle through which RPC handlers send requests to the ACME controller and read its status.
pub type AcmeHandle = Arc<TaskHandle<RenewRequest, v1::ListCertificateOrdersResponse>>;

/// A request to order certificates now, even if they are not due.
pub struct RenewRequest {
    /// The entry in the spec's `certificates`, or `None` for all certificates.
    pub(super) name: Option<String>,
    /// Whether to revoke the current certificates, because their keys may be compromised.
    pub(super) revoke: bool,
    pub(super) author: String,
    pub(super) reply: oneshot::Sender<Result<RenewResponse, RenewError>>,
}

/// The certificates that a [`RenewRequest`] cannot take care of.
#[derive(Default)]
pub(crate) struct RenewResponse {
    /// With `revoke`: the entries whose current certificate a user uploaded. The fleet replaces but cannot revoke it.
    pub(super) unrevoked: Vec<String>,
    /// For all certificates: those that a user has to replace, because they were uploaded or are used without an entry.
    pub(super) unmanaged: Vec<String>,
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
    /// Requests an immediate renewal of the certificate `name`, or of all. With `revoke`, the current certificates are
    /// revoked once replaced.
    pub(crate) async fn renew(
        &self,
        name: Option<String>,
        revoke: bool,
        author: String,
    ) -> Result<RenewResponse, RenewError> {
        let response = self.call(|reply| RenewRequest {
            name,
            revoke,
            author,
            reply,
        });
        response.await.unwrap_or(Err(RenewError::NotLeading))
    }
}
