//! Control loops, which repeatedly observe, plan, apply and report.
//!
//! A [`Reconcile`] implementation watches its inputs and drives actual state toward desired state. [`run`] schedules
//! its *rounds* (iterations): at startup, after each change, periodically, and with backoff after a failure.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hafleet_kit::Backoff;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The event that triggered a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activation {
    Start,
    /// An input has changed.
    Change,
    /// The interval has elapsed since the last round. This never occurs while inputs change more often than that.
    Timer,
    /// The delay after a failed or deferred round has elapsed.
    Retry,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The loop has nothing to do, for the given reason.
    Idle(&'static str),
    /// Actual state matches desired state.
    Done,
    /// Work remains but must wait. The next round runs at `until`, or earlier if an input changes.
    Deferred {
        until: Instant,
        reason: &'static str,
    },
    /// The round failed with this message. It is retried after a backoff, or when an input changes.
    Failed(String),
}

impl Outcome {
    pub fn defer(delay: Duration, reason: &'static str) -> Self {
        let until = Instant::now() + delay;
        Self::Deferred { until, reason }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Idle(reason) => write!(f, "nothing to do: {reason}"),
            Self::Done => f.write_str("done"),
            Self::Deferred { reason, .. } => write!(f, "deferred: {reason}"),
            Self::Failed(reason) => write!(f, "failed: {reason}"),
        }
    }
}

/// A control loop that drives actual state toward desired state.
pub trait Reconcile: Send {
    /// The loop's name in logs and metrics.
    const NAME: &'static str;

