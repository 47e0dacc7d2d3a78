//! Plans Runtime API updates of the HAProxy map files and ACL lists that are attached to the spec.
//!
//! A file's *usage* says how the configuration matches its entries. A file that is not a map or list, such as a Lua
//! script, has no usage. Such a file cannot be edited at runtime, and is skipped here.

use std::collections::BTreeMap;

use hafleet_kit::block_in_place;
use hafleet_model::Digest;

use super::{PlanBuilder, Step};
use crate::patterns::PatternEdit;
use crate::render::{RenderedConfig, RenderedSpecFile};

/// Returns the digests, by name, of the attached files that can be edited at runtime.
pub(super) fn digests(rendered: &RenderedConfig) -> BTreeMap<String, Digest> {
    let attached = rendered.spec_files().iter();
    let attached = attached.filter(|file| file.usage().is_some());
    attached
        .map(|file| (file.name().to_owned(), file.digest()))
        .collect()
}

/// Adds a step for each file of `desired` whose digest differs from `applied_digests`. An incremental edit is possible
/// only if `previous_files` has the file's applied content. Without that content, the step replaces the whole file.
pub(super) fn compare(
    builder: &mut PlanBuilder,
    applied_digests: &BTreeMap<String, Digest>,
    previous_files: &[RenderedSpecFile],
    desired: &RenderedConfig,
) {
    for file in desired.spec_files() {
        let Some(usage) = file.usage() else {
            continue;
        };
        let applied_digest = applied_digests.get(file.name());
        if applied_digest == Some(&file.digest()) {
            continue;
        }
        let mut same_name = previous_files
            .iter()
            .filter(|previous| previous.name() == file.name());
        let previous = same_name.find(|previous| Some(&previous.digest()) == applied_digest);
        let edit = match previous {
            Some(previous) => {
                block_in_place(|| PatternEdit::between(previous.text(), file.text(), usage))
            }
            None => Some(PatternEdit::Replace(file.text().clone())),
        };
        let name = file.name().to_owned();
        builder
            .steps
            .extend(edit.map(|edit| Step::EditFile { name, edit }));
    }
}
