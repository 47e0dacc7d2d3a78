//! What the agent tells the service manager that has started it (sd_notify(3)); nothing where none has.

use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::View;
use sd_notify::NotifyState;
use tokio::sync::watch;

/// How long HAProxy may take to start, in microseconds: large configurations take their time, as do names that nobody resolves.
const START: u32 = 600_000_000;

/// HAProxy is about to start.
pub(crate) fn starting() {
    tell(&[NotifyState::ExtendTimeoutUsec(START)]);
}

/// HAProxy has what it needs, and serves what it can: units that come after the agent's may start.
pub(crate) fn ready() {
    tell(&[NotifyState::Ready]);
}

/// Says after `patience` that all is ready, whether that was said before or not: it counts once.
pub(crate) fn ready_within(patience: Duration) {
    tokio::spawn(async move {
        tokio::time::sleep(patience).await;
        ready();
    });
}

/// Says again and again that this process lives, if the service manager wants to know (`WatchdogSec=`).
pub(crate) fn keep_alive() {
    let Some(limit) = sd_notify::watchdog_enabled() else {
        return;
    };
    tokio::spawn(async move {
        loop {
            tell(&[NotifyState::Watchdog]);
            tokio::time::sleep(limit / 3).await;
        }
    });
}

/// What `systemctl status` shows of the agent.
pub(crate) fn status(text: &str) {
    // It is one line.
    let line = text.lines().collect::<Vec<_>>().join("; ");
    tell(&[NotifyState::Status(&line)]);
}

/// Tells the service manager who leads and what HAProxy runs, now and after each change.
pub(crate) async fn follow(mut view: watch::Receiver<Arc<View>>, fleet: String) {
    let mut last = String::new();
    loop {
        let now = standing(&view.borrow_and_update(), &fleet);
        if now != last {
            status(&now);
            last = now;
        }
        if view.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

fn standing(view: &View, fleet: &str) -> String {
    let Some(own) = view.own() else {
        return format!("in fleet {fleet}");
    };
    let leader = match &view.leadership.leader {
        Some(leader) if *leader == own.report.id => "this node is the leader".to_owned(),
        Some(leader) => format!("the leader is {leader}"),
        None => "no leader".to_owned(),
    };
    let runs = match own.report.apply.running() {
        Some(revision) => format!("HAProxy runs spec {revision}"),
        None => "HAProxy is not running the fleet's spec".to_owned(),
    };
    format!("in fleet {fleet} as {}; {leader}; {runs}", own.report.id)
}

/// The agent is about to end.
pub(crate) fn stopping() {
    tell(&[NotifyState::Stopping]);
}

fn tell(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "failed to notify the service manager");
    }
}
