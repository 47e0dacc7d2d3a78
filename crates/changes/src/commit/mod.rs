//! [`SpecWriter`], the only code that writes the spec.
//!
//! A commit also updates the current rollout, which is stored in the overrides. The rollout's *candidate* is the spec
//! that the canary nodes run. The rollout's *last wave* starts when the candidate becomes the fleet's spec. During that
//! wave, the rollout can still be rolled back.
//!
//! A *feed* is a file in the spec's `files` section that a job replaces regularly, such as a deny list. Each
//! replacement is a *feed update*.

mod address_lists;
mod admission;
mod candidate;
pub(crate) mod edits;
pub(crate) mod endpoints;
pub(crate) mod parts;
pub(crate) mod revert;
pub(crate) mod rollback;

use std::sync::Arc;

use hafleet_api::call::WriteIntent;
use hafleet_api::v1::trace_part::Work;
use hafleet_api::{Failure, v1};
use hafleet_cluster::{Expect, WriteError, WriteRequest};
use hafleet_dataplane::SpecOrigin;
use hafleet_kit::{Stopwatch, block_in_place};
use hafleet_model::feed::RevisionLabel;
use hafleet_model::rollout::Rollout;
use hafleet_model::spec::{Diagnostic, PartSelection};
use hafleet_model::{Attachments, Document, DocumentKind, Header, Overrides, Revision, feed};
use hafleet_state::{Author, Fleet, OverridesUpdate, Traces, WriteResult, now_ms};
use hafleet_state::{store_failure, write_failure};
use parking_lot::Mutex;

use crate::rollout_store::{RolloutEnding, RolloutStore, expect_spec, node_names};
use crate::validate::{ValidatedSpec, Validator};
use candidate::CandidateEffect;
use edits::{PendingEdit, feed_file};
use endpoints::{read_new_sources, retain_static_servers};
use revert::Change;

/// Commits specs on the leader, and keeps the overrides and the endpoints consistent with them.
pub(crate) struct SpecWriter {
    fleet: Fleet,
    validator: Validator,
    store: RolloutStore,
    traces: Traces,
    /// Serialises edits, canary starts, promotions and rollbacks. This ensures that no candidate misses an edit
    /// (invariant I19), and that no rollback misses a feed update.
    pub(crate) edit_lock: tokio::sync::Mutex<()>,
    /// Edits that are waiting for `edit_lock`. The holder of the lock may commit them together with its own edits.
    pending_edits: Mutex<Vec<PendingEdit>>,
    /// Held by each part change. An admin's apply or rollback holds this lock too, so that the parts do not change
    /// between validation and commit. Acquire this lock before `edit_lock`.
    parts_lock: tokio::sync::Mutex<()>,
    /// Part changes queue on this lock before they acquire `parts_lock`. An admin's write skips this queue, so it waits
    /// for at most one part change.
    team_queue: tokio::sync::Mutex<()>,
    /// Keeps other commits from replacing the spec between the preparation of the overrides and the spec write. Acquire
    /// this lock last.
    write_lock: tokio::sync::Mutex<()>,
}

