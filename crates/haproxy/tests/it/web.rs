//! HTTP clients and servers for tests. Each server responds with its own name.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::harness::{WAIT_TIMEOUT, wait_until};

/// Starts a server on a free port of 127.0.0.1 that responds to every request with `name`.
pub(crate) async fn spawn_app(name: &'static str) -> SocketAddr {
    spawn_app_at("127.0.0.1:0", name).await
}

pub(crate) async fn spawn_app_at(address: &str, name: &'static str) -> SocketAddr {
    let listener = TcpListener::bind(address).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, name));
        }
    });
    address
}

/// Like [`spawn_app`], but waits for `delay` before it responds, and serves one request per connection.
pub(crate) async fn spawn_slow_app(name: &'static str, delay: Duration) -> SocketAddr {
    spawn_waiting_app(name, move || tokio::time::sleep(delay)).await
}

/// Like [`spawn_slow_app`], but awaits a future from `wait` before each response.
pub(crate) async fn spawn_waiting_app<W: Future<Output = ()> + Send>(
    name: &'static str,
    wait: impl FnOnce() -> W + Clone + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let wait = wait.clone();
            tokio::spawn(async move {
                let request = read_request(&mut stream).await;
                wait().await;
                let length = name.len();
                let response = format!(
                    "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{name}"
                );
                if request.is_ok_and(|request| !request.is_empty()) {
                    let _ = stream.write_all(response.as_bytes()).await;
                }
            });
        }
    });
    address
}

pub(crate) async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    name: &str,
) -> io::Result<()> {
    loop {
        if read_request(&mut stream).await?.is_empty() {
            return Ok(());
        }
        let length = name.len();
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{name}");
        stream.write_all(response.as_bytes()).await?;
    }
}

/// Starts a server whose response body is `name`, a space, and the head of the request.
pub(crate) async fn spawn_echo_app(name: &'static str) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let body = format!(
                    "{name} {}",
                    String::from_utf8_lossy(&read_request(&mut stream).await?)
                );
                let head = format!(
                    "HTTP/1.1 200 OK\r\nConnection: close\r\nX-App: {name}\r\nContent-Length: {}",
                    body.len()
                );
                stream
                    .write_all(format!("{head}\r\n\r\n{body}").as_bytes())
                    .await
            });
        }
    });
    address
}

