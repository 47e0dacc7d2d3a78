//! Applies the blocklist to the local HAProxy, without waiting for any other change. Each node expires blocks by itself.

use std::sync::Arc;

use hafleet_dataplane::ListsCache;
use hafleet_haproxy::{BlockError, Blocker, ProcessId};
use hafleet_model::{Document, DocumentKind, Revision, with_causes};
use hafleet_state::{Activation, BlocksCache, Fleet, Outcome, Pace, Reconcile, wait_until};
use tokio::sync::watch;
use tokio::time::Instant;

/// What others change in HAProxy's map is put right at this pace.
pub const PACE: Pace = Pace::every_ms(10_000).backoff_ms(200, 10_000);

/// What of the blocks this node's HAProxy has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Standing {
    /// The revision that it has last had.
    pub applied: Option<Revision>,
    /// Why it does not have the newest.
    pub problem: Option<String>,
}

/// The blocklist on this node, shared by its controller, RPC handlers and metrics.
#[derive(Clone)]
pub struct Blocklist {
    /// The fleet that stores it.
    pub fleet: Fleet,
    /// The source of the guard against lockouts.
    pub lists: ListsCache,
    /// `None` on a witness.
    pub blocker: Option<Blocker>,
    /// The revision that HAProxy has.
    pub standing: watch::Sender<Standing>,
}

/// Brings the blocks to this node's HAProxy.
pub struct BlocklistController {
    cache: BlocksCache,
    blocker: Blocker,
    document: watch::Receiver<Option<Arc<Document>>>,
    standing: watch::Sender<Standing>,
    served_by: Option<ProcessId>,
    /// When the next block is over.
    due: Option<Instant>,
}

impl BlocklistController {
    /// Creates the controller, unless this node has no HAProxy.
    pub fn new(blocklist: &Blocklist) -> Option<Self> {
        Some(Self {
            document: blocklist.fleet.cluster.document(DocumentKind::Blocks),
            cache: blocklist.fleet.blocks.clone(),
            blocker: blocklist.blocker.clone()?,
            standing: blocklist.standing.clone(),
            served_by: None,
            due: None,
        })
    }
}

impl Reconcile for BlocklistController {
    const NAME: &'static str = "blocks";

    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.document.changed() => {}
            () = self.blocker.replaced(self.served_by) => {}
            () = wait_until(self.due) => {}
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        self.document.mark_unchanged();
        self.served_by = self.blocker.process();
        let stored = self.cache.newest();
        let holding = stored.holding();
        let next = holding.next_expiry();
        self.due = next.and_then(|ms| stored.clock.moment(ms));
        let blocked = self.blocker.block(&holding.names()).await;
        let problem = blocked.as_ref().err().map(|error| with_causes(error));
        self.standing.send_modify(|standing| {
            if problem.is_none() {
                standing.applied = stored.revision;
            }
            standing.problem.clone_from(&problem);
        });
        if !holding.networks.is_empty() {
            // What a process has counted goes with it when it dies.
            self.blocker.refused().await;
        }
        match (blocked, problem) {
            (Err(BlockError::NotAsked), _) => {
                Outcome::Inert("the HAProxy configuration has no rule that rejects blocked clients")
            }
            (_, Some(problem)) => Outcome::Failed(problem),
            (_, None) => Outcome::Done,
        }
    }
}
