//! Specs that some nodes ran before the others and that were taken back, as the history of the overrides has them.

use hafleet_cluster::StoreError;
use hafleet_model::rollout::TakenBack;
use hafleet_model::{DocumentKind, Overrides};

use super::Rollouts;

/// How many revisions of the overrides are read for that.
const LOOKED_AT: usize = 200;

impl Rollouts {
    /// At most so many, newest first.
    pub(crate) fn rolled_back(&self, limit: usize) -> Result<Vec<TakenBack>, StoreError> {
        let kind = DocumentKind::Overrides;
        let mut found: Vec<TakenBack> = Vec::new();
        for header in self
            .fleet
            .cluster
            .history(kind)?
            .into_iter()
            .take(LOOKED_AT)
        {
            if found.len() >= limit {
                break;
            }
            let document = self.fleet.cluster.revision(kind, header.stamp.revision)?;
            let overrides = document.and_then(|document| Overrides::parse(document.body()).ok());
            // Later revisions name it, too, until there is another one.
            let tried = overrides.and_then(|overrides| overrides.tried);
            found.extend(tried.filter(|tried| found.last() != Some(tried)));
        }
        Ok(found)
    }
}
