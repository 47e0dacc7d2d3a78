//! Normalises new contents for *deny lists*: the spec's files that list the client networks to reject.
//!
//! `hafleet file put` often runs unattended, to upload a third-party list. It therefore skips invalid lines and reports
//! them. In contrast, `hafleet apply` skips nothing.

use std::sync::Arc;

use hafleet_api::v1::spec_edit::Action;
use hafleet_api::{Failure, v1};
use hafleet_kit::block_in_place;
use hafleet_model::spec::{Diagnostic, NetworkList, SpecFile};

use super::SpecWriter;

impl SpecWriter {
    /// Converts the deny lists among `edits` to plain CIDRs, and returns a warning for each list with skipped lines.
    /// Rejects a list that has lost most of the networks of its previous version, unless the edit has `allow_shorter`.
    pub(crate) fn convert_deny_lists(
        &self,
        edits: &mut [v1::SpecEdit],
    ) -> Result<Vec<Diagnostic>, Failure> {
        let Some(newest) = self.fleet.specs.newest() else {
            return Ok(Vec::new());
        };
        let lists = &self.validator.renderer.lists;
        let deny_list_names = newest.spec.deny_lists();
        let mut warnings = Vec::new();
        for edit in edits {
            let name = edit.file.as_str();
            let previous_content = newest.spec.files.get(name).and_then(SpecFile::text);
            let is_deny_list = edit.action() == Action::Put && deny_list_names.contains(name);
            let Some(previous_content) = previous_content.filter(|_| is_deny_list) else {
                continue;
            };

            // Without `force`, skip new entries that would lock out all clients, a node or a trusted proxy.
            let new_list = block_in_place(|| match edit.force {
                true => NetworkList::parse(&edit.content),
                false => lists
                    .guard()
                    .parse_deny_list(&edit.content, previous_content),
            });

            let shrink_warning = block_in_place(|| {
                new_list.shrink_warning(NetworkList::leading_networks(previous_content).count())
            });
            if let Some(reason) = shrink_warning.filter(|_| !edit.allow_shorter) {
                let skipped = new_list.problems().map(|problems| format!(" ({problems})"));
                let problem = format!(
                    "{name} is a deny list, and {reason}{}; keeping the previous list. If the new list \
                     is correct, add --allow-shorter",
                    skipped.unwrap_or_default()
                );
                lists.record_rejection(name, reason, Arc::clone(previous_content));
                return Err(Failure::invalid("content", problem));
            }

            let problems = new_list.problems();
            warnings.extend(
                problems.map(|problems| Diagnostic::new(format!("files.{name}"), problems)),
            );
            edit.content = new_list.text;
        }
        Ok(warnings)
    }
}
