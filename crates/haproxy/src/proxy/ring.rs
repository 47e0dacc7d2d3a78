//! Follows one of HAProxy's ring buffers through the runtime socket (`show events`; Management Guide, section 9.3).

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::Inspector;
use super::adopt::ActiveProcess;
use crate::process::{ProcessId, client_connection_counts};

/// The interval between idle checks, and the delay before reconnecting.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const READ_SIZE: usize = 64 * 1024;

impl Inspector {
    /// Runs `follow` as a task for the active process, and for each later one. Returns when the [`super::Proxy`] is
    /// dropped.
    pub(super) async fn for_each_process<F>(&self, mut follow: impl FnMut(ActiveProcess) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut active = self.watch_active();
        let mut newest_followed = None;
        let mut followers = JoinSet::new();
        loop {
            let current = active.borrow_and_update().clone();
            if let Some(current) =
                current.filter(|current| newest_followed != Some(current.process))
            {
                newest_followed = Some(current.process);
                followers.spawn(follow(current));
            }
            tokio::select! {
                changed = active.changed() => if changed.is_err() { return },
                Some(_) = followers.join_next() => {}
            }
        }
    }
}

/// A connection that streams the lines of a ring.
///
/// After a soft stop, this connection would prevent the process from exiting. The reader therefore ends the stream once
/// a stopping process has no clients left.
pub(super) struct RingReader {
    stream: UnixStream,
    buffer: Vec<u8>,
    socket: PathBuf,
    process: ProcessId,
    /// The process that accepts new connections. If it differs from `process`, a reload has replaced `process`.
    active: watch::Receiver<Option<ActiveProcess>>,
    idle_checks: Interval,
    /// Whether nothing was received since the last tick of `idle_checks`.
    is_idle: bool,
}

impl RingReader {
    /// Runs `show events` with `arguments` on `socket`, the runtime socket of `process`.
    pub(super) async fn follow(
        socket: &Path,
        arguments: &str,
        process: ProcessId,
        active: watch::Receiver<Option<ActiveProcess>>,
    ) -> io::Result<Self> {
        let mut stream = UnixStream::connect(socket).await?;
        // By default, HAProxy closes an idle connection within seconds.
        let command = format!("set timeout cli 1d;show events {arguments}\n");
        stream.write_all(command.as_bytes()).await?;
        let mut idle_checks = interval_at(Instant::now() + POLL_INTERVAL, POLL_INTERVAL);
        idle_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self {
            stream,
            buffer: Vec::new(),
            socket: socket.to_owned(),
            process,
            active,
            idle_checks,
            is_idle: false,
        })
    }

    /// Returns one or more complete lines, or `None` once the process is stopping and has no clients. Cancel-safe.
    pub(super) async fn next_lines(&mut self) -> io::Result<Option<Vec<u8>>> {
        loop {
            self.buffer.reserve(READ_SIZE);
            tokio::select! {
                read = self.stream.read_buf(&mut self.buffer) => {
                    if read? == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    self.is_idle = false;
                    if let Some(end) = self.buffer.iter().rposition(|byte| *byte == b'\n') {
                        return Ok(Some(self.buffer.drain(..=end).collect()));
                    }
                }
                _ = self.idle_checks.tick() => {
                    // End the stream only after a whole interval without data, so that the last lines are not lost.
                    if self.is_idle && self.is_stopping().await && !self.has_clients() {
                        return Ok(None);
                    }
                    self.is_idle = true;
                }
            }
        }
    }

    /// Returns whether a reload has replaced the process, or another program has soft-stopped it. In the latter case, the
    /// agent starts a new process only when this one has exited.
    async fn is_stopping(&self) -> bool {
        let active = self.active.borrow().as_ref().map(|active| active.process);
        if active != Some(self.process) {
            return true;
        }
        let connection = UnixStream::connect(&self.socket).await;
        connection.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    }

    fn has_clients(&self) -> bool {
        client_connection_counts(&[self.process])
            .iter()
            .sum::<u32>()
            > 0
    }
}
