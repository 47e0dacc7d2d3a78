//! Reads and edits the `files` mapping in the text of a spec: block-style YAML, flow-style YAML (`{…}`) or JSON.
//!
//! An entry is inline text, or an attachment (`SpecFile::Kept`) that is stored separately and named by `sha256`.

use std::collections::BTreeMap;

use hafleet_api::Failure;
use hafleet_model::Digest;
use hafleet_model::spec::{self, SpecFile};
use serde_json::{Map, Value, json};
use yamlpath::{Component, Route};

use super::text::SpecText;
use super::{key, unsupported_syntax};

const FILES: &str = "files";
const SHA256: &str = "sha256";
/// The maximum number of YAML values in a whole spec.
const MAX_VALUES: usize = 600_000;

/// The entries of `files` as written in the text, by name.
pub(crate) type FileEntries = BTreeMap<String, SpecFile>;

/// A spec text split around its block-style `files` section.
struct FilesSection<'t> {
    before: &'t str,
    lines: &'t str,
    after: &'t str,
}

impl<'t> FilesSection<'t> {
    fn find(text: &'t str) -> Option<Self> {
        let (mut offset, mut start) = (0, None);
        for line in text.split_inclusive('\n') {
            let continues_section = line.starts_with([' ', '\t', '#']) || line.trim().is_empty();
            match start {
                None if line.trim_end() == "files:" => start = Some(offset),
                Some(_) if !continues_section => break,
                _ => {}
            }
            offset += line.len();
        }
        let start = start?;
        Some(Self {
            before: text.get(..start)?,
            lines: text.get(start..offset)?,
            after: text.get(offset..)?,
        })
    }
}

/// Parses the `files` entries of the valid spec `text`. Fails if their YAML cannot be parsed on its own.
pub(crate) fn parse_entries(text: &str) -> Result<FileEntries, Failure> {
    let parse = |text: &str| {
        let root = spec::parse_yaml(text, MAX_VALUES).ok()?;
        let entries = root.get(FILES).cloned();
        serde_json::from_value(entries.unwrap_or_else(|| json!({}))).ok()
    };
    let section_entries = FilesSection::find(text).and_then(|section| parse(section.lines));
    let entries = section_entries.or_else(|| parse(text));
    entries.ok_or_else(|| unsupported_syntax("`files` cannot be parsed separately"))
}

/// Returns `text` with `name` as an attachment entry. A new entry is empty until [`with_digests`] sets its `sha256`.
/// Fails if the text cannot be edited in place.
pub(crate) fn with_entry(text: &str, name: &str) -> Result<String, Failure> {
    let entries = parse_entries(text)?;
    if let Some(SpecFile::Kept(_)) = entries.get(name) {
        return Ok(text.to_owned());
    }
    let entry = json!({});
    if let Some(text) = patch_json(text, |files| {
        files.insert(name.to_owned(), entry.clone());
    }) {
        return Ok(text);
    }
    if FilesSection::find(text).is_none() && !is_flow(text) && entries.is_empty() {
        // Remove an empty `files: {}`, if any (setting null deletes a key), and append a block-style section.
        let without_files = patch_yaml(text, |text| {
            text.set(&Route::default(), FILES, &Value::Null)
        });
        let without_files = without_files.unwrap_or_else(|_| text.to_owned());
        let before = without_files.trim_end();
        return Ok(format!("{before}\n{FILES}:\n  {name}: {{}}\n"));
    }
    patch_yaml(text, |text| match entries.is_empty() {
        true => text.set(&Route::default(), FILES, &json!({ name: entry })),
        false => text.set(&files_route(), name, &entry),
    })
}

/// Returns `text` without the entry `name`. Fails if the text cannot be edited in place.
pub(crate) fn without_entry(text: &str, name: &str) -> Result<String, Failure> {
    let entries = parse_entries(text)?;
    if !entries.contains_key(name) {
        return Ok(text.to_owned());
    }
    if let Some(text) = patch_json(text, |files| drop(files.shift_remove(name))) {
        return Ok(text);
    }
    // Removing the only entry removes the whole section.
    match (entries.len(), FilesSection::find(text)) {
        (1, Some(section)) => Ok([section.before, section.after].concat()),
        (1, None) => patch_yaml(text, |text| {
            text.set(&Route::default(), FILES, &Value::Null)
        }),
        _ => patch_yaml(text, |text| text.set(&files_route(), name, &Value::Null)),
    }
}

