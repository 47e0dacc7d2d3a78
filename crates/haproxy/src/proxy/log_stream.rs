//! Streams HAProxy's log from its in-memory ring buffer through the runtime socket (`show events`; Management Guide,
//! section 9.3).
//!
//! The ring buffer is private to HAProxy, so no other program can read or write it directly. Streaming works regardless
//! of HAProxy's `user` and `chroot` settings. The buffer also gives a restarted agent the lines that were logged while
//! the agent was down.

use std::io;
use std::path::PathBuf;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::Inspector;
use super::adopt::ActiveProcess;
use super::ring::{POLL_INTERVAL, RingReader};
use crate::process::ProcessId;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEvent {
    /// The timestamp in HAProxy's fixed-width format, which can be compared as a string.
    pub timestamp: String,
    pub line: String,
}

impl LogEvent {
    /// Parses `<6>2026-12-22T05:27:04.364777+00:00 LINE`.
    fn parse(raw: &[u8]) -> Option<Self> {
        let raw = String::from_utf8_lossy(raw);
        let (prefix, line) = raw.trim_end().split_once(' ')?;
        Some(Self {
            timestamp: prefix.split_once('>')?.1.to_owned(),
            line: line.to_owned(),
        })
    }
}

impl Inspector {
    /// Sends HAProxy's `ring@buf0` log to `lines`, until the receiver or the [`super::Proxy`] is dropped. Skips the
    /// buffered lines up to and including `last_timestamp`. If `last_timestamp` is empty, no line is skipped.
    ///
    /// After a reload, this also follows the old process's log, until that process has no clients left. The log
    /// connection keeps the old process alive for a few more seconds. The old process's idle connections to backend
    /// servers therefore also stay open for that time.
    pub async fn follow_logs(&self, mut last_timestamp: String, lines: mpsc::Sender<LogEvent>) {
        let followers = self.for_each_process(|current| {
            let follower = LogFollower {
                process: current.process,
                socket: current.socket,
                active: self.watch_active(),
                // Only the first follower skips lines. Later followers read new processes, whose lines are all new.
                last_timestamp: std::mem::take(&mut last_timestamp),
                lines: lines.clone(),
            };
            follower.follow()
        });
        tokio::select! {
            () = followers => {}
            () = lines.closed() => {}
        }
    }
}

struct LogFollower {
    process: ProcessId,
    socket: PathBuf,
    /// The process that accepts new connections. If it differs from `process`, a reload has replaced `process`.
    active: watch::Receiver<Option<ActiveProcess>>,
    /// The timestamp of the last line delivered.
    last_timestamp: String,
    lines: mpsc::Sender<LogEvent>,
}

impl LogFollower {
    /// Forwards the log, and reconnects after errors for as long as the process is alive.
    async fn follow(mut self) {
        while self.process.is_alive() {
            match self.forward_lines().await {
                Ok(()) => return,
                Err(error) => tracing::debug!(%error, "HAProxy's log stream was interrupted"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Forwards log lines until the process has served its last client or the receiver is dropped.
    async fn forward_lines(&mut self) -> io::Result<()> {
        let active = self.active.clone();
        // With `-w`, `show events` waits for new lines after it has sent the buffered ones.
        let mut ring = RingReader::follow(&self.socket, "buf0 -w", self.process, active).await?;
        // HAProxy first replays its buffer. During the replay, skip the lines that were already delivered. After the
        // replay, forward every line regardless of its timestamp. New lines can be out of order, because threads log
        // concurrently and the clock can change.
        let mut is_replaying = !self.last_timestamp.is_empty();
        // The replay ends at the first line that is newer than `last_timestamp`, or at this deadline.
        let replay_deadline = Instant::now() + POLL_INTERVAL;
        while let Some(chunk) = ring.next_lines().await? {
            is_replaying &= Instant::now() < replay_deadline;
            for event in chunk
                .split(|byte| *byte == b'\n')
                .filter_map(LogEvent::parse)
            {
                is_replaying &= event.timestamp <= self.last_timestamp;
                if is_replaying {
                    continue;
                }
                self.last_timestamp.clone_from(&event.timestamp);
                if self.lines.send(event).await.is_err() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixListener;

    use super::*;

    const FOLLOW_COMMAND: &[u8] = b"set timeout cli 1d;show events buf0 -w\n";

    /// Runs a follower that starts at `last_timestamp` against a mock HAProxy that sends `output`. Returns the lines
    /// that the follower forwards.
    async fn forwarded(last_timestamp: &str, output: &[u8]) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("s");
        let listener = UnixListener::bind(&socket).unwrap();
        let (lines, mut receiver) = mpsc::channel(10);
        let mut follower = LogFollower {
            process: ProcessId::of(std::process::id()).unwrap(),
            socket,
            active: watch::channel(None).1,
            last_timestamp: last_timestamp.to_owned(),
            lines,
        };
        let serve = async {
            let (mut haproxy, _) = listener.accept().await.unwrap();
            haproxy
                .read_exact(&mut [0; FOLLOW_COMMAND.len()])
                .await
                .unwrap();
            haproxy.write_all(output).await.unwrap();
        };
        let (result, ()) = tokio::join!(follower.forward_lines(), serve);
        // The mock HAProxy closes the connection after `output`.
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        drop(follower);
        let mut received = Vec::new();
        while let Some(event) = receiver.recv().await {
            received.push(event.line);
        }
        received
    }

    #[tokio::test]
    async fn skips_only_already_delivered_lines() {
        // Line `d` has the same timestamp as `c`, and `e` has an earlier timestamp. Both must still be forwarded.
        let output = b"\n<6>05:01 a\n<6>05:02 b\n<6>05:04 c\n<6>05:04 d\n<6>05:03 e\n";
        assert_eq!(forwarded("", output).await, ["a", "b", "c", "d", "e"]);
        assert_eq!(forwarded("05:02", output).await, ["c", "d", "e"]);
    }

    #[test]
    fn parses_timestamp_and_line() {
        let raw = b"<6>2026-12-22T05:27:04.364777+00:00 {\"a\":\"b c\"}\n";
        let event = LogEvent::parse(raw).unwrap();
        assert_eq!(event.timestamp, "2026-12-22T05:27:04.364777+00:00");
        assert_eq!(event.line, "{\"a\":\"b c\"}");
        for invalid in [&b"\n"[..], b"No such event sink\n", b"<6>x\n"] {
            assert_eq!(LogEvent::parse(invalid), None);
        }
    }
}
