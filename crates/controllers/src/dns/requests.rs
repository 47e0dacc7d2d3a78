//! Requests from RPC handlers to the DNS controller.

use std::sync::Arc;

use hafleet_api::v1;
use hafleet_dns::publisher::{NamePlan, OperateError};
use tokio::sync::oneshot;

use crate::task_handle::TaskHandle;

/// The request queue and status of the DNS controller.
pub type DnsHandle = Arc<TaskHandle<Request, v1::ListDnsResponse>>;

/// A request that the controller handles in its next iteration.
pub enum Request {
    /// Computes the pending changes without applying them.
    Plan(Reply<Vec<NamePlan>>),
    /// Takes ownership of a name whose records were created outside this fleet.
    Adopt(String, Reply<()>),
    /// Gives up ownership of the listed names, or of all names if the list is empty.
    Release(Vec<String>, Reply<Vec<String>>),
}

/// The channel on which the caller waits for the result.
pub type Reply<T> = oneshot::Sender<Result<T, Undone>>;

/// An error from a request to the DNS controller.
#[derive(Debug)]
pub enum Undone {
    /// This node is not the leader, or lost leadership.
    NotLeading,
    /// The publisher rejected the request or failed to execute it.
    Refused(OperateError),
    /// The spec has no DNS records, or cannot be parsed.
    NothingPublished,
}

impl TaskHandle<Request, v1::ListDnsResponse> {
    /// Reads all zones and returns the changes that the publisher would make.
    pub(crate) async fn plan(&self) -> Result<Vec<NamePlan>, Undone> {
        let plan = self.answer(Request::Plan).await;
        plan.unwrap_or(Err(Undone::NotLeading))
    }

    /// Takes ownership of `name`.
    pub(crate) async fn adopt(&self, name: String) -> Result<(), Undone> {
        let adopted = self.answer(|reply| Request::Adopt(name, reply)).await;
        adopted.unwrap_or(Err(Undone::NotLeading))
    }

    /// Gives up ownership of `names`, or of all names if it is empty. Returns the released names.
    pub(crate) async fn release(&self, names: Vec<String>) -> Result<Vec<String>, Undone> {
        let released = self.answer(|reply| Request::Release(names, reply)).await;
        released.unwrap_or(Err(Undone::NotLeading))
    }
}
