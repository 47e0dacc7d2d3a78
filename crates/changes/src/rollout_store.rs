//! Updates the rollout record and the watches, which are fields of the overrides. This module never writes the spec.
//!
//! A candidate is stored as a patch against one spec text, its *base*. When another spec replaces the base, the
//! candidate becomes inactive, but may remain stored. Restoring the base would then make the canaries run the candidate
//! again. This module prevents that, and calls it *reviving* the candidate.
//!
//! The *last wave* follows the promotion: the candidate has become the spec, but the leader still analyses the traffic.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::call::WriteIntent;
use hafleet_api::{Failure, WriteResponse as _, v1};
use hafleet_cluster::{AbsentNode, WriteError, WriteReceipt, WriteRequest};
use hafleet_model::overrides::Provenance;
use hafleet_model::report::DataPlaneHealth;
use hafleet_model::rollout::{
    Conclusion, Promotion, RollbackRecord, Rollout, RolloutPlan, Verdict,
};
use hafleet_model::spec::Diagnostic;
use hafleet_model::watch::{ChangeOutcome, OutcomeKind, Watch, Watches};
use hafleet_model::{
    Attachments, Digest, Document, DocumentKind, NodeId, Overrides, Revision, RevisionId,
};
use hafleet_state::{Author, Fleet, OverridesUpdate, WriteResult, now_ms, write_failure};

/// The end of the last wave. All variants except `Completed` record a rollback, which older CLIs report as a failure.
#[derive(Debug, Clone)]
pub(crate) enum RolloutEnding {
    /// The promoted spec remains in place. The values are the verdict of the last wave, and its stalled nodes.
    Completed(Conclusion, Vec<NodeId>),
    /// The analysis found a regression, or another spec replaced the promoted one.
    Unsuccessful(ChangeOutcome),
    /// A user aborted the rollout.
    Aborted(ChangeOutcome),
}

impl RolloutEnding {
    /// Returns the ending for a last wave that a rollout by `author` has interrupted. This does not count as a rollback.
    pub(crate) fn interrupted_by(author: &str) -> Self {
        let reason = format!("a change by {author} ended the analysis of the last wave");
        Self::Completed(Conclusion::inconclusive(reason), Vec::new())
    }

    pub(crate) fn replaced_by(author: &str) -> Self {
        let reason = format!("{author} replaced it during the last wave");
        Self::Unsuccessful(ChangeOutcome::new(OutcomeKind::Superseded, reason))
    }
}

impl From<ChangeOutcome> for RolloutEnding {
    fn from(outcome: ChangeOutcome) -> Self {
        let conclusion = match outcome.kind {
            OutcomeKind::Passed => Conclusion::passed(outcome.reason),
            OutcomeKind::Inconclusive => Conclusion::inconclusive(outcome.reason),
            _ => return Self::Unsuccessful(outcome),
        };
        Self::Completed(conclusion, outcome.stalled_nodes)
    }
}

#[derive(Clone)]
pub(crate) struct RolloutStore {
    pub(crate) fleet: Fleet,
}

impl RolloutStore {
    /// Applies `change` to the overrides if the stored rollout satisfies `is_expected`. Otherwise succeeds without
    /// writing. `files` become the attachments of the new revision.
    pub(crate) async fn update_overrides(
        &self,
        is_expected: impl Fn(&Rollout) -> bool,
        author: &str,
        comment: &str,
        files: &Attachments,
        change: impl Fn(&mut Overrides),
    ) -> Result<Option<WriteReceipt>, Failure> {
        let rewrite = |stored: &Overrides| -> Result<Option<OverridesUpdate>, Failure> {
            if !stored.rollout.as_deref().is_some_and(&is_expected) {
                return Ok(None);
            }
            let mut overrides = stored.clone();
            change(&mut overrides);
            Ok(Some(OverridesUpdate {
                overrides,
                comment: comment.to_owned(),
                files: files.clone(),
            }))
        };
        let overrides = &self.fleet.overrides;
        overrides.rewrite(Author::named(author), rewrite).await
    }

