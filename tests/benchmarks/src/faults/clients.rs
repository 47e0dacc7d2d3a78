//! The clients of one proxy: the ordinary clients, whose results are measured, and those that misbehave.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hafleet_tests::keep_alive::is_open;
use hafleet_tests::request::RequestError;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, interval, sleep, sleep_until, timeout};

use super::plan::Request;
use super::scenario::Scenario;
use super::servers::{POST_BODY, Page};
use crate::locked;

/// The address on which the files in `proxies` listen.
pub(super) const PROXY_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 99, 0, 1), 8080);
/// The greatest delay of a request by its client. A longer one makes the run invalid.
pub(super) const MAX_CLIENT_LAG: Duration = Duration::from_millis(200);
const MAX_IDLE_CONNECTIONS: usize = 8;

const MISBEHAVING_CLIENT: Ipv4Addr = Ipv4Addr::new(10, 99, 3, 1);
const MISBEHAVING_TIMEOUT: Duration = Duration::from_secs(5);
const ERRORS_PER_BURST: u32 = 60;
const BURST_INTERVAL: Duration = Duration::from_secs(2);
const SLOW_CONNECTIONS: u32 = 1_200;
/// The pause between two bytes of a slow header, and before a slow connection is opened again.
const SLOW_PAUSE: Duration = Duration::from_secs(1);

/// The result of an ordinary request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Outcome {
    pub(super) error: Option<RequestError>,
    /// The time by which the client sent the request late.
    pub(super) lag: Duration,
    /// The time from when the request was due until it succeeded or failed.
    pub(super) latency: Duration,
    /// Whether the response replaced the user's cookie with a different one.
    pub(super) lost_session: bool,
}

struct Clients {
    timeout: Duration,
    idle: Mutex<VecDeque<TcpStream>>,
    /// Each user's cookie, as `NAME=VALUE`.
    cookies: Mutex<Vec<Option<String>>>,
}

/// Sends each request when it is due after `start`, without waiting for earlier responses and without retries.
/// Stops after a request that exceeds [`MAX_CLIENT_LAG`].
pub(super) async fn send_requests(
    scenario: &Scenario,
    requests: Vec<Request>,
    start: Instant,
) -> Vec<Outcome> {
    let clients = Arc::new(Clients {
        timeout: scenario.client_timeout,
        idle: Mutex::default(),
        cookies: Mutex::new(vec![None; scenario.users]),
    });
    let mut tasks = Vec::new();
    for (number, request) in requests.into_iter().enumerate() {
        let due = start + request.due;
        sleep_until(due).await;
        let is_late = due.elapsed() > MAX_CLIENT_LAG;
        tasks.push(tokio::spawn(
            Arc::clone(&clients).send(number, request, due),
        ));
        if is_late {
            break;
        }
    }
    let mut outcomes = Vec::new();
    for task in tasks {
        outcomes.push(task.await.expect("a client does not panic"));
    }
    outcomes
}

impl Clients {
    async fn send(self: Arc<Self>, number: usize, request: Request, due: Instant) -> Outcome {
        let lag = due.elapsed();
        let cookie = locked(&self.cookies)[request.user].clone();
        let text = format_request(number, &request, cookie.as_deref());
        let result = timeout(self.timeout, self.exchange(&request, &text)).await;
        let mut lost_session = false;
        let error = match result.unwrap_or(Err(RequestError::TimedOut)) {
            Ok(response) => {
                if let Some(new) = response.cookie {
                    lost_session = cookie.is_some_and(|old| old != new);
                    locked(&self.cookies)[request.user] = Some(new);
                }
                (response.status != 200).then_some(RequestError::Status(response.status))
            }
            Err(error) => Some(error),
        };
        Outcome {
            error,
            lag,
            latency: due.elapsed(),
            lost_session,
        }
    }

    async fn exchange(&self, request: &Request, text: &str) -> Result<Response, RequestError> {
        let reused = request.keeps_alive.then(|| {
            let mut idle = locked(&self.idle);
            std::iter::from_fn(|| idle.pop_front()).find(is_open)
        });
        let mut stream = match reused.flatten() {
            Some(stream) => stream,
            None => connect(request.source).await?,
        };
        stream.write_all(text.as_bytes()).await?;
        let response = read_response(&mut stream).await?;
        let mut idle = locked(&self.idle);
        if request.keeps_alive && !response.closes && idle.len() < MAX_IDLE_CONNECTIONS {
            idle.push_back(stream);
        }
        Ok(response)
    }
}

