//! Applies specs during faults, and tracks which writes were acknowledged.

use std::collections::HashSet;
use std::ops::Sub;
use std::sync::{Mutex, MutexGuard, PoisonError};

use hafleet_api::v1;

use crate::client::Finished;
use crate::fleet::Fleet;

/// The number of recent writes that are looked up in histories. Agents retain more than this.
const LOOKED_FOR: usize = 500;

#[derive(Debug, Clone)]
pub(super) struct Write {
    pub(super) revision: String,
    /// The marker header of responses served with this spec.
    pub(super) marker: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counted {
    /// Writes whose command succeeded.
    pub acknowledged: usize,
    /// Writes whose command failed.
    pub refused: usize,
}

impl Sub for Counted {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self {
            acknowledged: self.acknowledged - earlier.acknowledged,
            refused: self.refused - earlier.refused,
        }
    }
}

/// The log of all writes made by a runner.
#[derive(Debug, Default)]
pub(super) struct Writes {
    record: Mutex<Record>,
}

#[derive(Debug, Default)]
struct Record {
    begun: usize,
    acknowledged: Vec<Write>,
    refused: usize,
}

impl Writes {
    pub(super) fn counted(&self) -> Counted {
        let state = self.record();
        Counted {
            acknowledged: state.acknowledged.len(),
            refused: state.refused,
        }
    }

    /// Applies a new spec through the first of the nodes `numbers` that responds. The order rotates with each attempt.
    pub(super) fn attempt(
        &self,
        fleet: &Fleet,
        numbers: &[usize],
        arguments: &[&str],
    ) -> Result<Write, Box<Finished>> {
        let number = {
            let mut state = self.record();
            state.begun += 1;
            state.begun
        };
        let mut rotated = numbers.to_vec();
        rotated.rotate_left(number % numbers.len());
        let marker = format!("w{number}");
        let client = fleet.client_as("ada", &rotated);
        let arguments = [&["--timeout", "10s"], arguments].concat();
        let output = client.apply(&fleet.spec(&marker), &arguments);
        let mut state = self.record();
        if output.code != Some(0) {
            state.refused += 1;
            return Err(Box::new(output));
        }
        let response: v1::WriteSpecResponse = output.json();
        let info = response.revision.expect("write response should have a revision");
        let revision = info.revision;
        let write = Write { revision, marker };
        state.acknowledged.push(write.clone());
        Ok(write)
    }

    /// Returns the acknowledged writes that are in neither the history nor the conflicts of node `number`.
    pub(super) fn missing_at(&self, fleet: &Fleet, number: usize) -> Vec<String> {
        let client = fleet.client_of(number);
        let output = client.run(&["spec", "history", "--limit", "1000", "--output", "json"]);
        if output.code != Some(0) {
            return vec![output.to_string()];
        }
        let history: v1::ListSpecHistoryResponse = output.json();
        let revisions: HashSet<_> = history
            .revisions
            .iter()
            .chain(&history.conflicts)
            .map(|info| info.revision.as_str())
            .collect();
        let state = self.record();
        let recent = state.acknowledged.iter().rev().take(LOOKED_FOR);
        let missing = recent.filter(|write| !revisions.contains(write.revision.as_str()));
        missing
            .map(|write| format!("node {number} is missing revision {}", write.revision))
            .collect()
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
