//! Merges endpoints that two leaders wrote independently.
//!
//! Endpoints need no quorum, so their history forks in a partition, or if an outdated node leads. The highest revision
//! wins, but the losing one may have the newer response of a source. Version vectors show which side does, without
//! relying on clocks.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Endpoint, Endpoints, STATIC_SOURCE};
use crate::NodeId;

/// The number of the latest change by each leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VersionVector(BTreeMap<NodeId, u64>);

impl VersionVector {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether this vector includes every change in `other`.
    pub fn includes(&self, other: &Self) -> bool {
        let mut changes = other.0.iter();
        changes.all(|(writer, number)| self.0.get(writer) >= Some(number))
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (writer, number) in &other.0 {
            let own = self.0.entry(writer.clone()).or_default();
            *own = (*own).max(*number);
        }
    }

    /// Returns a vector with only the next change by `writer`.
    pub(super) fn next_change(&self, writer: &NodeId) -> Self {
        let highest = self.0.values().max().copied().unwrap_or_default();
        Self([(writer.clone(), highest.saturating_add(1))].into())
    }
}

impl Endpoints {
    /// Adds what `lost`, a revision from another branch of the history, knows and this revision does not. Returns
    /// whether anything has changed.
    ///
    /// For each source, the newer record wins. If both sides have changed a record, the result has the servers of both
    /// until the source responds again.
    pub fn merge_lost(&mut self, lost: Self) -> bool {
        if self.seen.includes(&lost.seen) {
            return false;
        }
        // Agents before 0.5.0 write no records, so there is no way to tell what is newer. Their revision wins.
        if self.is_by_older_agent() {
            self.seen.merge(&lost.seen);
            return true;
        }

        let mut changed = BTreeSet::new();
        for (id, theirs) in lost.sources {
            if self.seen.includes(&theirs.version) {
                continue;
            }
            match self.sources.get_mut(&id) {
                Some(ours) if !lost.seen.includes(&ours.version) => {
                    ours.version.merge(&theirs.version);
                    ours.is_remembered &= theirs.is_remembered;
                    ours.extend(theirs);
                }
                _ => drop(self.sources.insert(id.clone(), theirs)),
            }
            changed.insert(id);
        }
        self.seen.merge(&lost.seen);

        // The lists that were computed from the changed records are outdated. So are all lists of the losing side, but
        // a backend that only that side knows still needs its previous servers.
        self.backend_sources
            .retain(|_, ids| !ids.iter().any(|id| changed.contains(id)));
        for (backend, servers) in lost.backends {
            self.backends.entry(backend).or_insert(servers);
        }
        true
    }

    /// Returns whether these endpoints have discovered backends, but name no sources. A current leader has no records
    /// either before its first response, but it names the sources of every list except copies of static servers.
    fn is_by_older_agent(&self) -> bool {
        let is_discovered = |servers: &Vec<Endpoint>| {
            servers.is_empty() || servers.iter().any(|server| server.source != STATIC_SOURCE)
        };
        self.sources.is_empty()
            && self.backend_sources.is_empty()
            && self.backends.values().any(is_discovered)
    }
}
