//! The time window during which SYNs are dropped or held while the old HAProxy process closes its sockets. The window's
//! firewall rules match only while they are *armed*: opening the window arms them, and closing it disarms them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;

use super::firewall::{Firewall, FirewallChoice, FirewallError, Target, first_queue};
use super::queue::SynQueue;

const REARM_INTERVAL: Duration = Duration::from_millis(500);

/// How long a packet may take from matching a rule to reaching the queue.
const IN_FLIGHT_DELAY: Duration = Duration::from_millis(3);

/// The treatment of SYNs while the window is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SynAction {
    Drop,
    Hold,
}

/// Firewall rules that block SYNs only between [`Self::open`] and [`Self::close`].
#[derive(Debug)]
pub(crate) struct Window {
    firewall: Firewall,
    queue: Option<Arc<SynQueue>>,
    rearm_task: Option<JoinHandle<()>>,
}

impl Window {
    /// Installs unarmed rules for `sockets`. `kind` must be a specific firewall, not `Auto`.
    ///
    /// # Errors
    /// Fails if the queue or the rules cannot be set up. The caller cleans up partial rules with [`Firewall::remove`].
    pub(crate) async fn prepare(
        action: SynAction,
        kind: FirewallChoice,
        chain: &str,
        sockets: &[SocketAddr],
    ) -> Result<Self, FirewallError> {
        let queue = match action {
            SynAction::Drop => None,
            SynAction::Hold => {
                let queue = SynQueue::open(first_queue(chain)).map_err(FirewallError::Queue)?;
                Some(Arc::new(queue))
            }
        };
        let target = queue
            .as_ref()
            .map_or(Target::Drop, |queue| Target::Queue(queue.number()));
        let firewall = Firewall::install(kind, chain, target, sockets).await?;
        Ok(Self {
            firewall,
            queue,
            rearm_task: None,
        })
    }

    /// Arms the rules, and re-arms them until the window is closed or `max_duration` elapses. Re-arming is needed
    /// because the kernel disarms the rules after 2 s, and a reload on an overloaded machine can take longer.
    pub(crate) async fn open(&mut self, max_duration: Duration) -> Result<(), FirewallError> {
        if let Err(error) = self.firewall.arm().await {
            // Let all packets pass. IPv4 may already be armed even though arming IPv6 failed.
            let _ = self.close().await;
            return Err(error);
        }
        let firewall = self.firewall.clone();
        let queue = self.queue.clone();
        self.rearm_task = Some(tokio::spawn(async move {
            let keep_open = async {
                let discard_notifications = async {
                    match &queue {
                        Some(queue) => queue.drain_forever().await,
                        None => std::future::pending().await,
                    }
                };
                let rearm = async {
                    loop {
                        tokio::time::sleep(REARM_INTERVAL).await;
                        let _ = firewall.arm().await;
                    }
                };
                tokio::join!(discard_notifications, rearm);
            };
            let _ = tokio::time::timeout(max_duration, keep_open).await;
        }));
        Ok(())
    }

    /// Releases the held packets and disarms the rules. If disarming fails, the kernel disarms them within 2 s.
    pub(crate) async fn close(&mut self) -> Result<(), FirewallError> {
        if let Some(task) = self.rearm_task.take() {
            task.abort();
            // Wait for the task, so that a re-arm in progress cannot take effect after the disarm.
            let _ = task.await;
        }
        if let Some(queue) = &self.queue {
            queue.release();
        }
        let result = self.firewall.disarm().await;
        // Packets that matched before the disarm may still be on their way to the queue.
        if let Some(queue) = &self.queue {
            queue.release();
            tokio::time::sleep(IN_FLIGHT_DELAY).await;
            queue.release();
        }
        result
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        if let Some(task) = self.rearm_task.take() {
            task.abort();
        }
    }
}
