//! The subset of HTTP/1.1 that the AWS SDK and moto use.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Long, because moto (the AWS emulator) compiles its routes on the first request.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// An HTTP request or response.
#[derive(Debug, Clone, Default)]
pub(super) struct Message {
    pub(super) start_line: String,
    pub(super) headers: Vec<String>,
    pub(super) body: Vec<u8>,
}

impl Message {
    /// Reads a message, or returns `None` if the peer has closed the connection.
    pub(super) fn read(reader: &mut BufReader<TcpStream>) -> io::Result<Option<Self>> {
        let mut message = Self::default();
        if reader.read_line(&mut message.start_line)? == 0 {
            return Ok(None);
        }
        loop {
            let mut header = String::new();
            reader.read_line(&mut header)?;
            if header.trim_end().is_empty() {
                break;
            }
            message.headers.push(header.trim_end().to_owned());
        }
        let length = message.header("content-length");
        let length = length.and_then(|length| length.parse().ok()).unwrap_or(0);
        message.body = vec![0; length];
        reader.read_exact(&mut message.body)?;
        Ok(Some(message))
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find_map(|header| {
            let (header_name, value) = header.split_once(':')?;
            header_name.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }

    /// Writes the message with a `Content-Length` header.
    pub(super) fn write(&self, stream: &mut TcpStream) -> io::Result<()> {
        self.write_truncated(stream, self.body.len())
    }

    /// Writes only `body_len` bytes of the body, but announces its full length.
    pub(super) fn write_truncated(
        &self,
        stream: &mut TcpStream,
        body_len: usize,
    ) -> io::Result<()> {
        let length = format!("Content-Length: {}", self.body.len());
        self.write_with(stream, &length, body_len)
    }

    /// Writes only `body_len` bytes of the body, without `Content-Length`. The body ends when the connection closes.
    pub(super) fn write_until_closed(
        &self,
        stream: &mut TcpStream,
        body_len: usize,
    ) -> io::Result<()> {
        self.write_with(stream, "Connection: close", body_len)
    }

    fn write_with(
        &self,
        stream: &mut TcpStream,
        framing_header: &str,
        body_len: usize,
    ) -> io::Result<()> {
        let mut head = format!("{}\r\n", self.start_line.trim_end());
        let is_hop_by_hop = |header: &&String| {
            let name = header.split(':').next().unwrap_or_default();
            ["content-length", "connection", "transfer-encoding"]
                .iter()
                .any(|hop| name.eq_ignore_ascii_case(hop))
        };
        for header in self.headers.iter().filter(|header| !is_hop_by_hop(header)) {
            head.push_str(header);
            head.push_str("\r\n");
        }
        head.push_str(framing_header);
        head.push_str("\r\n\r\n");
        let mut bytes = head.into_bytes();
        bytes.extend_from_slice(&self.body[..body_len]);
        stream.write_all(&bytes)
    }
}

pub(super) fn exchange(server: SocketAddr, request: &Message) -> io::Result<Message> {
    let mut stream = TcpStream::connect(server)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    request.write(&mut stream)?;
    let response = Message::read(&mut BufReader::new(stream))?;
    response.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
