//! Selects, encodes and compares the parts that accompany a spec. [`hafleet_state::StoredParts`] is their stored form.
//!
//! All parts are encoded as JSON in one *attachment*, a file that is replicated with the spec. A *part change* is a
//! spec revision that changes only parts of one team.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_api::call::required;
use hafleet_kit::block_in_place;
use hafleet_model::spec::PartId;
use hafleet_model::{Attachments, Digest, DocumentKind, Revision, diff};
use hafleet_state::{Fleet, SpecCache, StoredPart, StoredParts, store_failure};

/// The key of the encoded parts in a request's `files` map. It is not a valid file name, so no real file has this key.
pub(crate) const PARTS_KEY: &str = "/parts";

/// The maximum total size of one team's parts. The size matters because every part change replicates all teams' parts.
const MAX_TEAM_BYTES: usize = 4 * 1024 * 1024;

/// The parts that replace all existing parts, as a map from name to text. `None` keeps the newest parts.
pub(crate) type Replacement = Option<HashMap<String, String>>;

/// The new text of each listed part. `None` removes the part.
pub(crate) type PartEdits = BTreeMap<PartId, Option<Arc<str>>>;

/// Returns `stored` with `edits`, which `author` makes to the revision `base`. An unchanged part keeps its history.
pub(crate) fn edited(
    stored: &StoredParts,
    edits: &PartEdits,
    author: &str,
    base: Revision,
) -> StoredParts {
    let mut parts = stored.clone();
    for (id, text) in edits {
        match text {
            Some(text) if Some(text) == text_of(stored, id) => None,
            Some(text) => parts.insert(id.clone(), StoredPart::new(Arc::clone(text), author, base)),
            None => parts.remove(id),
        };
    }
    parts
}

pub(crate) fn replacement(
    parts: HashMap<String, String>,
    with_parts: bool,
) -> Result<Replacement, Failure> {
    if !with_parts && !parts.is_empty() {
        return Err(Failure::invalid("parts", "`with_parts` is required"));
    }
    Ok(with_parts.then_some(parts))
}

/// Adds the `replacement` parts, if any, to the `files` of a submitted spec, under [`PARTS_KEY`]. Unchanged parts keep
/// their authors.
pub(crate) fn add_to_files(
    specs: &SpecCache,
    mut files: HashMap<String, String>,
    replacement: Replacement,
    author: &str,
) -> Result<HashMap<String, String>, Failure> {
    let Some(texts) = replacement else {
        return Ok(files);
    };
    let current = specs.document();
    let mut stored = read(specs, current.as_ref().map_or("", |current| current.body()))?;
    let mut parts = StoredParts::new();
    for (name, text) in texts {
        let id: PartId = required("parts", &name)?;
        let unchanged = stored.remove(&id).filter(|stored| *stored.text == *text);
        let part = unchanged.unwrap_or_else(|| StoredPart {
            text: text.into(),
            author: author.to_owned(),
            changed_at: None,
            previous: current.as_ref().map(|current| current.revision()),
        });
        parts.insert(id, part);
    }
    files.insert(PARTS_KEY.to_owned(), encode(&parts)?);
    Ok(files)
}

/// Returns the parts that the spec `text` refers to by digest.
pub(crate) fn read(specs: &SpecCache, text: &str) -> Result<StoredParts, Failure> {
    specs.parts(text).map_err(Failure::InvalidSpec)
}

/// Encodes `parts` as an attachment, and enforces [`MAX_TEAM_BYTES`]. Returns an empty string if there are no parts.
pub(crate) fn encode(parts: &StoredParts) -> Result<String, Failure> {
    let mut team_bytes = BTreeMap::<_, usize>::new();
    for (id, part) in parts {
        let bytes = team_bytes.entry(id.team()).or_default();
        *bytes += part.text.len();
        if *bytes > MAX_TEAM_BYTES {
            let problem = format!(
                "the parts of team {} exceed {MAX_TEAM_BYTES} bytes in total; shorten or remove some",
                id.team()
            );
            return Err(Failure::invalid("parts", problem));
        }
    }
    if parts.is_empty() {
        return Ok(String::new());
    }
    let encoded = block_in_place(|| serde_json::to_string(parts));
    encoded.map_err(|error| Failure::Internal(error.to_string()))
}

