//! Reverts one failed revision, and keeps everything that was written since.

use std::collections::HashMap;
use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_api::call::WriteIntent;
use hafleet_cluster::Expect;
use hafleet_dataplane::SpecOrigin;
use hafleet_kit::{abridged, block_in_place};
use hafleet_model::feed::{RevertLabel, RevisionLabel};
use hafleet_model::overrides::{AdminState, ServerPath};
use hafleet_model::spec::{Backend, LoadedSpec, Server, switched_backends};
use hafleet_model::watch::{ChangeOutcome, ChangeRecord, OutcomeKind};
use hafleet_model::{Attachments, Document, Revision, Spec};
use hafleet_state::{Fleet, SpecCache, StoredPart, join_parts, split_parts};

use super::admission::{exposed_route, newly_admitted};
use super::{CommitCause, SpecWriter, spec_headers};
use crate::edit::revert::{has_same_value, revert_text};
use crate::files::{ResolvedSpec, SpecFiles};
use crate::parts;

/// The length of the reason in the comment of a revert. With the label, it must fit `MAX_COMMENT_LEN` bytes.
const MAX_REASON_CHARS: usize = 800;
const MAX_LISTED_EXPOSURES: usize = 3;

/// A spec revision together with the revision that it replaced.
pub(crate) struct Change {
    before: Arc<Document>,
    after: Arc<Document>,
    /// The backends whose servers stay, because undoing the change would leave them none in service.
    kept_servers: Vec<String>,
}

impl Change {
    pub(crate) fn load(fleet: &Fleet, revision: Revision) -> Result<Self, Failure> {
        let after = fleet.revision(Some(revision))?;
        let parent = after.header().parent;
        let parent = parent.ok_or(Failure::UnknownRevision(revision))?;
        let before = fleet.revision(Some(parent.revision))?;
        // The documents refer to their files by digest, so make the contents available again.
        fleet.specs.register_files(before.attachments());
        fleet.specs.register_files(after.attachments());
        Ok(Self {
            before,
            after,
            kept_servers: Vec::new(),
        })
    }

