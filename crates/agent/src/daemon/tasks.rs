//! Task supervision. The agent must not run with a component missing. If a task exits unexpectedly or panics, the whole
//! agent therefore exits, and the service manager restarts it.
//!
//! [`Tasks`] holds the agent's own named tasks. Other crates also spawn tasks, for connections, gossip and disk I/O.
//! The agent has no handles for those tasks, so it detects their panics with [`PanicWatcher`], a process-wide hook.

use std::any::Any;
use std::collections::HashMap;
use std::fmt;
use std::panic::PanicHookInfo;

use hafleet_state::{Reconcile, Schedule, reconcile};
use tokio::sync::watch;
use tokio::task::{Id, JoinSet};
use tokio_util::sync::CancellationToken;

tokio::task_local! {
    /// The name of the current task, for the panic hook.
    static TASK_NAME: &'static str;
}

/// Tests set this environment variable to the name of a task, which then panics at startup. Debug builds only.
#[cfg(debug_assertions)]
const PANIC_VARIABLE: &str = "HAFLEET_TEST_PANIC";

/// An unexpected exit or panic of a task, which stops the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFailure {
    /// The task's name, or the source location of the panic if the task has no name.
    pub task: String,
    /// The rest of the sentence "the task NAME …", such as `panicked: …`.
    pub description: String,
}

impl fmt::Display for TaskFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the task {} {}", self.task, self.description)
    }
}

/// The named tasks that run for the lifetime of the agent. Dropping the set aborts them.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    stop: CancellationToken,
    running: JoinSet<Result<(), String>>,
    names: HashMap<Id, &'static str>,
}

impl Tasks {
    /// Creates an empty set whose control loops exit when `stop` is cancelled.
    pub(crate) fn new(stop: &CancellationToken) -> Self {
        Self {
            stop: stop.clone(),
            ..Self::default()
        }
    }

    pub(crate) fn spawn_loop<R: Reconcile + 'static>(&mut self, reconciler: R, schedule: Schedule) {
        self.spawn(
            R::NAME,
            reconcile::run(reconciler, schedule, self.stop.clone()),
        );
    }

    pub(crate) fn spawn(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_fallible(name, async move {
            task.await;
            Ok(())
        });
    }

    /// Spawns a task that can return an error. Any exit counts as a failure in [`Self::next_failure`], even `Ok`.
    pub(crate) fn spawn_fallible(
        &mut self,
        name: &'static str,
        task: impl Future<Output = Result<(), String>> + Send + 'static,
    ) {
        let named = TASK_NAME.scope(name, async move {
            #[cfg(debug_assertions)]
            panic_if_requested(name);
            task.await
        });
        let handle = self.running.spawn(named);
        self.names.insert(handle.id(), name);
    }

    /// Waits for the first task to exit, fail or panic. Never completes if the set is empty. Cancel-safe.
    pub(crate) async fn next_failure(&mut self) -> TaskFailure {
        let Some(result) = self.running.join_next_with_id().await else {
            return std::future::pending().await;
        };
        let (id, description) = match result {
            Ok((id, Ok(()))) => (id, "exited unexpectedly".to_owned()),
            Ok((id, Err(reason))) => (id, format!("failed: {reason}")),
            Err(error) => {
                let id = error.id();
                let description = error.try_into_panic().map_or_else(
                    |error| error.to_string(),
                    |panic| format!("panicked: {}", panic_message(&*panic)),
                );
                (id, description)
            }
        };
        TaskFailure {
            task: self.take_name(id).to_owned(),
            description,
        }
    }

    /// Waits for the task called `name` to exit. Ignores the results of other tasks that exit in the meantime.
    pub(crate) async fn wait_for(&mut self, name: &'static str) {
        while self.names.values().any(|running| *running == name) {
            let Some(result) = self.running.join_next_with_id().await else {
                return;
            };
            let id = result.map_or_else(|error| error.id(), |(id, _)| id);
            self.names.remove(&id);
        }
    }

    fn take_name(&mut self, id: Id) -> &'static str {
        self.names.remove(&id).unwrap_or("(unnamed)")
    }
}

