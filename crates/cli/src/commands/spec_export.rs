//! `hafleet spec get --into`: writes a revision as a *spec directory*. That directory contains `spec.yaml`, the files
//! that the spec refers to, and a `parts` directory with the teams' parts. `hafleet apply` can read it as it is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use hafleet_api::v1;
use hafleet_kit::file;
use hafleet_model::spec::{self, PartId, Spec};

use super::part_client;
use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::print::{self, Printer};
use crate::spec_file::{PartFile, directory, read_content};

/// The content of each file to write, by path.
type Contents = BTreeMap<PathBuf, String>;

/// Writes the spec in `response` to `root`, with its parts and attachments. An attachment is a file whose content is
/// not inline in the spec. Removes the local files of parts that the revision does not have.
pub(super) async fn run(
    client: &mut Client,
    response: &v1::GetSpecResponse,
    root: &Path,
    printer: Printer,
) -> Result<(), Failure> {
    let spec = spec::load(&response.spec).map_err(Failure::invalid)?.spec;
    let revision = response.revision.clone().unwrap_or_default().revision;
    let mut contents = fetch_attachments(client, &revision, &spec, root).await?;
    let attachment_count = contents.len();
    let spec_path = directory::spec_path(root)?;
    let clashing_attachment = contents.insert(spec_path.clone(), response.spec.clone());
    if clashing_attachment.is_some() {
        return Err(Failure::invalid(format_args!(
            "cannot write {}: one of the spec's `files` has the same name; rename that file in the spec",
            spec_path.display()
        )));
    }
    let all_teams = "";
    let parts = match spec.teams.is_empty() {
        true => Vec::new(),
        false => part_client::fetch_with_text(client, &revision, all_teams).await?,
    };
    let stale_paths = assign_part_files(root, &parts, &mut contents)?;

    // Skip the files that are up to date. `read_content` normalises the text, so a file that differs only in its
    // encoding or line endings is skipped too.
    contents.retain(|path, content| {
        !path.is_file() || read_content(path).ok().as_ref() != Some(content)
    });

    // Check all paths before changing any file.
    for path in contents.keys().chain(&stale_paths) {
        ensure_inside(root, path)?;
    }
    for (path, content) in &contents {
        file::create_dir_all(file::parent_directory(path))
            .and_then(|()| file::write(path, content.as_bytes(), file::PUBLIC))
            .with_context(|| path.display().to_string())?;
    }
    for path in &stale_paths {
        file::remove(path).with_context(|| path.display().to_string())?;
        print::note(&format!("removed the stale part file {}", path.display()));
    }

    printer.print(response, |_| {
        let spec_name = spec_path.file_name().unwrap_or_default().display();
        let parts = match parts.len() {
            0 => String::new(),
            1 => ", 1 part".to_owned(),
            count => format!(", {count} parts"),
        };
        let root = root.display();
        let files = if attachment_count == 1 {
            "file"
        } else {
            "files"
        };
        format!("wrote to {root}: {spec_name}{parts} and {attachment_count} other {files}")
    })
}

async fn fetch_attachments(
    client: &mut Client,
    revision: &str,
    spec: &Spec,
    root: &Path,
) -> Result<Contents, Failure> {
    let mut contents = Contents::new();
    let files = spec.files.iter();
    for (name, _) in files.filter(|(_, file)| file.attachment_digest().is_some()) {
        let request = client.request(v1::GetSpecFilesRequest {
            revision: revision.to_owned(),
            name: name.clone(),
        });
        let files = into_message(client.admin.get_spec_files(request).await)?.files;
        let file = files.into_iter().next().unwrap_or_default();
        contents.insert(attachment_path(root, name, &file), file.content);
    }
    Ok(contents)
}

/// Chooses where to write the attachment `name`.
///
/// `file.from` is the path from which `hafleet apply` reads the attachment. If a file exists at that path, the
/// attachment replaces it. Otherwise the attachment goes to `root/name`.
///
/// `file.from` comes from the fleet and is untrusted. It is never used if it leads out of `root` or to a hidden file.
fn attachment_path(root: &Path, name: &str, file: &v1::SpecFileInfo) -> PathBuf {
    let is_safe = |component| match component {
        Component::Normal(name) => !name.as_encoded_bytes().starts_with(b"."),
        other => other == Component::CurDir,
    };
    let source = root.join(&file.from);
    if source.is_file() {
        if Path::new(&file.from).components().all(is_safe) {
            return source;
        }
        if !read_content(&source).is_ok_and(|content| content == file.content) {
            print::note(&format!(
                "{} differs from the fleet's {name}, and `hafleet apply` would upload it (warning)",
                source.display()
            ));
        }
    }
    root.join(name)
}

/// Chooses a path for each of the `parts`, and adds them to `contents`. Returns the stale part files in `root`, which
/// the caller must remove.
fn assign_part_files(
    root: &Path,
    parts: &[v1::PartInfo],
    contents: &mut Contents,
) -> Result<Vec<PathBuf>, Failure> {
    let mut path_by_part = BTreeMap::new();
    for part in parts {
        let id: PartId = part.name.parse().map_err(Failure::invalid)?;
        path_by_part.insert(part.name.clone(), directory::default_part_path(root, &id));
    }
    let default_paths: BTreeSet<_> = path_by_part.values().cloned().collect();

    // If an existing file defines one of the parts, use its path instead of the default path.
    let mut existing_paths = Vec::new();
    for path in directory::part_paths(root)? {
        match PartFile::read(&path) {
            // A file at a part's default path belongs to that part, whatever its content. It is overwritten, or removed
            // if another existing file defines the part.
            _ if default_paths.contains(&path) => {}
            Ok(file) => {
                if let Some(target) = path_by_part.get_mut(file.loaded.id().as_str()) {
                    target.clone_from(&path);
                }
            }
            Err(failure) => {
                print::note(&format!("{failure} (warning: the file is left unchanged)"));
                continue;
            }
        }
        existing_paths.push(path);
    }

    for part in parts {
        if let Some(path) = path_by_part.remove(&part.name) {
            contents.insert(path, part.text.clone());
        }
    }
    // An existing part file is stale if nothing is written to it.
    existing_paths.retain(|path| !contents.contains_key(path));
    Ok(existing_paths)
}

/// Fails if `path` resolves to a location outside `root` through a symlinked directory.
fn ensure_inside(root: &Path, path: &Path) -> Result<(), Failure> {
    let Ok(real_root) = root.canonicalize() else {
        return Ok(());
    };
    let mut parents = path.ancestors().skip(1);
    match parents.find_map(|parent| parent.canonicalize().ok()) {
        Some(parent) if !parent.starts_with(real_root) => Err(Failure::invalid(format_args!(
            "cannot update {}: a symlink leads out of {}, to {}; use another directory",
            path.display(),
            root.display(),
            parent.display()
        ))),
        _ => Ok(()),
    }
}