    /// Resolves when an input has changed since the last round.
    ///
    /// Must be cancel-safe: if a call is cancelled before it reports a change, the next call must report that change.
    ///
    /// The default implementation never resolves, so only the timer triggers rounds.
    fn changed(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Runs one round. A round is never cancelled.
    fn reconcile(&mut self, activation: Activation) -> impl Future<Output = Outcome> + Send;

    /// Cleans up after the last round.
    fn shutdown(&mut self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// Waits until the value in `receiver` satisfies `predicate`. Never resolves if the channel closes first.
pub async fn watch_for<T>(receiver: &mut watch::Receiver<T>, predicate: impl FnMut(&T) -> bool) {
    if receiver.wait_for(predicate).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// When to run the next round if no input changes.
#[derive(Debug, Clone, Copy)]
pub struct Schedule {
    /// The delay after a round that ends with `Done` or `Idle`.
    pub interval: Duration,
    /// The delay after the first failure, which doubles with each consecutive failure.
    pub initial_backoff: Duration,
    pub max_backoff: Duration,
}

impl Schedule {
    /// Returns a schedule that waits `interval` milliseconds between rounds, without backoff after failures.
    pub const fn every_ms(interval: u64) -> Self {
        let interval = Duration::from_millis(interval);
        Self {
            interval,
            initial_backoff: interval,
            max_backoff: interval,
        }
    }

    /// Sets the delay after a failure, which doubles from `initial` up to `max`.
    pub const fn backoff_ms(mut self, initial: u64, max: u64) -> Self {
        self.initial_backoff = Duration::from_millis(initial);
        self.max_backoff = Duration::from_millis(max);
        self
    }
}

/// The round counters of one control loop, exported as metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RoundCounts {
    /// Rounds that did not fail.
    pub done: u64,
    pub failed: u64,
}

static ROUNDS: Mutex<BTreeMap<&str, RoundCounts>> = Mutex::new(BTreeMap::new());

/// Returns the round counters of all loops by name, since the process started.
pub fn round_counts() -> BTreeMap<&'static str, RoundCounts> {
    ROUNDS.lock().clone()
}

pub async fn run<R: Reconcile>(mut reconciler: R, schedule: Schedule, stop: CancellationToken) {
    let mut backoff = Backoff::new(schedule.initial_backoff, schedule.max_backoff);
    let mut activation = Activation::Start;
    let mut last_outcome = None;
    loop {
        // Some `reconcile` futures are large. A boxed future uses memory only during the round.
        let outcome = Box::pin(reconciler.reconcile(activation)).await;
        log_change(R::NAME, &outcome, last_outcome.as_ref());
        count_round(R::NAME, &outcome);
        if !matches!(outcome, Outcome::Failed(_)) {
            backoff.reset();
        }
        let (wake_at, activation_on_wake) = match &outcome {
            Outcome::Idle(_) | Outcome::Done => {
                (Instant::now() + schedule.interval, Activation::Timer)
            }
            Outcome::Deferred { until, .. } => (*until, Activation::Retry),
            Outcome::Failed(_) => (Instant::now() + backoff.next_delay(), Activation::Retry),
        };
        last_outcome = Some(outcome);
        activation = tokio::select! {
            () = stop.cancelled() => break,
            () = reconciler.changed() => Activation::Change,
            () = tokio::time::sleep_until(wake_at) => activation_on_wake,
        };
        if activation == Activation::Change {
            backoff.reset();
        }
    }
    reconciler.shutdown().await;
}

fn count_round(name: &'static str, outcome: &Outcome) {
    let mut rounds = ROUNDS.lock();
    let counts = rounds.entry(name).or_default();
    match outcome {
        Outcome::Failed(_) => counts.failed += 1,
        _ => counts.done += 1,
    }
}

fn log_change(name: &str, outcome: &Outcome, last: Option<&Outcome>) {
    if last == Some(outcome) {
        return;
    }
    match outcome {
        Outcome::Failed(reason) => tracing::error!(reconcile = name, reason, "failed"),
        Outcome::Deferred { reason, .. } => tracing::debug!(reconcile = name, reason, "deferred"),
        Outcome::Idle(_) | Outcome::Done => tracing::info!(reconcile = name, "{outcome}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;
    use std::sync::Arc;
    use tokio::sync::{Notify, mpsc};

    /// A loop that returns `outcomes` in order and then `Done`, and reports the start of each round to `rounds`.
    struct ScriptedLoop {
        outcomes: VecDeque<Outcome>,
        change: Arc<Notify>,
        rounds: mpsc::UnboundedSender<(Activation, Instant)>,
    }

    impl Reconcile for ScriptedLoop {
        const NAME: &'static str = "scripted";

        async fn changed(&mut self) {
            self.change.notified().await;
        }

        async fn reconcile(&mut self, activation: Activation) -> Outcome {
            self.rounds.send((activation, Instant::now())).unwrap();
            self.outcomes.pop_front().unwrap_or(Outcome::Done)
        }
    }

    const SCHEDULE: Schedule = Schedule::every_ms(1_000).backoff_ms(5_000, 12_000);

    /// Spawns a [`ScriptedLoop`]. Returns its `rounds` channel, a `Notify` that simulates an input change, and the
    /// token that stops the loop.
    fn spawn_loop(
        outcomes: Vec<Outcome>,
    ) -> (
        mpsc::UnboundedReceiver<(Activation, Instant)>,
        Arc<Notify>,
        CancellationToken,
    ) {
        let (sender, rounds) = mpsc::unbounded_channel();
        let (change, stop) = (Arc::new(Notify::new()), CancellationToken::new());
        let reconciler = ScriptedLoop {
            outcomes: outcomes.into(),
            change: Arc::clone(&change),
            rounds: sender,
        };
        tokio::spawn(run(reconciler, SCHEDULE, stop.clone()));
        (rounds, change, stop)
    }

    #[tokio::test(start_paused = true)]
    async fn successful_rounds_follow_the_timer() {
        let (mut rounds, _change, stop) = spawn_loop(vec![Outcome::Done, Outcome::Idle("no spec")]);
        let (first_activation, _) = rounds.recv().await.unwrap();
        assert_eq!(first_activation, Activation::Start);
        for _ in 0..3 {
            assert_eq!(rounds.recv().await.unwrap().0, Activation::Timer);
        }
        stop.cancel();
        // Wait for the loop to stop, which closes the channel.
        while rounds.recv().await.is_some() {}
    }

    #[tokio::test(start_paused = true)]
    async fn failures_back_off_exponentially_up_to_the_maximum() {
        let failed = || Outcome::Failed("injected failure".into());
        let (mut rounds, _change, _stop) = spawn_loop(vec![failed(), failed(), failed(), failed()]);
        let (_, mut previous_start) = rounds.recv().await.unwrap();
        for delay in [5, 10, 12, 12] {
            let (activation, started_at) = rounds.recv().await.unwrap();
            assert_eq!(
                (activation, (started_at - previous_start).as_secs()),
                (Activation::Retry, delay)
            );
            previous_start = started_at;
        }
        assert_eq!(rounds.recv().await.unwrap().0, Activation::Timer);
    }

    #[tokio::test(start_paused = true)]
    async fn deferred_loop_wakes_on_a_change_and_at_the_deadline() {
        let until = Instant::now() + Duration::from_secs(3);
        let deferred = || Outcome::Deferred {
            until,
            reason: "too soon",
        };
        let (mut rounds, change, _stop) = spawn_loop(vec![deferred(), deferred()]);
        let (_, start) = rounds.recv().await.unwrap();
        change.notify_one();
        assert_eq!(rounds.recv().await.unwrap(), (Activation::Change, start));
        assert_eq!(rounds.recv().await.unwrap(), (Activation::Retry, until));
        assert_eq!(rounds.recv().await.unwrap().0, Activation::Timer);
    }

    #[tokio::test(start_paused = true)]
    async fn change_interrupts_and_resets_the_backoff() {
        let failed = || Outcome::Failed("injected failure".into());
        let (mut rounds, change, _stop) = spawn_loop(vec![failed(), failed()]);
        let (_, start) = rounds.recv().await.unwrap();
        change.notify_one();
        let (activation, started_at) = rounds.recv().await.unwrap();
        assert_eq!((activation, started_at), (Activation::Change, start));
        let (_, retried_at) = rounds.recv().await.unwrap();
        assert_eq!((retried_at - started_at).as_secs(), 5);
    }
}
