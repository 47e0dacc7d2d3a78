//! Resolves the files of a spec, and compares the files of two specs.
//!
//! A file is either inline text or an *attachment* (`SpecFile::Attached`), which the spec refers to by digest.
//! *Resolving* finds each attachment's content and writes its digest into the spec text. The content is either sent by
//! the caller or already stored by the fleet.
//!
//! The teams' parts form one more attachment. `split_parts` separates a stored spec into its text and the digest of
//! that attachment, and `join_parts` combines the two again.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use hafleet_api::v1::spec_edit::Action;
use hafleet_api::{Failure, v1};
use hafleet_kit::block_in_place;
use hafleet_model::spec::{
    AttachedFile, Diagnostic, Diagnostics, LoadedSpec, NetworkList, SpecFile, exposures,
    sign_in_changes,
};
use hafleet_model::{Attachments, Digest, Document, Spec, diff};
use hafleet_state::{Permit, SpecCache, join_parts, parse_with_timeout, split_parts};

use crate::edit::apply_edits;
use crate::edit::files::{FileEntries, parse_entries, with_digests, with_entry, without_entry};
use crate::line_shift::LineShift;
use crate::parts::{self, PARTS_KEY};

/// The length at which each file's diff is truncated.
const MAX_DIFF_LINES: usize = 40;

/// A spec for which the contents of all files are available.
pub(crate) struct ResolvedSpec {
    /// The spec text, including the digests of its files and parts.
    pub(crate) text: String,
    /// The contents of the files that are not inline. The spec cache keeps them only while this value exists.
    pub(crate) attachments: Attachments,
    /// Maps line numbers in `text` back to the unresolved text, which lacked the digests.
    pub(crate) line_shift: LineShift,
}

/// Resolves, edits and compares spec texts, with file contents from the spec cache.
#[derive(Clone)]
pub(crate) struct SpecFiles {
    pub(crate) specs: SpecCache,
}

impl SpecFiles {
    /// Lists the changes to the sign-in rules between the revision `before` and the resolved text `after`. A missing or
    /// unreadable revision counts as an empty spec.
    pub(crate) fn sign_in_changes(&self, before: Option<&Document>, after: &str) -> Vec<String> {
        let before = before.and_then(|before| self.specs.read(before).ok());
        let Ok(after) = self.specs.read_text(after) else {
            return Vec::new();
        };
        let empty = Spec::default();
        sign_in_changes(
            before.as_ref().map_or(&empty, |before| &before.spec),
            &after.spec,
        )
    }

    /// Lists the hosts and paths that the resolved text `after` protects less than the revision `before`.
    pub(crate) fn exposures(&self, before: Option<&Document>, after: &str) -> Vec<String> {
        let before = before.and_then(|before| self.specs.read(before).ok());
        let specs = before.zip(self.specs.read_text(after).ok());
        specs.map_or_else(Vec::new, |(before, after)| {
            hafleet_kit::block_in_place(|| exposures(&before.spec, &after.spec))
        })
    }

    /// Lists the backends that the resolved text `after` adds to the revision `before`, if they may have no server up.
    pub(crate) fn new_backends(&self, before: Option<&Document>, after: &str) -> Vec<String> {
        let before = before.and_then(|before| self.specs.read(before).ok());
        let old = before.iter().flat_map(|before| &before.spec.backends);
        let old: std::collections::HashSet<_> = old.map(|backend| &backend.name).collect();
        let after = self.specs.read_text(after).ok();
        let backends = after.iter().flat_map(|after| &after.spec.backends);
        let new = backends.filter(|backend| {
            let may_be_down = match backend.servers.is_empty() {
                // Raw lines can respond without a server.
                true => backend.raw.is_empty() || !backend.sources.is_empty(),
                false => backend.health_check.is_some(),
            };
            may_be_down && !old.contains(&backend.name)
        });
        new.map(|backend| backend.name.clone()).collect()
    }

    /// Runs [`Self::resolve`] for a spec that a caller submitted, on another thread and with the spec parsing timeout.
    /// The teams' parts come from `contents[PARTS_KEY]` if that key exists, and otherwise from the current spec.
    pub(crate) async fn resolve_proposal(
        &self,
        mut text: &str,
        mut contents: HashMap<String, String>,
        permit: Option<&Permit>,
    ) -> Result<ResolvedSpec, Failure> {
        // A text that was copied from the store or a backup still refers to its old parts. Strip those references, so
        // that the old parts are not restored.
        while let (text_without_parts, Some(_)) = split_parts(text) {
            text = text_without_parts;
        }
        let (files, text) = (self.clone(), text.to_owned());
        let resolve = move || {
            let newest = files.specs.document();
            // The spec cache holds only weak references. `attached_parts` keeps the caller's parts in the cache until
            // `resolve` has returned.
            let mut attached_parts = Attachments::default();
            let parts = match contents.remove(PARTS_KEY) {
                Some(encoded) => parts::attach(&files.specs, encoded, &mut attached_parts),
                None => newest.and_then(|newest| split_parts(newest.body()).1),
            };
            files.resolve(&join_parts(&text, parts), contents)
        };
        parse_with_timeout(permit.cloned(), resolve).await?
    }