/// Adds the `encoded` parts to `attachments`, and returns their digest. Returns `None` if there are no parts.
/// The parts also become readable through the cache `specs`, until `attachments` is dropped.
pub(crate) fn attach(
    specs: &SpecCache,
    encoded: String,
    attachments: &mut Attachments,
) -> Option<Digest> {
    if encoded.is_empty() {
        return None;
    }
    let digest = block_in_place(|| Digest::of(encoded.as_bytes()));
    // The cache holds only a weak reference to each content. Reuse the cached `Arc` to keep that entry alive.
    let content = specs.file_content(digest);
    attachments.insert(digest, content.unwrap_or_else(|| encoded.into()));
    specs.register_files(attachments);
    Some(digest)
}

pub(crate) fn text_of<'p>(parts: &'p StoredParts, id: &PartId) -> Option<&'p Arc<str>> {
    parts.get(id).map(|part| &part.text)
}

pub(crate) fn changed<'p>(old: &'p StoredParts, new: &'p StoredParts) -> BTreeSet<&'p PartId> {
    let ids = old.keys().chain(new.keys());
    ids.filter(|id| text_of(old, id) != text_of(new, id))
        .collect()
}

/// Returns a unified diff of each changed part.
pub(crate) fn diff(
    (old_name, old): (&str, &StoredParts),
    (new_name, new): (&str, &StoredParts),
) -> String {
    let diffs = changed(old, new).into_iter().map(|id| {
        let [before, after] = [old, new].map(|parts| text_of(parts, id).map_or("", AsRef::as_ref));
        let (old_name, new_name) = (format!("{old_name} {id}"), format!("{new_name} {id}"));
        diff::unified(&old_name, before, &new_name, after)
    });
    diffs.collect()
}

/// Returns the revision that the write must replace, given the revision that the caller `expected`. Later part changes
/// fail the write only if it has a `replacement`, because only such a write would overwrite them.
pub(crate) fn precondition(
    fleet: &Fleet,
    expected: Option<Revision>,
    replacement: &Replacement,
) -> Result<Option<Revision>, Failure> {
    match (expected, replacement) {
        (Some(expected), None) => after_part_changes(fleet, expected).map(Some),
        _ => Ok(expected),
    }
}

/// Advances `expected` past the part changes that directly follow it. A write that keeps the newest parts uses the
/// result as its precondition, so that those part changes do not fail the write.
pub(crate) fn after_part_changes(
    fleet: &Fleet,
    mut expected: Revision,
) -> Result<Revision, Failure> {
    let newest = fleet.specs.document();
    if newest.is_none_or(|newest| newest.revision() == expected) {
        return Ok(expected);
    }
    let history = block_in_place(|| fleet.cluster.history(DocumentKind::Spec));
    let history = history.map_err(|error| store_failure(&error))?;
    let oldest_first = history.iter().rev();
    let part_changes = oldest_first.filter(|header| header.part().is_some());
    for header in part_changes {
        let follows_expected = header
            .parent
            .is_some_and(|parent| parent.revision == expected);
        if follows_expected {
            expected = header.id.revision;
        }
    }
    Ok(expected)
}

/// Returns the newest revision in the history that has the part `id`, which the current spec lacks. The part may have
/// been removed by its team, or by a write that replaced all parts, such as a restore.
pub(crate) fn before_removal(fleet: &Fleet, id: &PartId) -> Result<Option<Revision>, Failure> {
    let history = block_in_place(|| fleet.cluster.history(DocumentKind::Spec));
    let history = history.map_err(|error| store_failure(&error))?;
    // Reading a revision is expensive, so skip those whose headers show that they did not remove the part.
    let removals = history.iter().zip(history.iter().skip(1));
    let removals = removals.filter(|(header, parent)| {
        header.attachments != parent.attachments
            && header.feed_file().is_none()
            && header
                .changed_parts()
                .is_none_or(|parts| parts.contains(id))
    });
    let has_part = |revision: &Revision| {
        let document = fleet.revision(Some(*revision));
        let parts = document.and_then(|document| read(&fleet.specs, document.body()));
        parts.is_ok_and(|parts| parts.contains_key(id))
    };
    let mut revisions = removals.map(|(_, parent)| parent.id.revision);
    Ok(block_in_place(|| revisions.find(has_part)))
}
