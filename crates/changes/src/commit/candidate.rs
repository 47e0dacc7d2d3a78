//! Applies each edit of the fleet's spec to the *candidate* too: the new spec that canary nodes run during a rollout.
//! Otherwise, promoting the candidate would undo the edit.

use std::collections::HashMap;
use std::sync::Arc;

use hafleet_api::call::WriteIntent;
use hafleet_api::{Failure, v1};
use hafleet_dataplane::SpecOrigin;
use hafleet_kit::{Stopwatch, block_in_place};
use hafleet_model::rollout::{Rollout, SpecPatch};
use hafleet_model::spec::{Diagnostic, PartSelection};
use hafleet_model::{Attachments, Document, Overrides, with_causes};
use hafleet_state::now_ms;

use super::SpecWriter;
use super::revert::Change;
use crate::edit::describe_edits;
use crate::files::ResolvedSpec;
use crate::parts;
use crate::rollout_store::canary_ended_message;

/// The effect of spec edits on a running rollout.
pub(crate) enum CandidateEffect {
    None,
    /// The rollout continues with the edited candidate.
    Continues,
    /// The edits cannot be applied to the candidate. The rollout must be aborted once the edits are committed.
    Ends(CanaryEnding),
}

pub(crate) struct CanaryEnding {
    rollout: Arc<Rollout>,
    reason: String,
}

impl SpecWriter {
    /// Applies `edits` to the candidate. `current` is the fleet's spec, and `next` is that spec with the edits applied.
    /// The caller commits `next` afterwards.
    ///
    /// The rollout's `patches` field then holds two candidates: the old candidate as a patch to `current`, and the
    /// edited candidate as a patch to `next`. A canary switches to the edited candidate when it receives `next`.
    pub(crate) async fn edit_candidate(
        &self,
        current: &Document,
        next: &str,
        edits: &Arc<[v1::SpecEdit]>,
        intent: &WriteIntent,
    ) -> Result<CandidateEffect, Failure> {
        let rollout = self.fleet.rollout();
        // A forced write aborts any rollout, so there is no candidate to edit.
        let rollout = rollout.filter(|_| !intent.force);
        let Some((rollout, candidate_text)) = rollout else {
            return Ok(CandidateEffect::None);
        };
        let edit_result = self.validator.files.edit(&candidate_text, edits).await?;
        let candidate = (rollout, candidate_text.as_str(), edit_result);
        self.replace_candidate(candidate, (current, next), &describe_edits(edits), intent)
            .await
    }

    /// Undoes `change` in the candidate, like [`Self::edit_candidate`]. Otherwise a promotion would repeat the change.
    pub(super) async fn revert_in_candidate(
        &self,
        current: &Document,
        next: &str,
        change: &Change,
        intent: &WriteIntent,
    ) -> Result<CandidateEffect, Failure> {
        let Some((rollout, text)) = self.fleet.rollout() else {
            return Ok(CandidateEffect::None);
        };
        let reverted = change.undo(
            &self.validator.files,
            &text,
            &intent.author,
            current.revision(),
        );
        let candidate = (rollout, text.as_str(), reverted);
        self.replace_candidate(candidate, (current, next), "revert a failed change", intent)
            .await
    }

    /// Validates and stores `edit_result` as the successor of `candidate_text`. The rollout ends if that is invalid.
    async fn replace_candidate(
        &self,
        (rollout, candidate_text, edit_result): (Arc<Rollout>, &str, Result<ResolvedSpec, Failure>),
        (current, next): (&Document, &str),
        description: &str,
        intent: &WriteIntent,
    ) -> Result<CandidateEffect, Failure> {
        let validated = self.validate_candidate(candidate_text, edit_result, next, description);
        let (edited, files) = match validated.await {
            Ok(edited) => edited,
            Err(reason) => return Ok(CandidateEffect::Ends(CanaryEnding { rollout, reason })),
        };
        if edited == candidate_text && next == current.body() {
            return Ok(CandidateEffect::Continues);
        }
        let edited_rollout = block_in_place(|| rollout.with_edit((current.body(), next), &edited));
        self.store_patches(&edited_rollout, &files, intent).await
    }

