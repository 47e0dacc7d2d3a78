//! Detects that the other end of an outgoing connection has stopped responding.
//!
//! HTTP/2 sends a ping when the connection is idle. Its own timeout cannot be short, because a ping waits behind the
//! data of a large request. [`Watchdog`] therefore judges the bytes instead: a connection works as long as it receives
//! any, or its backlog of outgoing bytes keeps draining.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};
use tonic::transport::Endpoint;

/// The timeout while outgoing bytes are waiting. It outlasts four consecutive retransmissions on a congested path.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(4);
/// HTTP/2's own timeout for a ping. It applies only if bytes keep moving, but the ping gets no response.
const PING_TIMEOUT: Duration = Duration::from_secs(60);

/// How often an idle connection is tested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeepAlive {
    /// Detects an unresponsive host within 1.5 s, which failover needs. Closing a connection by mistake is harmless:
    /// the node is not marked as dead, and the client reconnects immediately.
    Frequent,
    /// Detects an unresponsive host within 6.1 s, for a tenth of the cost.
    Rare,
}

impl KeepAlive {
    /// The time to wait for the response to a ping.
    const TIMEOUT: Duration = Duration::from_millis(1_100);

    fn interval(self) -> Duration {
        match self {
            Self::Frequent => Duration::from_millis(400),
            Self::Rare => Duration::from_secs(5),
        }
    }

    /// Makes `endpoint` send pings. Its streams must be wrapped in a started [`Watchdog`].
    pub fn configure(self, endpoint: Endpoint) -> Endpoint {
        endpoint
            .http2_keep_alive_interval(self.interval())
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
    }
}

/// A stream that fails with [`io::ErrorKind::TimedOut`] once it has made no progress for too long.
#[derive(Debug)]
pub struct Watchdog<S> {
    stream: S,
    /// The ping interval. `None` until [`Watchdog::start`].
    interval: Option<Duration>,
    /// Expires first when a ping is due, and again when its response is overdue. The second period starts only once
    /// this process has noticed the first, so a pause of this process is not blamed on the peer.
    timer: Pin<Box<Sleep>>,
    is_ping_due: bool,
    is_write_blocked: bool,
    /// Whether a write has blocked, and the peer has not responded since the last blocked write resumed.
    has_backlog: bool,
}

impl<S> Watchdog<S> {
    /// Wraps `stream` without watching it yet, because a handshake has its own timeout.
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            interval: None,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            is_ping_due: false,
            is_write_blocked: false,
            has_backlog: false,
        }
    }

    pub fn start(&mut self, keep_alive: KeepAlive) {
        self.interval = Some(keep_alive.interval());
        self.record_progress();
    }

    fn record_progress(&mut self) {
        self.is_ping_due = false;
        if let Some(interval) = self.interval {
            self.timer.as_mut().reset(Instant::now() + interval);
        }
    }

    fn poll_timeout<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        if self.interval.is_none() {
            return Poll::Pending;
        }
        loop {
            ready!(self.timer.as_mut().poll(context));
            if self.is_ping_due {
                let message = "the peer stopped responding";
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)));
            }
            self.is_ping_due = true;
            let timeout = match self.has_backlog {
                true => BACKLOG_TIMEOUT,
                false => KeepAlive::TIMEOUT,
            };
            self.timer.as_mut().reset(Instant::now() + timeout);
        }
    }

    fn watch_write(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let was_blocked = std::mem::replace(&mut self.is_write_blocked, written.is_pending());
        if written.is_pending() {
            self.has_backlog = true;
            return self.poll_timeout(context);
        }
        // A write that has not blocked proves nothing, because it has only filled a local buffer.
        if was_blocked {
            self.record_progress();
        }
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watchdog<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if read.is_pending() {
            return self.poll_timeout(context);
        }
        self.has_backlog = self.is_write_blocked;
        self.record_progress();
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watchdog<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.watch_write(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.watch_write(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;

    const BUFFER_LEN: usize = 1_000;

    fn watched_pair() -> (Watchdog<DuplexStream>, DuplexStream) {
        let (local, remote) = tokio::io::duplex(BUFFER_LEN);
        let mut local = Watchdog::new(local);
        local.start(KeepAlive::Frequent);
        (local, remote)
    }

    #[tokio::test(start_paused = true)]
    async fn writes_that_only_fill_a_buffer_do_not_delay_the_timeout() {
        let (mut local, _remote) = watched_pair();
        let started = Instant::now();
        tokio::time::sleep(Duration::from_millis(300)).await;
        local.write_all(b"ping").await.unwrap();
        let error = local.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed(), Duration::from_millis(1_500));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_upload_continues_until_the_peer_stops_reading() {
        let (mut local, mut remote) = watched_pair();
        let started = Instant::now();
        let _reader = tokio::spawn(async move {
            for _ in 0..20 {
                tokio::time::sleep(Duration::from_secs(3)).await;
                remote.read_exact(&mut [0; BUFFER_LEN]).await.unwrap();
            }
            remote
        });
        let error = local.write_all(&[0; 30 * BUFFER_LEN]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed(), Duration::from_millis(64_400));
    }

    #[tokio::test(start_paused = true)]
    async fn local_pause_leaves_the_peer_time_to_respond() {
        let (mut local, mut remote) = watched_pair();
        tokio::time::sleep(Duration::from_secs(10)).await;
        let respond = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            remote.write_u8(7).await.unwrap();
        };
        let (read, ()) = tokio::join!(local.read_u8(), respond);
        assert_eq!(read.unwrap(), 7);
    }
}
