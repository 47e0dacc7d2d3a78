//! The files of specs: what callers send with one, what the fleet keeps of it, and how two specs differ in them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use hafleet_api::v1::spec_edit::Action;
use hafleet_api::{Failure, v1};
use hafleet_kit::occupy;
use hafleet_model::spec::{Finding, Findings, KeptFile, LoadedSpec, NetworkList, SpecFile};
use hafleet_model::{Digest, Spec, Texts, diff};
use hafleet_state::{Permit, SpecCache, within_deadline};

use crate::edit::edited;
use crate::edit::files::{Entries, entries, with_digests, with_entry, without_entry};

/// The most lines that are shown of the difference of a file.
const SHOWN: usize = 40;

/// A spec whose files are all here.
pub(crate) struct ResolvedSpec {
    /// Its text, with their digests.
    pub(crate) text: String,
    /// Those that are beside the text. As long as they are held, whoever reads the text finds them.
    pub(crate) texts: Texts,
}

/// Resolves the files of specs against those that the fleet has stored.
#[derive(Clone)]
pub(crate) struct SpecFiles {
    pub(crate) specs: SpecCache,
}

impl SpecFiles {
    /// Like [`Self::resolve`] for a caller's spec, which is parsed on another thread under a deadline.
    pub(crate) async fn proposal(
        &self,
        text: &str,
        contents: HashMap<String, String>,
        turn: Option<&Permit>,
    ) -> Result<ResolvedSpec, Failure> {
        let (files, text) = (self.clone(), text.to_owned());
        within_deadline(turn.cloned(), move || files.resolve(&text, contents)).await?
    }

    /// The spec `text` with its files: `contents` by their names, and the others as the fleet has them.
    ///
    /// # Errors
    /// What is wrong with it, such as files that nobody has.
    pub(crate) fn resolve(
        &self,
        text: &str,
        mut contents: HashMap<String, String>,
    ) -> Result<ResolvedSpec, Failure> {
        let specs = &self.specs;
        let loaded = specs.read_text(text).map_err(Failure::InvalidSpec)?;
        let mut named = match loaded.spec.files.is_empty() {
            true => Entries::new(),
            false => occupy(|| entries(text))?,
        };
        let mut text = text.to_owned();
        for (name, list) in occupy(|| self.converted_lists(&loaded, &contents))? {
            // An inline list moves out of the text, so that the stored spec has only what every agent can read.
            if let Some(entry @ SpecFile::Text(_)) = named.get_mut(&name) {
                *entry = SpecFile::Kept(KeptFile::default());
                text = with_entry(&text, &name)?;
            }
            contents.insert(name, list);
        }
        let (mut texts, mut digests, mut faults) = (Texts::default(), Vec::new(), Vec::new());
        let mut fault = |name: &str, words: String| {
            let finding = Finding::new(format!("files.{name}"), words);
            faults.push(loaded.locate(finding));
        };
        for (name, entry) in &named {
            let SpecFile::Kept(kept) = entry else {
                continue;
            };
            let content = match (contents.remove(name), kept.sha256) {
                (Some(content), _) => match SpecFile::fault_of_content(&content) {
                    Some(words) => {
                        fault(name, words);
                        continue;
                    }
                    None => occupy(|| {
                        let digest = Digest::of(content.as_bytes());
                        let known = specs.content(digest);
                        Some((digest, known.unwrap_or_else(|| content.into())))
                    }),
                },
                (None, Some(digest)) => specs.content(digest).map(|content| (digest, content)),
                (None, None) => None,
            };
            let Some((digest, content)) = content else {
                fault(name, missing(name, kept));
                continue;
            };
            if kept.sha256 != Some(digest) {
                digests.push((name.as_str(), digest));
            }
            texts.insert(digest, content);
        }
        for name in contents.keys() {
            let words = "content was sent for this file, but the spec has no entry for it with `from`";
            fault(name, words.to_owned());
        }
        if !faults.is_empty() {
            return Err(Failure::InvalidSpec(Findings(faults)));
        }
        if texts.bytes() > Texts::MAX_BYTES {
            let (bytes, most) = (texts.bytes(), Texts::MAX_BYTES);
            return Err(Failure::invalid(
                "files",
                format!("the files total {bytes} bytes, which exceeds the limit of {most}"),
            ));
        }
        specs.offer(&texts);
        let text = occupy(|| with_digests(&text, &digests))?;
        Ok(ResolvedSpec { text, texts })
    }

    /// Applies `edits` to the spec `text` on another thread. The outer error is the parse deadline; the inner one rejects the edits.
    pub(crate) async fn edit(
        &self,
        text: &str,
        edits: &Arc<[v1::SpecEdit]>,
    ) -> Result<Result<ResolvedSpec, Failure>, Failure> {
        let (files, text, edits) = (self.clone(), text.to_owned(), Arc::clone(edits));
        within_deadline(None, move || files.with_edits(&text, &edits)).await
    }

    fn with_edits(&self, text: &str, edits: &[v1::SpecEdit]) -> Result<ResolvedSpec, Failure> {
        // Validation then finds the edited text in the cache.
        let reader = |text: &str| self.specs.read_text(text);
        let read = reader(text).map_err(Failure::InvalidSpec)?;
        let edited = edited(text, &read.spec, edits, reader)?;
        let edited = with_files(edited.as_deref().unwrap_or(text), edits)?;
        self.resolve(&edited, contents(edits))
    }

