//! Resolves the files of a spec, and compares the files of two specs.
//!
//! A file is either inline text or an *attachment* (`SpecFile::Kept`), which the spec refers to by digest. *Resolving*
//! finds each attachment's content, among the contents that the caller sent or that the fleet stores, and writes its
//! digest into the spec text.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use hafleet_api::v1::spec_edit::Action;
use hafleet_api::{Failure, v1};
use hafleet_kit::block_in_place;
use hafleet_model::spec::{Diagnostic, Diagnostics, KeptFile, LoadedSpec, NetworkList, SpecFile};
use hafleet_model::{Attachments, Digest, Spec, diff};
use hafleet_state::{Permit, SpecCache, parse_with_timeout};

use crate::edit::apply_edits;
use crate::edit::files::{FileEntries, parse_entries, with_digests, with_entry, without_entry};

/// The maximum number of lines shown of a file's diff.
const MAX_DIFF_LINES: usize = 40;

/// A spec for which the contents of all files are available.
pub(crate) struct ResolvedSpec {
    /// The spec text, including the digests of its files.
    pub(crate) text: String,
    /// The contents of the files that are not inline. The spec cache keeps them only while this value exists.
    pub(crate) attachments: Attachments,
}

#[derive(Clone)]
pub(crate) struct SpecFiles {
    pub(crate) specs: SpecCache,
}

impl SpecFiles {
    /// Runs [`Self::resolve`] for a spec that a caller submitted, on another thread and with the spec parsing timeout.
    pub(crate) async fn resolve_proposal(
        &self,
        text: &str,
        contents: HashMap<String, String>,
        permit: Option<&Permit>,
    ) -> Result<ResolvedSpec, Failure> {
        let (files, text) = (self.clone(), text.to_owned());
        parse_with_timeout(permit.cloned(), move || files.resolve(&text, contents)).await?
    }

    /// Resolves the files of the spec `text` from `contents`, which is keyed by file name, or else from the fleet's
    /// attachments. Fails if the spec or one of its files is invalid, or if the content of a file is unavailable.
    pub(crate) fn resolve(
        &self,
        text: &str,
        mut contents: HashMap<String, String>,
    ) -> Result<ResolvedSpec, Failure> {
        let specs = &self.specs;
        let loaded = specs.read_text(text).map_err(Failure::InvalidSpec)?;
        let mut file_entries = match loaded.spec.files.is_empty() {
            true => FileEntries::new(),
            false => block_in_place(|| parse_entries(text))?,
        };
        let mut text = text.to_owned();
        for (name, list) in block_in_place(|| self.converted_lists(&loaded, &contents))? {
            // A converted inline list becomes an attachment, so that every agent version can read the stored spec.
            if let Some(entry @ SpecFile::Text(_)) = file_entries.get_mut(&name) {
                *entry = SpecFile::Kept(KeptFile::default());
                text = with_entry(&text, &name)?;
            }
            contents.insert(name, list);
        }
        let (mut attachments, mut new_digests, mut errors) =
            (Attachments::default(), Vec::new(), Vec::new());
        let mut add_error = |name: &str, message: String| {
            let diagnostic = Diagnostic::new(format!("files.{name}"), message);
            errors.push(loaded.locate(diagnostic));
        };
        // Find each attachment's content, and collect the digests that the text does not have yet.
        for (name, entry) in &file_entries {
            let SpecFile::Kept(attachment) = entry else {
                continue;
            };
            let content = match (contents.remove(name), attachment.sha256) {
                (Some(content), _) => match SpecFile::content_error(&content) {
                    Some(message) => {
                        add_error(name, message);
                        continue;
                    }
                    None => block_in_place(|| {
                        let digest = Digest::of(content.as_bytes());
                        let cached = specs.file_content(digest);
                        Some((digest, cached.unwrap_or_else(|| content.into())))
                    }),
                },
                (None, Some(digest)) => specs.file_content(digest).map(|content| (digest, content)),
                (None, None) => None,
            };
            let Some((digest, content)) = content else {
                add_error(name, missing_content_message(name, attachment));
                continue;
            };
            if attachment.sha256 != Some(digest) {
                new_digests.push((name.as_str(), digest));
            }
            attachments.insert(digest, content);
        }
        // Any content that is left matches no entry.
        for name in contents.keys() {
            let message =
                "content was sent for this file, but the spec has no entry for it with `from`";
            add_error(name, message.to_owned());
        }
        if !errors.is_empty() {
            return Err(Failure::InvalidSpec(Diagnostics(errors)));
        }
        if attachments.total_bytes() > Attachments::MAX_BYTES {
            let (bytes, max_bytes) = (attachments.total_bytes(), Attachments::MAX_BYTES);
            return Err(Failure::invalid(
                "files",
                format!("the files total {bytes} bytes, which exceeds the limit of {max_bytes}"),
            ));
        }
        specs.register_files(&attachments);
        let text = block_in_place(|| with_digests(&text, &new_digests))?;
        Ok(ResolvedSpec { text, attachments })
    }