    /// Returns the label of the change. Its revert has the same label, so that later rollbacks keep the revert.
    pub(crate) fn label(&self) -> Option<RevisionLabel<'_>> {
        let header = self.after.header();
        let part = header.changed_parts().map(RevisionLabel::Part);
        part.or(header.feed_file().map(RevisionLabel::Feed))
    }

    /// Returns the specs before and after the change, if both are readable.
    pub(crate) fn specs(&self, specs: &SpecCache) -> Option<(Arc<LoadedSpec>, Arc<LoadedSpec>)> {
        Some((
            specs.read(&self.before).ok()?,
            specs.read(&self.after).ok()?,
        ))
    }

    /// Returns the stored spec `text` without this change. `base` is the newest revision.
    pub(super) fn undo(
        &self,
        files: &SpecFiles,
        text: &str,
        author: &str,
        base: Revision,
    ) -> Result<ResolvedSpec, Failure> {
        let mut attachments = Attachments::default();
        let text = self.undo_text(&files.specs, text, author, base, &mut attachments)?;
        block_in_place(|| files.resolve(&text, HashMap::new()))
    }

    /// Like [`Self::undo`], but does not check the result. `attachments` keeps the resulting parts readable.
    fn undo_text(
        &self,
        specs: &SpecCache,
        text: &str,
        author: &str,
        base: Revision,
        attachments: &mut Attachments,
    ) -> Result<String, Failure> {
        let kept = &self.kept_servers;
        if text == self.after.body() && self.after.header().part().is_none() && kept.is_empty() {
            return Ok(self.before.body().to_owned());
        }
        let texts = [self.before.body(), self.after.body(), text];
        let [before, after, (current, mut parts_digest)] = texts.map(split_parts);
        let admin_text = block_in_place(|| revert_text([before.0, after.0, current], kept))?;

        let [old_parts, new_parts, current_parts] = texts.map(|text| parts::read(specs, text));
        let (old_parts, new_parts, current_parts) = (old_parts?, new_parts?, current_parts?);
        let mut reverted_parts = current_parts.clone();
        let mut kept_new_part = None;
        for id in parts::changed(&old_parts, &new_parts) {
            let texts =
                [&old_parts, &new_parts, &current_parts].map(|parts| parts::text_of(parts, id));
            let reverted = match texts {
                [Some(before), Some(after), Some(current)] => {
                    Some(block_in_place(|| revert_text([before, after, current], kept))?.into())
                }
                [None, Some(after), Some(current)] if has_same_value(after, current)? => None,
                [None, Some(_), Some(_)] => {
                    kept_new_part = Some(id);
                    continue;
                }
                [before, None, None] => before.cloned(),
                // A later change has removed or recreated the whole part.
                _ => continue,
            };
            match reverted {
                Some(text) if Some(&text) == parts::text_of(&current_parts, id) => None,
                Some(text) => {
                    reverted_parts.insert(id.clone(), StoredPart::new(text, author, base))
                }
                None => reverted_parts.remove(id),
            };
        }
        if !parts::changed(&current_parts, &reverted_parts).is_empty() {
            // The new part may be what fails, or may rely on the other parts of the team's change.
            if let Some(id) = kept_new_part.filter(|_| self.after.header().part().is_some()) {
                let problem = format!("a later change has modified the new part {id}");
                return Err(Failure::invalid("parts", problem));
            }
            parts_digest = parts::attach(specs, parts::encode(&reverted_parts)?, attachments);
        }
        Ok(join_parts(&admin_text, parts_digest))
    }

    /// Returns whether later revisions, up to `current`, have overwritten everything that this change did. A change of
    /// only comments did nothing, and is never overwritten.
    pub(crate) fn is_overwritten_by(&self, specs: &SpecCache, current: &Document) -> bool {
        let (text, base) = (current.body(), current.revision());
        let undone = self.undo_text(specs, text, "", base, &mut Attachments::default());
        let has_effect =
            || (self.specs(specs)).is_none_or(|(before, after)| before.spec != after.spec);
        undone.is_ok_and(|undone| undone == text) && has_effect()
    }

    /// Returns whether later revisions have overwritten this change, at least in part with the values from before it.
    pub(crate) fn was_undone_by(self, specs: &SpecCache, current: &Document) -> bool {
        let (text, base) = (current.body(), current.revision());
        if !self.is_overwritten_by(specs, current) {
            return false;
        }
        let inverse = Self {
            before: self.after,
            after: self.before,
            ..self
        };
        let redone = inverse.undo_text(specs, text, "", base, &mut Attachments::default());
        redone.is_ok_and(|redone| redone != text)
    }
}

/// Returns the outcome of `revision`, which later revisions have overwritten. Among them may be its revert, if a leader
/// failed before it could record the outcome.
pub(crate) fn overwritten_outcome(
    fleet: &Fleet,
    revision: Revision,
) -> Result<ChangeOutcome, Failure> {
    let mut later = spec_headers(fleet)?;
    later.retain(|header| header.id.revision > revision);
    let revert = later.iter().find_map(|header| {
        let label = header.revert().filter(|label| label.revision == revision)?;
        Some(ChangeOutcome::reverted(label.reason, header.id.revision))
    });
    let author = later
        .first()
        .map_or("another user", |header| &header.author);
    let superseded =
        || ChangeOutcome::new(OutcomeKind::Superseded, format!("{author} replaced it"));
    Ok(revert.unwrap_or_else(superseded))
}

/// Returns the outcome of a revert that has kept the servers of the `stopped` backends. The revision `reverted_by` has
/// undone the rest of the change, if there was any.
fn awaiting_outcome(
    reason: String,
    stopped: &[String],
    reverted_by: Option<Revision>,
) -> ChangeOutcome {
    let rest = reverted_by.map(|revision| format!("; revision {revision} has undone the rest"));
    let error = format!(
        "no previous server of {} passes a check, so the new servers stay unless one passes within {} minutes{}",
        stopped.join(", "),
        ChangeRecord::AWAIT_MINUTES,
        rest.unwrap_or_default()
    );
    ChangeOutcome {
        reverted_by,
        revert_error: Some(error),
        awaited_backends: stopped.to_vec(),
        ..ChangeOutcome::new(OutcomeKind::Failed, reason)
    }
}

