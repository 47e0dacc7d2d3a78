//! Requests from RPC handlers to the DNS controller. Its *publisher* updates the records of the DNS names that the
//! fleet owns.

use std::sync::Arc;

use hafleet_api::v1;
use hafleet_dns::publisher::{NamePlan, OperationError};
use tokio::sync::oneshot;

use crate::task_handle::TaskHandle;

/// The request queue and status of the DNS controller.
pub type DnsHandle = Arc<TaskHandle<DnsRequest, v1::ListDnsResponse>>;

/// A request that the controller handles in its next round.
pub enum DnsRequest {
    /// Computes the pending changes without applying them.
    Plan(Reply<Vec<NamePlan>>),
    /// Takes ownership of a name whose records were created outside this fleet.
    Adopt(String, Reply<()>),
    /// Gives up ownership of the listed names, or of all names if the list is empty.
    Release(Vec<String>, Reply<Vec<String>>),
    /// After a restore from a backup, takes over the spec's names from the fleet that made the backup.
    TakeOver(Reply<Vec<String>>),
}

pub type Reply<T> = oneshot::Sender<Result<T, DnsRequestError>>;

#[derive(Debug)]
pub enum DnsRequestError {
    /// This node is not the leader, or lost leadership.
    NotLeader,
    /// The publisher rejected the request or failed to execute it.
    Publisher(OperationError),
    /// The spec has no DNS records, or cannot be parsed.
    NothingPublished,
}

impl TaskHandle<DnsRequest, v1::ListDnsResponse> {
    pub(crate) async fn plan(&self) -> Result<Vec<NamePlan>, DnsRequestError> {
        let plan = self.call(DnsRequest::Plan).await;
        plan.unwrap_or(Err(DnsRequestError::NotLeader))
    }

    pub(crate) async fn adopt(&self, name: String) -> Result<(), DnsRequestError> {
        let adopted = self.call(|reply| DnsRequest::Adopt(name, reply)).await;
        adopted.unwrap_or(Err(DnsRequestError::NotLeader))
    }

    /// Returns the names that were taken from another fleet.
    pub(crate) async fn take_over(&self) -> Result<Vec<String>, DnsRequestError> {
        let taken = self.call(DnsRequest::TakeOver).await;
        taken.unwrap_or(Err(DnsRequestError::NotLeader))
    }

    /// Returns the names that were released.
    pub(crate) async fn release(&self, names: Vec<String>) -> Result<Vec<String>, DnsRequestError> {
        let released = self.call(|reply| DnsRequest::Release(names, reply)).await;
        released.unwrap_or(Err(DnsRequestError::NotLeader))
    }
}