    /// Applies a change of the `selected` parts to the candidate. `current` is the fleet's spec, and `next` is that spec
    /// with the parts changed.
    ///
    /// Rejects the change if it conflicts with the rollout. In contrast, [`Self::edit_candidate`] accepts conflicting
    /// edits, and the rollout is then aborted.
    pub(crate) async fn change_candidate_parts(
        &self,
        current: &Document,
        next: &str,
        selected: &PartSelection,
        intent: &WriteIntent,
    ) -> Result<CandidateEffect, Failure> {
        let rejection = |rollout: &Rollout, reason: String| Failure::WouldEndRollout {
            part: selected.clone(),
            author: rollout.provenance.author.clone(),
            reason,
        };
        let Some((rollout, candidate_text)) = self.fleet.rollout() else {
            return Ok(CandidateEffect::None);
        };

        let specs = &self.fleet.specs;
        let mut candidate_parts = parts::read(specs, &candidate_text)?;
        let current_parts = parts::read(specs, current.body())?;
        let next_parts = parts::read(specs, next)?;
        for id in parts::changed(&current_parts, &next_parts) {
            if parts::text_of(&candidate_parts, id) != parts::text_of(&current_parts, id) {
                return Err(rejection(&rollout, "it changes the same part".to_owned()));
            }
            match next_parts.get(id) {
                Some(part) => candidate_parts.insert(id.clone(), part.clone()),
                None => candidate_parts.remove(id),
            };
        }
        let files = HashMap::from([(
            parts::PARTS_KEY.to_owned(),
            parts::encode(&candidate_parts)?,
        )]);
        let resolved = self
            .validator
            .files
            .resolve_proposal(&candidate_text, files, None)
            .await;

        let validated = self.validate_candidate(&candidate_text, resolved, next, "change the part");
        let (edited, files) = validated
            .await
            .map_err(|reason| rejection(&rollout, reason))?;
        let edited_rollout = block_in_place(|| rollout.with_edit((current.body(), next), &edited));
        self.store_patches(&edited_rollout, &files, intent).await
    }

    /// Writes the patches of `edited_rollout` to the rollout in the overrides. `files` holds the attachments of both
    /// the old and the edited candidate.
    async fn store_patches(
        &self,
        edited_rollout: &Rollout,
        files: &Attachments,
        intent: &WriteIntent,
    ) -> Result<CandidateEffect, Failure> {
        let rewrite = |overrides: &mut Overrides| {
            if let Some(stored_rollout) = &mut overrides.rollout {
                Arc::make_mut(stored_rollout)
                    .patches
                    .clone_from(&edited_rollout.patches);
            }
        };
        let comment = format!("{} in the canary's spec", intent.comment);
        let is_expected = |stored: &Rollout| stored.has_same_candidate(edited_rollout);
        self.store
            .update_overrides(is_expected, &intent.author, &comment, files, rewrite)
            .await?;
        Ok(CandidateEffect::Continues)
    }

    /// Aborts a rollout whose candidate could not be edited. Returns a warning for the caller.
    pub(crate) async fn end_canary(&self, ending: CanaryEnding, author: &str) -> Diagnostic {
        let CanaryEnding { rollout, reason } = ending;
        let roll_back = |overrides: &mut Overrides| overrides.roll_back(reason.clone(), now_ms());
        let files = Attachments::default();
        let is_expected = |stored: &Rollout| stored.has_same_candidate(&rollout);
        let rolled_back =
            self.store
                .update_overrides(is_expected, author, &reason, &files, roll_back);
        if let Err(failure) = rolled_back.await {
            // The rollout stays in the overrides, which is harmless. Its candidate is a patch that applies only to the
            // unedited spec, and that spec has been replaced.
            tracing::warn!(%failure, "failed to remove an ended canary from the overrides; it will expire");
        }
        Diagnostic::new("", format!("{}: {reason}", canary_ended_message(&rollout)))
    }

    /// Validates `edited`, the result of editing `candidate_text`, as a candidate for the spec `next`.
    ///
    /// Returns the edited text and the attachments of both the old and the edited candidate. On failure, returns a
    /// message for the user. `description` names the edits in that message, for example "change the part".
    async fn validate_candidate(
        &self,
        candidate_text: &str,
        edited: Result<ResolvedSpec, Failure>,
        next: &str,
        description: &str,
    ) -> Result<(String, Attachments), String> {
        let rejection = |failure: Failure| {
            let mut cause = with_causes(&failure);
            // The user may be a team member, but the candidate is validated with an admin's permission. An error
            // outside the parts may thus quote content that the user must not read. Show only an error in a part.
            if let Failure::InvalidSpec(errors) = &failure
                && let Some(error) = errors.0.iter().find(|error| error.part.is_some())
            {
                cause = format!("{cause}: {error}");
            }
            format!("cannot {description} in the canary's spec: {cause}")
        };
        let edited = edited.map_err(rejection)?;
        if edited.text == next {
            return Err("the fleet's spec is now identical to the canary's".to_owned());
        }
        let patch = block_in_place(|| SpecPatch::between(next, &edited.text));
        if patch.size() > SpecPatch::MAX_BYTES {
            return Err("the canary's spec would differ too much from the fleet's spec".to_owned());
        }

        let validated =
            self.validator
                .validate(&edited.text, SpecOrigin::Stored, Stopwatch::default());
        let mut files = validated.await.map_err(rejection)?.files;
        let previous_candidate = self
            .validator
            .files
            .resolve(candidate_text, HashMap::new())
            .map_err(rejection)?;
        for (digest, file) in previous_candidate.attachments.iter() {
            files.insert(digest, Arc::clone(file));
        }
        Ok((edited.text, files))
    }
}
