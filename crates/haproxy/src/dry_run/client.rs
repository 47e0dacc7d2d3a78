//! Sends a spec's routing tests to a sandboxed HAProxy (a *dry run*), and matches each request with its log entry.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;

use hafleet_identity::ExternalTrust;
use hafleet_model::spec::{ClientProtocol, RequestTarget, RouteTest};
use http::header::{CONNECTION, HOST};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Bytes;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::UnixStream;
use tokio::process::ChildStdout;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::sandbox::READY_LINE;

/// The default client address, from a documentation range (RFC 5737).
const DEFAULT_CLIENT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));
/// Rules may delay a response by several seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for the log entry after the response. Responses that HAProxy sends before any rule have no entry.
const LOG_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_TCP_BYTES: u64 = 1 << 16;
const MAX_BODY_BYTES: usize = 1 << 20;

/// HAProxy's log entry for one connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LogEntry {
    /// The termination state (Configuration Manual, section 8.5).
    pub(super) state: String,
    pub(super) frontend: String,
    /// Equal to the frontend if no backend was selected.
    pub(super) backend: String,
    pub(super) has_server: bool,
    /// The line number of the last backend selection rule that HAProxy evaluated, or 0 if there was none.
    pub(super) backend_rule_line: usize,
    /// The line number of the last rule of any other kind, such as `http-request`, or 0 if there was none.
    pub(super) other_rule_line: usize,
}

impl LogEntry {
    /// Parses a log line into the client's port and the entry.
    fn parse(line: &str) -> Option<(u16, Self)> {
        let fields: Vec<_> = line.split_whitespace().collect();
        let &[
            port,
            state,
            frontend,
            backend,
            server,
            backend_rule_line,
            other_rule_line,
        ] = fields.as_slice()
        else {
            return None;
        };
        let entry = Self {
            state: state.to_owned(),
            frontend: frontend.to_owned(),
            backend: backend.to_owned(),
            has_server: server != "<NOSRV>",
            backend_rule_line: backend_rule_line.parse().unwrap_or_default(),
            other_rule_line: other_rule_line.parse().unwrap_or_default(),
        };
        Some((port.parse().ok()?, entry))
    }
}

/// The status code and headers of a response.
pub(super) type ResponseHead = (u16, HeaderMap);

/// The clients of one dry-run HAProxy. A unique source port identifies each client in the log.
pub(super) struct Clients {
    pub(super) sockets: Vec<PathBuf>,
    trust: ExternalTrust,
    pending_by_port: Mutex<HashMap<u16, oneshot::Sender<LogEntry>>>,
    is_ready: tokio::sync::watch::Sender<bool>,
}

impl Clients {
    pub(super) fn new(sockets: Vec<PathBuf>, trust: ExternalTrust) -> Self {
        Self {
            sockets,
            trust,
            pending_by_port: Mutex::default(),
            is_ready: tokio::sync::watch::Sender::new(false),
        }
    }

    /// Passes each log entry to the client that waits for it, until HAProxy exits.
    pub(super) async fn read_log(&self, log: ChildStdout) -> io::Result<()> {
        let mut lines = BufReader::new(log).lines();
        while let Some(line) = lines.next_line().await? {
            if line == READY_LINE {
                self.is_ready.send_replace(true);
            } else if let Some((port, entry)) = LogEntry::parse(&line)
                && let Some(sender) = self.pending_by_port.lock().remove(&port)
            {
                // The receiver is gone if the client has timed out.
                let _ = sender.send(entry);
            }
        }
        Ok(())
    }

    /// Waits until clients can connect.
    pub(super) async fn ready(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self
            .is_ready
            .subscribe()
            .wait_for(|is_ready| *is_ready)
            .await;
    }