    /// Applies `change` to the stored rollout and renews its deadline. Fails if `verify` rejects the stored rollout.
    pub(crate) async fn update_rollout(
        &self,
        author: &str,
        comment: &str,
        verify: impl Fn(&Rollout) -> Result<(), Failure>,
        change: impl Fn(&mut Rollout),
    ) -> Result<WriteReceipt, Failure> {
        let rewrite = |stored: &Overrides| -> Result<Option<OverridesUpdate>, Failure> {
            let rollout = stored.rollout.as_deref().ok_or(Failure::NoRollout)?;
            verify(rollout)?;
            let mut rollout = rollout.clone();
            change(&mut rollout);
            rollout.renew(now_ms());
            Ok(Some(OverridesUpdate {
                overrides: Overrides {
                    rollout: Some(Arc::new(rollout)),
                    ..stored.clone()
                },
                comment: comment.to_owned(),
                files: self.candidate_files(),
            }))
        };
        let written = self.fleet.overrides.rewrite(Author::named(author), rewrite);
        written.await?.ok_or(Failure::NoRollout)
    }

    /// Returns the attachments of the overrides, which are the files that the stored candidate needs.
    fn candidate_files(&self) -> Attachments {
        let document = self.fleet.overrides.document();
        document
            .map(|document| document.attachments().clone())
            .unwrap_or_default()
    }

    /// Aborts `rollout`, and returns a warning for `author`. Called when `author` applies the committed spec again.
    pub(crate) async fn abort_for_current_spec(
        &self,
        rollout: &Rollout,
        author: &str,
    ) -> Result<Diagnostic, Failure> {
        let reason = format!("{author} applied the fleet's spec again");
        let is_expected = |stored: &Rollout| stored.has_same_candidate(rollout);
        let roll_back = |overrides: &mut Overrides| overrides.roll_back(reason.clone(), now_ms());
        let written = self
            .update_overrides(
                is_expected,
                author,
                &reason,
                &Attachments::default(),
                roll_back,
            )
            .await?;
        if let Some(written) = written {
            v1::WriteOverrideResponse::from(WriteResult::from(written)).require_commit()?;
        }
        Ok(Diagnostic::new("", canary_ended_message(rollout)))
    }

    /// Fetches the newest spec and overrides from a quorum, unless the write is forced. A leader that returns from a
    /// partition may have missed a whole rollout.
    pub(crate) async fn require_newest(&self, author: Author<'_>) -> Result<(), Failure> {
        if author.force {
            return Ok(());
        }
        let kinds = [DocumentKind::Spec, DocumentKind::Overrides];
        let result = self.fleet.cluster.require_newest(&kinds).await;
        result.map_err(write_failure)
    }

    /// Ensures that writing `spec` cannot revive a candidate on any node. Returns a warning if `spec` ends a rollout.
    ///
    /// - If `spec` is the base of the stored candidate, rolls that candidate back.
    /// - Otherwise replicates this node's overrides to a quorum, unless the write is forced. Another node may have
    ///   missed the end of a rollout, and may still store its candidate.
    pub(crate) async fn prepare_spec_write(
        &self,
        spec: &str,
        write_author: Author<'_>,
    ) -> Result<Option<Diagnostic>, Failure> {
        self.require_newest(write_author).await?;
        let current = self.fleet.specs.document();
        if current
            .as_ref()
            .is_some_and(|current| current.body() == spec)
        {
            return Ok(None);
        }
        let current_digest = current.map(|document| document.revision_id().digest);
        let stored = self.fleet.overrides.newest().value;
        let new_digest = Digest::of(spec.as_bytes());
        let would_revive = stored.rollout_for(new_digest).is_some();
        if would_revive {
            self.roll_back_inactive_candidate(write_author).await?;
            return Ok(None);
        }
        self.ensure_quorum_has_overrides(write_author).await?;
        // Writing `spec` ends any active rollout. Warn about that, unless `spec` is the candidate of that rollout.
        let active = self.fleet.overrides.unexpired();
        Ok(current_digest.and_then(|current_digest| {
            let rollout = active.rollout_for(current_digest)?;
            let is_candidate = rollout.patch_for(current_digest)?.result == new_digest;
            (!is_candidate).then(|| Diagnostic::new("", canary_ended_message(rollout)))
        }))
    }

