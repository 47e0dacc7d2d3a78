//! Notifications to the service manager, as in sd_notify(3). They have no effect without a service manager.

use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::View;
use sd_notify::NotifyState;
use tokio::sync::watch;

/// The startup timeout, 10 minutes. Large configurations and unresolvable host names make HAProxy slow to start.
const START_TIMEOUT_MICROS: u32 = 600_000_000;

pub(crate) fn extend_start_timeout() {
    send(&[NotifyState::ExtendTimeoutUsec(START_TIMEOUT_MICROS)]);
}

/// Reports readiness, so that units ordered after the agent can start.
pub(crate) fn ready() {
    send(&[NotifyState::Ready]);
}

/// Reports readiness after `delay`, as a fallback. systemd ignores this if readiness has already been reported.
pub(crate) fn ready_after(delay: Duration) {
    tokio::spawn(async move {
        tokio::time::sleep(delay).await;
        ready();
    });
}

/// Spawns a task that pings the watchdog, if the unit sets `WatchdogSec=`.
pub(crate) fn spawn_watchdog() {
    let Some(timeout) = sd_notify::watchdog_enabled() else {
        return;
    };
    tokio::spawn(async move {
        loop {
            send(&[NotifyState::Watchdog]);
            tokio::time::sleep(timeout / 3).await;
        }
    });
}

/// Sets the status text that `systemctl status` shows.
pub(crate) fn set_status(text: &str) {
    // The status must be a single line.
    let line = text.lines().collect::<Vec<_>>().join("; ");
    send(&[NotifyState::Status(&line)]);
}

/// Keeps the status text up to date with the current leader and the running spec revision.
pub(crate) async fn publish_status(mut view: watch::Receiver<Arc<View>>, fleet: String) {
    let mut last = String::new();
    loop {
        let current = status_text(&view.borrow_and_update(), &fleet);
        if current != last {
            set_status(&current);
            last = current;
        }
        if view.changed().await.is_err() {
            // The cluster has shut down. Do not return, because the exit of a task counts as a failure.
            std::future::pending::<()>().await;
        }
    }
}

/// Formats the status text. The CLI, including version 0.3.0, takes the prefix "in fleet" to mean that the node has
/// joined. The text therefore starts with a different prefix while there is no leader.
fn status_text(view: &View, fleet: &str) -> String {
    let Some(local) = view.local_member() else {
        return format!("in fleet {fleet}");
    };
    let running = match local.report.apply.running() {
        Some(revision) => format!("HAProxy runs spec {revision}"),
        None => "HAProxy is not running the fleet's spec".to_owned(),
    };
    let id = &local.report.id;
    let leader = match &view.leadership.leader {
        Some(leader) if leader == id => "this node is the leader".to_owned(),
        Some(leader) => format!("the leader is {leader}"),
        None => return format!("no leader in fleet {fleet}; this node is {id}; {running}"),
    };
    format!("in fleet {fleet} as {id}; {leader}; {running}")
}

pub(crate) fn stopping() {
    send(&[NotifyState::Stopping]);
}

fn send(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "failed to notify the service manager");
    }
}
