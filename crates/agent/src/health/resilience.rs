//! Runs ejection and fail-open as a control loop.

use hafleet_haproxy::Inspector;
use hafleet_haproxy::proxy::ResilienceController;
use hafleet_model::with_causes;
use hafleet_state::{Activation, Outcome, Reconcile, Schedule};

/// The controller sets its own intervals. A failure is retried soon, because its actions expire within a few checks.
pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(250);

pub(crate) struct ResilienceLoop(ResilienceController);

impl ResilienceLoop {
    pub(crate) fn new(inspector: Inspector) -> Self {
        Self(ResilienceController::new(inspector))
    }
}

impl Reconcile for ResilienceLoop {
    const NAME: &'static str = "resilience";

    async fn changed(&mut self) {
        self.0.applied().await;
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        match self.0.round().await {
            Ok(delay) => Outcome::defer(delay, "monitoring servers"),
            Err(error) => Outcome::Failed(with_causes(&error)),
        }
    }
}
