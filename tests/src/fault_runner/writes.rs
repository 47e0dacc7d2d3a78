//! Applies specs during faults, and tracks which of these *writes* the fleet acknowledged.

use std::collections::HashSet;
use std::ops::Sub;
use std::sync::{Mutex, MutexGuard, PoisonError};

use hafleet_api::v1;

use crate::client::CommandOutput;
use crate::fleet::{ADMIN_USER, Fleet};

/// The number of recent writes to check. Agents discard old spec revisions, but keep more than this many.
const MAX_CHECKED_WRITES: usize = 500;

#[derive(Debug, Clone)]
pub(super) struct AcknowledgedWrite {
    pub(super) revision: String,
    /// The value of the header that this spec adds to every HTTP response. It is unique to the write.
    pub(super) marker: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriteCounts {
    /// Writes whose command succeeded.
    pub acknowledged: usize,
    /// Writes whose command failed.
    pub rejected: usize,
}

impl Sub for WriteCounts {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self {
            acknowledged: self.acknowledged - earlier.acknowledged,
            rejected: self.rejected - earlier.rejected,
        }
    }
}

/// A function that returns the spec for a marker.
type SpecRenderer = Box<dyn Fn(&Fleet, &str) -> String + Send + Sync>;

pub(super) struct WriteLog {
    spec: SpecRenderer,
    /// Additional arguments for every `hafleet apply`.
    arguments: &'static [&'static str],
    state: Mutex<LogState>,
}

#[derive(Debug, Default)]
struct LogState {
    attempts: usize,
    acknowledged: Vec<AcknowledgedWrite>,
    rejected: usize,
}

impl WriteLog {
    pub(super) fn new(spec: SpecRenderer, arguments: &'static [&'static str]) -> Self {
        Self {
            spec,
            arguments,
            state: Mutex::default(),
        }
    }

    pub(super) fn counts(&self) -> WriteCounts {
        let state = self.state();
        WriteCounts {
            acknowledged: state.acknowledged.len(),
            rejected: state.rejected,
        }
    }

    /// Applies a new spec through one of the nodes `numbers`. Each attempt tries a different node first.
    pub(super) fn attempt(
        &self,
        fleet: &Fleet,
        numbers: &[usize],
        arguments: &[&str],
    ) -> Result<AcknowledgedWrite, Box<CommandOutput>> {
        let attempt = {
            let mut state = self.state();
            state.attempts += 1;
            state.attempts
        };
        let mut rotated = numbers.to_vec();
        rotated.rotate_left(attempt % numbers.len());
        let marker = format!("w{attempt}");
        let client = fleet.client_as(ADMIN_USER, &rotated);
        let arguments = [&["--timeout", "10s"], self.arguments, arguments].concat();
        let output = client.apply(&(self.spec)(fleet, &marker), &arguments);
        let mut state = self.state();
        if output.code != Some(0) {
            state.rejected += 1;
            return Err(Box::new(output));
        }
        let response: v1::WriteSpecResponse = output.json();
        let info = response
            .revision
            .expect("write response should have a revision");
        let revision = info.revision;
        let write = AcknowledgedWrite { revision, marker };
        state.acknowledged.push(write.clone());
        Ok(write)
    }

    /// Describes each recent acknowledged write that node `number` lists neither in its history nor as a conflict.
    /// If `hafleet spec history` fails, returns that command's output instead.
    pub(super) fn missing_on(&self, fleet: &Fleet, number: usize) -> Vec<String> {
        let client = fleet.client_for(number);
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
        let state = self.state();
        let recent = state.acknowledged.iter().rev().take(MAX_CHECKED_WRITES);
        let missing = recent.filter(|write| !revisions.contains(write.revision.as_str()));
        missing
            .map(|write| format!("node {number} is missing revision {}", write.revision))
            .collect()
    }

    fn state(&self) -> MutexGuard<'_, LogState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
