//! Checks new contents for *address lists*: the spec's files that list the client networks to allow or deny.
//!
//! `hafleet file put` often runs unattended, to upload a third-party list. It therefore rejects a list that looks like a
//! failed download, and skips and reports the invalid lines of a deny list. In contrast, `hafleet apply` does neither.

use std::sync::Arc;

use hafleet_api::v1::spec_edit::Action;
use hafleet_api::{Failure, v1};
use hafleet_kit::block_in_place;
use hafleet_model::spec::{Diagnostic, NetworkList, SpecFile};

use super::SpecWriter;

impl SpecWriter {
    /// Converts the deny lists among `edits` to plain CIDRs, and returns a warning for each list with skipped lines.
    ///
    /// Rejects an allow list that has become blank, and a deny list that has lost most of its networks, unless the edit
    /// has `allow_shorter`.
    pub(crate) fn check_address_lists(
        &self,
        edits: &mut [v1::SpecEdit],
    ) -> Result<Vec<Diagnostic>, Failure> {
        let Some(newest) = self.fleet.specs.newest() else {
            return Ok(Vec::new());
        };
        let lists = &self.validator.renderer.lists;
        let (list_names, deny_list_names) = (newest.spec.address_lists(), newest.spec.deny_lists());
        let mut warnings = Vec::new();
        for edit in edits {
            let name = edit.file.as_str();
            let previous = newest.spec.files.get(name).and_then(SpecFile::text);
            let is_list = edit.action() == Action::Put && list_names.contains(name);
            let Some(previous) = previous.filter(|_| is_list) else {
                continue;
            };

            let (kind, shrink_warning, problems) = block_in_place(|| {
                if !deny_list_names.contains(name) {
                    let warning = NetworkList::allow_list_warning(&edit.content, previous);
                    return ("an allow list", warning, None);
                }
                // Without `force`, skip new entries that would lock out all clients, a node or a trusted proxy.
                let list = match edit.force {
                    true => NetworkList::parse(&edit.content),
                    false => lists.guard().parse_deny_list(&edit.content, previous),
                };
                let warning = list.shrink_warning(NetworkList::leading_networks(previous).count());
                let problems = list.problems();
                edit.content = list.text;
                ("a deny list", warning, problems)
            });

            if let Some(reason) = shrink_warning.filter(|_| !edit.allow_shorter) {
                let skipped = problems.map(|problems| format!(" ({problems})"));
                let problem = format!(
                    "{name} is {kind}, and {reason}{}; keeping the previous list. If the new list \
                     is correct, add --allow-shorter",
                    skipped.unwrap_or_default()
                );
                lists.record_rejection(name, reason, Arc::clone(previous));
                return Err(Failure::invalid("content", problem));
            }
            warnings.extend(
                problems.map(|problems| Diagnostic::new(format!("files.{name}"), problems)),
            );
        }
        Ok(warnings)
    }
}
