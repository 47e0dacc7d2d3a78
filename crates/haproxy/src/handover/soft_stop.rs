//! Soft-stops the old process and waits for it to close its listeners. The agent sends the signal itself instead of
//! using HAProxy's `-sf` option, so that it can verify the new process first.
//!
//! This is the last step of a reload. Closing a listener resets the TCP handshakes that are in progress on it, so the
//! agent can first block new SYNs and then wait for those handshakes to complete. That wait is the *settle time*.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use rustix::process::Signal;

use super::{HandoverError, Window};
use crate::process::{ListeningSocket, ProcessId, listening, max_rtt, still_open};

/// Sends SIGUSR1 to `old` and returns whether it closed its listening sockets within `timeout`.
///
/// While a [`Window`] is open, firewall rules block SYNs. If `window` is given, this function opens it and waits at
/// least `settle` before it sends the signal. SYNs **stay blocked** until the caller calls [`Window::close`], or until
/// the rules expire, at most 2 s after `max_window`.
///
/// # Errors
/// Fails if the process cannot be signalled or the window cannot be opened. The process is signalled even if the window
/// fails to open, so that the old and the new process do not both keep accepting connections.
pub(crate) async fn close_sockets(
    old: ProcessId,
    window: Option<&mut Window>,
    settle: Duration,
    timeout: Duration,
    max_window: Duration,
) -> Result<bool, HandoverError> {
    let sockets = listening(old).unwrap_or_default();
    let mut open_result = Ok(());
    if let Some(window) = window {
        let addresses: Vec<SocketAddr> = sockets.iter().map(|socket| socket.address).collect();
        // Querying the clients' RTTs takes tens of milliseconds on a busy machine, so do it before SYNs are blocked.
        let settle = settle_time(&addresses, settle);
        open_result = window.open(max_window).await;
        if open_result.is_ok() {
            tokio::time::sleep(settle).await;
        }
    }
    let was_running = old
        .signal(Signal::USR1)
        .map_err(|source| HandoverError::Signal {
            pid: old.pid,
            source,
        })?;
    let is_closed = !was_running || wait_until_closed(old, &sockets, timeout).await;
    open_result?;
    Ok(is_closed)
}

async fn wait_until_closed(old: ProcessId, sockets: &[ListeningSocket], timeout: Duration) -> bool {
    let closed = async {
        let mut poll = tokio::time::interval(Duration::from_millis(1));
        while still_open(old, sockets) {
            poll.tick().await;
        }
    };
    tokio::time::timeout(timeout, closed).await.is_ok()
}

/// The cap on the RTT-based settle time, so that one client on a slow link does not delay all others. A configured
/// settle time may exceed it.
const MAX_RTT_SETTLE: Duration = Duration::from_millis(500);

/// Added to the longest RTT estimate to allow for scheduling delays on both sides.
const RTT_MARGIN: Duration = Duration::from_millis(5);

/// Returns the settle time for the listeners at `addresses`: their clients' longest RTT plus [`RTT_MARGIN`], capped at
/// [`MAX_RTT_SETTLE`], but at least `minimum`.
pub(crate) fn settle_time(addresses: &[SocketAddr], minimum: Duration) -> Duration {
    let ports: BTreeSet<_> = addresses.iter().map(SocketAddr::port).collect();
    clamp_settle_time(ports.into_iter().filter_map(max_rtt).max(), minimum)
}

fn clamp_settle_time(max_rtt: Option<Duration>, minimum: Duration) -> Duration {
    let estimate = max_rtt.map_or(Duration::ZERO, |max_rtt| max_rtt + RTT_MARGIN);
    estimate.min(MAX_RTT_SETTLE).max(minimum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settle_time_follows_longest_rtt_within_bounds() {
        let ms = Duration::from_millis;
        assert_eq!(clamp_settle_time(None, ms(50)), ms(50));
        assert_eq!(clamp_settle_time(Some(ms(20)), ms(50)), ms(50));
        assert_eq!(clamp_settle_time(Some(ms(120)), ms(50)), ms(125));
        assert_eq!(clamp_settle_time(Some(ms(9_000)), ms(50)), ms(500));
        assert_eq!(clamp_settle_time(Some(ms(9_000)), ms(800)), ms(800));
    }
}