    /// Converts the address lists of `loaded` that HAProxy cannot read as they are. `contents` are the files that the caller sent.
    fn converted_lists(
        &self,
        loaded: &LoadedSpec,
        contents: &HashMap<String, String>,
    ) -> Result<Vec<(String, String)>, Failure> {
        let newest = self.specs.newest();
        let newest = newest.as_ref().map(|newest| &newest.spec);
        let stored_lists = newest.map(Spec::address_lists).unwrap_or_default();
        let mut converted = Vec::new();
        for name in loaded.spec.address_lists() {
            let file = loaded.spec.files.get(name);
            let stored = newest.and_then(|newest| newest.files.get(name));
            let changed = file.filter(|_| !stored_lists.contains(name) || file != stored);
            let changed = changed.and_then(SpecFile::text).map(AsRef::as_ref);
            let Some(content) = contents.get(name).map(String::as_str).or(changed) else {
                continue;
            };
            let list = NetworkList::convert(content).map_err(|problems| {
                let finding = Finding::new(format!("files.{name}"), problems);
                Failure::InvalidSpec(loaded.locate(finding).into())
            })?;
            converted.extend(list.map(|list| (name.to_owned(), list)));
        }
        Ok(converted)
    }

    /// The files of the spec `text` that other nodes may not have, by their names.
    pub(crate) fn new_files(&self, text: &str) -> HashMap<String, String> {
        let specs = &self.specs;
        let newest = specs.document();
        let is_known = |digest| {
            let newest = newest.as_ref();
            newest.is_some_and(|newest| newest.texts().get(digest).is_some())
        };
        let has_files = specs.read_text(text);
        let has_files = has_files.is_ok_and(|loaded| !loaded.spec.files.is_empty());
        let entries = has_files.then(|| entries(text).ok()).flatten();
        let kept = entries.into_iter().flatten();
        let kept = kept.filter_map(|(name, entry)| Some((name, entry.kept()?)));
        let new = kept.filter(|(_, digest)| !is_known(*digest));
        new.filter_map(|(name, digest)| Some((name, specs.content(digest)?.as_ref().to_owned())))
            .collect()
    }

    /// From the spec `old` to `new`: the difference of their texts, and of the files beside them.
    pub(crate) fn difference(
        &self,
        (old_name, old): (&str, &str),
        (new_name, new): (&str, &str),
    ) -> String {
        let mut difference = diff::unified(old_name, old, new_name, new);
        if difference.is_empty() {
            return difference;
        }
        let [old, new] = [old, new].map(|text| entries(text).unwrap_or_default());
        let names: BTreeSet<_> = old.keys().chain(new.keys()).collect();
        for name in names {
            let [before, after] = [&old, &new].map(|entries| entries.get(name));
            let is_kept = |file: Option<&SpecFile>| file.and_then(SpecFile::kept).is_some();
            if before == after || !(is_kept(before) || is_kept(after)) {
                continue;
            }
            let [before, after] = [before, after].map(|file| match file? {
                SpecFile::Text(text) => Some(text.clone()),
                SpecFile::Kept(kept) => self.specs.content(kept.sha256?),
            });
            let [before, after] = [&before, &after].map(|text| text.as_deref().unwrap_or_default());
            let (old_name, new_name) = (format!("{old_name} {name}"), format!("{new_name} {name}"));
            let lines = diff::unified(&old_name, before, &new_name, after);
            difference.push_str(&diff::shortened(&lines, SHOWN));
        }
        difference
    }
}

/// What to do about an entry whose content nobody has.
fn missing(name: &str, kept: &KeptFile) -> String {
    match (&kept.from, kept.sha256) {
        (Some(from), _) => format!(
            "the file's content was not sent; run the command where {from:?} exists, relative to the spec file"
        ),
        (None, Some(_)) => format!(
            "the fleet has no content with this `sha256`; add `from: {name}` with the file's path, \
             relative to the spec file"
        ),
        (None, None) => {
            format!("the file has no content; add `from: {name}` with its path, relative to the spec file")
        }
    }
}

/// `text` with the entries of `files` that `edits` put or remove.
fn with_files(text: &str, edits: &[v1::SpecEdit]) -> Result<String, Failure> {
    let mut text = text.to_owned();
    for edit in edits.iter().filter(|edit| !edit.file.is_empty()) {
        let name = edit.file.as_str();
        let refused = |field, problem| Err(Failure::invalid(field, problem));
        if let Some(fault) = SpecFile::fault_of_name(name) {
            return refused("file", fault);
        }
        text = match edit.action() {
            Action::Put => with_entry(&text, name)?,
            Action::Remove => without_entry(&text, name)?,
            _ => return refused("action", "a file can only be put or removed".to_owned()),
        };
    }
    Ok(text)
}

/// The contents that `edits` put, by the names of their files; the last of each counts.
fn contents(edits: &[v1::SpecEdit]) -> HashMap<String, String> {
    let mut contents = HashMap::new();
    for edit in edits.iter().filter(|edit| !edit.file.is_empty()) {
        match edit.action() {
            Action::Put => drop(contents.insert(edit.file.clone(), edit.content.clone())),
            _ => drop(contents.remove(&edit.file)),
        }
    }
    contents
}
