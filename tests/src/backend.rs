//! Minimal HTTP servers that receive the requests forwarded by HAProxy.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::namespace::Namespace;
use crate::request::runtime;

/// The empty line that ends the headers of a request. Requests are assumed to have no body.
const END_OF_HEADERS: &[u8] = b"\r\n\r\n";

/// An HTTP server with a fixed response. It keeps connections alive unless the client sends `Connection: close`, and
/// stops on drop.
#[derive(Debug)]
pub struct BackendServer {
    address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl BackendServer {
    /// Starts a server in `namespace` that responds with `name`. The server is listening when this returns.
    pub fn start(namespace: &Namespace, address: SocketAddr, name: &str) -> Self {
        Self::start_with_delay(namespace, address, name, Duration::ZERO)
    }

    pub fn start_with_delay(
        namespace: &Namespace,
        address: SocketAddr,
        name: &str,
        delay: Duration,
    ) -> Self {
        let response = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{name}",
            name.len()
        );
        Self::start_with_response(namespace, address, response, delay)
    }

    /// Starts a server that sends `response` verbatim after `delay`.
    pub fn start_with_response(
        namespace: &Namespace,
        address: SocketAddr,
        response: String,
        delay: Duration,
    ) -> Self {
        let listener = namespace.run(|| std::net::TcpListener::bind(address));
        let listener =
            listener.unwrap_or_else(|error| panic!("cannot listen on {address}: {error}"));
        listener
            .set_nonblocking(true)
            .expect("listener should support non-blocking mode");
        let (stop, stopped) = oneshot::channel();
        let thread = namespace.spawn_thread(move || {
            runtime().block_on(async {
                let listener = TcpListener::from_std(listener)
                    .expect("listener should register with the runtime");
                tokio::select! {
                    () = serve(listener, response.into_bytes().into(), delay) => {}
                    _ = stopped => {}
                }
            });
        });
        Self {
            address,
            stop: Some(stop),
            thread: Some(thread),
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for BackendServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn serve(listener: TcpListener, response: Arc<[u8]>, delay: Duration) {
    loop {
        if let Ok((stream, _)) = listener.accept().await {
            let response = Arc::clone(&response);
            tokio::spawn(async move {
                // The client may disconnect at any time.
                let _ = serve_connection(stream, &response, delay).await;
            });
        }
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    response: &[u8],
    delay: Duration,
) -> std::io::Result<()> {
    let _ = stream.set_nodelay(true);
    let (mut pending, mut buffer) = (Vec::new(), [0_u8; 4096]);
    loop {
        let length = stream.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        pending.extend_from_slice(&buffer[..length]);
        while let Some(end) = pending
            .windows(END_OF_HEADERS.len())
            .position(|window| window == END_OF_HEADERS)
        {
            let head: Vec<u8> = pending.drain(..end + END_OF_HEADERS.len()).collect();
            if !delay.is_zero() {
                sleep(delay).await;
            }
            stream.write_all(response).await?;
            if String::from_utf8_lossy(&head)
                .to_ascii_lowercase()
                .contains("\r\nconnection: close")
            {
                return Ok(());
            }
        }
    }
}
