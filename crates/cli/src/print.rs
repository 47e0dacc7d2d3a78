//! Printing answers: as tables for people, as JSON or YAML for programs.
//!
//! All that the command says goes through here, and nothing in it gets a terminal to do anything: much of it was written by
//! others. A test sees to it that no other module writes to standard output or standard error.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::LazyLock;

use hafleet_kit::visible;
use ratatui::crossterm::terminal;
use serde::Serialize;

use crate::failure::Failure;
use crate::options::Format;
use crate::{layout, question};

/// The most things that are named in a line.
const MAX_NAMED: usize = 10;

/// What begins a terminal's commands.
const ESCAPE: &str = "\u{1b}";

/// What stands for [`ESCAPE`] in text that is still to be printed. Nobody else knows it, so no text from elsewhere has it.
static OWN_ESCAPE: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{ESCAPE}{:016x}",
        RandomState::new().build_hasher().finish()
    )
});

/// Where and how answers are printed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Printer {
    format: Format,
}

/// How a cell is meant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    /// As any other.
    Plain,
    /// All is well.
    Good,
    /// Somebody should look.
    Warning,
    /// Something is broken.
    Bad,
}

impl Printer {
    /// A printer of `format` to standard output.
    pub(crate) fn new(format: Format) -> Self {
        Self { format }
    }

    /// The format of answers.
    pub(crate) fn format(self) -> Format {
        self.format
    }

    /// Whether answers are for people.
    pub(crate) fn is_for_people(self) -> bool {
        self.format == Format::Table
    }

    /// Whether somebody can be asked. A program that reads answers cannot.
    pub(crate) fn can_ask(self) -> bool {
        self.is_for_people() && question::can_ask()
    }

    /// Prints `answer` for programs, or what `for_people` makes of it.
    pub(crate) fn answer<T: Serialize>(
        self,
        answer: &T,
        for_people: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        match self.format {
            Format::Table => line(&for_people(answer)),
            Format::Json => {
                line(&serde_json::to_string_pretty(answer).map_err(anyhow::Error::from)?)
            }
            Format::Yaml => {
                let value = serde_json::to_value(answer).map_err(anyhow::Error::from)?;
                file(&serde_saphyr::to_string(&value).map_err(anyhow::Error::from)?)
            }
        }
    }

    /// Prints `answer` for programs, or `text` of it, which is a [`file()`].
    pub(crate) fn answer_file<T: Serialize>(self, answer: &T, text: &str) -> Result<(), Failure> {
        match self.format {
            Format::Table => file(text),
            Format::Json | Format::Yaml => self.answer(answer, |_| String::new()),
        }
    }

    /// Prints a failure to standard error.
    pub(crate) fn failure(self, failure: &Failure) {
        let text = match self.format {
            Format::Json => {
                let exit = failure.exit as u8;
                serde_json::json!({"error": {"message": failure.to_string(), "exit_status": exit}})
                    .to_string()
            }
            Format::Table | Format::Yaml => format!("hafleet: {failure}"),
        };
        note(&text);
    }
}

/// `text` with all written out that a terminal would obey, but for lines and what this module means itself.
fn shown(text: &str) -> String {
    let parts = text.split(&*OWN_ESCAPE);
    let parts: Vec<_> = parts.map(|part| visible(part, &['\n', '\t'])).collect();
    parts.join(ESCAPE)
}

/// `text` from elsewhere within a line: it cannot begin another.
pub(crate) fn within_line(text: &str) -> String {
    visible(text, &[]).into_owned()
}

/// The first of `things`, and how many more there are.
pub(crate) fn named(things: &[String]) -> String {
    hafleet_kit::abridged(things.iter().map(|thing| within_line(thing)), MAX_NAMED)
}

/// Prints one text to standard output, ending it with a newline. A closed pipe ends the command quietly.
pub(crate) fn line(text: &str) -> Result<(), Failure> {
    write_line(&shown(text))
}

/// As [`line`], but for text that people keep in a file, such as a spec: unless a terminal shows it, it is printed as it is.
pub(crate) fn file(text: &str) -> Result<(), Failure> {
    match is_shown() {
        true => line(text),
        false => write_line(text),
    }
}

/// Empties the terminal.
pub(crate) fn clear() -> Result<(), Failure> {
    line(&["", "[H", "[2J", "[H"].join(&OWN_ESCAPE))
}

