//! Tracks the superseded specs that nodes may still run.
//!
//! A node does not report its running spec while it tries a newer one, or while its agent restarts. The sources of that
//! spec keep running meanwhile, so that the node follows them and the removal guard keeps its history.

use std::collections::BTreeSet;

use hafleet_cluster::View;
use hafleet_model::endpoints::SourceId;
use hafleet_model::report::ApplyState;
use hafleet_model::{NodeId, Revision, Spec};
use hafleet_state::{SupersededSpec, superseded_specs};

/// Each retained spec must be parsed.
const MAX_RETAINED: usize = 4;

#[derive(Default)]
pub(super) struct RunningSpecs {
    newest: Option<Revision>,
    newest_sources: BTreeSet<SourceId>,
    /// The specs to keep until every node has applied or rejected `newest`.
    retained: BTreeSet<SupersededSpec>,
    /// The nodes whose last result was a rejection.
    rejecting: BTreeSet<NodeId>,
    was_settled: bool,
}

impl RunningSpecs {
    /// Retains the previous spec if it has a source that `spec` lacks.
    pub(super) fn set_newest(&mut self, revision: Revision, spec: &Spec) {
        let sources: BTreeSet<_> = SourceId::of_backends(spec).collect();
        if !self.newest_sources.is_subset(&sources) {
            self.retained
                .extend(self.newest.map(SupersededSpec::Stored));
        }
        (self.newest, self.newest_sources) = (Some(revision), sources);
    }

    /// Returns the superseded specs whose sources must run.
    pub(super) fn update(&mut self, view: &View) -> BTreeSet<SupersededSpec> {
        let reports = view.members.iter().map(|member| &member.report);
        let rejecting = reports.filter(|report| match report.apply {
            ApplyState::Failed { .. } => true,
            ApplyState::Applied { .. } => false,
            ApplyState::Waiting | ApplyState::Applying { .. } => {
                self.rejecting.contains(&report.id)
            }
        });
        self.rejecting = rejecting.map(|report| report.id.clone()).collect();
        self.was_settled = self.is_settled(view);
        if self.was_settled {
            self.retained.clear();
        }
        // The oldest revisions are those of rejecting nodes.
        while self.retained.len() > MAX_RETAINED {
            self.retained.pop_last();
        }
        self.retained.extend(superseded_specs(view));
        self.retained.clone()
    }

    /// Returns whether [`Self::update`] may now release a spec.
    pub(super) fn can_release(&self, view: &View) -> bool {
        !self.was_settled && !self.retained.is_empty() && self.is_settled(view)
    }

    /// Returns whether all live or rejecting nodes have a result for the newest spec.
    fn is_settled(&self, view: &View) -> bool {
        view.members.iter().all(
            |member| match (member.liveness.is_live(), &member.report.apply) {
                // Witnesses, canaries and nodes with a local configuration also report `Waiting`.
                (false, _) | (true, ApplyState::Waiting) => {
                    !self.rejecting.contains(&member.report.id)
                }
                (true, ApplyState::Applying { .. }) => false,
                (
                    true,
                    ApplyState::Applied { revision, .. } | ApplyState::Failed { revision, .. },
                ) => Some(*revision) == self.newest,
            },
        )
    }
}
