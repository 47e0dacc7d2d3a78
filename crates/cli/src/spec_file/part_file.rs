//! Reads and parses part files: either a single file, or all files in the `parts` directory next to a spec.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use hafleet_model::spec::{self, Diagnostics, LoadedPart, PartId};

use super::{SourceFile, directory, excerpt};
use crate::failure::Failure;

/// A parsed part and the display name of its file.
#[derive(Debug)]
pub(crate) struct PartFile {
    pub(crate) name: String,
    pub(crate) loaded: Arc<LoadedPart>,
}

pub(crate) type PartFiles = BTreeMap<PartId, PartFile>;

impl PartFile {
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        let SourceFile { name, text } = SourceFile::read(path)?;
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

/// Reads all parts in `directory/parts`. Reports the errors of all files together.
pub(super) fn read_all(directory: &Path) -> Result<PartFiles, Failure> {
    let mut files = PartFiles::new();
    let mut errors = Vec::new();
    for path in directory::part_paths(directory)? {
        match PartFile::read(&path) {
            Ok(file) => {
                let id = file.loaded.id().clone();
                let name = file.name.clone();
                if let Some(PartFile { name: other, .. }) = files.insert(id.clone(), file) {
                    errors.push(format!("{name}: part {id} is also defined in {other}; rename one of the parts, or remove one file"));
                }
            }
            Err(failure) => errors.push(failure.to_string()),
        }
    }
    match errors.is_empty() {
        true => Ok(files),
        false => Err(Failure::invalid(errors.join("\n"))),
    }
}