    /// Applies `edits` to `text` on another thread. The outer error is a timeout; the inner one means invalid edits.
    pub(crate) async fn edit(
        &self,
        text: &str,
        edits: &Arc<[v1::SpecEdit]>,
    ) -> Result<Result<ResolvedSpec, Failure>, Failure> {
        let (files, text, edits) = (self.clone(), text.to_owned(), Arc::clone(edits));
        parse_with_timeout(None, move || files.with_edits(&text, &edits)).await
    }

    fn with_edits(&self, text: &str, edits: &[v1::SpecEdit]) -> Result<ResolvedSpec, Failure> {
        // Parse through the spec cache, so that the validation that follows does not parse the edited text again.
        let reader = |text: &str| self.specs.read_text(text);
        let loaded = reader(text).map_err(Failure::InvalidSpec)?;
        let edited = apply_edits(text, &loaded.spec, edits, reader)?;
        let edited = apply_file_edits(edited.as_deref().unwrap_or(text), edits)?;
        self.resolve(&edited, edited_contents(edits))
    }

    /// Converts new or changed address lists (files of client networks) to plain CIDRs, unless HAProxy can already read
    /// them. Returns the name and new content of each converted list. `contents` are the files that the caller sent.
    fn converted_lists(
        &self,
        loaded: &LoadedSpec,
        contents: &HashMap<String, String>,
    ) -> Result<Vec<(String, String)>, Failure> {
        let current_spec = self.specs.newest();
        let current_spec = current_spec.as_ref().map(|current| &current.spec);
        let current_lists = current_spec.map(Spec::address_lists).unwrap_or_default();
        let mut converted = Vec::new();
        for name in loaded.spec.address_lists() {
            let file = loaded.spec.files.get(name);
            let current_file = current_spec.and_then(|spec| spec.files.get(name));
            // A file needs conversion if its content has changed, or if it was not used as an address list before.
            let changed = file.filter(|_| !current_lists.contains(name) || file != current_file);
            let changed = changed.and_then(SpecFile::text).map(AsRef::as_ref);
            let Some(content) = contents.get(name).map(String::as_str).or(changed) else {
                continue;
            };
            let list = NetworkList::convert(content).map_err(|problems| {
                let diagnostic = Diagnostic::new(format!("files.{name}"), problems);
                Failure::InvalidSpec(loaded.locate(diagnostic).into())
            })?;
            converted.extend(list.map(|list| (name.to_owned(), list)));
        }
        Ok(converted)
    }

