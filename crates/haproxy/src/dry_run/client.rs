//! Sends requests to a dry-run HAProxy, as a real client would.
//!
//! A *dry run* is a sandboxed HAProxy for routing tests. It cannot reach its servers, and each bind is replaced with a
//! Unix socket. Each connection therefore starts with a PROXY protocol header that supplies IP addresses and ports.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use futures_util::stream;
use hafleet_haproxy_config::dry_run::{DryRun, DryRunBind};
use hafleet_identity::ExternalTrust;
use hafleet_model::spec::{ClientProtocol, RequestTarget, RouteTest};
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, UPGRADE};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use http_body_util::{BodyExt as _, Either, Empty, Limited, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::log::{LogEntry, RequestLog};
use super::trace::HttpVersion;

/// The default client addresses, from the documentation ranges (RFC 5737 and RFC 3849).
const DEFAULT_IPV4_CLIENT: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const DEFAULT_IPV6_CLIENT: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
/// The start of Linux's ephemeral port range. Each request gets its own source port, which identifies its log entry.
/// Enough ports remain for the maximum number of routing tests (`RouteTest::MAX_COUNT`), with two requests each.
const FIRST_SOURCE_PORT: u16 = 32_768;
/// The timeout is long, because a rule such as `tarpit` may delay a response by several seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_TCP_BYTES: u64 = 1 << 16;
const MAX_BODY_BYTES: usize = 1 << 20;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// The status code and headers of a response.
pub(super) type ResponseHead = (u16, HeaderMap);

/// A request, with the bind and the addresses of its connection.
pub(super) struct ClientRequest<'a> {
    test: &'a RouteTest,
    pub(super) target: RequestTarget,
    /// The index of `bind` in `DryRun::binds`. The bind's Unix socket has the same index in `Client::sockets`.
    pub(super) socket: usize,
    pub(super) bind: &'a DryRunBind,
    source: IpAddr,
    /// The destination address, or `None` if neither the test nor the bind determines one.
    pub(super) destination: Option<IpAddr>,
}

impl<'a> ClientRequest<'a> {
    pub(super) fn new(test: &'a RouteTest, dry_run: &'a DryRun) -> Result<Self, String> {
        let target = test.target()?;
        // The destination that the test specifies, either in `to` or as an IP address in its URL.
        let requested_destination = test.to.or_else(|| target.host.parse().ok());
        let is_ipv6 = requested_destination
            .or(test.from)
            .is_some_and(|address| address.is_ipv6());
        let socket = dry_run.socket_for(target.port, requested_destination, is_ipv6)?;
        let bind = dry_run
            .binds
            .get(socket)
            .ok_or("socket index out of range")?;
        let destination = requested_destination.or_else(|| bind.sole_address(target.port));
        let source = test.from.unwrap_or(match destination {
            Some(IpAddr::V6(_)) => DEFAULT_IPV6_CLIENT.into(),
            _ => DEFAULT_IPV4_CLIENT.into(),
        });
        Ok(Self {
            test,
            target,
            socket,
            bind,
            source,
            // A PROXY header cannot mix address families.
            destination: destination.filter(|address| address.is_ipv6() == source.is_ipv6()),
        })
    }

    pub(super) fn host(&self) -> &str {
        let mut headers = self.test.headers.iter();
        let host = headers.find(|(name, _)| name.eq_ignore_ascii_case("host"));
        host.map_or(&self.target.authority, |(_, host)| host)
    }

    /// Returns the newest HTTP version that a client would attempt, or `None` for a plain TCP connection.
    pub(super) fn preferred_version(&self) -> Option<HttpVersion> {
        match self.target.protocol {
            ClientProtocol::Tcp => None,
            _ if self.bind.is_http2_only => Some(HttpVersion::Http2),
            // HTTP/2 cannot express a malformed host.
            ClientProtocol::Https if self.host().parse::<Authority>().is_ok() => {
                Some(HttpVersion::Http2)
            }
            ClientProtocol::Http | ClientProtocol::Https => Some(HttpVersion::Http1),
        }
    }

