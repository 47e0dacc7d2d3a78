//! Notices changes in the health of HAProxy and of the agent, which start a round.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use hafleet_cluster::{Cluster, View};
use hafleet_haproxy::{Hang, Inspector, ProcessId, Proxy};
use hafleet_model::report::{DataPlane, DataPlaneHealth};
use hafleet_state::watch_for;
use tokio::sync::watch;
use tokio::time::Instant;

use super::POLL_INTERVAL;

/// The longest backoff while HAProxy is not serving. The cause, such as a lack of memory, may end at any time.
const MAX_OUTAGE_BACKOFF: Duration = Duration::from_secs(14);

pub(super) struct Health {
    pub(super) checked_at: Option<Instant>,
    /// The HAProxy process at the last check.
    pub(super) process: Option<ProcessId>,
    /// Whether `process` was serving at the last check.
    pub(super) was_serving: bool,
    /// Changes when HAProxy hangs, and when the hang ends.
    hang: watch::Receiver<Option<Hang>>,
    shortage: DescriptorShortage,
}

impl Health {
    pub(super) fn new(proxy: &Proxy, cluster: &Cluster) -> Self {
        Self {
            checked_at: None,
            process: None,
            was_serving: false,
            hang: proxy.watch_hang(),
            shortage: DescriptorShortage {
                view: cluster.view(),
                has_started: false,
            },
        }
    }

    pub(super) async fn check(&mut self, proxy: &mut Proxy) -> DataPlane {
        let data_plane = proxy.observe().await;
        self.checked_at = Some(Instant::now());
        self.process = data_plane.pid.and(proxy.process());
        self.was_serving = data_plane.pid.is_some() && data_plane.health == DataPlaneHealth::Up;
        data_plane
    }

    /// Waits until the last check no longer holds, or until HAProxy has not served for [`MAX_OUTAGE_BACKOFF`].
    pub(super) async fn changed(&mut self, haproxy: Inspector) {
        let (was_serving, started_at) = (self.was_serving, Instant::now());
        let poll = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let is_restart_due = !was_serving && started_at.elapsed() >= MAX_OUTAGE_BACKOFF;
                if is_restart_due || haproxy.is_serving().await != was_serving {
                    return;
                }
            }
        };
        tokio::select! {
            Some(()) = OptionFuture::from(self.process.map(ProcessId::wait_for_exit)) => {}
            Ok(()) = self.hang.changed() => {}
            () = self.shortage.ended() => {}
            () = poll => {}
        }
    }
}

/// Tracks whether the agent lacks file descriptors. Any failure during such a shortage may have been caused by it.
struct DescriptorShortage {
    view: watch::Receiver<Arc<View>>,
    has_started: bool,
}

impl DescriptorShortage {
    /// Waits for the end of the current or next shortage. Cancel-safe.
    async fn ended(&mut self) {
        let is_short = |view: &Arc<View>| {
            view.local_member()
                .is_some_and(|local| local.report.lacks_descriptors())
        };
        if !self.has_started {
            watch_for(&mut self.view, is_short).await;
            self.has_started = true;
        }
        watch_for(&mut self.view, |view| !is_short(view)).await;
        self.has_started = false;
    }
}

/// Reports HAProxy as down whenever it hangs. A round is slow to do so, because each of its queries has to time out.
/// The end of a hang starts another round, which reports HAProxy's health again.
pub(super) async fn report_hangs(
    mut hangs: watch::Receiver<Option<Hang>>,
    cluster: Cluster,
) -> Infallible {
    hangs.mark_changed();
    while hangs.changed().await.is_ok() {
        let Some(Hang { pid, reason }) = *hangs.borrow_and_update() else {
            continue;
        };
        cluster.update_report(|report| {
            report.data_plane.health = DataPlaneHealth::Down;
            report.data_plane.pid = Some(pid);
            report.data_plane.stall_reason = Some(reason);
        });
    }
    std::future::pending().await
}
