//! Follows one of HAProxy's ring buffers through the runtime socket (`show events`; Management Guide, section 9.3).

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::adopt::ActiveProcess;
use crate::process::{ProcessId, client_connection_counts};

/// The interval between idle checks, and the delay before reconnecting.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const READ_SIZE: usize = 64 * 1024;

/// A connection that streams the lines of a ring.
///
/// After a reload, this connection would prevent the old process from exiting. The reader therefore ends the stream
/// once the old process has no clients left.
pub(super) struct RingReader {
    stream: UnixStream,
    buffer: Vec<u8>,
    process: ProcessId,
    /// The process that accepts new connections. If it differs from `process`, a reload has replaced `process`.
    active: watch::Receiver<Option<ActiveProcess>>,
    idle_checks: Interval,
    /// Whether nothing was received since the last tick of `idle_checks`.
    is_idle: bool,
}

impl RingReader {
    /// Runs `show events` with `arguments` on `stream`, a connection to the runtime socket of `process`.
    pub(super) async fn follow(
        mut stream: UnixStream,
        arguments: &str,
        process: ProcessId,
        active: watch::Receiver<Option<ActiveProcess>>,
    ) -> io::Result<Self> {
        // By default, HAProxy closes an idle connection within seconds.
        let command = format!("set timeout cli 1d;show events {arguments}\n");
        stream.write_all(command.as_bytes()).await?;
        let mut idle_checks = interval_at(Instant::now() + POLL_INTERVAL, POLL_INTERVAL);
        idle_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self {
            stream,
            buffer: Vec::new(),
            process,
            active,
            idle_checks,
            is_idle: false,
        })
    }

    /// Returns one or more complete lines, or `None` once the process is replaced and has no clients. Cancel-safe.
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
                    if self.is_idle && self.is_replaced_and_drained() {
                        return Ok(None);
                    }
                    self.is_idle = true;
                }
            }
        }
    }

    fn is_replaced_and_drained(&self) -> bool {
        let active = self.active.borrow().as_ref().map(|active| active.process);
        active != Some(self.process)
            && client_connection_counts(&[self.process])
                .iter()
                .sum::<u32>()
                == 0
    }
}
