//! The clock against which overrides and blocks expire. It estimates the current time on the clock of the *writer*,
//! the leader that wrote the document.
//!
//! When a node stores the document, the clock starts at the document's write time. It then advances with the node's
//! monotonic clock. Expiry is thus unaffected by skew between the node and the leader, and by later wall-clock jumps.
//!
//! A node that was offline receives the document late, but does not know how late until it has queried another node's
//! time. Until then, the node assumes that the document is new, so entries may briefly outlive their expiry time.

use std::time::Duration;

use hafleet_model::{Document, RevisionId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

const CHECKPOINT_VERSION: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriterClock {
    /// The document's revision ID, or `None` before the first revision.
    revision_id: Option<RevisionId>,
    /// The clock's Unix time in milliseconds at `base_instant`.
    base_ms: i64,
    base_instant: Instant,
    /// How long the agent was down, according to the local wall clock. `None` unless resumed from a checkpoint.
    downtime_ms: Option<i64>,
    is_synced: bool,
}

impl Default for WriterClock {
    fn default() -> Self {
        Self::starting_at(0, None)
    }
}

impl WriterClock {
    /// Creates the clock for `document`. If `checkpoint` was saved for the same revision, the clock resumes from it.
    /// `now_ms` is the local wall-clock time.
    pub(crate) fn for_document(
        document: &Document,
        checkpoint: Option<&ClockCheckpoint>,
        now_ms: i64,
    ) -> Self {
        let id = document.revision_id();
        match checkpoint.filter(|checkpoint| checkpoint.revision_id == id) {
            Some(checkpoint) => Self {
                downtime_ms: Some(now_ms.saturating_sub(checkpoint.read_at_ms)),
                ..Self::starting_at(checkpoint.reading_ms, Some(id))
            },
            None => Self::starting_at(document.header().written_at_ms, Some(id)),
        }
    }

    fn starting_at(base_ms: i64, revision_id: Option<RevisionId>) -> Self {
        Self {
            revision_id,
            base_ms,
            base_instant: Instant::now(),
            downtime_ms: None,
            is_synced: false,
        }
    }

    /// Returns the clock's current Unix time in milliseconds.
    pub fn now_ms(&self) -> i64 {
        let elapsed_ms = i64::try_from(self.base_instant.elapsed().as_millis()).unwrap_or(i64::MAX);
        self.base_ms.saturating_add(elapsed_ms)
    }

    /// Returns the instant at which the clock reaches `ms`, or `None` on overflow.
    pub fn instant_at(&self, ms: i64) -> Option<Instant> {
        let offset_ms = u64::try_from(ms.saturating_sub(self.base_ms)).unwrap_or_default();
        self.base_instant
            .checked_add(Duration::from_millis(offset_ms))
    }

    /// Advances the clock to the fleet's time `fleet_ms`. This adds the time that passed before the document arrived,
    /// or while the agent was down. Only the first call has an effect.
    ///
    /// After a restart, there are two estimates of the missed time: one from `fleet_ms`, and the local `downtime_ms`.
    /// The smaller one is used, because either node's wall clock may have jumped forward.
    pub(crate) fn sync(&mut self, fleet_ms: i64) {
        if self.is_synced {
            return;
        }
        let missed_ms = fleet_ms.saturating_sub(self.now_ms());
        let missed_ms = self
            .downtime_ms
            .map_or(missed_ms, |downtime_ms| missed_ms.min(downtime_ms));
        self.base_ms = self.base_ms.saturating_add(missed_ms.max(0));
        self.is_synced = true;
    }

    /// Returns a checkpoint for the agent's next run. `now_ms` is the local wall-clock time.
    pub fn checkpoint(&self, now_ms: i64) -> Option<ClockCheckpoint> {
        Some(ClockCheckpoint {
            version: CHECKPOINT_VERSION,
            revision_id: self.revision_id?,
            reading_ms: self.now_ms(),
            read_at_ms: now_ms,
        })
    }
}

/// A saved reading of a [`WriterClock`]. After a restart, the clock resumes from here, regardless of the wall clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockCheckpoint {
    version: u32,
    #[serde(rename = "stamp")]
    revision_id: RevisionId,
    /// The reading of the writer's clock, as Unix time in milliseconds.
    #[serde(rename = "shown_ms")]
    reading_ms: i64,
    /// The local wall-clock time of the reading, as Unix time in milliseconds.
    #[serde(rename = "noted_at_ms")]
    read_at_ms: i64,
}

impl ClockCheckpoint {
    /// Parses a checkpoint. Returns `None` if it has a different format version, and an error if it is malformed.
    pub(crate) fn from_json(bytes: &[u8]) -> Result<Option<Self>, serde_json::Error> {
        let checkpoint: Self = serde_json::from_slice(bytes)?;
        Ok((checkpoint.version == CHECKPOINT_VERSION).then_some(checkpoint))
    }

    pub fn to_json(&self) -> Vec<u8> {
        // Serialization cannot fail, because all fields are numbers or strings.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

#[cfg(test)]
#[path = "writer_clock_tests.rs"]
mod tests;
