//! The wrapper around every connection, which carries the peer's identity and enforces revocation and timeouts.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tonic::transport::server::Connected;

use crate::admission::ConnectionPermit;
use crate::live::RevocationGuard;

/// A connection over the transport `S`, with information `P` about its peer.
#[derive(Debug)]
pub struct PeerStream<S, P> {
    stream: S,
    peer: P,
    /// Bytes that were already read from `stream`. Reads return these bytes first.
    buffered: Vec<u8>,
    guard: Option<RevocationGuard>,
    read_deadline: Option<ReadDeadline>,
    /// This connection's slot under the listener's connection limits. Dropping the connection frees the slot.
    _permit: Option<ConnectionPermit>,
}

/// A deadline for receiving a minimum number of bytes.
#[derive(Debug)]
struct ReadDeadline {
    deadline: Pin<Box<Sleep>>,
    remaining_bytes: usize,
}

impl<S, P> PeerStream<S, P> {
    pub(crate) fn new(stream: S, peer: P) -> Self {
        Self {
            stream,
            peer,
            buffered: Vec::new(),
            guard: None,
            read_deadline: None,
            _permit: None,
        }
    }

    /// Makes reads and writes fail once `guard` signals that the peer's certificate is revoked or has expired.
    pub(crate) fn with_guard(self, guard: Option<RevocationGuard>) -> Self {
        Self { guard, ..self }
    }

    /// Makes reads fail unless the first `bytes` bytes arrive within `timeout`.
    pub(crate) fn with_read_deadline(self, timeout: Duration, bytes: usize) -> Self {
        let deadline = Box::pin(tokio::time::sleep(timeout));
        let read_deadline = Some(ReadDeadline {
            deadline,
            remaining_bytes: bytes,
        });
        Self {
            read_deadline,
            ..self
        }
    }

    pub(crate) fn with_permit(self, permit: ConnectionPermit) -> Self {
        Self {
            _permit: Some(permit),
            ..self
        }
    }

    /// Pushes back bytes that were already read, so that the next reads return them.
    pub(crate) fn with_buffered(self, buffered: Vec<u8>) -> Self {
        Self { buffered, ..self }
    }

    pub fn peer(&self) -> &P {
        &self.peer
    }
}

impl<S, P: Clone + Send + Sync + 'static> Connected for PeerStream<S, P> {
    type ConnectInfo = P;

    fn connect_info(&self) -> P {
        self.peer.clone()
    }
}

impl<S: AsyncRead + Unpin, P: Unpin> AsyncRead for PeerStream<S, P> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let closed = this.guard.as_mut().map(|guard| guard.poll_closed(context));
        if let Some(Poll::Ready(error)) = closed {
            return Poll::Ready(Err(error));
        }
        if !this.buffered.is_empty() {
            let count = this.buffered.len().min(buffer.remaining());
            buffer.put_slice(this.buffered.drain(..count).as_slice());
            return Poll::Ready(Ok(()));
        }
        let filled_before = buffer.filled().len();
        let result = Pin::new(&mut this.stream).poll_read(context, buffer);
        let Some(read_deadline) = &mut this.read_deadline else {
            return result;
        };
        read_deadline.remaining_bytes = read_deadline
            .remaining_bytes
            .saturating_sub(buffer.filled().len() - filled_before);
        if read_deadline.remaining_bytes == 0 {
            this.read_deadline = None;
        } else if read_deadline.deadline.as_mut().poll(context).is_ready() {
            let error = io::Error::new(io::ErrorKind::TimedOut, "the peer timed out");
            return Poll::Ready(Err(error));
        }
        result
    }
}

impl<S: AsyncWrite + Unpin, P: Unpin> AsyncWrite for PeerStream<S, P> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.guard.as_ref().map_or(Ok(()), RevocationGuard::check)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.guard.as_ref().map_or(Ok(()), RevocationGuard::check)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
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
