//! Applies the blocklist to the running HAProxy, independently of all other changes. Neither a reload in progress nor a
//! rejected spec delays it.
//!
//! The blocklist is a map that every configuration refers to. The running process is updated first, and then the file
//! from which later processes load it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use hafleet_model::spec::Network;

use super::Inspector;
use crate::files::FileError;
use crate::patterns::{Accepts, Edit, Usage};
use crate::process::ProcessId;
use crate::render::BLOCKS;
use crate::runtime::{Patterns, RuntimeError, RuntimeSocket};

/// A failure to apply the blocklist.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// The configuration has no rule that consults the blocklist.
    #[error(
        "the configuration has no rule that rejects blocked clients; add `{}` to your frontends, before other rules",
        crate::render::REFUSAL_OF_BLOCKED[0]
    )]
    NotAsked,
    /// HAProxy rejected the update or did not respond.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// The map file could not be written, so the next process would load an outdated blocklist.
    #[error(transparent)]
    File(#[from] FileError),
}

/// The number of rejected requests and connections per blocked CIDR.
pub type Refused = BTreeMap<Network, u64>;

/// Manages the blocklist of one HAProxy. It is cheap to clone, and all instances for the same HAProxy share their
/// state.
#[derive(Debug, Clone)]
pub struct Blocker(Inspector);

/// Rejection counts accumulated across reloads.
#[derive(Debug)]
pub(super) struct Tally {
    since: SystemTime,
    process: Option<ProcessId>,
    /// The latest counts of the active process.
    now: Refused,
    /// The sum of the counts of all earlier processes.
    before: Refused,
}

impl Default for Tally {
    fn default() -> Self {
        Self {
            since: SystemTime::now(),
            process: None,
            now: Refused::new(),
            before: Refused::new(),
        }
    }
}

impl Tally {
    /// Records the latest `counts` of `process`.
    fn note(&mut self, process: ProcessId, counts: Refused) {
        if self.process != Some(process) {
            self.process = Some(process);
            for (network, count) in std::mem::take(&mut self.now) {
                *self.before.entry(network).or_default() += count;
            }
        }
        self.now = counts;
    }

    fn total(&self) -> Refused {
        let mut total = self.before.clone();
        for (network, count) in &self.now {
            *total.entry(*network).or_default() += count;
        }
        total
    }
}

impl Blocker {
    pub fn new(inspector: Inspector) -> Self {
        Self(inspector)
    }

    /// Returns the most recent active process, which may have exited since.
    pub fn process(&self) -> Option<ProcessId> {
        let serving = self.0.serving();
        serving.borrow().as_ref().map(|current| current.process)
    }

    /// Waits until a process other than `last_seen` is active.
    pub async fn replaced(&self, last_seen: Option<ProcessId>) {
        let mut serving = self.0.serving();
        let changed = serving.wait_for(|current| {
            let process = current.as_ref().map(|current| current.process);
            process.is_some() && process != last_seen
        });
        if changed.await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Replaces the blocklist with `networks`. It takes effect with a client's next request, and also applies to future
    /// processes.
    ///
    /// # Errors
    /// Fails if the running process or the map file could not be updated.
    pub async fn block(&self, networks: &BTreeSet<Network>) -> Result<(), BlockError> {
        let lines = networks
            .iter()
            .map(|network| format!("{network} {network}\n"));
        let text: String = lines.collect();
        let runtime_result = self.tell(&text).await;
        self.0.files().write_blocks(&text)?;
        runtime_result
    }

    /// Updates the active process's blocklist map to `desired`. Does nothing if HAProxy is not running.
    async fn tell(&self, desired: &str) -> Result<(), BlockError> {
        let Some(current) = self.0.alive() else {
            return Ok(());
        };
        let socket = RuntimeSocket::new(&current.socket);
        let root = self.0.files().maps_root();
        let mut maps = socket.maps().await?.into_iter();
        let map = maps.find(|map| map.path.starts_with(&root) && map.path.ends_with(BLOCKS));
        let Some(map) = map else {
            return match desired {
                "" => Ok(()),
                _ => Err(BlockError::NotAsked),
            };
        };
        let entries = socket.map(map.id).await?.into_iter();
        let actual: String = entries
            .map(|(key, value)| format!("{key} {value}\n"))
            .collect();
        let usage = Usage {
            has_values: true,
            is_ordered: false,
            keys: Accepts::Networks,
            values: Accepts::Text,
        };
        if let Some(edit) = Edit::between(&actual, &desired.into(), usage) {
            socket.edit(&Patterns::of_map(map.id), &edit).await?;
        }
        Ok(())
    }

    /// Returns the rejection counts and the time at which counting started. If HAProxy does not respond, the last known
    /// counts are returned.
    pub async fn refused(&self) -> (Refused, SystemTime) {
        let counts = self.count().await;
        let mut tally = self.0.shared.blocked.lock();
        match counts {
            Ok(Some((process, counts))) => tally.note(process, counts),
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "failed to read the blocklist counters"),
        }
        (tally.total(), tally.since)
    }

    async fn count(&self) -> Result<Option<(ProcessId, Refused)>, RuntimeError> {
        let Some(current) = self.0.alive() else {
            return Ok(None);
        };
        let tables = {
            let applied = self.0.shared.applied.lock();
            let applied = applied.as_ref();
            let applied = applied.filter(|(process, _)| *process == current.process);
            applied.map(|(_, rendered)| rendered.counting().to_vec())
        };
        let Some(tables) = tables else {
            return Ok(None);
        };
        let socket = RuntimeSocket::new(&current.socket);
        let mut counts = Refused::new();
        let non_empty = socket.used_tables().await?;
        for table in tables.into_iter().filter(|table| non_empty.contains(table)) {
            for (key, count) in socket.connections_counted(&table).await? {
                if let Ok(network) = key.parse() {
                    *counts.entry(network).or_default() += count;
                }
            }
        }
        Ok(Some((current.process, counts)))
    }
}