fn write_line(text: &str) -> Result<(), Failure> {
    let text = text.trim_end_matches('\n');
    match writeln!(io::stdout().lock(), "{text}") {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => {
            other.map_err(|error| anyhow::Error::from(error).context("standard output").into())
        }
    }
}

/// Prints one line to standard error: progress, warnings, hints.
pub(crate) fn note(text: &str) {
    ask(&format!("{text}\n"));
}

/// Prints to standard error what is answered in the same line.
pub(crate) fn ask(text: &str) {
    let mut error = io::stderr().lock();
    // Nothing is left to do when even standard error is closed.
    let _ = write!(error, "{}", shown(text)).and_then(|()| error.flush());
}

/// Whether standard output is a terminal.
pub(crate) fn is_shown() -> bool {
    io::stdout().is_terminal()
}

/// Whether standard error is a terminal.
pub(crate) fn is_watched() -> bool {
    io::stderr().is_terminal()
}

/// How many columns there are for what is printed; none where no terminal shows it.
pub(crate) fn columns() -> Option<u16> {
    let size = is_shown().then(terminal::size)?;
    let (columns, _) = size.ok()?;
    Some(columns).filter(|columns| *columns > 0)
}

/// `line`, in several lines where the terminal is narrow; those behind the first begin `indent` columns in.
pub(crate) fn wrapped(line: &str, indent: usize) -> String {
    layout::wrapped(line, indent, columns())
}

/// A table that fits the terminal; colours only where [`has_colour`] says so.
pub(crate) fn table(header: &[&str], mut rows: Vec<Vec<(String, Tone)>>) -> String {
    for (text, _) in rows.iter_mut().flatten() {
        *text = within_line(text);
    }
    let table = layout::table(header, &rows, columns(), has_colour());
    // Only colours are left of what a terminal obeys.
    table.replace(ESCAPE, &OWN_ESCAPE)
}

/// Whether the terminal does nothing but print (`TERM=dumb`), as those of editors.
pub(crate) fn is_dumb() -> bool {
    std::env::var_os("TERM").is_some_and(|term| term == "dumb")
}

/// Whether standard output shows colours (the NO_COLOR convention, no-color.org).
pub(crate) fn has_colour() -> bool {
    let is_refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    !is_refused && !is_dumb() && is_shown()
}

/// A plain cell.
pub(crate) fn plain(text: impl Into<String>) -> (String, Tone) {
    (text.into(), Tone::Plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SENT: &str = "\u{1b}[2J\u{9b}1m\u{7f}\u{202e}\rall is well";

    #[test]
    fn nothing_from_elsewhere_reaches_a_terminal_as_a_command() {
        let told = shown(&format!("one\n\ttwo: {SENT}"));
        assert_eq!(
            told,
            "one\n\ttwo: \\u001b[2J\\u009b1m\\u007f\\u202e\\rall is well"
        );
        let table = table(&["a", "b"], vec![vec![plain(SENT), plain("x\ny")]]);
        assert_eq!(shown(&table).lines().count(), 2, "{table}");
        assert!(!shown(&table).contains(ESCAPE), "{table}");
        let own = format!("{}[H{SENT}", *OWN_ESCAPE);
        assert_eq!(shown(&own).matches(ESCAPE).count(), 1);
    }

    #[test]
    fn json_means_the_same() {
        let json = serde_json::to_string_pretty(&[SENT]).unwrap();
        let read: Vec<String> = serde_json::from_str(&shown(&json)).unwrap();
        assert_eq!(read, [SENT]);
    }

    #[test]
    fn no_other_module_writes_to_the_terminal() {
        let mut left = vec![std::path::PathBuf::from(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/src"
        ))];
        let mut found = Vec::new();
        while let Some(path) = left.pop() {
            if path.is_dir() {
                let entries = std::fs::read_dir(&path).unwrap();
                left.extend(entries.map(|entry| entry.unwrap().path()));
            } else if !path.ends_with("print.rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                let writes =
                    |line: &&str| line.contains("io::stdout()") || line.contains("io::stderr()");
                let lines = text.lines().filter(writes);
                found.extend(lines.map(|line| format!("{}: {line}", path.display())));
            }
        }
        assert!(found.is_empty(), "use crate::print:\n{}", found.join("\n"));
    }
}
