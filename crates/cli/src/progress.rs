//! Progress reporting on stderr. A terminal gets a spinner. Without a terminal, each message is a *plain line*.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use crate::print::{is_dumb_terminal, note, sanitize_line, stderr_is_terminal};

/// The minimum interval between two plain lines that differ only in counters or other details.
const UPDATE_INTERVAL: Duration = Duration::from_secs(30);

/// The plain lines printed so far. This record keeps repeated lines out of CI logs.
#[derive(Debug, Default)]
struct Log {
    lines: HashSet<String>,
    /// When each line was last printed. Lines that differ only in their numbers share one entry.
    printed_at: HashMap<String, Instant>,
    last_printed: String,
}

impl Log {
    /// Returns whether to print `line`, and records it if so. An identical line is never printed twice. Lines that
    /// differ only in their numbers are printed at most once per [`UPDATE_INTERVAL`].
    fn should_print(&mut self, line: &str, now: Instant) -> bool {
        let without_numbers = strip_numbers(line);
        let previous = self.printed_at.get(&without_numbers);
        let is_recent =
            previous.is_some_and(|printed_at| now.duration_since(*printed_at) < UPDATE_INTERVAL);
        if is_recent || self.lines.contains(line) {
            return false;
        }
        self.lines.insert(line.to_owned());
        self.printed_at.insert(without_numbers, now);
        line.clone_into(&mut self.last_printed);
        true
    }
}

fn strip_numbers(line: &str) -> String {
    let is_number = |word: &str| word.bytes().all(|byte| byte.is_ascii_digit());
    let words: Vec<_> = line.split(' ').filter(|word| !is_number(word)).collect();
    words.join(" ")
}

/// A progress indicator for one wait, with a message that can be updated.
#[derive(Debug)]
pub(crate) struct Progress {
    bar: Option<ProgressBar>,
    log: Log,
}

impl Progress {
    pub(crate) fn start(message: impl Into<String>) -> Self {
        let bar = (stderr_is_terminal() && !is_dumb_terminal()).then(|| {
            let bar = ProgressBar::new_spinner();
            if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
                bar.set_style(style);
            }
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        });
        let mut progress = Self {
            bar,
            log: Log::default(),
        };
        progress.set_message(message);
        progress
    }

    pub(crate) fn set_message(&mut self, message: impl Into<String>) {
        let message = message.into();
        match &self.bar {
            Some(bar) => bar.set_message(sanitize_line(&message)),
            None => {
                if self.log.should_print(&message, Instant::now()) {
                    note(&message);
                }
            }
        }
    }

    /// Like [`Self::set_message`], but for minor changes, such as a shorter list of pending nodes. Does nothing if any
    /// plain line was printed within [`UPDATE_INTERVAL`].
    pub(crate) fn update(&mut self, detail: String) {
        let mut times = self.log.printed_at.values();
        if times.all(|printed_at| printed_at.elapsed() >= UPDATE_INTERVAL) {
            self.set_message(detail);
        }
    }

    /// Clears the spinner and prints a final `message`, unless it would repeat the last line.
    pub(crate) fn finish(self, message: &str) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
        if message != self.log.last_printed {
            note(message);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_lines_are_not_repeated() {
        let mut log = Log::default();
        let start = Instant::now();
        let later = start + UPDATE_INTERVAL;
        // An identical line is never printed again.
        assert!(log.should_print("waiting for lb1", start));
        assert!(log.should_print("waiting for lb2", start));
        assert!(!log.should_print("waiting for lb1", later));

        // A line that differs only in a number is printed once per interval.
        assert!(log.should_print("9 connections are left", start));
        assert!(!log.should_print("8 connections are left", start));
        assert!(log.should_print("7 connections are left", later));
    }
}
