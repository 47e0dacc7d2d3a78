//! The application servers behind the fleet. Each response names the service and the server.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Uri, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::connection::websocket;
use super::lock;
use super::queue::Queue;

pub(super) const SERVER_NETWORK: &str = "10.88.0.0/16";
pub(super) const SERVER_PORT: u16 = 9000;
pub(super) const HEALTH_PATH: &str = "/healthz";
/// Like [`HEALTH_PATH`], but a request without [`CHECK_HEADER`] is denied.
pub(super) const PRIVATE_HEALTH_PATH: &str = "/private/healthz";
pub(super) const CHECK_HEADER: &str = "x-check";
/// A request for this path restarts the server, which closes its connections.
pub(super) const RESTART_PATH: &str = "/restart";
/// Every server responds to this path with status 500.
pub(super) const BROKEN_PATH: &str = "/broken";
/// A request for this path occupies the server for the milliseconds in its query. Other requests take no time.
pub(super) const EXPENSIVE_PATH: &str = "/expensive";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerState {
    Healthy,
    /// Shutting down gracefully: fails its check, closes WebSockets, and serves other requests.
    Terminating,
    /// Refuses connections.
    Crashed,
    /// Accepts connections, but never responds.
    Frozen,
    /// Passes its check, but responds to other requests with status 500.
    Failing,
    /// Passes its check, but never responds to other requests.
    Hanging,
}

/// The number of times that each POST, identified by its URI, has reached any server of a service.
pub(super) type PostDeliveries = Arc<Mutex<BTreeMap<String, u32>>>;

/// A running server, which crashes on drop.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) address: Ipv4Addr,
    pub(super) state: watch::Sender<ServerState>,
    pub(super) queue: Arc<Mutex<Queue>>,
    task: AbortHandle,
}

#[derive(Clone)]
struct Application {
    /// `SERVICE ADDRESS`
    name: Bytes,
    posts: PostDeliveries,
    queue: Arc<Mutex<Queue>>,
    state: watch::Sender<ServerState>,
}

impl Server {
    pub(super) fn start(
        runtime: &Handle,
        service: &str,
        address: Ipv4Addr,
        posts: PostDeliveries,
    ) -> Self {
        let state = watch::Sender::new(ServerState::Healthy);
        let queue = Arc::default();
        let application = Application {
            name: format!("{service} {address}").into(),
            posts,
            queue: Arc::clone(&queue),
            state: state.clone(),
        };
        let task = runtime.spawn(application.listen(address)).abort_handle();
        Self {
            address,
            state,
            queue,
            task,
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.state.send_replace(ServerState::Crashed);
        self.task.abort();
    }
}

impl Application {
    async fn listen(self, address: Ipv4Addr) {
        loop {
            self.wait_for(|state| state != ServerState::Crashed).await;
            let listener = TcpListener::bind((address, SERVER_PORT)).await;
            let listener = listener.expect("server address should be free");
            tokio::select! {
                () = self.accept(listener) => {}
                () = self.wait_for(|state| state == ServerState::Crashed) => {}
            }
        }
    }

    /// Serves connections. Dropping the future closes them.
    async fn accept(&self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                continue;
            };
            while connections.try_join_next().is_some() {}
            let application = self.clone();
            let service = service_fn(move |request| application.clone().respond(request));
            let connection = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service);
            connections.spawn(connection.with_upgrades());
        }
    }

    async fn respond(
        self,
        mut request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        if request.method() == Method::POST {
            *lock(&self.posts)
                .entry(request.uri().to_string())
                .or_default() += 1;
        }
        self.wait_in_queue(request.uri()).await;
        let state = *self.state.borrow();
        let response = Response::builder();
        let response = match (request.uri().path(), state) {
            (_, ServerState::Frozen) => pending().await,
            (PRIVATE_HEALTH_PATH, _) if !request.headers().contains_key(CHECK_HEADER) => {
                response.status(StatusCode::FORBIDDEN)
            }
            (HEALTH_PATH | PRIVATE_HEALTH_PATH, ServerState::Terminating) => {
                response.status(StatusCode::SERVICE_UNAVAILABLE)
            }
            (HEALTH_PATH | PRIVATE_HEALTH_PATH, _) => response,
            (RESTART_PATH, _) => {
                tokio::spawn(self.clone().restart());
                response
            }
            (_, ServerState::Hanging) => pending().await,
            (BROKEN_PATH, _) | (_, ServerState::Failing) => {
                response.status(StatusCode::INTERNAL_SERVER_ERROR)
            }
            _ if request.headers().contains_key(header::UPGRADE) => {
                tokio::spawn(
                    self.clone()
                        .serve_websocket(hyper::upgrade::on(&mut request)),
                );
                response
                    .status(StatusCode::SWITCHING_PROTOCOLS)
                    .header(header::CONNECTION, "upgrade")
                    .header(header::UPGRADE, "websocket")
                    .header(header::SEC_WEBSOCKET_ACCEPT, websocket::ACCEPT)
            }
            _ => response,
        };
        Ok(response
            .body(Full::new(self.name))
            .expect("response should be valid"))
    }

    async fn wait_in_queue(&self, uri: &Uri) {
        let query = uri.query().filter(|_| uri.path() == EXPENSIVE_PATH);
        let work = query.and_then(|millis| millis.parse().ok()).unwrap_or(0);
        let delay = lock(&self.queue).push(Instant::now(), Duration::from_millis(work));
        if !delay.is_zero() {
            sleep(delay).await;
        }
    }

    /// Replies to each message with the server's name.
    async fn serve_websocket(self, upgrade: OnUpgrade) -> Option<()> {
        let mut stream = TokioIo::new(upgrade.await.ok()?);
        let mut message = websocket::EMPTY_MESSAGE;
        loop {
            tokio::select! {
                read = stream.read_exact(&mut message) => read.ok()?,
                () = self.wait_for(|state| state == ServerState::Crashed) => return None,
            };
            let opcode = match *self.state.borrow() {
                ServerState::Frozen => continue,
                ServerState::Terminating => websocket::CLOSE,
                _ => websocket::TEXT,
            };
            stream
                .write_all(&websocket::frame(opcode, &self.name))
                .await
                .ok()?;
        }
    }

    async fn restart(self) {
        // Let the response to the request leave first.
        sleep(Duration::from_millis(100)).await;
        let previous = self.state.send_replace(ServerState::Crashed);
        sleep(Duration::from_secs(1)).await;
        // Another event may have changed the state meanwhile.
        if *self.state.borrow() == ServerState::Crashed {
            self.state.send_replace(previous);
        }
    }

    async fn wait_for(&self, condition: impl Fn(ServerState) -> bool) {
        // The channel cannot close, because `self` is a sender.
        let _ = self
            .state
            .subscribe()
            .wait_for(|state| condition(*state))
            .await;
    }
}
