//! The leader's loop that assesses watched changes, and reverts those that fail.
//!
//! Everything that the loop needs is in the overrides and the spec's history, so a new leader resumes every watch.

use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_cluster::View;
use hafleet_model::watch::{ChangeOutcome, OutcomeKind, Watch, Watches};
use hafleet_model::{Document, DocumentKind, Header, Revision, Term, with_causes};
use hafleet_state::{LeaderTask, Outcome, now_ms, wait_until};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{poll, schedule_retry};
use crate::commit::revert::Change;
use crate::commit::spec_headers;
use crate::rollout::Rollouts;
use crate::rollout::assessment::{Criteria, Depth};

pub struct WatchController {
    rollouts: Rollouts,
    spec: watch::Receiver<Option<Arc<Document>>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,
    /// The newest spec revision with which the unreverted changes have been compared.
    compared_with: Option<Revision>,
    next_poll: Option<Instant>,
}

impl WatchController {
    pub fn new(rollouts: Rollouts) -> Self {
        let cluster = &rollouts.fleet.cluster;
        Self {
            spec: cluster.document(DocumentKind::Spec),
            overrides: cluster.document(DocumentKind::Overrides),
            rollouts,
            compared_with: None,
            next_poll: None,
        }
    }

    fn author(&self) -> String {
        format!("{} (watch)", self.rollouts.fleet.node)
    }

    async fn poll_watches(&mut self) -> Result<(), Failure> {
        let overrides = self.rollouts.fleet.overrides.newest();
        let watches = &overrides.value.watches;
        let mut result = self.clear_overwritten_failures(watches).await;
        if watches.active.is_empty() {
            return result;
        }
        self.next_poll = Some(Instant::now() + poll::INTERVAL);
        let headers = spec_headers(&self.rollouts.fleet)?;
        // Start with the newest change, because it may depend on earlier ones. An error must not delay other watches.
        for (age, watch) in watches.active.iter().rev().enumerate() {
            let is_expired = !watch.provenance.is_active(overrides.clock.now_ms());
            let polled = match headers.iter().find(|header| watch.is_for(header)) {
                Some(header) => self.poll_watch(watch, header, is_expired, age == 0).await,
                // The write of the change has failed, or this leader has not received the change yet.
                None if is_expired => {
                    let remove = |watches: &mut Watches| {
                        watches.active.retain(|other| {
                            (other.parent, other.digest) != (watch.parent, watch.digest)
                        });
                    };
                    let comment = "the watched change was never written";
                    self.rollouts
                        .store
                        .update_watches(&self.author(), comment, remove)
                        .await
                }
                None => Ok(()),
            };
            result = result.and(polled);
        }
        result
    }

    /// Assesses the change with `header`, and records its outcome unless that is still pending.
    async fn poll_watch(
        &self,
        watch: &Watch,
        header: &Header,
        is_expired: bool,
        is_newest: bool,
    ) -> Result<(), Failure> {
        let (rollouts, revision, author) = (&self.rollouts, header.id.revision, self.author());
        // In a fleet with one load balancer, the change can be a last wave too. The end of that wave ends the watch.
        let last_wave = rollouts.fleet.promoted_rollout();
        if last_wave.is_some_and(|rollout| rollout.promoted() == Some(revision)) {
            return Ok(());
        }
        let criteria = Criteria {
            depth: Depth::Traffic,
            accept: &watch.accept,
            down_before: &watch.down_before,
        };
        let outcome = match rollouts.assess_change(revision, &criteria) {
            Ok(outcome) if is_expired && outcome.kind == OutcomeKind::Pending => {
                let reason = format!(
                    "--wait expired before the analysis ended: {}",
                    outcome.reason
                );
                ChangeOutcome {
                    kind: OutcomeKind::Inconclusive,
                    reason,
                    ..outcome
                }
            }
            Ok(outcome) if outcome.kind == OutcomeKind::Pending => return Ok(()),
            // The caller has stopped waiting, and may have accepted the change or moved on. Do not revert it now.
            Ok(outcome) if is_expired => outcome,
            // The revert of a later change would bring this change back.
            Ok(outcome) if outcome.kind == OutcomeKind::Superseded && !is_newest => return Ok(()),
            Ok(outcome) if outcome.kind == OutcomeKind::Failed && watch.reverts => {
                rollouts
                    .writer
                    .revert(revision, &author, &outcome.reason)
                    .await?
            }
            Ok(outcome) => outcome,
            Err(failure) if is_expired => {
                ChangeOutcome::new(OutcomeKind::Inconclusive, failure.to_string())
            }
            Err(failure) => return Err(failure),
        };
        let comment = format!("the watch of spec {revision} has ended");
        let finish = |watches: &mut Watches| watches.finish(header, outcome.clone(), now_ms());
        rollouts
            .store
            .update_watches(&author, &comment, finish)
            .await
    }

    /// Removes the record of each unreverted change that a later revision has overwritten, which clears its problem.
    async fn clear_overwritten_failures(&mut self, watches: &Watches) -> Result<(), Failure> {
        let fleet = &self.rollouts.fleet;
        let Some(newest) = fleet
            .specs
            .document()
            .filter(|newest| Some(newest.revision()) != self.compared_with)
        else {
            return Ok(());
        };
        for revision in watches.unreverted().map(|record| record.revision) {
            if Change::load(fleet, revision)
                .is_ok_and(|change| change.is_overwritten_by(&fleet.specs, &newest))
            {
                let comment = format!("the failed spec {revision} has been replaced");
                let remove = |watches: &mut Watches| {
                    watches.records.retain(|record| record.revision != revision);
                };
                self.rollouts
                    .store
                    .update_watches(&self.author(), &comment, remove)
                    .await?;
            }
        }
        self.compared_with = Some(newest.revision());
        Ok(())
    }
}

impl LeaderTask for WatchController {
    const NAME: &'static str = "watch";

    async fn changed(&mut self) {
        tokio::select! {
            () = wait_until(self.next_poll) => {}
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.overrides.changed() => {}
        }
    }

    fn observe(&mut self, _: &View) {
        self.spec.mark_unchanged();
        self.overrides.mark_unchanged();
        self.next_poll = None;
    }

    async fn lead(&mut self, _: Term, _: &View) -> Outcome {
        let result = self.poll_watches().await;
        if result.is_err() {
            self.next_poll = Some(schedule_retry(&mut self.overrides));
        }
        match result {
            Ok(()) => Outcome::Done,
            Err(Failure::NoLeader { .. }) => Outcome::Idle("another node has become the leader"),
            Err(error) => Outcome::Failed(with_causes(&error)),
        }
    }
}