    /// Replicates the current overrides to a quorum, so that a node that missed the end of a rollout cannot revive the
    /// candidate. A forced write skips this step.
    pub(crate) async fn ensure_quorum_has_overrides(
        &self,
        author: Author<'_>,
    ) -> Result<(), Failure> {
        if author.force {
            return Ok(());
        }
        // The lock keeps concurrent updates from replacing the overrides while they are being replicated.
        let _lock = self.fleet.overrides.lock().await;
        if let Some(overrides) = self.fleet.overrides.document() {
            let replication = self
                .fleet
                .cluster
                .ensure_committed(&overrides, author.name, Duration::ZERO)
                .await
                .replication;
            self.require_commit(replication.is_committed, &replication.nodes)?;
        }
        Ok(())
    }

    /// Rolls back the stored candidate because its base is about to be written again. Unless the write is forced, a
    /// quorum must store the rollback.
    async fn roll_back_inactive_candidate(&self, write_author: Author<'_>) -> Result<(), Failure> {
        let (author, force) = (write_author.name, write_author.force);
        let rewrite = |stored: &Overrides| -> Result<Option<OverridesUpdate>, Failure> {
            let mut overrides = stored.clone();
            overrides.roll_back(format!("{author} wrote another spec"), now_ms());
            Ok(Some(OverridesUpdate::new(
                overrides,
                "roll back a rollout that was based on an earlier spec".to_owned(),
            )))
        };
        let written = self.fleet.overrides.rewrite(write_author, rewrite).await?;
        if let Some(written) = written
            && !force
        {
            self.require_commit(written.committed, &written.stored_by)?;
        }
        Ok(())
    }

    /// Requires that a quorum has stored the overrides that ended the most recent rollout (invariant I16). `stored_by`
    /// lists the nodes that have stored those overrides.
    fn require_commit(&self, is_committed: bool, stored_by: &[NodeId]) -> Result<(), Failure> {
        let view = self.fleet.view();
        // If this node is not the leader or has no quorum, the step that follows will fail anyway. Succeed here,
        // because that step reports a more precise error.
        if is_committed || !view.leadership.is_leader() || !view.has_quorum() {
            return Ok(());
        }
        let live = view.live().map(|member| &member.report.id);
        let mut missing = view.absent(now_ms());
        missing.extend(
            live.filter(|id| !stored_by.contains(id))
                .map(|id| AbsentNode {
                    name: id.to_string(),
                    reason: "it did not store the overrides".to_owned(),
                    last_seen_ago: None,
                }),
        );
        Err(write_failure(WriteError::NoQuorum {
            live: stored_by.len(),
            known: view.known_count(),
            missing,
        }))
    }

    /// Stores the watch that `intent` requests for the spec in `request`. Returns the revision that the spec must then
    /// replace, or `None` if the change cannot be watched.
    pub(crate) async fn start_watch(
        &self,
        request: &WriteRequest,
        intent: &WriteIntent,
    ) -> Result<Option<RevisionId>, Failure> {
        let (Some(options), Some(current)) = (&intent.watch, self.fleet.specs.document()) else {
            return Ok(None);
        };
        // A revert needs a quorum.
        if intent.force {
            return Ok(None);
        }
        let parent = current.revision();
        if !request.expect.accepts(Some(current.revision_id())) {
            return Err(write_failure(WriteError::PreconditionFailed {
                kind: request.kind,
                expected: request.expect,
                found: Some(parent),
            }));
        }
        let view = self.fleet.view();
        let reports = view.live().map(|member| &member.report);
        let serving = reports.filter(|report| report.data_plane.health == DataPlaneHealth::Up);
        let degraded = serving.flat_map(|report| &report.degraded_backends.worst);
        // An outage excuses a watched change only if it predates all watched changes.
        let overrides = self.fleet.overrides.newest().value;
        let down = degraded.filter(|entry| {
            let mut earlier = overrides.watches.active.iter();
            entry.is_down && earlier.all(|watch| watch.down_before.contains(&entry.backend))
        });
        let since_ms = now_ms();
        let timeout_ms = i64::try_from(options.timeout.as_millis()).unwrap_or(i64::MAX);
        let watch = Watch {
            parent,
            digest: Digest::of(request.body.as_bytes()),
            reverts: options.reverts,
            accept: options.accept.clone(),
            down_before: down.map(|entry| entry.backend.clone()).collect(),
            provenance: Provenance {
                author: intent.author.clone(),
                comment: String::new(),
                since_ms,
                until_ms: Some(since_ms.saturating_add(timeout_ms)),
            },
        };
        let comment = format!("watch the change after spec {parent}");
        let start = |watches: &mut Watches| watches.start(watch.clone());
        self.update_watches(&intent.author, &comment, start).await?;
        Ok(Some(current.revision_id()))
    }

