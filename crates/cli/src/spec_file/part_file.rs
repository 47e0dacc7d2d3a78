//! Reads and parses part files: a team's files, or all files in the `parts` directory next to a spec.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hafleet_model::spec::{self, Diagnostics, LoadedPart, PartId};

use super::{SourceFile, directory, excerpt};
use crate::failure::Failure;

const MAX_REPORTED_FILES: usize = 20;

/// A parsed part and the display name of its file.
#[derive(Debug)]
pub(crate) struct PartFile {
    pub(crate) name: String,
    pub(crate) loaded: Arc<LoadedPart>,
}

pub(crate) type PartFiles = BTreeMap<PartId, PartFile>;

impl PartFile {
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        Self::from_source(SourceFile::read(path)?)
    }

    fn from_source(SourceFile { name, text }: SourceFile) -> Result<Self, Failure> {
        if !spec::is_part(&text) {
            return Err(Failure::invalid(format_args!(
                "{name}: not a part; add `part: TEAM/NAME`, or move the file out of the parts directory"
            )));
        }
        Self::parse(name, &text)
    }

    pub(super) fn parse(name: String, text: &str) -> Result<Self, Failure> {
        match spec::load_part(text) {
            Ok(loaded) => {
                let loaded = Arc::new(loaded);
                Ok(Self { name, loaded })
            }
            Err(Diagnostics(diagnostics)) => {
                let lines = diagnostics.into_iter().map(|diagnostic| {
                    let excerpt = excerpt(text, &diagnostic);
                    Diagnostics::from(diagnostic).with_file(&name) + &excerpt
                });
                Err(Failure::invalid(lines.collect::<Vec<_>>().join("\n")))
            }
        }
    }
}

/// Reads all parts in `directory/parts`.
pub(super) fn read_all(directory: &Path) -> Result<PartFiles, Failure> {
    let paths = directory::part_paths(directory)?;
    parse_all(paths.iter().map(|path| SourceFile::read(path)))
}

/// Parses `sources` as parts. Reports the errors of all files together.
pub(super) fn parse_all(
    sources: impl Iterator<Item = Result<SourceFile, Failure>>,
) -> Result<PartFiles, Failure> {
    let mut files = PartFiles::new();
    let mut errors = Vec::new();
    for source in sources {
        match source.and_then(PartFile::from_source) {
            Ok(file) => {
                let id = file.loaded.id().clone();
                let name = file.name.clone();
                // Overlapping shell patterns list a file twice.
                if let Some(PartFile { name: other, .. }) = files.insert(id.clone(), file)
                    && other != name
                {
                    errors.push(format!("{name}: part {id} is also defined in {other}; rename one of the parts, or remove one file"));
                }
            }
            Err(failure) => errors.push(failure.to_string()),
        }
    }
    if errors.len() > MAX_REPORTED_FILES {
        let unreported = errors.split_off(MAX_REPORTED_FILES).len();
        errors.push(format!("{unreported} more files have errors"));
    }
    match errors.is_empty() {
        true => Ok(files),
        false => Err(Failure::invalid(errors.join("\n"))),
    }
}

/// Returns the team that owns all `files`.
pub(super) fn only_team(files: &PartFiles) -> Result<String, Failure> {
    // The map is sorted, so the parts of a team are adjacent.
    match (files.first_key_value(), files.last_key_value()) {
        (Some((a, first)), Some((b, last))) if a.team() != b.team() => {
            Err(Failure::invalid(format_args!(
                "{} belongs to team {}, but {} to team {}; change one team at a time",
                first.name,
                a.team(),
                last.name,
                b.team()
            )))
        }
        (first, _) => Ok(first.map_or("", |(id, _)| id.team()).to_owned()),
    }
}

/// Describes a part of `team` that a shell pattern has probably missed. The pattern matched `paths`, which hold `files`.
pub(super) fn missed_by_pattern(
    paths: &[PathBuf],
    files: &PartFiles,
    team: &str,
) -> Option<String> {
    let siblings = directory::siblings_with_other_extensions(paths).into_iter();
    let sources = siblings.filter_map(|path| SourceFile::read(&path).ok());
    let is_missed = |source: &SourceFile| match spec::load_part(&source.text) {
        Ok(part) => part.id().team() == team && !files.contains_key(part.id()),
        Err(_) => true,
    };
    let name = sources
        .filter(|source| spec::is_part(&source.text))
        .find(is_missed)?
        .name;
    Some(format!(
        "{name} is a part too, but its extension differs from that of the given files; rename it, or specify the directory"
    ))
}
