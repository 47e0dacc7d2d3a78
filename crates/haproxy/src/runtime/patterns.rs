//! Bulk updates of maps and ACL lists, which HAProxy calls *patterns*. Commands are sent in batches, which updates
//! 100,000 entries in a third of a second without interrupting traffic.

use std::path::Path;

use super::maps::parse_list;
use super::{Command, CommandError, RuntimeError, RuntimeSocket, check_confirmation, malformed};
use crate::patterns::{Entry, PatternEdit, entries};

/// The maximum batch size in bytes. A command must fit into HAProxy's buffer (`tune.bufsize`, 16 KiB by default).
const MAX_BATCH_BYTES: usize = 8 * 1024;

/// A reference to a map or ACL list that a process has loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PatternRef {
    /// `map` or `acl`.
    kind: &'static str,
    /// The ID used in commands, including the `#`. It is stable for the lifetime of the process.
    id: String,
}

impl PatternRef {
    pub(crate) fn for_map(id: u32) -> Self {
        Self {
            kind: "map",
            id: format!("#{id}"),
        }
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
    /// Finds a loaded map or ACL list whose path either equals `name`, or starts with `root` and ends with `name`.
    pub(crate) async fn find_patterns(
        &self,
        root: &Path,
        name: &Path,
    ) -> Result<Option<PatternRef>, RuntimeError> {
        for (kind, command) in [("map", "show map"), ("acl", "show acl")] {
            let command = Command::from_static(command);
            let reply = self.query(&command).await?;
            let loaded = parse_list(&reply).map_err(malformed(&command))?;
            let mut loaded = loaded.into_iter();
            let matching = loaded.find(|map| {
                map.path == name || (map.path.starts_with(root) && map.path.ends_with(name))
            });
            if let Some(matching) = matching {
                let id = format!("#{}", matching.id);
                return Ok(Some(PatternRef { kind, id }));
            }
        }
        Ok(None)
    }

    /// Applies `edit` to `patterns`. Additions precede removals. After an error, an incremental edit may be partially
    /// applied.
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
                self.execute_batches(patterns.edit_batches(added, changed, removed)?)
                    .await
            }
            PatternEdit::Replace(text) => {
                let entries = entries(text, patterns.has_values()).collect();
                self.replace_patterns(patterns, entries).await
            }
        }
    }

    /// Atomically replaces the content of `patterns` with `entries`, preserving their order (`prepare map`, `commit
    /// map`). After an error, the patterns are unchanged.
    pub(crate) async fn replace_patterns(
        &self,
        patterns: &PatternRef,
        entries: Vec<Entry<'_>>,
    ) -> Result<(), RuntimeError> {
        let PatternRef { kind, id } = patterns;
        let prepare = reject_if_invalid(Command::new(&["prepare", kind, id]))?;
        let reply = self.query(&prepare).await?;
        let version = reply
            .trim()
            .strip_prefix("New version created: ")
            .and_then(|version| version.parse::<u32>().ok())
            .ok_or_else(|| malformed(&prepare)("missing version number".to_owned()))?;
        let version = format!("@{version}");
        let added = match patterns.add_batches(Some(&version), entries) {
            Ok(additions) => self.execute_batches(additions).await,
            Err(error) => Err(error),
        };
        // Activate the new version, or discard it if an entry could not be added.
        let verb = if added.is_ok() { "commit" } else { "clear" };
        let finish = reject_if_invalid(Command::new(&[verb, kind, &version, id]))?;
        let finished = self.execute(&finish).await;
        added.and(finished)
    }

    /// Sends `batches` in order. HAProxy's reply is empty unless it rejects a command.
    pub(super) async fn execute_batches(
        &self,
        batches: Vec<CommandBatch>,
    ) -> Result<(), RuntimeError> {
        for CommandBatch { command, payload } in batches {
            let reply = self
                .query_with_payload(&command, payload.as_deref())
                .await?;
            check_confirmation(&command, &reply).map_err(|error| match error {
                RuntimeError::Rejected { message, .. } => rejected(message),
                error => error,
            })?;
        }
        Ok(())
    }
}

impl PatternRef {
    fn has_values(&self) -> bool {
        self.kind == "map"
    }

    fn edit_batches(
        &self,
        added: &[(String, String)],
        updated: &[(String, String)],
        removed: &[String],
    ) -> Result<Vec<CommandBatch>, RuntimeError> {
        let pairs = added.iter();
        let pairs = pairs.map(|(key, value)| (key.as_str(), value.as_str()));
        let mut batches = self.add_batches(None, pairs.collect())?;
        let args = |verb| [verb, self.kind, &self.id];
        let updated = updated.iter();
        let updated = updated.map(|(key, value)| Command::with_values(&args("set"), &[key, value]));
        let removed = removed.iter();
        let removed = removed.map(|key| Command::with_values(&args("del"), &[key]));
        batches.extend(into_batches(updated.chain(removed))?);
        Ok(batches)
    }

    /// Builds the batches that add `entries` to the uncommitted `version` (such as `@3`), or else to the live patterns.
    fn add_batches(
        &self,
        version: Option<&str>,
        entries: Vec<Entry<'_>>,
    ) -> Result<Vec<CommandBatch>, RuntimeError> {
        let args = ["add", self.kind].into_iter().chain(version);
        let args: Vec<_> = args.chain([self.id.as_str()]).collect();
        // ACL patterns are sent as escaped arguments, and map entries as lines of a payload.
        if !self.has_values() {
            let patterns = entries.iter();
            let commands = patterns.map(|(pattern, _)| Command::with_values(&args, &[pattern]));
            return into_batches(commands);
        }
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

/// Returns a rejection with a generic command name, because the actual command can be a whole batch.
fn rejected(message: String) -> RuntimeError {
    RuntimeError::Rejected {
        command: "map or ACL update".to_owned(),
        message,
    }
}