impl SpecWriter {
    /// Returns the current spec, and the spec that a complete revert of `revision` would produce.
    pub(crate) fn preview_revert(&self, revision: Revision) -> Option<[Arc<LoadedSpec>; 2]> {
        let (fleet, files) = (&self.fleet, &self.validator.files);
        let (change, current) = (
            Change::load(fleet, revision).ok()?,
            fleet.revision(None).ok()?,
        );
        let reverted = change.undo(files, current.body(), "", current.revision());
        let reverted = fleet.specs.read_text(&reverted.ok()?.text).ok()?;
        Some([fleet.specs.read(&current).ok()?, reverted])
    }

    /// Reverts `revision`, which has failed for `reason`. The outcome is `Reverted`, `Superseded` or `Failed`.
    /// The `stopped` backends keep their servers, and the outcome is then `Failed` even if the rest was undone. Nothing
    /// is undone if a route would return to one of them.
    ///
    /// # Errors
    /// Fails only if a retry may succeed, for example after a conflict or without a quorum.
    pub(crate) async fn revert(
        &self,
        revision: Revision,
        author: &str,
        reason: &str,
        stopped: &[String],
    ) -> Result<ChangeOutcome, Failure> {
        tracing::warn!(reason, %revision, "reverting a change");
        let error = match self.try_revert(revision, author, reason, stopped).await {
            // Name only the location, because viewers see this text, and HAProxy's errors can quote any file.
            Err(Failure::InvalidSpec(errors)) => {
                tracing::error!(%revision, %errors, "the reverted spec would be invalid");
                let location = errors.0.iter().find(|error| !error.path.is_empty());
                let location = location.map(|error| format!(" at {}", error.path));
                format!(
                    "the result would be invalid{}",
                    location.unwrap_or_default()
                )
            }
            Err(Failure::InvalidArgument { problem, .. }) => problem,
            Err(failure @ (Failure::UnknownRevision(_) | Failure::AgentTooOld(_))) => {
                failure.to_string()
            }
            result => return result,
        };
        Ok(ChangeOutcome {
            revert_error: Some(error),
            ..ChangeOutcome::new(OutcomeKind::Failed, reason)
        })
    }

