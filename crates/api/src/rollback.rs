//! Plans a rollback from the spec's history. The leader executes the plan, and the CLI previews it.
//!
//! A rollback undoes the revisions after its target. By default, it keeps two kinds of revision: changes to the teams'
//! parts, and *feed updates* (revisions from `hafleet file put --feed`). [`RollbackScope`] makes it undo them too.
//! For each feed file, the plan's `kept` field lists only the newest update that is kept.

use hafleet_model::Revision;

use crate::v1;

/// Selects whether a rollback also undoes feed updates and changes to parts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RollbackScope {
    pub feeds: bool,
    pub parts: bool,
}

impl v1::RevisionInfo {
    /// Returns whether this revision changed the content and is within `scope`.
    pub fn is_undone_by_rollback(&self, scope: RollbackScope) -> bool {
        self.digest != self.parent_digest
            && (scope.feeds || self.feed_file.is_empty())
            && (scope.parts || self.part.is_empty())
    }
}

impl v1::RollbackPlan {
    /// Plans a rollback to `revision`. `history` is newest first.
    pub fn new(
        history: impl IntoIterator<Item = v1::RevisionInfo>,
        revision: Revision,
        scope: RollbackScope,
    ) -> Self {
        let mut plan = Self {
            revision: revision.to_string(),
            ..Self::default()
        };
        let is_later = |info: &v1::RevisionInfo| {
            let number = info.revision.parse::<Revision>();
            number.is_ok_and(|number| number > revision)
        };
        for info in history.into_iter().take_while(is_later) {
            let has_newer_kept_update = plan
                .kept
                .iter()
                .any(|kept| kept.feed_file == info.feed_file);
            if info.is_undone_by_rollback(scope) {
                plan.undone.push(info);
            } else if !info.feed_file.is_empty() && !has_newer_kept_update {
                plan.kept.push(info);
            }
        }
        plan
    }
}