/// The relation of a committed spec to the previous spec.
#[derive(Clone, Copy)]
pub(crate) enum CommitCause<'a> {
    Replace,
    /// The spec results from these edits, which must also be applied to any candidate.
    Edits(&'a Arc<[v1::SpecEdit]>),
    /// The spec differs only in these parts. The change must also be applied to any candidate.
    Parts(&'a PartSelection),
    /// The spec undoes this failed change, which must also be undone in any candidate.
    Revert(&'a Change),
}

/// Returns the headers of the spec's revisions, newest first.
pub(crate) fn spec_headers(fleet: &Fleet) -> Result<Vec<Header>, Failure> {
    let history = block_in_place(|| fleet.cluster.history(DocumentKind::Spec));
    history.map_err(|error| store_failure(&error))
}

impl SpecWriter {
    pub(crate) fn new(validator: Validator, store: RolloutStore, traces: Traces) -> Self {
        Self {
            fleet: validator.fleet.clone(),
            validator,
            store,
            traces,
            edit_lock: tokio::sync::Mutex::default(),
            pending_edits: Mutex::default(),
            parts_lock: tokio::sync::Mutex::default(),
            team_queue: tokio::sync::Mutex::default(),
            write_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Validates `text` for a commit with `intent`. Fails unless this node is the leader.
    pub(crate) async fn validate<'a>(
        &self,
        text: &'a str,
        origin: SpecOrigin,
        intent: &WriteIntent,
    ) -> Result<ValidatedSpec<'a>, Failure> {
        self.fleet.require_leader()?;
        let mut stopwatch = Stopwatch::default();
        if !intent.preparation_time.is_zero() {
            stopwatch.record("prepare the call", intent.preparation_time);
        }
        self.validator.validate(text, origin, stopwatch).await
    }

    /// Makes `spec` the fleet's newest spec. The writes numbered below must stay in this order, because the leader may
    /// fail between any two of them (see [`crate::Changes::apply`]).
    pub(crate) async fn commit(
        &self,
        mut spec: ValidatedSpec<'_>,
        cause: CommitCause<'_>,
        expect: Expect,
        intent: WriteIntent,
    ) -> Result<WriteResult, Failure> {
        let text = spec.text();
        let author = intent.author.as_str();
        let current = self.fleet.specs.document();
        let last_wave_rollout = self.fleet.promoted_rollout();
        let cause = match cause {
            CommitCause::Edits(edits) if edits.is_empty() => CommitCause::Replace,
            cause => cause,
        };

        // 1. If a rollout has a candidate, apply the same edits or part change to it, and store it in the overrides.
        let candidate_effect = match (&current, cause) {
            (Some(current), CommitCause::Edits(edits)) => {
                self.edit_candidate(current, text, edits, &intent).await?
            }
            (Some(current), CommitCause::Parts(parts)) => {
                self.change_candidate_parts(current, text, parts, &intent)
                    .await?
            }
            (Some(current), CommitCause::Revert(change)) => {
                self.revert_in_candidate(current, text, change, &intent)
                    .await?
            }
            _ => CandidateEffect::None,
        };
        // Until a promotion is recorded, only the newest spec identifies it. Record it before that spec is replaced.
        if let Some(rollout) = last_wave_rollout.as_ref().filter(|_| !intent.force) {
            self.store.record_promotion(rollout, None, author).await?;
        }

        // The stored comment marks the revision as a part change or a feed update, which rollbacks treat specially.
        let label = match cause {
            CommitCause::Parts(parts) => Some(RevisionLabel::Part(parts.clone())),
            CommitCause::Edits(edits) => feed_file(edits).map(RevisionLabel::Feed),
            CommitCause::Revert(change) => change.label(),
            CommitCause::Replace => None,
        };
        // The commit is a no-op if the text is identical and the precondition `expect` holds. If `expect` does not
        // hold, the commit must reach step 3, which reports the conflict.
        let is_unchanged = |current: &Arc<Document>| {
            current.body() == text && expect.accepts(Some(current.revision_id()))
        };
        let sign_in_changes = self
            .validator
            .files
            .sign_in_changes(current.as_deref(), text);
        // Feeds are large, and drop entries all the time.
        let exposures = match label {
            Some(RevisionLabel::Feed(_)) => Vec::new(),
            _ => self.validator.files.exposures(current.as_deref(), text),
        };
        let new_backends = self.validator.files.new_backends(current.as_deref(), text);

        // Edits, part changes and comments leave a last wave running. Only a different spec ends it.
        let replaced_rollout = last_wave_rollout
            .filter(|_| matches!(cause, CommitCause::Replace) && self.changes_meaning(text));

        // If the text is unchanged, skip steps 2 to 4a, and only confirm that the current revision is replicated.
        let mut written = if let Some(current) = current.filter(is_unchanged) {
            // An earlier attempt may have ended a canary on this node only.
            self.store
                .ensure_quorum_has_overrides(Author::from_intent(&intent))
                .await?;
            WriteResult::confirm_existing(&self.fleet.cluster, &current, author).await
        } else {
            spec.stopwatch.start("store it on a majority");
            self.store
                .require_newest(Author::from_intent(&intent))
                .await?;
            // 2. Prepare the endpoints: copy the static servers that discovery replaces, and read the new sources.
            retain_static_servers(&self.fleet, text, author).await;
            // An edit, such as the registration of an instance, moves no requests to a new source, so it need not wait.
            let _reading = match cause {
                CommitCause::Edits(_) => None,
                _ => read_new_sources(&self.fleet, text, &mut spec.warnings).await,
            };
            // 3. Write the spec.
            let request = WriteRequest {
                kind: DocumentKind::Spec,
                body: text.into(),
                expect,
                author: author.to_owned(),
                comment: feed::stored_comment(&intent.comment, label),
                force: intent.force,
                attachments: spec.files,
            };
            let written = self
                .write_spec(request, &candidate_effect, &intent, &mut spec.warnings)
                .await
                .map_err(|failure| match candidate_effect {
                    CandidateEffect::Continues => failure.after_candidate_edit(),
                    CandidateEffect::None | CandidateEffect::Ends(_) => failure,
                })?;
            // 4a. If step 1 could not apply the change to the candidate, the rollout ends. Record that.
            if let CandidateEffect::Ends(ending) = candidate_effect {
                spec.warnings.push(self.end_canary(ending, author).await);
            }
            self.traces
                .record(&written.header, Work::Write, &spec.stopwatch.take(), None);
            written
        };

        // 4b. If the new spec has ended a last wave, record that.
        if let Some(rollout) = replaced_rollout {
            let ending = RolloutEnding::replaced_by(author);
            self.store
                .interrupt_last_wave(&rollout, author, &ending)
                .await;
        }
        written.sign_in_changes = sign_in_changes;
        written.exposures = exposures;
        written.new_backends = new_backends;
        Ok(written.with_warnings(spec.warnings))
    }

    /// Returns whether `text` differs from the current spec in more than comments and layout.
    fn changes_meaning(&self, text: &str) -> bool {
        let specs = &self.fleet.specs;
        match (specs.newest(), specs.read_text(text)) {
            (Some(current), Ok(next)) => current.spec != next.spec,
            _ => true,
        }
    }

    /// Prepares the overrides for the spec, and writes it.
    async fn write_spec(
        &self,
        mut request: WriteRequest,
        candidate_effect: &CandidateEffect,
        intent: &WriteIntent,
        warnings: &mut Vec<Diagnostic>,
    ) -> Result<WriteResult, Failure> {
        let _lock = self.write_lock.lock().await;
        // The preparation is valid only for the current spec, which another leader could replace meanwhile.
        let is_pinned = request.expect == Expect::Any && !intent.force;
        if is_pinned {
            request.expect = Expect::unchanged(self.fleet.specs.document().as_deref());
        }
        // A candidate is a patch against one spec text, and is active whenever the spec has that text. Roll back any
        // old candidate that this write would reactivate.
        if let CandidateEffect::None = candidate_effect {
            let author = Author::from_intent(intent);
            warnings.extend(self.store.prepare_spec_write(&request.body, author).await?);
        }
        // A caller that has set no precondition expects no conflict. `Superseded` makes it retry.
        let as_requested = |failure: Failure| match is_pinned && failure.is_conflict() {
            true => write_failure(WriteError::Superseded),
            false => failure,
        };
        // Store any watch first, so that the change is never in effect without it.
        let watch = self.store.start_watch(&request, intent);
        let watched_parent = watch.await.map_err(as_requested)?;
        request.expect = watched_parent.map_or(request.expect, Expect::Exactly);
        let written = self.fleet.cluster.write(request).await;
        let mut written = WriteResult::from(written.map_err(write_failure).map_err(as_requested)?);
        written.is_watched = watched_parent.is_some();
        Ok(written)
    }

    /// Commits `text`, a spec that nodes have already run. Validation skips the routing tests and the port checks.
    pub(crate) async fn commit_stored(
        &self,
        text: &str,
        cause: CommitCause<'_>,
        expect: Expect,
        intent: WriteIntent,
    ) -> Result<WriteResult, Failure> {
        let spec = self.validate(text, SpecOrigin::Stored, &intent).await?;
        self.commit(spec, cause, expect, intent).await
    }

    /// Commits the candidate of `rollout` as the fleet's spec, including all edits made during the rollout.
    pub(crate) async fn promote(
        &self,
        rollout: &Rollout,
        intent: WriteIntent,
    ) -> Result<WriteResult, Failure> {
        let _lock = self.edit_lock.lock().await;
        let base = self.fleet.specs.document().ok_or(Failure::NoSpec)?;
        // Read the candidate under the lock, because it may have been edited since the caller read `rollout`.
        let (_, text) = self
            .fleet
            .rollout()
            .filter(|(stored, _)| stored.has_same_candidate(rollout))
            .ok_or(Failure::NoRollout)?;
        let expect = Expect::Exactly(base.revision_id());
        self.commit_stored(&text, CommitCause::Replace, expect, intent)
            .await
    }

    /// Stores `rollout` and its candidate's `files` in the overrides, if the spec still has the revision `expected`.
    pub(crate) async fn store_candidate(
        &self,
        rollout: &Arc<Rollout>,
        files: &Attachments,
        expected: Revision,
    ) -> Result<WriteResult, Failure> {
        let author = &rollout.provenance.author;
        // Without the lock, a concurrent edit would not be applied to the candidate.
        let _lock = self.edit_lock.lock().await;
        let rewrite = |stored: &Overrides| -> Result<Option<OverridesUpdate>, Failure> {
            let newest = self.fleet.specs.document().ok_or(Failure::NoSpec)?;
            expect_spec(expected, &newest)?;
            let mut overrides = stored.clone();
            // Compare `submitted_digest`, the digest of the candidate as first submitted. Later edits do not change it.
            let has_other_candidate =
                |previous: &Arc<Rollout>| previous.submitted_digest != rollout.submitted_digest;
            if stored.rollout.as_ref().is_some_and(has_other_candidate) {
                overrides.roll_back(format!("{author} replaced it with another spec"), now_ms());
            }
            overrides.rollout = Some(Arc::clone(rollout));
            let comment = format!("start a canary on {}", node_names(&rollout.nodes));
            Ok(Some(OverridesUpdate {
                overrides,
                comment,
                files: files.clone(),
            }))
        };
        let overrides = &self.fleet.overrides;
        let written = overrides.rewrite(Author::named(author), rewrite).await?;
        written.map(WriteResult::from).ok_or(Failure::NoRollout)
    }
}
