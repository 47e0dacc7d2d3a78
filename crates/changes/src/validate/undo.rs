//! Detects when a spec would undo the changes of other users, typically because it was edited from an outdated copy.
//!
//! Specs are compared as *items*: settings, list entries and lines of configuration text. Suppose that a past change
//! set an item from A to B. A proposed spec *undoes* that change if it sets the item back to A. If the current spec
//! already has A again, nothing is undone.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_kit::abridged;
use hafleet_model::spec::{self, Diagnostic, PartId, SpecItems};
use hafleet_model::{Document, DocumentKind, Header, Revision};
use hafleet_state::{Fleet, Permit, StoredPart, StoredParts, parse_with_timeout, split_parts};

use crate::parts;

/// The maximum number of revisions that are examined individually. Each requires parsing a spec.
const MAX_REVISIONS: usize = 10;
/// The maximum number of changes to examine across all parts. Each change requires reading a revision's parts.
const MAX_PART_CHANGES: usize = 50;
const MAX_LISTED_PATHS: usize = 3;

/// Checks whether `spec` undoes recent revisions.
///
/// `base_revision` is the revision that `author` started editing from. Later revisions are *unseen*. Undoing an unseen
/// revision is an error. Undoing any other revision only adds a warning to the result.
///
/// The search starts at the newest revision and goes back. It stops at the first revision that `author` has both
/// written and seen. The check also fails if parsing times out.
pub(crate) async fn check_undo(
    fleet: &Fleet,
    spec: &str,
    author: &str,
    base_revision: Option<Revision>,
    permit: Option<&Permit>,
) -> Result<Vec<Diagnostic>, Failure> {
    let Some(newest) = fleet.specs.document() else {
        return Ok(Vec::new());
    };
    let (newest_text, _parts_digest) = split_parts(newest.body());
    let (proposed_text, _parts_digest) = split_parts(spec);
    if newest_text == proposed_text {
        return Ok(Vec::new());
    }
    // Fast path: the search would stop immediately if `author` has written and seen the newest revision. This does not
    // apply if that revision only changed a part, because the search skips such revisions.
    let is_part_change = newest.header().part().is_some();
    if !is_part_change && !is_unseen_or_by_other_author(&newest, author, base_revision) {
        return Ok(Vec::new());
    }

    let (fleet, spec, author) = (fleet.clone(), spec.to_owned(), author.to_owned());
    let search = move || search_history(&fleet, newest, &spec, &author, base_revision);
    parse_with_timeout(permit.cloned(), search).await?
}

fn is_unseen_or_by_other_author(
    document: &Document,
    author: &str,
    base_revision: Option<Revision>,
) -> bool {
    is_unseen(document, base_revision) || document.header().author != author
}

fn is_unseen(document: &Document, base_revision: Option<Revision>) -> bool {
    base_revision.is_some_and(|base_revision| document.revision() > base_revision)
}

/// Returns a function that finds the last change to the spec itself, at or before a given revision. The function skips
/// revisions that only changed a part.
fn spec_change_finder(fleet: &Fleet) -> impl Fn(Arc<Document>) -> Option<Arc<Document>> {
    let history = LazyCell::new(|| {
        fleet
            .cluster
            .history(DocumentKind::Spec)
            .unwrap_or_default()
    });
    move |document| {
        if document.header().part().is_none() {
            return Some(document);
        }
        // The history is sorted newest first, so one pass follows a whole chain of part changes.
        let mut revision = document.revision();
        for header in history.iter().filter(|header| header.part().is_some()) {
            if header.id.revision == revision {
                revision = header.parent?.revision;
            }
        }
        fleet.revision(Some(revision)).ok()
    }
}

/// Walks the history back from `newest`, and checks for each revision whether `spec` undoes it.
fn search_history(
    fleet: &Fleet,
    newest: Arc<Document>,
    spec: &str,
    author: &str,
    base_revision: Option<Revision>,
) -> Result<Vec<Diagnostic>, Failure> {
    let last_spec_change = spec_change_finder(fleet);
    let Some(mut child) = last_spec_change(newest)
        .filter(|document| is_unseen_or_by_other_author(document, author, base_revision))
    else {
        return Ok(Vec::new());
    };
    // Parse the text directly. The spec cache would also load every attached file, but the comparison needs only the
    // digests of those files.
    let parse_items = |text: &str| Some(SpecItems::from_spec(&spec::load(text).ok()?.spec));
    let (Some(proposed), Some(current)) = (parse_items(spec), parse_items(child.body())) else {
        return Ok(Vec::new());
    };

    // Each step examines one revision, `child`. `before` and `after` are the items before and after that revision.
    let mut after = current.clone();
    let mut warnings = Vec::new();
    for step in 1..=MAX_REVISIONS {
        let direct_parent = child.header().parent.map(|parent| parent.revision);
        // The last step may find that there are still older unseen revisions. It then compares `child` with
        // `base_revision` instead of its parent, which treats all those revisions as one change.
        let skips_to_base = step == MAX_REVISIONS
            && is_unseen(&child, base_revision)
            && direct_parent != base_revision;
        let compared_with = if skips_to_base {
            base_revision
        } else {
            direct_parent
        };
        let parent = compared_with.and_then(|parent| fleet.revision(Some(parent)).ok());
        let Some(parent) = parent.and_then(&last_spec_change) else {
            break;
        };
        let Some(before) = parse_items(parent.body()) else {
            break;
        };

        let change = (&before, &after);
        let paths = proposed.undoes(change, &current);
        if !paths.is_empty() {
            let description = describe_undo(&child, skips_to_base, &paths);
            if is_unseen(&child, base_revision) {
                return Err(Failure::WouldUndo(description));
            }
            warnings.push(Diagnostic::new("", format!("this spec {description}")));
        }

        if !is_unseen_or_by_other_author(&parent, author, base_revision) {
            break;
        }
        (child, after) = (parent, before);
    }
    Ok(warnings)
}

