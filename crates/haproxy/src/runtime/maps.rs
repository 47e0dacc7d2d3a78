//! Lists the loaded maps and their entries (`show map`; Management Guide, section 9.3).

use std::path::PathBuf;

use super::{Command, RuntimeError, RuntimeSocket, malformed};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadedMap {
    /// The ID used in commands (`#3`), which is stable for the lifetime of the process.
    pub id: u32,
    pub path: PathBuf,
    /// The map's version numbers and `entry_cnt` as unparsed text, used only to detect changes. `entry_cnt` can exceed
    /// the number of entries, because HAProxy counts each entry once per lookup method.
    pub counters: String,
}

/// A map entry's key and value.
pub type MapEntry = (String, String);

impl RuntimeSocket {
    /// Returns the maps that the process has loaded from files (`show map`).
    ///
    /// # Errors
    /// Fails if the query fails or the reply is malformed.
    pub async fn maps(&self) -> Result<Vec<LoadedMap>, RuntimeError> {
        let command = Command::from_static("show map");
        let reply = self.query(&command).await?;
        parse_list(&reply).map_err(malformed(&command))
    }

    /// Returns the entries of map `id` in HAProxy's order (`show map #ID`).
    ///
    /// # Errors
    /// Fails if the query fails or the reply is malformed.
    pub async fn map(&self, id: u32) -> Result<Vec<MapEntry>, RuntimeError> {
        let command = build_command(&["show", "map", &format!("#{id}")])?;
        let reply = self.query(&command).await?;
        parse_entries(&reply).map_err(malformed(&command))
    }
}

fn build_command(args: &[&str]) -> Result<Command, RuntimeError> {
    Command::new(args).map_err(|error| RuntimeError::Rejected {
        command: args[0].to_owned(),
        message: error.to_string(),
    })
}

/// Parses lines such as `0 (/path) pattern loaded from file '/path' used by map at …`.
pub(super) fn parse_list(reply: &str) -> Result<Vec<LoadedMap>, String> {
    if !reply.starts_with("# id (file) ") {
        return Err("missing column header".to_owned());
    }
    let mut maps = Vec::new();
    for line in reply.lines().skip(1).filter(|line| !line.is_empty()) {
        let (id, rest) = line.split_once(" (").ok_or("a line has no file name")?;
        let id: i64 = id.parse().map_err(|_| format!("invalid ID {id:?}"))?;
        let end = rest
            .find(") pattern loaded from file ")
            .or_else(|| rest.find(')'))
            .ok_or("unterminated file name")?;
        // Maps that are not backed by a file have the ID -1.
        if let Ok(id) = u32::try_from(id) {
            maps.push(LoadedMap {
                id,
                path: PathBuf::from(&rest[..end]),
                counters: rest
                    .rsplit_once(" curr_ver=")
                    .map_or_else(String::new, |(_, counters)| counters.to_owned()),
            });
        }
    }
    Ok(maps)
}

/// Parses lines such as `0x55aa key value`.
pub(super) fn parse_entries(reply: &str) -> Result<Vec<MapEntry>, String> {
    let lines = reply.lines().filter(|line| !line.is_empty());
    let entries = lines.map(|line| {
        let mut fields = line.splitn(3, ' ');
        let (pointer, key, value) = (fields.next(), fields.next(), fields.next());
        match (pointer, key, value) {
            (Some(pointer), Some(key), Some(value)) if pointer.starts_with("0x") => {
                Ok((key.to_owned(), value.to_owned()))
            }
            _ => Err(format!(
                "invalid map entry {:?}",
                line.chars().take(80).collect::<String>()
            )),
        }
    });
    entries.collect()
}
