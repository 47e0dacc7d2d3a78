//! The leader's loop that assesses watched changes and last waves, and carries out the [decisions](crate::rollout::watch).
//!
//! Everything that the loop needs is in the overrides and the spec's history, so a new leader resumes every watch.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::Failure;
use hafleet_cluster::View;
use hafleet_model::watch::{ChangeOutcome, ChangeRecord, OutcomeKind, Watch, Watches};
use hafleet_model::{Document, DocumentKind, Header, Revision, Term, with_causes};
use hafleet_state::{LeaderTask, Outcome, now_ms, wait_until};
use tokio::sync::watch;
use tokio::time::Instant;

use super::last_wave::LastWave;
use super::{poll, schedule_retry};
use crate::commit::revert::Change;
use crate::commit::spec_headers;
use crate::rollout::Rollouts;
use crate::rollout::assessment::Depth;
use crate::rollout::excuses::Expected;
use crate::rollout::server_checks::{ServerSwap, stopped_backends};
use crate::rollout::watch::{Decision, Phase, WatchState, decide};

/// The interval at which the servers that a revert awaits are checked.
const SERVER_CHECK_INTERVAL: Duration = Duration::from_secs(3);

pub struct WatchController {
    rollouts: Rollouts,
    spec: watch::Receiver<Option<Arc<Document>>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,
    /// The newest spec revision with which the unreverted changes have been compared.
    compared_with: Option<Revision>,
    last_wave: Option<LastWave>,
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
            last_wave: None,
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
        result = result.and(self.poll_last_wave().await);
        for record in &watches.records {
            if record.awaits_servers(now_ms()) {
                result = result.and(self.complete_revert(record).await);
                self.next_poll
                    .get_or_insert(Instant::now() + SERVER_CHECK_INTERVAL);
            }
        }
        if watches.active.is_empty() {
            return result;
        }
        self.next_poll = Some(Instant::now() + poll::INTERVAL);
        let headers = spec_headers(&self.rollouts.fleet)?;
        let last_wave = self.last_wave.as_ref().map(|wave| wave.revision);
        // Start with the newest change, because it may depend on earlier ones. An error must not delay other watches.
        for (age, watch) in watches.active.iter().rev().enumerate() {
            let is_expired = !watch.provenance.is_active(overrides.clock.now_ms());
            let polled = match headers.iter().find(|header| watch.is_for(header)) {
                // In a fleet with one load balancer, the change can be a last wave too, whose end ends the watch.
                Some(header) if Some(header.id.revision) == last_wave => Ok(()),
                Some(header) => {
                    let state = WatchState {
                        phase: if is_expired {
                            Phase::Expired
                        } else {
                            Phase::Open
                        },
                        reverts: watch.reverts,
                        has_later_watch: age > 0,
                    };
                    self.poll_watch(watch, header, state).await
                }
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

    /// Polls the last wave, once the overrides record its promotion and this node has the promoted spec.
    async fn poll_last_wave(&mut self) -> Result<(), Failure> {
        let fleet = &self.rollouts.fleet;
        let recorded = fleet
            .overrides
            .unexpired()
            .rollout
            .and_then(|stored| stored.promoted());
        let promoted = fleet
            .promoted_rollout()
            .filter(|rollout| rollout.promoted() == recorded);
        self.last_wave
            .take_if(|wave| Some(wave.revision) != recorded);
        let Some((rollout, revision)) = promoted.zip(recorded) else {
            return Ok(());
        };
        self.next_poll = Some(Instant::now() + poll::INTERVAL);
        let wave = self
            .last_wave
            .get_or_insert_with(|| LastWave::new(&fleet.view(), revision));
        wave.poll(&self.rollouts, &rollout).await
    }

    /// Assesses the change with `header`, and records its outcome if the watch has ended.
    async fn poll_watch(
        &self,
        watch: &Watch,
        header: &Header,
        state: WatchState,
    ) -> Result<(), Failure> {
        let (rollouts, revision, author) = (&self.rollouts, header.id.revision, self.author());
        let expected = Expected {
            accepted: watch.accept.clone(),
            down_before: watch.down_before.clone(),
            repeated_rejections: false,
        };
        let assessed = match rollouts.assess_change(revision, Depth::Traffic, expected) {
            Err(failure) if state.phase == Phase::Expired => {
                ChangeOutcome::new(OutcomeKind::Inconclusive, failure.to_string())
            }
            assessed => assessed?,
        };
        let Some(outcome) = act(
            rollouts,
            revision,
            assessed,
            state,
            &watch.down_before,
            &author,
        )
        .await?
        else {
            return Ok(());
        };
        let comment = format!("the watch of spec {revision} has ended");
        let finish = |watches: &mut Watches| watches.finish(header, outcome.clone(), now_ms());
        rollouts
            .store
            .update_watches(&author, &comment, finish)
            .await
    }

    /// Reverts the servers of each backend that `record` awaits, once one of its restored servers passes a check.
    async fn complete_revert(&self, record: &ChangeRecord) -> Result<(), Failure> {
        let (rollouts, author) = (&self.rollouts, self.author());
        let (revision, awaited) = (record.revision, &record.outcome.awaited_backends);
        let mut stopped = awaited.clone();
        for swap in ServerSwap::of_revert(&rollouts.writer, revision, &BTreeSet::new()) {
            let is_awaited = awaited.iter().any(|backend| backend == swap.backend());
            if is_awaited && swap.has_restored_server().await {
                stopped.retain(|backend| backend != swap.backend());
            }
        }
        if stopped == *awaited {
            return Ok(());
        }
        let outcome = rollouts
            .writer
            .revert(revision, &author, &record.outcome.reason, &stopped)
            .await?;
        let update = |watches: &mut Watches| {
            let mut records = watches.records.iter_mut();
            if let Some(record) = records.find(|record| record.revision == revision) {
                record.outcome = outcome.clone();
            }
        };
        let comment = format!("a server from before spec {revision} passes its check");
        rollouts
            .store
            .update_watches(&author, &comment, update)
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

/// Decides the watch of `revision`, and reverts the change if necessary. Returns the outcome if the watch has ended.
pub(super) async fn act(
    rollouts: &Rollouts,
    revision: Revision,
    assessed: ChangeOutcome,
    state: WatchState,
    down_before: &BTreeSet<String>,
    author: &str,
) -> Result<Option<ChangeOutcome>, Failure> {
    Ok(match decide(assessed, state) {
        Decision::Wait => None,
        Decision::Revert(reason) => {
            let swaps = ServerSwap::of_revert(&rollouts.writer, revision, down_before);
            let stopped = stopped_backends(swaps).await;
            Some(
                rollouts
                    .writer
                    .revert(revision, author, &reason, &stopped)
                    .await?,
            )
        }
        Decision::Finish(outcome) => Some(outcome),
    })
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
            Ok(()) | Err(Failure::NoRollout) => Outcome::Done,
            Err(Failure::NoLeader { .. }) => Outcome::Idle("another node has become the leader"),
            Err(error) => Outcome::Failed(with_causes(&error)),
        }
    }

    fn step_down(&mut self) {
        self.last_wave = None;
    }
}
