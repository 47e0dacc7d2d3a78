//! Finds the specs that nodes keep running in place of their desired spec.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_cluster::View;
use hafleet_kit::block_in_place;
use hafleet_model::overrides::Overrides;
use hafleet_model::report::NodeReport;
use hafleet_model::{Digest, DocumentKind, Revision};

use super::Fleet;
use super::freshness::{Newest, is_stuck};

/// A superseded spec that a node still runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SupersededSpec {
    /// A rollout's candidate, which has no revision.
    Candidate(Digest),
    Stored(Revision),
}

impl Fleet {
    /// Returns the text of `spec`, or `None` if it is not in this node's history.
    pub fn superseded_text(&self, spec: SupersededSpec) -> Option<Arc<str>> {
        match spec {
            SupersededSpec::Candidate(digest) => {
                block_in_place(|| self.past_candidate(digest)).map(Arc::from)
            }
            SupersededSpec::Stored(revision) => {
                Some(self.revision(Some(revision)).ok()?.shared_body())
            }
        }
    }

    /// Rebuilds a candidate from its patch in the history of the overrides.
    fn past_candidate(&self, digest: Digest) -> Option<String> {
        let specs = self.cluster.history(DocumentKind::Spec).ok()?;
        let overrides = self.cluster.history(DocumentKind::Overrides).ok()?;
        overrides.iter().find_map(|header| {
            let document = self.cluster.revision_by_id(header.kind, header.id).ok()??;
            let rollout = Overrides::parse(document.body()).ok()?.rollout?;
            let patch = rollout
                .patches
                .iter()
                .find(|patch| patch.result == digest)?;
            let base = specs.iter().find(|spec| spec.id.digest == patch.base)?;
            patch.apply(self.revision(Some(base.id.revision)).ok()?.body())
        })
    }
}

/// Returns the specs that live nodes keep running because they cannot store or apply a newer spec. The leader must
/// keep providing their servers and certificates. Only the newest few are returned, because each must be parsed.
pub fn superseded_specs(view: &View) -> BTreeSet<SupersededSpec> {
    let reports = view.live().map(|member| &*member.report);
    superseded_in(&reports.collect::<Vec<_>>())
}

fn superseded_in(reports: &[&NodeReport]) -> BTreeSet<SupersededSpec> {
    const LIMIT: usize = 4;
    let newest = Newest::among(reports);
    let running = reports.iter().filter_map(|report| {
        let stored = report.apply.running().filter(|_| is_stuck(report, newest));
        stored
            .map(SupersededSpec::Stored)
            .or(report.superseded_substitute.map(SupersededSpec::Candidate))
    });
    let running: BTreeSet<_> = running.collect();
    running.into_iter().rev().take(LIMIT).collect()
}

#[cfg(test)]
mod tests {
    use hafleet_cluster::machines::blank_report;
    use hafleet_model::report::{ApplyMethod, ApplyState, NodeCondition};
    use hafleet_model::{NodeId, RevisionId};

    use super::*;

    #[test]
    fn node_that_cannot_store_a_newer_spec_keeps_its_own_in_use() {
        let report = |revision: &str| {
            let (revision, digest) = (revision.parse().unwrap(), Digest::of(b"spec"));
            NodeReport {
                apply: ApplyState::Applied {
                    revision,
                    change: ApplyMethod::Nothing,
                },
                stored_revisions: [(DocumentKind::Spec, RevisionId { revision, digest })].into(),
                ..blank_report(NodeId::new("lb").unwrap(), 1, ([192, 0, 2, 1], 7440).into())
            }
        };
        let (mut behind, current) = (report("1.1"), report("1.2"));
        assert!(superseded_in(&[&behind, &current]).is_empty());
        behind
            .conditions
            .insert(NodeCondition::DiskWriteFailure, String::new());
        assert_eq!(
            superseded_in(&[&behind, &current]),
            [SupersededSpec::Stored("1.1".parse().unwrap())].into()
        );
        assert!(superseded_in(&[&behind]).is_empty());
    }
}
