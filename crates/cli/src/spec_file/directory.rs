//! The layout of a *spec directory*, which `hafleet spec get --into` writes and `hafleet apply` reads. It contains
//! `spec.yaml`, the files that the spec refers to, and a `parts` directory with one file per part.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use hafleet_model::spec::{self, PartId};

use super::{SourceFile, starts_with_section};
use crate::failure::Failure;
use crate::print;

/// The accepted file names of the spec. The first is the default.
const SPEC_NAMES: [&str; 2] = ["spec.yaml", "spec.yml"];
const PARTS_DIRECTORY: &str = "parts";
const PART_EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
/// Ends the search for parts in a directory such as `/`.
const MAX_ENTRIES: usize = 100_000;

/// Returns the path of the spec in `directory`, or the default path if the directory has no spec.
pub(crate) fn spec_path(directory: &Path) -> Result<PathBuf, Failure> {
    let [default, alternative] = SPEC_NAMES.map(|name| directory.join(name));
    match (exists(&default), exists(&alternative)) {
        (true, true) => Err(Failure::invalid(format_args!(
            "both {} and {} exist; remove one of them",
            default.display(),
            alternative.display()
        ))),
        (false, true) => Ok(alternative),
        (_, false) => Ok(default),
    }
}

pub(super) fn parts_path(directory: &Path) -> PathBuf {
    directory.join(PARTS_DIRECTORY)
}

pub(crate) fn default_part_path(directory: &Path, id: &PartId) -> PathBuf {
    let team_directory = parts_path(directory).join(id.team());
    team_directory.join(format!("{}.yaml", id.name()))
}

/// Returns the path of the spec in `directory`, or `None` if there is no spec.
///
/// Also returns `None` if the directory holds an HAProxy configuration. That configuration takes precedence, because
/// users often save the output of `hafleet spec import` next to their haproxy.cfg. A `.cfg` file counts as an HAProxy
/// configuration if it starts with an HAProxy section and is not listed in the spec's `files`.
pub(super) fn find_spec(directory: &Path) -> Result<Option<PathBuf>, Failure> {
    let Some(name) = SPEC_NAMES.iter().find(|name| exists(&directory.join(name))) else {
        return Ok(None);
    };
    let mut cfg_files = cfg_files(directory)?;
    cfg_files.retain(|path| SourceFile::read(path).is_ok_and(|cfg| starts_with_section(&cfg.text)));
    let path = directory.join(name);
    if !cfg_files.is_empty() {
        let referenced = referenced_paths(directory, &path);
        if let Some(cfg) = cfg_files.iter().find(|cfg| !referenced.contains(*cfg)) {
            print::note(&format!(
                "{} is ignored, because {} makes the directory a haproxy.cfg (warning)",
                path.display(),
                cfg.display()
            ));
            return Ok(None);
        }
    }
    spec_path(directory).map(Some)
}

/// Reads the spec at `path`, and returns the possible local paths of its `files`. The set is empty for an invalid spec.
fn referenced_paths(directory: &Path, path: &Path) -> BTreeSet<PathBuf> {
    let Ok(source) = SourceFile::read(path) else {
        return BTreeSet::new();
    };
    let Ok(loaded) = spec::load(&source.text) else {
        return BTreeSet::new();
    };
    let mut paths = BTreeSet::new();
    for (name, file) in &loaded.spec.files {
        let spec::SpecFile::Attached(attached) = file else {
            continue;
        };
        paths.insert(directory.join(name));
        if let Some(from) = &attached.from {
            paths.insert(directory.join(from));
        }
    }
    paths
}

/// Returns the files that `haproxy -f` would load from `directory` (HAProxy Management Guide, section 3).
pub(super) fn cfg_files(directory: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut paths = visible_entries(directory)?;
    paths.retain(|path| path.extension().is_some_and(|end| end == "cfg") && path.is_file());
    Ok(paths)
}

/// Returns the part files below the `parts` directory, if it exists.
pub(crate) fn part_paths(directory: &Path) -> Result<Vec<PathBuf>, Failure> {
    let parts_directory = parts_path(directory);
    match exists(&parts_directory) {
        true => part_paths_below(&parts_directory),
        false => Ok(Vec::new()),
    }
}

/// Returns the YAML and JSON files below `directory`. Follows symlinks.
///
/// # Errors
/// Fails if an entry that may hold a part is unreadable, such as a dangling symlink. If that entry were skipped,
/// `--with-parts` or `--prune` would remove its part from the fleet.
pub(super) fn part_paths_below(directory: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut pending = vec![directory.to_owned()];
    let mut visited_directories = BTreeSet::new();
    let mut paths = Vec::new();
    while let Some(path) = pending.pop() {
        let target = path.canonicalize().map_err(|error| {
            let path = path.display();
            Failure::invalid(format_args!("{path}: {error}; repair or remove the link"))
        })?;
        if target.is_dir() {
            // A symlink may lead back to a parent directory.
            if visited_directories.insert(target) {
                // `pending` is a stack, so reverse the entries to visit them in sorted order.
                pending.extend(visible_entries(&path)?.into_iter().rev());
            }
        } else if has_part_extension(&path) {
            if !target.is_file() {
                let path = path.display();
                return Err(Failure::invalid(format_args!(
                    "{path}: not a regular file; copy its content to one"
                )));
            }
            paths.push(path);
        }
        if paths.len() + visited_directories.len() > MAX_ENTRIES {
            return Err(Failure::invalid(format_args!(
                "{}: more than {MAX_ENTRIES} directories and YAML or JSON files; keep the parts in a directory of their own",
                directory.display()
            )));
        }
    }
    Ok(paths)
}

/// Returns the YAML and JSON files whose extension none of `files` in the same directory has. A pattern such as `*.yaml`
/// misses those files.
pub(super) fn siblings_with_other_extensions(files: &[PathBuf]) -> Vec<PathBuf> {
    let is_candidate = |path: &PathBuf| has_part_extension(path) && path.is_file();
    let mut by_directory = BTreeMap::<_, BTreeSet<_>>::new();
    for path in files.iter().filter(|path| is_candidate(path)) {
        let extensions = by_directory.entry(path.with_file_name(".")).or_default();
        extensions.insert(path.extension());
    }
    let siblings = by_directory.iter().flat_map(|(directory, extensions)| {
        let entries = visible_entries(directory).unwrap_or_default().into_iter();
        entries.filter(|path| is_candidate(path) && !extensions.contains(&path.extension()))
    });
    siblings.map(|path| path.components().collect()).collect()
}

fn has_part_extension(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    (PART_EXTENSIONS.iter()).any(|known| extension.eq_ignore_ascii_case(known))
}

/// Returns the sorted entries of `directory`, without hidden ones such as `.git` and editors' swap and lock files.
fn visible_entries(directory: &Path) -> Result<Vec<PathBuf>, Failure> {
    let entries = fs::read_dir(directory).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries
        .map_err(|error| Failure::invalid(format_args!("{}: {error}", directory.display())))?;
    let is_visible =
        |entry: &&fs::DirEntry| !entry.file_name().as_encoded_bytes().starts_with(b".");
    let visible = entries.iter().filter(is_visible);
    let mut paths: Vec<_> = visible.map(fs::DirEntry::path).collect();
    paths.sort();
    Ok(paths)
}

/// Like [`Path::exists`], but also true for a dangling symlink.
pub(super) fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}