#[cfg(debug_assertions)]
#[expect(
    clippy::panic,
    reason = "requested by a test, and only in debug builds"
)]
fn panic_if_requested(name: &str) {
    if std::env::var(PANIC_VARIABLE).is_ok_and(|requested| requested == name) {
        panic!("panic requested by {PANIC_VARIABLE}");
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_owned())
}

/// An observer of panics on any thread of this process.
#[derive(Debug)]
pub(crate) struct PanicWatcher(watch::Receiver<Option<TaskFailure>>);

impl PanicWatcher {
    /// Installs a panic hook that also calls the previous hook.
    pub(crate) fn install() -> Self {
        let (sender, receiver) = watch::channel(None);
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            sender.send_if_modified(|recorded| {
                let is_first = recorded.is_none();
                if is_first {
                    *recorded = Some(failure_from_panic(panic));
                }
                is_first
            });
            // The previous hook runs last, because it writes to stderr, which may block indefinitely.
            previous_hook(panic);
        }));
        Self(receiver)
    }

    /// Waits for the first panic. Cancel-safe.
    pub(crate) async fn wait_for_panic(&mut self) -> TaskFailure {
        let first = self.0.wait_for(Option::is_some).await;
        match first.ok().and_then(|first| first.clone()) {
            Some(failure) => failure,
            // The hook has been replaced, so no panic will ever be reported.
            None => std::future::pending().await,
        }
    }
}

fn failure_from_panic(panic: &PanicHookInfo<'_>) -> TaskFailure {
    let location = panic.location().map(ToString::to_string);
    let location = location.unwrap_or_else(|| "an unknown location".to_owned());
    let text = panic.payload().downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.payload().downcast_ref::<String>().map(String::as_str));
    TaskFailure {
        task: TASK_NAME
            .try_with(|name| (*name).to_owned())
            .unwrap_or_else(|_| format!("at {location}")),
        description: format!("panicked: {} ({location})", text.unwrap_or("no message")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_failure_reports_task_name_and_cause() {
        let mut tasks = Tasks::default();
        tasks.spawn("pending", std::future::pending());
        tasks.spawn("hasty", async {});
        let failure = tasks.next_failure().await;
        assert_eq!(failure.to_string(), "the task hasty exited unexpectedly");
        tasks.spawn("clumsy", async { panic!("over the edge") });
        let failure = tasks.next_failure().await;
        assert_eq!(
            failure.to_string(),
            "the task clumsy panicked: over the edge"
        );
    }

    #[tokio::test]
    async fn waits_for_one_task_while_others_run() {
        let mut tasks = Tasks::default();
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        tasks.spawn("pending", std::future::pending());
        tasks.spawn("awaited", async move { drop(stopped.await) });
        drop(stop);
        tasks.wait_for("awaited").await;
        // Waiting for a task that has exited or never existed returns immediately.
        tasks.wait_for("awaited").await;
        tasks.wait_for("never started").await;
    }

    /// The panic hook is global, so this test relies on running in its own process.
    #[tokio::test]
    async fn panic_in_unnamed_task_reports_location() {
        let mut panics = PanicWatcher::install();
        tokio::spawn(async { panic!("in an unnamed task") });
        let failure = panics.wait_for_panic().await;
        assert!(failure.task.contains("tasks.rs"), "{failure}");
        assert!(failure.description.contains("an unnamed task"), "{failure}");
    }

    #[tokio::test]
    async fn panic_in_named_task_reports_name() {
        let mut panics = PanicWatcher::install();
        let mut tasks = Tasks::default();
        tasks.spawn("clumsy", async { panic!("over the edge") });
        let failure = panics.wait_for_panic().await;
        assert_eq!(failure.task, "clumsy");
        assert!(failure.description.contains("over the edge"), "{failure}");
    }
}
