//! The byte stream of an in-memory connection.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use hafleet_identity::Caller;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::time::{Instant, Sleep};
use tonic::transport::server::Connected;

use crate::network::{Path, lock};

/// The maximum number of bytes in flight in each direction.
const BUFFER_SIZE: usize = 64 * 1024;

/// The arrival time and length of each write in one direction that has not been read. Empty without a bandwidth limit.
type InFlight = Arc<Mutex<VecDeque<(Instant, usize)>>>;

/// One end of a connection. The stream discards a write during a partition, and every later write even after the
/// partition heals. If the process at either end dies, reads fail immediately.
pub struct MemoryStream {
    /// Always `Some` until the stream is dropped.
    inner: Option<DuplexStream>,
    path: Arc<Path>,
    either_killed: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// Whether `either_killed` has completed. A completed future must not be polled again.
    is_reset: bool,
    caller: Caller,
    has_lost_bytes: bool,
    sent: InFlight,
    arriving: InFlight,
    next_arrival: Pin<Box<Sleep>>,
}

impl MemoryStream {
    /// Returns the client and server ends of a connection along `path`. The server sees the client as `caller`.
    pub(crate) fn pair(path: Path, caller: &Caller) -> (Self, Self) {
        let (client, server) = tokio::io::duplex(BUFFER_SIZE);
        let reverse_path = Arc::new(path.reversed());
        let (to_server, to_client) = (InFlight::default(), InFlight::default());
        let new_stream = |inner, path: Arc<Path>, sent: &InFlight, arriving: &InFlight| Self {
            sent: Arc::clone(sent),
            arriving: Arc::clone(arriving),
            next_arrival: Box::pin(tokio::time::sleep_until(Instant::now())),
            inner: Some(inner),
            either_killed: Box::pin(path.either_killed()),
            is_reset: false,
            path,
            caller: caller.clone(),
            has_lost_bytes: false,
        };
        (
            new_stream(client, Arc::new(path), &to_server, &to_client),
            new_stream(server, reverse_path, &to_client, &to_server),
        )
    }

    fn inner(&mut self) -> io::Result<Pin<&mut DuplexStream>> {
        let inner = self.inner.as_mut().map(Pin::new);
        inner.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl Drop for MemoryStream {
    fn drop(&mut self) {
        let Some(inner) = self.inner.take() else {
            return;
        };
        // The close must not reach the other end across a partition.
        if self.has_lost_bytes || self.path.is_partitioned() {
            self.path.defer_close(inner);
        }
    }
}

impl AsyncRead for MemoryStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_reset || self.either_killed.as_mut().poll(context).is_ready() {
            self.is_reset = true;
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let arriving = Arc::clone(&self.arriving);
        let mut arriving = lock(&arriving);
        let Some((arrives_at, unread)) = arriving.front_mut() else {
            return self.inner()?.poll_read(context, buffer);
        };
        if *arrives_at > Instant::now() {
            self.next_arrival.as_mut().reset(*arrives_at);
            ready!(self.next_arrival.as_mut().poll(context));
        }
        let len = buffer.remaining().min(*unread);
        let mut arrived = ReadBuf::new(buffer.initialize_unfilled_to(len));
        ready!(self.inner()?.poll_read(context, &mut arrived))?;
        let count = arrived.filled().len();
        buffer.advance(count);
        *unread -= count;
        if *unread == 0 {
            arriving.pop_front();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MemoryStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.path.is_partitioned() {
            self.has_lost_bytes = true;
        }
        if self.has_lost_bytes {
            return Poll::Ready(Ok(bytes.len()));
        }
        // Hold the lock while writing, so that the reader cannot see the bytes before their arrival time.
        let sent = Arc::clone(&self.sent);
        let mut sent = lock(&sent);
        let count = ready!(self.inner()?.poll_write(context, bytes))?;
        sent.extend(self.path.send(count).map(|arrives_at| (arrives_at, count)));
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_lost_bytes || self.path.is_partitioned() {
            return Poll::Ready(Ok(()));
        }
        self.inner()?.poll_shutdown(context)
    }
}

impl Connected for MemoryStream {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}
