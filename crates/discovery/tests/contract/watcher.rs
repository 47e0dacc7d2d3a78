//! Runs a source and records its updates.

use hafleet_discovery::source::Reading;
use hafleet_discovery::{Answers, Found, Source, SourceError};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::fixture::{DEADLINE, SETTINGS, Fixture, until};

/// A running source and the updates received from it so far.
pub(crate) struct SourceWatcher {
    said: watch::Receiver<Option<Reading>>,
    stop: CancellationToken,
    task: JoinHandle<()>,
    tasks_before: usize,
    pub(crate) history: Vec<Reading>,
}

impl SourceWatcher {
    /// Starts the source of `fixture` with the default test settings.
    pub(crate) fn of<W: Fixture>(fixture: &W) -> Self {
        Self::running(fixture.source(SETTINGS))
    }

    pub(crate) fn running(source: Box<dyn Source>) -> Self {
        let tasks_before = tasks();
        let stop = CancellationToken::new();
        let (sender, updates) = Answers::new(stop.clone());
        let task = tokio::spawn(source.run(sender));
        Self {
            said: updates,
            stop,
            task,
            tasks_before,
            history: Vec::new(),
        }
    }

    /// Waits for the next update.
    pub(crate) async fn next(&mut self) -> Reading {
        let changed = timeout(DEADLINE, self.said.changed()).await;
        let last = self.history.last();
        changed
            .unwrap_or_else(|_| panic!("no update after {last:?}"))
            .unwrap();
        let update = self.said.borrow_and_update().clone().unwrap();
        assert!(last.is_none_or(|last| last.count < update.count));
        self.history.push(update.clone());
        update
    }

    /// Waits for an update that satisfies `predicate`.
    pub(crate) async fn until(&mut self, predicate: impl Fn(&Reading) -> bool) -> Reading {
        let wait = timeout(DEADLINE, async {
            loop {
                let update = self.next().await;
                if predicate(&update) {
                    return update;
                }
            }
        });
        match wait.await {
            Ok(update) => update,
            Err(_) => panic!("timed out; the last update was {:?}", self.history.last()),
        }
    }

    /// Waits for a response with exactly these servers.
    pub(crate) async fn until_numbers<W: Fixture>(&mut self, numbers: &[u8]) -> Vec<Found> {
        let update = self.until(|update| has::<W>(update, numbers)).await;
        update.result.unwrap().found
    }

    pub(crate) async fn until_error(&mut self) -> SourceError {
        let update = self.until(|update| update.result.is_err()).await;
        update.result.unwrap_err()
    }

    /// Cancels the source and asserts that it leaves no task behind. Every connection belongs to a task, so this also
    /// detects leaked connections.
    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.ended().await;
    }

    /// Like [`stop`](Self::stop), but drops the receiver instead of cancelling the source.
    pub(crate) async fn abandon(mut self) {
        self.said = watch::channel(None).1;
        self.ended().await;
    }

    async fn ended(self) {
        let joined = timeout(SETTINGS.interval * 2, self.task).await;
        joined.expect("the source should stop promptly").unwrap();
        // The fixture's own tasks may start and exit in the meantime.
        until("the source's tasks to exit", async || {
            tasks() <= self.tasks_before
        })
        .await;
    }
}

/// Returns whether `update` is a response with exactly these servers.
pub(crate) fn has<W: Fixture>(update: &Reading, numbers: &[u8]) -> bool {
    let response = update.result.as_ref();
    response.is_ok_and(|response| W::numbers(response) == numbers)
}

fn tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}