    fn proxy_header(&self, source_port: u16) -> String {
        let (family, loopback) = match self.source {
            IpAddr::V4(_) => ("TCP4", IpAddr::from(Ipv4Addr::LOCALHOST)),
            IpAddr::V6(_) => ("TCP6", IpAddr::from(Ipv6Addr::LOCALHOST)),
        };
        let (source, destination) = (self.source, self.destination.unwrap_or(loopback));
        let port = self.target.port;
        format!("PROXY {family} {source} {destination} {source_port} {port}\r\n")
    }

    fn http_request(&self, uri: &str) -> Result<Request<()>, Error> {
        let method = self.test.method.as_deref().unwrap_or("GET");
        let mut builder = Request::builder().method(method).uri(uri);
        for (name, value) in &self.test.headers {
            builder = builder.header(name, value);
        }
        let mut request = builder.body(())?;
        if ["POST", "PUT", "PATCH"].contains(&method)
            && !request.headers().contains_key("transfer-encoding")
        {
            let length = request.headers_mut().entry(CONTENT_LENGTH);
            length.or_insert(HeaderValue::from_static("0"));
        }
        Ok(request)
    }
}

/// The result of sending a request once.
pub(super) struct Exchange {
    /// The HTTP version that was used, or `None` for a plain TCP connection.
    pub(super) version: Option<HttpVersion>,
    /// `None` if HAProxy closed the connection without a response, and for a plain TCP connection.
    pub(super) response: Option<ResponseHead>,
    pub(super) entry: Option<LogEntry>,
}

/// Sends requests to the Unix sockets that stand in for the binds of a dry-run HAProxy.
pub(super) struct Client {
    pub(super) log: RequestLog,
    sockets: Vec<PathBuf>,
    trust: ExternalTrust,
    next_source_port: AtomicU16,
}

impl Client {
    pub(super) fn new(sockets: Vec<PathBuf>, trust: ExternalTrust) -> Self {
        Self {
            log: RequestLog::default(),
            sockets,
            trust,
            next_source_port: AtomicU16::new(FIRST_SOURCE_PORT),
        }
    }

    /// Sends `request` with the HTTP `version`. Falls back to HTTP/1.1 if the bind does not offer HTTP/2.
    ///
    /// Only a timeout is an error. If HAProxy closes the connection, the result is an exchange without a response.
    pub(super) async fn send(
        &self,
        request: &ClientRequest<'_>,
        mut version: Option<HttpVersion>,
    ) -> Result<Exchange, String> {
        let source_port = self.next_source_port.fetch_add(1, Ordering::Relaxed);
        let entry = self.log.subscribe(source_port);
        let response = self.connect_and_send(request, source_port, &mut version);
        let Ok(response) = tokio::time::timeout(RESPONSE_TIMEOUT, response).await else {
            let seconds = RESPONSE_TIMEOUT.as_secs();
            return Err(format!("HAProxy did not respond within {seconds} s"));
        };
        Ok(Exchange {
            version,
            response: response.ok().flatten(),
            entry: entry.await,
        })
    }

    /// Sends `request` over a new connection. Sets `version` to HTTP/1.1 if ALPN does not select HTTP/2.
    async fn connect_and_send(
        &self,
        request: &ClientRequest<'_>,
        source_port: u16,
        version: &mut Option<HttpVersion>,
    ) -> Result<Option<ResponseHead>, Error> {
        let path = self.sockets.get(request.socket);
        let mut stream = UnixStream::connect(path.ok_or("socket index out of range")?).await?;
        stream
            .write_all(request.proxy_header(source_port).as_bytes())
            .await?;
        let uses_tls = match request.target.protocol {
            ClientProtocol::Http => false,
            ClientProtocol::Https => true,
            ClientProtocol::Tcp => request.bind.is_tls,
        };
        if !uses_tls {
            return send_over(stream, request, *version).await;
        }
        let offered: &[&str] = match version {
            None => &[],
            Some(HttpVersion::Http1) => &["http/1.1"],
            Some(HttpVersion::Http2) => &["h2", "http/1.1"],
        };
        let trust = self.trust.with_alpn(offered);
        let stream = trust.connect(stream, &request.target.host).await?;
        // Fall back to HTTP/1.1 unless ALPN selected HTTP/2. A plain TCP connection keeps `None`.
        if stream.get_ref().1.alpn_protocol() != Some(b"h2") && !request.bind.is_http2_only {
            *version = version.map(|_| HttpVersion::Http1);
        }
        send_over(stream, request, *version).await
    }
}

