//! Watched changes and their outcomes.
//!
//! A *watch* asks the leader to analyse one spec revision, and usually to revert that revision if it fails. The leader
//! stores the watch in the overrides before it writes the revision. Any later leader can therefore resume the watch.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::document::Header;
use crate::name::NodeId;
use crate::overrides::Provenance;
use crate::revision::{Digest, Revision};
use crate::rollout::{Conclusion, Verdict};

/// The number of outcomes that the overrides keep for waiting commands.
const MAX_RECORDS: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// The revision that the change replaces. The change's own revision is unknown until it is written.
    pub parent: Revision,
    /// The digest of the changed spec.
    pub digest: Digest,
    /// Whether a failed change is reverted, or only reported.
    pub reverts: bool,
    /// Frontends and backends whose regressions do not fail the change.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accept: BTreeSet<String>,
    /// The backends that had no available server before the change.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub down_before: BTreeSet<String>,
    /// The author, and the time at which the leader stops watching.
    #[serde(flatten)]
    pub provenance: Provenance,
}

impl Watch {
    /// Returns whether `header` belongs to the watched change.
    pub fn is_for(&self, header: &Header) -> bool {
        let parent = header.parent.map(|parent| parent.revision);
        parent == Some(self.parent) && header.id.digest == self.digest
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutcomeKind {
    /// The change is still being applied or analysed.
    Pending,
    /// The nodes run the change, and no backend went down. Its traffic was not analysed.
    Applied,
    Passed,
    /// The change failed, and a new revision has undone it.
    Reverted,
    /// Later revisions have overwritten the change before it had a verdict.
    Superseded,
    /// The change failed, and is still in effect.
    Failed,
    #[serde(other)]
    Inconclusive,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeOutcome {
    pub kind: OutcomeKind,
    /// The evidence for the outcome, or what is still missing.
    pub reason: String,
    /// The revision that reverted the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reverted_by: Option<Revision>,
    /// The reason why a failed change could not be reverted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revert_error: Option<String>,
    /// The backends that keep the failed change's servers until a restored server passes its check.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaited_backends: Vec<String>,
    /// The live nodes whose traffic analysis has stalled. An inconclusive outcome then says nothing about their clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stalled_nodes: Vec<NodeId>,
}

impl ChangeOutcome {
    pub fn new(kind: OutcomeKind, reason: impl Into<String>) -> Self {
        Self {
            kind,
            reason: reason.into(),
            reverted_by: None,
            revert_error: None,
            awaited_backends: Vec::new(),
            stalled_nodes: Vec::new(),
        }
    }

    pub fn reverted(reason: impl Into<String>, by: Revision) -> Self {
        Self {
            reverted_by: Some(by),
            ..Self::new(OutcomeKind::Reverted, reason)
        }
    }
}

impl From<Conclusion> for ChangeOutcome {
    fn from(conclusion: Conclusion) -> Self {
        let kind = match conclusion.verdict {
            Verdict::Passed => OutcomeKind::Passed,
            Verdict::Failed => OutcomeKind::Failed,
            Verdict::Inconclusive => OutcomeKind::Inconclusive,
        };
        Self::new(kind, conclusion.reason)
    }
}

/// The final outcome of a watched change, or of a rollout's last wave.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRecord {
    pub revision: Revision,
    pub author: String,
    /// When the outcome was decided, in Unix milliseconds by the leader's clock.
    pub at_ms: i64,
    pub outcome: ChangeOutcome,
}

impl ChangeRecord {
    /// How long the leader tries to complete a revert. Later, another service may have a restored server's address.
    pub const AWAIT_MINUTES: i64 = 10;

    /// Returns whether the leader still completes the revert once a restored server passes its check.
    pub fn awaits_servers(&self, now_ms: i64) -> bool {
        let is_recent = now_ms.saturating_sub(self.at_ms) < Self::AWAIT_MINUTES * 60_000;
        is_recent && !self.outcome.awaited_backends.is_empty()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Watches {
    /// The watches without an outcome, oldest first.
    pub active: Vec<Watch>,
    /// The most recent outcomes, oldest first.
    pub records: Vec<ChangeRecord>,
}

impl Watches {
    pub fn is_empty(&self) -> bool {
        self.active.is_empty() && self.records.is_empty()
    }

    /// Adds `watch`. It replaces a watch for the same change, which a failed write may have left behind.
    pub fn start(&mut self, watch: Watch) {
        self.active
            .retain(|other| (other.parent, other.digest) != (watch.parent, watch.digest));
        self.active.push(watch);
    }

    /// Ends any watch of the change with `header`, and records the outcome. A change keeps its first outcome.
    pub fn finish(&mut self, header: &Header, outcome: ChangeOutcome, at_ms: i64) {
        self.active.retain(|watch| !watch.is_for(header));
        if self.outcome_of(header.id.revision).is_some() {
            return;
        }
        self.records.push(ChangeRecord {
            revision: header.id.revision,
            author: header.author.clone(),
            at_ms,
            outcome,
        });
        if self.records.len() > MAX_RECORDS {
            // `hafleet status` reports the changes that could not be reverted, so evict their records last.
            let mut older = self.records.iter().take(MAX_RECORDS);
            let evicted = older.position(|record| record.outcome.revert_error.is_none());
            self.records.remove(evicted.unwrap_or(0));
        }
    }

    pub fn outcome_of(&self, revision: Revision) -> Option<&ChangeOutcome> {
        let mut records = self.records.iter();
        Some(&records.find(|record| record.revision == revision)?.outcome)
    }

    /// Returns whether `revision` is a failed change whose previous servers have stopped, or its partial revert.
    pub fn is_revert_held(&self, revision: Revision) -> bool {
        self.records.iter().any(|record| {
            !record.outcome.awaited_backends.is_empty()
                && (record.revision == revision || record.outcome.reverted_by == Some(revision))
        })
    }

    /// Returns the failed changes that could not be reverted.
    pub fn unreverted(&self) -> impl Iterator<Item = &ChangeRecord> {
        let records = self.records.iter();
        records.filter(|record| record.outcome.revert_error.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revert_awaits_servers_for_ten_minutes() {
        // Release 0.5.0 stores this record for an unsafe revert.
        let stored = r#"{"revision":"1.2","author":"ada","at_ms":0,"outcome":{"kind":"failed","reason":"5xx","revert_error":"unsafe"}}"#;
        let mut record: ChangeRecord = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), stored);
        assert!(!record.awaits_servers(0));
        record.outcome.awaited_backends.push("app".to_owned());
        assert!(record.awaits_servers(599_999) && !record.awaits_servers(600_000));
    }
}
