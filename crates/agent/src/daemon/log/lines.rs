//! Lines on their way to a place that may be full, gone, or slow to take them.
//!
//! A thread of their own writes them, so that nobody waits for it but the lines: those that come while too many wait are lost,
//! as are those that cannot be written. How many were lost is said when lines can be written again.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use hafleet_kit::visible;
use tracing_subscriber::fmt::MakeWriter;

/// How many lines may wait. At 200 bytes each, this is less than a megabyte.
const WAITING: usize = 4_096;
/// How long the end of the agent waits for lines to be written.
const PATIENCE: Duration = Duration::from_millis(500);

enum Message {
    Line(Vec<u8>),
    /// Answered when all before it is written.
    Flush(SyncSender<()>),
}

/// Takes lines and never waits. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Lines {
    queue: SyncSender<Message>,
    lost: Arc<AtomicU64>,
}

/// Waits for the lines before it when it is dropped, but not for long.
#[derive(Debug)]
pub(crate) struct Flush(SyncSender<Message>);

/// Lines that a thread writes to `place`.
pub(super) fn to(place: impl Write + Send + 'static) -> (Lines, Flush) {
    let (queue, waiting) = sync_channel(WAITING);
    let lost = Arc::new(AtomicU64::new(0));
    let lines = Lines {
        queue: queue.clone(),
        lost: Arc::clone(&lost),
    };
    let written = thread::Builder::new()
        .name("log".to_owned())
        .spawn(move || write_all(place, &waiting, &lost));
    // Without a thread there is no log, and an agent is still better than none.
    drop(written);
    (lines, Flush(queue))
}

fn write_all(mut place: impl Write, waiting: &Receiver<Message>, lost: &AtomicU64) {
    let (mut told, mut is_torn) = (0, false);
    for message in waiting {
        let line = match message {
            Message::Line(line) => line,
            Message::Flush(done) => {
                let _ = place.flush();
                let _ = done.try_send(());
                continue;
            }
        };
        // What came before may have ended in the middle of a line.
        let begun = if is_torn {
            place.write_all(b"\n")
        } else {
            Ok(())
        };
        is_torn = begun.and_then(|()| place.write_all(&line)).is_err();
        if is_torn {
            lost.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        let count = lost.load(Ordering::Relaxed);
        if count > told {
            told = count;
            tracing::warn!(count, "log lines were dropped since the agent started");
        }
    }
}

impl Write for Lines {
    /// Takes a whole entry, and makes a line of it that no terminal obeys.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let entry = text.strip_suffix('\n').unwrap_or(&text);
        let shown = format!("{}\n", visible(entry, &['\t'])).into_bytes();
        if self.queue.try_send(Message::Line(shown)).is_err() {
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
        let (done, written) = sync_channel(1);
        if self.0.try_send(Message::Flush(done)).is_ok() {
            let _ = written.recv_timeout(PATIENCE);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Mutex, mpsc};

    use super::*;

    /// A place that takes lines only while it may.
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

    fn say(lines: &mut Lines, text: &str) {
        lines.write_all(text.as_bytes()).unwrap();
    }

    #[test]
    fn an_entry_is_a_line_that_no_terminal_obeys() {
        let place = Place::default();
        let (mut lines, flush) = to(place.clone());
        say(&mut lines, "one\u{1b}[2J\nERROR two\u{202e}\n");
        drop(flush);
        let text = String::from_utf8(place.text.lock().unwrap().clone()).unwrap();
        assert_eq!(text, "one\\u001b[2J\\nERROR two\\u202e\n");
    }

    #[test]
    fn a_full_disk_loses_lines_and_counts_them() {
        let place = Place::default();
        let (mut lines, flush) = to(place.clone());
        say(&mut lines, "one\n");
        drop(flush);
        *place.is_full.lock().unwrap() = true;
        say(&mut lines, "two\n");
        say(&mut lines, "three\n");
        drop(Flush(lines.queue.clone()));
        assert_eq!(lines.lost.load(Ordering::Relaxed), 2);
        *place.is_full.lock().unwrap() = false;
        say(&mut lines, "four\n");
        drop(Flush(lines.queue.clone()));
        let text = String::from_utf8(place.text.lock().unwrap().clone()).unwrap();
        assert_eq!(text, "one\n\nfour\n");
    }

    /// Whose reader never reads.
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
    fn a_reader_that_does_not_read_stops_nobody() {
        let (_reader, never) = mpsc::channel();
        let (mut lines, flush) = to(Stuck(never));
        for _ in 0..2 * WAITING {
            say(&mut lines, "x\n");
        }
        assert!(lines.lost.load(Ordering::Relaxed) >= WAITING as u64 - 2);
        let begun = std::time::Instant::now();
        drop(flush);
        assert!(begun.elapsed() < 10 * PATIENCE);
    }
}
