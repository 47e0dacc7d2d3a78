//! The fleet as this node sees it: its documents and members.

mod capabilities;
pub mod freshness;
mod members;
mod serving;
mod superseded;

use std::path::Path;
use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_cluster::{Cluster, StoreError};
use hafleet_identity::Role;
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::Rollout;
use hafleet_model::{Document, DocumentKind, FleetName, Header, NodeId, Revision, with_causes};

use crate::documents::blocks::BlocksCache;
use crate::documents::endpoints::{EndpointsCache, LatestEndpoints};
use crate::documents::overrides::OverridesCache;
use crate::documents::secrets::SecretStore;
use crate::documents::spec::SpecCache;
use crate::proposals::Proposals;
use crate::vault::Vault;

pub use serving::Substitutes;
pub use superseded::{SupersededSpec, superseded_specs};

/// This node's handle on the fleet. Clones share all caches.
#[derive(Clone)]
pub struct Fleet {
    pub name: FleetName,
    pub node: NodeId,
    /// Membership, leadership and replication.
    pub cluster: Cluster,
    /// The spec. Only `hafleet-changes` writes it.
    pub specs: SpecCache,
    pub endpoints: EndpointsCache,
    /// The overrides and the current rollout.
    pub overrides: OverridesCache,
    pub secrets: SecretStore,
    pub blocks: BlocksCache,
    /// The specs that this node, as the leader, is about to store.
    pub proposals: Proposals,
    /// Held from the check that a quorum has stored the previous membership change until the next one is written.
    /// Otherwise, nodes that leave concurrently could all pass that check before the first removal is stored.
    pub membership_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Fleet {
    pub fn new(
        name: FleetName,
        node: NodeId,
        cluster: Cluster,
        vault: Vault,
        data_dir: &Path,
    ) -> Self {
        Self {
            name,
            node,
            specs: SpecCache::new(cluster.clone()),
            endpoints: EndpointsCache::new(cluster.clone(), LatestEndpoints::default()),
            overrides: OverridesCache::open(cluster.clone(), data_dir),
            secrets: SecretStore::new(cluster.clone(), vault),
            blocks: BlocksCache::open(cluster.clone(), data_dir),
            proposals: Proposals::default(),
            membership_lock: Arc::default(),
            cluster,
        }
    }

    /// Returns whether the fleet was restored from a backup and its hold has not been lifted yet.
    ///
    /// Call this after reading the spec. A restore stores the hold before the spec, so on the restoring node, a caller
    /// that sees the restored spec also sees the hold. Other nodes may receive the spec before the hold. On those
    /// nodes, use [`Self::is_behind`] to detect that the newest overrides are still missing.
    pub fn is_on_hold(&self) -> bool {
        self.overrides.newest().value.hold.is_some()
    }

    pub fn require_no_hold(&self) -> Result<(), Failure> {
        match self.is_on_hold() {
            true => Err(Failure::OnHold),
            false => Ok(()),
        }
    }

    /// Returns the current rollout and the text of its candidate spec, which the canaries run.
    pub fn rollout(&self) -> Option<(Arc<Rollout>, String)> {
        let spec = self.specs.document()?;
        let overrides = self.overrides.unexpired();
        let digest = spec.revision_id().digest;
        let rollout = overrides.rollout_for(digest)?;
        let text = rollout.patch_for(digest)?.apply(spec.body())?;
        Some((Arc::clone(rollout), text))
    }

    /// Returns the rollout that is in its last wave: its candidate was promoted, and the leader is still analysing that
    /// revision. Later revisions, such as feed updates, may have followed it.
    pub fn promoted_rollout(&self) -> Option<Rollout> {
        let spec_id = self.specs.document()?.revision_id();
        let stored = self.overrides.unexpired().rollout?;
        if !stored.is_promoted_to(spec_id) {
            return None;
        }
        let mut rollout = Rollout::clone(&stored);
        if let Some(plan) = &mut rollout.plan {
            // The overrides may not record the promotion yet, so record it in this copy.
            plan.promoted.get_or_insert(spec_id.revision);
        }
        Some(rollout)
    }

    /// Looks up a spec revision in the history and then in the conflicts. If `revision` is `None`, returns the newest.
    pub fn revision(&self, revision: Option<Revision>) -> Result<Arc<Document>, Failure> {
        let Some(revision) = revision else {
            return self.specs.document().ok_or(Failure::NoSpec);
        };
        let kind = DocumentKind::Spec;
        let stored = self.cluster.revision(kind, revision);
        if let Some(document) = stored.map_err(|error| store_failure(&error))? {
            return Ok(Arc::new(document));
        }
        let unknown = || Failure::UnknownRevision(revision);
        let conflicts = self.cluster.conflicts(kind);
        let mut conflicts = conflicts.iter().map(|conflict| conflict.header.id);
        let id = conflicts
            .find(|id| id.revision == revision)
            .ok_or_else(unknown)?;
        let document = self.cluster.revision_by_id(kind, id);
        let document = document.map_err(|error| store_failure(&error))?;
        document.map(Arc::new).ok_or_else(unknown)
    }

    /// Returns the conflicts of `kind` that no user has dismissed, newest first. Omits the revisions that agents wrote
    /// on their own, because agents repeat those writes.
    pub fn open_conflicts(&self, kind: DocumentKind) -> Vec<Header> {
        let overrides = self.overrides.newest().value;
        let conflicts = self.cluster.conflicts(kind);
        let conflicts = conflicts.iter().rev().map(|conflict| &conflict.header);
        let conflicts = conflicts.filter(|header| !is_agent(&header.author));
        let conflicts = conflicts.filter(|header| overrides.dismissal(kind, header.id).is_none());
        conflicts.cloned().collect()
    }

    /// Returns the dismissed conflicts of `kind` and who dismissed them, newest first.
    pub fn dismissed_conflicts(&self, kind: DocumentKind) -> Vec<(Header, Provenance)> {
        let overrides = self.overrides.newest().value;
        let conflicts = self.cluster.conflicts(kind);
        let conflicts = conflicts.iter().rev().map(|conflict| &conflict.header);
        let dismissed = conflicts.filter_map(|header| {
            let dismissal = overrides.dismissal(kind, header.id)?;
            Some((header.clone(), dismissal.provenance.clone()))
        });
        dismissed.collect()
    }
}

pub fn store_failure(error: &StoreError) -> Failure {
    Failure::Internal(with_causes(error))
}

/// Returns whether a revision's `author` is an agent, `node NODE` or `NODE (TASK)`, rather than a user, `NAME (ROLE)`.
fn is_agent(author: &str) -> bool {
    let labelled = author.strip_suffix(')');
    match labelled.and_then(|author| author.rsplit_once(" (")) {
        Some((_, label)) => label.parse::<Role>().is_err(),
        None => author.starts_with("node "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_are_distinguished_from_users() {
        for agent in ["lb1 (members)", "lb1 (sealing)", "node lb1"] {
            assert!(is_agent(agent), "{agent}");
        }
        for user in ["ada (admin)", "node (operator)", "members (viewer)"] {
            assert!(!is_agent(user), "{user}");
        }
    }
}
