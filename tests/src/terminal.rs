//! The `hafleet` command on a terminal of its own, with somebody at the keys.

use std::fs;
use std::io::Write as _;
use std::num::NonZero;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use crate::client::Client;
use crate::deadline::wait_for;
use crate::fleet::PATIENCE;
use crate::machine::hafleet;

/// The height of each.
const ROWS: u16 = 20;

/// The key that ends the input.
pub const END: &str = "\u{4}";

/// A command on a terminal that `script` makes. It ends when it is dropped.
#[derive(Debug)]
pub struct Terminal {
    process: Child,
    /// All that was printed so far.
    output: PathBuf,
    columns: u16,
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Terminal {
    /// `hafleet` with `arguments`, as `client` runs it, on a terminal of so many columns.
    pub fn start(client: &Client<'_>, columns: u16, arguments: &[&str]) -> Self {
        Self::start_as("xterm-256color", client, columns, arguments)
    }

    /// The same on a terminal of the kind `term`.
    pub fn start_as(term: &str, client: &Client<'_>, columns: u16, arguments: &[&str]) -> Self {
        let output = client.scratch.new_path("screen");
        let mut words: Vec<String> = arguments.iter().map(ToString::to_string).collect();
        for endpoint in &client.endpoints {
            words.extend(["--endpoint".to_owned(), endpoint.clone()]);
        }
        if let Some(identity) = &client.identity {
            words.extend(["--identity".to_owned(), identity.display().to_string()]);
        }
        let words: String = words.iter().map(|word| format!(" '{word}'")).collect();
        let command = format!(
            "stty rows {ROWS} cols {columns}; exec {}{words}",
            hafleet().display()
        );
        let mut script = Command::new("script");
        script
            .args(["--quiet", "--return", "--flush", "--command", &command])
            .arg(&output)
            .env("TERM", term)
            .env_remove("HAFLEET_ENDPOINT")
            .env_remove("HAFLEET_IDENTITY")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let process = match client.namespace {
            Some(namespace) => namespace.spawn(&mut script),
            None => script.spawn().expect("script should start"),
        };
        Self {
            process,
            output,
            columns,
        }
    }

    /// Runs a command until it asks whether to go on, after it has said `harm`; presses `keys`, and gives its exit status.
    #[track_caller]
    pub fn answered(
        client: &Client<'_>,
        arguments: &[&str],
        harm: &str,
        keys: &str,
    ) -> Option<i32> {
        let mut terminal = Self::start(client, 250, arguments);
        terminal.wait_shown("[y/N]");
        terminal.wait_shown(harm);
        terminal.press(keys);
        terminal.wait_ended().code()
    }

    /// Presses keys.
    ///
    /// # Panics
    /// When nobody takes them.
    pub fn press(&mut self, keys: &str) {
        let input = self.process.stdin.as_mut();
        let pressed = input.map(|input| {
            input.write_all(keys.as_bytes())?;
            input.flush()
        });
        assert!(matches!(pressed, Some(Ok(()))), "{pressed:?}");
    }

    /// All that was sent to the terminal.
    pub fn sent(&self) -> Vec<u8> {
        fs::read(&self.output).unwrap_or_default()
    }

    /// All lines that the command has printed, without colours.
    pub fn lines(&self) -> Vec<String> {
        let sent = String::from_utf8_lossy(&self.sent()).into_owned();
        // `script` has a line of its own at each end.
        let lines = sent.lines().filter(|line| !line.starts_with("Script "));
        let plain = lines.map(|line| {
            let mut parts = line.split("\u{1b}[");
            let first = parts.next().unwrap_or_default().to_owned();
            parts.fold(first, |text, part| {
                text + part.split_once('m').map_or(part, |(_, rest)| rest)
            })
        });
        plain.map(|line| line.trim_end().to_owned()).collect()
    }

    /// What is on the terminal now, as a terminal shows what was printed.
    pub fn shown(&self) -> String {
        let [rows, columns] =
            [ROWS, self.columns].map(|size| NonZero::new(size).unwrap_or(NonZero::<u16>::MIN));
        let mut terminal = vt100::Parser::new(rows, columns, 0);
        terminal.process(&self.sent());
        terminal.screen().contents()
    }

    /// Waits until `words` are on the terminal.
    #[track_caller]
    pub fn wait_shown(&self, words: &str) {
        wait_for("the text appears on the screen", PATIENCE, || {
            let shown = self.shown();
            match shown.contains(words) {
                true => Ok(()),
                false => Err(format!("{words:?} is not on\n{shown}")),
            }
        });
    }

    /// Waits until the command ends.
    #[track_caller]
    pub fn wait_ended(&mut self) -> ExitStatus {
        let process = &mut self.process;
        wait_for("the command exits", PATIENCE, || {
            process.try_wait().ok().flatten().ok_or("still running")
        })
    }
}
