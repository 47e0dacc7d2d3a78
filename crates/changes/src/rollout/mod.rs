//! Canary rollouts. [`start`] starts a rollout, and [`waves`] advances, pauses or aborts it. The leader's
//! [`controller`] decides when to take each step.

pub(crate) mod analysis;
pub(crate) mod assessment;
pub mod controller;
pub(crate) mod excuses;
mod history;
pub(crate) mod outcomes;
mod server_checks;
pub(crate) mod start;
pub(crate) mod status;
mod watch;
pub(crate) mod waves;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hafleet_model::NodeId;
use hafleet_model::rollout::ProblemKey;
use hafleet_query::{PartialResult, PartialResultRequest};
use hafleet_rollout::Baseline;
use hafleet_state::{Fleet, PartialResultError};
use tokio::sync::watch::Sender;

use crate::commit::SpecWriter;
use crate::rollout_store::RolloutStore;
use crate::validate::Validator;
use assessment::ChangeChecks;
use outcomes::RolloutOutcomes;
use status::RolloutStatus;

/// The statistics of the fleet's HAProxy processes.
#[async_trait]
pub trait NodeStatistics: Send + Sync {
    /// Queries the HAProxy of `node`.
    async fn query(
        &self,
        node: &NodeId,
        request: &PartialResultRequest,
        timeout: Duration,
    ) -> Result<PartialResult, PartialResultError>;

    /// Returns the recent traffic of this node.
    fn baseline(&self) -> Baseline;
}

/// The fleet's critical problems, as `hafleet status` lists them.
pub trait CriticalProblems: Send + Sync {
    fn critical(&self) -> BTreeSet<ProblemKey>;
}

/// The state transitions of rollouts, shared by the RPC handlers and the leader's controller.
#[derive(Clone)]
pub struct Rollouts {
    pub(crate) fleet: Fleet,
    pub(crate) validator: Validator,
    pub(crate) writer: Arc<SpecWriter>,
    pub(crate) store: RolloutStore,
    pub(crate) statistics: Arc<dyn NodeStatistics>,
    pub(crate) problems: Arc<dyn CriticalProblems>,
    /// The status of the wave that this node is analysing as the leader.
    pub(crate) status: Sender<Option<RolloutStatus>>,
    pub(crate) checks: ChangeChecks,
    /// The outcomes of the rollouts that ended while this node was the leader.
    pub outcomes: RolloutOutcomes,
}