    /// Applies `change` to the watches. Writes nothing if they stay the same.
    pub(crate) async fn update_watches(
        &self,
        author: &str,
        comment: &str,
        change: impl Fn(&mut Watches),
    ) -> Result<(), Failure> {
        let rewrite = |stored: &Overrides| -> Result<Option<OverridesUpdate>, Failure> {
            let mut overrides = stored.clone();
            change(&mut overrides.watches);
            let has_changed = overrides.watches != stored.watches;
            Ok(has_changed.then(|| OverridesUpdate::new(overrides, comment.to_owned())))
        };
        let written = self.fleet.overrides.rewrite(Author::named(author), rewrite);
        written.await.map(drop)
    }

    /// Records that the candidate of `rollout` has become the spec, unless the overrides already show that.
    /// `conclusion` is the verdict of the wave that led to the promotion.
    pub(crate) async fn record_promotion(
        &self,
        rollout: &Rollout,
        conclusion: Option<&Conclusion>,
        author: &str,
    ) -> Result<(), Failure> {
        let is_unrecorded =
            |stored: &Rollout| stored.has_same_candidate(rollout) && stored.promoted().is_none();
        let change = |overrides: &mut Overrides| {
            let Some(stored) = overrides.rollout.as_mut().map(Arc::make_mut) else {
                return;
            };
            if let Some(plan) = &mut stored.plan {
                plan.promoted = rollout.promoted();
                plan.paused = None;
                plan.conclusion = conclusion.cloned();
            }
            stored.renew(now_ms());
        };
        let (comment, files) = ("the last wave of a rollout", Attachments::default());
        self.update_overrides(is_unrecorded, author, comment, &files, change)
            .await
            .map(drop)
    }

    /// Records how the promoted `rollout` ended. CLI commands that wait for the rollout read this record.
    pub(crate) async fn record_ending(
        &self,
        rollout: &Rollout,
        author: &str,
        ending: &RolloutEnding,
    ) -> Result<Option<WriteReceipt>, Failure> {
        let revision = rollout.promoted().ok_or(Failure::NoRollout)?;
        let promoted = self.fleet.revision(Some(revision)).ok();
        let rewrite = |stored: &Overrides| -> Result<Option<OverridesUpdate>, Failure> {
            // The controller can notice an abort before it is recorded. Only the user's record may replace another.
            let is_aborted = matches!(ending, RolloutEnding::Aborted(_));
            if stored.watches.outcome_of(revision).is_some()
                && stored.rollout.is_none()
                && !is_aborted
            {
                return Ok(None);
            }
            let mut overrides = stored.clone();
            if (stored.rollout.as_ref()).is_some_and(|stored| stored.has_same_candidate(rollout)) {
                overrides.drop_rollout();
            }
            let at_ms = now_ms();
            let (outcome, comment) = match ending {
                RolloutEnding::Completed(last_wave, stalled_nodes) => {
                    let conclusion = self.overall_conclusion(rollout, last_wave);
                    overrides.promotion = Some(Promotion {
                        spec: rollout.submitted_digest,
                        revision,
                        at_ms,
                        conclusion: conclusion.clone(),
                    });
                    let outcome = ChangeOutcome {
                        stalled_nodes: stalled_nodes.clone(),
                        ..ChangeOutcome::from(conclusion)
                    };
                    (outcome, format!("the rollout of {revision} is complete"))
                }
                RolloutEnding::Unsuccessful(outcome) | RolloutEnding::Aborted(outcome) => {
                    let reason = match &outcome.revert_error {
                        Some(error) => {
                            format!("{}; the spec stays, because {error}", outcome.reason)
                        }
                        None => outcome.reason.clone(),
                    };
                    overrides.rollback = Some(RollbackRecord {
                        spec: rollout.submitted_digest,
                        nodes: rollout.nodes.clone(),
                        at_ms,
                        reason: reason.clone(),
                        is_regression: outcome.kind == OutcomeKind::Reverted && !is_aborted,
                        is_aborted,
                        provenance: rollout.provenance.clone(),
                    });
                    (outcome.clone(), reason)
                }
            };
            if let Some(promoted) = &promoted {
                overrides.watches.finish(promoted.header(), outcome, at_ms);
            }
            // If another rollout has started in the meantime, keep the attachments that its candidate needs.
            let files = match overrides.rollout.is_some() {
                true => self.candidate_files(),
                false => Attachments::default(),
            };
            Ok(Some(OverridesUpdate {
                overrides,
                comment,
                files,
            }))
        };
        self.fleet
            .overrides
            .rewrite(Author::named(author), rewrite)
            .await
    }

