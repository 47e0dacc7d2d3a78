//! The clock by which the times in an overrides document count: the one of the leader that wrote it, carried on by each node.
//!
//! What is left of an override counts from the moment at which a node stores it, on a clock that nobody sets. So it does not
//! matter whether the node's wall clock agrees with the leader's, nor whether one of them is set meanwhile.
//!
//! How old a document was when it came, nobody knows at first: it may come late, to a node that was away. It is taken to
//! be new until the leader's clock is known, which says it. That errs on the side of what operators asked for, and only
//! for moments.

use std::time::Duration;

use hafleet_model::{Document, Stamp};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The version of the form of [`Note`].
const VERSION: u32 = 1;

/// The writer's clock, as this node carries it on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriterClock {
    /// Of which document; none before there is any.
    stamp: Option<Stamp>,
    /// What it showed at `at`, in milliseconds since 1970.
    shown_ms: i64,
    at: Instant,
    /// For how long this node's agent was away since it had last noted the time, by its wall clock. None where it had
    /// noted nothing of this document.
    away_ms: Option<i64>,
    /// Whether it is known how late the document came.
    is_set: bool,
}

impl Default for WriterClock {
    fn default() -> Self {
        Self::showing(0, None)
    }
}

impl WriterClock {
    /// The clock of `document`, which this node has just stored, or had stored when its agent started: then `note` is
    /// what the agent had last noted, and `now_ms` is this node's wall clock.
    pub(crate) fn of(document: &Document, note: Option<&Note>, now_ms: i64) -> Self {
        let stamp = document.stamp();
        match note.filter(|note| note.stamp == stamp) {
            Some(note) => Self {
                away_ms: Some(now_ms.saturating_sub(note.noted_at_ms)),
                ..Self::showing(note.shown_ms, Some(stamp))
            },
            None => Self::showing(document.header().written_at_ms, Some(stamp)),
        }
    }

    fn showing(shown_ms: i64, stamp: Option<Stamp>) -> Self {
        Self {
            stamp,
            shown_ms,
            at: Instant::now(),
            away_ms: None,
            is_set: false,
        }
    }

    /// What it shows now, in milliseconds since 1970.
    pub fn now_ms(&self) -> i64 {
        let since = i64::try_from(self.at.elapsed().as_millis()).unwrap_or(i64::MAX);
        self.shown_ms.saturating_add(since)
    }

    /// The moment at which it shows `ms`; none if that is too far off to be told.
    pub fn moment(&self, ms: i64) -> Option<Instant> {
        let after = u64::try_from(ms.saturating_sub(self.shown_ms)).unwrap_or_default();
        self.at.checked_add(Duration::from_millis(after))
    }

    /// Takes the time during which nobody counted from the leader's clock, which shows `leader_ms`, once. Where the agent was
    /// away, its own clock has a say as well, and the shorter time counts: a clock that was set in between shows too much.
    pub(crate) fn set_by(&mut self, leader_ms: i64) {
        if self.is_set {
            return;
        }
        let uncounted = leader_ms.saturating_sub(self.now_ms());
        let uncounted = self.away_ms.map_or(uncounted, |away| uncounted.min(away));
        self.shown_ms = self.shown_ms.saturating_add(uncounted.max(0));
        self.is_set = true;
    }

    /// What is to be noted of it for the next start of the agent, when this node's wall clock shows `now_ms`.
    pub fn note(&self, now_ms: i64) -> Option<Note> {
        Some(Note {
            version: VERSION,
            stamp: self.stamp?,
            shown_ms: self.now_ms(),
            noted_at_ms: now_ms,
        })
    }
}

/// How late it was by a document's clock, for an agent that starts again: so the time that was counted stays counted, how
/// often it may start and whatever its wall clock says then.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    version: u32,
    /// Which document.
    stamp: Stamp,
    /// What its clock showed, in milliseconds since 1970.
    shown_ms: i64,
    /// When, by this node's wall clock, likewise.
    noted_at_ms: i64,
}

impl Note {
    /// Reads one; none of another version.
    ///
    /// # Errors
    /// When it is no note.
    pub(crate) fn read(bytes: &[u8]) -> Result<Option<Self>, serde_json::Error> {
        let note: Self = serde_json::from_slice(bytes)?;
        Ok((note.version == VERSION).then_some(note))
    }

    /// Its written form.
    pub fn bytes(&self) -> Vec<u8> {
        // Numbers and texts: there is nothing in it that JSON could not hold.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

#[cfg(test)]
#[path = "writer_clock_tests.rs"]
mod tests;