    /// Resolves the files of the spec `text`. `contents` has the files that the caller sent, by name. All other
    /// attachments must already be stored by the fleet.
    pub(crate) fn resolve(
        &self,
        text: &str,
        mut contents: HashMap<String, String>,
    ) -> Result<ResolvedSpec, Failure> {
        let specs = &self.specs;
        let loaded = specs.read_text(text).map_err(Failure::InvalidSpec)?;
        // The text is edited without its reference to the teams' parts, which is added again at the end.
        let (text, parts) = split_parts(text);
        let mut file_entries = match loaded.spec.files.is_empty() {
            true => FileEntries::new(),
            false => block_in_place(|| parse_entries(text))?,
        };
        let mut text = text.to_owned();

        // Convert the *address lists* (files of client networks) to plain CIDRs, which HAProxy can read.
        for (name, list) in block_in_place(|| self.converted_lists(&loaded, &contents))? {
            // `list` is the converted content of the file `name`. If that file is inline, replace it with an attachment
            // that holds `list`. Every agent version can use such an attachment.
            if let Some(entry @ SpecFile::Text(_)) = file_entries.get_mut(&name) {
                *entry = SpecFile::Attached(AttachedFile::default());
                text = with_entry(&text, &name)?;
            }
            contents.insert(name, list);
        }

        let mut attachments = Attachments::default();
        let mut new_digests = Vec::new();
        let mut errors = Vec::new();
        let mut add_error = |name: &str, message: String| {
            let diagnostic = Diagnostic::new(format!("files.{name}"), message);
            errors.push(loaded.locate(diagnostic));
        };
        // Find each attachment's content, and collect the digests that the text does not have yet.
        for (name, entry) in &file_entries {
            let SpecFile::Attached(attachment) = entry else {
                continue;
            };
            let (digest, content) = match self.find_content(name, attachment, contents.remove(name))
            {
                Ok(found) => found,
                Err(message) => {
                    add_error(name, message);
                    continue;
                }
            };
            if attachment.sha256 != Some(digest) {
                new_digests.push((name.as_str(), digest));
            }
            attachments.insert(digest, content);
        }
        for name in contents.keys() {
            let message =
                "content was sent for this file, but the spec has no entry for it with `from`";
            add_error(name, message.to_owned());
        }
        if !errors.is_empty() {
            return Err(Failure::InvalidSpec(Diagnostics(errors)));
        }

        if let Some(digest) = parts {
            let missing =
                || Failure::Internal("this node does not have the teams' parts".to_owned());
            attachments.insert(digest, specs.file_content(digest).ok_or_else(missing)?);
        }
        check_total_size(&attachments)?;
        specs.register_files(&attachments);
        let text = block_in_place(|| with_digests(&text, &new_digests))?;
        let line_shift = LineShift::between(loaded.text(), &text);
        Ok(ResolvedSpec {
            text: join_parts(&text, parts),
            attachments,
            line_shift,
        })
    }

    /// Returns the digest and content of the attachment `name`. Content that the caller `sent` takes precedence over
    /// stored content. The error is a message for the user.
    fn find_content(
        &self,
        name: &str,
        attachment: &AttachedFile,
        sent: Option<String>,
    ) -> Result<(Digest, Arc<str>), String> {
        let Some(sent) = sent else {
            let stored = attachment
                .sha256
                .and_then(|digest| Some((digest, self.specs.file_content(digest)?)));
            return stored.ok_or_else(|| missing_content_message(name, attachment));
        };
        if let Some(message) = SpecFile::content_error(&sent) {
            return Err(message);
        }
        Ok(block_in_place(|| {
            let digest = Digest::of(sent.as_bytes());
            // If the content is already cached, return the cached `Arc` instead of a new copy. The cache holds only a
            // weak reference, so the content stays cached only while a clone of that `Arc` exists.
            let cached = self.specs.file_content(digest);
            (digest, cached.unwrap_or_else(|| sent.into()))
        }))
    }

    /// Applies `edits` to `text` on another thread. The outer error reports a timeout, and the inner error reports an
    /// invalid edit.
    pub(crate) async fn edit(
        &self,
        text: &str,
        edits: &Arc<[v1::SpecEdit]>,
    ) -> Result<Result<ResolvedSpec, Failure>, Failure> {
        let (files, text, edits) = (self.clone(), text.to_owned(), Arc::clone(edits));
        parse_with_timeout(None, move || files.edit_and_resolve(&text, &edits)).await
    }

