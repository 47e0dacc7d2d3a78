//! Applies the blocklist to the running HAProxy, independently of all other changes. Neither a reload in progress nor a
//! rejected spec delays a block.
//!
//! The blocklist is two HAProxy maps, for CIDRs and for user agents, which the configuration's deny rules look up. A
//! change updates a map in the running process first. It then updates the map file, which later processes load.

use std::collections::{BTreeMap, HashSet};
use std::time::SystemTime;

use hafleet_model::Blocklist;
use hafleet_model::blocks::UserAgentText;
use hafleet_model::spec::Network;

use super::Inspector;
use crate::aux_files::BLOCKLIST_MAPS;
use crate::files::FileError;
use crate::patterns::{PatternEdit, PatternType, PatternUsage};
use crate::process::ProcessId;
use crate::render::{BLOCKLIST_MAP, USER_AGENT_MAP, user_agent_map_text};
use crate::runtime::{PatternRef, RuntimeError, RuntimeSocket};

#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    #[error(
        "the configuration has no rule that rejects blocked clients; add `{}` to your frontends, before other rules",
        crate::render::BLOCKLIST_DENY_RULES[0]
    )]
    NoBlockRule,
    #[error(
        "the configuration has no rule that rejects blocked user agents; add `{}` to your HTTP frontends (HAProxy 2.5 or later)",
        crate::render::USER_AGENT_DENY_RULE
    )]
    NoUserAgentRule,
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// The map file could not be written, so the next process would load an outdated blocklist.
    #[error(transparent)]
    File(#[from] FileError),
}

/// The number of rejected requests and connections per blocked CIDR.
pub type BlockCounts = BTreeMap<Network, u64>;

/// Manages the blocklist of one HAProxy. It is cheap to clone, and all blockers for one HAProxy share their state.
#[derive(Debug, Clone)]
pub struct Blocker {
    inspector: Inspector,
}

/// Rejection counts accumulated across reloads.
#[derive(Debug)]
pub(super) struct BlockTally {
    /// The time at which counting started.
    since: SystemTime,
    /// The process whose counters were read last.
    process: Option<ProcessId>,
    /// The latest counts of `process`.
    latest: BlockCounts,
    /// The sum of the counts of all earlier processes.
    earlier_processes: BlockCounts,
}

impl Default for BlockTally {
    fn default() -> Self {
        Self {
            since: SystemTime::now(),
            process: None,
            latest: BlockCounts::new(),
            earlier_processes: BlockCounts::new(),
        }
    }
}

impl BlockTally {
    /// Records the cumulative `counts` of `process`. A new process counts from zero, so the last counts of its
    /// predecessor are first added to `earlier_processes`.
    fn record(&mut self, process: ProcessId, counts: BlockCounts) {
        if self.process != Some(process) {
            self.process = Some(process);
            for (network, count) in std::mem::take(&mut self.latest) {
                *self.earlier_processes.entry(network).or_default() += count;
            }
        }
        self.latest = counts;
    }

    fn total(&self) -> BlockCounts {
        let mut total = self.earlier_processes.clone();
        for (network, count) in &self.latest {
            *total.entry(*network).or_default() += count;
        }
        total
    }
}

