//! Lists rolled-back candidates from the history of the overrides.

use hafleet_cluster::StoreError;
use hafleet_model::rollout::RollbackRecord;
use hafleet_model::{DocumentKind, Overrides};

use super::Rollouts;

/// The search covers at most this many revisions of the overrides.
const MAX_REVISIONS: usize = 200;

impl Rollouts {
    /// Returns up to `limit` rolled-back candidates, newest first.
    pub(crate) fn recent_rollbacks(&self, limit: usize) -> Result<Vec<RollbackRecord>, StoreError> {
        let kind = DocumentKind::Overrides;
        let mut rollbacks: Vec<RollbackRecord> = Vec::new();
        for header in self
            .fleet
            .cluster
            .history(kind)?
            .into_iter()
            .take(MAX_REVISIONS)
        {
            if rollbacks.len() >= limit {
                break;
            }
            let document = self.fleet.cluster.revision(kind, header.id.revision)?;
            let overrides = document.and_then(|document| Overrides::parse(document.body()).ok());
            // Consecutive revisions can hold the same rollback record, so skip duplicates.
            let rollback = overrides.and_then(|overrides| overrides.rollback);
            rollbacks.extend(rollback.filter(|rollback| rollbacks.last() != Some(rollback)));
        }
        Ok(rollbacks)
    }
}