    fn edit_and_resolve(
        &self,
        text: &str,
        edits: &[v1::SpecEdit],
    ) -> Result<ResolvedSpec, Failure> {
        // Parse through the spec cache, so that the validation that follows does not parse the edited text again.
        let reader = |text: &str| self.specs.read_text(text);
        let mut loaded = reader(text).map_err(Failure::InvalidSpec)?;
        // Edits do not apply to the teams' parts, so load the spec again without them.
        let (text, parts) = split_parts(text);
        if parts.is_some() {
            reject_edits_of_parts(&loaded.spec, edits)?;
            loaded = reader(text).map_err(Failure::InvalidSpec)?;
        }
        let edited = apply_edits(text, &loaded.spec, edits, reader)?;
        let edited = apply_file_edits(edited.as_deref().unwrap_or(text), edits)?;
        self.resolve(&join_parts(&edited, parts), edited_contents(edits))
    }

    /// Converts new or changed address lists (files of client networks) to plain CIDRs. Skips lists that HAProxy can
    /// already read. `contents` are the files that the caller sent. Returns `(name, content)` for each converted list.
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
            let needs_conversion = !current_lists.contains(name) || file != current_file;
            let content: &str = if let Some(sent) = contents.get(name) {
                sent
            } else if needs_conversion && let Some(text) = file.and_then(SpecFile::text) {
                text
            } else {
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

    /// Returns the attachments that the spec `text` has and the current spec lacks, by name. Other nodes may not have
    /// these files yet.
    ///
    /// If `text` or the current spec has parts, the result also maps [`PARTS_KEY`] to the encoded parts of `text`. That
    /// string is empty if `text` has no parts.
    pub(crate) fn new_files(&self, text: &str) -> HashMap<String, String> {
        let specs = &self.specs;
        let current_document = specs.document();
        let is_known = |digest| {
            let document = current_document.as_ref();
            document.is_some_and(|document| document.attachments().get(digest).is_some())
        };
        let loaded = specs.read_text(text);
        let (text, parts) = split_parts(text);
        let has_files = loaded.is_ok_and(|loaded| !loaded.spec.files.is_empty());
        let content_of = |digest| Some(specs.file_content(digest)?.as_ref().to_owned());
        let mut files = HashMap::new();
        if has_files {
            for (name, entry) in parse_entries(text).unwrap_or_default() {
                if let Some(digest) = entry.attachment_digest()
                    && !is_known(digest)
                    && let Some(content) = content_of(digest)
                {
                    files.insert(name, content);
                }
            }
        }

        let current_parts = current_document.and_then(|current| split_parts(current.body()).1);
        if parts.is_some() || current_parts.is_some() {
            let encoded = parts.and_then(content_of).unwrap_or_default();
            files.insert(PARTS_KEY.to_owned(), encoded);
        }
        files
    }

    /// Returns a unified diff from the spec text `old` to `new`, followed by the diffs of their files and parts.
    pub(crate) fn diff(
        &self,
        (old_name, old): (&str, &str),
        (new_name, new): (&str, &str),
    ) -> String {
        let [(old_text, old_parts), (new_text, new_parts)] = [old, new].map(split_parts);
        let mut difference = self.diff_without_parts((old_name, old_text), (new_name, new_text));
        if old_parts != new_parts {
            let [old, new] = [old, new].map(|text| self.specs.parts(text).unwrap_or_default());
            difference.push_str(&parts::diff((old_name, &old), (new_name, &new)));
        }
        difference
    }

    /// Returns the diff of two spec texts, including their inline files, followed by a diff of each changed attachment.
    fn diff_without_parts(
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
            let involves_attachment = is_attachment(before) || is_attachment(after);
            if before == after || !involves_attachment {
                continue;
            }
            let before = self.content_of(before).unwrap_or_default();
            let after = self.content_of(after).unwrap_or_default();
            let (old_name, new_name) = (format!("{old_name} {name}"), format!("{new_name} {name}"));
            let lines = diff::unified(&old_name, &before, &new_name, &after);
            difference.push_str(&diff::truncate(&lines, MAX_DIFF_LINES));
        }
        difference
    }

    fn content_of(&self, file: Option<&SpecFile>) -> Option<Arc<str>> {
        match file? {
            SpecFile::Text(text) => Some(text.clone()),
            SpecFile::Attached(attachment) => self.specs.file_content(attachment.sha256?),
        }
    }
}

fn check_total_size(attachments: &Attachments) -> Result<(), Failure> {
    let (bytes, max_bytes) = (attachments.total_bytes(), Attachments::MAX_BYTES);
    if bytes > max_bytes {
        return Err(Failure::invalid(
            "files",
            format!("the files total {bytes} bytes, which exceeds the limit of {max_bytes}"),
        ));
    }
    Ok(())
}

/// Rejects edits of the teams' backends, whose definitions are not in the spec's text.
fn reject_edits_of_parts(spec: &Spec, edits: &[v1::SpecEdit]) -> Result<(), Failure> {
    for edit in edits {
        if let Some(part) = spec.backend_owner(&edit.backend) {
            let problem = format!(
                "{} belongs to part {part}; edit the output of `hafleet part get {part}` and run `hafleet apply`",
                edit.backend
            );
            return Err(Failure::invalid("backend", problem));
        }
    }
    Ok(())
}

fn missing_content_message(name: &str, file: &AttachedFile) -> String {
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
