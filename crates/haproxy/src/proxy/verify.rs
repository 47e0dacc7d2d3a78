//! Whether a process serves: it answers on its runtime socket as itself, and the kernel has the sockets listening that it had
//! when it began to.
//!
//! Nobody connects to the ports of the traffic: a server behind `mode tcp` would see each connection, and a frontend at its
//! limit would look dead. Nor is the configuration's text asked where a process listens: a proxy may be disabled, an address
//! may be another node's just now. HAProxy itself starts only with all of its listeners.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::process::{ListeningSocket, ProcessId, first_closed, listening_or};
use crate::render::Listener;
use crate::runtime::{Info, RuntimeError, RuntimeSocket};

/// Why a process does not serve.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// It ended.
    #[error("process {0} exited")]
    Ended(u32),
    /// It does not answer.
    #[error("process {pid} does not respond on its runtime socket")]
    Silent {
        /// The process.
        pid: u32,
        /// What was tried.
        source: RuntimeError,
    },
    /// Another process answers on its socket.
    #[error("process {found} responds on the runtime socket of process {expected}")]
    Another {
        /// Who should answer.
        expected: u32,
        /// Who does.
        found: u32,
    },
    /// A listener of its is closed or disabled.
    #[error("process {pid} is no longer listening on {address}")]
    Closed {
        /// The process.
        pid: u32,
        /// Where it listened.
        address: SocketAddr,
    },
}

/// The sockets on which `process` listens, which has just begun to serve; `listeners` is what its configuration's text tells.
pub(super) fn sockets(process: ProcessId, listeners: &[Listener]) -> Arc<[ListeningSocket]> {
    listening_or(process, |address| {
        let mut listeners = listeners.iter();
        listeners.any(|listener| listener.is_at(address))
    })
    .into()
}

/// Looks once whether `process` serves, which had `sockets` when it began to.
pub(super) async fn serves(
    process: ProcessId,
    socket: &Path,
    sockets: &[ListeningSocket],
) -> Result<Info, VerifyError> {
    let pid = process.pid;
    if !process.is_alive() {
        return Err(VerifyError::Ended(pid));
    }
    let info = RuntimeSocket::new(socket).info().await;
    let info = info.map_err(|source| VerifyError::Silent { pid, source })?;
    if info.pid != process.own_id() {
        return Err(VerifyError::Another {
            expected: pid,
            found: info.pid,
        });
    }
    match first_closed(sockets) {
        Some(ListeningSocket { address, .. }) => Err(VerifyError::Closed { pid, address }),
        None => Ok(info),
    }
}

/// Looks until `process` serves, or `deadline` has passed; then the last obstacle is the error. `find_socket` comes before
/// each further look.
pub(super) async fn comes_to_serve(
    process: ProcessId,
    socket: &Path,
    deadline: Duration,
    find_socket: impl Fn(),
) -> Result<(), VerifyError> {
    let end = tokio::time::Instant::now() + deadline;
    loop {
        match serves(process, socket, &[]).await {
            Ok(_) => return Ok(()),
            Err(error @ VerifyError::Ended(_)) => return Err(error),
            Err(error) if tokio::time::Instant::now() >= end => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
        find_socket();
    }
}