/// Returns the YAML of one backend, with one [echo server](spawn_echo_app) and further `fields`, for each name.
pub(crate) async fn echo_backends(backends: &[(&'static str, &str)]) -> String {
    let mut text = "backends:\n".to_owned();
    for (name, fields) in backends {
        let port = spawn_echo_app(name).await.port();
        text += &format!(
            "- {{name: {name}, servers: [{{name: s, address: 127.0.0.1, port: {port}}}], {fields}}}\n"
        );
    }
    text
}

/// Sends a GET request for `HOST/PATH` to port 8080. Each of `headers` is `NAME: VALUE`.
pub(crate) async fn get(url: &str, headers: &[&str]) -> Response {
    let (host, path) = url.split_at(url.find('/').unwrap());
    let headers = headers
        .iter()
        .flat_map(|header| [header, "\r\n"])
        .collect::<String>();
    http_get(([127, 0, 0, 1], 8080).into(), host, path, &headers)
        .await
        .unwrap()
}

/// Reads one request, which must have no body. Returns an empty vector at EOF.
pub(crate) async fn read_request(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while !bytes.ends_with(b"\r\n\r\n") {
        if stream.read_buf(&mut bytes).await? == 0 {
            bytes.clear();
            break;
        }
    }
    Ok(bytes)
}

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The headers, by lower-case name.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Returns `SERVER PATH` for the response of an echo server, and otherwise the status.
    pub(crate) fn summary(&self) -> String {
        match (self.header("x-app"), self.body.split(' ').nth(2)) {
            (Some(server), Some(path)) => format!("{server} {path}"),
            _ => self.status.to_string(),
        }
    }
}

/// Sends a GET request on a new connection. Each line of `extra_headers` must end with CRLF.
pub(crate) async fn http_get(
    address: SocketAddr,
    host: &str,
    path: &str,
    extra_headers: &str,
) -> io::Result<Response> {
    let mut stream = TcpStream::connect(address).await?;
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{extra_headers}\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    parse_response(&text).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

fn parse_response(text: &str) -> Option<Response> {
    let (head, body) = text.split_once("\r\n\r\n")?;
    let mut lines = head.lines();
    let status = lines.next().and_then(|line| line.split(' ').nth(1));
    let headers = lines
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
        .collect();
    Some(Response {
        status: status?.parse().ok()?,
        headers,
        body: body.to_owned(),
    })
}

/// Runs `curl` with `arguments`, which end with the URL. Use it for TLS and HTTP/2.
pub(crate) fn curl(arguments: &[&str]) -> Response {
    let mut command = std::process::Command::new("curl");
    command.args(["-s", "-k", "-i", "-m", "10"]).args(arguments);
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    parse_response(&text).unwrap_or_else(|| panic!("curl {arguments:?}: {output:?}"))
}

/// Sends a GET request and returns the responding server's name. On failure, returns the HTTP status code or the I/O
/// error as text.
pub(crate) async fn served_by(address: SocketAddr, host: &str, path: &str) -> String {
    match http_get(address, host, path, "").await {
        Ok(response) if response.status == 200 => response.body,
        Ok(response) => response.status.to_string(),
        Err(error) => error.to_string(),
    }
}

/// A description of each failed request.
type Failures = Vec<String>;

/// Background clients that send requests until they are stopped.
pub(crate) struct Traffic {
    clients: JoinSet<Failures>,
    state: Arc<TrafficState>,
}

#[derive(Default)]
struct TrafficState {
    is_stopped: AtomicBool,
    /// The number of successful responses.
    responses: AtomicU64,
}

impl Traffic {
    /// Starts clients that each send a request every few milliseconds on a new connection.
    pub(crate) fn start(address: SocketAddr, client_count: usize) -> Self {
        Self::spawn_clients(client_count, move |state: Arc<TrafficState>| async move {
            let mut failures = Vec::new();
            let mut interval = tokio::time::interval(Duration::from_millis(5));
            interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while !state.is_stopped.load(Ordering::Relaxed) {
                interval.tick().await;
                match tokio::time::timeout(WAIT_TIMEOUT, http_get(address, "x", "/", "")).await {
                    Ok(Ok(response)) if response.status == 200 => {
                        state.responses.fetch_add(1, Ordering::Relaxed);
                    }
                    other => failures.push(format!("{other:?}")),
                }
            }
            failures
        })
    }

    /// Starts keep-alive clients, which reuse a connection until the server closes it.
    ///
    /// A response with `Connection: close` makes the client reconnect. A connection that closes without that header
    /// counts as a failure. The clients expect a one-byte body, so the test server must have a one-character name.
    pub(crate) fn start_keep_alive(address: SocketAddr, client_count: usize) -> Self {
        Self::spawn_clients(client_count, move |state: Arc<TrafficState>| async move {
            let mut failures = Vec::new();
            while !state.is_stopped.load(Ordering::Relaxed) {
                if let Err(error) = run_keep_alive_connection(address, &state).await {
                    failures.push(error.to_string());
                }
            }
            failures
        })
    }

    fn spawn_clients<C: Future<Output = Failures> + Send + 'static>(
        client_count: usize,
        client: impl Fn(Arc<TrafficState>) -> C,
    ) -> Self {
        let state = Arc::new(TrafficState::default());
        let clients = (0..client_count).map(|_| client(Arc::clone(&state)));
        Self {
            clients: clients.collect(),
            state,
        }
    }

    pub(crate) fn responses(&self) -> u64 {
        self.state.responses.load(Ordering::Relaxed)
    }

    /// Waits until `count` more requests have succeeded.
    pub(crate) async fn wait_for_responses(&self, count: u64) {
        let goal = self.responses() + count;
        wait_until("enough requests succeed", async || self.responses() >= goal).await;
    }

    pub(crate) async fn stop(self) -> Failures {
        self.state.is_stopped.store(true, Ordering::Relaxed);
        self.clients.join_all().await.concat()
    }

    /// Like [`Self::stop`], after reloads with the given `handover`. For `migrate`, ignores one connection reset,
    /// because that method loses one connection per several hundred reloads (docs/src/how-it-works.md).
    pub(crate) async fn stop_after(self, handover: &str) -> Failures {
        let mut failures = self.stop().await;
        let is_reset = |failure: &String| failure.contains("ConnectionReset");
        if let Some(index) = failures.iter().position(is_reset)
            && handover.starts_with("migrate")
        {
            failures.remove(index);
        }
        failures
    }
}

/// Sends requests on one connection until a response has `Connection: close`, or the traffic is stopped.
async fn run_keep_alive_connection(address: SocketAddr, state: &TrafficState) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    while !state.is_stopped.load(Ordering::Relaxed) {
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            .await?;
        let mut bytes = Vec::new();
        // Read until the blank line and the test server's one-byte body have arrived.
        while !matches!(bytes.as_slice(), [.., b'\r', b'\n', b'\r', b'\n', _]) {
            if stream.read_buf(&mut bytes).await? == 0 {
                break;
            }
        }
        // If the connection closed before a response, `head` is empty and the request counts as failed.
        let head = String::from_utf8_lossy(&bytes).to_ascii_lowercase();
        if !head.starts_with("http/1.1 200") {
            return Err(io::Error::other(format!("unexpected response: {head:?}")));
        }
        state.responses.fetch_add(1, Ordering::Relaxed);
        if head.contains("connection: close") {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(())
}

/// Reserves a port that refuses connections until its socket listens.
pub(crate) fn bind_without_listening() -> (TcpSocket, u16) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = socket.local_addr().unwrap().port();
    (socket, port)
}

/// Starts a server that responds with `name`. It passes enough health checks to be fully up and fails the next, and then
/// responds to no further check. Returns its port.
pub(crate) async fn spawn_freezing_app(name: &'static str) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut check_statuses = [200, 200, 200, 200, 500].into_iter();
        let mut unanswered = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let request = read_request(&mut stream).await.unwrap_or_default();
            let status = match request.starts_with(b"GET /health") {
                true => check_statuses.next(),
                false => Some(200),
            };
            let Some(status) = status else {
                unanswered.push(stream);
                continue;
            };
            let response = format!("HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n{name}");
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    port
}
