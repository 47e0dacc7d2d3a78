//! Requests to the loop that publishes names in DNS.

use std::sync::Arc;

use hafleet_api::v1;
use hafleet_dns::publisher::{NamePlan, OperateError};
use tokio::sync::oneshot;

use crate::task_handle::TaskHandle;

/// Of the loop that publishes.
pub type DnsHandle = Arc<TaskHandle<Request, v1::ListDnsResponse>>;

/// Something for the loop to do at its next round.
pub enum Request {
    /// Somebody asks what a round would change.
    Plan(Reply<Vec<NamePlan>>),
    /// A name whose records somebody else made is taken over.
    Adopt(String, Reply<()>),
    /// These names are given up; all, if none is named.
    Release(Vec<String>, Reply<Vec<String>>),
}

/// Where somebody waits.
pub type Reply<T> = oneshot::Sender<Result<T, Undone>>;

/// Why nothing was done.
#[derive(Debug)]
pub enum Undone {
    /// This node does not lead, or no longer.
    NotLeading,
    /// The publisher does not do it.
    Refused(OperateError),
    /// The spec publishes nothing, or cannot be read.
    NothingPublished,
}

impl TaskHandle<Request, v1::ListDnsResponse> {
    /// What a round would change now, after all zones were read.
    pub(crate) async fn plan(&self) -> Result<Vec<NamePlan>, Undone> {
        let plan = self.answer(Request::Plan).await;
        plan.unwrap_or(Err(Undone::NotLeading))
    }

    /// Takes `name` over.
    pub(crate) async fn adopt(&self, name: String) -> Result<(), Undone> {
        let adopted = self.answer(|reply| Request::Adopt(name, reply)).await;
        adopted.unwrap_or(Err(Undone::NotLeading))
    }

    /// Gives `names` up, or all; which they were.
    pub(crate) async fn release(&self, names: Vec<String>) -> Result<Vec<String>, Undone> {
        let released = self.answer(|reply| Request::Release(names, reply)).await;
        released.unwrap_or(Err(Undone::NotLeading))
    }
}
