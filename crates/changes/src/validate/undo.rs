//! Detects when a spec would undo the changes of other users, typically because it was edited from an outdated copy.

use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_kit::abridged;
use hafleet_model::spec::{self, Diagnostic, SpecItems};
use hafleet_model::{Document, Revision};
use hafleet_state::{Fleet, Permit, parse_with_timeout};

/// The maximum number of revisions that are examined individually. Each requires parsing a spec.
const MAX_REVISIONS: usize = 10;
const MAX_LISTED_PATHS: usize = 3;

/// Returns a warning for each revision that `spec` undoes, back to the last revision by `author`. Revisions after
/// `base_revision` are *unseen*: the caller cannot have read them. Fails if `spec` undoes an unseen revision by any
/// author, or if parsing times out.
pub(crate) async fn check_undo(
    fleet: &Fleet,
    spec: &str,
    author: &str,
    base_revision: Option<Revision>,
    permit: Option<&Permit>,
) -> Result<Vec<Diagnostic>, Failure> {
    let newest = fleet.specs.document();
    let Some(newest) =
        newest.filter(|newest| is_unseen_or_by_other_author(newest, author, base_revision))
    else {
        return Ok(Vec::new());
    };
    let (fleet, spec, author) = (fleet.clone(), spec.to_owned(), author.to_owned());
    let search = move || search_history(&fleet, newest, &spec, &author, base_revision);
    parse_with_timeout(permit.cloned(), search).await?
}

fn is_unseen_or_by_other_author(
    revision: &Document,
    author: &str,
    base_revision: Option<Revision>,
) -> bool {
    base_revision.is_some_and(|base_revision| revision.revision() > base_revision)
        || revision.header().author != author
}

/// Walks back from `revision`, and checks whether `spec` undoes the change from each parent to its child.
fn search_history(
    fleet: &Fleet,
    mut revision: Arc<Document>,
    spec: &str,
    author: &str,
    base_revision: Option<Revision>,
) -> Result<Vec<Diagnostic>, Failure> {
    let is_unseen = |document: &Document| {
        base_revision.is_some_and(|base_revision| document.revision() > base_revision)
    };
    // Parse each text directly, because the spec cache would replace the digests of files with their contents.
    let parse_items = |text: &str| Some(SpecItems::from_spec(&spec::load(text).ok()?.spec));
    let Some((proposed, current)) = parse_items(spec).zip(parse_items(revision.body())) else {
        return Ok(Vec::new());
    };
    let (mut after, mut warnings) = (current.clone(), Vec::new());
    for step in 1..=MAX_REVISIONS {
        let parent = revision.header().parent.map(|parent| parent.revision);
        // At the limit, compare directly with `base_revision`, which covers all remaining unseen revisions at once.
        let skips_to_base =
            step == MAX_REVISIONS && is_unseen(&revision) && parent != base_revision;
        let parent = if skips_to_base { base_revision } else { parent };
        let Some(parent) = parent.and_then(|parent| fleet.revision(Some(parent)).ok()) else {
            break;
        };
        let Some(before) = parse_items(parent.body()) else {
            break;
        };
        let paths = proposed.undoes((&before, &after), &current);
        if !paths.is_empty() {
            let description = describe_undo(&revision, skips_to_base, &paths);
            if is_unseen(&revision) {
                return Err(Failure::WouldUndo(description));
            }
            warnings.push(Diagnostic::new("", format!("this spec {description}")));
        }
        if !is_unseen_or_by_other_author(&parent, author, base_revision) {
            break;
        }
        (revision, after) = (parent, before);
    }
    Ok(warnings)
}

fn describe_undo(revision: &Document, includes_earlier: bool, paths: &[String]) -> String {
    let listed_paths = abridged(paths, MAX_LISTED_PATHS);
    let earlier = if includes_earlier {
        " or an earlier one"
    } else {
        ""
    };
    let (number, author) = (revision.revision(), &revision.header().author);
    format!("undoes revision {number} by {author}{earlier} ({listed_paths})")
}