/// Sends `request` over an established `stream`. Without a `version`, the connection is plain TCP and has no response.
async fn send_over(
    mut stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: &ClientRequest<'_>,
    version: Option<HttpVersion>,
) -> Result<Option<ResponseHead>, Error> {
    match version {
        Some(HttpVersion::Http1) => send_http1(stream, request).await.map(Some),
        Some(HttpVersion::Http2) => send_http2(stream, request).await.map(Some),
        None => {
            // Send nothing, and wait until HAProxy closes the connection.
            stream.shutdown().await?;
            stream
                .take(MAX_TCP_BYTES)
                .read_to_end(&mut Vec::new())
                .await?;
            Ok(None)
        }
    }
}

async fn send_http1(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &ClientRequest<'_>,
) -> Result<ResponseHead, Error> {
    let mut message = request.http_request(&request.target.path)?;
    let headers = message.headers_mut();
    headers.insert(HOST, request.host().parse()?);
    headers
        .entry(CONNECTION)
        .or_insert(HeaderValue::from_static("close"));
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let message = message.map(|()| Empty::<Bytes>::new());
    let response = async move { Ok(read_response(sender.send_request(message).await?).await) };
    // `connection` must be polled to drive the I/O. An error that affects the request also fails `response`.
    tokio::join!(response, connection).0
}

/// Sends the request with an absolute URI, as HTTP/2 clients do. hyper removes the headers that only HTTP/1.1 allows.
async fn send_http2(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: &ClientRequest<'_>,
) -> Result<ResponseHead, Error> {
    let scheme = if request.bind.is_tls { "https" } else { "http" };
    let uri = format!("{scheme}://{}{}", request.host(), request.target.path);
    let mut message = request.http_request(&uri)?;
    message.headers_mut().remove(HOST);
    // Over HTTP/2, a WebSocket handshake is an extended CONNECT (RFC 8441). HAProxy's rules still see an `Upgrade`.
    let upgrade = message.headers().get(UPGRADE);
    if upgrade.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket")) {
        *message.method_mut() = Method::CONNECT;
        message
            .extensions_mut()
            .insert(hyper::ext::Protocol::from_static("websocket"));
    }
    // Test requests have no body, but a test may set a non-zero `Content-Length`. In that case, keep the HTTP/2 stream
    // open. Ending the stream without the announced bytes would be a protocol error.
    let announces_body = message
        .headers()
        .get(CONTENT_LENGTH)
        .is_some_and(|length| length != "0");
    let body = match announces_body {
        true => Either::Left(StreamBody::new(stream::pending::<
            Result<Frame<Bytes>, Infallible>,
        >())),
        false => Either::Right(Empty::<Bytes>::new()),
    };
    let (mut sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let message = message.map(|()| body);
    let response = async move { Ok(read_response(sender.send_request(message).await?).await) };
    // `connection` must be polled to drive the I/O. An error that affects the request also fails `response`.
    tokio::join!(response, connection).0
}

/// Reads the whole body, because HAProxy logs a request only after it has sent the response.
async fn read_response(response: Response<Incoming>) -> ResponseHead {
    let (head, body) = response.into_parts();
    // Only the head is evaluated, so a truncated or oversized body is not an error.
    let _ = Limited::new(body, MAX_BODY_BYTES).collect().await;
    (head.status.as_u16(), head.headers)
}
