//! The state that this node publishes about itself in gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hafleet_model::Term;
use hafleet_model::report::NodeReport;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::facts::Facts;

/// This node's gossip state, which both the agent and `Membership` update.
#[derive(Debug)]
pub struct LocalReport {
    facts: Mutex<Facts>,
    /// The reason given to [`LocalReport::resign`]. While it is set, this node is ineligible to lead.
    resigned: Mutex<Option<String>>,
    /// Whether this node is stopping and wants to hand over leadership.
    is_handing_over: AtomicBool,
    wake: Arc<Notify>,
}

impl LocalReport {
    /// Creates the state from `report`. `wake` is notified of each change.
    pub fn new(report: NodeReport, wake: Arc<Notify>) -> Arc<Self> {
        Arc::new(Self {
            facts: Mutex::new(Facts {
                report: Arc::new(report),
                has_left: false,
                conflict_digests: BTreeMap::new(),
                gone: BTreeMap::new(),
                admitted: BTreeSet::new(),
                successor: None,
                quorum_size: None,
            }),
            resigned: Mutex::default(),
            is_handing_over: AtomicBool::new(false),
            wake,
        })
    }

    /// Applies `change`. If that has an effect, wakes the membership task (`driver`) to publish it.
    pub fn update(&self, change: impl FnOnce(&mut Facts)) {
        let mut facts = self.facts.lock();
        let before = facts.clone();
        change(&mut facts);
        if *facts != before {
            self.wake_driver();
        }
    }

    pub(crate) fn wake_driver(&self) {
        self.wake.notify_one();
    }

    pub fn set_claim(&self, term: Option<Term>) {
        self.update(|facts| Arc::make_mut(&mut facts.report).claim = term);
    }

    /// Makes this node ineligible to lead for `reason`. `None` withdraws the resignation.
    pub fn resign(&self, reason: Option<String>) {
        *self.resigned.lock() = reason;
        self.wake.notify_one();
    }

    /// Starts handing over leadership. While this node is still the leader, its gossip names a peer as its successor.
    pub fn hand_over(&self) {
        self.is_handing_over.store(true, Ordering::Relaxed);
        self.wake.notify_one();
    }

    pub(super) fn is_handing_over(&self) -> bool {
        self.is_handing_over.load(Ordering::Relaxed)
    }

    pub(super) fn resignation_reason(&self) -> Option<String> {
        self.resigned.lock().clone()
    }

    pub fn snapshot(&self) -> Facts {
        self.facts.lock().clone()
    }
}