/// The file name and the text of each map.
type BlocklistMaps = [(&'static str, String); 2];

/// Renders the maps. Each CIDR maps to itself, so that HAProxy can count rejections by the CIDR that matched.
pub(crate) fn blocklist_maps(blocks: &Blocklist) -> BlocklistMaps {
    let networks = blocks
        .networks
        .keys()
        .map(|network| format!("{network} {network}\n"));
    let user_agents = blocks.user_agents.keys().map(UserAgentText::as_str);
    [
        (BLOCKLIST_MAP, networks.collect()),
        (USER_AGENT_MAP, user_agent_map_text(user_agents)),
    ]
}

/// Returns the lines of `text` that `other` does not have.
fn missing_lines(text: &str, other: &str) -> String {
    let present: HashSet<&str> = other.split_inclusive('\n').collect();
    let lines = text.split_inclusive('\n');
    lines.filter(|line| !present.contains(line)).collect()
}

impl Blocker {
    pub fn new(inspector: Inspector) -> Self {
        Self { inspector }
    }

    /// Returns the *active* process: the HAProxy that accepts new connections. Does not check that it is still running.
    pub fn process(&self) -> Option<ProcessId> {
        let active = self.inspector.watch_active();
        active.borrow().as_ref().map(|current| current.process)
    }

    /// Returns whether a reload is replacing `process`, or has replaced it. The successor may have loaded the map files
    /// before they changed, and may accept connections before it becomes the active process.
    pub fn has_successor(&self, process: Option<ProcessId>) -> bool {
        self.inspector.is_handing_over() || self.process() != process
    }

    /// Waits until a process other than `last_seen` is active.
    pub async fn wait_for_new_process(&self, last_seen: Option<ProcessId>) {
        let mut active = self.inspector.watch_active();
        let changed = active.wait_for(|current| {
            let process = current.as_ref().map(|current| current.process);
            process.is_some() && process != last_seen
        });
        if changed.await.is_err() {
            // The `Proxy` was dropped, so no new process will start.
            std::future::pending::<()>().await;
        }
    }

    /// Replaces the blocklist of the active process and all future processes. A newly blocked client is rejected from
    /// its next request on.
    ///
    /// # Errors
    /// Fails if the running process or the map file could not be updated.
    pub async fn block(&self, blocks: &Blocklist) -> Result<(), BlockError> {
        self.replace_maps(&blocklist_maps(blocks)).await
    }

    /// Returns whether HAProxy has a block that `stored` does not list. If it has, adds `unexpired` to HAProxy's blocks,
    /// and applies the result like [`Self::block`].
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond, or if the result could not be applied.
    pub async fn keep_blocks_beyond(
        &self,
        stored: &Blocklist,
        unexpired: &Blocklist,
    ) -> Result<bool, BlockError> {
        self.adopt_maps().await?;
        let current = |name| self.inspector.files().known_blocklist(name);
        let has_more = blocklist_maps(stored).iter().any(|(name, listed)| {
            current(name).is_some_and(|text| !missing_lines(&text, listed).is_empty())
        });
        if has_more {
            let merged = blocklist_maps(unexpired).map(|(name, text)| {
                let kept = current(name).unwrap_or_default();
                let added = missing_lines(&text, &kept);
                (name, kept + &added)
            });
            self.replace_maps(&merged).await?;
        }
        Ok(has_more)
    }

    async fn replace_maps(&self, maps: &BlocklistMaps) -> Result<(), BlockError> {
        let is_reliable = |result: &_| !matches!(result, Err(BlockError::Runtime(_)));
        self.inspector
            .across_handovers(|| self.update_maps(maps), is_reliable)
            .await
    }

    async fn update_maps(&self, maps: &BlocklistMaps) -> Result<(), BlockError> {
        let mut result = Ok(());
        for (name, text) in maps {
            // Write the file even if the runtime update fails, so that the next process enforces the blocklist.
            let updated = self.update_runtime_map(name, text).await;
            let written = self.inspector.files().write_blocklist(name, text);
            result = result.and(written.map_err(BlockError::from)).and(updated);
        }
        result
    }

    /// Updates the active process's map `name` to the text `desired`. Does nothing if HAProxy is not running.
    async fn update_runtime_map(&self, name: &str, desired: &str) -> Result<(), BlockError> {
        let has_networks = name == BLOCKLIST_MAP;
        let Some(current) = self.inspector.live_process() else {
            return Ok(());
        };
        let socket = RuntimeSocket::new(&current.socket);
        let Some((map, actual)) = self.read_map(&socket, name).await? else {
            // The configuration does not use the blocklist. That is an error only if there is something to block.
            return match desired.is_empty() {
                true => Ok(()),
                false if has_networks => Err(BlockError::NoBlockRule),
                false => Err(BlockError::NoUserAgentRule),
            };
        };
        let usage = PatternUsage {
            has_values: true,
            keys: if has_networks {
                PatternType::Networks
            } else {
                PatternType::Text
            },
            ..PatternUsage::default()
        };
        if let Some(edit) = PatternEdit::between(&actual, &desired.into(), usage) {
            socket.edit_patterns(&map, &edit).await?;
        }
        Ok(())
    }

    /// Returns the map `name` and its text, or `None` if the process does not use that map.
    async fn read_map(
        &self,
        socket: &RuntimeSocket,
        name: &str,
    ) -> Result<Option<(PatternRef, String)>, RuntimeError> {
        let maps_root = self.inspector.files().maps_root();
        let listed = socket.maps().await?;
        let Some(map) = socket.find_map(&listed, &maps_root, name).await? else {
            return Ok(None);
        };
        let entries = socket.map(map.clone()).await?.into_iter();
        let lines = entries.map(|(key, value)| format!("{key} {value}\n"));
        Ok(Some((PatternRef::for_map(&map), lines.collect())))
    }

    /// Reads the maps that this agent has not written yet from the active process. After a disk failure and a restart of
    /// the agent, only that process has the newest blocks.
    async fn adopt_maps(&self) -> Result<(), RuntimeError> {
        let files = self.inspector.files();
        for name in BLOCKLIST_MAPS {
            let read = |socket: RuntimeSocket| async move { self.read_map(&socket, name).await };
            if files.known_blocklist(name).is_none()
                && let Some((_, text)) = self.inspector.query_active(read).await?.flatten()
            {
                files.adopt_blocklist(name, text);
            }
        }
        Ok(())
    }

    /// Saves the current blocks for future processes. The map files can be outdated after a disk failure.
    pub(super) async fn save(&self) -> Result<(), FileError> {
        // A process that does not respond must still be replaced.
        if let Err(error) = self.adopt_maps().await {
            tracing::debug!(%error, "failed to read HAProxy's blocklist");
        }
        self.inspector.files().flush_blocklist()
    }

    /// Returns the rejection counts and the time at which counting started. If HAProxy does not respond, the last known
    /// counts are returned.
    pub async fn counts(&self) -> (BlockCounts, SystemTime) {
        let counts = self.query_counts().await;
        let mut tally = self.inspector.shared.blocked.lock();
        match counts {
            Ok(Some((process, counts))) => tally.record(process, counts),
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "failed to read the blocklist counters"),
        }
        (tally.total(), tally.since)
    }

    /// Reads the active process's rejection counts. Returns `None` if HAProxy is not running, or if this agent has not
    /// applied a configuration to that process yet.
    async fn query_counts(&self) -> Result<Option<(ProcessId, BlockCounts)>, RuntimeError> {
        let Some(current) = self.inspector.live_process() else {
            return Ok(None);
        };
        // Each frontend counts its rejections in a stick table with the frontend's name, keyed by CIDR.
        let tables = {
            let last_applied = self.inspector.shared.last_applied.lock();
            last_applied
                .as_ref()
                .filter(|(process, _)| *process == current.process)
                .map(|(_, rendered)| rendered.block_counting_frontends().to_vec())
        };
        let Some(tables) = tables else {
            return Ok(None);
        };
        let socket = RuntimeSocket::new(&current.socket);
        let mut counts = BlockCounts::new();
        let non_empty = socket.non_empty_tables().await?;
        for table in tables.into_iter().filter(|table| non_empty.contains(table)) {
            for (key, count) in socket.connection_counts(&table).await? {
                if let Ok(network) = key.parse() {
                    *counts.entry(network).or_default() += count;
                }
            }
        }
        Ok(Some((current.process, counts)))
    }
}