    /// Records that a write by `author` has ended the last wave of `rollout`. A failure to record this is only logged.
    pub(crate) async fn interrupt_last_wave(
        &self,
        rollout: &Rollout,
        author: &str,
        ending: &RolloutEnding,
    ) {
        if let Err(failure) = self.record_ending(rollout, author, ending).await {
            tracing::warn!(%failure, "failed to record the end of a rollout");
        }
    }

    /// Starts a last wave for the spec `revision_id`, which was committed without a canary. The leader then analyses
    /// the traffic according to `plan`.
    pub(crate) async fn start_last_wave(
        &self,
        plan: RolloutPlan,
        revision_id: RevisionId,
        intent: WriteIntent,
    ) -> Result<(), Failure> {
        let mut rollout = Rollout {
            patches: Vec::new(),
            submitted_digest: revision_id.digest,
            nodes: BTreeSet::new(),
            plan: Some(RolloutPlan {
                promoted: Some(revision_id.revision),
                ..plan
            }),
            provenance: Provenance {
                author: intent.author,
                comment: intent.comment,
                since_ms: now_ms(),
                until_ms: None,
            },
        };
        rollout.renew(now_ms());
        let rollout = Arc::new(rollout);
        let rewrite = |stored: &Overrides| -> Result<Option<OverridesUpdate>, Failure> {
            let mut overrides = stored.clone();
            let author = &rollout.provenance.author;
            overrides.roll_back(format!("{author} applied another spec"), now_ms());
            overrides.rollout = Some(Arc::clone(&rollout));
            Ok(Some(OverridesUpdate::new(
                overrides,
                "analysing a change without a canary".to_owned(),
            )))
        };
        let author = &rollout.provenance.author;
        let written = self.fleet.overrides.rewrite(Author::named(author), rewrite);
        written.await.map(drop)
    }

    /// Returns the verdict of a whole rollout.
    ///
    /// This is normally the verdict of the last wave. If the last wave is inconclusive, for example because its nodes
    /// are idle, the preceding wave's verdict (`plan.conclusion`) is used instead.
    ///
    /// However, the verdict stays inconclusive if a node has raised an *alarm*, which reports a suspected regression.
    /// Alarms about the frontends and backends in `plan.accept` do not count.
    fn overall_conclusion(&self, rollout: &Rollout, last_wave: &Conclusion) -> Conclusion {
        if last_wave.verdict == Verdict::Passed {
            return last_wave.clone();
        }
        let Some(plan) = &rollout.plan else {
            return last_wave.clone();
        };
        let view = self.fleet.view();
        let reports = view
            .live()
            .filter_map(|member| member.report.analysis_for(plan.promoted?));
        let reports = reports.filter(|report| {
            plan.promoted
                .is_some_and(|revision| report.covers(revision))
        });
        let mut alarms = reports.flat_map(|report| &report.alarms);
        let has_alarm =
            alarms.any(|alarm| !alarm.names.iter().any(|name| plan.accept.contains(name)));
        match &plan.conclusion {
            Some(preceding_wave) if !has_alarm => preceding_wave.clone(),
            _ => last_wave.clone(),
        }
    }
}

pub(crate) fn expect_spec(expected: Revision, newest: &Document) -> Result<(), Failure> {
    let current = newest.revision();
    match current == expected {
        true => Ok(()),
        false => Err(Failure::Conflict {
            expected,
            current: Some(current),
        }),
    }
}

pub(crate) fn canary_ended_message(rollout: &Rollout) -> String {
    let author = &rollout.provenance.author;
    // A rollout has no canaries while it waits for its discovery sources, or while it is suspended before a retry.
    match node_names(&rollout.nodes).as_str() {
        "" => format!("this ends the canary of {author}"),
        names => format!("this ends the canary of {author} on {names}"),
    }
}

pub(crate) fn node_names(nodes: &BTreeSet<NodeId>) -> String {
    let names = nodes.iter().map(ToString::to_string);
    names.collect::<Vec<_>>().join(", ")
}
