//! Many entries of a map or of an ACL's list, changed over few connections: 100,000 in a third of a second, in which HAProxy serves as
//! before.

use std::path::Path;

use super::maps::parse_list;
use super::{Command, CommandError, RuntimeError, RuntimeSocket, accept, garbled};
use crate::patterns::{Edit, Entry, entries};

/// So much is sent at a time, in bytes: HAProxy takes a command that its buffers hold (`tune.bufsize`, 16 KiB unless told otherwise).
const MOST: usize = 8 * 1024;

/// The patterns of a file that a process has loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Patterns {
    /// `map` or `acl`.
    kind: &'static str,
    /// `#` and how commands name them, for as long as the process lives.
    id: String,
}

impl Patterns {
    /// Those of the map `id`.
    pub(crate) fn of_map(id: u32) -> Self {
        Self {
            kind: "map",
            id: format!("#{id}"),
        }
    }
}

/// Commands that are sent over one connection, and what is sent behind them.
pub(super) type Message = (Command, Option<String>);

impl RuntimeSocket {
    /// The patterns that the process has loaded from the file that is called `name` somewhere below `root`, or is at `name`; none where
    /// it has not.
    ///
    /// # Errors
    /// When there is no answer, or it is not the list that the manual describes.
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
            let found = loaded.find(|one| {
                one.path == name || (one.path.starts_with(root) && one.path.ends_with(name))
            });
            if let Some(found) = found {
                let id = format!("#{}", found.id);
                return Ok(Some(Patterns { kind, id }));
            }
        }
        Ok(None)
    }

    /// Changes `patterns` by `edit`. What comes is there before what goes is gone.
    ///
    /// # Errors
    /// When HAProxy refuses, or does not answer. A part may have been done, unless all was to be replaced.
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

    /// Has `patterns` be `entries` in this order, from one look-up to the next (`prepare map`, `commit map`).
    ///
    /// # Errors
    /// When HAProxy refuses, or does not answer. They are then as they were.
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
        let end = if added.is_ok() { "commit" } else { "clear" };
        let end = command(Command::new(&[end, kind, &version, id]))?;
        let ended = self.tell(&end).await;
        added.and(ended)
    }

    /// Sends `messages` one after the other. HAProxy answers each with nothing, unless it refuses.
    pub(super) async fn tell_all(&self, messages: Vec<Message>) -> Result<(), RuntimeError> {
        for (command, payload) in messages {
            let reply = self.answered(&command, payload.as_deref()).await?;
            accept(&command, &reply).map_err(|error| match error {
                RuntimeError::Refused { words, .. } => refused(words),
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
        more: &[(String, String)],
        set: &[(String, String)],
        less: &[String],
    ) -> Result<Vec<Message>, RuntimeError> {
        let pairs = more.iter();
        let pairs = pairs.map(|(key, value)| (key.as_str(), value.as_str()));
        let mut messages = self.additions(None, pairs.collect())?;
        let words = |verb| [verb, self.kind, &self.id];
        let set = set.iter();
        let set = set.map(|(key, value)| Command::with_values(&words("set"), &[key, value]));
        let less = less.iter();
        let less = less.map(|key| Command::with_values(&words("del"), &[key]));
        messages.extend(in_turn(set.chain(less))?);
        Ok(messages)
    }

    /// What adds `entries`, to `version` if one is given.
    fn additions(
        &self,
        version: Option<&str>,
        entries: Vec<Entry<'_>>,
    ) -> Result<Vec<Message>, RuntimeError> {
        let words = ["add", self.kind].into_iter().chain(version);
        let words: Vec<_> = words.chain([self.id.as_str()]).collect();
        if !self.has_values() {
            let patterns = entries.iter();
            let all = patterns.map(|(pattern, _)| Command::with_values(&words, &[pattern]));
            return in_turn(all);
        }
        let add = command(Command::new(&words))?;
        let mut messages: Vec<Message> = Vec::new();
        for (key, value) in entries {
            let line = format!("{key} {value}");
            match messages.last_mut() {
                Some((_, Some(lines))) if lines.len() + line.len() < MOST => {
                    lines.push('\n');
                    lines.push_str(&line);
                }
                _ => messages.push((add.clone(), Some(line))),
            }
        }
        Ok(messages)
    }
}

/// `commands` in as few messages as HAProxy takes them.
pub(super) fn in_turn(
    commands: impl Iterator<Item = Result<Command, CommandError>>,
) -> Result<Vec<Message>, RuntimeError> {
    let (mut messages, mut some, mut length) = (Vec::new(), Vec::new(), 0);
    for next in commands {
        let next = command(next)?;
        if length + next.len() > MOST && !some.is_empty() {
            messages.push((Command::in_turn(&some), None));
            (some, length) = (Vec::new(), 0);
        }
        length += next.len() + 1;
        some.push(next);
    }
    if !some.is_empty() {
        messages.push((Command::in_turn(&some), None));
    }
    Ok(messages)
}

pub(super) fn command(made: Result<Command, CommandError>) -> Result<Command, RuntimeError> {
    made.map_err(|error| refused(error.to_string()))
}

fn refused(words: String) -> RuntimeError {
    RuntimeError::Refused {
        command: "map or ACL update".to_owned(),
        words,
    }
}
