//! Restores an earlier revision of the spec.
//!
//! A *feed* is a job that replaces one file regularly, with `hafleet file put --feed`. Each update creates a spec
//! revision, but is not an operator's change. By default, a rollback therefore keeps the newest content of each feed.
//! It likewise keeps the teams' newest parts.
//!
//! A stored spec consists of the admin's text and the digest of the teams' parts. `split_parts` separates the two, and
//! `join_parts` combines them.

use std::collections::HashMap;

use hafleet_api::call::WriteIntent;
use hafleet_api::{Failure, RollbackScope, v1};
use hafleet_cluster::Expect;
use hafleet_dataplane::SpecOrigin;
use hafleet_kit::block_in_place;
use hafleet_model::spec::{Diagnostic, SpecFile};
use hafleet_model::{Document, DocumentKind, Revision};
use hafleet_state::{
    Fleet, WriteResult, join_parts, parse_with_timeout, split_parts, store_failure,
};

use super::{CommitCause, SpecWriter};
use crate::edit::files::{parse_entries, with_digests, with_entry};

pub(crate) struct RollbackOptions {
    /// The revision to restore.
    pub(crate) revision: Revision,
    /// The revision that the caller believes is current. Later revisions are tolerated only if the rollback keeps
    /// their changes, as it does for feed updates.
    pub(crate) expected: Option<Revision>,
    /// Whether the feeds and the parts are rolled back too, instead of keeping their newest content.
    pub(crate) scope: RollbackScope,
}

impl SpecWriter {
    /// Commits an earlier spec again. The returned plan lists the revisions that were undone and those that were kept.
    pub(crate) async fn roll_back(
        &self,
        options: RollbackOptions,
        intent: WriteIntent,
    ) -> Result<(WriteResult, v1::RollbackPlan), Failure> {
        // Without the locks, a concurrent part change or feed update would be lost.
        let parts_guard = self.lock_parts().await;
        let _lock = self.edit_lock.lock().await;
        self.fleet.require_leader()?;
        let earlier = self.fleet.revision(Some(options.revision))?;
        // The earlier spec refers to its files by digest, so make their contents available again.
        self.fleet.specs.register_files(earlier.attachments());
        let history = spec_history(&self.fleet)?;
        let current = self.fleet.revision(None)?;
        let expect = match precondition(&history, &options) {
            // If the fleet has teams (`parts_guard` is set), always make the write conditional. A newly elected leader
            // may fetch a revision with newer parts during its first write. The rollback must not overwrite them.
            Expect::Any if parts_guard.is_none() => Expect::Any,
            expect => expect.narrowed_to(&current),
        };

        let plan = v1::RollbackPlan::new(history, options.revision, options.scope);
        let text = with_feed_updates(&self.fleet, &earlier, &plan)?;
        let parts_source = if options.scope.parts {
            &earlier
        } else {
            &current
        };
        let (earlier_admin_text, _) = split_parts(earlier.body());
        let has_feed_updates = text != earlier_admin_text;
        let (_, parts_digest) = split_parts(parts_source.body());
        let text = join_parts(&text, parts_digest);

        let add_hint = |failure| with_hint(failure, &plan, options.scope);
        if !has_feed_updates {
            let written = self.commit_stored(&text, CommitCause::Replace, expect, intent);
            return Ok((written.await.map_err(add_hint)?, plan));
        }

        // No node has run the earlier spec with the newer feed files, so validate the result like a new spec.
        let files = self.validator.files.clone();
        let resolved = parse_with_timeout(None, move || files.resolve(&text, HashMap::new()));
        let resolved = resolved.await?.map_err(add_hint)?;
        let skip_tests = false;
        let spec = self.validate(&resolved.text, SpecOrigin::to_apply(skip_tests), &intent);
        let spec = spec.await.map_err(add_hint)?;
        let written = self.commit(spec, CommitCause::Replace, expect, intent);
        Ok((written.await?, plan))
    }
}