/// Returns `text` with the `sha256` of each named entry set. Fails if the text cannot be edited in place.
pub(crate) fn with_digests(text: &str, digests: &[(&str, Digest)]) -> Result<String, Failure> {
    if digests.is_empty() {
        return Ok(text.to_owned());
    }
    let patched_json = patch_json(text, |files| {
        for (name, digest) in digests {
            if let Some(Value::Object(entry)) = files.get_mut(*name) {
                entry.insert(SHA256.to_owned(), digest.to_string().into());
            }
        }
    });
    if let Some(text) = patched_json {
        return Ok(text);
    }
    let patched = patch_yaml(text, |text| {
        digests.iter().try_for_each(|(name, digest)| {
            let entry = files_route().with_keys([Component::Key((*name).to_owned().into())]);
            text.set(&entry, SHA256, &digest.to_string().into())
        })
    })?;
    // Parse the result to verify that every patch took effect.
    let entries = parse_entries(&patched)?;
    let has_digest = |(name, digest): &(&str, Digest)| {
        let stored = entries.get(*name).and_then(SpecFile::attachment_digest);
        stored == Some(*digest)
    };
    match digests.iter().all(has_digest) {
        true => Ok(patched),
        false => Err(unsupported_syntax(
            "the edited text would have a different meaning",
        )),
    }
}

fn files_route() -> Route<'static> {
    Route::default().with_keys([key(FILES)])
}

fn is_flow(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

/// Applies `change` to the `files` section alone if possible, and otherwise to the whole `text`.
fn patch_yaml(
    text: &str,
    change: impl Fn(&mut SpecText) -> Result<(), Failure>,
) -> Result<String, Failure> {
    if let Some(section) = FilesSection::find(text) {
        let mut lines = SpecText::from(section.lines.to_owned());
        if change(&mut lines).is_ok() {
            return Ok([section.before, &lines.text, section.after].concat());
        }
    }
    let mut whole = SpecText::from(text.to_owned());
    change(&mut whole)?;
    Ok(whole.text)
}

/// Applies `change` to the `files` object of `text`. Returns `None` if `text` is not JSON.
fn patch_json(text: &str, change: impl FnOnce(&mut Map<String, Value>)) -> Option<String> {
    let mut root: Map<String, Value> = serde_json::from_str(text).ok()?;
    let files = root.entry(FILES).or_insert_with(|| json!({}));
    change(files.as_object_mut()?);
    let serialized = match text.trim_end().contains('\n') {
        true => serde_json::to_string_pretty(&root).ok()?,
        false => serde_json::to_string(&root).ok()?,
    };
    Some(format!("{serialized}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    fn digest() -> Digest {
        DIGEST.parse().unwrap()
    }

    #[test]
    fn digest_is_inserted_in_every_notation() {
        let texts = [
            "version: 1\nfiles:\n  a.map: {from: ./a.map}\n  b.map: {from: b}\nbackends: [] # none\n",
            "version: 1\nfiles:\n  # Updated weekly.\n  a.map:\n    from: ./a.map\n\n# Servers.\nbackends: []\n",
            "{version: 1, files: {a.map: {from: ./a.map}}}\n",
            r#"{"version": 1, "files": {"a.map": {"from": "./a.map"}}}"#,
            "version: 1\nfiles:\n  a.map: {}\n",
        ];
        for text in texts {
            let changed = with_digests(text, &[("a.map", digest())]).unwrap();
            let entries = parse_entries(&changed).unwrap();
            assert_eq!(
                entries["a.map"].attachment_digest(),
                Some(digest()),
                "{changed}"
            );
            let comments = |text: &str| text.matches('#').count();
            assert_eq!(comments(&changed), comments(text), "{changed}");
            let again = with_digests(&changed, &[("a.map", digest())]).unwrap();
            assert_eq!(again.trim_end(), changed.trim_end());
        }
    }

    #[test]
    fn entries_can_be_added_and_removed() {
        let texts = [
            "version: 1\nbackends: []\n",
            "version: 1\nfiles: {}\nbackends: []\n",
            "version: 1\nfiles:\n  b.lua: |\n    core.log(1)\nbackends: []\n",
            "{version: 1, backends: []}\n",
            "{\"version\": 1}\n",
        ];
        for text in texts {
            let before = parse_entries(text).unwrap();
            let added = with_entry(text, "a.map").unwrap();
            let after = parse_entries(&added).unwrap();
            assert!(matches!(after["a.map"], SpecFile::Kept(_)), "{added}");
            assert_eq!(after.len(), before.len() + 1, "{added}");
            let removed = without_entry(&added, "a.map").unwrap();
            assert_eq!(parse_entries(&removed).unwrap(), before, "{removed}");
            assert!(spec::load(&removed).is_ok(), "{removed}");
        }
    }

    #[test]
    fn stored_file_replaces_inline_content() {
        let text = "version: 1\nfiles:\n  a.lua: |\n    core.log(1)\n  b.map: {from: b}\n";
        let changed = with_entry(text, "a.lua").unwrap();
        let entries = parse_entries(&changed).unwrap();
        assert!(matches!(entries["a.lua"], SpecFile::Kept(_)), "{changed}");
        assert_eq!(entries.len(), 2, "{changed}");
    }
}