    /// Sends the request of `test` over `self.sockets[socket_index]`, as if from `source_port` to `destination`.
    /// Returns the response and the log entry, either of which may be missing. Fails if the request times out.
    pub(super) async fn send(
        &self,
        test: &RouteTest,
        target: &RequestTarget,
        socket_index: usize,
        destination: Option<IpAddr>,
        source_port: u16,
    ) -> Result<(Option<ResponseHead>, Option<LogEntry>), String> {
        let (sender, receiver) = oneshot::channel();
        self.pending_by_port.lock().insert(source_port, sender);
        let response = timeout(
            RESPONSE_TIMEOUT,
            self.exchange(test, target, socket_index, destination, source_port),
        )
        .await;
        let Ok(response) = response else {
            return Err(format!(
                "HAProxy did not respond within {} s",
                RESPONSE_TIMEOUT.as_secs()
            ));
        };
        let entry = timeout(LOG_TIMEOUT, receiver).await;
        // A connection that HAProxy closes is a valid outcome, not an error.
        Ok((response.ok().flatten(), entry.ok().and_then(Result::ok)))
    }

    async fn exchange(
        &self,
        test: &RouteTest,
        target: &RequestTarget,
        socket_index: usize,
        destination: Option<IpAddr>,
        source_port: u16,
    ) -> Result<Option<ResponseHead>, Box<dyn std::error::Error + Send + Sync>> {
        let path = self
            .sockets
            .get(socket_index)
            .ok_or("socket index out of range")?;
        let mut stream = UnixStream::connect(path).await?;
        let source = test.from.unwrap_or(DEFAULT_CLIENT_ADDRESS);
        let header = proxy_header(source, destination, source_port, target.port);
        stream.write_all(header.as_bytes()).await?;
        match target.protocol {
            ClientProtocol::Http => send_http_request(stream, test, target).await.map(Some),
            ClientProtocol::Https => {
                let stream = self.trust.connect(stream, &target.host).await?;
                send_http_request(stream, test, target).await.map(Some)
            }
            ClientProtocol::Tcp => {
                stream.shutdown().await?;
                let mut received = Vec::new();
                stream
                    .take(MAX_TCP_BYTES)
                    .read_to_end(&mut received)
                    .await?;
                Ok(None)
            }
        }
    }
}

/// Builds the PROXY protocol v1 header, which tells HAProxy the client's source and destination.
fn proxy_header(
    source: IpAddr,
    destination: Option<IpAddr>,
    source_port: u16,
    destination_port: u16,
) -> String {
    match source {
        IpAddr::V4(source) => {
            let destination = match destination {
                Some(IpAddr::V4(destination)) => destination,
                _ => Ipv4Addr::LOCALHOST,
            };
            format!("PROXY TCP4 {source} {destination} {source_port} {destination_port}\r\n")
        }
        IpAddr::V6(source) => {
            let destination = match destination {
                Some(IpAddr::V6(destination)) => destination,
                _ => Ipv6Addr::LOCALHOST,
            };
            format!("PROXY TCP6 {source} {destination} {source_port} {destination_port}\r\n")
        }
    }
}

async fn send_http_request(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    test: &RouteTest,
    target: &RequestTarget,
) -> Result<ResponseHead, Box<dyn std::error::Error + Send + Sync>> {
    let mut request = Request::builder()
        .method(test.method.as_deref().unwrap_or("GET"))
        .uri(&target.path);
    let has_header = |name: &http::HeaderName| {
        let mut names = test.headers.keys();
        names.any(|test_header| test_header.eq_ignore_ascii_case(name.as_str()))
    };
    for (name, value) in [(HOST, &*target.authority), (CONNECTION, "close")] {
        if !has_header(&name) {
            request = request.header(name, value);
        }
    }
    for (name, value) in &test.headers {
        request = request.header(name, value);
    }
    let request = request.body(Empty::<Bytes>::new())?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let response = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        // HAProxy logs the request only after it has sent the whole response.
        let _ = http_body_util::Limited::new(body, MAX_BODY_BYTES)
            .collect()
            .await;
        drop(sender);
        Ok((head.status.as_u16(), head.headers))
    };
    let (response, _) = tokio::join!(response, connection);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_entries_are_distinguished_from_other_output() {
        let (port, entry) = LogEntry::parse("7 SC web app a 12 -").unwrap();
        assert_eq!(
            (port, entry.backend_rule_line, entry.other_rule_line),
            (7, 12, 0)
        );
        assert!(entry.has_server && entry.state == "SC");
        assert_eq!(
            LogEntry::parse("[NOTICE] a message from a Lua script"),
            None
        );
    }
}
