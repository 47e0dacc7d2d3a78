//! The control loop that applies the spec, endpoints and overrides to the local HAProxy, and reports the result.
//!
//! 1. A change of the [`inputs`] or of HAProxy's [`health`] starts a *round*, and so does a timer, every second.
//! 2. A round that the timer or the health has started applies the spec only if HAProxy is down or an apply is due.
//!    One is due every 10 s, to revert *drift*: changes that were made to HAProxy outside hafleet.
//! 3. The desired spec is the node's *local configuration*, which an operator has set for this node only, or else the
//!    candidate of which the node is a canary, or else the fleet's spec. The first two are *substitutes*.
//! 4. The round makes an ordered list of [`attempts`], each of which may have to [`wait`].
//! 5. A failed round is repeated after the next change or a backoff, which is at most 14 s while HAProxy is not serving.

mod attempts;
mod health;
mod inputs;
mod reporter;
#[cfg(test)]
mod tests;
mod wait;

use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::Cluster;
use hafleet_haproxy::Proxy;
use hafleet_kit::{Backoff, block_in_place};
use hafleet_model::report::DataPlaneHealth;
use hafleet_model::{Document, DocumentKind};
use hafleet_state::freshness::Freshness;
use hafleet_state::{Activation, Outcome, Reconcile, Schedule, Traces, wait_until};
use tokio::time::Instant;

use self::attempts::Round;
use self::health::{Health, report_hangs};
use self::inputs::Inputs;
use self::reporter::Reporter;
use self::wait::Waits;
use crate::canary::SpecSubstitute;
use crate::composer::Composer;
use crate::fallback::Fallback;
use crate::local_config::LocalConfigStore;
use crate::local_node::LocalNode;
use crate::reloads::ReloadLimiter;
use crate::server_load::ReloadSpread;

/// The interval between HAProxy health checks, and the backoff after a failed round.
pub const SCHEDULE: Schedule = Schedule::every_ms(1_000).backoff_ms(15_000, 300_000);

/// The backoff for retrying a rejected spec. Meanwhile, rounds apply the running spec and do not fail.
const RETRY_BACKOFF: Backoff = Backoff::new(SCHEDULE.initial_backoff, SCHEDULE.max_backoff);

/// The interval between full comparisons with HAProxy's running state.
const DRIFT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The interval at which HAProxy and the address lists are polled while the timer does not run, because an apply waits or
/// backs off. At other times, the next round starts before the first poll.
const POLL_INTERVAL: Duration = SCHEDULE.interval.saturating_mul(2);

/// Drives the local HAProxy toward the desired configuration.
pub struct DataPlaneLoop {
    proxy: Proxy,
    cluster: Cluster,
    inputs: Inputs,
    health: Health,
    /// Whether the loop woke up because of `health`, rather than because of an input.
    has_health_changed: bool,
    last_drift_check: Option<Instant>,
    local_config: LocalConfigStore,
    /// The last rollout candidate that was built, cached between rounds.
    candidate: Option<Arc<Document>>,
    composer: Composer,
    fallback: Fallback,
    waits: Waits,
    reload_spread: ReloadSpread,
    reporter: Reporter,
}

impl DataPlaneLoop {
    /// Creates the loop, and gossips the revision that HAProxy already runs.
    pub fn new(
        proxy: Proxy,
        local: LocalNode,
        reload_limiter: ReloadLimiter,
        traces: Traces,
    ) -> Self {
        let composer = Composer::new(local.renderer.clone());
        Self {
            cluster: local.fleet.cluster.clone(),
            inputs: Inputs::new(&local, &composer),
            health: Health::new(&proxy, &local.fleet.cluster),
            has_health_changed: false,
            last_drift_check: None,
            local_config: local.local_config.clone(),
            candidate: None,
            composer,
            fallback: Fallback::new(local.running_spec_path.clone(), RETRY_BACKOFF),
            waits: Waits::new(reload_limiter),
            reload_spread: ReloadSpread::new(&local.fleet.node),
            reporter: Reporter::new(local, traces, proxy.applied_revision()),
            proxy,
        }
    }