fn format_request(number: usize, request: &Request, cookie: Option<&str>) -> String {
    let (path, cost) = (request.page.path(), request.cost);
    let cookie = cookie.map_or_else(String::new, |cookie| format!("Cookie: {cookie}\r\n"));
    let rest = format!("{path}?{number}&{cost} HTTP/1.1\r\nHost: shop.test\r\n{cookie}");
    if request.is_post {
        let length = POST_BODY.len();
        format!("POST {rest}Content-Length: {length}\r\n\r\n{POST_BODY}")
    } else {
        format!("GET {rest}\r\n")
    }
}

/// A response of any status. An error response can also set a cookie.
#[derive(Debug, PartialEq, Eq)]
struct Response {
    status: u16,
    cookie: Option<String>,
    /// Whether the connection cannot be reused.
    closes: bool,
}

impl Response {
    /// Returns `None` if `bytes` is incomplete. A response without a `Content-Length` is complete after its headers.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let (status_line, mut rest) = str::from_utf8(bytes).ok()?.split_once('\n')?;
        let status = status_line.get(9..12)?.parse().ok()?;
        let (mut length, mut cookie, mut closes) = (None, None, false);
        loop {
            let line;
            (line, rest) = rest.split_once('\n')?;
            let Some((name, value)) = line.split_once(':') else {
                break;
            };
            match name {
                "content-length" | "Content-Length" => length = value.trim_ascii().parse().ok(),
                "connection" | "Connection" => closes = value.trim_ascii() == "close",
                "set-cookie" => cookie = value.trim_ascii().split(';').next().map(str::to_owned),
                _ => {}
            }
        }
        (rest.len() >= length.unwrap_or(0)).then_some(Self {
            status,
            cookie,
            closes: closes || length.is_none(),
        })
    }
}

async fn read_response(stream: &mut TcpStream) -> Result<Response, RequestError> {
    let mut bytes = Vec::with_capacity(1_024);
    while stream.read_buf(&mut bytes).await? > 0 {
        if let Some(response) = Response::parse(&bytes) {
            return Ok(response);
        }
    }
    Err(RequestError::Truncated)
}

async fn connect(source: Ipv4Addr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((source, 0).into())?;
    socket.connect(PROXY_ADDRESS.into()).await
}

/// Sends one GET for `page` from the misbehaving client, and discards the result.
pub(super) async fn request_page(page: Page) {
    let exchange = async {
        let mut stream = connect(MISBEHAVING_CLIENT).await?;
        let request = format!("GET {} HTTP/1.1\r\nHost: shop.test\r\n\r\n", page.path());
        stream.write_all(request.as_bytes()).await?;
        read_response(&mut stream).await
    };
    let _ = timeout(MISBEHAVING_TIMEOUT, exchange).await;
}

pub(super) async fn provoke_errors() {
    let mut ticks = interval(BURST_INTERVAL);
    loop {
        ticks.tick().await;
        for _ in 0..ERRORS_PER_BURST {
            tokio::spawn(request_page(Page::Error));
        }
    }
}

pub(super) async fn send_slow_headers() {
    for number in 0..SLOW_CONNECTIONS {
        tokio::spawn(async move {
            sleep(SLOW_PAUSE * number / SLOW_CONNECTIONS).await;
            loop {
                // Only a proxy that closes the connection ends this call.
                let _ = send_endless_header().await;
                sleep(SLOW_PAUSE).await;
            }
        });
    }
}

async fn send_endless_header() -> io::Result<()> {
    let mut stream = connect(MISBEHAVING_CLIENT).await?;
    let start = b"GET / HTTP/1.1\r\nHost: shop.test\r\nX-Slow: ";
    stream.write_all(start).await?;
    loop {
        sleep(SLOW_PAUSE).await;
        stream.write_all(b"a").await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_response_can_set_a_cookie() {
        let bytes = b"HTTP/1.1 500 No\r\ncontent-length: 2\r\nset-cookie: S=s1; path=/\r\n\r\nok";
        let expected = Response {
            status: 500,
            cookie: Some("S=s1".to_owned()),
            closes: false,
        };
        assert_eq!(Response::parse(bytes), Some(expected));
        assert!((0..bytes.len()).all(|length| Response::parse(&bytes[..length]).is_none()));
    }
}
