//! What HAProxy logs for its agent: into the memory that each process has for events, which its runtime socket tells. So nobody else
//! reads it or adds to it, whatever user HAProxy has become and in whatever `chroot` it is, and an agent that comes back finds what
//! was logged without it. (Management Guide, section 9.3, `show events`.)

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, sleep};

use super::Inspector;
use super::adopt::Current;
use crate::process::{ProcessId, connections};

/// Between two looks whether a process has more to say, and before one is asked anew that broke off.
const PAUSE: Duration = Duration::from_secs(1);

/// Tells all that is there and all that comes. By default HAProxy would end it when nothing came for some seconds.
const FOLLOW: &[u8] = b"set timeout cli 1d;show events buf0 -w\n";

/// Something that was logged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Logged {
    /// When, in HAProxy's words, which are as long each time.
    pub at: String,
    /// The line.
    pub line: String,
}

impl Logged {
    /// Reads `<6>2026-12-22T05:27:04.364777+00:00 LINE`.
    fn read(told: &[u8]) -> Option<Self> {
        let told = String::from_utf8_lossy(told);
        let (at, line) = told.trim_end().split_once(' ')?;
        Some(Self {
            at: at.split_once('>')?.1.to_owned(),
            line: line.to_owned(),
        })
    }
}

impl Inspector {
    /// Sends `lines` what HAProxy logs to `ring@buf0`, and has logged since `last`, the time of a line that somebody had before. Also
    /// old processes are heard until their last client has gone: each lives some seconds longer for it, since it keeps connections to
    /// servers that nobody uses. Ends when nobody takes the lines, or HAProxy is looked after no more.
    pub async fn follow_logs(&self, mut last: String, lines: mpsc::Sender<Logged>) {
        let mut serving = self.serving();
        let mut followed = None;
        let mut following = JoinSet::new();
        loop {
            let current = serving.borrow_and_update().clone();
            if let Some(current) = current.filter(|current| followed != Some(current.process)) {
                followed = Some(current.process);
                let follower = Follower {
                    process: current.process,
                    socket: current.socket,
                    serving: self.serving(),
                    // Of one that comes later, nobody has had anything.
                    last: std::mem::take(&mut last),
                    lines: lines.clone(),
                };
                following.spawn(follower.follow());
            }
            tokio::select! {
                changed = serving.changed() => if changed.is_err() { return },
                Some(_) = following.join_next() => {}
                () = lines.closed() => return,
            }
        }
    }
}

/// Hears one process.
struct Follower {
    process: ProcessId,
    /// Its runtime socket.
    socket: PathBuf,
    serving: watch::Receiver<Option<Current>>,
    /// When the line was logged that was sent last.
    last: String,
    lines: mpsc::Sender<Logged>,
}

impl Follower {
    async fn follow(mut self) {
        while self.process.is_alive() {
            match self.listen().await {
                Ok(()) => return,
                Err(error) => tracing::debug!(%error, "HAProxy's log stream was interrupted"),
            }
            sleep(PAUSE).await;
        }
    }

    /// Sends on what the process says, until it has served its last client or nobody listens.
    async fn listen(&mut self) -> io::Result<()> {
        let mut stream = UnixStream::connect(&self.socket).await?;
        stream.write_all(FOLLOW).await?;
        let mut stream = BufReader::new(stream);
        let mut told = Vec::new();
        let mut looks = interval_at(Instant::now() + PAUSE, PAUSE);
        let mut is_quiet = false;
        // At first it tells what it has told before. Later on times say nothing: threads do not write in their order, and a clock may
        // be set back.
        let mut is_known = !self.last.is_empty();
        loop {
            tokio::select! {
                read = stream.read_until(b'\n', &mut told) => {
                    if read? == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    let logged = Logged::read(&told);
                    told.clear();
                    is_quiet = false;
                    let Some(logged) = logged else { continue };
                    is_known &= logged.at <= self.last;
                    if is_known {
                        continue;
                    }
                    self.last.clone_from(&logged.at);
                    if self.lines.send(logged).await.is_err() {
                        return Ok(());
                    }
                }
                _ = looks.tick() => {
                    is_known = false;
                    // It would not end while somebody listens.
                    if is_quiet && self.is_done() {
                        return Ok(());
                    }
                    is_quiet = true;
                }
            }
        }
    }

    fn is_done(&self) -> bool {
        let serving = self
            .serving
            .borrow()
            .as_ref()
            .map(|serving| serving.process);
        serving != Some(self.process) && connections(&[self.process]).iter().sum::<u32>() == 0
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::UnixListener;

    use super::*;

    /// What is sent on of `told` where somebody has had the lines up to `last`.
    async fn heard(last: &str, told: &[u8]) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("s");
        let listener = UnixListener::bind(&socket).unwrap();
        let (lines, mut logged) = mpsc::channel(10);
        let mut follower = Follower {
            process: ProcessId::of(std::process::id()).unwrap(),
            socket,
            serving: watch::channel(None).1,
            last: last.to_owned(),
            lines,
        };
        let tell = async {
            let (mut haproxy, _) = listener.accept().await.unwrap();
            haproxy.read_exact(&mut [0; FOLLOW.len()]).await.unwrap();
            haproxy.write_all(told).await.unwrap();
        };
        let (ended, ()) = tokio::join!(follower.listen(), tell);
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        drop(follower);
        let mut heard = Vec::new();
        while let Some(logged) = logged.recv().await {
            heard.push(logged.line);
        }
        heard
    }

    #[tokio::test]
    async fn only_what_was_heard_before_is_left_out() {
        let told = b"\n<6>05:01 a\n<6>05:02 b\n<6>05:04 c\n<6>05:04 d\n<6>05:03 e\n";
        assert_eq!(heard("", told).await, ["a", "b", "c", "d", "e"]);
        assert_eq!(heard("05:02", told).await, ["c", "d", "e"]);
    }

    #[test]
    fn a_line_has_its_time() {
        let told = b"<6>2026-12-22T05:27:04.364777+00:00 {\"a\":\"b c\"}\n";
        let logged = Logged::read(told).unwrap();
        assert_eq!(logged.at, "2026-12-22T05:27:04.364777+00:00");
        assert_eq!(logged.line, "{\"a\":\"b c\"}");
        for other in [&b"\n"[..], b"No such event sink\n", b"<6>x\n"] {
            assert_eq!(Logged::read(other), None);
        }
    }
}
