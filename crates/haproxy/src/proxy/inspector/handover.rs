//! Hides reloads from the tasks that query HAProxy.
//!
//! During a *handover*, the old process closes its runtime socket, and may exit, before the new process becomes the
//! active one. A query in that gap would find HAProxy unreachable or stopped, although it is serving.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::Inspector;
use crate::runtime::{RuntimeError, RuntimeSocket};

/// How long a query waits for handovers to finish.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// Marks a handover as in progress until it is dropped.
pub(in crate::proxy) struct HandoverGuard(watch::Sender<bool>);

impl Drop for HandoverGuard {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

impl Inspector {
    pub(in crate::proxy) fn begin_handover(&self) -> HandoverGuard {
        self.shared.is_handing_over.send_replace(true);
        HandoverGuard(self.shared.is_handing_over.clone())
    }

    pub(in crate::proxy) fn is_handing_over(&self) -> bool {
        *self.shared.is_handing_over.borrow()
    }

    /// Runs `query`. If it overlaps a handover, and its result is not `is_reliable`, repeats it after the handover.
    pub(in crate::proxy) async fn across_handovers<F: Future>(
        &self,
        query: impl Fn() -> F,
        is_reliable: impl Fn(&F::Output) -> bool,
    ) -> F::Output {
        let mut handovers = self.shared.is_handing_over.subscribe();
        let mut deadline = None;
        loop {
            let result = query().await;
            let has_overlapped = *handovers.borrow() || handovers.has_changed().unwrap_or(false);
            if !has_overlapped || is_reliable(&result) {
                return result;
            }
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + MAX_WAIT);
            if Instant::now() >= deadline {
                return result;
            }
            // Repeat the query even after a timeout, because the new process may be active already.
            let _ = timeout_at(deadline, handovers.wait_for(|is_active| !is_active)).await;
        }
    }

    /// Runs `query` on the runtime socket of the active process. Returns `None` if HAProxy is not running.
    pub(in crate::proxy) async fn query_active<T, F: Future<Output = Result<T, RuntimeError>>>(
        &self,
        query: impl Fn(RuntimeSocket) -> F,
    ) -> Result<Option<T>, RuntimeError> {
        let attempt = || async {
            match self.live_process() {
                Some(active) => query(RuntimeSocket::new(active.socket)).await.map(Some),
                None => Ok(None),
            }
        };
        self.across_handovers(attempt, |result| matches!(result, Ok(Some(_))))
            .await
    }
}
