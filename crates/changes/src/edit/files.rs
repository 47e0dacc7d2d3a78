//! The list `files` in the text of a spec: what it names, and how entries and digests get into it.

use std::collections::BTreeMap;

use hafleet_api::Failure;
use hafleet_model::Digest;
use hafleet_model::spec::{self, SpecFile};
use serde_json::{Map, Value, json};
use yamlpath::{Component, Route};

use super::text::Text;
use super::{key, too_special};

/// The key of the list.
const FILES: &str = "files";
const SHA256: &str = "sha256";
/// The most values of a whole spec.
const MAX_VALUES: usize = 600_000;

/// Entries of `files` by their names, as they are written.
pub(crate) type Entries = BTreeMap<String, SpecFile>;

/// The lines of a text that say `files`, where that has lines of its own.
struct Section<'t> {
    before: &'t str,
    lines: &'t str,
    after: &'t str,
}

impl<'t> Section<'t> {
    fn of(text: &'t str) -> Option<Self> {
        let (mut at, mut begin) = (0, None);
        for line in text.split_inclusive('\n') {
            let is_inside = line.starts_with([' ', '\t', '#']) || line.trim().is_empty();
            match begin {
                None if line.trim_end() == "files:" => begin = Some(at),
                Some(_) if !is_inside => break,
                _ => {}
            }
            at += line.len();
        }
        let begin = begin?;
        Some(Self {
            before: text.get(..begin)?,
            lines: text.get(begin..at)?,
            after: text.get(at..)?,
        })
    }
}

/// The entries that `text` has, which is the text of a valid spec.
///
/// # Errors
/// When they are written in a way in which they cannot be read alone.
pub(crate) fn entries(text: &str) -> Result<Entries, Failure> {
    let read = |text: &str| {
        let root = spec::read(text, MAX_VALUES).ok()?;
        let entries = root.get(FILES).cloned();
        serde_json::from_value(entries.unwrap_or_else(|| json!({}))).ok()
    };
    let section = Section::of(text).and_then(|section| read(section.lines));
    let entries = section.or_else(|| read(text));
    entries.ok_or_else(|| too_special("`files` cannot be parsed separately"))
}

/// `text` with an entry `name` that has its content beside the spec.
///
/// # Errors
/// When that cannot be written into it.
pub(crate) fn with_entry(text: &str, name: &str) -> Result<String, Failure> {
    let entries = entries(text)?;
    if let Some(SpecFile::Kept(_)) = entries.get(name) {
        return Ok(text.to_owned());
    }
    let entry = json!({});
    if let Some(text) = changed_json(text, |files| {
        files.insert(name.to_owned(), entry.clone());
    }) {
        return Ok(text);
    }
    if Section::of(text).is_none() && !is_flow(text) && entries.is_empty() {
        let without = changed(text, |text| {
            text.set(&Route::default(), FILES, &Value::Null)
        });
        let without = without.unwrap_or_else(|_| text.to_owned());
        let before = without.trim_end();
        return Ok(format!("{before}\n{FILES}:\n  {name}: {{}}\n"));
    }
    changed(text, |text| match entries.is_empty() {
        true => text.set(&Route::default(), FILES, &json!({ name: entry })),
        false => text.set(&list(), name, &entry),
    })
}

/// `text` without the entry `name`.
///
/// # Errors
/// When it cannot be taken out of it.
pub(crate) fn without_entry(text: &str, name: &str) -> Result<String, Failure> {
    let entries = entries(text)?;
    if !entries.contains_key(name) {
        return Ok(text.to_owned());
    }
    if let Some(text) = changed_json(text, |files| drop(files.shift_remove(name))) {
        return Ok(text);
    }
    match (entries.len(), Section::of(text)) {
        (1, Some(section)) => Ok([section.before, section.after].concat()),
        (1, None) => changed(text, |text| {
            text.set(&Route::default(), FILES, &Value::Null)
        }),
        _ => changed(text, |text| text.set(&list(), name, &Value::Null)),
    }
}