    async fn run_round(&mut self, activation: Activation) -> Outcome {
        // Report HAProxy's health first, because a restart or an apply may be slow or fail.
        let has_health_changed = std::mem::take(&mut self.has_health_changed);
        if has_health_changed {
            // HAProxy itself may have caused the rejection.
            self.fallback.retry_now();
        } else if activation == Activation::Change {
            self.fallback.reset_backoff();
        }
        if activation == Activation::Timer || has_health_changed {
            let is_up = self.check_health().await == DataPlaneHealth::Up;
            // If HAProxy is up without a known process, another program has reloaded it. Waiting for the timer lets
            // that reload finish.
            let is_apply_due = !is_recent(self.last_drift_check, DRIFT_CHECK_INTERVAL)
                || (activation == Activation::Timer && self.health.process.is_none())
                || self.fallback.is_retry_due()
                || self.proxy.newly_resolved_host().is_some();
            if is_up && !is_apply_due {
                // If an input has just changed too, its watch channel is still marked as changed and starts the next
                // round.
                return Outcome::Done;
            }
        }

        let freshness = Freshness::of(&self.composer.renderer().fleet, &DocumentKind::ALL);
        self.inputs.mark_unchanged();
        if activation == Activation::Retry {
            self.composer.clear_rejections();
        }
        let Some((spec, substitute)) = self.desired_spec() else {
            // Clear any reported substitute, and keep HAProxy running with its last configuration.
            self.reporter
                .publish_substitute(None, &Outcome::Done, &self.fallback);
            self.check_health().await;
            self.restart_if_stopped().await;
            return Outcome::Idle("the fleet has no spec yet");
        };
        let is_input_change = activation == Activation::Change && !has_health_changed;
        let round = Round {
            freshness,
            skips_drift_check: is_input_change
                && is_recent(self.last_drift_check, DRIFT_CHECK_INTERVAL),
        };
        let outcome = self.make_attempts(&spec, substitute.as_ref(), round).await;

        // Reuse a recent health check, so that a burst of changes causes no more checks than the timer would.
        let can_skip_health_check = round.skips_drift_check
            && outcome == Outcome::Done
            && self.health.process == self.proxy.process()
            && is_recent(self.health.checked_at, SCHEDULE.interval);
        if can_skip_health_check {
            self.reporter
                .publish_observation(&self.proxy, &self.composer);
        } else {
            self.check_health().await;
        }
        outcome
    }

    /// Returns the spec that this node should run. The second value is set if that spec is a substitute.
    fn desired_spec(&mut self) -> Option<(Arc<Document>, Option<SpecSubstitute>)> {
        let local_config = self.inputs.local_config.borrow().clone();
        if let Some(local_config) = local_config
            && let Some(document) = local_config.document()
        {
            let substitute = SpecSubstitute::Local(local_config);
            return Some((Arc::new(document), Some(substitute)));
        }
        let cached = self.candidate.take();
        let spec = self.inputs.spec.borrow().clone()?;
        let renderer = self.composer.renderer();
        let Some((candidate, rollout)) = renderer.candidate(&spec, cached.as_ref()) else {
            return Some((spec, None));
        };
        self.candidate = Some(Arc::clone(&candidate));
        let substitute = SpecSubstitute::Canary(candidate.revision_id().digest, rollout);
        Some((candidate, Some(substitute)))
    }

    async fn check_health(&mut self) -> DataPlaneHealth {
        let data_plane = self.health.check(&mut self.proxy).await;
        let health = data_plane.health;
        self.cluster
            .update_report(move |report| report.data_plane = data_plane);
        self.reporter
            .publish_observation(&self.proxy, &self.composer);
        health
    }
}

impl Reconcile for DataPlaneLoop {
    const NAME: &'static str = "haproxy";

    async fn changed(&mut self) {
        self.has_health_changed = tokio::select! {
            () = self.inputs.changed() => false,
            () = wait_until(self.composer.next_expiry()) => false,
            () = list_changed(&self.composer) => false,
            () = self.health.changed(self.proxy.inspector()) => true,
        };
    }

    async fn reconcile(&mut self, activation: Activation) -> Outcome {
        let reporter = report_hangs(self.proxy.watch_hang(), self.cluster.clone());
        tokio::select! {
            outcome = self.run_round(activation) => outcome,
            never = reporter => match never {},
        }
    }
}

/// Waits until a node-local address list changes.
async fn list_changed(composer: &Composer) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if block_in_place(|| composer.has_outdated_lists()) {
            return;
        }
    }
}

fn is_recent(instant: Option<Instant>, max_age: Duration) -> bool {
    instant.is_some_and(|instant| instant.elapsed() < max_age)
}