/// Returns the text that a rollback to `earlier` would commit.
pub(crate) fn restored_text(
    fleet: &Fleet,
    earlier: &Document,
    scope: RollbackScope,
) -> Result<String, Failure> {
    let plan = v1::RollbackPlan::new(spec_history(fleet)?, earlier.revision(), scope);
    let current = fleet.revision(None)?;
    let parts_source = if scope.parts { earlier } else { &current };
    let text = with_feed_updates(fleet, earlier, &plan)?;
    let (_, parts_digest) = split_parts(parts_source.body());
    Ok(join_parts(&text, parts_digest))
}

/// Returns the spec's revisions, newest first.
fn spec_history(fleet: &Fleet) -> Result<Vec<v1::RevisionInfo>, Failure> {
    let history = block_in_place(|| fleet.cluster.history(DocumentKind::Spec));
    let history = history.map_err(|error| store_failure(&error))?;
    Ok(history.into_iter().map(Into::into).collect())
}

/// Returns the revision that must still be the newest when the rollback is written.
///
/// This starts at `options.expected`, and skips the following revisions whose changes the rollback keeps. For example,
/// if the caller expects 1.5 and a feed then wrote 1.6 and 1.7, the result is 1.7.
fn precondition(history: &[v1::RevisionInfo], options: &RollbackOptions) -> Expect {
    let Some(mut expected) = options.expected else {
        return Expect::Any;
    };
    for info in history.iter().rev() {
        let follows_expected = info.parent.parse().ok() == Some(expected);
        if follows_expected && !info.is_undone_by_rollback(options.scope) {
            expected = info.revision.parse().unwrap_or(expected);
        }
    }
    Expect::Revision(expected)
}

/// Returns the admin's text of `earlier`, changed to refer to the newest content of each feed. `plan.kept` lists the
/// newest update of each feed.
fn with_feed_updates(
    fleet: &Fleet,
    earlier: &Document,
    plan: &v1::RollbackPlan,
) -> Result<String, Failure> {
    let (admin_text, _) = split_parts(earlier.body());
    let mut text = admin_text.to_owned();
    for update in &plan.kept {
        // If the update's content is no longer in the history, use the file from the current spec instead.
        let document = match fleet.revision(update.revision.parse().ok()) {
            Err(Failure::UnknownRevision(_)) => fleet.revision(None),
            document => document,
        };
        let document = document?;
        let name = update.feed_file.as_str();
        text = block_in_place(|| {
            let entries = parse_entries(document.body())?;
            match entries.get(name).and_then(SpecFile::attachment_digest) {
                Some(digest) => with_digests(&with_entry(&text, name)?, &[(name, digest)]),
                None => Ok(text.clone()),
            }
        })?;
    }
    Ok(text)
}

/// Adds a remedy to a validation error, if keeping the newest parts or feed files may have caused the error.
fn with_hint(failure: Failure, plan: &v1::RollbackPlan, scope: RollbackScope) -> Failure {
    let Failure::InvalidSpec(mut diagnostics) = failure else {
        return failure;
    };
    let files: Vec<_> = plan.kept.iter().map(|kept| &*kept.feed_file).collect();
    let revision = &plan.revision;
    let hint = if !scope.parts && diagnostics.0.iter().any(|error| error.part.is_some()) {
        format!(
            "revision {revision} is invalid with the newest parts; remove these parts, or restore the old parts too \
             with `hafleet rollback {revision} --with-parts`"
        )
    } else if !files.is_empty() {
        format!(
            "revision {revision} is invalid with the newest content of {}; to restore the old content too, run \
             `hafleet rollback {revision} --include-feeds`",
            files.join(", ")
        )
    } else {
        return Failure::InvalidSpec(diagnostics);
    };
    diagnostics.0.push(Diagnostic::new("", hint));
    Failure::InvalidSpec(diagnostics)
}
