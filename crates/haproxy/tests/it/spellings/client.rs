//! A client that sends requests byte for byte. HTTP libraries reject or repair many of the spellings under test.

use std::io;
use std::net::Ipv4Addr;

use hafleet_haproxy::dry_run::HttpVersion;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

// HTTP/2 frame types and flags (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Request {
    /// The `Host` header, or `:authority` in HTTP/2.
    pub(super) host: String,
    /// The request target, or `:path` in HTTP/2.
    pub(super) target: String,
    pub(super) headers: Vec<(String, String)>,
}

#[derive(Debug, Default)]
pub(super) struct Response {
    /// The status, or 0 if HAProxy closed the connection or reset the stream.
    pub(super) status: u16,
    pub(super) body: String,
}

impl Request {
    pub(super) fn new(host: &str, target: &str) -> Self {
        Self {
            host: host.to_owned(),
            target: target.to_owned(),
            headers: Vec::new(),
        }
    }

    pub(super) fn with_header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Sends the request in cleartext on a new connection to the loopback `port`.
    pub(super) async fn send(&self, from: Ipv4Addr, port: u16, version: HttpVersion) -> Response {
        let stream = connect(from, port).await;
        let response = match version {
            HttpVersion::Http1 => self.send_http1(stream).await,
            HttpVersion::Http2 => self.send_http2(stream).await,
        };
        response.unwrap_or_default()
    }

    /// Sends the request, which offers an upgrade. Unless the server accepts, fails with the status. Otherwise, sends `next`
    /// over HTTP/2 on the same connection, and returns the accepted protocol and the body of that response.
    pub(super) async fn upgrade(
        &self,
        from: Ipv4Addr,
        port: u16,
        next: &Self,
    ) -> Result<(String, String), u16> {
        let mut stream = connect(from, port).await;
        let text = self.http1_head() + "\r\n";
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        if status != 101 {
            return Err(status);
        }
        let head = head.to_ascii_lowercase();
        let protocol = head.lines().find_map(|line| line.strip_prefix("upgrade: "));
        Ok((
            protocol.unwrap().to_owned(),
            next.send_http2(stream).await.unwrap().body,
        ))
    }

    fn http1_head(&self) -> String {
        let Self { host, target, .. } = self;
        let mut text = format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n");
        for (name, value) in &self.headers {
            text += &format!("{name}: {value}\r\n");
        }
        text
    }

    async fn send_http1(&self, mut stream: TcpStream) -> io::Result<Response> {
        let text = self.http1_head() + "Connection: close\r\n\r\n";
        stream.write_all(text.as_bytes()).await?;
        let mut bytes = Vec::new();
        // A reset after the response is not an error.
        let _ = stream.read_to_end(&mut bytes).await;
        let text = String::from_utf8_lossy(&bytes);
        let (head, body) = text
            .split_once("\r\n\r\n")
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(Response {
            status: head.split(' ').nth(1).unwrap().parse().unwrap(),
            body: body.to_owned(),
        })
    }

    async fn send_http2(&self, mut stream: TcpStream) -> io::Result<Response> {
        let pseudo_headers = [
            (":method", "GET"),
            // HAProxy removes the scheme's default port, so use the same scheme as a dry run over HTTP/2.
            (":scheme", "https"),
            (":authority", self.host.as_str()),
            (":path", self.target.as_str()),
        ];
        let headers = self.headers.iter();
        let headers = headers.map(|(name, value)| (name.as_str(), value.as_str()));
        let mut block = Vec::new();
        for (name, value) in pseudo_headers.into_iter().chain(headers) {
            // A literal field without indexing (RFC 7541, section 6.2.2).
            block.push(0);
            push_hpack_string(&mut block, &name.to_ascii_lowercase());
            push_hpack_string(&mut block, value);
        }
        let frames = [
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            frame(SETTINGS, 0, 0, &[]),
            frame(HEADERS, END_STREAM | END_HEADERS, 1, &block),
        ];
        stream.write_all(&frames.concat()).await?;

        let mut response = Response::default();
        loop {
            let mut head = [0; 9];
            stream.read_exact(&mut head).await?;
            let [_, high, low, kind, flags, ..] = head;
            let mut payload = vec![0; u16::from_be_bytes([high, low]).into()];
            stream.read_exact(&mut payload).await?;
            match kind {
                HEADERS => response.status = hpack_status(&payload),
                DATA => response.body += &String::from_utf8_lossy(&payload),
                RST_STREAM | GOAWAY => return Ok(response),
                _ => continue,
            }
            if flags & END_STREAM != 0 {
                return Ok(response);
            }
        }
    }
}

async fn connect(from: Ipv4Addr, port: u16) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((from, 0).into()).unwrap();
    let stream = socket.connect((Ipv4Addr::LOCALHOST, port).into()).await;
    stream.unwrap()
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let [high, low] = u16::try_from(payload.len()).unwrap().to_be_bytes();
    [&[0, high, low, kind, flags, 0, 0, 0, stream], payload].concat()
}

/// Appends a string of less than 255 bytes, without Huffman coding (RFC 7541, section 5.2).
fn push_hpack_string(block: &mut Vec<u8>, text: &str) {
    match u8::try_from(text.len()).unwrap() {
        length @ ..127 => block.push(length),
        length => block.extend([127, length - 127]),
    }
    block.extend(text.as_bytes());
}

/// Decodes the `:status` field at the start of a header block. HAProxy does not use Huffman coding.
fn hpack_status(block: &[u8]) -> u16 {
    match block {
        // Skip a dynamic table size update.
        [0x20, rest @ ..] => hpack_status(rest),
        [index @ 0x88..=0x8e, ..] => [200, 204, 206, 304, 400, 404, 500][usize::from(index - 0x88)],
        [_, 3, digits @ ..] => String::from_utf8_lossy(&digits[..3]).parse().unwrap(),
        _ => panic!("unknown status encoding: {block:x?}"),
    }
}
