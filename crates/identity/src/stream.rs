//! The one way in which a connection is wrapped: with what is known of its other side, and with what ends it early.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tonic::transport::server::Connected;

use crate::admission::Place;
use crate::live::RevocationGuard;

/// A connection over `S`, to `P`.
#[derive(Debug)]
pub struct PeerStream<S, P> {
    stream: S,
    peer: P,
    first: Vec<u8>,
    guard: Option<RevocationGuard>,
    limit: Option<TimeLimit>,
    /// Free again when the connection is gone.
    _place: Option<Place>,
}

/// The time within which so many bytes have to come.
#[derive(Debug)]
struct TimeLimit {
    deadline: Pin<Box<Sleep>>,
    lacking: usize,
}

impl<S, P> PeerStream<S, P> {
    pub(crate) fn new(stream: S, peer: P) -> Self {
        Self {
            stream,
            peer,
            first: Vec::new(),
            guard: None,
            limit: None,
            _place: None,
        }
    }

    /// The same, broken when a certificate is revoked to which it is tied.
    pub(crate) fn guarded(self, guard: Option<RevocationGuard>) -> Self {
        Self { guard, ..self }
    }

    /// The same, broken when its first `bytes` have not come within `time`.
    pub(crate) fn limited(self, time: Duration, bytes: usize) -> Self {
        let deadline = Box::pin(tokio::time::sleep(time));
        let limit = Some(TimeLimit {
            deadline,
            lacking: bytes,
        });
        Self { limit, ..self }
    }

    /// The same with what counts it as open.
    pub(crate) fn placed(self, place: Place) -> Self {
        Self {
            _place: Some(place),
            ..self
        }
    }

    /// The same, where `first` was read already, and is read again from here.
    pub(crate) fn unread(self, first: Vec<u8>) -> Self {
        Self { first, ..self }
    }

    /// The other end.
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
        let cut = this.guard.as_mut().map(|guard| guard.poll_cut(context));
        if let Some(Poll::Ready(cut)) = cut {
            return Poll::Ready(Err(cut));
        }
        if !this.first.is_empty() {
            let count = this.first.len().min(buffer.remaining());
            buffer.put_slice(this.first.drain(..count).as_slice());
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut this.stream).poll_read(context, buffer);
        let Some(limit) = &mut this.limit else {
            return read;
        };
        limit.lacking = limit.lacking.saturating_sub(buffer.filled().len() - before);
        if limit.lacking == 0 {
            this.limit = None;
        } else if limit.deadline.as_mut().poll(context).is_ready() {
            let slow = io::Error::new(io::ErrorKind::TimedOut, "the peer timed out");
            return Poll::Ready(Err(slow));
        }
        read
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