    async fn try_revert(
        &self,
        revision: Revision,
        author: &str,
        reason: &str,
        stopped: &[String],
    ) -> Result<ChangeOutcome, Failure> {
        let fleet = &self.fleet;
        let _parts_guard = self.lock_parts().await;
        let _lock = self.edit_lock.lock().await;
        let (mut change, current) = (Change::load(fleet, revision)?, fleet.revision(None)?);
        let undo = |change: &Change| {
            change.undo(
                &self.validator.files,
                current.body(),
                author,
                current.revision(),
            )
        };
        let mut reverted = undo(&change)?;
        if reverted.text == current.body() {
            return overwritten_outcome(fleet, revision);
        }
        let mut reason = reason.to_owned();
        let specs = &fleet.specs;
        let before = specs.read(&change.before).map_err(Failure::InvalidSpec)?;
        let now = specs.read(&current).map_err(Failure::InvalidSpec)?;
        let undone = specs
            .read_text(&reverted.text)
            .map_err(Failure::InvalidSpec)?;
        let is_stopped = |(_, to): &(&str, &str)| stopped.iter().any(|name| name == to);
        if switched_backends(&now.spec, &undone.spec)
            .iter()
            .any(is_stopped)
        {
            return Ok(awaiting_outcome(reason, stopped, None));
        }
        let stranded = self.stranded_backends(&before.spec, &now.spec, &undone.spec);
        change.kept_servers = [stranded.as_slice(), stopped].concat();
        if !change.kept_servers.is_empty() {
            reverted = undo(&change)?;
        }
        let (is_unchanged, names) = (reverted.text == current.body(), stranded.join(", "));
        if is_unchanged && !stopped.is_empty() {
            return Ok(awaiting_outcome(reason, stopped, None));
        } else if is_unchanged {
            let problem = format!("the result would leave {names} without a server in service");
            return Err(Failure::invalid("servers", problem));
        } else if !stranded.is_empty() {
            reason +=
                &format!("; the new servers of {names} stay, because no others are in service");
        }

        // Unless nodes have already run the result, check it like a new spec.
        let origin = if reverted.text == change.before.body() {
            SpecOrigin::Stored
        } else {
            self.check_admission(&before.spec, &now.spec, &reverted.text)?;
            let (skip_team_tests, skip_tests) = (true, false);
            match change.after.header().part() {
                Some(_) => SpecOrigin::Part { skip_team_tests },
                None => SpecOrigin::to_apply(skip_tests),
            }
        };
        let force = false;
        let summary: String = reason.chars().take(MAX_REASON_CHARS).collect();
        let label = RevertLabel {
            revision,
            reason: &summary,
        };
        let intent = WriteIntent::new(author.to_owned(), label.to_string(), force);
        let spec = self.validate(&reverted.text, origin, &intent).await?;
        let expect = Expect::Exactly(current.revision_id());
        let written = self.commit(spec, CommitCause::Revert(&change), expect, intent);
        let written = written.await?;
        if !written.exposures.is_empty() {
            let exposures = abridged(&written.exposures, MAX_LISTED_EXPOSURES);
            reason += &format!("; the rollback exposes {exposures}");
        }
        let reverted_by = written.header.id.revision;
        Ok(match stopped.is_empty() {
            true => ChangeOutcome::reverted(reason, reverted_by),
            false => awaiting_outcome(reason, stopped, Some(reverted_by)),
        })
    }

    /// Returns the backends that would lose their last server in service, because the servers from `before` the change
    /// have been drained or removed since.
    fn stranded_backends(&self, before: &Spec, current: &Spec, reverted: &Spec) -> Vec<String> {
        let overrides = self.fleet.overrides.newest().value;
        let can_serve = |backend: &Backend| {
            let is_in_service = |server: &Arc<Server>| {
                let path = ServerPath {
                    backend: backend.name.clone(),
                    server: server.name.clone(),
                };
                let changed = overrides.servers.get(&path);
                let state = changed
                    .and_then(|changed| changed.state)
                    .unwrap_or_default();
                let weight = changed
                    .and_then(|changed| changed.weight)
                    .unwrap_or(server.weight);
                state == AdminState::Ready && weight > 0
            };
            !backend.sources.is_empty() || backend.servers.iter().any(is_in_service)
        };
        let stranded = reverted.backends.iter().filter(|backend| {
            let is_same = |other: &&Backend| other.name == backend.name;
            let (before, current) = (before.backends.iter(), current.backends.iter());
            !can_serve(backend)
                && current
                    .filter(is_same)
                    .any(|current| current.sources.is_empty() && can_serve(current))
                && before
                    .filter(is_same)
                    .any(|before| !before.servers.is_empty())
        });
        stranded.map(|backend| backend.name.clone()).collect()
    }

    fn check_admission(
        &self,
        before: &Spec,
        current: &Spec,
        reverted: &str,
    ) -> Result<(), Failure> {
        let reverted = self.fleet.specs.read_text(reverted);
        let reverted = &reverted.map_err(Failure::InvalidSpec)?.spec;
        let problem = if let Some(client) =
            block_in_place(|| newly_admitted(before, current, reverted))
        {
            format!(
                "the result would admit {client}, which is denied both before the change and now"
            )
        } else if let Some(exposure) = block_in_place(|| exposed_route(before, current, reverted)) {
            format!("the result would expose a route that a later change added ({exposure})")
        } else {
            return Ok(());
        };
        Err(Failure::invalid("access", problem))
    }
}
