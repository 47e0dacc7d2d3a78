//! Bulk updates of maps and ACL lists, which HAProxy calls *patterns*. Commands are sent in batches, so updating
//! 100,000 entries takes a third of a second and does not interrupt traffic.
//!
//! A map or ACL list can have several *versions* in HAProxy. Only the live version affects traffic. A new version is
//! created with `prepare`, filled with entries, and made live with `commit`, which deletes all older versions.

use std::path::Path;

use super::maps::{LoadedMap, parse_list};
use super::{Command, CommandError, RuntimeError, RuntimeSocket, check_confirmation, malformed};
use crate::patterns::{Entry, PatternEdit, entries};

/// The maximum batch size in bytes. A command must fit into HAProxy's buffer (`tune.bufsize`, 16 KiB by default).
const MAX_BATCH_BYTES: usize = 8 * 1024;

/// The reply to `del map` for a missing key. An HAProxy rule or an operator may have deleted the key.
const DELETED_KEY_NOT_FOUND: &str = "Key not found.";
/// The reply to `set map` for a missing key.
const UPDATED_KEY_NOT_FOUND: &str = "entry not found.";

/// A reference to a map or ACL list that a process has loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PatternRef {
    /// `map` or `acl`.
    kind: &'static str,
    /// The ID used in commands, including the `#`. It is stable for the lifetime of the process.
    id: String,
}

impl PatternRef {
    pub(crate) fn for_map(id: &super::MapId) -> Self {
        Self {
            kind: "map",
            id: id.0.clone(),
        }
    }
}

