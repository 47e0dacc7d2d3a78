//! The part of the overrides that this crate interprets: who votes, and who was removed. Also the local store's ID.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_model::voters::{StoreId, Voters};
use hafleet_model::{DocumentKind, NodeId, Overrides, RevisionId};

use super::Documents;
use crate::store::StoreError;

/// The fleet's voters and removed nodes, according to the newest stored overrides.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roll {
    pub voters: Arc<Voters>,
    pub removed: BTreeSet<NodeId>,
    /// The revision of the overrides from which this agent last learned of a removal.
    pub last_removal: Option<RevisionId>,
}

#[derive(Debug, Default)]
pub(super) struct RollCache {
    revision_id: Option<RevisionId>,
    roll: Arc<Roll>,
}

impl Documents {
    /// Returns the current roll. If the overrides cannot be parsed, the previous roll stays in effect.
    pub fn roll(&self) -> Arc<Roll> {
        let mut cache = self.roll.lock();
        let Some(document) = self.newest(DocumentKind::Overrides) else {
            // The overrides disappear only when this node switches fleets.
            if cache.revision_id.is_some() {
                *cache = RollCache::default();
            }
            return Arc::clone(&cache.roll);
        };
        let revision_id = Some(document.revision_id());
        if cache.revision_id != revision_id {
            cache.revision_id = revision_id;
            match Overrides::parse(document.body()) {
                Ok(overrides) => {
                    let removed: BTreeSet<_> = overrides.removed.into_keys().collect();
                    let has_removal = !removed.is_subset(&cache.roll.removed);
                    let roll = Roll {
                        voters: Arc::new(overrides.voters),
                        removed,
                        last_removal: revision_id
                            .filter(|_| has_removal)
                            .or(cache.roll.last_removal),
                    };
                    if roll != *cache.roll {
                        cache.roll = Arc::new(roll);
                    }
                }
                Err(error) => {
                    let revision = document.revision();
                    tracing::error!(%revision, %error, "cannot read the voters and removed nodes; keeping the previous ones");
                }
            }
        }
        Arc::clone(&cache.roll)
    }

    /// See [`Storage::store_id`](crate::storage::Storage::store_id).
    pub fn store_id(&self) -> Option<StoreId> {
        *self.store_id.lock()
    }

    /// Gives an ID to a store that 0.5.0 has used, once its overrides have no list.
    ///
    /// 0.5.0 preserves a list without maintaining it, so the list may be outdated. Without an ID, this node appears as
    /// an old agent, which makes the leader drop the list and write a new one.
    pub(crate) fn ensure_store_id(&self) -> Result<(), StoreError> {
        if self.store_id().is_none() && self.roll().voters.is_inferred() {
            let store_id = self.store.assign_store_id()?;
            *self.store_id.lock() = Some(store_id);
        }
        Ok(())
    }
}
