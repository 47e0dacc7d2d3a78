//! Computes the results of `hafleet plan` that need no HAProxy: the diff, and the revisions that a spec would undo.

use hafleet_api::{Failure, v1};
use hafleet_haproxy::text::{normalize_whitespace, without_comment};
use hafleet_kit::block_in_place;
use hafleet_model::Spec;
use hafleet_model::spec::{Diagnostic, LoadedSpec, admin_only_content};
use hafleet_state::{Permit, join_parts, split_parts};

use crate::apply::Changes;
use crate::parts;
use crate::validate::undo::{check_undo, undone_part_changes};

/// The spec to plan. It is already *resolved*: the digests of its files and of the teams' parts are in its text.
#[derive(Clone, Copy)]
pub(super) struct PlannedSpec<'a> {
    pub(super) text: &'a str,
    /// Whether the request replaces the teams' parts. Otherwise the newest parts are kept.
    pub(super) replaces_parts: bool,
    /// The caller. Only other users' changes are reported as undone. `None` skips the search for undone changes.
    pub(super) author: Option<&'a str>,
}

impl Changes {
    /// Compares the `planned` spec with the fleet's spec, and warns if it would undo recent changes by other users.
    pub(super) async fn compare(
        &self,
        planned: PlannedSpec<'_>,
        permit: Option<&Permit>,
    ) -> Result<v1::PlanSpecResponse, Failure> {
        let specs = &self.fleet.specs;
        let base = specs.document();
        let base_revision = base.as_ref().map(|base| base.revision().to_string());
        let base_label = base_revision.as_deref().unwrap_or("nothing");
        let base_text = base.as_ref().map_or("", |base| base.body());

        // Use the parts of `base`, unless the planned spec replaces the parts. A team may have changed a part since the
        // planned spec was resolved, and that change must not appear in the diff.
        let parts_source = if planned.replaces_parts {
            planned.text
        } else {
            base_text
        };
        let (text_without_parts, _) = split_parts(planned.text);
        let (_, parts_digest) = split_parts(parts_source);
        let spec = &join_parts(text_without_parts, parts_digest);

        let undone = match planned.author {
            Some(author) => {
                self.undone_changes((base_text, spec), author, permit)
                    .await?
            }
            None => Vec::new(),
        };
        let files = &self.validator.files;
        let diff = block_in_place(|| files.diff((base_label, base_text), ("this spec", spec)));
        let base_spec = base.as_ref().and_then(|base| specs.read(base).ok());
        let both = base_spec.zip(specs.read_text(spec).ok());
        let formatting_only = !diff.is_empty()
            && (both.as_ref())
                .is_some_and(|(base, proposed)| block_in_place(|| is_equivalent(base, proposed)));
        let removed_parts = both.iter().flat_map(|(base, proposed)| {
            let ids = base.spec.parts.keys();
            ids.filter(|id| proposed.part(id).is_none())
        });
        Ok(v1::PlanSpecResponse {
            base_revision: base_revision.unwrap_or_default(),
            diff,
            formatting_only,
            sign_in_changes: files.sign_in_changes(base.as_deref(), spec),
            exposures: files.exposures(base.as_deref(), spec),
            removed_parts: removed_parts.map(ToString::to_string).collect(),
            undoes: undone.iter().map(|undo| undo.message.clone()).collect(),
            warnings: undone.into_iter().map(Into::into).collect(),
            ..v1::PlanSpecResponse::default()
        })
    }

    /// Warns about other users' recent changes that `spec` would undo, including changes to parts.
    async fn undone_changes(
        &self,
        (base_text, spec): (&str, &str),
        author: &str,
        permit: Option<&Permit>,
    ) -> Result<Vec<Diagnostic>, Failure> {
        let fleet = &self.fleet;
        let mut undone = check_undo(fleet, spec, author, None, permit).await?;
        let (_, base_parts_digest) = split_parts(base_text);
        let (_, planned_parts_digest) = split_parts(spec);
        if base_parts_digest != planned_parts_digest {
            let [current, proposed] = [base_text, spec].map(|text| parts::read(&fleet.specs, text));
            let parts = (&current?, &proposed?);
            undone.extend(block_in_place(|| undone_part_changes(fleet, parts, author)));
        }
        Ok(undone)
    }

    /// Plans a spec that was rejected because it has admin-only content, such as `raw` text. That content must not
    /// reach HAProxy. The spec is therefore only compared with the fleet's spec, and is neither validated nor tested.
    ///
    /// Fails with `rejection` if the spec was rejected for any other reason.
    pub(super) async fn unvalidated_plan(
        &self,
        planned: PlannedSpec<'_>,
        rejection: Failure,
        permit: Option<&Permit>,
    ) -> Result<v1::PlanSpecResponse, Failure> {
        let content = match &rejection {
            Failure::InvalidSpec(errors) => admin_only_content(errors),
            _ => None,
        };
        let content = content.filter(|content| !content.is_empty());
        let content = content.ok_or(rejection)?;
        Ok(v1::PlanSpecResponse {
            unvalidated: content.into_iter().map(Into::into).collect(),
            ..self.compare(planned, permit).await?
        })
    }
}

/// Returns whether two specs differ only in formatting and comments, either in the YAML or inside `haproxy_cfg`.
fn is_equivalent(a: &LoadedSpec, b: &LoadedSpec) -> bool {
    let settings = |loaded: &LoadedSpec| Spec {
        haproxy_cfg: loaded.spec.haproxy_cfg.as_deref().map(directives),
        ..loaded.unmerged()
    };
    let [a_parts, b_parts] = [a, b].map(|loaded| loaded.parts().map(|loaded| &loaded.part));
    a_parts.eq(b_parts) && settings(a) == settings(b)
}

/// Returns `haproxy_cfg` without its comments, empty lines and indentation.
fn directives(haproxy_cfg: &str) -> String {
    let lines = haproxy_cfg.lines();
    let lines = lines.map(|line| normalize_whitespace(without_comment(line)));
    let lines: Vec<_> = lines.filter(|line| !line.is_empty()).collect();
    lines.join("\n")
}
