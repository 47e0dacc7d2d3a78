//! A TCP proxy with which a test can stall or break connections to etcd.

use std::net::SocketAddr;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) struct TcpProxy {
    pub(crate) address: SocketAddr,
    state: watch::Sender<State>,
    task: JoinHandle<()>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// Connections stay open, but no data is forwarded.
    Stalled,
    /// Existing and new connections are closed.
    Closed,
}

impl Drop for TcpProxy {
    fn drop(&mut self) {
        self.close();
        self.task.abort();
    }
}

impl TcpProxy {
    pub(crate) async fn start(upstream: SocketAddr) -> Self {
        let listener = TcpListener::bind((upstream.ip(), 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (state, state_receiver) = watch::channel(State::Open);
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (forward_state, mut close_state) =
                    (state_receiver.clone(), state_receiver.clone());
                tokio::spawn(async move {
                    tokio::select! {
                        () = forward(client, upstream, forward_state) => {}
                        _ = close_state.wait_for(|state| *state == State::Closed) => {}
                    }
                });
            }
        });
        Self {
            address,
            state,
            task,
        }
    }

    pub(crate) fn close(&self) {
        self.state.send_replace(State::Closed);
    }

    pub(crate) fn stall(&self) {
        self.state.send_replace(State::Stalled);
    }

    /// Accepts connections again and forwards any stalled data.
    pub(crate) fn open(&self) {
        self.state.send_replace(State::Open);
    }
}

async fn forward(client: TcpStream, upstream: SocketAddr, state_receiver: watch::Receiver<State>) {
    if let Ok(stream) = TcpStream::connect(upstream).await {
        let (from_client, to_client) = client.into_split();
        let (from_upstream, to_upstream) = stream.into_split();
        tokio::select! {
            () = pump(from_client, to_upstream, state_receiver.clone()) => {}
            () = pump(from_upstream, to_client, state_receiver) => {}
        }
    }
}

/// Copies bytes while the proxy is open, until either side closes.
async fn pump(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut state_receiver: watch::Receiver<State>,
) {
    let mut bytes = vec![0; 16 * 1024];
    loop {
        let Ok(count @ 1..) = from.read(&mut bytes).await else {
            return;
        };
        let is_open = state_receiver
            .wait_for(|state| *state == State::Open)
            .await
            .is_ok();
        if !is_open || to.write_all(&bytes[..count]).await.is_err() {
            return;
        }
    }
}