/// The maps and ACL lists of a process, each with its kind: `map` or `acl`.
#[derive(Debug)]
pub(crate) struct LoadedPatterns(Vec<(&'static str, LoadedMap)>);

impl LoadedPatterns {
    /// Finds the map or ACL list that was loaded from the file `name`. `name` is either the file's full path, or the
    /// last components of a path under `root`.
    ///
    /// Also returns the [`LoadedMap::counters`], which callers compare to detect changes.
    pub(crate) fn find(&self, root: &Path, name: &Path) -> Option<(PatternRef, &str)> {
        let (kind, loaded) = self.0.iter().find(|(_, LoadedMap { path, .. })| {
            path == name || (path.ends_with(name) && path.starts_with(root))
        })?;
        let id = format!("#{}", loaded.id);
        Some((PatternRef { kind, id }, &loaded.counters))
    }
}

/// A command line and its optional payload, sent over one connection.
pub(super) struct CommandBatch {
    command: Command,
    payload: Option<String>,
}

impl CommandBatch {
    fn from_commands(commands: &[Command]) -> Self {
        Self {
            command: Command::batch(commands),
            payload: None,
        }
    }
}

impl RuntimeSocket {
    /// Lists the loaded maps and ACL lists, without their entries.
    pub(crate) async fn loaded_patterns(&self) -> Result<LoadedPatterns, RuntimeError> {
        let mut all = Vec::new();
        for (kind, command) in [("map", "show map"), ("acl", "show acl")] {
            let command = Command::from_static(command);
            let reply = self.query(&command).await?;
            let loaded = parse_list(&reply).map_err(malformed(&command))?;
            all.extend(loaded.into_iter().map(|loaded| (kind, loaded)));
        }
        Ok(LoadedPatterns(all))
    }

    /// Returns one line per entry of `patterns`: the entry's ID, its key and any value, separated by spaces.
    pub(crate) async fn dump_patterns(
        &self,
        patterns: &PatternRef,
    ) -> Result<String, RuntimeError> {
        let show = Command::new(&["show", patterns.kind, &patterns.id]);
        self.query(&reject_if_invalid(show)?).await
    }

    /// Deletes from the map `patterns` the keys that `edit` will add. If such a key already existed, `add map` would
    /// create a duplicate, and lookups would keep returning the older value.
    pub(crate) async fn delete_added_keys(
        &self,
        patterns: &PatternRef,
        edit: &PatternEdit,
    ) -> Result<(), RuntimeError> {
        match edit {
            PatternEdit::Incremental { added, .. } if patterns.has_values() => {
                let keys = added.iter().map(|(key, _)| key);
                self.execute_batches(patterns.deletion_batches(keys)?).await
            }
            _ => Ok(()),
        }
    }

    /// Applies `edit` to `patterns`, with additions before removals. A key to change or remove may be missing in
    /// HAProxy. If this method fails, an incremental edit may be partially applied.
    pub(crate) async fn edit_patterns(
        &self,
        patterns: &PatternRef,
        edit: &PatternEdit,
    ) -> Result<(), RuntimeError> {
        match edit {
            PatternEdit::Incremental {
                added,
                changed,
                removed,
            } => {
                // `set_values` returns the changed entries whose keys are missing in HAProxy. Add those entries again.
                let mut additions = self.set_values(patterns, changed).await?;
                additions.extend(added.iter().map(|(key, value)| (&**key, &**value)));
                let live_version = None;
                let mut batches = patterns.addition_batches(live_version, additions)?;
                batches.extend(patterns.deletion_batches(removed.iter())?);
                self.execute_batches(batches).await
            }
            PatternEdit::Replace(text) => {
                let entries = entries(text, patterns.has_values()).collect();
                self.replace_patterns(patterns, entries).await
            }
        }
    }

    /// Sets the values of `entries` (`set map`), and returns the entries whose keys do not exist.
    async fn set_values<'e>(
        &self,
        patterns: &PatternRef,
        entries: &'e [(String, String)],
    ) -> Result<Vec<Entry<'e>>, RuntimeError> {
        let mut missing = Vec::new();
        for (key, value) in entries {
            let set = Command::with_values(&["set", patterns.kind, &patterns.id], &[key, value]);
            let set = reject_if_invalid(set)?;
            match self.query(&set).await?.trim() {
                UPDATED_KEY_NOT_FOUND => missing.push((key.as_str(), value.as_str())),
                reply => check_confirmation(&set, reply)?,
            }
        }
        Ok(missing)
    }

    /// Atomically replaces the content of `patterns` with `entries`, preserving their order. This uses `prepare map`
    /// and `commit map`. After an error, the patterns are unchanged.
    pub(crate) async fn replace_patterns(
        &self,
        patterns: &PatternRef,
        entries: Vec<Entry<'_>>,
    ) -> Result<(), RuntimeError> {
        // HAProxy caches lookups, including misses. `commit` clears that cache only if it deletes at least one entry
        // of an older version. The live version may be empty, so first create a throwaway version with one entry for
        // `commit` to delete.
        if let Some(entry) = entries.first() {
            self.prepare_version(patterns, vec![*entry]).await?;
        }
        let version = self.prepare_version(patterns, entries).await?;
        let commit = Command::new(&["commit", patterns.kind, &version, &patterns.id]);
        self.execute(&reject_if_invalid(commit)?).await
    }

    /// Creates an uncommitted version of `patterns` with `entries`, and returns its name, such as `@3`.
    async fn prepare_version(
        &self,
        patterns: &PatternRef,
        entries: Vec<Entry<'_>>,
    ) -> Result<String, RuntimeError> {
        let PatternRef { kind, id } = patterns;
        let prepare = reject_if_invalid(Command::new(&["prepare", kind, id]))?;
        let reply = self.query(&prepare).await?;
        let version = reply
            .trim()
            .strip_prefix("New version created: ")
            .and_then(|version| version.parse::<u32>().ok())
            .ok_or_else(|| malformed(&prepare)("missing version number".to_owned()))?;
        let version = format!("@{version}");
        let additions = patterns.addition_batches(Some(&version), entries)?;
        if let Err(error) = self.execute_batches(additions).await {
            // Free the incomplete version. If that fails, the next commit frees it.
            let clear = reject_if_invalid(Command::new(&["clear", kind, &version, id]))?;
            let _ = self.execute(&clear).await;
            return Err(error);
        }
        Ok(version)
    }

    /// Sends `batches` in order. Deleting a key that does not exist is not an error.
    pub(super) async fn execute_batches(
        &self,
        batches: Vec<CommandBatch>,
    ) -> Result<(), RuntimeError> {
        for CommandBatch { command, payload } in batches {
            let reply = self
                .query_with_payload(&command, payload.as_deref())
                .await?;
            let reply = reply.replace(DELETED_KEY_NOT_FOUND, "");
            check_confirmation(&command, &reply).map_err(|error| match error {
                RuntimeError::Rejected { message, .. } => rejected(message),
                error => error,
            })?;
        }
        Ok(())
    }
}

