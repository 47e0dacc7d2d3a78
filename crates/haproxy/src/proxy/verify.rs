//! Verifies that a process is serving: it responds on its runtime socket with its own PID, and its original sockets are
//! still listening.
//!
//! The check never connects to a traffic port. A server behind `mode tcp` would see each probe, and a frontend at its
//! connection limit would appear dead.
//!
//! The expected sockets are those that the process had when it started. That set is complete, because HAProxy starts
//! only if it can bind all of its listeners. The configuration may list more addresses than the process listens on: a
//! frontend may be disabled, or an address may currently belong to another node.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::Inspector;
use super::adopt::ActiveProcess;
use crate::process::{ListeningSocket, ProcessId, first_closed, listening_or_expected};
use crate::render::Listener;
use crate::runtime::{Info, RuntimeError, RuntimeSocket};

#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    #[error("process {0} exited")]
    Exited(u32),
    #[error("process {pid} does not respond on its runtime socket")]
    Unresponsive { pid: u32, source: RuntimeError },
    #[error("process {found} responds on the runtime socket of process {expected}")]
    WrongProcess { expected: u32, found: u32 },
    /// A listener was closed or disabled.
    #[error("process {pid} is no longer listening on {address}")]
    ListenerClosed { pid: u32, address: SocketAddr },
}

impl VerifyError {
    /// Returns whether the agent lacked a file descriptor for the check.
    fn is_inconclusive(&self) -> bool {
        matches!(self, Self::Unresponsive { source: RuntimeError::Unreachable { source, .. }, .. }
            if source.raw_os_error() == Some(rustix::io::Errno::MFILE.raw_os_error()))
    }
}

/// Returns the listening sockets of `process`, which has just started serving. The configured `listeners` are the
/// fallback if the process cannot be inspected.
pub(super) fn listening_sockets(
    process: ProcessId,
    listeners: &[Listener],
) -> Arc<[ListeningSocket]> {
    listening_or_expected(process, |address| {
        let mut listeners = listeners.iter();
        listeners.any(|listener| listener.is_bound_to(address))
    })
    .into()
}

/// Checks once that `process` responds on its runtime `socket`, and that the `listening` sockets are still open.
async fn check_serving(
    process: ProcessId,
    socket: &Path,
    listening: &[ListeningSocket],
) -> Result<Info, VerifyError> {
    let pid = process.pid;
    if !process.is_alive() {
        return Err(VerifyError::Exited(pid));
    }
    let info = RuntimeSocket::new(socket).info().await;
    let info = info.map_err(|source| VerifyError::Unresponsive { pid, source })?;
    if info.pid != pid && info.pid != process.namespace_pid() {
        return Err(VerifyError::WrongProcess {
            expected: pid,
            found: info.pid,
        });
    }
    match first_closed(listening) {
        Some(ListeningSocket { address, .. }) => Err(VerifyError::ListenerClosed { pid, address }),
        None => Ok(info),
    }
}

impl Inspector {
    /// Returns whether the active process responds and holds its listening sockets. This method is cancel-safe.
    pub async fn is_serving(&self) -> bool {
        let Some(current) = self.live_process() else {
            return false;
        };
        self.check_active(&current).await.is_ok()
    }

    /// Checks that `active` serves. If the check is inconclusive, the previous result stands, without the [`Info`].
    pub(super) async fn check_active(
        &self,
        active: &ActiveProcess,
    ) -> Result<Option<Info>, VerifyError> {
        let result = check_serving(active.process, &active.socket, &active.sockets).await;
        let mut failing = self.shared.failing.lock();
        match result {
            Err(error) if error.is_inconclusive() && *failing != Some(active.process) => Ok(None),
            _ => {
                *failing = result.is_err().then_some(active.process);
                result.map(Some)
            }
        }
    }
}

/// Polls until `process` responds on `socket`, and calls `before_retry` between attempts. Fails immediately if the
/// process exits, and with the last error if `timeout` expires.
pub(super) async fn wait_until_serving(
    process: ProcessId,
    socket: &Path,
    timeout: Duration,
    before_retry: impl Fn(),
) -> Result<(), VerifyError> {
    let deadline = tokio::time::Instant::now() + timeout;
    loop {
        match check_serving(process, socket, &[]).await {
            Ok(_) => return Ok(()),
            Err(error @ VerifyError::Exited(_)) => return Err(error),
            Err(error) if tokio::time::Instant::now() >= deadline => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
        before_retry();
    }
}
