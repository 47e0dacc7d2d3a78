//! Tracks which members without a seat are ready to vote.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use hafleet_model::NodeId;

use crate::documents::Documents;
use crate::view::{Liveness, View};
use crate::voters::Snapshot;

/// The live members without a seat, while this node is the leader.
#[derive(Debug, Default)]
pub(super) struct Candidates(BTreeMap<NodeId, Candidate>);

#[derive(Debug)]
struct Candidate {
    generation: u64,
    live_since: Instant,
    /// The leader's documents at `live_since`. Later revisions do not count, or a busy fleet would admit nobody.
    documents: Snapshot,
}

impl Candidates {
    /// Returns the members that have the documents, and have been live for `delay` without a restart.
    pub(super) fn update(
        &mut self,
        view: &View,
        documents: &Documents,
        delay: Duration,
        now: Instant,
    ) -> BTreeSet<NodeId> {
        let mut previous = std::mem::take(&mut self.0);
        let mut ready = BTreeSet::new();
        if !view.leadership.is_leader() {
            return ready;
        }
        for member in view.counted() {
            let report = &member.report;
            if member.liveness != Liveness::Live || view.votes(member) {
                continue;
            }
            let known = previous.remove(&report.id);
            let known = known.filter(|known| known.generation == report.generation);
            let candidate = known.unwrap_or_else(|| Candidate {
                generation: report.generation,
                live_since: now,
                documents: Snapshot::of(documents),
            });
            if now.saturating_duration_since(candidate.live_since) >= delay
                && report.fleet_id == documents.fleet_id()
                && candidate.documents.is_stored_by(member)
            {
                ready.insert(report.id.clone());
            }
            self.0.insert(report.id.clone(), candidate);
        }
        ready
    }
}
