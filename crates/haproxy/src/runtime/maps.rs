//! Lists the loaded maps and their entries (`show map`; Management Guide, section 9.3).

use std::path::{Path, PathBuf};

use super::{Command, RuntimeError, RuntimeSocket, malformed};
use crate::render::MAPS_DIR_VAR;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadedMap {
    /// The ID used in commands (`#3`), which is stable for the lifetime of the process.
    pub id: u32,
    pub path: PathBuf,
    /// The map's version numbers and `entry_cnt` as unparsed text, used only to detect changes. `entry_cnt` can exceed
    /// the number of entries, because HAProxy counts each entry once per lookup method.
    pub counters: String,
}

/// The argument by which commands refer to a map: `#3`, or its path. It is stable for the lifetime of the process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MapId(pub(crate) String);

impl From<u32> for MapId {
    fn from(id: u32) -> Self {
        Self(format!("#{id}"))
    }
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

    /// Finds the map `file_name` in hafleet's maps directory. `listed` is the result of [`Self::maps`].
    ///
    /// HAProxy lists a map with every line that uses it, and omits the map if that text exceeds a buffer. About 200 uses
    /// suffice, so a map that is not listed is also looked up by its path.
    pub(crate) async fn find_map(
        &self,
        listed: &[LoadedMap],
        maps_root: &Path,
        file_name: &str,
    ) -> Result<Option<MapId>, RuntimeError> {
        let is_match = |path: &Path| path.starts_with(maps_root) && path.ends_with(file_name);
        if let Some(map) = listed.iter().find(|map| is_match(&map.path)) {
            return Ok(Some(map.id.into()));
        }
        let variable = self
            .query(&build_command(&["show", "env", MAPS_DIR_VAR])?)
            .await?;
        let directory = variable
            .lines()
            .find_map(|line| line.strip_prefix(MAPS_DIR_VAR)?.strip_prefix('='));
        let Some(path) = directory.map(|directory| format!("{directory}/{file_name}")) else {
            return Ok(None);
        };
        let entries = self.query(&build_command(&["show", "map", &path])?).await?;
        Ok(parse_entries(&entries).is_ok().then_some(MapId(path)))
    }

    /// Returns the entries of map `id` in HAProxy's order (`show map #ID`).
    ///
    /// # Errors
    /// Fails if the query fails or the reply is malformed.
    pub async fn map(&self, id: impl Into<MapId>) -> Result<Vec<MapEntry>, RuntimeError> {
        let command = build_command(&["show", "map", &id.into().0])?;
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