/// `text` with `digests` in the entries that they are named for.
///
/// # Errors
/// When they cannot be written into it.
pub(crate) fn with_digests(text: &str, digests: &[(&str, Digest)]) -> Result<String, Failure> {
    if digests.is_empty() {
        return Ok(text.to_owned());
    }
    let json = changed_json(text, |files| {
        for (name, digest) in digests {
            if let Some(Value::Object(entry)) = files.get_mut(*name) {
                entry.insert(SHA256.to_owned(), digest.to_string().into());
            }
        }
    });
    if let Some(text) = json {
        return Ok(text);
    }
    let written = changed(text, |text| {
        digests.iter().try_for_each(|(name, digest)| {
            let entry = list().with_keys([Component::Key((*name).to_owned().into())]);
            text.set(&entry, SHA256, &digest.to_string().into())
        })
    })?;
    let entries = entries(&written)?;
    let is_there = |(name, digest): &(&str, Digest)| {
        let kept = entries.get(*name).and_then(SpecFile::kept);
        kept == Some(*digest)
    };
    match digests.iter().all(is_there) {
        true => Ok(written),
        false => Err(too_special("the edited text would have a different meaning")),
    }
}

fn list() -> Route<'static> {
    Route::default().with_keys([key(FILES)])
}

fn is_flow(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

/// `text` after `change`, which sees the lines of `files` alone where these can be read so.
fn changed(
    text: &str,
    change: impl Fn(&mut Text) -> Result<(), Failure>,
) -> Result<String, Failure> {
    if let Some(section) = Section::of(text) {
        let mut lines = Text::from(section.lines.to_owned());
        if change(&mut lines).is_ok() {
            return Ok([section.before, &lines.text, section.after].concat());
        }
    }
    let mut whole = Text::from(text.to_owned());
    change(&mut whole)?;
    Ok(whole.text)
}

/// `text` with `files` after `change`, if it is JSON.
fn changed_json(text: &str, change: impl FnOnce(&mut Map<String, Value>)) -> Option<String> {
    let mut root: Map<String, Value> = serde_json::from_str(text).ok()?;
    let files = root.entry(FILES).or_insert_with(|| json!({}));
    change(files.as_object_mut()?);
    let written = match text.trim_end().contains('\n') {
        true => serde_json::to_string_pretty(&root).ok()?,
        false => serde_json::to_string(&root).ok()?,
    };
    Some(format!("{written}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    fn digest() -> Digest {
        DIGEST.parse().unwrap()
    }

    #[test]
    fn a_digest_gets_into_its_entry_however_that_is_written() {
        let written = [
            "version: 1\nfiles:\n  a.map: {from: ./a.map}\n  b.map: {from: b}\nbackends: [] # none\n",
            "version: 1\nfiles:\n  # Of the week.\n  a.map:\n    from: ./a.map\n\n# Servers.\nbackends: []\n",
            "{version: 1, files: {a.map: {from: ./a.map}}}\n",
            r#"{"version": 1, "files": {"a.map": {"from": "./a.map"}}}"#,
            "version: 1\nfiles:\n  a.map: {}\n",
        ];
        for text in written {
            let changed = with_digests(text, &[("a.map", digest())]).unwrap();
            let entries = entries(&changed).unwrap();
            assert_eq!(entries["a.map"].kept(), Some(digest()), "{changed}");
            let comments = |text: &str| text.matches('#').count();
            assert_eq!(comments(&changed), comments(text), "{changed}");
            let again = with_digests(&changed, &[("a.map", digest())]).unwrap();
            assert_eq!(again.trim_end(), changed.trim_end());
        }
    }

    #[test]
    fn entries_come_and_go() {
        let texts = [
            "version: 1\nbackends: []\n",
            "version: 1\nfiles: {}\nbackends: []\n",
            "version: 1\nfiles:\n  b.lua: |\n    core.log(1)\nbackends: []\n",
            "{version: 1, backends: []}\n",
            "{\"version\": 1}\n",
        ];
        for text in texts {
            let before = entries(text).unwrap();
            let added = with_entry(text, "a.map").unwrap();
            let there = entries(&added).unwrap();
            assert!(matches!(there["a.map"], SpecFile::Kept(_)), "{added}");
            assert_eq!(there.len(), before.len() + 1, "{added}");
            let removed = without_entry(&added, "a.map").unwrap();
            assert_eq!(entries(&removed).unwrap(), before, "{removed}");
            assert!(spec::load(&removed).is_ok(), "{removed}");
        }
    }

    #[test]
    fn a_text_in_the_spec_gives_way_to_one_beside_it() {
        let text = "version: 1\nfiles:\n  a.lua: |\n    core.log(1)\n  b.map: {from: b}\n";
        let changed = with_entry(text, "a.lua").unwrap();
        let entries = entries(&changed).unwrap();
        assert!(matches!(entries["a.lua"], SpecFile::Kept(_)), "{changed}");
        assert_eq!(entries.len(), 2, "{changed}");
    }
}