    /// Returns the attachments, by name, that the spec `text` adds to the current spec. Other nodes may lack them.
    pub(crate) fn new_files(&self, text: &str) -> HashMap<String, String> {
        let specs = &self.specs;
        let current_document = specs.document();
        let is_known = |digest| {
            let document = current_document.as_ref();
            document.is_some_and(|document| document.attachments().get(digest).is_some())
        };
        let loaded = specs.read_text(text);
        let has_files = loaded.is_ok_and(|loaded| !loaded.spec.files.is_empty());
        let entries = has_files.then(|| parse_entries(text).ok()).flatten();
        let digests = entries.into_iter().flatten();
        let digests = digests.filter_map(|(name, entry)| Some((name, entry.attachment_digest()?)));
        let new_digests = digests.filter(|(_, digest)| !is_known(*digest));
        new_digests
            .filter_map(|(name, digest)| {
                Some((name, specs.file_content(digest)?.as_ref().to_owned()))
            })
            .collect()
    }

    /// Returns a unified diff from the spec text `old` to `new`, followed by the diffs of their attachments.
    pub(crate) fn diff(
        &self,
        (old_name, old): (&str, &str),
        (new_name, new): (&str, &str),
    ) -> String {
        let mut difference = diff::unified(old_name, old, new_name, new);
        if difference.is_empty() {
            return difference;
        }
        let [old, new] = [old, new].map(|text| parse_entries(text).unwrap_or_default());
        let names: BTreeSet<_> = old.keys().chain(new.keys()).collect();
        for name in names {
            let [before, after] = [&old, &new].map(|entries| entries.get(name));
            let is_attachment =
                |file: Option<&SpecFile>| file.and_then(SpecFile::attachment_digest).is_some();
            if before == after || !(is_attachment(before) || is_attachment(after)) {
                continue;
            }
            let [before, after] = [before, after].map(|file| match file? {
                SpecFile::Text(text) => Some(text.clone()),
                SpecFile::Kept(attachment) => self.specs.file_content(attachment.sha256?),
            });
            let [before, after] = [&before, &after].map(|text| text.as_deref().unwrap_or_default());
            let (old_name, new_name) = (format!("{old_name} {name}"), format!("{new_name} {name}"));
            let lines = diff::unified(&old_name, before, &new_name, after);
            difference.push_str(&diff::truncate(&lines, MAX_DIFF_LINES));
        }
        difference
    }
}

fn missing_content_message(name: &str, file: &KeptFile) -> String {
    match (&file.from, file.sha256) {
        (Some(from), _) => format!(
            "the file's content was not sent; run the command where {from:?} exists, relative to the spec file"
        ),
        (None, Some(_)) => format!(
            "the fleet has no content with this `sha256`; add `from: {name}` with the file's path, \
             relative to the spec file"
        ),
        (None, None) => {
            format!(
                "the file has no content; add `from: {name}` with its path, relative to the spec file"
            )
        }
    }
}

/// Returns `text` after adding and removing the `files` entries that `edits` name.
fn apply_file_edits(text: &str, edits: &[v1::SpecEdit]) -> Result<String, Failure> {
    let mut text = text.to_owned();
    for edit in edits.iter().filter(|edit| !edit.file.is_empty()) {
        let name = edit.file.as_str();
        let invalid = |field, problem| Err(Failure::invalid(field, problem));
        if let Some(error) = SpecFile::name_error(name) {
            return invalid("file", error);
        }
        text = match edit.action() {
            Action::Put => with_entry(&text, name)?,
            Action::Remove => without_entry(&text, name)?,
            _ => return invalid("action", "a file can only be put or removed".to_owned()),
        };
    }
    Ok(text)
}

/// Returns the contents that `edits` put, by file name. The last edit of each file wins.
fn edited_contents(edits: &[v1::SpecEdit]) -> HashMap<String, String> {
    let mut contents = HashMap::new();
    for edit in edits.iter().filter(|edit| !edit.file.is_empty()) {
        match edit.action() {
            Action::Put => drop(contents.insert(edit.file.clone(), edit.content.clone())),
            _ => drop(contents.remove(&edit.file)),
        }
    }
    contents
}
