//! An interactive root shell on a machine's pseudo-terminal.
//!
//! The shell's prompts are marked with control characters, so that the end of a command can be detected in its output.

use std::io::{Read as _, Write as _};
use std::process::{Child, ChildStdout, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use crate::deadline::wait_for;
use crate::site::SiteMachine;

/// The shell's initial working directory, which starts out empty.
pub(super) const WORKING_DIR: &str = "/tmp/here";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(100);
/// The character that encloses the shell's prompt. The prompt itself is the exit status of the last command.
const PROMPT_DELIMITER: char = '\u{1e}';
/// The prompt that the shell prints when a command continues on the next line.
const CONTINUATION_PROMPT: char = '\u{1d}';

/// A running shell, which exits on drop or when its machine stops.
#[derive(Debug)]
pub(super) struct Shell {
    process: Child,
    output: Arc<Mutex<Vec<u8>>>,
    /// The offset in `output` at which the output of the current input line starts.
    consumed: usize,
}

#[derive(Debug)]
pub(super) enum LineResult {
    /// The command needs more lines.
    Incomplete,
    /// The command exited with this status and output.
    Exited(i32, String),
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Shell {
    pub(super) fn start(machine: &SiteMachine) -> Self {
        // `script` gives the shell a pseudo-terminal.
        let mut command = machine.systemd.command("script");
        let shell = "exec bash --noprofile --norc --noediting -i";
        command
            .args(["--quiet", "--flush", "--command", shell, "/dev/null"])
            .env_clear()
            .env(
                "PATH",
                "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            )
            .env("HOME", "/root")
            .env("USER", "root")
            .env("LANG", "C.UTF-8")
            .env("TERM", "xterm")
            .env("PS1", format!("{PROMPT_DELIMITER}$?{PROMPT_DELIMITER}"))
            .env("PS2", CONTINUATION_PROMPT.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut process = command.spawn().expect("nsenter should start");

        let output = Arc::new(Mutex::new(Vec::new()));
        if let Some(stdout) = process.stdout.take() {
            let sink = Arc::clone(&output);
            thread::spawn(move || collect_until_closed(stdout, &sink));
        }

        let mut shell = Self {
            process,
            output,
            consumed: 0,
        };
        shell.wait_for_prompt("the shell shows its prompt", |_| None);
        let setup = format!("stty -echo columns 250; mkdir -p {WORKING_DIR} && cd {WORKING_DIR}");
        shell.enter("the shell enters its working directory", &setup, |_| None);
        shell
    }

    /// Types `line` and waits for the next shell prompt.
    ///
    /// `respond` receives the output so far. If the command is asking for input, `respond` returns the line to type.
    /// `description` appears in the panic message on timeout.
    pub(super) fn enter(
        &mut self,
        description: &str,
        line: &str,
        respond: impl FnMut(&str) -> Option<String>,
    ) -> LineResult {
        self.send_line(line);
        self.wait_for_prompt(description, respond)
    }

    fn send_line(&mut self, line: &str) {
        let input = self.process.stdin.as_mut().expect("stdin should be piped");
        let result = input.write_all(format!("{line}\n").as_bytes());
        result
            .and_then(|()| input.flush())
            .expect("shell should accept input");
    }

    fn wait_for_prompt(
        &mut self,
        description: &str,
        mut respond: impl FnMut(&str) -> Option<String>,
    ) -> LineResult {
        // The output length when the last response was typed. `respond` is called again only when there is more output.
        let mut responded_up_to = 0;
        wait_for(description, COMMAND_TIMEOUT, || {
            let output = self.output().get(self.consumed..).map(<[u8]>::to_vec);
            let output = output.unwrap_or_default();
            let text = String::from_utf8_lossy(&output).into_owned();
            if let Some(result) = parse_if_at_prompt(&text) {
                self.consumed += output.len();
                return Ok(result);
            }

            // The command is still running, and may be waiting for input. `Err` makes `wait_for` poll again.
            if output.len() > responded_up_to
                && let Some(response) = respond(&text)
            {
                // Terminal echo is off, so append the response to the output, where a user would see it.
                let echo = format!("{response}\n");
                self.output().extend(echo.bytes());
                responded_up_to = output.len() + echo.len();
                self.send_line(&response);
            }
            Err(visible_text(&text))
        })
    }

    fn output(&self) -> MutexGuard<'_, Vec<u8>> {
        self.output.lock().expect("mutex should not be poisoned")
    }
}

fn collect_until_closed(mut stdout: ChildStdout, sink: &Mutex<Vec<u8>>) {
    let mut buffer = [0; 4096];
    while let Ok(length) = stdout.read(&mut buffer)
        && length > 0
    {
        let mut output = sink.lock().expect("mutex should not be poisoned");
        output.extend_from_slice(&buffer[..length]);
    }
}

fn parse_if_at_prompt(text: &str) -> Option<LineResult> {
    if text.ends_with(CONTINUATION_PROMPT) {
        return Some(LineResult::Incomplete);
    }
    let text = text.strip_suffix(PROMPT_DELIMITER)?;
    let (output, code) = text.rsplit_once(PROMPT_DELIMITER)?;
    let code = code.parse().unwrap_or(-1);
    Some(LineResult::Exited(code, visible_text(output)))
}

/// Returns the text that remains visible on a terminal, without colour codes and erased lines.
fn visible_text(text: &str) -> String {
    // An escape sequence starts with `ESC [` and ends with a letter. The text is split at `ESC [`, so every part except
    // the first starts with the rest of an escape sequence.
    let mut parts = text.split("\u{1b}[");
    let mut visible = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| c.is_ascii_alphabetic());
        let (escape_sequence, rest) = part.split_at(end.map_or(0, |end| end + 1));
        // `K` is the "erase in line" sequence, so discard the current line.
        if escape_sequence.ends_with('K') {
            let line_start = visible.rfind('\n').map_or(0, |newline| newline + 1);
            visible.truncate(line_start);
        }
        visible.push_str(rest);
    }
    visible.replace('\r', "")
}

#[cfg(test)]
mod tests {
    use super::visible_text;

    #[test]
    fn erased_lines_and_colours_are_removed() {
        let text = "a\r\n\u{1b}[1mwaits\u{1b}[0m\r\u{1b}[2K\u{1b}[32mb\u{1b}[0m\r\n";
        assert_eq!(visible_text(text), "a\nb\n");
    }
}
