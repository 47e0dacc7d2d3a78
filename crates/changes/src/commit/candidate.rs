//! Edits of the fleet's spec while some nodes try another one, which gets them too.

use std::collections::HashMap;
use std::sync::Arc;

use hafleet_api::call::Intent;
use hafleet_api::{Failure, v1};
use hafleet_dataplane::SpecOrigin;
use hafleet_kit::{Stopwatch, occupy};
use hafleet_model::rollout::{Change, Rollout};
use hafleet_model::spec::Finding;
use hafleet_model::{Document, Overrides, Texts, with_causes};
use hafleet_state::now_ms;

use super::SpecWriter;
use crate::edit::describe_edits;
use crate::files::ResolvedSpec;
use crate::rollout_store::ended;

/// What edits of the fleet's spec mean for a trial.
pub(crate) enum CandidateEffect {
    /// There is none that they could reach.
    None,
    /// It goes on with them.
    GoesOn,
    /// It ends once they are written, since what is tried cannot have them.
    Ends(CanaryEnding),
}

/// The end of a trial, and why.
pub(crate) struct CanaryEnding {
    rollout: Arc<Rollout>,
    reason: String,
}

impl SpecWriter {
    /// Before `current`, the fleet's spec, becomes `next` by `edits`: makes them in what nodes try beside it, too. The overrides have
    /// both candidates then, so that these nodes go from one to the other when they store `next`.
    pub(crate) async fn edit_candidate(
        &self,
        current: &Document,
        next: &str,
        edits: &Arc<[v1::SpecEdit]>,
        intent: &Intent,
    ) -> Result<CandidateEffect, Failure> {
        let rollout = self.fleet.rollout();
        // What is forced takes every trial back.
        let rollout = rollout.filter(|_| !intent.force);
        let Some((rollout, text)) = rollout else {
            return Ok(CandidateEffect::None);
        };
        let edited = self.validator.files.edit(&text, edits).await?;
        let (edited, files) = match self.validate_candidate(&text, edited, next, edits).await {
            Ok(edited) => edited,
            Err(reason) => return Ok(CandidateEffect::Ends(CanaryEnding { rollout, reason })),
        };
        if edited == text && next == current.body() {
            return Ok(CandidateEffect::GoesOn);
        }
        let edited = occupy(|| rollout.edited((current.body(), next), &edited));
        let rewrite = |overrides: &mut Overrides| {
            if let Some(tried) = &mut overrides.rollout {
                Arc::make_mut(tried).changes.clone_from(&edited.changes);
            }
        };
        let comment = format!("{} in the canary's spec", intent.comment);
        let is_it = |stored: &Rollout| stored.is_of(&rollout);
        self.store
            .change_overrides(is_it, &intent.author, &comment, &files, rewrite)
            .await?;
        Ok(CandidateEffect::GoesOn)
    }

    /// Ends a trial whose candidate cannot have what the fleet's spec has now; what the caller is to know of it.
    pub(crate) async fn end_canary(&self, ending: CanaryEnding, author: &str) -> Finding {
        let CanaryEnding { rollout, reason } = ending;
        let take_back = |overrides: &mut Overrides| overrides.take_back(reason.clone(), now_ms());
        let files = Texts::default();
        let is_it = |stored: &Rollout| stored.is_of(&rollout);
        let taken_back = self
            .store
            .change_overrides(is_it, author, &reason, &files, take_back);
        if let Err(failure) = taken_back.await {
            // Beside this spec it does not hold anyway.
            tracing::warn!(%failure, "failed to remove an ended canary from the overrides; it will expire");
        }
        Finding::new("", format!("{}: {reason}", ended(&rollout)))
    }

    /// Validates what `edits` made of the candidate `text`, beside the spec `next`. Returns its text and the files of both candidates.
    ///
    /// # Errors
    /// Why it cannot have them.
    async fn validate_candidate(
        &self,
        text: &str,
        edited: Result<ResolvedSpec, Failure>,
        next: &str,
        edits: &[v1::SpecEdit],
    ) -> Result<(String, Texts), String> {
        let refused = |failure: Failure| {
            let words = describe_edits(edits);
            format!("cannot {words} in the canary's spec: {}", with_causes(&failure))
        };
        let edited = edited.map_err(refused)?;
        if edited.text == next {
            return Err("the fleet's spec is now identical to the canary's".to_owned());
        }
        let change = occupy(|| Change::between(next, &edited.text));
        if change.size() > Change::MAX_BYTES {
            return Err("the canary's spec would differ too much from the fleet's spec".to_owned());
        }
        let validated =
            self.validator
                .validate(&edited.text, SpecOrigin::Stored, Stopwatch::default());
        let mut files = validated.await.map_err(refused)?.files;
        let before = self
            .validator
            .files
            .resolve(text, HashMap::new())
            .map_err(refused)?;
        for (digest, file) in before.texts.iter() {
            files.insert(digest, Arc::clone(file));
        }
        Ok((edited.text, files))
    }
}
