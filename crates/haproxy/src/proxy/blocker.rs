//! Clients that HAProxy refuses, changed while it runs and beside all other changes: neither a reload that is under way nor a spec
//! that HAProxy refuses holds them up.
//!
//! Who is blocked stands in a map that each configuration names, and not in the configuration. The running process is told first, then
//! the file is written, with which each process starts after it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use hafleet_model::spec::Network;

use super::Inspector;
use crate::files::FileError;
use crate::patterns::{Accepts, Edit, Usage};
use crate::process::ProcessId;
use crate::render::BLOCKS;
use crate::runtime::{Patterns, RuntimeError, RuntimeSocket};

/// Why clients are not refused as they should be.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// No line of the configuration asks who is blocked.
    #[error(
        "the configuration has no rule that rejects blocked clients; add `{}` to your frontends, before other rules",
        crate::render::REFUSAL_OF_BLOCKED[0]
    )]
    NotAsked,
    /// HAProxy refuses, or does not answer.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// The file cannot be written: the next process would not know them.
    #[error(transparent)]
    File(#[from] FileError),
}

/// How many requests and connections of blocked clients were refused, by their networks.
pub type Refused = BTreeMap<Network, u64>;

/// Blocks clients of one HAProxy. Cheap to clone; all of one HAProxy are one.
#[derive(Debug, Clone)]
pub struct Blocker(Inspector);

/// What was counted, over the processes that came one after the other.
#[derive(Debug)]
pub(super) struct Tally {
    since: SystemTime,
    process: Option<ProcessId>,
    /// By the process that serves, when it was last asked.
    now: Refused,
    /// By those before it.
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
    /// Takes in what `process` has counted.
    fn note(&mut self, process: ProcessId, counted: Refused) {
        if self.process != Some(process) {
            self.process = Some(process);
            for (network, count) in std::mem::take(&mut self.now) {
                *self.before.entry(network).or_default() += count;
            }
        }
        self.now = counted;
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
    /// For the HAProxy that `inspector` looks at.
    pub fn new(inspector: Inspector) -> Self {
        Self(inspector)
    }

    /// The process that serves, or did last; none where none did.
    pub fn process(&self) -> Option<ProcessId> {
        let serving = self.0.serving();
        serving.borrow().as_ref().map(|current| current.process)
    }

    /// Ends when another process serves than `known`.
    pub async fn replaced(&self, known: Option<ProcessId>) {
        let mut serving = self.0.serving();
        let other = serving.wait_for(|current| {
            let process = current.as_ref().map(|current| current.process);
            process.is_some() && process != known
        });
        if other.await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Has HAProxy refuse the clients of `networks` and of no others, from their next request on, and each process that starts
    /// after it.
    ///
    /// # Errors
    /// Why it does not, or why the next process would not.
    pub async fn block(&self, networks: &BTreeSet<Network>) -> Result<(), BlockError> {
        let lines = networks
            .iter()
            .map(|network| format!("{network} {network}\n"));
        let text: String = lines.collect();
        let told = self.tell(&text).await;
        self.0.files().write_blocks(&text)?;
        told
    }

    /// Brings the map of the process that serves to `wanted`. Where none does, there is nothing to do.
    async fn tell(&self, wanted: &str) -> Result<(), BlockError> {
        let Some(current) = self.0.alive() else {
            return Ok(());
        };
        let socket = RuntimeSocket::new(&current.socket);
        let root = self.0.files().maps_root();
        let mut maps = socket.maps().await?.into_iter();
        let map = maps.find(|map| map.path.starts_with(&root) && map.path.ends_with(BLOCKS));
        let Some(map) = map else {
            return match wanted {
                "" => Ok(()),
                _ => Err(BlockError::NotAsked),
            };
        };
        let entries = socket.map(map.id).await?.into_iter();
        let found: String = entries
            .map(|(key, value)| format!("{key} {value}\n"))
            .collect();
        let usage = Usage {
            has_values: true,
            is_ordered: false,
            keys: Accepts::Networks,
            values: Accepts::Text,
        };
        if let Some(edit) = Edit::between(&found, &wanted.into(), usage) {
            socket.edit(&Patterns::of_map(map.id), &edit).await?;
        }
        Ok(())
    }

    /// How many requests and connections each blocked network was refused, and since when they are counted. HAProxy is asked, and what it
    /// said before counts where it does not answer.
    pub async fn refused(&self) -> (Refused, SystemTime) {
        let counted = self.count().await;
        let mut tally = self.0.shared.blocked.lock();
        match counted {
            Ok(Some((process, counted))) => tally.note(process, counted),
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
        let mut refused = Refused::new();
        let used = socket.used_tables().await?;
        for table in tables.into_iter().filter(|table| used.contains(table)) {
            for (key, count) in socket.connections_counted(&table).await? {
                if let Ok(network) = key.parse() {
                    *refused.entry(network).or_default() += count;
                }
            }
        }
        Ok(Some((current.process, refused)))
    }
}
