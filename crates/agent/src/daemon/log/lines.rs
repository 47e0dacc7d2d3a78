//! A non-blocking log writer for an output that may be full, closed or slow.
//!
//! A dedicated thread writes the lines, so logging never blocks the caller. Lines are dropped when the queue is full or
//! a write fails. The number of dropped lines is logged after the next successful write.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use hafleet_kit::visible;
use tracing_subscriber::fmt::MakeWriter;

/// The capacity of the queue. At 200 bytes per line, a full queue uses less than 1 MB.
const WAITING: usize = 4_096;
/// How long shutdown waits for queued lines to be written.
const PATIENCE: Duration = Duration::from_millis(500);

enum Message {
    Line(Vec<u8>),
    /// A request that is acknowledged once all earlier lines are written.
    Flush(SyncSender<()>),
}

/// The sending side of the log queue. It never blocks and is cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Lines {
    queue: SyncSender<Message>,
    lost: Arc<AtomicU64>,
}

/// A guard that flushes the queue when dropped, waiting at most [`FLUSH_TIMEOUT`].
#[derive(Debug)]
pub(crate) struct Flush(SyncSender<Message>);

/// Spawns the thread that writes log lines to `output`.
pub(super) fn to(output: impl Write + Send + 'static) -> (Lines, Flush) {
    let (queue, receiver) = sync_channel(WAITING);
    let dropped = Arc::new(AtomicU64::new(0));
    let writer = Lines {
        queue: queue.clone(),
        lost: Arc::clone(&dropped),
    };
    let spawned = thread::Builder::new()
        .name("log".to_owned())
        .spawn(move || write_all(output, &receiver, &dropped));
    // If the thread cannot be spawned, the agent runs without a log instead of failing.
    drop(spawned);
    (writer, Flush(queue))
}

fn write_all(mut output: impl Write, receiver: &Receiver<Message>, dropped: &AtomicU64) {
    let (mut reported, mut is_torn) = (0, false);
    for message in receiver {
        let line = match message {
            Message::Line(line) => line,
            Message::Flush(done) => {
                let _ = output.flush();
                let _ = done.try_send(());
                continue;
            }
        };
        // A failed write may have left a partial line.
        let terminated = if is_torn {
            output.write_all(b"\n")
        } else {
            Ok(())
        };
        is_torn = terminated.and_then(|()| output.write_all(&line)).is_err();
        if is_torn {
            dropped.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        let count = dropped.load(Ordering::Relaxed);
        if count > reported {
            reported = count;
            tracing::warn!(count, "log lines were dropped since the agent started");
        }
    }
}

impl Write for Lines {
    /// Queues one complete log entry as a single line, with terminal control characters escaped.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let entry = text.strip_suffix('\n').unwrap_or(&text);
        let escaped = format!("{}\n", visible(entry, &['\t'])).into_bytes();
        if self.queue.try_send(Message::Line(escaped)).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for Lines {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        self.clone()
    }
}

impl Drop for Flush {
    fn drop(&mut self) {
        let (done, flushed) = sync_channel(1);
        if self.0.try_send(Message::Flush(done)).is_ok() {
            let _ = flushed.recv_timeout(PATIENCE);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Mutex, mpsc};

    use super::*;

    /// An in-memory output that can simulate a full disk.
    #[derive(Clone, Default)]
    struct Place {
        text: Arc<Mutex<Vec<u8>>>,
        is_full: Arc<Mutex<bool>>,
    }

    impl Write for Place {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if *self.is_full.lock().unwrap() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.text.lock().unwrap().extend(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn say(writer: &mut Lines, text: &str) {
        writer.write_all(text.as_bytes()).unwrap();
    }

    #[test]
    fn control_characters_are_escaped() {
        let output = Place::default();
        let (mut writer, flush) = to(output.clone());
        say(&mut writer, "one\u{1b}[2J\nERROR two\u{202e}\n");
        drop(flush);
        let text = String::from_utf8(output.text.lock().unwrap().clone()).unwrap();
        assert_eq!(text, "one\\u001b[2J\\nERROR two\\u202e\n");
    }

    #[test]
    fn full_disk_drops_and_counts_lines() {
        let output = Place::default();
        let (mut writer, flush) = to(output.clone());
        say(&mut writer, "one\n");
        drop(flush);
        *output.is_full.lock().unwrap() = true;
        say(&mut writer, "two\n");
        say(&mut writer, "three\n");
        drop(Flush(writer.queue.clone()));
        assert_eq!(writer.lost.load(Ordering::Relaxed), 2);
        *output.is_full.lock().unwrap() = false;
        say(&mut writer, "four\n");
        drop(Flush(writer.queue.clone()));
        let text = String::from_utf8(output.text.lock().unwrap().clone()).unwrap();
        assert_eq!(text, "one\n\nfour\n");
    }

    /// An output whose writes block, like a pipe that is never read.
    struct Stuck(mpsc::Receiver<()>);

    impl Write for Stuck {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            let _ = self.0.recv();
            Err(io::ErrorKind::BrokenPipe.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn blocked_output_does_not_block_logging() {
        let (_reader, receiver) = mpsc::channel();
        let (mut writer, flush) = to(Stuck(receiver));
        for _ in 0..2 * WAITING {
            say(&mut writer, "x\n");
        }
        assert!(writer.lost.load(Ordering::Relaxed) >= WAITING as u64 - 2);
        let start = std::time::Instant::now();
        drop(flush);
        assert!(start.elapsed() < 10 * PATIENCE);
    }
}
