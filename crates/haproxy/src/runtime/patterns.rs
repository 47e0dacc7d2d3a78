//! Bulk updates of maps and ACL lists. Batching updates 100,000 entries in a third of a second without interrupting
//! traffic.

use std::path::Path;

use super::maps::parse_list;
use super::{Command, CommandError, RuntimeError, RuntimeSocket, accept, garbled};
use crate::patterns::{Edit, Entry, entries};

/// The maximum batch size in bytes. A command must fit into HAProxy's buffer (`tune.bufsize`, 16 KiB by default).
const MOST: usize = 8 * 1024;

/// A reference to a map or ACL list that a process has loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Patterns {
    /// `map` or `acl`.
    kind: &'static str,
    /// The ID used in commands, including the `#`. It is stable for the lifetime of the process.
    id: String,
}

impl Patterns {
    pub(crate) fn of_map(id: u32) -> Self {
        Self {
            kind: "map",
            id: format!("#{id}"),
        }
    }
}

/// A command line and its optional payload, sent over one connection.
pub(super) type Message = (Command, Option<String>);

impl RuntimeSocket {
    /// Finds the map or ACL list loaded from `name`, which is either its full path or the end of a path below `root`.
    pub(crate) async fn patterns(
        &self,
        root: &Path,
        name: &Path,
    ) -> Result<Option<Patterns>, RuntimeError> {
        for (kind, command) in [("map", "show map"), ("acl", "show acl")] {
            let command = Command::fixed(command);
            let reply = self.ask(&command).await?;
            let loaded = parse_list(&reply).map_err(garbled(&command))?;
            let mut loaded = loaded.into_iter();
            let matching = loaded.find(|map| {
                map.path == name || (map.path.starts_with(root) && map.path.ends_with(name))
            });
            if let Some(matching) = matching {
                let id = format!("#{}", matching.id);
                return Ok(Some(Patterns { kind, id }));
            }
        }
        Ok(None)
    }

    /// Applies `edit` to `patterns`. Additions precede removals.
    ///
    /// # Errors
    /// Fails if HAProxy rejects a command or does not respond. An incremental edit may be partially applied.
    pub(crate) async fn edit(&self, patterns: &Patterns, edit: &Edit) -> Result<(), RuntimeError> {
        match edit {
            Edit::Some { more, set, less } => {
                self.tell_all(patterns.changes(more, set, less)?).await
            }
            Edit::Whole(text) => {
                let entries = entries(text, patterns.has_values()).collect();
                self.replace(patterns, entries).await
            }
        }
    }

    /// Atomically replaces the content of `patterns` with `entries`, preserving their order (`prepare map`, `commit
    /// map`).
    ///
    /// # Errors
    /// Fails if HAProxy rejects a command or does not respond. The patterns are then unchanged.
    pub(crate) async fn replace(
        &self,
        patterns: &Patterns,
        entries: Vec<Entry<'_>>,
    ) -> Result<(), RuntimeError> {
        let Patterns { kind, id } = patterns;
        let prepare = command(Command::new(&["prepare", kind, id]))?;
        let reply = self.ask(&prepare).await?;
        let version = reply
            .trim()
            .strip_prefix("New version created: ")
            .and_then(|version| version.parse::<u32>().ok())
            .ok_or_else(|| garbled(&prepare)("missing version number".to_owned()))?;
        let version = format!("@{version}");
        let added = match patterns.additions(Some(&version), entries) {
            Ok(additions) => self.tell_all(additions).await,
            Err(error) => Err(error),
        };
        let verb = if added.is_ok() { "commit" } else { "clear" };
        let finish = command(Command::new(&[verb, kind, &version, id]))?;
        let finished = self.tell(&finish).await;
        added.and(finished)
    }

    /// Sends `batches` in order. HAProxy's reply is empty unless it rejects a command.
    pub(super) async fn tell_all(&self, batches: Vec<Message>) -> Result<(), RuntimeError> {
        for (command, payload) in batches {
            let reply = self.answered(&command, payload.as_deref()).await?;
            accept(&command, &reply).map_err(|error| match error {
                RuntimeError::Refused { words: message, .. } => refused(message),
                error => error,
            })?;
        }
        Ok(())
    }
}

impl Patterns {
    fn has_values(&self) -> bool {
        self.kind == "map"
    }

    fn changes(
        &self,
        added: &[(String, String)],
        updated: &[(String, String)],
        removed: &[String],
    ) -> Result<Vec<Message>, RuntimeError> {
        let pairs = added.iter();
        let pairs = pairs.map(|(key, value)| (key.as_str(), value.as_str()));
        let mut batches = self.additions(None, pairs.collect())?;
        let args = |verb| [verb, self.kind, &self.id];
        let updated = updated.iter();
        let updated = updated.map(|(key, value)| Command::with_values(&args("set"), &[key, value]));
        let removed = removed.iter();
        let removed = removed.map(|key| Command::with_values(&args("del"), &[key]));
        batches.extend(in_turn(updated.chain(removed))?);
        Ok(batches)
    }

    /// Builds the batches that add `entries`, to `version` if one is given.
    fn additions(
        &self,
        version: Option<&str>,
        entries: Vec<Entry<'_>>,
    ) -> Result<Vec<Message>, RuntimeError> {
        let args = ["add", self.kind].into_iter().chain(version);
        let args: Vec<_> = args.chain([self.id.as_str()]).collect();
        if !self.has_values() {
            let patterns = entries.iter();
            let commands = patterns.map(|(pattern, _)| Command::with_values(&args, &[pattern]));
            return in_turn(commands);
        }
        let add = command(Command::new(&args))?;
        let mut batches: Vec<Message> = Vec::new();
        for (key, value) in entries {
            let line = format!("{key} {value}");
            match batches.last_mut() {
                Some((_, Some(lines))) if lines.len() + line.len() < MOST => {
                    lines.push('\n');
                    lines.push_str(&line);
                }
                _ => batches.push((add.clone(), Some(line))),
            }
        }
        Ok(batches)
    }
}

/// Packs `commands` into as few batches as the size limit allows.
pub(super) fn in_turn(
    commands: impl Iterator<Item = Result<Command, CommandError>>,
) -> Result<Vec<Message>, RuntimeError> {
    let (mut batches, mut batch, mut length) = (Vec::new(), Vec::new(), 0);
    for next in commands {
        let next = command(next)?;
        if length + next.len() > MOST && !batch.is_empty() {
            batches.push((Command::in_turn(&batch), None));
            (batch, length) = (Vec::new(), 0);
        }
        length += next.len() + 1;
        batch.push(next);
    }
    if !batch.is_empty() {
        batches.push((Command::in_turn(&batch), None));
    }
    Ok(batches)
}

pub(super) fn command(result: Result<Command, CommandError>) -> Result<Command, RuntimeError> {
    result.map_err(|error| refused(error.to_string()))
}

fn refused(message: String) -> RuntimeError {
    RuntimeError::Refused {
        command: "map or ACL update".to_owned(),
        words: message,
    }
}