/// Returns a warning for each past change to a part that the `proposed` parts would undo. For each part, the search
/// stops at the last change by `author`.
pub(crate) fn undone_part_changes(
    fleet: &Fleet,
    (current, proposed): (&StoredParts, &StoredParts),
    author: &str,
) -> Vec<Diagnostic> {
    let mut ids = Vec::from_iter(parts::changed(current, proposed));
    // Examine the most recently changed parts first. `previous` is the revision just before a part's last change.
    ids.sort_by_key(|id| Reverse(current.get(*id).map(|part| part.previous)));
    let changes = ids.into_iter().flat_map(|id| {
        let recent = part_changes(fleet, id, current.get(id).cloned()).take(MAX_REVISIONS);
        let by_others = recent.take_while(move |change| change.after.author != author);
        by_others.map(move |change| (id, change))
    });

    let mut warnings = Vec::new();
    for (id, change) in changes.take(MAX_PART_CHANGES) {
        let paths = change.undone_paths(current.get(id), proposed.get(id));
        if paths.is_empty() {
            continue;
        }
        let author = &change.after.author;
        let listed_paths = abridged(&paths, MAX_LISTED_PATHS);
        let message = format!("this undoes a change to {id} by {author} ({listed_paths})");
        warnings.push(Diagnostic {
            part: Some(id.clone()),
            ..Diagnostic::new("", message)
        });
    }
    warnings.extend(undone_removals(fleet, (current, proposed), author));
    warnings
}

struct PastPartChange {
    /// `None` if the change created the part.
    before: Option<StoredPart>,
    after: StoredPart,
}

impl PastPartChange {
    fn undone_paths(
        &self,
        current: Option<&StoredPart>,
        proposed: Option<&StoredPart>,
    ) -> Vec<String> {
        let Some(before) = &self.before else {
            // Only removing the whole part undoes its creation.
            return match proposed {
                Some(_) => Vec::new(),
                None => vec!["the whole part".to_owned()],
            };
        };
        let change = (&part_items(Some(before)), &part_items(Some(&self.after)));
        part_items(proposed).undoes(change, &part_items(current))
    }
}

fn part_items(part: Option<&StoredPart>) -> SpecItems {
    match part.and_then(|part| spec::load_part(&part.text).ok()) {
        Some(loaded) => SpecItems::from_part(&loaded.part),
        None => SpecItems::default(),
    }
}

/// Returns a warning for each part that `proposed` adds back after a user other than `author` removed it.
fn undone_removals(
    fleet: &Fleet,
    (current, proposed): (&StoredParts, &StoredParts),
    author: &str,
) -> Vec<Diagnostic> {
    let history = LazyCell::new(|| {
        fleet
            .cluster
            .history(DocumentKind::Spec)
            .unwrap_or_default()
    });
    let added = proposed.keys().filter(|id| !current.contains_key(*id));
    let warnings = added.filter_map(|id| {
        let may_have_removed = |header: &Header| {
            header.author != author
                && header
                    .changed_parts()
                    .is_some_and(|parts| parts.contains(id))
        };
        // Reading revisions is expensive, and most added parts are new.
        history.iter().find(|header| may_have_removed(header))?;
        // Warn only if the part's team removed it. Otherwise a change to the whole spec did.
        let before_removal = parts::before_removal(fleet, id).ok()??;
        let mut headers = history.iter().filter(|header| header.part().is_some());
        let last_change = headers.find(|header| {
            header
                .parent
                .is_some_and(|parent| parent.revision == before_removal)
        })?;
        let message = format!("this undoes the removal of {id} by {}", last_change.author);
        (last_change.author != author).then(|| Diagnostic {
            part: Some(id.clone()),
            ..Diagnostic::new("", message)
        })
    });
    warnings.collect()
}

/// Iterates over the changes that led to the `newest` version of the part `id`, newest first.
fn part_changes(
    fleet: &Fleet,
    id: &PartId,
    mut newest: Option<StoredPart>,
) -> impl Iterator<Item = PastPartChange> {
    std::iter::from_fn(move || {
        let after = newest.take()?;
        let document = fleet.revision(Some(after.previous?)).ok()?;
        newest = parts::read(&fleet.specs, document.body()).ok()?.remove(id);
        Some(PastPartChange {
            before: newest.clone(),
            after,
        })
    })
}

/// Formats the message that the spec undoes the revision `document`. Set `includes_earlier` if several revisions were
/// examined as one change, so that an earlier revision may have changed `paths`.
fn describe_undo(document: &Document, includes_earlier: bool, paths: &[String]) -> String {
    let listed_paths = abridged(paths, MAX_LISTED_PATHS);
    let earlier = if includes_earlier {
        " or an earlier one"
    } else {
        ""
    };
    let (number, author) = (document.revision(), &document.header().author);
    format!("undoes revision {number} by {author}{earlier} ({listed_paths})")
}
