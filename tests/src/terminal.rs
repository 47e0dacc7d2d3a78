//! Runs the `hafleet` CLI interactively on a pseudo-terminal.

use std::fs;
use std::io::Write as _;
use std::num::NonZero;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use crate::client::CliClient;
use crate::deadline::wait_for;
use crate::fleet::FLEET_TIMEOUT;
use crate::host::hafleet_binary;

const ROWS: u16 = 20;
const COLUMNS_WITHOUT_WRAPPING: u16 = 250;

/// Ctrl-D, which signals the end of input.
pub const CTRL_D: &str = "\u{4}";

/// A command that runs on a pseudo-terminal provided by `script(1)`. The command is killed on drop.
#[derive(Debug)]
pub struct Terminal {
    process: Child,
    /// The file in which `script` records the output.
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
    /// Starts `hafleet` on a terminal that is `columns` wide. `client` supplies the endpoints and the identity.
    pub fn start(client: &CliClient<'_>, columns: u16, arguments: &[&str]) -> Self {
        Self::start_with_term("xterm-256color", client, columns, arguments)
    }

    pub fn start_with_term(
        term: &str,
        client: &CliClient<'_>,
        columns: u16,
        arguments: &[&str],
    ) -> Self {
        let output = client.scratch.new_path("screen");
        let mut all_arguments: Vec<String> = arguments.iter().map(ToString::to_string).collect();
        for endpoint in &client.endpoints {
            all_arguments.extend(["--endpoint".to_owned(), endpoint.clone()]);
        }
        if let Some(identity) = &client.identity {
            all_arguments.extend(["--identity".to_owned(), identity.display().to_string()]);
        }
        let quoted: String = all_arguments
            .iter()
            .map(|argument| format!(" '{argument}'"))
            .collect();
        let command = format!(
            "stty rows {ROWS} cols {columns}; exec {}{quoted}",
            hafleet_binary().display()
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

    /// Runs a command until it shows `warning` and a confirmation prompt, types `keys`, and returns the exit status.
    #[track_caller]
    pub fn run_with_confirmation(
        client: &CliClient<'_>,
        arguments: &[&str],
        warning: &str,
        keys: &str,
    ) -> Option<i32> {
        let mut terminal = Self::start(client, COLUMNS_WITHOUT_WRAPPING, arguments);
        terminal.wait_for_text("[y/N]");
        terminal.wait_for_text(warning);
        terminal.press(keys);
        terminal.wait_exit().code()
    }

    /// Types `keys`. Panics if the command's input is closed.
    pub fn press(&mut self, keys: &str) {
        let input = self.process.stdin.as_mut();
        let result = input.map(|input| {
            input.write_all(keys.as_bytes())?;
            input.flush()
        });
        assert!(matches!(result, Some(Ok(()))), "{result:?}");
    }

    /// Returns all output so far, including escape sequences.
    pub fn raw_output(&self) -> Vec<u8> {
        fs::read(&self.output).unwrap_or_default()
    }

    /// Returns all printed lines, without colour codes.
    pub fn lines(&self) -> Vec<String> {
        let output = String::from_utf8_lossy(&self.raw_output()).into_owned();
        // `script` adds a header and a footer line.
        let lines = output.lines().filter(|line| !line.starts_with("Script "));
        let plain = lines.map(|line| {
            // A colour code starts with `ESC [` and ends with `m`.
            let mut parts = line.split("\u{1b}[");
            let first = parts.next().unwrap_or_default().to_owned();
            parts.fold(first, |text, part| {
                text + part.split_once('m').map_or(part, |(_, rest)| rest)
            })
        });
        plain.map(|line| line.trim_end().to_owned()).collect()
    }

    /// Returns the current screen contents, as rendered by a terminal emulator.
    pub fn screen(&self) -> String {
        let [rows, columns] =
            [ROWS, self.columns].map(|size| NonZero::new(size).unwrap_or(NonZero::<u16>::MIN));
        let mut terminal = vt100::Parser::new(rows, columns, 0);
        terminal.process(&self.raw_output());
        terminal.screen().contents()
    }

    #[track_caller]
    pub fn wait_for_text(&self, text: &str) {
        wait_for("the text appears on the screen", FLEET_TIMEOUT, || {
            let screen = self.screen();
            match screen.contains(text) {
                true => Ok(()),
                false => Err(format!("{text:?} is not on\n{screen}")),
            }
        });
    }

    #[track_caller]
    pub fn wait_exit(&mut self) -> ExitStatus {
        let process = &mut self.process;
        wait_for("the command exits", FLEET_TIMEOUT, || {
            process.try_wait().ok().flatten().ok_or("still running")
        })
    }
}
