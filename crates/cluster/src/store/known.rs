//! Verifies that a store reopened after a disk error is the one that the agent was using.
//!
//! A failed disk may be unmounted and remounted while the agent runs. In between, the path is empty or shows an older
//! file under the mount point, and the disk may return with an old copy. Continuing with either would lose terms and
//! promises.

use std::path::Path;

use hafleet_model::{NodeId, Term};
use parking_lot::Mutex;
use redb::{Database, ReadableDatabase as _, TableError};

use super::{Failure, GENERATION, META, META_TEXT, NODE, StoreError, TERM};

/// The minimum state that a reopened store must have. Also caches the highest term.
#[derive(Debug, Default)]
pub(super) struct Known {
    facts: Mutex<Facts>,
}

#[derive(Debug, Default)]
struct Facts {
    /// The node ID and generation of this run.
    run: Option<(NodeId, u64)>,
    /// The highest term that was read or successfully written.
    term: Option<Term>,
    /// The highest term whose write was attempted. It may be durable even if the write failed.
    tried: Term,
}

/// The identifying state read from a reopened file.
#[derive(Debug, Default)]
struct Found {
    node: Option<String>,
    generation: u64,
    term: Term,
}

impl Known {
    /// Records the node ID and generation of this run.
    pub(super) fn begin(&self, node: &NodeId, generation: u64) {
        self.facts.lock().run = Some((node.clone(), generation));
    }

    /// Returns the cached highest term, or `None` if it must be read from the store.
    pub(super) fn term(&self) -> Option<Term> {
        let state = self.facts.lock();
        state.term.filter(|term| *term >= state.tried)
    }

    /// Records a term that was read or successfully written.
    pub(super) fn has_term(&self, term: Term) {
        let mut state = self.facts.lock();
        state.term = state.term.max(Some(term));
    }

    /// Records a term that is about to be written.
    pub(super) fn may_have_term(&self, term: Term) {
        let mut state = self.facts.lock();
        state.tried = state.tried.max(term);
    }

    /// Rejects `database` if it is not the store that was originally opened at `path`.
    pub(super) fn recognise(&self, database: &Database, path: &Path) -> Result<(), StoreError> {
        let stored = Found::read(database).map_err(|failure| failure.at(path))?;
        self.facts
            .lock()
            .difference(&stored)
            .map_or(Ok(()), |reason| {
                Err(StoreError::Replaced {
                    path: path.to_owned(),
                    reason,
                })
            })
    }
}

impl Facts {
    fn difference(&self, stored: &Found) -> Option<String> {
        let (node, generation) = self.run.as_ref()?;
        if stored.node.as_deref() != Some(node.as_str()) {
            let owner = stored.node.as_deref().unwrap_or("no node");
            return Some(format!("it belongs to {owner}"));
        }
        if stored.generation < *generation {
            return Some("it predates the start of this agent".to_owned());
        }
        let known = self.term.filter(|known| stored.term < *known)?;
        Some(format!(
            "its term is {}, but term {known} was already stored",
            stored.term
        ))
    }
}

impl Found {
    fn read(database: &Database) -> Result<Self, Failure> {
        let transaction = database.begin_read()?;
        let numbers = match transaction.open_table(META) {
            // The file was empty, so the database has no tables yet.
            Err(TableError::TableDoesNotExist(_)) => return Ok(Self::default()),
            numbers => numbers?,
        };
        let number = |key| -> Result<u64, Failure> {
            Ok(numbers.get(key)?.map_or(0, |number| number.value()))
        };
        let texts = transaction.open_table(META_TEXT)?;
        Ok(Self {
            node: texts.get(NODE)?.map(|node| node.value().to_owned()),
            generation: number(GENERATION)?,
            term: Term(number(TERM)?),
        })
    }
}
