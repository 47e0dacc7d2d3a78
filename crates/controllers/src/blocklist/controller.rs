//! Applies the blocklist to the local HAProxy, without waiting for a reload. Each node expires blocks independently.

use std::sync::Arc;
use std::time::Duration;

use hafleet_dataplane::{ListsCache, StartupWait};
use hafleet_haproxy::{BlockError, Blocker, ProcessId};
use hafleet_model::{Document, DocumentKind, Revision, with_causes};
use hafleet_state::freshness::Freshness;
use hafleet_state::{Activation, Fleet, Outcome, Reconcile, Schedule, wait_until};
use tokio::sync::watch;
use tokio::time::Instant;

/// The loop also runs periodically, to revert external changes to the map in which HAProxy holds the blocks.
pub const SCHEDULE: Schedule = Schedule::every_ms(10_000).backoff_ms(200, 10_000);

/// How often the loop checks whether a reload has finished.
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The state of the blocklist in the local HAProxy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlocklistStatus {
    /// The last revision that was applied.
    pub applied: Option<Revision>,
    /// The reason why the newest revision is not applied.
    pub problem: Option<String>,
    /// Whether the blocklist has entries, but the HAProxy configuration has no rule that enforces them.
    lacks_deny_rule: bool,
}

impl BlocklistStatus {
    /// Returns the message for the `BlocksNotEnforced` condition in this node's report, or `None` if it does not apply.
    pub fn condition(&self) -> Option<String> {
        self.problem.clone().filter(|_| self.lacks_deny_rule)
    }
}

/// The blocklist on this node, shared by its controller, RPC handlers and metrics.
#[derive(Clone)]
pub struct BlocklistHandle {
    pub fleet: Fleet,
    /// Provides the check that rejects a block if it would lock out the caller, a node or a trusted proxy.
    pub lists: ListsCache,
    /// Changes the blocks in the local HAProxy. `None` on a witness, a node that runs no HAProxy.
    pub blocker: Option<Blocker>,
    pub status: watch::Sender<BlocklistStatus>,
}

pub struct BlocklistController {
    fleet: Fleet,
    blocker: Blocker,
    document: watch::Receiver<Option<Arc<Document>>>,
    status: watch::Sender<BlocklistStatus>,
    haproxy_process: Option<ProcessId>,
    next_expiry: Option<Instant>,
    startup_wait: StartupWait,
    /// The stored revision when the agent started. HAProxy may enforce a newer one that the node could not save.
    initial_revision: Option<Revision>,
}

impl BlocklistController {
    /// Creates the controller, unless this node has no HAProxy.
    pub fn new(blocklist: &BlocklistHandle) -> Option<Self> {
        Some(Self {
            document: blocklist.fleet.cluster.document(DocumentKind::Blocks),
            fleet: blocklist.fleet.clone(),
            blocker: blocklist.blocker.clone()?,
            status: blocklist.status.clone(),
            haproxy_process: None,
            next_expiry: None,
            startup_wait: StartupWait::default(),
            initial_revision: blocklist.fleet.blocks.newest().revision,
        })
    }
}

impl Reconcile for BlocklistController {
    const NAME: &'static str = "blocks";

    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.document.changed() => {}
            () = self.blocker.wait_for_new_process(self.haproxy_process) => {}
            () = wait_until(self.next_expiry) => {}
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        self.document.mark_unchanged();
        self.haproxy_process = self.blocker.process();
        // An expiry in the past would wake the loop continuously if this round ends early.
        self.next_expiry = None;
        let has_quorum = self.fleet.view().has_quorum();
        let freshness = Freshness::of(&self.fleet, &[DocumentKind::Blocks]);
        if let Some(until) = self.startup_wait.next_check(freshness, Instant::now())
            && self.haproxy_process.is_some()
        {
            let reason = "waiting for the fleet's newest blocklist";
            return Outcome::Deferred { until, reason };
        }
        let stored = self.fleet.blocks.newest();
        // A node that has lost its store must not lift the running HAProxy's blocks before it has fetched them again.
        let may_arrive =
            || self.fleet.specs.document().is_none() || self.fleet.is_behind(DocumentKind::Blocks);
        if stored.revision.is_none() && self.haproxy_process.is_some() && may_arrive() {
            return Outcome::Idle("the blocklist has not arrived yet");
        }
        let is_confirmed = (has_quorum && matches!(freshness, Freshness::Current))
            || stored.revision != self.initial_revision
            || self.status.borrow().applied.is_some();
        let active = stored.unexpired();
        if !is_confirmed {
            match self
                .blocker
                .keep_blocks_beyond(&stored.value, &active)
                .await
            {
                Ok(false) => {}
                Ok(true) => return Outcome::Idle("HAProxy has newer blocks than the store"),
                Err(error) => return Outcome::Failed(with_causes(&error)),
            }
        }
        let next_expiry_ms = active.next_expiry();
        self.next_expiry = next_expiry_ms.and_then(|ms| stored.clock.instant_at(ms));
        let result = self.blocker.block(&active).await;
        let is_new = self.status.borrow().applied != stored.revision;
        if is_new && result.is_ok() && self.blocker.has_successor(self.haproxy_process) {
            let until = Instant::now() + RELOAD_POLL_INTERVAL;
            let reason = "waiting for the new HAProxy process";
            return Outcome::Deferred { until, reason };
        }
        let problem = result.as_ref().err().map(|error| with_causes(error));
        self.status.send_modify(|status| {
            if problem.is_none() {
                status.applied = stored.revision;
            }
            status.problem.clone_from(&problem);
            status.lacks_deny_rule = matches!(
                result,
                Err(BlockError::NoBlockRule | BlockError::NoUserAgentRule)
            );
        });
        if !active.networks.is_empty() {
            // Reading HAProxy's counters of rejected requests also saves them, so that they survive a reload.
            self.blocker.counts().await;
        }
        match (result, problem) {
            (Err(BlockError::NoBlockRule | BlockError::NoUserAgentRule), _) => {
                Outcome::Idle("the HAProxy configuration has no rule that rejects blocked clients")
            }
            (_, Some(problem)) => Outcome::Failed(problem),
            (_, None) => Outcome::Done,
        }
    }
}