impl PatternRef {
    /// Returns whether this is a map. The entries of an ACL list are only keys.
    fn has_values(&self) -> bool {
        self.kind == "map"
    }

    fn deletion_batches<'k>(
        &self,
        keys: impl Iterator<Item = &'k String>,
    ) -> Result<Vec<CommandBatch>, RuntimeError> {
        into_batches(keys.map(|key| Command::with_values(&["del", self.kind, &self.id], &[key])))
    }

    /// Builds the batches that add `entries`. `version` names an uncommitted version, or is `None` for the live one.
    fn addition_batches(
        &self,
        version: Option<&str>,
        entries: Vec<Entry<'_>>,
    ) -> Result<Vec<CommandBatch>, RuntimeError> {
        let args = ["add", self.kind].into_iter().chain(version);
        let args: Vec<_> = args.chain([self.id.as_str()]).collect();
        // An ACL list needs one command per pattern, with the pattern as an escaped argument.
        if !self.has_values() {
            let commands = entries
                .iter()
                .map(|(pattern, _)| Command::with_values(&args, &[pattern]));
            return into_batches(commands);
        }
        // A map accepts many entries per command, as the lines of a payload.
        let add = reject_if_invalid(Command::new(&args))?;
        let mut batches: Vec<CommandBatch> = Vec::new();
        for (key, value) in entries {
            let line = format!("{key} {value}");
            match batches.last_mut() {
                Some(CommandBatch {
                    payload: Some(lines),
                    ..
                }) if lines.len() + line.len() < MAX_BATCH_BYTES => {
                    lines.push('\n');
                    lines.push_str(&line);
                }
                _ => batches.push(CommandBatch {
                    command: add.clone(),
                    payload: Some(line),
                }),
            }
        }
        Ok(batches)
    }
}

/// Packs `commands` into as few batches as the size limit allows.
pub(super) fn into_batches(
    commands: impl Iterator<Item = Result<Command, CommandError>>,
) -> Result<Vec<CommandBatch>, RuntimeError> {
    let (mut batches, mut batch, mut length) = (Vec::new(), Vec::new(), 0);
    for next in commands {
        let next = reject_if_invalid(next)?;
        if length + next.len() > MAX_BATCH_BYTES && !batch.is_empty() {
            batches.push(CommandBatch::from_commands(&batch));
            (batch, length) = (Vec::new(), 0);
        }
        length += next.len() + ";".len();
        batch.push(next);
    }
    if !batch.is_empty() {
        batches.push(CommandBatch::from_commands(&batch));
    }
    Ok(batches)
}

pub(super) fn reject_if_invalid(
    result: Result<Command, CommandError>,
) -> Result<Command, RuntimeError> {
    result.map_err(|error| rejected(error.to_string()))
}

/// Returns a `Rejected` error with a generic command name, because the actual command can be a whole batch.
fn rejected(message: String) -> RuntimeError {
    RuntimeError::Rejected {
        command: "map or ACL update".to_owned(),
        message,
    }
}
