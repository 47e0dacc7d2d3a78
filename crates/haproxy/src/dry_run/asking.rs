//! Clients of an HAProxy in a dry run, and what its log tells of them.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;

use hafleet_identity::WebTrust;
use hafleet_model::spec::{RouteTest, Speech, Target};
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

use crate::sandbox::LISTENS;

/// Where clients are unless a question says it: an address that nobody has (RFC 5737).
const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));
/// How long HAProxy may take to answer one request. Rules may have it wait for some seconds.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long the line of the log may come behind the answer. There is none for what HAProxy answers before all rules.
const DELAY: Duration = Duration::from_secs(1);

/// What the log tells of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Logged {
    /// How it ended (Configuration Manual, section 8.5).
    pub(super) state: String,
    pub(super) frontend: String,
    /// The frontend again where none was chosen.
    pub(super) backend: String,
    pub(super) has_server: bool,
    /// The line of the last rule that chooses a backend and was looked at, and that of the last other one; 0 for none.
    pub(super) chosen_by: usize,
    pub(super) ruled_by: usize,
}

impl Logged {
    /// Reads a line of the log: the client's port, and the rest.
    fn read(line: &str) -> Option<(u16, Self)> {
        let words: Vec<_> = line.split_whitespace().collect();
        let &[port, state, frontend, backend, server, chosen_by, ruled_by] = words.as_slice()
        else {
            return None;
        };
        let logged = Self {
            state: state.to_owned(),
            frontend: frontend.to_owned(),
            backend: backend.to_owned(),
            has_server: server != "<NOSRV>",
            chosen_by: chosen_by.parse().unwrap_or_default(),
            ruled_by: ruled_by.parse().unwrap_or_default(),
        };
        Some((port.parse().ok()?, logged))
    }
}

/// What HAProxy answers: a status and headers.
pub(super) type Answer = (u16, HeaderMap);

/// Clients of one HAProxy, each with a port of its own.
pub(super) struct Clients {
    pub(super) sockets: Vec<PathBuf>,
    trust: WebTrust,
    waiting: Mutex<HashMap<u16, oneshot::Sender<Logged>>>,
    listens: tokio::sync::watch::Sender<bool>,
}

impl Clients {
    pub(super) fn of(sockets: Vec<PathBuf>, trust: WebTrust) -> Self {
        Self {
            sockets,
            trust,
            waiting: Mutex::default(),
            listens: tokio::sync::watch::Sender::new(false),
        }
    }

    /// Takes in what HAProxy logs, until it ends.
    pub(super) async fn read_log(&self, log: ChildStdout) -> io::Result<()> {
        let mut lines = BufReader::new(log).lines();
        while let Some(line) = lines.next_line().await? {
            if line == LISTENS {
                self.listens.send_replace(true);
            } else if let Some((port, logged)) = Logged::read(&line)
                && let Some(waiting) = self.waiting.lock().remove(&port)
            {
                // Who has given up needs it no more.
                let _ = waiting.send(logged);
            }
        }
        Ok(())
    }

    /// Waits until clients can connect.
    pub(super) async fn ready(&self) {
        // The sender lives as long as this.
        let _ = self.listens.subscribe().wait_for(|listens| *listens).await;
    }

    /// Makes the request of `test`, which goes to `target`, from port `port` to the address `to` at socket `socket`.
    ///
    /// # Errors
    /// Why there is no answer.
    pub(super) async fn ask(
        &self,
        test: &RouteTest,
        target: &Target,
        (socket, to): (usize, Option<IpAddr>),
        port: u16,
    ) -> Result<(Option<Answer>, Option<Logged>), String> {
        let (tell, told) = oneshot::channel();
        self.waiting.lock().insert(port, tell);
        let spoken = timeout(PATIENCE, self.speak(test, target, (socket, to), port)).await;
        let Ok(spoken) = spoken else {
            return Err(format!(
                "HAProxy did not respond within {} s",
                PATIENCE.as_secs()
            ));
        };
        let logged = timeout(DELAY, told).await;
        // A connection that HAProxy closes is an answer too.
        Ok((spoken.ok().flatten(), logged.ok().and_then(Result::ok)))
    }

    async fn speak(
        &self,
        test: &RouteTest,
        target: &Target,
        (socket, to): (usize, Option<IpAddr>),
        port: u16,
    ) -> Result<Option<Answer>, Box<dyn std::error::Error + Send + Sync>> {
        let path = self.sockets.get(socket).ok_or("socket index out of range")?;
        let mut stream = UnixStream::connect(path).await?;
        let from = test.from.unwrap_or(CLIENT);
        let head = introduction(from, to, port, target.port);
        stream.write_all(head.as_bytes()).await?;
        match target.speech {
            Speech::Http => request(stream, test, target).await.map(Some),
            Speech::Https => {
                let stream = self.trust.connect(stream, &target.host).await?;
                request(stream, test, target).await.map(Some)
            }
            Speech::Tcp => {
                stream.shutdown().await?;
                let mut heard = Vec::new();
                stream.take(1 << 16).read_to_end(&mut heard).await?;
                Ok(None)
            }
        }
    }
}

/// The line by which HAProxy knows where a client is and where it has connected to (PROXY protocol, version 1).
fn introduction(from: IpAddr, to: Option<IpAddr>, port: u16, at: u16) -> String {
    match from {
        IpAddr::V4(from) => {
            let to = match to {
                Some(IpAddr::V4(to)) => to,
                _ => Ipv4Addr::LOCALHOST,
            };
            format!("PROXY TCP4 {from} {to} {port} {at}\r\n")
        }
        IpAddr::V6(from) => {
            let to = match to {
                Some(IpAddr::V6(to)) => to,
                _ => Ipv6Addr::LOCALHOST,
            };
            format!("PROXY TCP6 {from} {to} {port} {at}\r\n")
        }
    }
}

async fn request(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    test: &RouteTest,
    target: &Target,
) -> Result<Answer, Box<dyn std::error::Error + Send + Sync>> {
    let mut request = Request::builder()
        .method(test.method.as_deref().unwrap_or("GET"))
        .uri(&target.path);
    let has = |name: &http::HeaderName| {
        let mut names = test.headers.keys();
        names.any(|known| known.eq_ignore_ascii_case(name.as_str()))
    };
    for (name, value) in [(HOST, &*target.authority), (CONNECTION, "close")] {
        if !has(&name) {
            request = request.header(name, value);
        }
    }
    for (name, value) in &test.headers {
        request = request.header(name, value);
    }
    let request = request.body(Empty::<Bytes>::new())?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let answered = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        // HAProxy logs the request when it has sent all of the answer.
        let _ = http_body_util::Limited::new(body, 1 << 20).collect().await;
        drop(sender);
        Ok((head.status.as_u16(), head.headers))
    };
    let (answered, _) = tokio::join!(answered, connection);
    answered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_the_log_is_told_from_others() {
        let (port, logged) = Logged::read("7 SC web app a 12 -").unwrap();
        assert_eq!((port, logged.chosen_by, logged.ruled_by), (7, 12, 0));
        assert!(logged.has_server && logged.state == "SC");
        assert_eq!(
            Logged::read("[NOTICE] a program in Lua says something"),
            None
        );
    }
}
